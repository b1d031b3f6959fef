// Queries of secondary indexes on the page Data.
import assert from 'node:assert/strict';
import { test } from 'node:test';

import { button, group, keys, link, runShown } from './data-support.mjs';
import { accessible, Demo, eventually, open, sharedDemo, shows } from './harness.mjs';

const createIndex = (demo, namespace, ...args) => demo.run('us', 'ctl', 'index', 'create', ...args, '-n', namespace, '--wait');

/** Waits until the page lists these keys. */
const lists = (page, expected) => eventually(async () => assert.deepEqual(await page.getByRole('rowheader').allTextContents(), expected));

/** Enters conditions, each an operator and a value, and runs the query. */
async function ask(page, ...conditions) {
  for (const [at, [operator, value]] of conditions.entries()) {
    const condition = page.getByRole('group', { name: /^Condition on/ }).nth(at);
    await condition.getByRole('combobox').selectOption(operator);
    await condition.getByRole('textbox').fill(value);
  }
  await button(page, 'Query').click();
}

test('an index is queried by values and bounds, in pages and in both directions', async (t) => {
  const demo = await sharedDemo();
  const shop = keys(demo, await demo.namespace('orders'));
  const orders = Array.from({ length: 120 }, (_, total) => `order/${total}`);
  await Promise.all(orders.map((key, total) => shop.put('us', key, JSON.stringify({ status: total < 110 ? 'open' : 'paid', total }))));
  const page = await open(t, `#/data/${shop.namespace}`);
  await link(page, 'order/0').waitFor();
  assert.equal(await page.getByLabel('Index').count(), 0);

  await createIndex(demo, shop.namespace, 'by-status', '/status', '/total', '--descending', '/total', '--prefix', 'order/');
  await page.getByLabel('Index').selectOption('by-status');
  await ask(page, ['equals', 'open']);
  const hits = orders.slice(0, 110).reverse();
  for (const [turn, start] of [['Next', 0], ['Next', 50], ['Previous', 100], ['Next', 50]]) {
    await lists(page, hits.slice(start, start + 50));
    await link(page, turn).click();
  }
  await page.reload();
  await lists(page, hits.slice(100));
  await link(page, 'First').click();
  await lists(page, hits.slice(0, 50));

  await page.getByLabel('Direction').selectOption('reverse');
  await ask(page, ['equals', 'open'], ['is greater than', '8'], ['is at most', '11']);
  await page.reload();
  await lists(page, orders.slice(9, 12));
  assert.deepEqual((await runShown(page, 'query')).match(/order\/\d+/g), orders.slice(9, 12));
  await accessible(page);
  await link(page, 'order/9').click();
  await shows(group(page.getByRole('dialog'), 'Value'), '"total": 9');
  await page.keyboard.press('Escape');
  await ask(page, ['starts with', 'pa']);
  await lists(page, orders.slice(110));
  await page.goBack();
  await page.getByRole('textbox', { name: 'Value (number)' }).nth(1).waitFor();
  await page.setViewportSize({ width: 320, height: 800 });
  await page.waitForFunction(() => document.documentElement.scrollWidth <= 320);

  await page.evaluate((hash) => void (location.hash = hash), `#/namespaces/${shop.namespace}`);
  await shows(page.getByRole('definition'), 'by-status: Sorts the keys with the prefix order/ by /status, then /total descending.');
  await link(page, 'by-status').click();
  await lists(page, hits.slice(0, 50));
  await demo.run('us', 'ctl', 'index', 'drop', 'by-status', '-n', shop.namespace);
  await shows(page.getByRole('main'), 'This namespace has no such index.');
});

test('a value has the type that the page shows, keeps its digits, and stays text', async (t) => {
  const demo = await sharedDemo();
  const odd = keys(demo, await demo.namespace('types'));
  const markup = '<img src=x onerror=alert(1)>';
  // What the user enters, its type, and the stored JSON.
  const values = [
    ['9007199254740992', 'number'], ['9007199254740993', 'number'], ['-1e400', 'number'], ['"9007199254740993"', 'string'],
    ['false', 'boolean'], ['null', 'null'], ['"null"', 'string'], ['""', 'string'], [`-${markup}&a=:'`, 'string', `"-${markup}&a=:'"`],
  ];
  await createIndex(demo, odd.namespace, 'by-field', `/${markup}`);
  for (const [at, [text, , json = text]] of values.entries()) await odd.put('us', `key/${at}`, `{"${markup}":${json}}`);
  const page = await open(t, `#/data/${odd.namespace}?index=by-field&local=1`);
  for (const [at, [text, type]] of values.entries()) {
    await ask(page, ['equals', text]);
    await page.getByLabel(`Value (${type})`).waitFor();
    await lists(page, [`key/${at}`]);
    assert.deepEqual((await runShown(page, 'query')).match(/key\/\d+/g), [`key/${at}`]);
  }
  await group(page, `Condition on /${markup}`).waitFor();
  assert.equal(await page.getByRole('main').locator('img').count(), 0);
  await ask(page, ['equals', '"open']);
  await shows(page.getByRole('alert'), 'Check its quotes.');
  await ask(page, ['is at least', '1'], ['is less than', 'z']);
  await shows(page.getByRole('alert'), 'different types');
});

test('an index that lacks keys says why, and gives its incomplete result on request', async (t) => {
  const demo = await sharedDemo();
  const notes = keys(demo, await demo.namespace('notes'));
  await notes.put('us', 'short', '{"title":"a"}');
  for (const key of ['draft/1', 'draft/2']) await notes.put('us', key, '{}');
  const long = 'long'.padEnd(3000, 'g');
  await notes.put('us', long, JSON.stringify({ title: [...Array(3000).keys()] }));
  await assert.rejects(async () => createIndex(demo, notes.namespace, 'by-title', '/title', '--each', '/title'), /too many elements/);
  const page = await open(t, `#/data/${notes.namespace}?index=by-title`);
  await shows(page.getByRole('alert'), /The query could miss keys\..*lacks the key long/s);
  await shows(page.getByRole('main'), /leaves out keys.*2 keys: \/title is missing\./s);
  await shows(page.getByRole('main'), '1 key: /title has too many elements.');
  await link(page, 'Show the incomplete result').click();
  await shows(page.getByRole('status'), 'Keys may be missing.');
  await lists(page, ['short']);
  await link(page, 'Accept only a complete result').click();
  await link(page, 'Show the incomplete result').waitFor();

  // A real build of so few keys ends at once.
  await notes.delete('us', long);
  const building = { name: 'by-title', ready: false, builtShards: 1, shards: 2, passedKeys: '1500', keys: '2000' };
  await page.route('**/indexes', (route) => route.fulfill({ json: { indexes: [building] } }));
  await page.route('**/*:query?*', (route) => route.fulfill({ status: 503, json: { code: 'UNAVAILABLE', reason: 'INDEX_NOT_READY', message: 'still building' } }));
  await shows(page.getByRole('main'), /About 1,500 of 2,000 keys; 1 of 2 shards finished\..*Still building\. Show the incomplete result/s);
  await accessible(page);
  await page.unroute('**/indexes');
  await page.unroute('**/*:query?*');
  await lists(page, ['short']);
  await page.getByRole('progressbar').waitFor({ state: 'detached' });
});

test('a token for one tag queries that tag, although it may not list indexes', async (t) => {
  const demo = await Demo.start(['--regions', 'us', '--nodes', '1', '--shards', '1', '--secure']);
  try {
    const ctl = (...args) => demo.run('us', 'ctl', ...args);
    for (const key of ['order/{ada}/1', 'order/{bob}/1']) await demo.run('us', 'put', key, '{"labels":["gift","rush"]}');
    await createIndex(demo, 'default', 'by-label', '/labels', '--each', '/labels', '--per-tag');
    await ctl('access', 'role', 'create', 'ada', 'read:default:order/{ada}');
    await ctl('access', 'user', 'create', 'ada', '--role', 'ada');
    const token = (await ctl('access', 'token', 'create', 'ada', '-o', 'raw')).trim();
    const page = await open(t, '#/data/default?index=by-label', { demo });
    await page.getByLabel('Token').fill(token);
    await page.keyboard.press('Enter');
    await shows(page.getByRole('main'), 'Enter a tag');
    await page.getByLabel('Tag', { exact: true }).fill('order/{bob}');
    await ask(page, ['equals', 'rush']);
    await shows(page.getByRole('main'), 'A query needs the grant to read');
    await page.getByLabel('Tag', { exact: true }).fill('order/{ada}');
    await page.keyboard.press('Enter');
    await lists(page, ['order/{ada}/1']);
    assert.equal(await page.getByRole('alert').count(), 0);
    await page.close();
  } finally {
    await demo.stop();
  }
});
