// Follows a watch, and resumes it from its token after a pause or a lost connection.
import { ApiError, asApiError, stream, url } from '../../api.js';
import { useEffect, useMemo, useState } from '../../preact.js';
import { elementSummary, keyBase64, keyOf, summary } from '../../values.js';
import { dotOf } from '../data/parts.js';

/** @import { Change } from '../../types.js' */
/** @typedef {ReturnType<typeof rowOf>} Row */

export const ROWS_MAX = 100;
const RENDER_MS = 250;
const RETRY_MS = 1000;
/** Checkpoints arrive every second. A stream that is silent for this long is broken. */
const SILENCE_MS = 8000;

/** Undefined for the deletion of a key. @param {Change} change @returns {string | undefined} */
function describe({ kind, element, version, fields }) {
  // The event's document may include later writes, unlike its fields.
  if (fields?.length) {
    const root = fields.find((it) => !it.element?.fieldPath.length);
    if (root && root.kind !== 'CHANGE_KIND_PUT') return undefined;
    return fields.length === 1 && root?.version?.value?.data === '{}' ? '(no field changed)' : fields.slice(0, 20).map(describe).join(', ');
  }
  const value = kind === 'CHANGE_KIND_PUT' ? (version?.value ?? {}) : undefined;
  return element ? elementSummary(element, value) : value && summary(value);
}

/** Only what the table shows, because values can be large. @param {string} id @param {Change} change */
function rowOf(id, change) {
  const { conflict, originRegion, writeTime } = change;
  return { id, key: keyOf(change), text: describe(change), conflict, originRegion, writeTime };
}

class Feed {
  /** Newest first. @type {Row[]} */
  rows = [];
  /** Changes that are not in `rows` yet, oldest first. @type {Map<string, Change>} */
  #arrived = new Map();
  #token = '';
  total = 0;
  started = Date.now();
  /** When the node last sent something. */
  time = 0;
  /** When the feed last skipped changes that the change log no longer had. */
  skipped = 0;
  connected = false;
  /** @type {ApiError | undefined} */
  error;

  /** Whether another attempt can help. */
  get retries() {
    const { error } = this;
    return !error || error.status === 0 || ['UNAVAILABLE', 'RESOURCE_EXHAUSTED', 'DEADLINE_EXCEEDED', 'ABORTED'].includes(error.code);
  }

  flush() {
    if (!this.#arrived.size) return;
    this.rows = [...[...this.#arrived].map(([id, change]) => rowOf(id, change)).reverse(), ...this.rows].slice(0, ROWS_MAX);
    this.#arrived.clear();
  }

  /** Returns false if the stream has to start again. @param {{ resumeToken: string, events: { shard: number, change?: Change, reset?: object }[] }} message */
  #take({ resumeToken, events }) {
    for (const { shard, change, reset } of events) {
      // A snapshot of the whole shard would follow, which this page has no use for.
      if (reset) {
        [this.#token, this.skipped] = ['', Date.now()];
        return false;
      }
      if (!change) continue;
      // A resumed stream may repeat changes.
      const id = `${shard}/${dotOf(change.dot)}`;
      if (this.#arrived.has(id) || this.rows.some((it) => it.id === id)) continue;
      this.#arrived.set(id, change);
      if (this.#arrived.size > ROWS_MAX) this.#arrived.delete(this.#arrived.keys().next().value ?? '');
      this.total++;
    }
    this.#token = resumeToken || this.#token;
    return true;
  }

  /** @param {string} path @param {import('../../router.js').Query} query @param {AbortSignal} stop */
  async #connect(path, query, stop) {
    const silence = new AbortController();
    let timer = setTimeout(() => silence.abort(), SILENCE_MS);
    let rested = Date.now();
    try {
      const signal = AbortSignal.any([stop, silence.signal]);
      for await (const message of stream(path, { ...query, resumeToken: this.#token, checkpointInterval: '1s', continueAtSplits: 'true' }, signal)) {
        if (stop.aborted) return;
        clearTimeout(timer);
        timer = setTimeout(() => silence.abort(), SILENCE_MS);
        [this.connected, this.error, this.time] = [true, undefined, Date.now()];
        if (!this.#take(message)) return;
        // Lets the browser handle input during a flood.
        if (this.time - rested > 25) rested = await new Promise((wake) => setTimeout(() => wake(Date.now())));
      }
      throw new ApiError(0, { message: 'The connection to the node was lost.' });
    } catch (error) {
      if (!stop.aborted) this.error = silence.signal.aborted ? new ApiError(0, { message: 'The node sends nothing.' }) : asApiError(error);
    } finally {
      clearTimeout(timer);
    }
  }

  /** @param {string} path @param {import('../../router.js').Query} query @param {AbortSignal} stop */
  async follow(path, query, stop) {
    [this.connected, this.error] = [false, undefined];
    while (!stop.aborted && this.retries) {
      await this.#connect(path, query, stop);
      if (stop.aborted) return;
      this.connected = false;
      await new Promise((wake) => setTimeout(wake, RETRY_MS));
    }
  }
}

/** @param {string} namespace @param {Record<string, string>} filters @param {boolean} paused */
export function useFeed(namespace, { prefix, origin }, paused) {
  const feed = useMemo(() => new Feed(), [namespace, prefix, origin]);
  const [, setShown] = useState('');
  useEffect(() => {
    if (paused) return;
    const abort = new AbortController();
    feed.follow(url`/v1/watch/${namespace}`, { prefixBase64: keyBase64(prefix), originRegions: origin }, abort.signal);
    const timer = setInterval(() => {
      feed.flush();
      setShown([feed.started, feed.total, feed.time, feed.connected, feed.error].join());
    }, RENDER_MS);
    return () => {
      abort.abort();
      clearInterval(timer);
    };
  }, [feed, paused]);
  return feed;
}
