// Is a node short of CPU, memory or disk?
import { Chart } from '../cluster/chart.js';
import { Card, Command, Icon, Loaded, Page, Table } from '../components.js';
import { bytes } from '../format.js';
import { html } from '../preact.js';
import { session } from '../session.js';
import { useRecentEvents } from './activity/events.js';
import { NODE_COLUMN, NodeChoice, useLoad } from './activity/load.js';
import { Bar, LATENCY, latency, percent } from './activity/parts.js';

/** @import { LoadSample, NodeResources } from '../types.js' */
/** @import { Numeric } from '../format.js' */
/** @import { Load, Row } from './activity/load.js' */

/** The share of a limit from which a figure is marked. */
const HIGH = 0.9;

/** @param {Numeric} value */
const cores = (value) => `${Number(Number(value).toFixed(2))} ${value === 1 ? 'core' : 'cores'}`;
const SIZE = /** @type {const} */ ({ unit: { format: bytes, scale: 'binary' }, least: 1024 });
const THROUGHPUT = /** @type {const} */ ({ unit: { format: (/** @type {number} */ it) => `${bytes(it)}/s`, scale: 'binary' }, least: 1024 });

/** @type {{ title: string, field: keyof NodeResources, unit: import('../cluster/chart.js').Unit, least: number, empty?: string }[]} */
const CHARTS = [
  { title: 'CPU', field: 'cpuCores', unit: { format: cores }, least: 0.1 },
  { title: 'Memory', field: 'memoryBytes', ...SIZE },
  { title: 'Disk sync time', field: 'diskSyncSeconds', ...LATENCY, empty: 'No writes' },
  { title: 'Data on disk', field: 'diskUsedBytes', ...SIZE },
  { title: 'Disk reads', field: 'diskReadBytesPerSecond', ...THROUGHPUT },
  { title: 'Disk writes', field: 'diskWrittenBytesPerSecond', ...THROUGHPUT },
];

/** @param {Numeric} used @param {Numeric} limit @param {(value: Numeric) => string} format */
function usage(used, limit, format, rest = ` of ${format(limit)}`) {
  if (used === undefined) return '–';
  if (!Number(limit)) return format(used);
  const share = Number(used) / Number(limit);
  const high = share >= HIGH;
  return html`<${Bar} share=${share} tone=${high ? 'warn' : 'info'}>${percent(share)}${high && html` <${Icon} name="warn" /> high`}<//>
    <small class="muted nowrap">${format(used)}${rest}</small>`;
}

/** @type {import('../components.js').Column<Row>[]} */
const COLUMNS = [
  NODE_COLUMN,
  { title: 'CPU', cell: ({ resources: it }) => usage(it?.cpuCores, it?.cpuLimitCores, cores) },
  { title: 'Memory', cell: ({ resources: it }) => usage(it?.memoryBytes, it?.memoryLimitBytes, bytes) },
  { title: 'Disk', cell: ({ resources: it }) => usage(it?.diskUsedBytes, Number(it?.diskUsedBytes) + Number(it?.diskFreeBytes), bytes, `, ${bytes(it?.diskFreeBytes)} free`) },
  { title: 'Disk sync', numeric: true, cell: (it) => latency(it.resources?.diskSyncSeconds) },
  { title: 'Shards led', numeric: true, cell: (it) => (it.missing ? '–' : `${it.shardsLed} of ${it.shardsHosted}`) },
];

/** @param {{ load: Load, node?: string }} props */
function Details({ load, node }) {
  const { marks, card } = useRecentEvents(load.history.end);
  const rows = load.rows.filter((it) => !node || it.name === node);
  /** @param {keyof NodeResources} field */
  const series = (field) => rows.map(({ name }) => ({ name, source: name, of: (/** @type {LoadSample} */ it) => it.resources?.[field] }));
  return html`<${NodeChoice} load=${load} node=${node} />
    <${Card} title="Present use" hint="Of each node’s process. Other programs on its machine do not count.">
      <${Table} label="Resources of each node" columns=${COLUMNS} rows=${rows} />
    <//>
    <div class="charts large">${CHARTS.map(({ field, ...chart }) => html`<${Chart} ...${chart} history=${load.history} marks=${marks} series=${series(field)} />`)}</div>
    ${card}`;
}

/** @param {import('../router.js').Route} props */
export default function ResourcesPage({ query }) {
  const poll = useLoad();
  return html`<${Page} title="Resources in ${session.value.region}" lead="Is a node short of CPU, memory or disk?" poll=${poll}>
    <${Loaded} poll=${poll}>${(/** @type {Load} */ load) => html`<${Details} load=${load} node=${query.node} />`}<//>
    <${Command} args=${['ctl', 'top']} />
  <//>`;
}
