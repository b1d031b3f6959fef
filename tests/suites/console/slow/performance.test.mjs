// The pages that say why requests are slow.
import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { test } from 'node:test';

import { group, keys, link, runShown } from '../data-support.mjs';
import { accessible, eventually, open, sharedDemo, shows, SOURCE, tabTo } from '../harness.mjs';

const card = (page, name) => page.getByRole('region', { name, exact: true });
const row = (page, name) => page.getByRole('row', { name }).first();

test('requests show as rates, latencies, resources and hot keys', async (t) => {
  const demo = await sharedDemo();
  const shop = keys(demo, await demo.namespace('busy'));
  const page = await open(t, `#/hot-spots?namespace=${shop.namespace}`);
  await shows(card(page, 'Hottest keys'), 'No requests for keys');
  const underLoad = (name, pattern) =>
    eventually(async () => {
      await Promise.all([shop.put('us', 'cold', 'value'), ...[1, 2, 3, 4].map(() => shop.versions('us', 'hot'))]);
      assert.match(await card(page, name).innerText(), pattern);
    });
  await underLoad('Hottest keys', /\bhot\s+\d+%\s+[\d.]+\/s\s+0\/s.*cold\s+\d+%\s+0\/s/s);
  assert.match(await runShown(page, 'hot-keys'), /hot.*cold/s);
  await accessible(page);

  await link(card(page, 'Hottest shards'), 'us-1').first().click();
  await row(page, /^us-1 .* of [\d.]+ cores? .*iB of .*iB free .* 2 of 2$/).waitFor();
  assert.equal(await page.getByLabel('Node', { exact: true }).inputValue(), 'us-1');
  await shows(card(page, 'Memory'), /us-1 [\d.,]+ [MG]iB/);

  await link(page, 'Requests').click();
  await underLoad('Write latency', /p99\s+[\d.]+ m?s\s+p95\s+[\d.]+ m?s\s+p50\s+[\d.]+ m?s/);
  await underLoad('By method', /Put\s+[\d.]+\/s\s+[\d.]+ m?s/);
  assert.match(await runShown(page, 'ctl top'), /Put/);
});

test('refused commits show as errors, with their reason', async (t) => {
  const demo = await sharedDemo();
  const page = await open(t, '#/requests');
  const whileRefused = (locator, pattern) =>
    eventually(async () => {
      const commit = { writes: [{ key: 'a', put: { data: 'b' } }] };
      await assert.rejects(demo.api('us', 'POST', '/v1/kv/no-such-namespace:commit', commit), /NAMESPACE_NOT_FOUND/);
      assert.match(await locator.innerText(), pattern);
    });
  await whileRefused(page.getByRole('main'), /Commit\s+NAMESPACE_NOT_FOUND\s+[<\d]/);
  await accessible(page);
  assert.match(await runShown(page, 'ctl top'), /Commit.*NAMESPACE_NOT_FOUND/s);
  await link(page, 'Overview').click();
  await whileRefused(page.locator('.stats'), /Errors per second\s+(?!0\s)\d/);
});

test('the arrow keys read all charts at one moment, and a silent node keeps its past', async (t) => {
  const page = await open(t, '#/unknown', { timezoneId: 'UTC' });
  const sample = (second, cpuCores, memoryBytes, diskSyncSeconds) => ({ time: `2026-01-01T12:00:${second}Z`, resources: { cpuCores, cpuLimitCores: 4, memoryBytes, diskSyncSeconds } });
  const history = [sample(10, 0.25, `${300 * 2 ** 20}`, 0.002), sample(15, 3.8, `${1.5 * 2 ** 30}`, 0.7)];
  const node = { nodeId: '2', history, resources: history[1].resources, shardsLed: 1, shardsHosted: 2 };
  const tooOld = { nodeId: '3', tooOld: true, text: 'us-3 runs an earlier release' };
  const json = { region: 'us', time: history[1].time, sampleSeconds: 5, history: [], nodes: [node], missingNodes: [tooOld] };
  await page.route('**/v1/load?*', (route) => route.fulfill({ json }));
  await link(page, 'Resources').click();
  await row(page, /^us-2 95% high 3.8 cores of 4 cores 1.5 GiB – 700 ms 1 of 2$/).waitFor();
  await row(page, /^us-3 earlier release( –){5}$/).waitFor();
  await shows(card(page, 'Memory'), 'peak 1.5 GiB2 GiB1 GiB0');
  await shows(card(page, 'Disk sync time'), '1 s100 ms10 ms1 ms');
  await shows(card(page, 'Disk reads'), 'No samples');

  Object.assign(json, { nodes: [], missingNodes: [{ nodeId: '2', tooOld: false, text: 'us-2 did not respond in time' }] });
  await row(page, /^us-2 no response( –){5}$/).waitFor();
  const chart = card(page, 'CPU').getByRole('slider');
  await tabTo(page, chart);
  await page.keyboard.press('ArrowLeft');
  await shows(card(page, 'Memory'), /12:00:10.*us-2 300 MiB/s);
  assert.match(await chart.getAttribute('aria-valuetext'), /12:00:10: us-2 0.25 cores$/);
  await accessible(page);
});

test('a slow request shows what it waited for, without its key', async (t) => {
  const demo = await sharedDemo();
  const far = keys(demo, await demo.namespace('far'));
  await demo.run('us', 'ctl', 'namespace', 'update', far.namespace, '--home', 'eu', '--wait');
  await eventually(() => far.put('us', 'private', 'value'));
  await demo.control('latency', 'us', 'eu', '1200ms');
  await eventually(() => far.put('us', 'private', 'value')).finally(() => demo.control('latency', 'us', 'eu', '10ms'));
  const page = await open(t, `#/slow-requests?namespace=${far.namespace}`);
  await shows(card(page, 'What they waited for'), 'other_region another region');
  const opener = row(page, new RegExp(` s other_region Put ${far.namespace} `)).getByRole('link');
  await accessible(page);
  await tabTo(page, opener);
  await page.keyboard.press('Enter');
  await shows(page.getByRole('dialog'), /Put took [\d.]+ s.*us-1.*another region[\d.]+ m?s\d+%/s);
  await accessible(page);
  assert.doesNotMatch(await page.content(), /private/);
  await page.keyboard.press('Escape');
  await opener.and(page.locator(':focus')).waitFor();
  assert.match(await runShown(page, 'slow-requests'), /Put.*other_region/);

  await page.route('**/v1/slow-requests?*', (route) => route.fulfill({ json: { requests: [], thresholdSeconds: 0, total: '0', missingNodes: [] } }));
  await shows(page.getByRole('main'), /us-1 records no slow requests.*No slow request is recorded in far/s);
});

test('the console explains every stage of the manual', () => {
  const names = (file, pattern) => [...readFileSync(SOURCE + file, 'utf8').matchAll(pattern)].map((it) => it[1]);
  const explained = names('pages/slow-requests.js', /^ {2}(\w+): '/gm);
  assert(explained.includes('raft_sync'));
  assert.deepEqual(explained, names('../../../../docs/reference/tracing.md', /^\| `(\w+)` \|/gm));
});

test('events arrive without a reload, and can be filtered and paged', async (t) => {
  const demo = await sharedDemo();
  const page = await open(t, '#/events');
  const table = group(page, 'Events, the latest first');
  await table.waitFor();
  const name = await demo.namespace('changed');
  await demo.run('us', 'ctl', 'namespace', 'update', name, '--default-ttl', '1h', '--wait');
  await row(table, new RegExp(`${name}.* policy us-1`)).waitFor();
  await shows(card(page, 'Timeline'), 'Policies');

  const { events } = await demo.api('us', 'GET', '/v1/events?kinds=election');
  await page.route('**/v1/events?*', (route) => route.continue({ url: `${route.request().url()}&limit=1` }));
  await page.getByLabel('Kind').selectOption('Elections');
  await page.getByLabel('Period').selectOption('Last day');
  const only = (event) => eventually(async () => assert.deepEqual(await table.getByRole('link').allTextContents(), [event.text.replace('node 1', 'node us-1')]));
  await only(events[0]);
  assert((await runShown(page, '--kind election --since 1d')).includes(events[0].text));
  await link(page, 'Earlier').click();
  await only(events[1]);
  await link(page, 'Latest').click();
  await only(events[0]);
  await page.getByLabel('Kind').selectOption('Backups');
  await shows(page.getByRole('main'), 'No events');
});
