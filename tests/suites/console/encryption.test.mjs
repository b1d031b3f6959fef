// The keys of each node. The shared demo is not encrypted, so the test edits its overview.
import assert from 'node:assert/strict';
import { test } from 'node:test';

import { accessible, open, shows } from './harness.mjs';

const key = (id, bytes) => ({ id, files: '2', bytes, createTime: new Date().toISOString() });
const encrypted = { encrypted: true, masterKeyId: '0123456789abcdef', dataKeys: [key(1, '3000')], renewalWaitsFor: '', renewalProblem: '', keyProblem: '' };
const renewing = { ...encrypted, dataKeys: [key(1, '3000'), key(2, '1000')] };

/** What each node reports, and its row. */
const NODES = [
  [{ encryption: encrypted }, /^us-1 encrypted 0123456789abcdef Key 1: 2 files, 2\.9 KiB/],
  [{ encryption: { ...renewing, renewalWaitsFor: 'a backup reads old files' } }, /^us-2 renewing .*Key 1: .*Key 2: .*Waiting: a backup reads old files/],
  [{ encryption: { ...renewing, renewalProblem: 'the disk is full' } }, /^us-3 renewal failing .*the disk is full/],
  [{ encryption: { ...encrypted, keyProblem: '<b>no file</b>' } }, /^us-4 key unavailable .*would not start again: <b>no file<\/b>/],
  [{}, /^us-5 not encrypted – –$/],
  [{ encryption: undefined }, /^us-6 not encrypted .*Its release cannot encrypt/],
  [{ encryption: undefined, state: 'NODE_STATE_UNREACHABLE' }, /^us-7 unknown/],
];

test('each node shows whether it is encrypted, its keys, and what its renewal waits for', async (t) => {
  const page = await open(t, '#/nodes');
  const card = page.getByRole('region', { name: 'Encryption at rest' });
  await shows(card, 'No node encrypts its files');

  const json = await (await page.request.get(new URL('/v1/overview?includeNodes=true', page.url()).href)).json();
  const { report } = json.regions.find((it) => it.region.local);
  const [real] = report.nodes;
  report.nodes = NODES.map(([fields], index) => ({ ...real, node: { ...real.node, nodeId: `${index + 1}`, ...fields } }));
  await page.route('**/v1/overview?*', (route) => route.fulfill({ json }));

  for (const [, name] of NODES) await card.getByRole('row', { name }).waitFor();
  assert.equal(await card.getByRole('progressbar', { name: 'Renewal of us-2' }).evaluate((it) => it.position), 0.25);
  await accessible(page);
});
