// What was dropped? `#/conflicts[/NAMESPACE]?view=open|late`; `id` or `key` opens one conflict of the namespace `in`.
import { asApiError, get, usePoll } from '../api.js';
import { Ago, Badge, Card, Command, Empty, Icon, Loaded, Note, Page, Select, Stats, Table, Tabs } from '../components.js';
import { count, list, plural, sum } from '../format.js';
import { html, useEffect, useMemo, useState } from '../preact.js';
import { href, navigate, withQuery } from '../router.js';
import { session, useNamespaces } from '../session.js';
import { KeyLink, Name, keyBase64, keyOf, pathOf } from '../values.js';
import { inTurns, usePager } from './conflicts/pager.js';
import { DroppedDialog, OpenDialog } from './conflicts/settle.js';
import { MERGED, ReviewBadge, reason } from './conflicts/words.js';
import { Due, KeyFilter, Problem, Read, Unconfirmed, dotOf, exact } from './data/parts.js';
import { keyArgument, useRegions } from './data/requests.js';

/** @import { Column } from '../components.js' */
/** @import { View } from '../preact.js' */
/** @import { Conflict, ConflictStats, LateWrite, OpenConflict, Review } from '../types.js' */
/** @import { List, ListPage, Row } from './conflicts/pager.js' */
/** @import { Namespace } from './data/parts.js' */
/** `selected` is empty for all namespaces; those in `merging` have a merge function. @typedef {{ namespaces: string[], merging: string[], selected: string, query: Record<string, string> }} Scope */

/** @type {Record<string, number>} */
const PERIODS = { '15m': 900, '1h': 3600, '24h': 86_400, '7d': 604_800 };

/** @param {Scope} scope @param {string[]} flags */
function listCommand({ namespaces, selected, query }, flags) {
  const { word, flags: encoding } = keyArgument(query.prefix ?? '');
  return ['ctl', 'conflict', 'list', ...flags, ...(word ? ['--key-prefix', word, ...encoding] : []), '-n', selected || (namespaces.length === 1 ? namespaces[0] : 'NAMESPACE')];
}

/**
 * @template T
 * @param {{ title: string, hint: string, pager: ReturnType<typeof usePager<T>>, args: string[], children: (rows: Row<T>[]) => View }} props
 */
function ListCard({ title, hint, pager, args, children }) {
  /** @param {ListPage<T>} page */
  const content = ({ rows, sources, unreachable }) => {
    const failed = sources.filter((it) => it.error);
    if (failed.length === 1 && sources.length === 1) return html`<${Problem} error=${failed[0].error} />`;
    /** @param {string} namespace */
    const link = (namespace) => html` <a href="#/conflicts/${namespace}">${namespace}</a>`;
    return html`<${Unconfirmed} shards=${unreachable} />
      ${sources.map((it) => it.removedTime && html`<${Note} tone="idle">The ledger of ${it.namespace} has removed conflicts from up to ${exact(it.removedTime)}.<//>`)}
      ${sources.map((it) => !!it.missing && html`<${Note} tone="warn">The list of ${it.namespace} is incomplete. Late writes that are no longer stored: up to ${it.missing}.<//>`)}
      ${failed.length > 0 && html`<${Note} tone="idle">Not included, because they cannot be read here:${failed.map((it) => link(it.namespace))}<//>`}
      ${!rows.length && pager.next ? html`<${Empty} title="Nothing matches so far.">The next page continues the search.<//>` : children(rows)}`;
  };
  return html`<${Card} title=${title} hint=${hint} poll=${pager.poll}>
    <${Read} poll=${pager.poll}>${content}<//>
    <${Problem} error=${pager.error} />
    <div class="card-foot">
      <${Command} args=${args} />
      ${(pager.next || pager.previous) &&
      html`<span class="muted">Page ${pager.number}</span>
        <button aria-disabled=${!pager.previous} onClick=${pager.previous}>Previous</button>
        <button aria-disabled=${!pager.next} onClick=${pager.next}>Next</button>`}
    </div>
  <//>`;
}

/** The totals of the ledger. They need `read` on a whole namespace. @param {string[]} namespaces */
function useTotals(namespaces) {
  const refused = useMemo(() => new Set(), []);
  // The server reads the whole ledger for them.
  const [every, setEvery] = useState(3000);
  const poll = usePoll(
    async (signal) => {
      const replies = await inTurns(namespaces.filter((it) => !refused.has(it)), (namespace) =>
        get('/v1/conflict-stats', { namespace }, { signal }).catch((error) => {
          if (!asApiError(error).status) throw error;
          if (error.status === 403) refused.add(namespace);
        }),
      );
      return replies.some(Boolean) ? /** @type {ConflictStats[]} */ (replies.flatMap((it) => it?.stats ?? [])) : null;
    },
    [namespaces],
    Math.max(every, 400 * namespaces.length),
  );
  const large = sum(poll.data ?? [], (it) => it.count) > 5000;
  useEffect(() => setEvery(large ? 30_000 : 3000), [large]);
  return poll;
}

/** @param {{ stats: ConflictStats[], time: number }} props */
function Totals({ stats, time }) {
  const [total, reviewed] = [sum(stats, (it) => it.count), sum(stats, (it) => it.reviewedCount)];
  /** @type {Map<string, number>} */
  const pairs = new Map();
  for (const it of stats) {
    const pair = list([...new Set([it.winnerRegion, it.loserRegion])].sort());
    pairs.set(pair, (pairs.get(pair) ?? 0) + Number(it.count));
  }
  const [top] = [...pairs].sort((one, other) => other[1] - one[1]);
  const newest = Math.max(...stats.map((it) => Date.parse(it.newestTime)));
  return html`<${Stats} items=${[
    { label: 'To review', value: count(total - reviewed), tone: total > reviewed ? 'warn' : '', note: html`as of <${Ago} time=${time} />` },
    { label: 'Reviewed', value: count(reviewed), note: `in region ${session.value.region}` },
    { label: 'Last conflict', value: top ? html`<${Ago} time=${newest} />` : 'None', note: `${count(total)} in the ledger` },
    { label: 'Most often between', value: top?.[0] ?? 'None', note: plural(top?.[1], 'conflict') },
  ]} />`;
}

/** @param {Conflict} conflict */
const won = ({ cause, winner, loser, loserIsDelete }) =>
  html`<span class="nowrap">
    ${cause === MERGED ? 'merge function’s result' : html`<strong>${winner.originRegion}</strong><span class="muted">, ${reason(cause, winner, loser, { loserIsDelete }).short}</span>`}
  </span>`;

/** @param {Scope} scope */
function Dropped(scope) {
  const { namespaces, selected, query } = scope;
  const { prefix, origin, since, review } = query;
  /** @type {List<Conflict>} */
  const source = {
    route: 'conflicts',
    field: 'conflicts',
    order: (it) => -Date.parse(it.resolveTime),
    query: () => ({
      keyPrefixBase64: keyBase64(prefix),
      originRegion: origin,
      sinceTime: PERIODS[since] > 0 && new Date(Date.now() - PERIODS[since] * 1000).toISOString(),
      reviewFilter: review !== 'all' && (review || 'unreviewed'),
    }),
  };
  const pager = usePager(source, namespaces, [prefix, origin, since, review]);
  const totals = useTotals(namespaces);
  // Pages after the first are not read again, so they take the reviews from here.
  const [reviews, setReviews] = useState(/** @type {Record<string, Review | undefined>} */ ({}));
  /** @param {Conflict} it */
  const reviewOf = (it) => (pager.previous && it.id in reviews ? reviews[it.id] : it.review);
  /** @param {Review | undefined} decision */
  const settled = (decision) => {
    setReviews({ ...reviews, [query.id]: decision });
    pager.poll.refresh();
    totals.refresh();
  };
  /** @param {Row<Conflict>} it */
  const link = (it) => withQuery({ in: selected ? '' : it.namespace, id: it.id });
  const next = pager.poll.data?.rows.find((it) => it.id !== query.id && !reviewOf(it));
  /** @type {(Column<Row<Conflict>> | false)[]} */
  const columns = [
    { title: 'Key', cell: (it) => html`<a class="key" href=${link(it)}><${Name} text=${keyOf(it)} />${it.fieldPath.length > 0 && html` › <${Name} text=${pathOf(it.fieldPath)} />`}</a>` },
    !selected && { title: 'Namespace', cell: (it) => html`<span class="nowrap">${it.namespace}</span>` },
    { title: 'Dropped', cell: (it) => html`<span class="nowrap">${it.loserIsDelete ? 'deletion' : it.cause === MERGED ? 'input' : 'value'} of <strong>${it.loser.originRegion}</strong></span>` },
    { title: 'Won', cell: won },
    { title: 'Recorded', cell: (it) => html`<${Ago} time=${it.resolveTime} />` },
    (!!review || !!pager.previous) && { title: 'State', cell: (it) => html`<${ReviewBadge} review=${reviewOf(it)} inField=${it.fieldPath.length > 0} />` },
    { title: 'Action', hidden: true, numeric: true, cell: (it) => html`<a class="button" href=${link(it)}>${reviewOf(it) ? 'Show' : 'Review'}<${Icon} name="arrow" /></a>` },
  ];
  const empty =
    prefix || origin || since || review === 'reviewed'
      ? html`<${Empty} title="No conflict matches the filters." />`
      : html`<${Empty} icon="ok" title="Nothing to review.">If two regions write a key without seeing each other’s write, the dropped value appears here.<//>`;
  const flags = [...(origin ? ['--origin', origin] : []), ...(since ? ['--since', since] : []), ...(review === 'all' ? [] : [`--${review || 'unreviewed'}`])];
  return html`${totals.data && html`<div class="totals"><${Totals} stats=${totals.data} time=${totals.time} /></div>`}
    <${ListCard} title="Dropped values" hint="The ledger of region ${session.value.region}, newest first." pager=${pager} args=${listCommand(scope, flags)}>
      ${(/** @type {Row<Conflict>[]} */ rows) => html`<${Table} label="Ledger" columns=${columns} rows=${rows} rowKey=${link} empty=${empty} />`}
    <//>
    ${query.id && html`<${DroppedDialog} namespace=${query.in || selected} id=${query.id} next=${next && link(next)} onSettled=${settled} />`}`;
}

/** @param {Scope} scope */
function Open(scope) {
  const { namespaces, merging, selected, query } = scope;
  /** @type {List<OpenConflict>} */
  const source = { route: 'open-conflicts', field: 'conflicts', order: (it) => Date.parse(it.sinceTime), query: () => ({ keyPrefixBase64: keyBase64(query.prefix) }) };
  const pager = usePager(source, namespaces, [query.prefix]);
  /** @param {Row<OpenConflict>} it */
  const link = (it) => withQuery({ in: selected ? '' : it.namespace, key: keyOf(it) });
  const next = pager.poll.data?.rows.find((it) => keyOf(it) !== query.key);
  /** @param {Row<OpenConflict>} it */
  const held = ({ namespace, settleTime, mergeError }) => {
    if (mergeError) return html`<${Badge} tone="bad">Merge function fails<//>`;
    if (!settleTime) return 'until resolved';
    return html`<${Badge} tone="warn"><span>${merging.includes(namespace) ? 'Merge function runs' : 'Latest wins'} <${Due} time=${settleTime} /></span><//>`;
  };
  /** @type {(Column<Row<OpenConflict>> | false)[]} */
  const columns = [
    { title: 'Key', cell: (it) => html`<a class="key" href=${link(it)}><${Name} text=${keyOf(it)} /></a>` },
    !selected && { title: 'Namespace', cell: (it) => it.namespace },
    { title: 'Values', numeric: true, cell: (it) => it.versions.length },
    { title: 'Written in', cell: (it) => list([...new Set(it.versions.map((version) => version.originRegion))]) },
    { title: 'Latest value', cell: (it) => html`<${Ago} time=${it.sinceTime} />` },
    { title: 'Held', cell: held },
    { title: 'Action', hidden: true, numeric: true, cell: (it) => html`<a class="button" href=${link(it)}>Resolve<${Icon} name="arrow" /></a>` },
  ];
  const empty = html`<${Empty} icon="ok" title="No open conflicts.">A namespace with the rule “siblings” keeps all concurrent values of a key until someone chooses.<//>`;
  return html`<${ListCard} title="Keys with several values" hint="Oldest conflict first." pager=${pager} args=${listCommand(scope, ['--open'])}>
      ${(/** @type {Row<OpenConflict>[]} */ rows) => html`<${Table} label="Open conflicts" columns=${columns} rows=${rows} rowKey=${link} empty=${empty} />`}
    <//>
    ${query.key && html`<${OpenDialog} namespace=${query.in || selected} name=${query.key} next=${next && link(next)} onSettled=${pager.poll.refresh} />`}`;
}

/** @param {Scope} scope */
function Late({ namespaces, selected }) {
  /** @type {List<LateWrite>} */
  const source = { route: 'late-writes', field: 'writes', order: () => 0, query: () => ({}) };
  const pager = usePager(source, namespaces, []);
  /** @param {Row<LateWrite>} it */
  const effect = (it) => {
    const where = { in: selected ? '' : it.namespace };
    if (it.conflictId) return html`<a href=${withQuery({ ...where, view: '', id: it.conflictId })}>Dropped: the new home won</a>`;
    if (it.effect === 'LATE_WRITE_EFFECT_SIBLING') return html`<a href=${withQuery({ ...where, view: 'open', key: keyOf(it) })}>Kept beside the new home’s value</a>`;
    if (it.effect === 'LATE_WRITE_EFFECT_REPLACED') return 'Replaced: the key has changed since';
    return it.effect === 'LATE_WRITE_EFFECT_APPLIED' ? 'Applied: the new home had not written the key' : 'Dropped';
  };
  /** @type {(Column<Row<LateWrite>> | false)[]} */
  const columns = [
    { title: 'Key', cell: (it) => html`<${KeyLink} namespace=${it.namespace} name=${keyOf(it)} />` },
    !selected && { title: 'Namespace', cell: (it) => it.namespace },
    { title: 'Former home', cell: (it) => it.version.originRegion },
    { title: 'Written', cell: (it) => exact(it.version.writeTime) },
    { title: 'Dot', cell: (it) => html`<code class="nowrap">${dotOf(it.version.dot)}</code>` },
    { title: 'Effect', cell: effect },
  ];
  const empty = html`<${Empty} icon="ok" title="No late writes." />`;
  return html`<${ListCard} title="Writes of a former home" hint="They arrived after a failover had replaced it." pager=${pager}
    args=${['ctl', 'namespace', 'late-writes', selected || 'NAMESPACE']}>
    ${(/** @type {Row<LateWrite>[]} */ rows) => html`<${Table} label="Late writes" columns=${columns} rows=${rows} empty=${empty} />`}
  <//>`;
}

/** `has` selects the namespaces that can have such entries. @type {{ name: string, title: string, list: unknown, has: (it: Namespace) => boolean }[]} */
const VIEWS = [
  { name: '', title: 'Dropped values', list: Dropped, has: (it) => ['RULE_LWW', 'RULE_SIBLINGS', 'RULE_MAP', 'RULE_JSON'].includes(it.rule) },
  { name: 'open', title: 'Open conflicts', list: Open, has: (it) => it.rule === 'RULE_SIBLINGS' },
  { name: 'late', title: 'Late writes', list: Late, has: (it) => Number(it.policyVersion) > 0 },
];

/** @param {import('../router.js').Route} props */
export default function Conflicts({ path: [selected = ''], query }) {
  const namespaces = useNamespaces();
  const regions = useRegions();
  const view = VIEWS.find((it) => it.name === query.view) ?? VIEWS[0];
  /** @param {string} label @param {string} name @param {(string | string[])[]} options */
  const filter = (label, name, options) =>
    html`<${Select} label=${label} value=${query[name] ?? ''} options=${options} onChange=${(/** @type {string} */ it) => navigate(withQuery({ [name]: it }))} />`;
  /** @param {string} namespace @param {import('../router.js').Query} parameters */
  const target = (namespace, parameters) => href('conflicts', namespace ? [namespace] : [], parameters);
  const tabs = VIEWS.map((it) => ({ title: it.title, href: target(selected, { view: it.name, prefix: query.prefix }), current: it === view }));
  const names = (namespaces.data ?? []).filter(view.has).map((it) => it.name);
  const merging = (namespaces.data ?? []).filter((it) => it.policy?.merge).map((it) => it.name);
  return html`<${Page} title="Conflicts" lead="What was dropped? Put it back, keep what won, or merge the two.">
    <${Tabs} label="Kinds of conflicts" items=${tabs} />
    <div class="toolbar">
      <${Select} label="Namespace" value=${selected} options=${[['', 'All namespaces'], ...names]} onChange=${(/** @type {string} */ it) => navigate(target(it, query))} />
      ${view.list !== Late && html`<${KeyFilter} label="Key prefix" name="prefix" />`}
      ${view.list === Dropped &&
      html`${filter('Losing region', 'origin', [['', 'Any region'], ...regions])}
        ${filter('Recorded', 'since', [['', 'Any time'], ...Object.keys(PERIODS).map((it) => [it, `Last ${it.replace(/\d+/, '$& ').replace('m', 'min')}`])])}
        ${filter('State', 'review', [['', 'To review'], ['reviewed', 'Reviewed'], ['all', 'All']])}`}
    </div>
    <${Loaded} poll=${namespaces}>${() => html`<${view.list} namespaces=${selected ? [selected] : names} merging=${merging} selected=${selected} query=${query} />`}<//>
  <//>`;
}
