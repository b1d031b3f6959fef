// The replicas that are moving, and those that cannot.
import { Card, Note, Table, withCode } from '../../components.js';
import { bytes, list, withNodeNames } from '../../format.js';
import { html } from '../../preact.js';

/** @import { GetPlacementResponse, ReplicaMove } from '../../types.js' */

/** A change of the number of replicas moves all shards at once. */
const SHOWN = 12;

/** @param {ReplicaMove} move */
function progress({ shard, toNodeId, copiedBytes, totalBytes }) {
  const total = Number(totalBytes);
  if (toNodeId === '0' || !total) return '–';
  const copied = Math.min(Number(copiedBytes), total);
  return html`${bytes(copied)} of ${bytes(total)}<progress aria-label="Copy of shard ${shard}" max=${total} value=${copied} />`;
}

/** Nothing while there is nothing to tell. @param {{ region: string, placement: GetPlacementResponse }} props */
export function Moves({ region, placement: { moves, blocked, paused } }) {
  if (!moves.length && !blocked.length && !paused) return null;
  /** @param {string} id */
  const name = (id) => html`<span class="nowrap">${id === '0' ? '–' : `${region}-${id}`}</span>`;
  /** @type {import('../../components.js').Column<ReplicaMove>[]} */
  const columns = [
    { title: 'Shard', cell: (it) => it.shard },
    { title: 'From', cell: (it) => name(it.fromNodeId) },
    { title: 'To', cell: (it) => name(it.toNodeId) },
    { title: 'Copied', cell: progress },
    { title: 'State', cell: (it) => withNodeNames(it.waitsFor, region) || 'running' },
  ];
  const reasons = [...new Set(blocked.map((it) => it.reason))].map((reason) => {
    const shards = blocked.filter((it) => it.reason === reason).map((it) => `${it.shard}`);
    return html`<${Note} tone="warn" title="${shards.length > 1 ? 'Shards' : 'Shard'} ${list(shards)} cannot move:">${withCode(withNodeNames(reason, region))}<//>`;
  });
  const hint = moves.length > SHOWN && withCode(`The first ${SHOWN} of ${moves.length}; \`tombolo ctl placement status\` lists all.`);
  return html`<${Card} title="Moves" hint=${hint}>
    ${paused && html`<${Note} tone="warn" title="Placement is paused.">Lost replicas are not replaced until <code>tombolo ctl placement resume</code>.<//>`}
    ${reasons} ${moves.length > 0 && html`<${Table} label="Running moves" columns=${columns} rows=${moves.slice(0, SHOWN)} />`}
  <//>`;
}
