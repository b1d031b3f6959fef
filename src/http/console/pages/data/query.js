// Queries of a secondary index. The URL has `index`, `tag`, `reverse`, `incomplete`, the token of a `page`, and the
// conditions in their order, as in `where0=eq:open&where1=ge:100`.
import { ApiError, get, post, url, usePoll } from '../../api.js';
import { Field, Note, Select } from '../../components.js';
import { count, plural } from '../../format.js';
import { html, useLayoutEffect, useState } from '../../preact.js';
import { href, navigate } from '../../router.js';
import { session } from '../../session.js';
import { Name, bytesOf, escaped, keyBase64, utf8 } from '../../values.js';
import { onSubmit, onText } from './parts.js';
import { keyArgument, readOptions } from './requests.js';

/** @import { Entry, Index, IndexField, IndexStatus, LeftOutKeys, Namespace } from '../../types.js' */
/** @typedef {Record<string, string>} Parameters */

/** By their flags on the command line. @type {Record<string, { title: string, field: string }>} */
const OPERATORS = {
  eq: { title: 'equals', field: 'equal' },
  ge: { title: 'is at least', field: 'atLeast' },
  gt: { title: 'is greater than', field: 'greaterThan' },
  le: { title: 'is at most', field: 'atMost' },
  lt: { title: 'is less than', field: 'lessThan' },
  prefix: { title: 'starts with', field: 'textPrefix' },
};

/** In order of their names. @param {Namespace | undefined} namespace @returns {Map<string, Index>} */
export const indexesOf = (namespace) => new Map(Object.entries(namespace?.policy?.indexes?.byName ?? {}).sort(([a], [b]) => (a < b ? -1 : 1)));

/** @param {IndexField} field */
const fieldName = ({ path, each }) => `${each ? 'an element of ' : ''}${escaped(utf8(path)) || 'the value'}`;

/** @param {{ index: Index }} props */
export function Definition({ index: { fields, prefix, prefixBase64, perTag } }) {
  const keys = escaped(bytesOf(prefix, prefixBase64));
  const order = fields.map((it) => fieldName(it) + (it.descending ? ' descending' : '')).join(', then ');
  return html`Sorts ${keys ? html`the keys with the prefix <${Name} text=${keys} />` : 'keys'} by ${order}${perTag && ', within each hash tag'}.`;
}

/** Reads a value as `tombolo query` does. A number stays text, so that it keeps every digit. @param {string} text */
function parseValue(text) {
  let json;
  try {
    json = JSON.parse(text);
  } catch {
    json = /^\s*"/.test(text) ? undefined : text;
  }
  if (json === null) return { type: 'null', value: { null: true } };
  if (typeof json === 'string') return { type: 'string', value: { text: json } };
  if (typeof json === 'number') return { type: 'number', value: { number: text.trim() } };
  return typeof json === 'boolean' ? { type: 'boolean', value: { boolean: json } } : { type: 'invalid' };
}

/** The conditions that are given, and an empty one if another may follow. @param {Index} index @param {Parameters} query */
function conditionsOf({ fields }, query) {
  const conditions = [];
  let [at, operators] = [0, Object.keys(OPERATORS)];
  while (at < fields.length && operators.length) {
    const name = /** @type {string} */ (`where${conditions.length}`);
    const [, operator = operators[0], text = ''] = query[name]?.match(new RegExp(`^(${operators.join('|')}):(.*)`, 's')) ?? [];
    const parsed = operator === 'prefix' ? { type: 'string', value: text } : parseValue(text);
    conditions.push({ name, field: fields[at], operators, operator, text, ...parsed });
    if (!text) break;
    if (operator === 'eq') at++;
    else operators = ['ge', 'gt'].includes(operator) ? ['le', 'lt'] : [];
  }
  return conditions;
}

/** The request and the command line of a query. @param {string} namespace @param {Index} index @param {Parameters} query */
export function queryOf(namespace, index, query) {
  const conditions = conditionsOf(index, query).filter((it) => it.text);
  const tag = keyArgument(query.tag ?? '');
  const request = {
    index: query.index,
    ...Object.fromEntries(conditions.map((it) => [OPERATORS[it.operator].field, it.value])),
    equal: conditions.filter((it) => it.operator === 'eq').map((it) => it.value),
    tagBase64: keyBase64(query.tag),
    reverse: !!query.reverse,
    allowIncomplete: !!query.incomplete,
    pageToken: query.page,
  };
  const flags = [query.tag && `--tag=${tag.word}`, ...tag.flags, query.reverse && '--reverse', query.incomplete && '--allow-incomplete'];
  const args = ['query', query.index, ...conditions.map((it) => `--${it.operator}=${it.text}`), ...flags.filter(Boolean), '-n', namespace];
  return { request, args, isValid: conditions.every((it) => it.value) };
}

/** A token leads only forward. This has the token of the page before each page that the user has been offered. @type {Map<string, string>} */
const pageBefore = new Map();

/** @param {string} namespace @param {ReturnType<typeof queryOf>} query @param {number} limit @param {boolean} local @param {AbortSignal} signal */
export async function loadHits(namespace, { request, isValid }, limit, local, signal) {
  if (!isValid) throw new ApiError(400, { message: 'A value must be a string, a number, true, false or null. Check its quotes.' });
  /** @type {{ results: Entry[], pageToken: string, incomplete?: boolean }} */
  const { results, pageToken, incomplete } = await post(url`/v1/kv/${namespace}:query`, { ...request, limit }, { query: readOptions(local), signal });
  const page = request.pageToken ?? '';
  pageBefore.set(pageToken, page);
  return { results, incomplete, previous: page && { page: pageBefore.get(page) }, next: pageToken && { page: pageToken }, skipsBack: !!page && !pageBefore.has(page) };
}

/** @param {LeftOutKeys} leftOut */
function causeOf({ cause, field: path }) {
  const field = escaped(utf8(path ?? '')) || 'the value';
  /** @type {Record<string, string>} */
  const causes = {
    LEFT_OUT_CAUSE_NO_TAG: 'the key has no hash tag',
    LEFT_OUT_CAUSE_NOT_JSON: 'the value is not JSON',
    LEFT_OUT_CAUSE_MISSING: `${field} is missing`,
    LEFT_OUT_CAUSE_OBJECT: `${field} is an object`,
    LEFT_OUT_CAUSE_ARRAY: `${field} is an array, which needs --each`,
    LEFT_OUT_CAUSE_NO_ELEMENTS: `${field} has no element that can be indexed`,
    LEFT_OUT_CAUSE_TOO_LARGE: `${field} has too many elements`,
  };
  return causes[cause] ?? 'this version does not know the cause';
}

/** @param {{ status: IndexStatus }} props */
function LeftOut({ status: { leftOut, leftOutCounted } }) {
  if (!leftOut.length) return null;
  return html`<${Note} title="This index leaves out keys, so no query finds them.">
    ${leftOut.map((keys) => html`<div>${keys.atLeast || !leftOutCounted ? 'At least ' : ''}${plural(keys.keys, 'key')}: ${causeOf(keys)}.</div>`)}
  <//>`;
}

/** The build of an index, or the keys that it leaves out. Nothing for a caller who may not list indexes. @param {{ namespace: string, name: string }} props */
export function Coverage({ namespace, name }) {
  const poll = usePoll(session.value.may.observe ? (signal) => get(url`/v1/namespaces/${namespace}/indexes`, {}, { signal }) : null, [namespace], 4000);
  const status = /** @type {IndexStatus[] | undefined} */ (poll.data?.indexes)?.find((it) => it.name === name);
  if (!status) return null;
  if (status.ready) return html`<${LeftOut} status=${status} />`;
  return html`<${Note} title="Region ${session.value.region} is building this index.">
    About ${count(status.passedKeys)} of ${plural(status.keys, 'key')}; ${status.builtShards} of ${plural(status.shards, 'shard')} finished.
    <progress aria-label="Build of the index" max=${Number(status.keys) || 1} value=${status.passedKeys} />
  <//>`;
}

/** @param {{ namespace: string, index: Index, query: Parameters }} props */
export function QueryForm({ namespace, index, query }) {
  const [draft, setDraft] = useState(query);
  useLayoutEffect(() => setDraft(query), [query]);
  /** @param {string} name @param {string} value */
  const set = (name, value) => setDraft((old) => ({ ...old, [name]: value }));
  const conditions = conditionsOf(index, draft);
  const run = () => {
    const given = Object.fromEntries(conditions.map((it) => [it.name, it.text && `${it.operator}:${it.text}`]));
    navigate(href('data', [namespace], { index: query.index, tag: index.perTag && draft.tag, ...given, reverse: draft.reverse, local: query.local }));
  };
  /** @param {string} label @param {string} value @param {string} placeholder @param {(text: string) => void} change */
  const input = (label, value, placeholder, change) => html`<div class="grow"><${Field} label=${label}>
    <input class="mono" dir="ltr" spellcheck=${false} autocapitalize="off" placeholder=${placeholder} value=${value} onInput=${onText(change)} />
  <//></div>`;
  /** @param {typeof conditions[number]} condition */
  const row = ({ name, field, operators, operator, text, type }) => html`<div class="toolbar condition" role="group" aria-label="Condition on ${fieldName(field)}">
    <${Select} label=${fieldName(field)} value=${operator} options=${operators.map((it) => [it, OPERATORS[it].title])} onChange=${(/** @type {string} */ it) => set(name, `${it}:${text}`)} />
    ${input(text ? `Value (${type})` : 'Value', text, operator === 'prefix' ? 'Text, without quotes' : 'Any value, or for example open, 100, "100", true or null', (it) => set(name, `${operator}:${it}`))}
  </div>`;
  return html`<form class="card" aria-label="Query" onSubmit=${onSubmit(run)}>
    <p class="muted"><${Definition} index=${index} /></p>
    ${index.perTag && html`<div class="toolbar">${input('Tag', draft.tag ?? '', 'A key up to the end of its hash tag, such as order/{ada}', (it) => set('tag', it))}</div>`}
    ${conditions.map(row)}
    <div class="toolbar condition">
      <${Select} label="Direction" value=${draft.reverse ? '1' : ''} options=${[['', 'order of the index'], ['1', 'reverse']]} onChange=${(/** @type {string} */ it) => set('reverse', it)} />
      <button class="primary">Query</button>
    </div>
  </form>`;
}
