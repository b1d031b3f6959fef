// The pages about keys with a policy, with a limited token, and without a quorum.
import assert from 'node:assert/strict';
import { writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { test } from 'node:test';

import { apart, button, group, keys, link } from '../data-support.mjs';
import { Demo, eventually, open, sharedDemo, shows } from '../harness.mjs';

test('a region that is no holder names the holders, and a failover lists its late writes', async (t) => {
  const demo = await sharedDemo();
  const seats = keys(demo, 'seats');
  const file = join(demo.ready.data_dir, 'seats.toml');
  writeFileSync(file, `name = "${seats.namespace}"\nregions = ["us", "eu"]\nwrites = { home = "eu" }\n`);
  await demo.run('us', 'ctl', 'namespace', 'apply', '-f', file, '--wait');
  t.after(() => demo.run('us', 'ctl', 'namespace', 'delete', seats.namespace));
  const elsewhere = await open(t, `#/data/${seats.namespace}`, { node: 'ap' });
  await shows(elsewhere.getByRole('alert'), /Region ap does not hold this namespace\. Use the console of us or eu\..*-e us=/);

  await apart(demo, async () => {
    await demo.run('us', 'ctl', 'namespace', 'failover', seats.namespace, '--wait');
    await eventually(() => seats.put('us', '14A', 'Grace'));
    await seats.put('eu', '14A', 'Ada');
  });
  const page = await open(t, `#/conflicts/${seats.namespace}?view=late`);
  await link(page, 'Dropped: the new home won').click();
  await shows(page.getByRole('dialog'), 'The new home, us, wins whatever the clocks say.');
  await shows(group(page, 'Dropped'), 'Ada');
});

test('a token for a prefix reads only that, also without a quorum', async (t) => {
  const demo = await Demo.start(['--regions', 'us', '--nodes', '3', '--shards', '1', '--secure']);
  try {
    const ctl = (...args) => demo.run('us', 'ctl', ...args);
    for (const key of ['public/hours', 'private/pin']) await demo.run('us', 'put', key, 'nine to five');
    await ctl('access', 'role', 'create', 'guest', 'read:default:public/');
    await ctl('access', 'user', 'create', 'guest', '--role', 'guest');
    const token = (await ctl('access', 'token', 'create', 'guest', '-o', 'raw')).trim();
    const page = await open(t, '#/data', { demo });
    const main = page.getByRole('main');
    await page.getByLabel('Token').fill(token);
    await page.keyboard.press('Enter');
    await shows(main, 'enter that prefix');
    await page.getByLabel('Key prefix').fill('public/');
    await link(page, 'public/hours').click();
    await shows(page.getByRole('dialog'), 'may read this key, but not write it');
    assert.equal((await button(page, 'Edit').count()) + (await link(page, 'New key').count()), 0);
    await page.keyboard.press('Escape');

    await demo.control('kill', 'us-2');
    await demo.control('kill', 'us-3');
    await link(page, 'Read this node’s copy').click();
    await shows(main, /Local read\..*public\/hours/s);
    await link(page, 'public/hours').click();
    await link(page, 'History').click();
    await shows(main, /No quorum for shard 0\..*us wrote the present value/s);
    await page.evaluate('location.hash = "#/conflicts?prefix=public/"');
    await shows(main, /Dropped values.*No quorum for shard 0\./s);
  } finally {
    await demo.stop();
  }
});
