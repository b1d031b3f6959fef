// Which requests were slow, and what did they wait for?
import { get, usePoll } from '../api.js';
import { Badge, Card, Command, Dialog, Empty, Facts, Loaded, Note, Page, Table } from '../components.js';
import { count, plural, timestamp } from '../format.js';
import { html, useRef } from '../preact.js';
import { href, navigate, withQuery } from '../router.js';
import { session } from '../session.js';
import { Bar, Filter, latency, Missing, NamespaceFilter, nodeName } from './activity/parts.js';

/** @import { ListSlowRequestsResponse, SlowCall, StageTime } from '../types.js' */
/** @template T @typedef {import('../components.js').Column<T>[]} Columns */

/** What a request waits for in each stage of docs/reference/tracing.md. @type {Record<string, string>} */
const STAGES = {
  admission: 'a free slot for a scan',
  forward: 'the shard’s leader or host',
  other_region: 'another region',
  retry: 'an election, or the next attempt',
  policy: 'the namespace’s policy',
  startup: 'the checks after the node’s start',
  raft: 'a quorum',
  raft_batch: 'the next batch of writes',
  raft_sync: 'the leader’s disk',
  raft_commit: 'a majority of the shard’s hosts',
  raft_apply: 'the execution of its batch',
  read_index: 'the leader’s confirmation',
  catch_up: 'the replica to catch up',
  disk_read: 'data that is not in memory',
  await_session: 'writes that its session must see',
  await_regions: 'replication to other regions',
  await_remote: 'replication, on another node',
  other: 'the CPU, and everything else',
};

/** @param {SlowCall} it */
const idOf = (it) => `${it.nodeId}-${it.time}`;
/** @param {SlowCall} it */
const longest = (it) => it.stages[0]?.stage ?? 'other';
/** @param {string} name */
const stage = (name) => html`<div class="stage"><code class="nowrap">${name}</code> <span class="muted">${STAGES[name]}</span></div>`;
/** @param {SlowCall} it */
const outcome = (it) => (it.code === 'OK' ? 'OK' : html`<${Badge} tone="bad">${it.reason || it.code}<//>`);

/** @type {Columns<SlowCall>} */
const COLUMNS = [
  { title: 'Ended', cell: (it) => html`<a class="nowrap" href=${withQuery({ request: idOf(it) })}>${timestamp(it.time)}</a>` },
  { title: 'Took', cell: (it) => html`<strong class="nowrap">${latency(it.seconds)}</strong>` },
  { title: 'Longest stage', cell: (it) => html`<code class="nowrap" title=${STAGES[longest(it)]}>${longest(it)}</code>` },
  { title: 'Method', cell: (it) => it.method },
  { title: 'Namespace', cell: (it) => html`<span class="nowrap">${it.namespace || '–'}</span>` },
  { title: 'Shard', cell: (it) => it.shard ?? '–' },
  { title: 'Node', cell: (it) => html`<span class="nowrap">${nodeName(it.nodeId)} ${it.forwarded && html`<${Badge}>forwarded<//>`}</span>` },
  { title: 'Result', cell: outcome },
];

/** @param {{ requests: SlowCall[] }} props */
function Causes({ requests }) {
  const groups = [...new Set(requests.map(longest))].map((name) => requests.filter((it) => longest(it) === name)).sort((a, b) => b.length - a.length);
  /** @type {Columns<SlowCall[]>} */
  const columns = [
    { title: 'Stage', cell: ([it]) => stage(longest(it)) },
    { title: 'Requests', cell: (group) => html`<${Bar} share=${group.length / requests.length}>${count(group.length)}<//>` },
    { title: 'Nodes', cell: (group) => [...new Set(group.map((it) => nodeName(it.nodeId)))].sort().map((it, at) => html`${at > 0 && ', '}<span class="nowrap">${it}</span>`) },
    { title: 'Slowest', numeric: true, cell: (group) => latency(Math.max(...group.map((it) => it.seconds))) },
  ];
  return html`<${Card} title="What they waited for" hint="The requests below, by their longest stage."><${Table} label="Slow requests by stage" columns=${columns} rows=${groups} /><//>`;
}

/** Stays when newer requests push this one out of the list. @param {{ request?: SlowCall }} props */
function Request({ request }) {
  const kept = useRef(request);
  const it = (kept.current ??= request);
  const close = () => navigate(withQuery({ request: '' }), { replace: true });
  if (!it) return html`<${Dialog} title="Slow request" onClose=${close}><${Empty} title="It is no longer among the latest." /><//>`;
  const node = nodeName(it.nodeId);
  /** @type {Columns<StageTime>} */
  const columns = [
    { title: 'Stage', cell: (row) => stage(row.stage) },
    { title: 'Time', numeric: true, cell: (row) => latency(row.seconds) },
    { title: 'Share', cell: (row) => html`<${Bar} share=${row.seconds / it.seconds} />` },
  ];
  const facts = [
    ['Ended', timestamp(it.time)],
    ['Node', `${node}${it.forwarded ? ', forwarded by another node' : ''}`],
    ['Namespace', it.namespace],
    ['Shard', it.shard],
    ['Result', outcome(it)],
    ['Trace', it.traceId && html`<code>${it.traceId}</code>`],
  ];
  return html`<${Dialog} wide title="${it.method} took ${latency(it.seconds)}" onClose=${close}>
    <${Facts} items=${facts} />
    <${Table} label="Stages, the longest first" columns=${columns} rows=${it.stages} />
    ${longest(it) === 'forward' && html`<${Note}>If the other node was slow too, the list has its part, marked “forwarded”. Otherwise suspect the network or a stalled node.<//>`}
    <div class="row end">
      <a class="button" href=${href('resources', [], { node })}>Resources of ${node}</a>
      <a class="button" href=${href('events', [], { before: new Date(Date.parse(it.time) + 10_000).toISOString() })}>Events at that time</a>
    </div>
  <//>`;
}

/** @param {import('../router.js').Route} props */
export default function SlowRequestsPage({ query: { namespace, limit = '50', order, request } }) {
  const poll = usePoll((signal) => get('/v1/slow-requests', { namespace, limit }, { signal }), [namespace, limit], 2500);
  /** @param {ListSlowRequestsResponse} reply */
  const view = (reply) => {
    const { requests, thresholdSeconds, total } = reply;
    const rows = order === 'slowest' ? requests.toSorted((a, b) => b.seconds - a.seconds) : requests;
    const hint = rows.length > 0 && `The latest ${count(rows.length)}. Since they started, the nodes have recorded ${plural(total, 'slow request')} in all namespaces.`;
    const empty = html`<${Empty} icon=${thresholdSeconds && !reply.missingNodes.length ? 'ok' : 'idle'} title="No slow request is recorded${namespace ? ` in ${namespace}` : ''}">
      The setting <code>log.slow_request</code> decides what is slow.
    <//>`;
    return html`<${Missing} reply=${reply} />
      ${!thresholdSeconds && html`<${Note} title="${session.value.node} records no slow requests.">Its <code>log.slow_request</code> is 0s.<//>`}
      ${rows.length > 0 && html`<${Causes} requests=${rows} />`}
      <${Card} title=${thresholdSeconds ? `Slower than ${latency(thresholdSeconds)}` : 'On other nodes'} hint=${hint}>
        <${Table} label="Slow requests" columns=${COLUMNS} rows=${rows} rowKey=${idOf} empty=${empty} />
      <//>
      ${request && html`<${Request} key=${request} request=${rows.find((it) => idOf(it) === request)} />`}`;
  };
  return html`<${Page} title="Slow requests in ${session.value.region}" lead="Which requests were slow, and what did they wait for?" poll=${poll}>
    <div class="toolbar">
      <${NamespaceFilter} />
      <${Filter} name="limit" label="Requests" all="Latest 50" options=${[['250', 'Latest 250'], ['1000', 'Latest 1,000']]} />
      <${Filter} name="order" all="Latest first" options=${[['slowest', 'Slowest first']]} />
    </div>
    <${Loaded} poll=${poll}>${view}<//>
    <${Command} args=${['ctl', 'slow-requests', '--limit', limit, ...(namespace ? ['--', namespace] : [])]} />
  <//>`;
}
