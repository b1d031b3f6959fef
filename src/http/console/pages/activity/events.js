// Events as a table, and as marks in charts.
import { get, usePoll } from '../../api.js';
import { HISTORY_SECONDS } from '../../cluster/chart.js';
import { seconds } from '../../cluster/state.js';
import { Ago, Badge, Card, Loaded, Table, withCode } from '../../components.js';
import { timestamp, withNodeNames, word } from '../../format.js';
import { html } from '../../preact.js';
import { href } from '../../router.js';
import { session } from '../../session.js';
import { nodeName } from './parts.js';

/** @import { ClusterEvent, ListEventsResponse } from '../../types.js' */

const RECENT_SHOWN = 5;

/** @param {ClusterEvent} event */
const severity = (event) => word(`${event.severity}`, 'SEVERITY');

/** @param {ClusterEvent} event */
export const toneOf = (event) => ({ '': 'info', warning: 'warn' })[severity(event)] ?? 'bad';

/** An event of a namespace may quote its user, and names no node. @param {ClusterEvent} event */
export const textOf = ({ text, namespace }) => (namespace ? text : withNodeNames(text, session.value.region));

/** The page with the present state of what an event concerns. @param {ClusterEvent} event */
function target({ kind, namespace, peerRegion, nodeId }) {
  if (namespace) return href('namespaces', [namespace]);
  if (peerRegion) return href('region', [peerRegion]);
  return href(Number(nodeId) || ['election', 'move', 'split', 'backup'].includes(kind) ? 'nodes' : 'overview');
}

/** @type {import('../../components.js').Column<ClusterEvent>[]} */
const COLUMNS = [
  { title: 'Time', cell: (it) => html`<time datetime=${it.time} title=${it.time}>${timestamp(it.time)}</time>` },
  { title: 'Event', cell: (it) => html`<div class="event">${severity(it) && html`<${Badge} tone=${toneOf(it)}>${severity(it)}<//> `}<a href=${target(it)}>${withCode(textOf(it))}</a></div>` },
  { title: 'Kind', cell: (it) => html`<${Badge}>${it.kind}<//>` },
  { title: 'Seen by', numeric: true, cell: (it) => nodeName(it.reporterNodeId) },
  { title: 'Age', numeric: true, cell: (it) => html`<${Ago} time=${it.time} />` },
];

/** @param {{ events: ClusterEvent[], empty: import('../../preact.js').View }} props */
export const EventTable = ({ events, empty }) =>
  html`<${Table} label="Events, the latest first" columns=${COLUMNS} rows=${events} rowKey=${(/** @type {ClusterEvent} */ it) => it.time + it.text} empty=${empty} />`;

/** The events of the charts' period: their seconds, and a card with the latest. @param {number} end By the node's clock. */
export function useRecentEvents(end) {
  const afterTime = new Date((end - HISTORY_SECONDS) * 1000).toISOString();
  /** @type {import('../../api.js').Poll<ListEventsResponse>} */
  const poll = usePoll((signal) => get('/v1/events', { afterTime, limit: 1000 }, { signal }), [], 5000);
  const events = poll.data?.events ?? [];
  const card = html`<${Card} title="Latest events" actions=${html`<a href=${href('events', [], { since: '15m' })}>All events of this period</a>`}>
    <${Loaded} poll=${poll}>${() => html`<${EventTable} events=${events.slice(0, RECENT_SHOWN)} empty="None in the last 15 minutes" />`}<//>
  <//>`;
  return { marks: events.map((it) => seconds(it.time)), card };
}
