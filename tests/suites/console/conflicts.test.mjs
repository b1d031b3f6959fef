// Conflicts of a real partition, and every way to settle them.
import assert from 'node:assert/strict';
import { describe, test } from 'node:test';

import { apart, button, group, keys, link, loseReply, runShown } from './data-support.mjs';
import { accessible, open, sharedDemo, shows, tabTo } from './harness.mjs';

const LOST = '{"id":12345678901234567890,"quantity":3,"note":"ring twice"}';
const WON = '{"id":12345678901234567890,"quantity":1,"gift":true}';
const CASES = ['back', 'keep', 'merge', 'moved', 'keyboard', 'command'];

describe('conflicts', () => {
  let demo, orders, carts, people;
  const review = async (t, key) => {
    const page = await open(t, `#/conflicts/${orders.namespace}?prefix=c-`);
    await link(page, key).click();
    return [page, page.getByRole('dialog')];
  };

  test('they arrive without a reload, from all namespaces', async (t) => {
    demo = await sharedDemo();
    const create = async (name, ...args) => keys(demo, await demo.namespace(name, ...args));
    [orders, carts, people] = await Promise.all([create('orders'), create('carts', '--rule', 'siblings', '--hold', '1h'), create('people', '--rule', 'map')]);
    const page = await open(t, '#/conflicts?prefix=c-');
    await shows(page.getByRole('main'), 'No conflict matches');
    await apart(demo, async () => {
      for (const [region, value] of [['eu', LOST], ['us', WON]]) {
        await Promise.all([
          ...CASES.map((it) => orders.put(region, `c-${it}`, value)),
          ...Array.from({ length: 60 }, (_, number) => orders.put(region, `many-${number}`, region)),
          ...['c-choose', 'c-join'].map((it) => carts.put(region, it, `pears of ${region}`)),
          people.mutate(region, 'c-ada', { fieldPath: ['city'], assign: region === 'eu' ? 'Oslo' : 'Boston' }),
          region === 'eu' ? orders.delete(region, 'c-deleted') : orders.put(region, 'c-deleted', 'still here'),
        ]);
      }
    });
    await page.getByRole('row', { name: new RegExp(`^c-back ${orders.namespace} value of eu us ?, .* later`) }).waitFor();
    await page.getByRole('row', { name: `c-ada › city ${people.namespace}` }).waitFor();
    await page.getByRole('row', { name: /^c-deleted .* deletion of eu/ }).waitFor();
    await accessible(page);

    await page.getByLabel('Namespace').selectOption(orders.namespace);
    await page.getByText('67 in the ledger', { exact: true }).waitFor();
    await page.getByLabel('Losing region').selectOption('eu');
    await page.getByLabel('Key prefix').fill('many-');
    const names = page.getByRole('rowheader').filter({ hasText: 'many-' });
    await names.nth(49).waitFor();
    const first = await names.allInnerTexts();
    await button(page, 'Next').click();
    await shows(page.getByRole('main'), 'Page 2');
    assert.equal(new Set([...first, ...(await names.allInnerTexts())]).size, 60);
    await page.getByLabel('Losing region').selectOption('us');
    await shows(page.getByRole('main'), 'No conflict matches');
  });

  test('a dropped value or deletion is put back, and a winner is kept', async (t) => {
    const [page, dialog] = await review(t, 'c-back');
    await shows(dialog, /The later write wins, and region us wrote \d/);
    assert.ok((await group(dialog, 'Dropped').getByRole('deletion').allInnerTexts()).includes('3'));
    assert.ok((await group(dialog, 'Present').getByRole('insertion').allInnerTexts()).includes('1'));
    await button(dialog, 'Put back').click();
    await shows(dialog.getByRole('status'), 'Put back.');
    await orders.holds('c-back', LOST);
    await button(dialog, 'Done').click();
    await link(page, 'c-back').waitFor({ state: 'detached' });

    await link(page, 'c-deleted').click();
    await shows(group(dialog, 'Dropped'), 'A deletion.');
    await button(dialog, 'Put back').click();
    await orders.holds('c-deleted');
    await button(dialog, 'Done').click();

    await link(page, 'c-keep').click();
    await button(dialog, 'Keep').click();
    await button(dialog, 'Undo').click();
    await button(dialog, 'Keep').click();
    await button(dialog, 'Done').click();
    await orders.holds('c-keep', WON);
    await page.getByLabel('State').selectOption('Reviewed');
    await page.getByRole('row', { name: /^c-keep .* Kept/ }).waitFor();
    await page.getByRole('row', { name: /^c-back .* Put back/ }).waitFor();
  });

  test('two JSON objects are merged field by field, and no digit changes', async (t) => {
    const [page, dialog] = await review(t, 'c-merge');
    await button(dialog, 'Merge by hand').click();
    await button(dialog, '"ring twice"').click();
    await button(dialog, '3').click();
    await accessible(page);
    await button(dialog, 'Write the merged value').click();
    await shows(dialog.getByRole('status'), 'Merged.');
    await orders.holds('c-merge', '{"id":12345678901234567890,"quantity":3,"gift":true,"note":"ring twice"}');
    await page.reload();
    await shows(dialog, /Merged\.\s*Reviewed /);
  });

  test('a key that has moved is refused, and the draft is kept', async (t) => {
    const [page, dialog] = await review(t, 'c-moved');
    await button(dialog, 'Put back').waitFor();
    await orders.put('us', 'c-moved', '{"quantity":70}');
    await button(dialog, 'Put back').click();
    await shows(dialog.getByRole('alert'), 'nothing was written');
    await shows(group(dialog, 'Present'), '"quantity": 70');

    await button(dialog, 'Merge by hand').click();
    await dialog.getByLabel('Merged value').fill('{ "quantity": 9 }');
    await orders.put('us', 'c-moved', '{"quantity":80}');
    await button(dialog, 'Write the merged value').click();
    await shows(dialog.getByRole('alert'), 'Your draft is kept');
    await shows(group(dialog, 'Present'), '"quantity": 80');
    const { y, height } = await dialog.getByRole('alert').boundingBox();
    assert.ok(y > 0 && y + height < page.viewportSize().height, 'the refusal is in view');
    assert.equal(await dialog.getByLabel('Merged value').inputValue(), '{ "quantity": 9 }');
    await orders.holds('c-moved', '{"quantity":80}');
    await button(dialog, 'Write the merged value').click();
    await orders.holds('c-moved', '{"quantity":9}');
  });

  test('the dialog works with the keyboard alone, also at the width of a phone', async (t) => {
    const page = await open(t, `#/conflicts/${orders.namespace}?prefix=c-keyboard&review=all`, { viewport: { width: 390, height: 844 } });
    const dialog = page.getByRole('dialog');
    const press = async (locator) => {
      await tabTo(page, locator);
      await page.keyboard.press('Enter');
    };
    const focused = (locator) => locator.and(page.locator(':focus')).waitFor();
    await press(link(page, 'c-keyboard'));
    await button(dialog, 'Put back').waitFor();
    await accessible(page);
    assert.ok(await dialog.evaluate((it) => it.scrollWidth <= it.clientWidth));
    await press(button(dialog, 'Merge by hand'));
    await tabTo(page, dialog.getByLabel('Merged value'));
    await page.keyboard.press('ControlOrMeta+A');
    await page.keyboard.type('[1,');
    await shows(dialog.getByRole('status'), 'not a JSON object or array');
    await page.keyboard.type('2]');
    await press(button(dialog, 'Write the merged value'));
    await focused(button(dialog, 'Done'));
    await page.keyboard.press('Escape');
    await focused(link(page, 'c-keyboard'));
    await orders.holds('c-keyboard', '[1,2]');
  });

  test('the command lines do what the buttons do', async (t) => {
    const [page, dialog] = await review(t, 'c-command');
    assert.match(await runShown(page, 'conflict list'), /c-command/);
    await runShown(dialog, 'conflict review');
    await runShown(dialog, 'conflict restore');
    await orders.holds('c-command', LOST);
    await page.reload();
    await button(dialog, 'Merge by hand').click();
    await dialog.getByLabel('Merged value').fill('["it\'s $HOME"]');
    await runShown(dialog, 'HOME');
    await orders.holds('c-command', '["it\'s $HOME"]');
  });

  test('a control that is used right after a link acts on the new view', async (t) => {
    const page = await open(t, `#/conflicts/${people.namespace}`);
    await link(page, 'Review').waitFor();
    // In one task, so that no queued event comes in between.
    const hash = await link(page, 'Open conflicts').evaluate(async (tab, namespace) => {
      tab.click();
      await Promise.resolve();
      const select = document.querySelector('main select');
      select.value = namespace;
      select.dispatchEvent(new Event('change'));
      return location.hash;
    }, carts.namespace);
    assert.equal(hash, `#/conflicts/${carts.namespace}?view=open`);
  });

  test('a field of a map is put back, and siblings are chosen or merged', async (t) => {
    const page = await open(t, `#/conflicts/${people.namespace}`);
    const dialog = page.getByRole('dialog');
    await link(page, 'Review').click();
    await shows(group(dialog, 'Present'), 'Boston');
    assert.equal(await group(dialog, 'Present').count(), 1);
    assert.match(await dialog.getByText(/^tombolo ctl conflict restore/).textContent(), /--context-token /);
    await page.route('**/*:restore', loseReply, { times: 1 });
    await button(dialog, 'Put back').click();
    await shows(dialog.getByRole('alert'), 'It is unknown whether');
    await button(dialog, 'Put back').click();
    await people.holds('c-ada', { map: { fields: [{ name: 'city', value: { data: 'Oslo' }, dataType: 'DATA_TYPE_REGISTER' }] } });
    await button(dialog, 'Done').click();

    await link(page, 'Open conflicts').click();
    await page.getByLabel('Namespace').selectOption(carts.namespace);
    await page.getByRole('row', { name: /^c-choose 2 .* Latest wins in/ }).waitFor();
    await link(page, 'c-choose').click();
    await group(dialog, /^Value \d$/).filter({ hasText: 'pears of eu' }).getByRole('button', { name: 'Choose' }).click();
    await carts.holds('c-choose', 'pears of eu');
    await link(dialog, 'Next conflict').click();
    await button(dialog, 'Merge by hand').click();
    await dialog.getByLabel('Merged value').fill('all pears');
    await button(dialog, 'Write the merged value').click();
    await carts.holds('c-join', 'all pears');
    await button(dialog, 'Done').click();
    await shows(page.getByRole('main'), 'No open conflicts.');
  });
});
