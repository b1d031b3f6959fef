// Users' keys and values stay text, and keep their bytes.
import assert from 'node:assert/strict';
import { test } from 'node:test';

import { button, group, keys, link, runShown } from './data-support.mjs';
import { eventually, open, sharedDemo, shows } from './harness.mjs';

const SCRIPT = '<script>document.title="run"</script><img src=x onerror=alert(1)>';
/** Keys, and how pages show them. */
const KEYS = [
  ['..', '..'],
  ['=a/../b:mutate?c=50%25#d&e+f', '=a/../b:mutate?c=50%25#d&e+f'],
  ["-n it's $HOME\\x41 ", "-n it's $HOME\\x5cx41\\x20"],
  ['tab\tnul\0esc\x1b[2J\u202egpj.exe', 'tab\\x09nul\\x00esc\\x1b[2J\\u{202e}gpj.exe'],
  [Buffer.from([0xff, 0x00, 0x41, 0xc3]), '\\xff\\x00A\\xc3'],
  [SCRIPT, SCRIPT],
];

test('any key is shown as text on every page, and reaches the same key in links and commands', async (t) => {
  const demo = await sharedDemo();
  const odd = keys(demo, await demo.namespace('odd'));
  const page = await open(t, `#/live/${odd.namespace}`);
  const dialog = page.getByRole('dialog');
  const go = (name) => page.evaluate((hash) => void (location.hash = hash), `#/${name}/${odd.namespace}`);
  const staysText = async () => {
    assert.equal(await page.getByRole('main').locator('script, img').count(), 0);
    assert.doesNotMatch(await page.getByRole('main').textContent(), /[^\P{C}\n]/u);
  };
  await shows(page.getByRole('status'), 'Live');
  for (const [number, [key, shown]] of KEYS.entries()) {
    // Two writes with the same context conflict.
    const { context } = await odd.put('us', key, 'first');
    for (const value of [`${SCRIPT}\u202e`, `${SCRIPT} ${number}`]) await odd.put('us', key, value, `?context=${encodeURIComponent(context)}`);
    await link(page, shown).nth(2).waitFor();
  }
  await staysText();

  await page.evaluate((hash) => void (location.hash = hash), `#/hot-spots?namespace=${odd.namespace}`);
  await eventually(async () => {
    await Promise.all(KEYS.map(([key]) => odd.versions('us', key)));
    assert.deepEqual((await group(page, 'Keys, the hottest first').getByRole('link').allTextContents()).sort(), KEYS.map(([, shown]) => shown).sort());
  });
  await staysText();

  for (const [number, [, shown]] of KEYS.entries()) {
    await go('conflicts');
    await link(page, shown).click();
    await shows(group(dialog, 'Dropped'), `${SCRIPT}\\u{202e}`);
    await staysText();
    await link(dialog, 'History').click();
    await page.getByRole('heading', { name: shown, exact: true }).waitFor();
    await page.getByRole('cell', { name: `${SCRIPT} ${number}` }).waitFor();
    await staysText();
    await link(page, 'Open the value').click();
    await shows(group(dialog, 'Value'), `${SCRIPT} ${number}`);
    await staysText();
    assert.equal((await runShown(dialog, 'tombolo get')).trim(), `${SCRIPT} ${number}`);
  }
});

test('an edit changes only the bytes that were edited', async (t) => {
  const demo = await sharedDemo();
  const odd = keys(demo, await demo.namespace('bytes'));
  const page = await open(t, `#/data/${odd.namespace}`);
  const dialog = page.getByRole('dialog');
  for (const [key, before, shown, added, after] of [
    ['binary', Buffer.from([0xff, 0x00]), 'ff 00', ' 80', { dataBase64: '/wCA' }],
    ['windows', '\ufeffone\r\ntwo', '\\u{feff}one\\x0d\\x0atwo', '\\x00', '\ufeffone\r\ntwo\0'],
    ['spaced', '{ "n": 1.50 }\n', '{ "n": 1.50 }\n', ' ', '{ "n": 1.50 }\n '],
    ['compact', '{"n":1.50,"s":"\\u00e9, {"}', '{\n  "n": 1.50,\n  "s": "\\u00e9, {"\n}', ' ', '{"n":1.50,"s":"\\u00e9, {"}'],
  ]) {
    await odd.put('us', key, before);
    await page.evaluate((hash) => void (location.hash = hash), `#/data/${odd.namespace}?key=${key}`);
    await shows(dialog, `${key} in `);
    await button(dialog, 'Edit').click();
    assert.equal(await dialog.getByRole('textbox').inputValue(), shown);
    await dialog.getByRole('textbox').fill(shown + added);
    await button(dialog, 'Save').click();
    await shows(dialog.getByRole('status'), 'Saved.');
    await odd.holds(key, after);
  }
});
