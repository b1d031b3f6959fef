// Do a few keys or shards get most of the requests?
import { get, usePoll } from '../api.js';
import { Badge, Card, Command, Empty, Loaded, Page, Table } from '../components.js';
import { plural, sum } from '../format.js';
import { html, useState } from '../preact.js';
import { href } from '../router.js';
import { session } from '../session.js';
import { keyOf } from '../values/bytes.js';
import { KeyLink } from '../values/name.js';
import { Bar, Filter, Missing, NamespaceFilter, nodeName, percent, rate } from './activity/parts.js';

/** @import { GetLoadResponse, HotKey, ListHotKeysResponse, ShardLoad } from '../types.js' */
/** @template T @typedef {import('../components.js').Column<T>[]} Columns */

const SHOWN = 10;
/** With fewer samples, the rates of a key are rough. */
const ENOUGH_SAMPLES = 10;

/** @param {HotKey | ShardLoad} it */
const both = (it) => it.readsPerSecond + it.writesPerSecond;

/** @param {number} total @returns {Columns<HotKey | ShardLoad>} */
const rateColumns = (total) => [
  { title: 'Share', cell: (it) => html`<${Bar} share=${both(it) / total} />` },
  { title: 'Reads', numeric: true, cell: (it) => rate(it.readsPerSecond) },
  { title: 'Writes', numeric: true, cell: (it) => rate(it.writesPerSecond) },
];

/** @param {ListHotKeysResponse} reply */
function keyTable({ keys, totalPerSecond }) {
  /** @type {Columns<HotKey>} */
  const columns = [
    { title: 'Key', cell: (it) => html`<${KeyLink} namespace=${it.namespace} name=${keyOf(it)} />` },
    ...rateColumns(totalPerSecond),
    { title: 'Namespace', numeric: true, cell: (it) => it.namespace },
    { title: 'Shard', numeric: true, cell: (it) => it.shard },
    { title: 'Samples', numeric: true, cell: (it) => html`${it.samples < ENOUGH_SAMPLES && html`<${Badge}>rough<//> `}${it.samples}` },
  ];
  return html`<${Table} label="Keys, the hottest first" columns=${columns} rows=${keys} rowKey=${(/** @type {HotKey} */ it) => `${it.namespace}/${keyOf(it)}`}
    empty="No requests for keys in the last minute" />`;
}

/** @param {{ poll: import('../api.js').Poll<GetLoadResponse> }} props */
function Shards({ poll }) {
  const [all, setAll] = useState(false);
  const shards = poll.data?.shards ?? [];
  const total = sum(shards, both);
  /** @param {string} node */
  const link = (node) => html`<a href=${href('resources', [], { node })}>${node}</a>`;
  /** @type {Columns<ShardLoad>} */
  const columns = [
    { title: 'Shard', cell: (it) => it.shard },
    ...rateColumns(total),
    { title: 'Leader', numeric: true, cell: (it) => (Number(it.leaderNodeId) ? link(nodeName(it.leaderNodeId)) : html`<${Badge} tone="bad">no leader<//>`) },
  ];
  const table = () =>
    html`<${Table} label="Shards, the hottest first" columns=${columns} rows=${total ? shards.slice(0, all ? undefined : SHOWN) : []}
      rowKey=${(/** @type {ShardLoad} */ it) => it.shard} empty="No requests for keys in the last minute" />`;
  const more = total > 0 && shards.length > SHOWN && html`<button class="quiet" onClick=${() => setAll(!all)}>${all ? 'Show fewer' : `Show all ${shards.length}`}</button>`;
  const hint = shards.length > 1 && `All namespaces. An even load gives each of the ${plural(shards.length, 'shard')} ${percent(1 / shards.length)}.`;
  return html`<${Card} title="Hottest shards" hint=${hint} poll=${poll} actions=${more}>
    ${session.value.may.observe
      ? html`<${Loaded} poll=${poll}>${table}<//><${Command} args=${['ctl', 'top']} />`
      : html`<${Empty} title="Shards need the grant “observe”." />`}
  <//>`;
}

/** @param {import('../router.js').Route} props */
export default function HotSpotsPage({ query: { namespace, limit = `${SHOWN}` } }) {
  const { may, region } = session.use();
  const keys = usePoll((signal) => get('/v1/hot-keys', { namespace, limit }, { signal }), [namespace, limit], 2500);
  const load = usePoll(may.observe ? (signal) => get('/v1/load', {}, { signal }) : null, [], 2500);
  const forbidden = keys.error?.status === 403;
  const reply = load.data?.missingNodes.length || forbidden ? load.data : keys.data;
  const hint = `Estimated from a sample of the last minute, without scans.${may.admin ? '' : ' Only keys that you may read count.'}`;
  return html`<${Page} title="Hot spots in ${region}" lead="Do a few keys or shards get most of the requests?">
    <div class="toolbar"><${NamespaceFilter} /><${Filter} name="limit" label="Keys" all="Top ${SHOWN}" options=${[['100', 'Top 100']]} /></div>
    ${reply && html`<${Missing} reply=${reply} />`}
    <${Card} title="Hottest keys" hint=${!forbidden && hint} poll=${!forbidden && keys}>
      ${forbidden
        ? html`<${Empty} title="Keys need the grant “read”.">Your token may not read ${namespace || 'any namespace'}.<//>`
        : html`<${Loaded} poll=${keys}>${keyTable}<//><${Command} args=${['ctl', 'hot-keys', '--limit', limit, ...(namespace ? ['--', namespace] : [])]} />`}
    <//>
    <${Shards} poll=${load} />
  <//>`;
}
