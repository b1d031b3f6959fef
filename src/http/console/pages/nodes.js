// The nodes of a region: their zones, shards, clocks, disks, certificates and keys, and its backups.
import { post, url } from '../api.js';
import { lasted, RegionTabs, seconds, useOverview, When } from '../cluster/state.js';
import { Badge, Card, Confirm, Empty, Facts, Loaded, Note, Page, Table } from '../components.js';
import { ago, bytes, duration, plural, word } from '../format.js';
import { html, useState } from '../preact.js';
import { session } from '../session.js';
import { Encryption } from './nodes/encryption.js';
import { Moves } from './nodes/moves.js';
import { isSilent, Shards, zoneHeadings } from './nodes/shards.js';
import { Split } from './nodes/split.js';

/** @import { Node, NodeOverview, Overview, Region, RegionOverview } from '../types.js' */
/** @template T @typedef {(import('../components.js').Column<T> | false)[]} Columns */

/** @param {string | undefined} tone @param {string} text */
const badge = (tone, text) => html`<${Badge} tone=${tone}>${text}<//>`;

/** @param {Node} node */
function state(node) {
  if (isSilent(node)) return badge('bad', 'unreachable');
  if (node.leaving) return badge('info', 'leaving');
  if (node.drained) return badge('warn', 'drained');
  return badge(node.state === 'NODE_STATE_UP' ? 'ok' : 'warn', word(node.state, 'NODE_STATE') || 'unknown');
}

/** @param {Node} node */
function clock(node) {
  const verdict = word(node.clock, 'CLOCK_STATE');
  if (!verdict || verdict === 'alone' || isSilent(node)) return '–';
  const size = Math.abs(node.clockOffsetSeconds);
  const offset = size < 0.001 ? '< 1 ms' : `${node.clockOffsetSeconds < 0 ? '−' : '+'}${duration(size)}`;
  return verdict === 'inside' ? offset : badge(verdict === 'outside' ? 'bad' : 'warn', `${offset}, ${verdict}`);
}

/** @param {Overview} overview @param {Node} node */
function certificate(overview, node) {
  if (node.certificateProblem) return badge('warn', 'not loaded');
  if (!node.certificateExpireTime) return isSilent(node) ? '–' : 'no TLS';
  const age = seconds(overview.time) - seconds(node.certificateExpireTime);
  const text = `${age > 0 ? 'expired' : 'expires'} ${ago(age)}`;
  const warned = overview.problems.some((it) => it.code === 'CERTIFICATE_EXPIRING' && it.subject.nodeId === node.nodeId && it.subject.region === overview.region);
  return age > 0 || warned ? badge(age > 0 ? 'bad' : 'warn', text) : text;
}

/** @param {{ region: Region }} props */
function Backups({ region: { backups: { complete, verified, failed } = {} } }) {
  const items = [
    ['Last complete', complete && html`<${When} time=${complete.beginTime} />: ${complete.name}, ${plural(complete.records, 'record')}, ${bytes(complete.bytes)}`],
    ['Place', complete?.place],
    ['Last verified', verified ? html`<${When} time=${verified.verifyTime} />: ${verified.name}` : 'never'],
    ['Last attempt', failed && html`${badge('bad', 'failed')} <${When} time=${failed.failTime} />: ${failed.problem}`],
  ];
  return html`<${Card} title="Backups">
    ${complete || failed ? html`<${Facts} items=${items} />` : html`<${Empty} title="No backup was reported">Make one with <code>tombolo backup create</code>.<//>`}
  <//>`;
}

/** @param {{ overview: Overview, it: RegionOverview }} props */
function Details({ overview, it: { region, report } }) {
  const [chosen, choose] = useState(/** @type {Node | null} */ (null));
  const nodes = [...(report?.nodes ?? [])].sort((a, b) => a.node.zone.localeCompare(b.node.zone));
  const placement = report?.placement?.placed ? report.placement : undefined;
  /** @param {Node} node */
  const share = (node) => placement?.nodes.find((it) => it.nodeId === node.nodeId);
  /** @param {Node} node */
  const name = (node) => `${region.name}-${node.nodeId}`;
  /** @param {Node} node */
  const verb = (node) => (node.drained ? 'Undrain' : 'Drain');
  const risks = (!chosen?.drained && nodes.find((row) => row.node.nodeId === chosen?.nodeId)?.stopRisks) || [];
  const unsafe = risks.length > 0;
  /** @type {Columns<NodeOverview>} */
  const nodeColumns = [
    { title: 'Node', cell: ({ node }) => html`<span class="nowrap">${name(node)}</span>` },
    { title: 'State', cell: ({ node }) => state(node) },
    { title: 'Address', cell: ({ node }) => html`<code class="nowrap">${node.clientAddress}</code>` },
    !!placement && { title: 'Shards', numeric: true, cell: ({ node }) => share(node)?.replicas },
    { title: 'Leads', numeric: true, cell: (row) => row.shardsLed },
    !!placement && { title: 'Data', numeric: true, cell: ({ node }) => bytes(share(node)?.bytes) },
    { title: 'Clock offset', numeric: true, cell: ({ node }) => clock(node) },
    { title: 'Free disk', numeric: true, cell: ({ node, diskFreeBytes }) => (node.lowDiskFreeBytes ? badge('bad', `${bytes(node.lowDiskFreeBytes)}, low`) : diskFreeBytes ? bytes(diskFreeBytes) : '–') },
    { title: 'Running for', numeric: true, cell: (row) => (row.startTime ? lasted(overview, row.startTime) : '–') },
    { title: 'Version', numeric: true, cell: ({ node }) => node.version || '–' },
    { title: 'Certificate', numeric: true, cell: ({ node }) => certificate({ ...overview, region: region.name }, node) },
    region.local && nodes.length > 1 && session.value.may.operate && {
      title: 'Action', hidden: true, numeric: true,
      cell: ({ node }) => html`<button aria-label="${verb(node)} ${name(node)}" onClick=${() => choose(node)}>${verb(node)}</button>`,
    },
  ];
  const hint = report && `As ${region.name}-${report.nodeId} sees them.${report.shards.some((it) => it.sealed) ? ' Here, the catalog counts as one more shard.' : ''}`;
  const zoneOf = zoneHeadings(nodes.map((it) => it.node));
  return html`<${Split} overview=${overview} />
    ${placement && html`<${Moves} region=${region.name} placement=${placement} />`}
    <${Card} title="Machines" hint=${hint}>
      <${Table} label="Nodes" columns=${nodeColumns} rows=${nodes} group=${(/** @type {NodeOverview} */ row) => zoneOf(row.node)} empty="Unknown" />
    <//>
    <${Shards} region=${region.name} report=${report} nodes=${nodes.map((it) => it.node)} />
    <${Encryption} region=${region.name} nodes=${nodes.map((it) => it.node)} />
    <${Backups} region=${region} />
    ${chosen &&
    html`<${Confirm} title="${verb(chosen)} ${name(chosen)}?" verb=${unsafe ? 'Drain anyway' : verb(chosen)} danger=${unsafe}
      args=${['ctl', 'node', verb(chosen).toLowerCase(), chosen.nodeId, ...(unsafe ? ['--accept', 'outage'] : [])]}
      action=${() => post(url`/v1/nodes/${chosen.nodeId}:drain`, { drained: !chosen.drained })} onClose=${() => choose(null)}>
      <p>A drained node leads no shard, so clients notice nothing when it stops. It keeps its data and its votes.</p>
      ${unsafe && html`<${Note} tone="warn">It is not safe to stop ${name(chosen)}: ${risks.join('; ')}.<//>`}
    <//>`}`;
}

/** @param {import('../router.js').Route} props */
export default function NodesPage({ path }) {
  const poll = useOverview({ includeNodes: true });
  /** @param {Overview} overview */
  const view = (overview) =>
    html`<${RegionTabs} page="nodes" overview=${overview} name=${path[0]}>
      ${(/** @type {RegionOverview} */ it) => html`<${Details} key=${it.region.name} overview=${overview} it=${it} />`}
    <//>`;
  return html`<${Page} title="Nodes" lead="Who hosts and leads what, and is every machine well?" poll=${poll}><${Loaded} poll=${poll}>${view}<//><//>`;
}
