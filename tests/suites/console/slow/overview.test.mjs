// What the console shows of a healthy cluster, of partitions, and of paused links.
import assert from 'node:assert/strict';
import { test } from 'node:test';

import { keys } from '../data-support.mjs';
import { accessible, eventually, open, sharedDemo, shows, tabTo } from '../harness.mjs';

const verdict = (page) => page.getByTestId('verdict');
const card = (page, name) => page.getByRole('region', { name, exact: true });
const link = (page, from, to, state) => page.getByRole('link', { name: new RegExp(`^${from} to ${to}: ${state}`) });
const healthy = (page) => shows(verdict(page), /^All 3 regions/);

test('the healthy overview has one sentence, the map, all links and the charts', async (t) => {
  const page = await open(t);
  await healthy(page);
  for (const from of ['us', 'eu', 'ap']) {
    await shows(card(page, 'Map').getByRole('link', { name: from }), '1 of 1 node');
    for (const to of ['us', 'eu', 'ap']) if (from !== to) await link(page, from, to, 'streaming').waitFor();
  }
  await shows(card(page, 'Problems'), 'none');
  await shows(card(page, 'Writes per second'), /us\s*\d.*eu\s*\d.*ap\s*\d/s);
  assert.equal(await page.title(), 'Overview · Tombolo');
});

test('an isolated region shows with its runbook and its writes at risk, and healing needs no reload', async (t) => {
  const demo = await sharedDemo();
  const namespace = await demo.namespace('risk');
  const page = await open(t);
  await healthy(page);
  await page.evaluate('window.loadedOnce = true');

  t.after(() => demo.control('heal'));
  await demo.control('isolate', 'ap');
  const start = Date.now();
  await shows(card(page, 'Map').getByRole('link', { name: 'ap' }), 'unreachable');
  t.diagnostic(`the isolation showed after ${Date.now() - start} ms`);
  await link(page, 'us', 'ap', 'down').waitFor();
  await link(page, 'us', 'eu', 'streaming').waitFor();
  await shows(verdict(page), /\bap\b/);
  await accessible(page);
  await card(page, 'Problems').getByRole('link', { name: 'Runbook' }).first().click();
  await shows(page.getByRole('dialog'), 'tombolo ctl');
  await accessible(page);
  await page.keyboard.press('Escape');

  for (const key of ['a', Buffer.from([0xff]), '<b>c</b>']) await keys(demo, namespace).put('ap', key, 'value');
  const inside = await open(t, '#/region', { node: 'ap' });
  await eventually(async () => {
    const { shards } = JSON.parse(await demo.run('ap', 'ctl', 'at-risk', '-o', 'json'));
    const writes = shards.filter((it) => it.namespace === namespace).reduce((total, it) => total + Number(it.count), 0);
    assert.equal(writes, 3);
    assert.match(await verdict(inside).innerText(), new RegExp(`^If ap is lost now, so are ${writes} writes`));
  });
  await inside.getByRole('row', { name: `${namespace} 3 ` }).getByRole('link', { name: 'Show keys' }).click();
  await inside.getByRole('dialog').getByRole('link', { name: '<b>c</b>' }).waitFor();
  await inside.getByRole('dialog').getByRole('link', { name: '\\xff' }).click();
  await shows(inside.getByRole('main'), 'ap wrote the present value');
  await inside.goBack();

  await demo.control('heal');
  await healthy(page);
  await link(page, 'us', 'ap', 'streaming').waitFor();
  await shows(verdict(inside), 'no write is lost');
  assert(await page.evaluate('window.loadedOnce'));
});

test('a third region reports a cut pair', async (t) => {
  const demo = await sharedDemo();
  const page = await open(t);
  await healthy(page);
  t.after(() => demo.control('heal'));
  await demo.control('partition', 'eu', 'ap', '--reset');
  await link(page, 'eu', 'ap', 'down').waitFor();
  await link(page, 'ap', 'eu', 'down').waitFor();
  await link(page, 'us', 'eu', 'streaming').waitFor();
  await link(page, 'ap', 'us', 'streaming').waitFor();
  await shows(card(page, 'Problems').getByRole('link'), /\beu\b.*\bap\b|\bap\b.*\beu\b/);
});

test('a link is paused and resumed with the keyboard alone', async (t) => {
  const demo = await sharedDemo();
  t.after(() => demo.run('us', 'ctl', 'link', 'resume', 'eu'));
  const page = await open(t);
  for (const [before, verb, after] of [['streaming', 'Pause', 'paused'], ['paused', 'Resume', 'streaming']]) {
    await tabTo(page, link(page, 'eu', 'us', before));
    await page.keyboard.press('Enter');
    await shows(page.getByRole('dialog'), `tombolo ctl link ${verb.toLowerCase()} eu -e ${demo.node('us').client}`);
    await tabTo(page, page.getByRole('button', { name: `${verb} the link` }));
    await page.keyboard.press('Enter');
    await page.getByRole('dialog').waitFor({ state: 'detached' });
    await link(page, 'eu', 'us', after).and(page.locator(':focus')).waitFor();
    assert.equal((await demo.run('us', 'ctl', 'link', 'list')).includes('LINK_PHASE_PAUSED'), after === 'paused');
  }
});

test('writes in flight are no warning, a repair ends in "equal", and tombstones name the region that holds them back', async (t) => {
  const demo = await sharedDemo();
  const namespace = await demo.namespace('repair');
  const links = (verb) => Promise.all(['eu', 'ap'].map((peer) => demo.run('us', 'ctl', 'link', verb, peer)));
  t.after(() => links('resume'));
  await links('pause');
  await eventually(async () => {
    const reply = await demo.api('us', 'GET', `/v1/links?namespace=${namespace}`);
    assert.deepEqual(reply.links.map((it) => it.phase), Array(4).fill('LINK_PHASE_PAUSED'));
  });
  await demo.run('eu', 'put', '-n', namespace, 'only-in-eu', 'value');
  await demo.run('eu', 'put', '-n', namespace, 'deleted', 'value');
  await demo.run('eu', 'delete', '-n', namespace, 'deleted');

  const there = await open(t, `#/compare?namespace=${namespace}`, { node: 'eu' });
  await there.getByRole('row', { name: /\bus\b.* 1$/ }).waitFor();
  await there.close();

  const page = await open(t, `#/compare?namespace=${namespace}&with=eu`);
  await shows(verdict(page), /us and eu are equal, apart from writes in flight\..* 1 key\..*from eu to us is paused/s);
  assert.equal(await page.getByRole('main').locator('.warn, .bad').count(), 0);
  await page.getByText('Keys with writes in flight').click();
  await page.getByRole('row', { name: /^only-in-eu \d no value write \d+ of eu/ }).waitFor();
  await page.getByRole('button', { name: 'Repair from eu' }).click();
  await accessible(page);
  await page.getByRole('button', { name: 'Repair', exact: true }).click();
  await shows(page.getByRole('status'), 'the link is paused');
  await demo.run('us', 'ctl', 'link', 'resume', 'eu');
  await shows(verdict(page), 'us and eu are equal.');
  await demo.run('us', 'ctl', 'verify', demo.node('us').client, demo.node('eu').client, '-n', namespace);
});

test('damage is a warning also among writes in flight, and an undecided key is none', async (t) => {
  const page = await open(t, '#/compare?with=eu');
  await verdict(page).waitFor();
  const shard = (number, ...names) => {
    const keys = names.map((key) => ({ key, here: [], there: [], cause: `DIFFERENCE_CAUSE_${key}` }));
    return { shard: number, samePoint: false, more: true, keys, cause: keys[0].cause, inFlightKeys: '40' };
  };
  for (const [cause, tone, text] of [['DAMAGE', 'bad', 'us and eu differ in 1 key.'], ['UNDECIDED', 'idle', 'cannot be judged yet']]) {
    const json = { shards: [shard(0, 'IN_FLIGHT'), shard(1, cause, 'IN_FLIGHT')], unreachable: [] };
    await page.route('**/differences?*', (route) => route.fulfill({ json }), { times: 1 });
    await page.getByRole('button', { name: 'Compare again' }).click();
    await shows(verdict(page).and(page.locator(`.${tone}`)), text);
    assert.deepEqual(await card(page, 'Differences').getByRole('link').allInnerTexts(), [cause]);
  }
});

test('a namespace shows its holders, its size, its versions, and what a change waits for', async (t) => {
  const demo = await sharedDemo();
  const name = await demo.namespace('placed');
  const update = (...args) => demo.run('us', 'ctl', 'namespace', 'update', name, ...args);
  await update('--regions', 'us,eu,ap', '--wait');
  await demo.run('us', 'put', '-n', name, 'key', 'value');
  const page = await open(t, '#/namespaces');
  await page.getByRole('row', { name: `${name} last write wins us, eu and ap every holder 1 ` }).getByRole('link').click();

  t.after(() => demo.control('heal'));
  await demo.control('isolate', 'ap');
  await update('--regions', 'us,eu', '--erase', '--comment', '<i>leave</i> ap');
  await shows(card(page, 'Policy'), 'us and eu');
  await shows(card(page, 'Versions'), '<i>leave</i> ap');
  await page.getByRole('row', { name: /^ap in progress/ }).waitFor();
  await accessible(page);
  await demo.control('heal');
  await page.getByRole('row', { name: /^ap finished absent/ }).waitFor();
});
