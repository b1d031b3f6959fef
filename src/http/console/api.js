// Requests to the HTTP API of the node that serves the console.
import { useCallback, useEffect, useRef, useState } from './preact.js';
import { queryString } from './router.js';
import { Store, stored } from './store.js';

/** @typedef {import('./router.js').Query} Query */
/**
 * @typedef {object} Options
 * @property {Query} [query]
 * @property {unknown} [json] A body that is sent as JSON.
 * @property {BodyInit} [body]
 * @property {Record<string, string>} [headers]
 * @property {AbortSignal} [signal]
 * @property {number} [timeout] In milliseconds; 0 for none.
 */

/** The path under which a proxy serves the node; otherwise empty. */
export const prefix = new URL('..', location.href).pathname.slice(0, -1);
/** One proxy may serve several clusters. */
const TOKEN = `token${prefix}`;

/** The token lasts as long as the tab, and is never part of a URL. */
export const token = new Store(stored('sessionStorage', TOKEN));
/** Why the node does not accept the caller; null if it does. */
export const refusal = new Store(/** @type {ApiError | null} */ (null));
/** When the node last responded, if it no longer does; otherwise 0. */
export const lostSince = new Store(0);
/** Whether the user has stopped automatic updates. */
export const paused = new Store(false);
let lastResponse = Date.now();

/** @param {string} secret */
export function setToken(secret) {
  token.set(stored('sessionStorage', TOKEN, secret));
  refusal.set(null);
}

export class ApiError extends Error {
  /**
   * @param {number} status 0 if there was no response, so that the outcome of a write is unknown.
   * @param {{ code?: string, reason?: string, message?: string, details?: Record<string, string> }} error
   */
  constructor(status, { code = '', reason = '', message = `HTTP status ${status}`, details = {} }) {
    super(message);
    this.status = status;
    this.code = code;
    this.reason = reason;
    this.details = details;
  }
}

/** A template tag that escapes its values. @param {TemplateStringsArray} strings @param {(string | number)[]} parts */
export const url = (strings, ...parts) => String.raw({ raw: strings }, ...parts.map(encodeURIComponent));

/**
 * Returns a successful response, or throws an `ApiError`.
 * @param {string} method @param {string} path @param {Options} [options]
 */
export async function send(method, path, { query = {}, json, body, signal, timeout = 15_000, ...options } = {}) {
  const secret = token.value;
  // A proxy may replace `Host`, and refuse replies with long headers.
  /** @type {Record<string, string>} */
  const headers = { 'tombolo-same-origin': '1', 'tombolo-tokens': 'body', ...options.headers };
  if (secret) headers.authorization = `Bearer ${secret}`;
  if (json !== undefined) {
    headers['content-type'] = 'application/json';
    body = JSON.stringify(json);
  }
  const signals = [...(signal ? [signal] : []), ...(timeout ? [AbortSignal.timeout(timeout)] : [])];
  const started = Date.now();
  let response, reply;
  try {
    // Relative to /console/, so that a proxy can add a prefix.
    const target = `..${path}${queryString(query)}`;
    response = await fetch(target, { method, headers, body, cache: 'no-store', signal: AbortSignal.any(signals) });
    if (!response.ok) reply = await response.json().catch(() => null);
    // The node's own errors have a code.
    if ([502, 503, 504].includes(response.status) && !reply?.code) throw new Error();
  } catch (error) {
    if (signal?.aborted) throw error;
    if (lastResponse <= started) lostSince.set(lastResponse);
    throw new ApiError(0, { message: 'The node does not respond.' });
  }
  lastResponse = Date.now();
  lostSince.set(0);
  if (response.ok) return response;
  const cause = [413, 414, 431].includes(response.status) ? 'The request is too large for the proxy' : 'The request was refused';
  const error = new ApiError(response.status, reply ?? { message: `${cause} (HTTP status ${response.status}).` });
  if (error.status === 401 && secret === token.value) refusal.set(error);
  throw error;
}

/** @param {string} path @param {Query} [query] @param {Options} [options] @returns {Promise<any>} */
export const get = async (path, query, options) => (await send('GET', path, { query, ...options })).json();

/** @param {string} path @param {unknown} [json] @param {Options} [options] @returns {Promise<any>} */
export const post = async (path, json = {}, options) => (await send('POST', path, { json, ...options })).json();

/**
 * Yields the messages of a stream until it ends or `signal` aborts it. Throws an error that the stream ends with.
 * @param {string} path @param {Query} query @param {AbortSignal} signal @returns {AsyncGenerator<any>}
 */
export async function* stream(path, query, signal) {
  const response = await send('GET', path, { query, signal, timeout: 0, headers: { accept: 'application/x-ndjson' } });
  const reader = response.body?.pipeThrough(new TextDecoderStream()).getReader();
  let rest = '';
  try {
    while (reader) {
      const { done, value } = await reader.read().catch((error) => {
        throw signal.aborted ? error : new ApiError(0, { message: 'The connection to the node was lost.' });
      });
      if (done) return;
      const lines = (rest + value).split('\n');
      rest = lines.pop() ?? '';
      for (const line of lines.filter(Boolean)) {
        const message = JSON.parse(line);
        if (message.error) throw new ApiError(response.status, message.error);
        yield message;
      }
    }
  } finally {
    reader?.cancel().catch(() => {});
  }
}

/** @param {unknown} error */
export const asApiError = (error) =>
  error instanceof ApiError ? error : new ApiError(0, { message: error instanceof Error ? error.message : `${error}` });

/**
 * @template T
 * @typedef {object} Poll
 * @property {T} [data] The last good result. It stays when a later request fails.
 * @property {number} [time] When `data` arrived, by the browser's clock.
 * @property {ApiError} [error] Of the last request.
 * @property {() => void} refresh
 */

/**
 * Calls `load` now, and `every` milliseconds after each result (0: never again), while the tab is visible.
 * Forgets the data when `inputs` change.
 * @template T
 * @param {((signal: AbortSignal) => Promise<T>) | null} load @param {unknown[]} inputs @returns {Poll<T>}
 */
export function usePoll(load, inputs, every = 2000) {
  const key = JSON.stringify([!load, inputs]);
  const [state, setState] = useState(/** @type {Omit<Poll<T>, 'refresh'> & { key?: string }} */ ({}));
  const [round, setRound] = useState(0);
  const latest = useRef(load);
  latest.current = load;
  useEffect(() => {
    const abort = new AbortController();
    let timer = 0;
    const again = () => {
      if (every) timer = setTimeout(() => (document.hidden || paused.value ? again() : run()), every);
    };
    const run = async () => {
      if (!latest.current) return;
      const result = await latest.current(abort.signal).then(
        (data) => ({ data, time: Date.now(), error: undefined }),
        (error) => ({ error: asApiError(error) }),
      );
      if (abort.signal.aborted) return;
      setState((old) => ({ ...(old.key === key ? old : {}), ...result, key }));
      // Each refusal is a line in the audit log.
      if (result.error?.status !== 403) again();
    };
    run();
    return () => {
      abort.abort();
      clearTimeout(timer);
    };
  }, [key, round, every]);
  const refresh = useCallback(() => setRound((it) => it + 1), []);
  return { ...(state.key === key ? state : {}), refresh };
}

/**
 * The state of an action that the user starts. `run` never throws, and ignores calls while it is busy.
 * @template {unknown[]} A @template T @param {(...args: A) => Promise<T>} action
 */
export function useAction(action) {
  const [state, setState] = useState(/** @type {{ busy?: boolean, result?: T, error?: ApiError }} */ ({}));
  const running = useRef(false);
  /** @param {A} args */
  const run = async (...args) => {
    if (running.current) return;
    running.current = true;
    setState({ busy: true });
    try {
      setState({ result: await action(...args) });
    } catch (error) {
      setState({ error: asApiError(error) });
    }
    running.current = false;
  };
  return { ...state, run, reset: () => setState({}) };
}
