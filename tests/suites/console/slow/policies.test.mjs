// The settings of a policy that concern values: merge functions, schemas, quotas and times to live.
import assert from 'node:assert/strict';
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { test } from 'node:test';

import { apart, button, group, keys, link, runShown } from '../data-support.mjs';
import { accessible, open, sharedDemo, shows } from '../harness.mjs';

const LONGEST = readFileSync(new URL('../../../../examples/merge/longest.wat', import.meta.url));

function file(t, content) {
  const directory = mkdtempSync(join(tmpdir(), 'tombolo-console-'));
  t.after(() => rmSync(directory, { recursive: true }));
  writeFileSync(join(directory, 'file'), content);
  return join(directory, 'file');
}

test('a merged value is marked, and so are the inputs and the failures of a merge function', async (t) => {
  const demo = await sharedDemo();
  const schema = file(t, '{"maxLength": 12}');
  const notes = keys(demo, await demo.namespace('notes', '--rule', 'siblings', '--hold', '1h', '--merge', file(t, LONGEST)));
  await apart(demo, async () => {
    for (const [region, value] of [['eu', '"the longer"'], ['us', '"short"']]) {
      await Promise.all(['chosen', 'settled'].map((key) => notes.put(region, key, value)));
      await notes.put(region, 'failing', region === 'eu' ? '"far too long for the schema"' : value);
    }
  });
  await notes.holds('chosen', '"short"', '"the longer"');
  const page = await open(t, `#/data/${notes.namespace}?key=chosen`);
  const dialog = page.getByRole('dialog');
  await shows(group(dialog, 'Merged'), /not stored yet.*the longer/s);
  await shows(dialog, /the merged value replaces them in \d/);
  await link(dialog, 'Resolve the conflict').click();
  await button(dialog, 'Choose the merged value').waitFor();
  await accessible(page);
  await button(dialog, 'Choose the merged value').click();
  await notes.holds('chosen', '"the longer"');
  await button(dialog, 'Done').click();
  await page.getByRole('row', { name: /^settled .* Merge function runs in/ }).waitFor();

  for (const setting of [['--schema', schema], ['--hold', '1s']]) await demo.run('us', 'ctl', 'namespace', 'update', notes.namespace, ...setting, '--wait');
  await page.getByRole('row', { name: /^failing .* Merge function fails/ }).waitFor();
  await link(page, 'failing').click();
  await shows(dialog, /The merge function has no result.*SCHEMA_VIOLATION/s);
  await button(dialog, 'Close').click();

  await link(page, 'Dropped values').click();
  await page.getByRole('row', { name: 'settled input of us merge function’s result' }).getByRole('link', { name: 'Review' }).click();
  await shows(dialog, 'merge function combined them');
  await shows(group(dialog, 'Input'), 'short');
  await shows(group(dialog, 'Merged result'), 'the longer');
  await link(dialog, 'History').click();
  await page.getByRole('row', { name: /merged result "the longer" Present/ }).waitFor();
  await page.getByRole('row', { name: /"short" Merged into #3 of us/ }).waitFor();
});

test('a namespace shows its schema, quota and times to live, and a refusal says why', async (t) => {
  const demo = await sharedDemo();
  const schema = file(t, '{"title":"<b>An order</b>","properties":{"quantity":{"minimum":1}}}');
  const name = await demo.namespace('limited', '--schema', schema, '--quota-keys', '1', '--quota-bytes', '1MiB', '--default-ttl', '30m', '--max-ttl', '1d');
  const page = await open(t, `#/data/${name}?new=1`);
  const dialog = page.getByRole('dialog');
  const create = async (key, value) => {
    await dialog.getByLabel('Key', { exact: true }).fill(key);
    await dialog.getByRole('textbox', { name: 'Value' }).fill(value);
    await button(dialog, 'Save').click();
  };
  await create('first', '{"quantity":0}');
  await shows(dialog.getByRole('alert'), /The schema refuses the field \/quantity\..*minimum of 1/s);
  assert.equal(await dialog.getByLabel('Expires').locator(':checked').textContent(), 'After 30 min (default)');
  await create('first', '{"quantity":1}');
  await shows(group(dialog, 'Value'), 'expires in');

  await page.evaluate(() => (location.hash = '#/namespaces'));
  await page.getByRole('row', { name: new RegExp(`^${name} last write wins schema TTL .* 1 100% of quota .* 0% of quota`) }).waitFor();
  await link(page, name).click();
  await shows(page.getByRole('region', { name: 'Policy' }), /Default time to live30 minLongest time to live1 dQuota in each region1 key and 1 MiB/);
  await shows(page.getByRole('region', { name: 'Problems' }), /has 1 of 1 keys; delete keys, or raise the quota/);
  await shows(group(page, 'Text of the schema'), '"title": "<b>An order</b>"');
  await accessible(page);

  await link(page.getByRole('main'), 'Data').click();
  await link(page, 'New key').click();
  await create('second', '{}');
  await shows(dialog.getByRole('alert'), /Over the quota on keys\..*which has 1 in region us/s);
  // Other tests expect a healthy cluster.
  await demo.run('us', 'ctl', 'namespace', 'update', name, '--quota-keys', '0', '--wait');
});

test('the elements of a typed value show their expiry, and get a time to live', async (t) => {
  const demo = await sharedDemo();
  const rooms = keys(demo, await demo.namespace('rooms', '--rule', 'map', '--quota-keys', '100'));
  await rooms.mutate('us', 'hall', { fieldPath: ['guests'], setAdd: { elements: ['ada'] } }, { fieldPath: ['visits'], counterAdd: '1', ttl: '50h' });
  const page = await open(t, `#/data/${rooms.namespace}?key=hall`);
  const dialog = page.getByRole('dialog');
  await dialog.getByRole('row', { name: 'visits counter 1 expires in 2 d' }).waitFor();
  await dialog.getByLabel('Field', { exact: true }).fill('guests');
  await dialog.getByLabel('Operation').selectOption('Insert');
  await dialog.getByLabel('Time to live').fill('90m');
  await dialog.getByLabel('Element').fill('bob');
  await runShown(dialog, 'insert=bob');
  await dialog.getByLabel('Element').fill('eve');
  await button(dialog, 'Apply').click();
  await dialog.getByRole('row', { name: 'guests set ada bob expires in 1 h eve expires in 1 h', exact: true }).waitFor();
});
