// The change feed.
import assert from 'node:assert/strict';
import { test } from 'node:test';

import { button, keys } from '../data-support.mjs';
import { accessible, eventually, open, sharedDemo, shows } from '../harness.mjs';

test('the feed follows a prefix, misses nothing in a pause or an outage, and stays short', async (t) => {
  const demo = await sharedDemo();
  const feed = keys(demo, await demo.namespace('feed'));
  const page = await open(t, `#/live/${feed.namespace}?prefix=a/`);
  const state = (text) => shows(page.getByRole('status'), text);
  const row = (name) => page.getByRole('row', { name });
  await state('Live');
  await feed.put('us', 'b/1', 'elsewhere');
  await feed.put('eu', 'a/1', 'from afar');
  await row('eu a/1 from afar').waitFor();
  await feed.delete('us', 'a/1');
  await row('us a/1 deleted').waitFor();
  await accessible(page);

  await button(page, 'Pause').click();
  await state('Paused');
  await feed.put('us', 'a/2', 'in the pause');
  assert.equal(await row('a/2').count(), 0);
  await button(page, 'Resume').click();
  await row('us a/2 in the pause').waitFor();

  await demo.control('kill', 'us-1');
  try {
    await state('Reconnecting');
    await feed.put('eu', 'a/3', 'in the outage');
  } finally {
    await demo.control('restart', 'us-1');
  }
  await row('eu a/3 in the outage').waitFor();
  await shows(page.getByRole('main'), '4 changes since');

  await Promise.all(Array.from({ length: 120 }, (_, number) => eventually(() => feed.put('us', `a/many-${number}`, ''))));
  await shows(page.getByRole('main'), '124 changes since');
  await eventually(async () => assert.equal(await page.getByRole('rowheader').count(), 100));
});
