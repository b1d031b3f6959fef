// What has happened, and when?
import { get, usePoll } from '../api.js';
import { Card, Command, Empty, Icon, Loaded, Page } from '../components.js';
import { plural, timestamp } from '../format.js';
import { html } from '../preact.js';
import { withQuery } from '../router.js';
import { session } from '../session.js';
import { EventTable, textOf, toneOf } from './activity/events.js';
import { Filter, Missing } from './activity/parts.js';

/** @import { ClusterEvent, ListEventsResponse } from '../types.js' */

const KINDS = new Map(Object.entries({
  election: 'Elections', node: 'Nodes', move: 'Moves', split: 'Splits', repair: 'Repairs', link: 'Links', region: 'Regions', policy: 'Policies', backup: 'Backups', problem: 'Problems',
}));
const PERIODS = [
  { name: '15m', title: 'Last 15 minutes', seconds: 900 },
  { name: '1h', title: 'Last hour', seconds: 3600 },
  { name: '1d', title: 'Last day', seconds: 86_400 },
  { name: '7d', title: 'Last week', seconds: 604_800 },
];

/** One lane for each kind. The table has the same facts. @param {{ events: ClusterEvent[], end: number }} props */
function Timeline({ events, end }) {
  const times = events.map((it) => Date.parse(it.time));
  const [from, to] = [Math.min(end - 60_000, ...times), Math.max(end, ...times)];
  const kinds = [...new Set([...KINDS.keys(), ...events.map((it) => it.kind)])];
  /** @param {ClusterEvent} it */
  const mark = (it) =>
    html`<span class=${toneOf(it)} style=${{ left: `${(100 * (Date.parse(it.time) - from)) / (to - from)}%` }} title="${timestamp(it.time)} ${textOf(it)}">
      ${toneOf(it) !== 'info' && html`<${Icon} name=${toneOf(it)} />`}
    </span>`;
  const lanes = kinds.map((kind) => {
    const marks = events.filter((it) => it.kind === kind).map(mark);
    return marks.length > 0 && html`<span>${KINDS.get(kind) ?? kind}</span><div>${marks}</div><b>${marks.length}</b>`;
  });
  return html`<${Card} title="Timeline" hint="The ${plural(events.length, 'event')} below.">
    <div class="timeline" aria-hidden="true">${lanes}<p>${[from, (from + to) / 2, to].map((it) => html`<span>${timestamp(it)}</span>`)}</p></div>
  <//>`;
}

/** @param {import('../router.js').Route} props */
export default function EventsPage({ query: { kind, since, before } }) {
  const period = PERIODS.find((it) => it.name === since);
  const poll = usePoll((signal) => get('/v1/events', { kinds: kind, beforeTime: before }, { signal }), [kind, before], 2500);
  /** @param {ListEventsResponse} reply */
  const view = (reply) => {
    // By the node's clock, since the browser's may be wrong.
    const now = Date.parse(reply.time);
    const events = reply.events.filter((it) => !period || Date.parse(it.time) > now - period.seconds * 1000);
    const more = reply.more && events.length === reply.events.length;
    const pages = html`${before && html`<a class="button" href=${withQuery({ before: '' })}>Latest</a>`}
      ${more && html`<a class="button" href=${withQuery({ before: events.at(-1)?.time })}>Earlier</a>`}`;
    const empty = html`<${Empty} title="No events">${kind || period || before ? 'Try another kind or period.' : 'Elections, moves, repairs and policy changes appear here.'}<//>`;
    return html`<${Missing} reply=${reply} />
      ${events.length > 0 && html`<${Timeline} events=${events} end=${Date.parse(before) || now} />`}
      <${Card} title=${before ? `Before ${timestamp(before)}` : 'Latest events'} actions=${pages}><${EventTable} events=${events} empty=${empty} /><//>`;
  };
  return html`<${Page} title="Events in ${session.value.region}" lead="What has happened, and when?" poll=${poll}>
    <div class="toolbar">
      <${Filter} name="kind" all="All kinds" options=${[...KINDS]} />
      <${Filter} name="since" label="Period" all="All that is kept" options=${PERIODS.map((it) => [it.name, it.title])} reset=${{ before: '' }} />
    </div>
    <${Loaded} poll=${poll}>${view}<//>
    <${Command} args=${['ctl', 'events', ...(kind ? ['--kind', kind] : []), ...(period ? ['--since', period.name] : [])]} />
  <//>`;
}
