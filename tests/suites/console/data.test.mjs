// Browsing, creating, editing and deleting keys.
import assert from 'node:assert/strict';
import { test } from 'node:test';

import { button, group, keys, link, loseReply, runShown } from './data-support.mjs';
import { accessible, open, sharedDemo, shows } from './harness.mjs';

test('keys are browsed in pages, created, edited and deleted', async (t) => {
  const demo = await sharedDemo();
  const users = keys(demo, await demo.namespace('users'));
  await Promise.all(Array.from({ length: 60 }, (_, number) => users.put('us', `user/${100 + number}`, `number ${number}`)));
  const page = await open(t, `#/data/${users.namespace}`);
  const dialog = page.getByRole('dialog');
  const value = dialog.getByLabel('Value', { exact: true }).and(page.getByRole('textbox'));
  await link(page, 'user/149').waitFor();
  await link(page, 'Next').click();
  await link(page, 'user/150').waitFor();
  assert.equal(await page.getByRole('rowheader').count(), 10);
  await link(page, 'Previous').click();
  await link(page, 'user/100').waitFor();
  await page.getByLabel('Key prefix').fill('user/2');
  await shows(page.getByRole('main'), 'No key has this prefix.');

  await link(page, 'New key').click();
  await dialog.getByLabel('Key', { exact: true }).fill('user/100');
  await value.fill('Ada');
  await button(dialog, 'Save').click();
  await shows(dialog.getByRole('alert'), 'This key exists');
  await dialog.getByLabel('Key', { exact: true }).fill('user/200');
  await dialog.getByLabel('Expires').selectOption('After a time to live');
  await button(dialog, 'Save').click();
  await shows(group(dialog, 'Value'), 'expires in');
  await users.holds('user/200', 'Ada');
  await users.holds('user/100', 'number 0');
  const [{ expireTime }] = await users.versions('us', 'user/200');

  await button(dialog, 'Edit').click();
  await value.fill('Ada Lovelace');
  await users.put('eu', 'user/200', 'Ada Byron');
  await users.holds('user/200', 'Ada Byron');
  await button(dialog, 'Save').click();
  await shows(dialog.getByRole('alert'), 'The key has changed since you read it');
  await shows(group(dialog, 'Present'), 'Ada Byron');
  assert.equal(await value.inputValue(), 'Ada Lovelace');
  await accessible(page);
  await button(dialog, 'Save').click();
  await users.holds('user/200', 'Ada Lovelace');
  assert.equal((await users.versions('us', 'user/200'))[0].expireTime, expireTime);

  await shows(group(dialog, 'Value'), 'Ada Lovelace');
  await button(dialog, 'Edit').click();
  const format = dialog.getByLabel('Format');
  for (const text of ['1234', JSON.stringify(Array(45_000).fill(0))]) {
    await value.fill(text);
    for (const it of text === '1234' ? ['json', 'hex', 'json', 'text'] : ['json', 'text']) await format.selectOption(it);
    assert.ok((await value.inputValue()) === text, 'a change of the format keeps the bytes');
  }
  await value.fill('by command');
  await runShown(dialog, 'by command');
  await button(dialog, 'Cancel').click();
  await shows(group(dialog, 'Value'), 'by command');

  await button(dialog, 'Delete…').click();
  await users.put('us', 'user/200', 'not yet');
  await button(dialog, 'Delete the key').click();
  await shows(dialog.getByRole('alert'), 'it was not deleted');
  await users.holds('user/200', 'not yet');
  await button(dialog, 'Delete the key').click();
  await shows(dialog, 'The key has no value.');
  await users.holds('user/200');
});

test('typed values change by operations, and a repeated one counts once', async (t) => {
  const demo = await sharedDemo();
  const people = keys(demo, await demo.namespace('typed', '--rule', 'map'));
  await people.mutate('us', 'ada', { fieldPath: ['address', 'city'], assign: 'Oslo' }, { fieldPath: ['tags'], setAdd: { elements: ['a', 'b'] } });
  const page = await open(t, `#/data/${people.namespace}?key=ada`);
  const dialog = page.getByRole('dialog');
  await dialog.getByRole('row', { name: 'address/city register Oslo' }).waitFor();
  await dialog.getByLabel('Field', { exact: true }).fill('visits');
  await dialog.getByLabel('Operation').selectOption('Add');
  await dialog.getByLabel('Amount').fill('9007199254740993');
  await page.route('**/*:mutate', loseReply, { times: 1 });
  await button(dialog, 'Apply').click();
  await shows(dialog.getByRole('alert'), 'It is unknown whether');
  for (const [status, json] of [[503, { code: 'UNAVAILABLE', reason: 'NO_LEADER' }], [403, { code: 'PERMISSION_DENIED', reason: 'PERMISSION_DENIED' }]]) {
    await page.route('**/*:mutate', (route) => route.fulfill({ status, json: { ...json, message: `Refusal ${status}` } }), { times: 1 });
    await button(dialog, 'Apply').click();
    await shows(dialog.getByRole('alert'), new RegExp(`It is unknown whether.*Refusal ${status}`, 's'));
  }
  await button(dialog, 'Apply').click();
  await dialog.getByRole('alert').waitFor({ state: 'detached' });
  await dialog.getByRole('button', { name: 'Apply', disabled: false }).waitFor();

  // The repeat is the same request, although the page has read a newer context.
  await dialog.getByLabel('Field', { exact: true }).fill('a\\x2fb');
  await dialog.getByLabel('Operation').selectOption('Assign');
  await dialog.getByRole('textbox', { name: 'Value' }).fill('once');
  const apply = async () => {
    const [request] = await Promise.all([page.waitForRequest('**/*:mutate'), button(dialog, 'Apply').click()]);
    return request.postData();
  };
  await page.route('**/*:mutate', (route) => route.fetch().then(() => route.fulfill({ status: 504, body: 'from a proxy' })), { times: 1 });
  const first = await apply();
  await shows(dialog.getByRole('alert'), 'It is unknown whether');
  await dialog.getByRole('row', { name: 'register once' }).waitFor();
  assert.equal(await dialog.getByText(/^tombolo mutate/).count(), 0, 'the command cannot name this field');
  await page.clock.setFixedTime(Date.now() + 660_000);
  await button(dialog, 'Apply').click();
  await shows(dialog.getByRole('alert'), /It is unknown whether.*more than ten minutes old/s);
  await page.clock.setSystemTime(Date.now());
  assert.deepEqual(await apply(), first);
  await dialog.getByRole('alert').waitFor({ state: 'detached' });
  await dialog.getByRole('button', { name: 'Apply', disabled: false }).waitFor();

  await dialog.getByLabel('Field', { exact: true }).fill('tags');
  await dialog.getByLabel('Operation').selectOption('Remove');
  await dialog.getByLabel('Element').fill('a');
  await runShown(dialog, 'tags:remove=a');
  await dialog.getByRole('row', { name: 'tags set b', exact: true }).waitFor();
  await dialog.getByRole('row', { name: 'visits counter 9,007,199,254,740,993' }).waitFor();
  await accessible(page);
  await button(dialog, 'Delete…').click();
  await button(dialog, 'Delete the key').click();
  await people.holds('ada');
});
