// The page of nodes in a large region. Twelve servers would be slow, so the test enlarges the reply of a real one.
import assert from 'node:assert/strict';
import { test } from 'node:test';

import { accessible, open, shows } from './harness.mjs';

const ZONES = ['a', 'b', '<i>c</i>'];

/** 12 nodes and 96 shards. Node 12 is unreachable, shard 7 has no leader, and shard 4 is moving. */
function enlarge(report) {
  const { nodes: [row], shards: [shard], placement } = report;
  const ids = Array.from({ length: 12 }, (_, index) => `${index + 1}`);
  const hosts = Array.from({ length: 96 }, (_, index) => ZONES.map((_, zone) => ids[((index >> zone) % 4) * 3 + zone]));
  const state = (id) => (id === '12' ? 'NODE_STATE_UNREACHABLE' : 'NODE_STATE_UP');
  report.nodes = ids.map((nodeId, index) => ({ ...row, node: { ...row.node, nodeId, zone: ZONES[index % 3], state: state(nodeId) } }));
  report.shards = hosts.map((voters, index) => ({ ...shard, shard: index, voters, leaderNodeId: voters[index % (voters[2] === '12' ? 2 : 3)] }));
  Object.assign(report.shards[7], { voters: [], leaderNodeId: '0', remote: true });
  report.missingShards = [7];
  Object.assign(placement, {
    placed: true,
    replicas: 3,
    nodes: ids.map((nodeId) => ({ ...placement.nodes[0], nodeId, replicas: 24, bytes: `${96 * 2 ** 30}` })),
    shards: hosts.map((hosts, index) => ({ ...placement.shards[0], shard: index, hosts, next: index === 4 ? hosts.with(0, '4') : [] })),
    moves: [{ shard: 4, fromNodeId: '1', toNodeId: '4', copiedBytes: `${2 ** 30}`, totalBytes: `${2 ** 32}`, waitsFor: '' }],
    blocked: [12, 13].map((shard) => ({ shard, reason: `no node in zone ${ZONES[2]} has room` })),
  });
}

test('12 nodes and 96 shards fit the page, with zones, moves and the shards that need attention', async (t) => {
  const page = await open(t, '#/nodes');
  const overview = await (await page.waitForResponse(/overview.*includeNodes/)).json();
  enlarge(overview.regions[0].report);
  await page.route(/overview.*includeNodes/, (route) => route.fulfill({ json: overview }));
  const card = (name) => page.getByRole('region', { name, exact: true });

  await shows(card('Machines').locator('tbody'), /^Zone <i>c<\/i>us-3.*us-6.*us-9.*us-12\s*unreachable/s);
  await shows(card('Moves'), 'Shards 12 and 13 cannot move: no node in zone <i>c</i> has room');
  await page.getByRole('row', { name: '4 us-1 us-4 1 GiB of 4 GiB' }).waitFor();
  await shows(page.getByRole('img', { name: 'us-4 has 25 shards' }), 'Shard 4 on us-4: arriving');
  assert.match((await card('Shards').locator('tbody tr').allTextContents()).join('\n'), /^7no leader.*us-6.*$/);
  assert.deepEqual(await page.locator('.scroll').evaluateAll((all) => all.filter((it) => it.scrollWidth > it.clientWidth).map((it) => it.ariaLabel)), []);
  await accessible(page);

  await page.getByRole('button', { name: 'List all 96' }).click();
  await page.getByRole('row', { name: /^95 serving .* us-12 / }).waitFor();
});
