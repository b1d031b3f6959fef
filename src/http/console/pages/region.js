// What is lost if this region dies now?
import { get, usePoll } from '../api.js';
import { Chart } from '../cluster/chart.js';
import { backlog } from '../cluster/links.js';
import { endpointOf, isCurrent, isMember, labelText, lagText, linkState, Problems, regionState, RegionTabs, Runbook, StateBadge, useHistory, useOverview, Verdict, When } from '../cluster/state.js';
import { Card, Command, Dialog, Empty, Facts, Loaded, Note, Page, Table } from '../components.js';
import { count, duration, list, plural, word } from '../format.js';
import { html } from '../preact.js';
import { href, navigate } from '../router.js';
import { keyOf } from '../values/bytes.js';
import { KeyLink } from '../values/name.js';

/** @import { AtRisk, NamespaceAtRisk, Overview, RegionLink, RegionOverview } from '../types.js' */
/** @template T @typedef {(import('../components.js').Column<T> | false)[]} Columns */
/** @typedef {{ overview: Overview, it: RegionOverview }} Props */

/** @param {Props} props */
function Answer({ overview, it }) {
  const { region, report } = it;
  const { name } = region;
  const others = overview.regions.filter((other) => other !== it && isMember(other)).map((other) => other.region.name);
  const sole = report?.atRisk?.namespaces.filter((row) => row.onlyHolder) ?? [];
  /** @param {string} tone @param {string} title @param {unknown} [text] */
  const verdict = (tone, title, text) => html`<${Verdict} tone=${tone} title=${title}>${text}<//>`;
  if (!others.length) return verdict('warn', `${name} is the only region.`, 'If it is lost, so is everything since its last backup.');
  const onlyHere = sole.length > 0 && html`<${Note} tone="warn">Only ${name} holds ${list(sole.map((one) => one.namespace))}. That data is lost with it, except for backups.<//>`;
  if (!report?.atRisk || !isCurrent(it)) return html`${verdict('idle', `Writes may be lost with ${name}.`, 'Only its own nodes know how many: open their console, or run the command below.')}${onlyHere}`;
  const { writes, oldestSeconds, unheardRegions } = report.atRisk;
  const missing = report.missingShards.length > 0 && `No figures from ${plural(report.missingShards.length, 'shard')}, whose writes are not counted. `;
  const unheard = unheardRegions.length > 0 && `${list(unheardRegions)} may have some of them. `;
  const answer = Number(writes)
    ? verdict(oldestSeconds < 2 && !missing ? 'ok' : 'warn', `If ${name} is lost now, so ${writes === '1' ? 'is' : 'are'} ${plural(writes, 'write')}.`, [`The oldest was made ${duration(oldestSeconds)} ago. `, missing, unheard])
    : missing
      ? verdict('warn', `Writes may be lost with ${name}.`, missing)
      : verdict('ok', onlyHere ? 'No write is waiting for another region.' : `If ${name} is lost now, no write is lost.`, 'Another region has confirmed all that it replicates.');
  return html`${answer}${onlyHere}`;
}

/** @param {{ namespace: string, onClose: () => void }} props */
function KeysAtRisk({ namespace, onClose }) {
  const poll = usePoll((signal) => get('/v1/at-risk', { namespace, limit: 25 }, { signal }), [namespace], 0);
  /** @type {Columns<AtRisk['writes'][0]>} */
  const columns = [
    { title: 'Key', cell: (it) => html`<${KeyLink} namespace=${namespace} name=${keyOf(it)} />` },
    { title: 'Write', cell: (it) => (it.isDelete ? 'delete' : 'put') },
  ];
  /** @param {{ shards: AtRisk[] }} reply */
  const view = ({ shards }) => html`<${Table} label="Keys at risk" columns=${columns} rows=${shards.flatMap((it) => it.writes)} empty="Another region has them now" />`;
  return html`<${Dialog} title="At risk in ${namespace}" onClose=${onClose}>
    <p class="muted">The oldest 25 writes of each shard.</p>
    <${Command} args=${['ctl', 'at-risk', namespace, '--list', '25']} />
    <${Loaded} poll=${poll}>${view}<//>
  <//>`;
}

/** @param {Props & { keys?: string }} props */
function Details({ overview, it, keys }) {
  const { region, report } = it;
  const { name } = region;
  const history = useHistory();
  const links = overview.links.filter((link) => link.fromRegion === name);
  const problems = overview.problems.filter(({ subject }) => subject.region === name || subject.peerRegion === name);
  /** @type {Columns<NamespaceAtRisk>} */
  const riskColumns = [
    { title: 'Namespace', cell: (row) => row.namespace },
    { title: 'Writes', numeric: true, cell: (row) => count(row.writes) },
    { title: 'Oldest', numeric: true, cell: (row) => (row.onlyHolder ? 'no other holder' : duration(row.oldestSeconds)) },
    region.local && { title: 'Keys', hidden: true, numeric: true, cell: (row) => html`<a href=${href('region', [name], { keys: row.namespace })}>Show keys</a>` },
  ];
  /** @type {Columns<RegionLink>} */
  const linkColumns = [
    { title: 'To', cell: (link) => html`<a href=${href('overview', [], { from: name, to: link.toRegion })}>${link.toRegion}</a>` },
    { title: 'State', cell: (link) => html`<${StateBadge} state=${linkState(link)} />` },
    { title: 'Lag', numeric: true, cell: (link) => lagText(link.lagSeconds) || '–' },
    { title: 'Not confirmed', numeric: true, cell: (link) => backlog(link) ?? '–' },
  ];
  const facts = [
    ['State', html`<${StateBadge} state=${regionState(it)} />`],
    ['Membership', `${word(region.membership, 'MEMBERSHIP') || 'unknown'}, incarnation ${region.incarnation}`],
    ['Nodes', report && html`<a href=${href('nodes', [name])}>${report.nodesUp} of ${report.nodeCount} up</a>`],
    ['Release', report && `${report.version}, level ${region.level}`],
    ['Labels', labelText(region.labels)],
    ['Last backup', region.backups?.complete ? html`<${When} time=${region.backups.complete.beginTime} />` : 'none reported'],
    ['Report', it.viaRegion && `passed on by ${it.viaRegion}`],
  ];
  /** @param {string} title @param {import('../cluster/chart.js').Series<import('../types.js').Sample>[]} series */
  const chart = (title, series, least = 1) => html`<${Chart} title=${title} least=${least} history=${history} series=${series.map((one) => ({ ...one, source: name }))} />`;
  const linked = overview.links.length > 0;
  const known = isCurrent(it) && !report?.missingShards.length;
  return html`<${Answer} overview=${overview} it=${it} />
    ${problems.length > 0 && html`<${Problems} overview=${overview} problems=${problems} />`}
    <div class="columns">
      ${linked && html`<${Card} title="Writes at risk" hint="No other region has confirmed them.">
        <${Table} label="Writes at risk by namespace" columns=${riskColumns} rows=${report?.atRisk?.namespaces ?? []} rowKey=${(/** @type {NamespaceAtRisk} */ row) => row.namespace}
          empty=${html`<${Empty} icon=${known ? 'ok' : 'idle'} title=${known ? 'None' : 'Unknown'} />`} />
        <${Command} args=${['ctl', 'at-risk']} endpoint=${endpointOf(it)} />
      <//>`}
      <${Card} title="Facts"><${Facts} items=${facts} /><//>
    </div>
    ${linked && html`<${Card} title="What the other regions lack"><${Table} label="Links from ${name}" columns=${linkColumns} rows=${links} /><//>`}
    <div class="charts">
      ${linked && chart('Writes at risk over time', [{ name, of: (sample) => sample.writesAtRisk }], 10)}
      ${linked && chart('Lag in seconds', links.map(({ toRegion }) => ({ name: `to ${toRegion}`, of: (sample) => sample.lagSeconds[toRegion] })))}
      ${chart('Requests per second', [{ name: 'reads', of: (sample) => sample.readsPerSecond }, { name: 'writes', of: (sample) => sample.writesPerSecond }])}
      ${chart('Errors per second', [{ name: 'failed', of: (sample) => sample.errorsPerSecond }, { name: 'refused', of: (sample) => sample.refusalsPerSecond ?? 0 }])}
    </div>
    ${keys && region.local && html`<${KeysAtRisk} namespace=${keys} onClose=${() => navigate(href('region', [name]), { replace: true })} />`}`;
}

/** @param {import('../router.js').Route} props */
export default function RegionPage({ path, query }) {
  const poll = useOverview();
  /** @param {Overview} overview */
  const view = (overview) =>
    html`<${RegionTabs} page="region" overview=${overview} name=${path[0]}>
      ${(/** @type {RegionOverview} */ it) => html`<${Details} overview=${overview} it=${it} keys=${query.keys} />`}
    <//>`;
  return html`<${Page} title="Region" lead="What is lost if this region dies now?" poll=${poll}><${Loaded} poll=${poll}>${view}<//><${Runbook} /><//>`;
}
