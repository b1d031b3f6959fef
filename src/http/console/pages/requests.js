// How many requests arrive, how long do they take, and how many fail?
import { Chart } from '../cluster/chart.js';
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

/** @param {Both} both @param {'perSecond' | 'errorsPerSecond'} field */
const total = (both, field) => sum([both.reads, both.writes], (it) => it?.[field]);

/** @type {import('../components.js').Column<Row>[]} */
const NODE_COLUMNS = [
  NODE_COLUMN,
  { title: 'Reads', numeric: true, cell: (it) => (it.missing ? '–' : rate(it.reads?.perSecond)) },
  { title: 'Read p99', numeric: true, cell: (it) => latency(it.reads?.p99Seconds) },
  { title: 'Writes', numeric: true, cell: (it) => (it.missing ? '–' : rate(it.writes?.perSecond)) },
  { title: 'Write p99', numeric: true, cell: (it) => latency(it.writes?.p99Seconds) },
  { title: 'Errors', numeric: true, cell: (it) => (it.missing ? '–' : rate(total(it, 'errorsPerSecond'))) },
];

/** @type {import('../components.js').Column<MethodLoad>[]} */
const METHOD_COLUMNS = [
  { title: 'Method', cell: (it) => it.method },
  { title: 'Rate', numeric: true, cell: (it) => rate(it.requests?.perSecond) },
  { title: 'p50', numeric: true, cell: (it) => latency(it.requests?.p50Seconds) },
  { title: 'p99', numeric: true, cell: (it) => latency(it.requests?.p99Seconds) },
  { title: 'Slowest', numeric: true, cell: (it) => latency(it.requests?.maxSeconds) },
  { title: 'Errors', numeric: true, cell: (it) => rate(it.requests?.errorsPerSecond) },
];

/** @param {{ of: Both }} props */
function Figures({ of }) {
  const [all, errors] = [total(of, 'perSecond'), total(of, 'errorsPerSecond')];
  /** @param {string} label @param {RequestLoad | undefined} it */
  const time = (label, it) => ({ label, value: latency(it?.p99Seconds), note: Number(it?.count) ? `p50 ${latency(it?.p50Seconds)}, slowest ${latency(it?.maxSeconds)}` : 'no requests' });
  const items = [
    { label: 'Requests in the last minute', value: rate(all), note: `reads ${rate(of.reads?.perSecond)}, writes ${rate(of.writes?.perSecond)}` },
    { label: 'Errors', value: rate(errors), tone: errors ? 'bad' : undefined, note: errors ? `${percent(errors / all)} of the requests` : 'none that the cluster caused' },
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
  /** @param {string} title @param {'perSecond' | 'errorsPerSecond'} field */
  const rates = (title, field) =>
    html`<${Chart} title=${title} history=${history} marks=${marks} unit=${{ format: rate }}
      series=${KINDS.map((name) => ({ name, source, of: (/** @type {LoadSample} */ it) => it[name]?.[field] ?? 0 }))} />`;
  /** @param {string} title @param {keyof Both} kind */
  const times = (title, kind) =>
    html`<${Chart} title=${title} history=${history} marks=${marks} ...${LATENCY} empty="No ${kind}"
      series=${PERCENTILES.map((name) => ({ name, source, of: (/** @type {LoadSample} */ it) => it[kind]?.[`${name}Seconds`] })).reverse()} />`;
  return html`<${NodeChoice} load=${load} node=${node} />
    ${chosen && html`<${Figures} of=${chosen} />`}
    <div class="charts large">
      ${rates('Request rate', 'perSecond')}${rates('Error rate', 'errorsPerSecond')}${times('Read latency', 'reads')}${times('Write latency', 'writes')}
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
