// Who wrote this, when, and why did it win? `#/key/NAMESPACE?key=`.
import { get, useAction, usePoll } from '../api.js';
import { Ago, Badge, Card, Command, Empty, Page, Table } from '../components.js';
import { bytes, list, plural, timestamp } from '../format.js';
import { html, useState } from '../preact.js';
import { href } from '../router.js';
import { Name, Preview, elementSummary, summary } from '../values.js';
import { MERGED, ReviewBadge, reason } from './conflicts/words.js';
import { InNamespace, KeyFilter, Problem, Read, Unconfirmed, dotOf, exact, hasDocuments, isTyped } from './data/parts.js';
import { keyCommand, keyPath } from './data/requests.js';
import { Lanes } from './key/lanes.js';
import { author, madeAt, orLater } from './key/stamp.js';

/** @import { History, HistoryWrite, Write } from '../types.js' */
/** @import { Namespace } from './data/parts.js' */

const PAGE_ROWS = 50;
const ROWS_MAX = 500;
/** One request searches only a part of the change log. This many are sent for one click. */
const REQUESTS_MAX = 20;

/** @param {HistoryWrite} write */
const isCurrent = (write) => write.state === 'HISTORY_STATE_CURRENT';

/** @param {HistoryWrite} write */
function written({ kind, value, valueBytes, valueTruncated, valueWithheld, element }) {
  if (valueWithheld) return html`<span class="muted">withheld</span>`;
  if (element) return html`<${Preview} text=${elementSummary(element, kind === 'HISTORY_KIND_PUT' ? (value ?? {}) : undefined)} />`;
  if (!value) return html`<span class="muted">${kind === 'HISTORY_KIND_EXPIRE' ? 'expired' : 'deleted'}</span>`;
  return html`<${Preview} text=${summary(value)} />${valueTruncated && html`<span class="muted nowrap">${bytes(valueBytes)}</span>`}`;
}

/** The answer to the page's question. @param {{ namespace: Namespace, writes: HistoryWrite[] }} props */
function Verdict({ namespace, writes }) {
  const current = writes.filter(isCurrent);
  const [last] = current;
  if (!last) return html`<p class="last-write">The key has no value.</p>`;
  /** @param {HistoryWrite} write */
  const when = (write) => html`<${Ago} time=${madeAt(write)} />${orLater(write)}`;
  if (isTyped(namespace) || hasDocuments(namespace)) return html`<p class="last-write">Region <strong>${last.originRegion}</strong> made the last change ${when(last)}.</p>`;
  const values = current.filter((it) => it.value);
  if (values.length > 1) {
    return html`<p class="last-write">The key has ${values.length} concurrent values, of <strong>${list([...new Set(values.map((it) => it.originRegion))])}</strong>.</p>`;
  }
  const shown = values[0] ?? last;
  const expired = shown.expireTime && Date.parse(shown.expireTime) < Date.now();
  const verb = shown.value ? `wrote the ${expired ? 'expired' : 'present'} value` : shown.kind === 'HISTORY_KIND_EXPIRE' ? 'removed an expired value' : 'deleted the key';
  const beaten = writes.find((it) => it.lostTo && dotOf(it.lostTo.dot) === dotOf(shown.dot));
  return html`<div>
    <p class="last-write">Region <strong>${shown.originRegion}</strong> ${verb} ${when(shown)}.</p>
    ${beaten && html`<p class="muted">${reason(beaten.cause, shown, beaten).long}</p>`}
  </div>`;
}

/** @param {{ namespace: Namespace, name: string }} props */
function KeyHistory({ namespace, name }) {
  /** @param {string} pageToken @param {AbortSignal} [signal] @returns {Promise<History>} */
  const load = (pageToken, signal) => get(keyPath('history', namespace.name, name), { pageSize: PAGE_ROWS, valueBytesMax: 256, pageToken }, { signal });
  // Once older writes are added, the history stays as it was read.
  const [longer, setLonger] = useState(/** @type {{ data: History, time?: number } | undefined} */ (undefined));
  const newest = usePoll(longer ? null : (signal) => load('', signal), [], 3000);
  const poll = longer ? { ...longer, refresh: newest.refresh } : newest;
  const search = useAction(async (/** @type {History} */ start) => {
    let data = start;
    for (let sent = 0; sent < REQUESTS_MAX && data.nextPageToken && data.writes.length < start.writes.length + PAGE_ROWS; sent++) {
      const page = await load(data.nextPageToken);
      data = { ...page, writes: [...data.writes, ...page.writes] };
      setLonger({ data, time: poll.time });
    }
  });

  /** @param {History} history */
  const content = (history) => {
    const writes = history.writes.toSorted((one, other) => Number(BigInt(other.hybridTime) - BigInt(one.hybridTime)));
    const numbers = new Map(writes.map((it, at) => [dotOf(it.dot), writes.length - at]));
    const results = new Set(writes.map((it) => it.cause === MERGED && it.lostTo && dotOf(it.lostTo.dot)));
    /** @param {Write} it */
    const named = (it) => `${numbers.has(dotOf(it.dot)) ? `#${numbers.get(dotOf(it.dot))}` : 'a write'} of ${it.originRegion}`;
    /** @param {HistoryWrite} it */
    const fate = (it) => {
      if (isCurrent(it)) return html`<${Badge} tone="ok">Present<//>${it.expireTime && html`<span class="muted">expires <${Ago} time=${it.expireTime} /></span>`}`;
      if (it.state === 'HISTORY_STATE_OVERWRITTEN') return html`<span class="muted">Replaced${it.overwrittenBy && ` by ${named(it.overwrittenBy)}`}</span>`;
      if (!it.lostTo) return html`<span class="muted">Gone; no record says why</span>`;
      const [tone, state, to] = it.cause === MERGED ? ['info', 'Merged', 'into'] : ['bad', 'Lost', 'to'];
      return html`<${Badge} tone=${tone}>${state}<//>
        <a href=${href('conflicts', [namespace.name], { id: it.conflictId })}>${to} ${named(it.lostTo)}: ${reason(it.cause, it.lostTo, it, { loserIsDelete: it.kind === 'HISTORY_KIND_DELETE' }).short}</a>
        ${it.review && html`<${ReviewBadge} review=${it.review} inField=${!!it.element} />`}`;
    };
    /** @type {import('../components.js').Column<HistoryWrite>[]} */
    const columns = [
      { title: '#', cell: (it) => numbers.get(dotOf(it.dot)) },
      { title: 'Region', cell: (it) => html`<strong>${it.originRegion}</strong>` },
      { title: 'Time', cell: (it) => html`${exact(madeAt(it))}${orLater(it)}` },
      ...(writes.some(author) ? [{ title: 'By', cell: (/** @type {HistoryWrite} */ it) => author(it) && html`<${Preview} text=${author(it)} />` }] : []),
      { title: 'Wrote', cell: (it) => html`<div class="one-line">${results.has(dotOf(it.dot)) && html`<${Badge}>merged result<//>`}${written(it)}</div>` },
      { title: 'Outcome', cell: (it) => html`<div class="fate">${fate(it)}</div>` },
      { title: 'Dot', cell: (it) => html`<code class="muted nowrap">${dotOf(it.dot)}</code>` },
    ];
    const more = !!history.nextPageToken;
    const since = history.completeSince ? `Complete since ${timestamp(history.completeSince)}. ` : '';
    const reach = history.complete
      ? `Complete: region ${history.region} has applied ${plural(writes.length, 'write')} of this key.`
      : since + (more ? 'Older writes have not been searched yet.' : `The change log of region ${history.region} no longer has all older writes.`);
    return html`<${Unconfirmed} shards=${history.unreachable} />
      ${writes.length > 0 && html`<${Verdict} namespace=${namespace} writes=${writes} /><${Lanes} writes=${writes} />`}
      <${Table} label="Writes" columns=${columns} rows=${writes} rowKey=${(/** @type {Write} */ it) => dotOf(it.dot)}
        empty=${html`<${Empty} icon="key" title="No write of this key was found." />`} />
      <${Problem} error=${search.error} />
      <div class="card-foot">
        <p class="muted grow" role="status">${reach}</p>
        ${longer && html`<button onClick=${() => search.busy || setLonger(undefined)}>Follow new writes</button>`}
        ${more && writes.length < ROWS_MAX && html`<button aria-disabled=${search.busy} onClick=${() => search.run(history)}>Search further back</button>`}
      </div>
      <${Command} args=${keyCommand(['history'], namespace.name, name)} />`;
  };
  return html`<${Card} title=${html`<${Name} text=${name} length=${400} />`} poll=${poll}
    actions=${html`<a class="button" href=${href('data', [namespace.name], { key: name })}>Open the value</a>`}>
    <${Read} poll=${poll}>${content}<//>
  <//>`;
}

/** @param {import('../router.js').Route} props */
export default function Key({ query }) {
  /** @param {Namespace} namespace */
  const content = (namespace) =>
    query.key
      ? html`<${KeyHistory} key="${namespace.name}/${query.key}" namespace=${namespace} name=${query.key} />`
      : html`<div class="card"><${Empty} icon="key" title="Enter a key to see its history.">
          Or pick one from the <a href=${href('data', [namespace.name])}>data</a> or the <a href=${href('live', [namespace.name])}>live changes</a>.
        <//></div>`;
  return html`<${Page} title="Key" lead="Who wrote this, when, and why did it win?">
    <${InNamespace} tools=${html`<${KeyFilter} label="Key" name="key" placeholder="The whole key" />`}>${content}<//>
  <//>`;
}
