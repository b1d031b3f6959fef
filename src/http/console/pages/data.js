// Browses keys. `#/data/NAMESPACE?prefix=`; `from` or `before` selects a page, `key` opens a key, and `new` creates one.
// With `index`, the keys are the hits of a query.
import { get, url, usePoll } from '../api.js';
import { Ago, Badge, Card, Command, Empty, Note, Page, Select, Table } from '../components.js';
import { bytes, plural } from '../format.js';
import { html } from '../preact.js';
import { href, navigate, withQuery } from '../router.js';
import { session, useAllowed } from '../session.js';
import { Name, Preview, keyBase64, keyOf, summary } from '../values.js';
import { EntryDialog } from './data/entry.js';
import { InNamespace, KeyFilter, LocalNote, Read } from './data/parts.js';
import { Coverage, QueryForm, indexesOf, loadHits, queryOf } from './data/query.js';
import { keyCommand, readOptions } from './data/requests.js';

/** @import { Entry, Index } from '../types.js' */
/** @import { Namespace } from './data/parts.js' */

/**
 * `previous` and `next` are the parameters of those pages. With `skipsBack`, `previous` is the first page.
 * @typedef {{ rows: ReturnType<typeof rowOf>[], previous?: Turn, next?: Turn, skipsBack?: boolean, incomplete?: boolean }} KeyPage
 */
/** @typedef {import('../router.js').Query | '' | undefined} Turn */

const PAGE_ROWS = 50;
const QUERY_GRANT = 'A query needs the grant to read all keys that the index covers or, in an index within hash tags, all keys of the tag.';

/** Only what the table shows, because values can be large. @param {Entry} entry */
function rowOf(entry) {
  const [{ value = {}, originRegion, writeTime, expireTime }] = entry.versions;
  return { key: keyOf(entry), text: summary(value), values: entry.versions.length, originRegion, writeTime, expireTime };
}

/** @param {string} namespace @param {Record<string, string>} query @param {AbortSignal} signal @returns {Promise<KeyPage>} */
async function loadPage(namespace, { prefix, from, before, local }, signal) {
  const range = { prefixBase64: keyBase64(prefix), startKeyBase64: keyBase64(from), endKeyBase64: keyBase64(before), reverse: !!before };
  /** @type {{ results: Entry[], pageToken: string }} */
  const { results, pageToken } = await get(url`/v1/kv/${namespace}`, { ...range, ...readOptions(!!local), limit: PAGE_ROWS + 1 }, { signal });
  const rows = results.slice(0, PAGE_ROWS).map(rowOf);
  const last = rows.at(-1)?.key;
  // A page of large values ends early.
  const beyond = results[PAGE_ROWS] ? keyOf(results[PAGE_ROWS]) : pageToken && last && `${last}\\x00`;
  const [previous, next] = before ? [beyond && last, before] : [from, beyond];
  return { rows: before ? rows.reverse() : rows, previous: previous && { from: '', before: previous }, next: next && { from: next, before: '' } };
}

/** @param {{ namespace: Namespace, index?: Index, query: Record<string, string> }} props */
function Keys({ namespace, index, query }) {
  const { name } = namespace;
  const { prefix = '', from, before, local } = query;
  const search = index && queryOf(name, index, query);
  /** @param {AbortSignal} signal @returns {Promise<KeyPage>} */
  const load = async (signal) => {
    if (!search) return loadPage(name, query, signal);
    const { results, ...page } = await loadHits(name, search, PAGE_ROWS, !!local, signal);
    return { rows: results.map(rowOf), ...page };
  };
  const poll = usePoll(load, [name, prefix, from, before, local, search], 4000);
  const size = usePoll(search ? null : (signal) => get('/v1/namespace-sizes', { names: name }, { signal }), [name], 4000).data?.sizes[0]?.total;
  const allowed = useAllowed('write', name, { keyBase64: keyBase64(prefix) });
  /** @param {KeyPage} page */
  const content = ({ rows, previous, next, skipsBack, incomplete }) => {
    /** @type {(import('../components.js').Column<ReturnType<typeof rowOf>> | false)[]} */
    const columns = [
      { title: 'Key', cell: (it) => html`<a class="key" href=${withQuery({ key: it.key })}><${Name} text=${it.key} /></a>` },
      { title: 'Value', cell: (it) => html`<div class="one-line">${it.values > 1 && html`<${Badge} tone="warn">${it.values} values<//>`}<${Preview} text=${it.text} /></div>` },
      { title: 'Region', cell: (it) => it.originRegion },
      { title: 'Written', cell: (it) => html`<${Ago} time=${it.writeTime} />` },
      rows.some((it) => it.expireTime) && { title: 'Expires', cell: (it) => (it.expireTime ? html`<${Ago} time=${it.expireTime} />` : 'never') },
    ];
    const empty = from || before || query.page ? 'No more keys.' : search ? 'No key matches.' : prefix ? 'No key has this prefix.' : 'This namespace has no keys yet.';
    /** @param {string} title @param {Turn} page */
    const turn = (title, page) => html`<a class="button" role="link" tabindex="0" aria-disabled=${!page} href=${page ? withQuery(page) : undefined}>${title}</a>`;
    return html`${incomplete && html`<${Note} tone="warn" role="status" title="Keys may be missing.">The index is incomplete. <a href=${withQuery({ incomplete: '' })}>Accept only a complete result</a><//>`}
      <${Table} label="Keys" columns=${columns} rows=${rows} rowKey=${(/** @type {{ key: string }} */ it) => it.key} empty=${html`<${Empty} icon="data" title=${empty} />`} />
      <div class="card-foot">
        <${Command} args=${[...(search?.args ?? keyCommand(['scan'], name, prefix)), ...(local ? ['--consistency', 'local'] : [])]} />
        ${(previous || next) && [turn(skipsBack ? 'First' : 'Previous', previous), turn('Next', next)]}
      </div>`;
  };
  return html`<${LocalNote} />
    <${Card} title=${search ? 'Matching keys' : name} poll=${poll} hint=${size && `${size.estimated ? 'About ' : ''}${plural(size.keys, 'key')} and ${bytes(size.bytes)} in region ${session.value.region}.`}
      actions=${allowed && html`<a class="button primary" href=${withQuery({ new: 1 })}>New key</a>`}>
      <${Read} poll=${poll} offerLocal=${!local} grant=${search && QUERY_GRANT}>${content}<//>
    <//>
    ${(query.key || query.new) && html`<${EntryDialog} namespace=${namespace} query=${query} onWritten=${poll.refresh} />`}`;
}

/** @param {{ namespace: Namespace, query: Record<string, string> }} props */
function Hits({ namespace, query }) {
  const index = indexesOf(namespace).get(query.index);
  if (!index) return html`<div class="card"><${Empty} title="This namespace has no such index." /></div>`;
  return html`<${QueryForm} namespace=${namespace.name} index=${index} query=${query} />
    <${Coverage} namespace=${namespace.name} name=${query.index} />
    ${index.perTag && !query.tag ? html`<div class="card"><${Empty} title="Enter a tag to query this index." /></div>` : html`<${Keys} namespace=${namespace} index=${index} query=${query} />`}`;
}

/** @param {import('../router.js').Route} props */
export default function Data({ path, query }) {
  const { index = '', local } = query;
  /** @param {Namespace} [namespace] */
  const tools = (namespace) => {
    const names = [...indexesOf(namespace).keys()];
    return html`${(index || names.length > 0) &&
      html`<${Select} label="Index" value=${index} options=${[['', 'none'], ...names]} onChange=${(/** @type {string} */ it) => navigate(href('data', path, { index: it, local }))} />`}
      ${!index && html`<${KeyFilter} label="Key prefix" name="prefix" reset=${{ from: '', before: '' }} />`}`;
  };
  return html`<${Page} title="Data" lead="Browse keys by prefix or by index, and read, edit or delete them.">
    <${InNamespace} tools=${tools}>
      ${(/** @type {Namespace} */ namespace) => html`<${index ? Hits : Keys} namespace=${namespace} query=${query} />`}
    <//>
  <//>`;
}
