// What holds for all pages: their size, their accessibility, and the server's guards.
import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { once } from 'node:events';
import { readdirSync, readFileSync } from 'node:fs';
import { request } from 'node:http';
import { test } from 'node:test';
import { gzipSync } from 'node:zlib';

import { accessible, open, sharedDemo, shows, SOURCE, tabTo } from './harness.mjs';

const format = await import(`data:text/javascript,${encodeURIComponent(readFileSync(`${SOURCE}format.js`, 'utf8'))}`);

const compressed = (files) => format.sum(files, (it) => gzipSync(readFileSync(SOURCE + it), { level: 9 }).length);

test('the first load has at most 50 kB, and all pages together 140 kB, compressed file by file', async (t) => {
  const files = readdirSync(SOURCE, { recursive: true }).filter((it) => /\.(html|js|css|svg)$/.test(it));
  const page = await open(t);
  await page.getByTestId('verdict').waitFor();
  const fetched = await page.evaluate(() => performance.getEntriesByType('resource').map((it) => it.name.split('/console/')[1]));
  assert(fetched.includes('pages/overview.js'));
  const [first, all] = [files.filter((it) => it === 'index.html' || fetched.includes(it)), files].map(compressed);
  t.diagnostic(`${first} of ${all} bytes`);
  assert(first <= 50_000 && all <= 140_000, `${first} of ${all} bytes`);
});

test('a page whose files do not arrive offers a reload, and the files of two versions never mix', async (t) => {
  const page = await open(t, '', { mayFail: /pages\/nodes\.js/ });
  await page.route('**/pages/nodes.js', (route) => route.abort(), { times: 1 });
  await page.getByRole('link', { name: 'Nodes', exact: true }).click();
  await shows(page.getByRole('main'), 'could not be loaded');
  await page.clock.install();
  await page.getByRole('button', { name: 'Reload' }).click();
  await page.getByRole('row', { name: /^us-1 up/ }).waitFor();

  const cluster = await (await sharedDemo()).api('us', 'GET', '/v1/cluster');
  await page.route('**/v1/cluster', (route) => route.fulfill({ json: { ...cluster, version: '99.0.0' } }));
  await page.clock.fastForward(15_000);
  await shows(page.getByRole('banner'), '99.0.0');
  await page.getByText('does not respond.').waitFor({ state: 'detached' });
  await Promise.all([page.waitForEvent('load'), page.getByRole('link', { name: 'Namespaces' }).click()]);
  await page.getByRole('heading', { level: 1, name: 'Namespaces' }).waitFor();
});

test('a shell reads a quoted text as one word with the same bytes', () => {
  const texts = ['plain', '', 'a b', "it's", '$(echo a) `echo b` $HOME', '*', '~', '=a', 'a\nb', "\u001b[0m'\\!", 'é\u202e😀'];
  const output = execFileSync('bash', ['-c', `printf '%s\\0' ${texts.map(format.quote).join(' ')}`], { encoding: 'utf8' });
  assert.deepEqual(output.split('\0').slice(0, -1), texts);
});

test('durations and sizes are rounded to what people read', () => {
  const durations = [0, 0.04, 0.9999, 3.24, 59.7, 252, 3600, 90_000].map(format.duration);
  assert.deepEqual(durations, ['0 s', '40 ms', '1 s', '3.2 s', '1 min', '4 min 12 s', '1 h', '1 d 1 h']);
  assert.deepEqual([0, 0.5, '1536', 2 ** 30].map(format.bytes), ['0 B', '0.5 B', '1.5 KiB', '1 GiB']);
});

test('the keyboard reaches every page; each passes axe, and fits a phone', async (t) => {
  const page = await open(t, '#/unknown');
  await shows(page.getByRole('heading'), 'Not found');
  for (const name of ['Overview', 'Region', 'Nodes', 'Compare', 'Requests', 'Resources', 'Hot spots', 'Slow requests', 'Events', 'Tasks', 'Namespaces', 'Conflicts', 'Data', 'Key', 'Live']) {
    const link = page.getByRole('navigation', { name: 'Pages' }).getByRole('link', { name, exact: true });
    await page.getByRole('button', { name: 'Skip to the content' }).focus();
    await tabTo(page, link);
    await page.keyboard.press('Enter');
    await page.locator('main:focus').getByRole('heading', { level: 1, name }).waitFor();
    await page.waitForFunction(() => !document.querySelector('.loading'));
    await accessible(page);
    await page.setViewportSize({ width: 320, height: 800 });
    await page.waitForFunction(() => document.documentElement.scrollWidth <= 320);
    await page.setViewportSize({ width: 1280, height: 800 });
  }
});

test('the node refuses a foreign Host or Origin, and its pages may load nothing from elsewhere', async () => {
  const demo = await sharedDemo();
  const send = async (method, path, headers) => {
    const [response] = await once(request(demo.origin('us') + path, { method, headers, agent: false }).end(), 'response');
    const body = Buffer.concat(await response.toArray()).toString();
    return { status: response.statusCode, headers: response.headers, body };
  };
  const json = { 'content-type': 'application/json' };
  for (const [method, path, headers, reason] of [
    ['GET', '/console/', { host: 'other.example' }, 'HOST_REFUSED'],
    ['GET', '/v1/overview', { host: 'other.example' }, 'HOST_REFUSED'],
    ['POST', '/v1/links/eu:resume', { ...json, origin: 'http://other.example' }, 'ORIGIN_REFUSED'],
  ]) {
    const reply = await send(method, path, headers);
    assert.deepEqual([reply.status, JSON.parse(reply.body).reason], [403, reason]);
    assert.equal(reply.headers['access-control-allow-origin'], undefined);
  }
  assert.equal((await send('POST', '/v1/links/eu:resume', { ...json, origin: demo.origin('us') })).status, 200);
  const policy = (await send('GET', '/console/', {})).headers['content-security-policy'];
  assert.match(policy, /default-src 'none'/);
  assert.doesNotMatch(policy, /unsafe|\*|http/);
});
