// Which nodes have each shard. A large region gets a map, and a table of the shards that are not serving.
import { Badge, Card, Table } from '../../components.js';
import { bytes, count, plural, withNodeNames } from '../../format.js';
import { html, useState } from '../../preact.js';

/** @import { Node, Report, Shard } from '../../types.js' */

/** Up to here, the table has a column for each node, and a row for each shard. */
const [FEW_NODES, FEW_SHARDS] = [5, 8];

/** The top and the height of each role's mark, so that not only its colour tells it from the others. */
const MARKS = { leader: [0, 16], voter: [7, 9], learner: [13, 3], arriving: [0, 9], unreachable: [6, 4] };

/** @typedef {keyof typeof MARKS} Role */

/** @param {Node} node */
export const isSilent = (node) => node.state === 'NODE_STATE_UNREACHABLE';

/** Returns the heading under which a node stands; none in a region without zones. @param {Node[]} nodes */
export const zoneHeadings = (nodes) => (/** @type {Node} */ node) => (node.zone ? `Zone ${node.zone}` : nodes.some((it) => it.zone) ? 'No zone' : '');

/** Searches by id, because ids have gaps after a split. @param {Report | undefined} report @param {Shard} shard */
const placementOf = (report, shard) => report?.placement?.shards.find((it) => it.shard === shard.shard);

/** @param {Report | undefined} report @param {Shard} shard @param {Node} node @returns {Role | undefined} */
function roleOf(report, shard, node) {
  const [placed, id] = [placementOf(report, shard), node.nodeId];
  // Without a leader, a node that lacks the shard knows only who should have it.
  const votes = (shard.voters.length ? shard.voters : placed?.hosts)?.includes(id);
  const arrives = placed?.next.includes(id) && !placed.hosts.includes(id);
  if (!votes && !arrives && !shard.learners.includes(id)) return undefined;
  if (isSilent(node)) return 'unreachable';
  return shard.leaderNodeId === id ? 'leader' : votes ? 'voter' : arrives ? 'arriving' : 'learner';
}

/** A row for each node, with a mark for each of its shards. @param {{ region: string, report: Report, shards: Shard[], nodes: Node[] }} props */
function HostMap({ region, report, shards, nodes }) {
  /** @param {number} columns */
  const across = (columns) => `${(100 * columns) / shards.length}%`;
  const headings = nodes.map(zoneHeadings(nodes));
  const rows = nodes.map((node, index) => {
    const name = `${region}-${node.nodeId}`;
    const marks = shards.flatMap((it, column) => {
      const role = roleOf(report, it, node);
      if (!role) return [];
      return html`<rect class=${role} x=${across(column + 0.08)} width=${across(0.84)} y=${MARKS[role][0]} height=${MARKS[role][1]}>
        <title>Shard ${it.shard} on ${name}: ${role}</title>
      </rect>`;
    });
    return html`${headings[index] && headings[index] !== headings[index - 1] && html`<b>${headings[index]}</b>`}
      <span class="nowrap">${name}</span>
      <svg role="img" aria-label="${name} has ${plural(marks.length, 'shard')}"><rect class="track" width="100%" height="16" />${marks}</svg>`;
  });
  const labelled = shards.filter((_, column) => column % Math.ceil(shards.length / 12) === 0);
  return html`<div class="hosts">
      ${rows}
      <span class="muted">Shard</span>
      <svg aria-hidden="true">${labelled.map((it) => html`<text x=${across(shards.indexOf(it) + 0.5)} y="12" text-anchor="middle">${it.shard}</text>`)}</svg>
    </div>
    <ul class="legend roles">
      ${Object.entries(MARKS).map(([role, [y, height]]) => html`<li><svg aria-hidden="true"><rect class=${role} width="9" y=${y} height=${height} /></svg>${role}</li>`)}
    </ul>`;
}

/** `nodes` are in order of their zones. @param {{ region: string, report?: Report, nodes: Node[] }} props */
export function Shards({ region, report, nodes }) {
  const [all, setAll] = useState(false);
  const { shards = [], placement } = report ?? {};
  // After a split, the catalog stays in a group of its own, which is not counted as a shard.
  const withKeys = shards.filter((it) => !it.sealed);
  const isLarge = nodes.length > FEW_NODES || shards.length > FEW_SHARDS;
  /** @param {Shard} shard */
  const fault = (shard) => {
    const led = nodes.some((node) => node.nodeId === shard.leaderNodeId && !isSilent(node)) && !report?.missingShards.includes(shard.shard);
    return shard.problem ? 'failed' : led || shard.starting ? '' : 'no leader';
  };
  /** @param {Node} node */
  const ofNode = (node) => ({
    title: `${region}-${node.nodeId}`,
    cell: (/** @type {Shard} */ shard) => {
      const role = roleOf(report, shard, node);
      return html`<span class=${role === 'leader' ? 'badge leader' : 'muted'}>${role}</span>`;
    },
  });
  /** @param {string} title @param {(Role | undefined)[]} roles */
  const ofRoles = (title, ...roles) => ({
    title,
    cell: (/** @type {Shard} */ shard) => nodes.filter((it) => roles.includes(roleOf(report, shard, it))).map((it) => `${region}-${it.nodeId}`).join(', ') || '–',
  });
  const byRole = [ofRoles('Leader', 'leader'), ofRoles('Other voters', 'voter'), ofRoles('Learners', 'learner', 'arriving'), ofRoles('Unreachable', 'unreachable')];
  /** @type {(import('../../components.js').Column<Shard> | false)[]} */
  const columns = [
    { title: 'Shard', cell: (it) => (it.sealed ? `${it.shard} (only the catalog)` : it.shard) },
    { title: 'State', cell: (it) => html`<${Badge} tone=${fault(it) ? 'bad' : 'ok'}>${fault(it) || (it.leaderNodeId === '0' ? 'starting' : 'serving')}<//> ${withNodeNames(it.problem || it.waitsFor || '', region)}` },
    ...(nodes.length > FEW_NODES ? byRole : nodes.map(ofNode)),
    !!placement?.placed && { title: 'Data', numeric: true, cell: (it) => (fault(it) ? '–' : bytes(placementOf(report, it)?.bytes)) },
    { title: 'Term', numeric: true, cell: (it) => count(it.term) },
    { title: 'Committed entries', numeric: true, cell: (it) => (it.remote ? '–' : count(it.commitIndex)) },
  ];
  const faulty = shards.filter(fault);
  const rows = isLarge && !all ? faulty : shards;
  const replicas = placement?.placed ? ` Each should have ${plural(Math.min(placement.replicas, nodes.length), 'replica')}; every node has the catalog.` : '';
  const hint = isLarge && `${withKeys.filter((it) => !fault(it)).length} of ${plural(withKeys.length, 'shard')} are serving.${replicas}`;
  const toggle = isLarge && html`<button class="quiet" onClick=${() => setAll(!all)}>${all ? 'List fewer' : `List all ${withKeys.length}${withKeys.length < shards.length ? ', and the catalog' : ''}`}</button>`;
  return html`<${Card} title="Shards" hint=${hint} actions=${toggle}>
    ${isLarge && html`<${HostMap} region=${region} report=${report} shards=${withKeys} nodes=${nodes} />`}
    ${(!isLarge || rows.length > 0) && html`<${Table} label="Shards by node" columns=${columns} rows=${rows} empty="Unknown" />`}
  <//>`;
}
