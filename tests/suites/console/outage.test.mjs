// One region of three nodes with access control: tokens, the loss of the serving node, and of the quorum.
import assert from 'node:assert/strict';
import { after, before, describe, test } from 'node:test';

import { accessible, Demo, eventually, open, shows } from './harness.mjs';

describe('a region with access control', () => {
  let demo;
  const tokens = {};
  before(async () => {
    demo = await Demo.start(['--regions', 'us', '--nodes', '3', '--shards', '2', '--secure']);
    const ctl = (...args) => demo.run('us', 'ctl', ...args);
    for (const name of ['carts', 'secrets']) await ctl('namespace', 'create', name);
    for (const [name, grant] of [['reader', 'read:carts'], ['watcher', 'observe'], ['root', 'admin']]) {
      await ctl('access', 'role', 'create', name, grant);
      await ctl('access', 'user', 'create', name, '--role', name);
      tokens[name] = (await ctl('access', 'token', 'create', name, '-o', 'raw')).trim();
    }
  });
  after(() => demo?.stop());

  async function signIn(page, token) {
    await page.getByLabel('Token').fill(token);
    await page.keyboard.press('Enter');
  }
  const pages = (page) => page.getByRole('navigation', { name: 'Pages' }).getByRole('link');

  test('hot keys need the grant to read them, and hot shards the grant to observe', async (t) => {
    const page = await open(t, '#/hot-spots', { demo });
    const main = page.getByRole('main');
    await signIn(page, tokens.reader);
    await eventually(async () => {
      for (const name of ['secrets', 'carts']) await demo.run('us', 'put', '-n', name, `in-${name}`, 'value');
      assert.match(await main.innerText(), /in-carts.*Shards need the grant “observe”/s);
    });
    assert.doesNotMatch(await page.content(), /secrets/);
    await page.getByRole('button', { name: 'Sign out' }).click();
    await signIn(page, tokens.watcher);
    await shows(main, /Keys need the grant “read”.*each of the 2 shards 50%/s);
    assert.doesNotMatch(await page.content(), /in-carts|in-secrets/);
  });

  test('the history of a key has the users, and the real time of a deletion by prefix', async (t) => {
    await demo.run('us', 'put', '-n', 'carts', 'old/cart', 'lemon');
    const between = Date.now();
    await demo.run('us', 'delete', '-n', 'carts', '--prefix', 'old/');
    const page = await open(t, '#/key/carts?key=old/cart', { demo });
    await signIn(page, tokens.reader);
    const timeIn = async (scope) => Date.parse(await scope.locator('time').getAttribute('datetime'));
    const deleted = await timeIn(page.getByRole('row', { name: /^2 us \S+ admin deleted/ }));
    // This token may not write the key, so it does not get the deleted value.
    const written = await timeIn(page.getByRole('row', { name: /^1 us \S+ admin withheld/ }));
    assert.doesNotMatch(await page.content(), /lemon/);
    assert.deepEqual([written <= between, between < deleted], [true, true]);
    assert.equal(await timeIn(page.getByText('deleted the key')), deleted);
    await accessible(page);
  });

  test('a token shows only what it may see, until it is withdrawn', async (t) => {
    const page = await open(t, '', { demo });
    await signIn(page, 'tbl1_wrong');
    await shows(page.getByRole('alert'), 'The token was refused.');
    await accessible(page);

    await signIn(page, tokens.reader);
    await page.getByRole('link', { name: 'carts' }).waitFor();
    assert.deepEqual(await pages(page).allInnerTexts(), ['Hot spots', 'Namespaces', 'Conflicts', 'Data', 'Key', 'Live']);
    assert.doesNotMatch(await page.content(), /secrets|tbl1_/);
    await page.evaluate('location.hash = "#/nodes"');
    await page.reload();
    await shows(page.getByRole('main'), 'needs the grant “observe”');
    await demo.run('us', 'ctl', 'access', 'user', 'disable', 'reader');
    await shows(page.getByRole('alert'), 'The token was refused.');

    await signIn(page, tokens.watcher);
    await page.getByRole('row', { name: /^us-3 up .* expires in/ }).waitFor();
    assert.equal(await page.getByRole('button', { name: /Drain/ }).count(), 0);
    await page.getByRole('button', { name: 'Sign out' }).click();
    await page.getByLabel('Token').waitFor();
    assert.equal(await page.evaluate('sessionStorage.length'), 0);

    await signIn(page, tokens.root);
    for (const [verb, state] of [['Drain', 'drained'], ['Undrain', 'up']]) {
      await page.getByRole('button', { name: `${verb} us-3`, exact: true }).click();
      await page.getByRole('dialog').getByRole('button', { name: verb, exact: true }).click();
      await page.getByRole('row', { name: `us-3 ${state} ` }).first().waitFor();
    }
  });

  test('the page keeps its figures while the serving node is gone, and reconnects', async (t) => {
    const page = await open(t, '', { demo });
    await signIn(page, tokens.watcher);
    await shows(page.getByRole('main'), '3 of 3 nodes');
    const later = await open(t, '', { demo, mayFail: /pages\/nodes\.js/ });
    await signIn(later, tokens.watcher);
    await later.getByTestId('verdict').waitFor();
    await demo.control('kill', 'us-1');
    // Past the files that CONSOLE_SOURCE serves.
    await later.route('**/pages/nodes.js', (route) => route.continue(), { times: 1 });
    await pages(later).getByText('Nodes').click();
    await shows(later.getByRole('main'), 'It opens when the node responds again.');
    await shows(page.getByRole('alert'), 'us-1 does not respond.');
    await shows(page.getByTestId('verdict'), 'Last known: ');
    await shows(page.getByRole('main'), /Stale: as of \d+ s ago/);
    await shows(page.getByRole('main'), '3 of 3 nodes');
    const other = await page.getByRole('link', { name: 'us-2', exact: true }).getAttribute('href');
    assert.equal(other, `${demo.origin('us-2')}/console/`);
    await accessible(page);
    await demo.control('restart', 'us-1');
    await page.getByText(/does not respond\.|Last known|Stale/).first().waitFor({ state: 'detached' });
    await later.getByRole('row', { name: /^us-1 up/ }).waitFor();
  });

  test('every page renders without a quorum', async (t) => {
    await demo.control('kill', 'us-2');
    await demo.control('kill', 'us-3');
    const page = await open(t, '', { demo });
    await signIn(page, tokens.root);
    await shows(page.getByRole('region', { name: 'Map' }), 'no quorum');
    await shows(page.getByRole('region', { name: 'Problems' }), 'no leader');
    await shows(page.getByRole('region', { name: 'Problems' }), 'Node us-2 is unreachable');
    for (const [name, text] of [
      ['Region', 'no quorum'],
      ['Nodes', /us-2\s*unreachable.*no leader/s],
      ['Compare', 'No other region holds'],
      ['Requests', /incomplete: us-2 .*; us-3.*us-2 no response/s],
      ['Resources', /incomplete: us-2 .*; us-3.*MiB.*us-3 no response/s],
      ['Hot spots', /incomplete: us-2 .*; us-3/],
      ['Slow requests', /incomplete: us-2 .*; us-3/],
      ['Events', /incomplete: us-2 .*; us-3.*election/s],
      ['Tasks', /incomplete: us-2 .*; us-3.*peer monitor/s],
      ['Namespaces', /No quorum.*carts/s],
      ['Conflicts', 'Namespace'],
      ['Data', 'Namespace'],
      ['Key', 'Namespace'],
      ['Live', 'Namespace'],
    ]) {
      await pages(page).getByText(name, { exact: true }).click();
      await page.getByRole('heading', { level: 1, name }).waitFor();
      await shows(page.getByRole('main'), text);
      assert.doesNotMatch(await page.getByRole('main').innerText(), /(?<!--)\bnodes? \d+ /i, name);
    }
  });
});
