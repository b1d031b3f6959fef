// How many requests arrive, how long do they take, and how many fail?
import { Chart } from '../cluster/chart.js';
import { failureTone } from '../cluster/state.js';
import { Card, Command, Loaded, Page, Stats, Table } from '../components.js';
import { sum } from '../format.js';
import { html } from '../preact.js';
import { href } from '../router.js';
import { session } from '../session.js';
import { useRecentEvents } from './activity/events.js';
import { NODE_COLUMN, NodeChoice, useLoad } from './activity/load.js';
import { LATENCY, latency, percent, rate } from './activity/parts.js';

/** @import { LoadSample, MethodLoad, RequestLoad } from '../types.js' */
/** @import { Load, Row } from './activity/load.js' */
/** @typedef {{ reads?: RequestLoad, writes?: RequestLoad }} Both */

const KINDS = /** @type {const} */ (['reads', 'writes']);
const PERCENTILES = /** @type {const} */ (['p50', 'p95', 'p99']);

/** @typedef {(it?: RequestLoad) => number} Rate */

/** @type {Rate} */
const requests = (it) => it?.perSecond ?? 0;
/** @type {Rate} */
const refusals = (it) => sum(Object.values(it?.refusalsPerSecond ?? {}), Number);
/** All requests that got an error, whoever has caused it. @type {Rate} */
const errors = (it) => (it?.errorsPerSecond ?? 0) + refusals(it);

/** @param {Both} both @param {Rate} of */
const total = (both, of) => sum([both.reads, both.writes], of);

/** @type {import('../components.js').Column<Row>[]} */
const NODE_COLUMNS = [
  NODE_COLUMN,
  { title: 'Reads', numeric: true, cell: (it) => (it.missing ? '–' : rate(it.reads?.perSecond)) },
  { title: 'Read p99', numeric: true, cell: (it) => latency(it.reads?.p99Seconds) },
  { title: 'Writes', numeric: true, cell: (it) => (it.missing ? '–' : rate(it.writes?.perSecond)) },
  { title: 'Write p99', numeric: true, cell: (it) => latency(it.writes?.p99Seconds) },
  { title: 'Failed or refused', numeric: true, cell: (it) => (it.missing ? '–' : rate(total(it, errors))) },
];

/** @type {import('../components.js').Column<MethodLoad>[]} */
const METHOD_COLUMNS = [
  { title: 'Method', cell: (it) => it.method },
  { title: 'Rate', numeric: true, cell: (it) => rate(it.requests?.perSecond) },
  { title: 'p50', numeric: true, cell: (it) => latency(it.requests?.p50Seconds) },
  { title: 'p99', numeric: true, cell: (it) => latency(it.requests?.p99Seconds) },
  { title: 'Slowest', numeric: true, cell: (it) => latency(it.requests?.maxSeconds) },
  { title: 'Failed or refused', numeric: true, cell: (it) => rate(errors(it.requests)) },
];

/** @type {import('../components.js').Column<{ method: string, reason: string, perSecond: number }>[]} */
const REFUSAL_COLUMNS = [
  { title: 'Method', cell: (it) => it.method },
  { title: 'Reason', cell: (it) => html`<code>${it.reason}</code>` },
  { title: 'Rate', numeric: true, cell: (it) => rate(it.perSecond) },
];

/** Nothing unless requests were refused. @param {{ methods: MethodLoad[] }} props */
function Refusals({ methods }) {
  const rows = methods.flatMap(({ method, requests }) => Object.entries(requests?.refusalsPerSecond ?? {}).map(([reason, perSecond]) => ({ method, reason, perSecond })));
  rows.sort((a, b) => b.perSecond - a.perSecond);
  return rows.length > 0 && html`<${Card} title="Refused" hint="The last minute, on all nodes. The cause is in the request, its caller's permissions or a policy.">
    <${Table} label="Refused requests by reason" columns=${REFUSAL_COLUMNS} rows=${rows} />
  <//>`;
}

/** @param {{ of: Both }} props */
function Figures({ of }) {
  const [all, unsuccessful, refused] = [total(of, requests), total(of, errors), total(of, refusals)];
  const failed = total(of, (it) => it?.errorsPerSecond ?? 0);
  /** @param {string} label @param {RequestLoad | undefined} it */
  const time = (label, it) => ({ label, value: latency(it?.p99Seconds), note: Number(it?.count) ? `p50 ${latency(it?.p50Seconds)}, slowest ${latency(it?.maxSeconds)}` : 'no requests' });
  const items = [
    { label: 'Requests in the last minute', value: rate(all), note: `reads ${rate(of.reads?.perSecond)}, writes ${rate(of.writes?.perSecond)}` },
    { label: 'Errors', value: rate(unsuccessful), tone: failureTone(failed, refused), note: `${percent(failed / all)} failed in the cluster, ${percent(refused / all)} refused` },
    time('Read latency, p99', of.reads),
    time('Write latency, p99', of.writes),
  ];
  return html`<${Stats} items=${items} />`;
}

/** @param {{ load: Load, node?: string }} props */
function Details({ load, node }) {
  const { now, rows, history } = load;
  const { marks, card } = useRecentEvents(history.end);
  const source = node || now.region;
  const chosen = node ? rows.find((it) => it.name === node && !it.missing) : now;
  /** @param {string} title @param {Rate} of */
  const rates = (title, of) =>
    html`<${Chart} title=${title} history=${history} marks=${marks} unit=${{ format: rate }}
      series=${KINDS.map((name) => ({ name, source, of: (/** @type {LoadSample} */ it) => of(it[name]) }))} />`;
  /** @param {string} title @param {keyof Both} kind */
  const times = (title, kind) =>
    html`<${Chart} title=${title} history=${history} marks=${marks} ...${LATENCY} empty="No ${kind}"
      series=${PERCENTILES.map((name) => ({ name, source, of: (/** @type {LoadSample} */ it) => it[kind]?.[`${name}Seconds`] })).reverse()} />`;
  return html`<${NodeChoice} load=${load} node=${node} />
    ${chosen && html`<${Figures} of=${chosen} />`}
    <${Refusals} methods=${now.methods} />
    <div class="charts large">
      ${rates('Request rate', requests)}${rates('Error rate', errors)}${times('Read latency', 'reads')}${times('Write latency', 'writes')}
    </div>
    <div class="columns wide">
      <${Card} title="By node" hint="The last minute, on the node that the client called."><${Table} label="Requests of each node" columns=${NODE_COLUMNS} rows=${rows} /><//>
      <${Card} title="By method" hint="The last minute, on all nodes." actions=${html`<a href=${href('slow-requests')}>Show slow requests</a>`}>
        <${Table} label="Requests of each method" columns=${METHOD_COLUMNS} rows=${now.methods} empty="No requests in the last minute" />
      <//>
    </div>
    ${card}`;
}

/** @param {import('../router.js').Route} props */
export default function RequestsPage({ query }) {
  const poll = useLoad();
  return html`<${Page} title="Requests in ${session.value.region}" lead="How many requests arrive, and how long do they take?" poll=${poll}>
    <${Loaded} poll=${poll}>${(/** @type {Load} */ load) => html`<${Details} load=${load} node=${query.node} />`}<//>
    <${Command} args=${['ctl', 'top', '--history']} />
  <//>`;
}
