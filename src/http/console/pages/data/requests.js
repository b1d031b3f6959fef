// Reads and writes of keys, and their command lines.
import { ApiError, asApiError, get, post, url, useAction, usePoll } from '../../api.js';
import { useRef } from '../../preact.js';
import { INVISIBLE, hex, keySegment, textOf, unescaped, utf8 } from '../../values.js';

/** @import { Entry } from '../../types.js' */
/** @import { Query } from '../../router.js' */
/** @typedef {(path: string, json: Record<string, unknown>, readContext?: () => Promise<string>) => Promise<any>} Send */

/** @param {string} route Such as `kv`. @param {string} namespace @param {string} key */
export const keyPath = (route, namespace, key) => url`/v1/${route}/${namespace}/` + keySegment(key);

/** A short deadline, so that a page soon says that there is no quorum. @param {boolean} [local] */
export const readOptions = (local) => ({ timeout: '4s', consistency: local ? 'local' : '' });

/** An absent key has no versions. @param {string} namespace @param {string} key @param {Query} query @param {AbortSignal} [signal] @returns {Promise<Entry>} */
export async function readKey(namespace, key, query, signal) {
  try {
    return await get(keyPath('kv', namespace, key), query, { signal });
  } catch (error) {
    if (error instanceof ApiError && error.reason === 'KEY_ABSENT') return { versions: [], context: error.details.context };
    throw error;
  }
}

/** The error of a write whose key has changed since it was read. */
export const moved = () => new ApiError(409, { reason: 'CONFLICT_MOVED' });

/** Whether a failed write may have been applied. @param {ApiError} error */
export const isUnknown = ({ status, code, details }) => !status || (status >= 500 && !code) || details.outcome === 'unknown';

/** Whether an error also tells the outcome of earlier attempts. Some refusals come before the request id is looked up. @param {ApiError} error */
const isFinal = ({ status, reason }) =>
  [400, 404, 409].includes(status) && !['', 'COUNTERS_WENT_BACK', 'NOT_HOLDER', 'NOT_HOME', 'REGION_FENCED', 'WRONG_REGION'].includes(reason);

/** The first number of a second's request ids (docs/reference/request-ids.md). @param {number} time In milliseconds. */
const firstNumberAt = (time) => (1n << 63n) | (BigInt(Math.floor(time / 1000)) << 24n);

/** Each write has its own client number. */
const newRequestId = () => ({ client: String(crypto.getRandomValues(new BigUint64Array(1))[0] | 1n), number: String(firstNumberAt(Date.now())) });

/** Whether the result of its write may be gone. @param {{ number: string }} id */
const isTooOld = ({ number }) => BigInt(number) < firstNumberAt(Date.now() - 600_000);

const lateRepeat = () =>
  new ApiError(409, {
    code: 'FAILED_PRECONDITION',
    reason: 'REQUEST_ID_TOO_OLD',
    message: 'the first attempt is more than ten minutes old, so a repeat could execute the write again; read the key, and reload the page to write anew',
    details: { outcome: 'unknown' },
  });

/**
 * Like `useAction`, for an action that sends writes. Repeating a write of unknown outcome repeats its request id and
 * its context, so that it takes effect once. Such a repeat does not call `readContext`.
 * @template {unknown[]} A @template T @param {(send: Send, ...args: A) => Promise<T>} action
 */
export function useWrite(action) {
  const pending = useRef({ request: '', id: { client: '', number: '' }, context: /** @type {unknown} */ (''), unknown: false });
  /** @type {Send} */
  const send = async (path, { context, ...json }, readContext) => {
    const request = JSON.stringify([path, json]);
    const same = pending.current.request === request;
    if (!same || !pending.current.unknown) {
      context ??= await readContext?.();
      const id = same && pending.current.context === context && !isTooOld(pending.current.id) ? pending.current.id : newRequestId();
      pending.current = { request, id, context, unknown: false };
    } else if (isTooOld(pending.current.id)) {
      throw lateRepeat();
    }
    const write = pending.current;
    try {
      const reply = await post(path, { ...json, context: write.context, requestId: write.id });
      write.request = '';
      return reply;
    } catch (cause) {
      const error = asApiError(cause);
      write.unknown = isUnknown(error) || (write.unknown && !isFinal(error));
      if (write.unknown) error.details.outcome = 'unknown';
      // The server remembers a rejection, and would repeat it for the same id.
      else if (error.status < 429) write.request = '';
      throw error;
    }
  };
  return useAction((/** @type {A} */ ...args) => action(send, ...args));
}

/** The names of all regions. */
export function useRegions() {
  const poll = usePoll((signal) => get('/v1/regions', {}, { signal }), [], 30_000);
  return /** @type {{ name: string }[]} */ (poll.data?.regions ?? []).map((it) => it.name);
}

/** A key as an argument, and the flags that it needs. @param {string} key */
export function keyArgument(key) {
  const bytes = unescaped(key);
  const text = textOf(bytes);
  const plain = text !== undefined && !/^-|[=\p{C}]/u.test(text);
  return plain ? { word: text, flags: [] } : { word: hex(bytes), flags: ['--key-encoding', 'hex'] };
}

/** The arguments of `tombolo COMMAND KEY`. @param {string[]} command @param {string} namespace @param {string} key */
export function keyCommand(command, namespace, key) {
  const { word, flags } = keyArgument(key);
  return [...command, ...(word ? [word] : []), ...flags, '-n', namespace];
}

/**
 * The arguments of `tombolo mutate`; undefined for a field that it cannot name.
 * @param {string} namespace @param {string} key @param {string[]} path @param {string} operation @param {string} [context]
 */
export function mutateCommand(namespace, key, path, operation, context) {
  if (path.some((it) => /^$|[/=\p{C}]/u.test(it))) return undefined;
  return [...keyCommand(['mutate'], namespace, key), ...(context ? ['--context-token', context] : []), '--', path.length ? `${path.join('/')}:${operation}` : operation];
}

/** The arguments of `tombolo patch`. @param {string} namespace @param {string} key @param {string} patch @param {string} [context] */
export const patchCommand = (namespace, key, patch, context) => [...keyCommand(['patch'], namespace, key), valueArgument(utf8(patch)), '--context-token', context ?? ''];

/** With a context, it fails if one of its fields has changed. @param {Send} send @param {string} namespace @param {string} key @param {string} mergePatch @param {string} [context] */
export const sendPatch = (send, namespace, key, mergePatch, context) => send(`${keyPath('kv', namespace, key)}:mutate`, { operations: [{ mergePatch }], context });

/** A value as an argument; `@FILE` if it is too long or cannot be typed. @param {Uint8Array} bytes */
export function valueArgument(bytes) {
  const text = bytes.length <= 400 ? textOf(bytes) : undefined;
  return text === undefined || /^(@|-$)/.test(text) || INVISIBLE.test(text) ? '@FILE' : text;
}
