// The console while the shards split, and afterwards.
import assert from 'node:assert/strict';
import { test } from 'node:test';

import { accessible, Demo, eventually, open, shows } from '../harness.mjs';

test('a split shows what it waits for, and then its new shards', async (t) => {
  const demo = await Demo.start(['--regions', 'us,eu', '--nodes', '1', '--shards', '2', '--latency', '10ms']);
  const page = await open(t, '', { demo });
  t.after(() => demo.stop());
  const card = (name) => page.getByRole('region', { name, exact: true });
  await eventually(() => demo.api('us', 'POST', '/v1/shards:split', { count: 8, dryRun: true }));
  await demo.control('partition', 'us', 'eu');
  await demo.api('us', 'POST', '/v1/shards:split', { count: 8 });

  await shows(page.locator('main'), 'The shards are splitting: us has 2 of 8');
  await page.getByRole('link', { name: 'Show the progress' }).click();
  await page.getByRole('row', { name: /^us splitting 2 of 8.*Waiting: region eu has not prepared shard 0/ }).waitFor();
  await page.getByRole('row', { name: /^eu no report/ }).waitFor();
  await accessible(page);

  await demo.control('heal');
  await card('Split').waitFor({ state: 'detached' });
  await shows(card('Shards'), '8 of 8 shards are serving');
  const marks = await card('Shards').locator('.hosts rect:not(.track)').evaluateAll((all) => all.map((it) => parseFloat(it.getAttribute('x'))));
  assert.equal(marks.filter((percent) => percent < 100).length, 8);
  await page.getByRole('button', { name: 'List all 8, and the catalog' }).click();
  await page.getByRole('row', { name: /only the catalog\) serving/ }).waitFor();
  await page.getByRole('row', { name: /^13 serving leader [\d.]+ \w*B/ }).waitFor();
});
