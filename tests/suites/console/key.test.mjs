// The history of a key.
import assert from 'node:assert/strict';
import { test } from 'node:test';

import { apart, button, group, keys, link, runShown } from './data-support.mjs';
import { accessible, open, sharedDemo, shows } from './harness.mjs';

test('the history names the winner, the loser and the reason', async (t) => {
  const demo = await sharedDemo();
  const carts = keys(demo, await demo.namespace('history'));
  await carts.put('us', 'cart', '1 lemon');
  await carts.holds('cart', '1 lemon');
  const page = await open(t, `#/key/${carts.namespace}`);
  const main = page.getByRole('main');
  await page.getByLabel('Key', { exact: true }).fill('cart');
  await shows(main, 'us wrote the present value');
  await apart(demo, async () => {
    await carts.put('us', 'cart', '3 lemons');
    await carts.put('eu', 'cart', '2 limes');
  });
  await shows(main, 'eu wrote the present value');
  await shows(main, /us and eu wrote this key without seeing each other’s write\. The later write wins, and region eu wrote/);
  for (const name of [/^3 eu .* 2 limes Present/, /^2 us .* 3 lemons Lost to #3 of eu/, /^1 us .* 1 lemon Replaced by #[23]/]) {
    await page.getByRole('row', { name }).waitFor();
  }
  await shows(main, 'Complete: region us has applied 3 writes');
  assert.match(await runShown(main, 'history'), /3 lemons/);
  await accessible(page);
  await page.getByRole('link', { name: /to #3 of eu/ }).click();
  await shows(group(page, 'Dropped'), '3 lemons');

  for (let number = 0; number < 55; number++) await carts.put('us', 'cart', `${number}`);
  await link(page, 'History').click();
  await shows(main, /Complete since .* Older writes have not been searched yet/);
  await button(page, 'Search further back').click();
  await shows(main, 'Complete: region us has applied 58 writes');
});

test('the history shows a user as text, names undos and the region, and doubts the time of a deletion without a stamp', async (t) => {
  const demo = await sharedDemo();
  const carts = keys(demo, await demo.namespace('stamps'));
  for (const value of ['one', 'two', 'three']) await carts.put('us', 'cart', value);
  await carts.delete('us', 'cart');
  const history = await demo.api('us', 'GET', `/v1/history/${carts.namespace}/cart`);
  const [deletion, ...puts] = history.writes;
  delete deletion.stamp;
  const stamps = [{ user: '<img src=x>\u202e' }, { user: 'ada', plan: `${0x0fedcba987654321n}` }, { byRegion: true }];
  puts.forEach((it, at) => Object.assign(it.stamp, stamps[at]));
  const page = await open(t, `#/key/${carts.namespace}`);
  await page.route('**/v1/history/**', (route) => route.fulfill({ json: history }));
  await page.getByLabel('Key', { exact: true }).fill('cart');
  for (const name of [/^4 us \S+ or later deleted/, /^3 us \S+ <img src=x> ?\\u\{202e\} three/, /^2 us \S+ ada \(undo 0fedcba987654321\) two/, /^1 us \S+ \(the region\) one/]) {
    await page.getByRole('row', { name }).waitFor();
  }
  await shows(page.getByRole('main'), /us deleted the key .* or later\./);
});
