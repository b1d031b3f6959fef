// Every view has a URL of the form `#/PAGE/PART/PART?NAME=VALUE`.
import { Store } from './store.js';

/** @typedef {Record<string, string | string[] | number | boolean | null | undefined>} Query */
/** The properties of a page. @typedef {{ page: string, path: string[], query: Record<string, string> }} Route */

/** Returns `?a=b`, without entries that are empty or false. @param {Query} query */
export function queryString(query) {
  const entries = Object.entries(query).filter(([, value]) => value != null && value !== '' && value !== false);
  const text = entries.flatMap(([name, value]) => [value].flat().map((it) => `${name}=${encodeURIComponent(`${it}`)}`)).join('&');
  return text && `?${text}`;
}

/** @param {string} page @param {string[]} [path] @param {Query} [query] */
export const href = (page, path = [], query = {}) =>
  `#/${[page, ...path].map(encodeURIComponent).join('/')}${queryString(query)}`;

/** @param {string} part */
function decode(part) {
  try {
    return decodeURIComponent(part);
  } catch {
    return part;
  }
}

/** @returns {Route} */
function parse() {
  const [target, ...query] = location.hash.replace(/^#\/?/, '').split('?');
  const [page = 'overview', ...path] = target.split('/').filter(Boolean).map(decode);
  return { page, path, query: Object.fromEntries(new URLSearchParams(query.join('?'))) };
}

export const route = new Store(parse());
let shown = location.hash;

function follow() {
  if (shown === location.hash) return;
  shown = location.hash;
  route.set(parse());
}
// `hashchange` comes only in a later task. Until then, controls would act on the view that the user has left.
addEventListener('popstate', follow);
addEventListener('hashchange', follow);

/** The present view with other parameters. @param {Query} changes */
export const withQuery = (changes) => href(route.value.page, route.value.path, { ...route.value.query, ...changes });

/** Shows the view of a `href`. With `replace`, the browser's history does not grow. @param {string} target */
export function navigate(target, { replace = false } = {}) {
  if (replace) location.replace(target);
  else location.hash = target;
}
