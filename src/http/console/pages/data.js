// Browses keys. `#/data/NAMESPACE?prefix=`; `from` or `before` selects a page, `key` opens a key, and `new` creates one.
import { get, url, usePoll } from '../api.js';
import { Ago, Badge, Card, Command, Empty, Page, Table } from '../components.js';
import { bytes, plural } from '../format.js';
import { html } from '../preact.js';
import { withQuery } from '../router.js';
import { session, useAllowed } from '../session.js';
import { Name, Preview, keyBase64, keyOf, summary } from '../values.js';
import { EntryDialog } from './data/entry.js';
import { InNamespace, KeyFilter, LocalNote, Read } from './data/parts.js';
import { keyCommand, readOptions } from './data/requests.js';

/** @import { Entry } from '../types.js' */
/** @import { Namespace } from './data/parts.js' */

const PAGE_ROWS = 50;

/** Only what the table shows, because values can be large. @param {Entry} entry */
function rowOf(entry) {
  const [{ value = {}, originRegion, writeTime, expireTime }] = entry.versions;
  return { key: keyOf(entry), text: summary(value), values: entry.versions.length, originRegion, writeTime, expireTime };
}

/** @param {string} namespace @param {Record<string, string>} query @param {AbortSignal} signal */
async function loadPage(namespace, { prefix, from, before, local }, signal) {
  const range = { prefixBase64: keyBase64(prefix), startKeyBase64: keyBase64(from), endKeyBase64: keyBase64(before), reverse: !!before };
  /** @type {{ results: Entry[], pageToken: string }} */
  const { results, pageToken } = await get(url`/v1/kv/${namespace}`, { ...range, ...readOptions(!!local), limit: PAGE_ROWS + 1 }, { signal });
  const rows = results.slice(0, PAGE_ROWS).map(rowOf);
  const last = rows.at(-1)?.key;
  // A page of large values ends early.
  const beyond = results[PAGE_ROWS] ? keyOf(results[PAGE_ROWS]) : pageToken && last && `${last}\\x00`;
  return before ? { rows: rows.reverse(), previous: beyond && last, next: before } : { rows, previous: from, next: beyond };
}

/** @param {{ namespace: Namespace, query: Record<string, string> }} props */
function Keys({ namespace, query }) {
  const { name } = namespace;
  const { prefix = '', from, before, local } = query;
  const poll = usePoll((signal) => loadPage(name, query, signal), [name, prefix, from, before, local], 4000);
  const size = usePoll((signal) => get('/v1/namespace-sizes', { names: name }, { signal }), [name], 4000).data?.sizes[0]?.total;
  const allowed = useAllowed('write', name, { keyBase64: keyBase64(prefix) });
  /** @param {Awaited<ReturnType<typeof loadPage>>} page */
  const content = ({ rows, previous, next }) => {
    /** @type {(import('../components.js').Column<ReturnType<typeof rowOf>> | false)[]} */
    const columns = [
      { title: 'Key', cell: (it) => html`<a class="key" href=${withQuery({ key: it.key })}><${Name} text=${it.key} /></a>` },
      { title: 'Value', cell: (it) => html`<div class="one-line">${it.values > 1 && html`<${Badge} tone="warn">${it.values} values<//>`}<${Preview} text=${it.text} /></div>` },
      { title: 'Region', cell: (it) => it.originRegion },
      { title: 'Written', cell: (it) => html`<${Ago} time=${it.writeTime} />` },
      rows.some((it) => it.expireTime) && { title: 'Expires', cell: (it) => (it.expireTime ? html`<${Ago} time=${it.expireTime} />` : 'never') },
    ];
    const empty = from || before ? 'No more keys.' : prefix ? 'No key has this prefix.' : 'This namespace has no keys yet.';
    /** @param {string} title @param {string | undefined} key @param {import('../router.js').Query} page */
    const turn = (title, key, page) => html`<a class="button" role="link" tabindex="0" aria-disabled=${!key} href=${key ? withQuery(page) : undefined}>${title}</a>`;
    return html`<${Table} label="Keys" columns=${columns} rows=${rows} rowKey=${(/** @type {{ key: string }} */ it) => it.key} empty=${html`<${Empty} icon="data" title=${empty} />`} />
      <div class="card-foot">
        <${Command} args=${[...keyCommand(['scan'], name, prefix), ...(local ? ['--consistency', 'local'] : [])]} />
        ${(previous || next) && [turn('Previous', previous, { from: '', before: previous }), turn('Next', next, { from: next, before: '' })]}
      </div>`;
  };
  return html`<${LocalNote} />
    <${Card} title=${name} poll=${poll} hint=${size && `${size.estimated ? 'About ' : ''}${plural(size.keys, 'key')} and ${bytes(size.bytes)} in region ${session.value.region}.`}
      actions=${allowed && html`<a class="button primary" href=${withQuery({ new: 1 })}>New key</a>`}>
      <${Read} poll=${poll} offerLocal=${!local}>${content}<//>
    <//>
    ${(query.key || query.new) && html`<${EntryDialog} namespace=${namespace} query=${query} onWritten=${poll.refresh} />`}`;
}

/** @param {import('../router.js').Route} props */
export default function Data({ query }) {
  return html`<${Page} title="Data" lead="Browse keys by prefix, and read, edit or delete them.">
    <${InNamespace} tools=${html`<${KeyFilter} label="Key prefix" name="prefix" reset=${{ from: '', before: '' }} />`}>
      ${(/** @type {Namespace} */ namespace) => html`<${Keys} namespace=${namespace} query=${query} />`}
    <//>
  <//>`;
}
