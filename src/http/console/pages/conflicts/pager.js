// Merges the lists of several namespaces into one, page by page.
import { asApiError, get, url, useAction, usePoll } from '../../api.js';
import { useMemo, useState } from '../../preact.js';

/** @import { ApiError } from '../../api.js' */
/** @import { Query } from '../../router.js' */

const PAGE_ROWS = 50;
/** A selective filter gives short replies. This many are read of one namespace for one page. */
const REQUESTS_MAX = 3;

/** @template T @typedef {T & { namespace: string }} Row */
/**
 * What is left of one namespace's list: `rows`, and more on the server unless `token` is null.
 * @template T @typedef {{ namespace: string, rows: Row<T>[], token: string | null, error?: ApiError, missing?: number, removedTime?: string }} Source
 */
/** @template T @typedef {{ rows: Row<T>[], sources: Source<T>[], query: Query, unreachable: string[], time: number }} ListPage */
/** @template T @typedef {{ route: string, field: string, query: () => Query, order: (row: T) => number }} List */

/**
 * Calls `load` for each item, a few at a time, so that other requests still find a connection.
 * @template I, T @param {I[]} items @param {(item: I) => Promise<T>} load
 */
export async function inTurns(items, load) {
  /** @type {T[]} */
  const results = [];
  const queue = items.entries();
  const work = async () => {
    for (const [at, item] of queue) results[at] = await load(item);
  };
  await Promise.all([work(), work(), work()]);
  return results;
}

/** @template T @param {List<T>} list @param {Source<T>[]} previous @param {Query} query @param {AbortSignal} [signal] @returns {Promise<ListPage<T>>} */
async function nextPage(list, previous, query, signal) {
  /** @type {Set<string>} */
  const unreachable = new Set();
  const sources = await inTurns(previous, async ({ namespace, rows, token, error, missing = 0, removedTime }) => {
    for (let sent = 0; sent < REQUESTS_MAX && token !== null && rows.length < PAGE_ROWS; sent++) {
      try {
        const reply = await get(url`/v1/${list.route}/${namespace}`, { ...query, pageSize: PAGE_ROWS, pageToken: token }, { signal });
        rows = [...rows, ...reply[list.field].map((/** @type {T} */ it) => ({ ...it, namespace }))];
        token = reply.nextPageToken || null;
        [missing, removedTime] = [missing + Number(reply.missing ?? 0), reply.removedTime];
        for (const shard of reply.unreachable ?? []) unreachable.add(shard);
      } catch (thrown) {
        [error, token] = [asApiError(thrown), null];
        if (!error.status) throw error;
      }
    }
    return { namespace, rows, token, error, missing, removedTime };
  });
  const rows = sources.flatMap((it) => it.rows).sort((one, other) => list.order(one) - list.order(other)).slice(0, PAGE_ROWS);
  const rest = sources.map((source) => ({ ...source, rows: source.rows.filter((it) => !rows.includes(it)) }));
  return { rows, sources: rest, query, unreachable: [...unreachable], time: Date.now() };
}

/**
 * The first page updates itself; later ones stay as they were read. `inputs` are what the list's query depends on.
 * @template T @param {List<T>} list @param {string[]} namespaces @param {unknown[]} inputs
 */
export function usePager(list, namespaces, inputs) {
  const key = JSON.stringify([list.route, namespaces, inputs]);
  // Each refusal is a line in the audit log, so a refused namespace is not asked again.
  const refused = useMemo(() => /** @type {Map<string, Source<T>>} */ (new Map()), [key]);
  const [later, setLater] = useState({ key, pages: /** @type {ListPage<T>[]} */ ([]) });
  const pages = later.key === key ? later.pages : [];
  const first = usePoll(
    async (signal) => {
      const sources = namespaces.map((namespace) => refused.get(namespace) ?? { namespace, rows: [], token: '' });
      const page = await nextPage(list, sources, list.query(), signal);
      for (const source of page.sources) if (source.error?.status === 403) refused.set(source.namespace, source);
      return page;
    },
    [key],
    Math.max(1500, 200 * namespaces.length),
  );
  const page = pages.at(-1) ?? first.data;
  const next = useAction(async () => page && setLater({ key, pages: [...pages, await nextPage(list, page.sources, page.query)] }));
  return {
    poll: pages.length ? { data: page, time: page?.time, refresh: first.refresh } : first,
    number: pages.length + 1,
    error: next.error,
    next: page?.sources.some((it) => it.rows.length || it.token !== null) ? () => next.run() : undefined,
    previous: pages.length ? () => setLater({ key, pages: pages.slice(0, -1) }) : undefined,
  };
}
