// Documents of the rule `json`: edits, the change feed, and the conflicts of fields.
import assert from 'node:assert/strict';
import { describe, test } from 'node:test';

import { apart, button, group, keys, link, runShown } from '../data-support.mjs';
import { accessible, open, sharedDemo, shows } from '../harness.mjs';

const ID = '"id":12345678901234567890';

describe('documents', () => {
  let demo, profiles;
  const patch = (region, key, fields) => profiles.mutate(region, key, { mergePatch: JSON.stringify(fields) });

  test('an edit writes only the fields that it changes', async (t) => {
    demo = await sharedDemo();
    profiles = keys(demo, await demo.namespace('profiles', '--rule', 'json'));
    const page = await open(t, `#/data/${profiles.namespace}?new=1`);
    const dialog = page.getByRole('dialog');
    const draft = dialog.getByRole('textbox', { name: 'Document' });
    const replace = async (from, to) => draft.fill((await draft.inputValue()).replace(from, to));
    const save = () => button(dialog, 'Save').click();
    const edit = async (shown) => {
      await shows(group(dialog, 'Document'), shown);
      await button(dialog, 'Edit').click();
    };
    await dialog.getByLabel('Key', { exact: true }).fill('ada');
    await draft.fill(`{${ID},"home":{"city":"London","zip":"1"},"phone":"555"}`);
    await dialog.getByLabel('Expires').selectOption('ttl');
    await save();

    await edit('London');
    await replace('London', 'Oslo');
    await replace(/,\s*"phone": "555"/, '');
    await patch('us', 'ada', { home: { zip: '2' }, age: 36 });
    await shows(dialog, `patch ada -n ${profiles.namespace} '{"phone":null,"home":{"city":"Oslo"}}'`);
    await accessible(page);
    await save();
    await profiles.holds('ada', `{"age":36,"home":{"city":"Oslo","zip":"2"},${ID}}`);

    // The same field is refused, and the next attempt keeps the other changes.
    await edit('Oslo');
    assert.equal(await dialog.getByLabel('Expires').inputValue(), 'same');
    await replace('Oslo', 'Paris');
    await patch('us', 'ada', { home: { city: 'Rome', zip: null }, age: 37 });
    await save();
    await shows(dialog.getByRole('alert'), 'with your changes');
    await shows(group(dialog, 'Present'), 'Rome');
    await runShown(dialog, `'{"home":{"city":"Paris"}}'`);
    await profiles.holds('ada', `{"age":37,"home":{"city":"Paris"},${ID}}`);
    await button(dialog, 'Cancel').click();

    // The next attempt does not bring back the rest of an object that was removed.
    await patch('us', 'ada', { work: { desk: 1, phone: '555' } });
    await edit('desk');
    await replace('"desk": 1', '"desk": 2');
    await patch('us', 'ada', { work: null });
    await save();
    await shows(dialog.getByRole('alert'), 'with your changes');
    await shows(dialog, `'{"work":{"desk":2}}'`);

    // Neither of two members with one name is dropped silently.
    await replace('"work"', '"age": 1, "work"');
    await save();
    await shows(dialog.getByRole('alert'), 'twice');
    await button(dialog, 'Cancel').click();

    // A patch would remove this field.
    await edit('Paris');
    await replace('"Paris"', 'null');
    await patch('us', 'ada', { age: 38 });
    await save();
    await shows(dialog.getByRole('alert'), 'with your changes');
    await save();
    await profiles.holds('ada', `{"age":38,"home":{"city":null},${ID}}`);

    await shows(group(dialog, 'Document'), 'null');
    await button(dialog, 'Delete…').click();
    await button(dialog, 'Delete the key').click();
    await profiles.holds('ada');

    // It is too long to be indented.
    const long = 'a'.repeat(210_000);
    await profiles.put('us', 'ada', `{"a":1,"b":1,"long":"${long}"}`);
    await edit('"a":1');
    await replace('"a":1', '"a":2');
    await patch('us', 'ada', { b: 2 });
    await save();
    await profiles.holds('ada', `{"a":2,"b":2,"long":"${long}"}`);
  });

  test('the feed names the fields of a write, and a dropped field is put back or merged alone', async (t) => {
    await profiles.put('us', 'bob', '{"name":"Bob"}');
    await profiles.holds('bob', '{"name":"Bob"}');
    const page = await open(t, `#/live/${profiles.namespace}`);
    const dialog = page.getByRole('dialog');
    await shows(page.getByRole('status'), 'Live');
    await apart(demo, async () => {
      await patch('eu', 'bob', { city: 'Oslo', pet: { kind: 'cat' }, work: { tags: ['a'] } });
      await patch('us', 'bob', { city: 'Rome', name: null, pet: 'none', work: { tags: ['b'] } });
    });
    await page.getByRole('row', { name: /us bob .*name: deleted, city: "Rome"$/ }).waitFor();
    await page.getByRole('row', { name: /eu bob Lost a conflict/ }).waitFor();

    await page.getByRole('navigation').getByRole('link', { name: 'Conflicts' }).click();
    await page.getByRole('row', { name: new RegExp(`^bob › pet ${profiles.namespace} value of us eu ?, an object`) }).getByRole('link', { name: 'Review' }).click();
    await shows(dialog, 'An object wins against any other value');
    await button(dialog, 'Close').click();

    await link(page, 'bob › city').click();
    await shows(dialog, 'wrote this field without seeing');
    await button(dialog, 'Put back').click();
    await shows(dialog.getByRole('status'), 'Put back.');
    await button(dialog, 'Done').click();

    await link(page, 'bob › work/tags').click();
    await button(dialog, 'Merge by hand').click();
    await dialog.getByLabel('Format').selectOption('text');
    await dialog.getByLabel('Merged value').fill('[],"other":1');
    await button(dialog, 'Write the merged value').click();
    await shows(dialog.getByRole('alert'), 'must be JSON');
    await dialog.getByLabel('Merged value').fill('["a","b"]');
    await patch('us', 'bob', { work: { desk: 7 } });
    await button(dialog, 'Write the merged value').click();
    await shows(dialog.getByRole('status'), 'Merged.');
    await profiles.holds('bob', '{"city":"Oslo","pet":{"kind":"cat"},"work":{"desk":7,"tags":["a","b"]}}');

    await link(dialog, 'History').click();
    await page.getByRole('row', { name: /city: "Oslo" Lost .* Put back/ }).waitFor();
  });

  test('a dropped field names the value that it would replace', async (t) => {
    await patch('us', 'bob', { work: 'retired' });
    const page = await open(t, `#/conflicts/${profiles.namespace}?review=all`);
    await link(page, 'bob › work/tags').click();
    await shows(page.getByRole('dialog'), /replaces another value\.\s*work is no object now, but "retired"/);
    assert.equal(await page.getByText('Replaces only this field').count(), 0);
  });

  test('a later deletion has not lost to an object', async (t) => {
    const page = await open(t, `#/conflicts/${profiles.namespace}?review=all`);
    // Only clocks that differ produce such an entry.
    await page.route(`**/v1/conflicts/${profiles.namespace}?*`, async (route) => {
      const json = await (await route.fetch()).json();
      for (const it of json.conflicts) [it.loserIsDelete, it.loser.writeTime] = [true, '2100-01-01T00:00:00Z'];
      await route.fulfill({ json });
    });
    await page.reload();
    await shows(page.getByRole('row'), /deletion of .*written after it/s);
    await page.unrouteAll({ behavior: 'ignoreErrors' });
  });
});
