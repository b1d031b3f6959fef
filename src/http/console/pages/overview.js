// What is broken, and since when?
import { Chart } from '../cluster/chart.js';
import { FEW_REGIONS, LinkDialog, Matrix, RegionMap } from '../cluster/links.js';
import { failureTone, isCurrent, isMember, lagText, largestLag, Problems, regionState, Runbook, shownRegions, StateBadge, useHistory, useOverview, Verdict } from '../cluster/state.js';
import { Card, Loaded, Note, Page, Stats, Table } from '../components.js';
import { count, decimal, list, plural, sum, withNodeNames } from '../format.js';
import { html } from '../preact.js';
import { href, navigate } from '../router.js';

/** @import { Overview, RegionOverview, Report, Sample } from '../types.js' */

/** @param {{ overview: Overview }} props */
function Figures({ overview }) {
  const members = overview.regions.filter(isMember);
  const reports = members.filter(isCurrent).flatMap((it) => it.report ?? []);
  const silent = members.filter((it) => !isCurrent(it)).map((it) => it.region.name);
  const without = silent.length > 0 && `unknown in ${silent.length > 2 ? plural(silent.length, 'region') : list(silent)}`;
  const partial = without || (reports.some((it) => it.missingShards.length) && 'some shards are missing');
  const [up, nodes] = [sum(reports, (it) => it.nodesUp), sum(members, (it) => it.report?.nodeCount)];
  const lag = largestLag(overview.links);
  const slowest = Number(lag) >= 1 && overview.links.find((it) => it.lagSeconds === lag);
  const [errors, refusals] = [sum(reports, (it) => it.latest?.errorsPerSecond), sum(reports, (it) => it.latest?.refusalsPerSecond)];
  const items = [
    { label: 'Nodes up', value: `${up} of ${nodes}`, note: without || `in ${plural(members.length, 'region')}` },
    { label: 'Writes per second', value: decimal(sum(reports, (it) => it.latest?.writesPerSecond)), note: without || `and ${decimal(sum(reports, (it) => it.latest?.readsPerSecond))} reads` },
    { label: 'Errors per second', value: decimal(errors + refusals), tone: failureTone(errors, refusals), note: html`<a href=${href('requests')}>Show requests in ${overview.region}</a>` },
    { label: 'Largest lag', value: lagText(lag) || '–', note: slowest ? `${slowest.fromRegion} to ${slowest.toRegion}` : `of ${plural(overview.links.length, 'link')}` },
    { label: 'Writes at risk', value: count(sum(reports, (it) => it.atRisk?.writes)), note: partial || 'not yet in a second region' },
    { label: 'Dropped values', value: count(Math.max(0, ...reports.map((it) => Number(it.ledgerEntries)))), note: html`<a href=${href('conflicts')}>Review conflicts</a>` },
  ];
  // The others are about replication.
  return html`<${Stats} items=${members.length > 1 ? items : items.slice(0, 3)} />`;
}

/** @param {{ overview: Overview }} props */
function Splitting({ overview }) {
  const counts = overview.regions.filter(isCurrent).flatMap(({ region, report: { split } = {} }) => (split && !split.finished ? `${region.name} has ${split.shardCount} of ${split.wantedCount}` : []));
  return counts.length > 0 && html`<${Note} tone="info" title="The shards are splitting:">${list(counts)}. <a href=${href('nodes')}>Show the progress</a><//>`;
}

/** @param {{ overview: Overview }} props */
function Charts({ overview }) {
  const history = useHistory();
  const names = overview.regions.filter(isMember).map((it) => it.region.name);
  /** @param {string} title @param {(sample: Sample) => number | string} of */
  const chart = (title, of, least = 1) =>
    html`<${Chart} title=${title} least=${least} history=${history} series=${names.map((name) => ({ name, source: name, of }))} />`;
  const lags = names.map((name) => ({ name, of: (/** @type {Sample} */ it) => it.lagSeconds[name] }));
  const writes = chart('Writes per second', (it) => it.writesPerSecond);
  if (names.length < 2) return html`<div class="charts">${writes}${chart('Reads per second', (it) => it.readsPerSecond)}</div>`;
  return html`<div class="charts">
    <${Chart} title="Lag in seconds" history=${history} series=${lags} />
    ${chart('Writes at risk', (it) => it.writesAtRisk, 10)}
    ${writes}
    ${chart('Conflicts per second', (it) => it.conflictsPerSecond)}
  </div>`;
}

/** @param {(report: Report) => string} figure @returns {(it: RegionOverview) => string} */
const current = (figure) => (it) => (it.report && isCurrent(it) ? figure(it.report) : '–');

/** @type {import('../components.js').Column<RegionOverview>[]} */
const REGION_COLUMNS = [
  { title: 'Region', cell: ({ region }) => html`<a href=${href('region', [region.name])}>${region.name}</a>` },
  { title: 'State', cell: (it) => html`<${StateBadge} state=${regionState(it)} />` },
  { title: 'Nodes up', numeric: true, cell: current((it) => `${it.nodesUp} of ${it.nodeCount}`) },
  { title: 'Shards with a leader', numeric: true, cell: current((it) => `${it.shardsWithLeader} of ${it.shardCount}`) },
  { title: 'Writes at risk', numeric: true, cell: current((it) => count(it.atRisk?.writes)) },
  { title: 'Version', numeric: true, cell: ({ report }) => report?.version ?? '–' },
  { title: 'Age of report', numeric: true, cell: (it) => (it.report ? `${lagText(it.reportAgeSeconds)}${it.viaRegion && `, through ${it.viaRegion}`}` : '–') },
];

/** @param {import('../router.js').Route} props */
export default function OverviewPage({ query }) {
  const poll = useOverview();
  /** @param {Overview} overview */
  const view = (overview) => {
    const { problems } = overview;
    // It tells the first error.
    const summary = withNodeNames(overview.summary, problems.find((it) => it.severity !== 'SEVERITY_WARNING')?.subject.region ?? overview.region);
    const regions = shownRegions(overview);
    const few = regions.length <= FEW_REGIONS;
    const tone = poll.error ? 'idle' : !overview.healthy ? 'bad' : problems.length ? 'warn' : 'ok';
    const matrix = html`<${Matrix} overview=${overview} />`;
    const charts = html`<${Charts} overview=${overview} />`;
    const table = html`<${Card} title="Regions"><${Table} label="State of each region" columns=${REGION_COLUMNS} rows=${regions} /><//>`;
    return html`<${Verdict} tone=${tone} title=${poll.error ? `Last known: ${summary}` : summary} />
      <span class="unseen" role="status">${plural(problems.length, 'problem')}</span>
      <${Splitting} overview=${overview} />
      <${Figures} overview=${overview} />
      <div class="columns">
        <${Card} title="Map" hint="Seen from the region ${overview.region}."><${RegionMap} overview=${overview} /><//>
        <div class="beside"><${Problems} overview=${overview} problems=${problems} />${few ? matrix : charts}</div>
      </div>
      ${few ? charts : matrix}
      ${table}
      <${LinkDialog} key=${`${query.from} ${query.to}`} overview=${overview} from=${query.from} to=${query.to} onClose=${() => navigate(href('overview'), { replace: true })} />`;
  };
  return html`<${Page} title="Overview" poll=${poll}><${Loaded} poll=${poll}>${view}<//><${Runbook} /><//>`;
}
