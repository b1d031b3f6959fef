// Are two regions equal? Repairs, and what holds tombstones back.
import { get, post, url, usePoll } from '../api.js';
import { endpointOf, isMember, linkState, useOverview, Verdict } from '../cluster/state.js';
import { AsOf, Badge, Card, Command, Confirm, Empty, ErrorNote, Loaded, Note, Page, Select, Table } from '../components.js';
import { count, list, plural, sum, word } from '../format.js';
import { html, useEffect, useState } from '../preact.js';
import { href, navigate } from '../router.js';
import { session, useNamespaces } from '../session.js';
import { keyOf } from '../values/bytes.js';
import { KeyLink } from '../values/name.js';

/** @import { Dot, Link, Namespace, Overview, ShardDifferences, Tombstones } from '../types.js' */
/** @template T @typedef {import('../components.js').Column<T>[]} Columns */
/** @typedef {{ shards: ShardDifferences[], unreachable: string[] }} Differences */
/** @typedef {{ overview: Overview, peer: string, namespace: string }} Props */

const KEYS_PER_SHARD = 25;

/** @param {string} peerRegion @param {string} namespace @param {AbortSignal} [signal] @returns {Promise<Link[]>} */
const getLinks = async (peerRegion, namespace, signal) => (await get('/v1/links', { peerRegion, namespace }, { signal })).links;

/** Follows a repair until `goal` repairs have succeeded. @param {Props & { goal: number, onDone: () => void }} props */
function RepairProgress({ peer, namespace, goal, onDone }) {
  const { data: links = [], error } = usePoll((signal) => getLinks(peer, namespace, signal), [peer, namespace], 500);
  const left = goal - sum(links, (it) => it.repairsDone);
  const done = left <= 0 && !links.some((it) => it.repair);
  useEffect(() => void (done && onDone()), [done]);
  const waits = links.some((it) => it.phase === 'LINK_PHASE_PAUSED')
    ? html`It waits, because <a href=${href('overview', [], { from: peer, to: session.value.region })}>the link is paused</a>.`
    : links.find((it) => it.lastError)?.lastError;
  const share = links.length && Math.max(0, links.length - left + sum(links, (it) => it.repair?.share)) / links.length;
  return html`<${Note} title="Repairing from ${peer}." role="status">${waits}<progress aria-label="Repair" value=${share} /><//><${ErrorNote} error=${error} />`;
}

/** @param {{ cause: string }} it */
const causeOf = (it) => word(it.cause, 'DIFFERENCE_CAUSE');

/** Writes in flight are normal, so only damage is a warning. @param {Props & { reply: Differences }} props */
function Answer({ overview, peer, namespace, reply: { shards, unreachable } }) {
  const pair = [overview.region, peer];
  const total = overview.regions.find((it) => it.region.local)?.report?.shardCount ?? shards.length;
  const missing = total - shards.length;
  const unknown = (missing > 0 || unreachable.length > 0) && ` ${count(missing)} of ${plural(total, 'shard')} could not be compared. ${unreachable.join('; ')}`;
  const damaged = shards.filter((it) => causeOf(it) === 'damage');
  if (damaged.length) {
    /** @param {ShardDifferences} shard */
    const listed = (shard) => shard.keys.filter((it) => causeOf(it) === 'damage').length;
    const more = damaged.some((it) => it.more && listed(it) === it.keys.length);
    return html`<${Verdict} tone="bad" title="${list(pair)} differ in ${more ? 'at least ' : ''}${plural(sum(damaged, listed), 'key')}.">
      Both have applied the same writes of these keys, so one of them has damaged data.${unknown}
    <//>`;
  }
  const held = overview.links
    .filter((it) => pair.includes(it.fromRegion) && pair.includes(it.toRegion) && ['warn', 'bad'].includes(linkState(it).tone))
    .map((it) => html` <a href=${href('overview', [], { from: it.fromRegion, to: it.toRegion })}>The link from ${it.fromRegion} to ${it.toRegion} is ${linkState(it).text}.</a>`);
  const undecided = shards.some((it) => causeOf(it) === 'undecided');
  if (undecided || unknown) {
    return html`<${Verdict} tone="idle" title="Whether ${list(pair)} are equal is unknown.">
      ${undecided && 'No damage was found, but some keys cannot be judged yet. Compare again when replication has caught up.'}${held}${unknown}
    <//>`;
  }
  const inFlight = sum(shards, (it) => it.inFlightKeys);
  return inFlight
    ? html`<${Verdict} tone="ok" title="${list(pair)} are equal, apart from writes in flight.">Replication has yet to deliver writes of ${plural(inFlight, 'key')}.${held}<//>`
    : html`<${Verdict} tone="ok" title="${list(pair)} are equal.">${namespace} has the same data in ${total === 1 ? 'its shard' : `all ${total} shards`}.<//>`;
}

/** @param {Props & { reply: Differences }} props */
function Result(props) {
  const { overview, peer, namespace, reply } = props;
  const here = overview.region;
  const keys = reply.shards.flatMap((shard) => shard.keys.map((it) => ({ ...it, shard })));
  const [damaged, undecided, inFlight] = ['damage', 'undecided', 'in flight'].map((cause) => keys.filter((it) => causeOf(it) === cause));
  const differing = [...damaged, ...undecided];
  /** @param {Dot[]} dots */
  const writes = (dots) =>
    dots.map((dot) => `write ${dot.seq} of ${overview.regions.find((it) => it.region.number === dot.region)?.region.name ?? dot.region}`).join(', ') ||
    html`<span class="muted">no value</span>`;
  /** @type {Columns<typeof keys[0]>} */
  const columns = [
    { title: 'Key', cell: (it) => html`<${KeyLink} namespace=${namespace} name=${keyOf(it)} />` },
    { title: 'Shard', cell: (it) => it.shard.shard },
    { title: `In ${here}`, cell: (it) => writes(it.here) },
    { title: `In ${peer}`, cell: (it) => writes(it.there) },
    { title: 'Cause', cell: (it) => html`<${Badge} tone=${causeOf(it) === 'damage' ? 'bad' : undefined}>${causeOf(it)}<//>` },
  ];
  const hint = `At most ${KEYS_PER_SHARD} keys of each shard.`;
  return html`<div role="status"><${Answer} ...${props} /></div>
    ${differing.length > 0 && html`<${Card} title="Differences" hint=${hint}><${Table} label="Keys that differ" columns=${columns} rows=${differing} /><//>`}
    ${inFlight.length > 0 &&
    html`<details><summary>Keys with writes in flight</summary><${Card} title="In flight" hint=${hint}><${Table} label="Keys in flight" columns=${columns} rows=${inFlight} /><//></details>`}`;
}

/** A comparison reads data, so it runs only on request. @param {Props} props */
function Comparison(props) {
  const { overview, peer, namespace } = props;
  const [round, setRound] = useState(0);
  const [asking, setAsking] = useState(false);
  const [goal, setGoal] = useState(0);
  const query = { namespace, limit: KEYS_PER_SHARD, timeout: '30s' };
  const poll = usePoll((signal) => get(url`/v1/links/${peer}/differences`, query, { signal, timeout: 35_000 }), [peer, namespace, round], 0);
  const again = () => (setGoal(0), setRound(round + 1));
  const repair = async () => {
    const before = sum(await getLinks(peer, namespace), (it) => it.repairsDone);
    const { links, unreachable } = await post(url`/v1/links/${peer}:repair`, { namespace });
    if (!links) throw new Error(`No shard has started a repair. ${unreachable.join('; ')}`);
    setGoal(before + links);
  };
  const there = endpointOf(overview.regions.find((it) => it.region.name === peer)) ?? '';
  return html`<${Loaded} poll=${poll}>${(/** @type {Differences} */ reply) => html`<${Result} ...${props} reply=${reply} />`}<//>
    ${goal > 0 && html`<${RepairProgress} ...${props} goal=${goal} onDone=${again} />`}
    <div class="row">
      <button onClick=${again}>Compare again</button>
      ${session.value.may.operate && html`<button onClick=${() => setAsking(true)}>Repair from ${peer}</button>`}
      <${AsOf} poll=${poll} />
    </div>
    <${Command} args=${['ctl', 'verify', session.value.endpoint, there, '-n', namespace]} endpoint="" />
    ${asking &&
    html`<${Confirm} title="Repair ${namespace} from ${peer}?" verb="Repair" args=${['ctl', 'repair', peer, namespace, '--wait']} action=${repair} onClose=${() => setAsking(false)}>
      <p>${overview.region} copies everything that it lacks from ${peer}. ${peer} does not change.</p>
    <//>`}`;
}

/** @param {{ namespace: string }} props */
function TombstoneCard({ namespace }) {
  const poll = usePoll((signal) => get('/v1/tombstones', { namespace }, { signal }), [namespace], 5000);
  /** @param {{ tombstones: Tombstones[], unreachable: string[] }} reply */
  const view = ({ tombstones, unreachable }) => {
    /** @param {Tombstones} it */
    const cause = (it) => list(it.waitsForRegions) || 'the next collection';
    const held = tombstones.filter((it) => Number(it.count));
    /** @type {Columns<string>} */
    const columns = [
      { title: 'Waiting for', cell: (it) => it },
      { title: 'Tombstones', numeric: true, cell: (it) => count(sum(held, (row) => (cause(row) === it ? row.count : 0))) },
    ];
    return html`${unreachable.length > 0 && html`<${Note} tone="warn" title="Incomplete.">${unreachable.join('; ')}<//>`}
      <${Table} label="Tombstones by cause" columns=${columns} rows=${[...new Set(held.map(cause))]} empty="No tombstones" />`;
  };
  return html`<${Card} title="Tombstones in ${namespace}" hint="A deletion leaves one until every holder has applied it." poll=${poll}>
    <${Loaded} poll=${poll}>${view}<//>
    <${Command} args=${['ctl', 'tombstones', namespace]} />
  <//>`;
}

/** @param {import('../router.js').Route} props */
export default function ComparePage({ query }) {
  const poll = useOverview({}, 5000);
  const namespaces = useNamespaces();
  /** @param {Overview} overview @param {Namespace[]} all */
  const view = (overview, all) => {
    /** @param {Namespace | undefined} it @param {string} region */
    const holds = (it, region) => !it?.policy?.regions?.names.length || it.policy.regions.names.includes(region);
    const names = all.filter((it) => holds(it, overview.region)).map((it) => it.name);
    const namespace = query.namespace ?? names[0];
    if (!namespace) return html`<${Empty} title="This region holds no namespace" />`;
    const chosen = all.find((it) => it.name === namespace);
    const peers = overview.regions.filter((it) => isMember(it) && !it.region.local && holds(chosen, it.region.name)).map((it) => it.region.name);
    const peer = peers.includes(query.with) ? query.with : peers[0];
    /** @param {Record<string, string>} change */
    const go = (change) => navigate(href('compare', [], { namespace, with: peer, ...change }));
    return html`<div class="toolbar">
        <${Select} label="Namespace" value=${namespace} options=${names} onChange=${(/** @type {string} */ it) => go({ namespace: it })} />
        ${peer && html`<${Select} label="Other region" value=${peer} options=${peers} onChange=${(/** @type {string} */ it) => go({ with: it })} />`}
      </div>
      ${peer
        ? html`<${Comparison} key="${peer} ${namespace}" overview=${overview} peer=${peer} namespace=${namespace} />`
        : html`<${Verdict} tone="idle" title="No other region holds ${namespace}." />`}
      <${TombstoneCard} namespace=${namespace} />`;
  };
  return html`<${Page} title="Compare" lead="Do two regions have the same data?">
    <${Loaded} poll=${poll}>${(/** @type {Overview} */ overview) => html`<${Loaded} poll=${namespaces}>${view.bind(null, overview)}<//>`}<//>
  <//>`;
}
