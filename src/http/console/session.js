// The node that serves the console, and what the caller may do there.
import { get, prefix, usePoll } from './api.js';
import { Store } from './store.js';

/**
 * @typedef {object} Session
 * @property {string} clusterId
 * @property {string} region The region of the serving node.
 * @property {string} node Its name, such as `us-1`.
 * @property {string} endpoint Its address for clients.
 * @property {string} version
 * @property {boolean} upgraded The version has changed since the console was loaded.
 * @property {{ node: string, address: string }[]} others The HTTP addresses of the region's other nodes; none behind a proxy.
 * @property {string} subject The caller; empty without access control.
 * @property {{ observe: boolean, operate: boolean, admin: boolean }} may
 */

/** Set before a page is rendered. */
export const session = new Store(/** @type {Session} */ ({}));

/** @param {string} verb @param {AbortSignal} signal @param {import('./router.js').Query} [keys] */
const check = (verb, signal, keys) => get('/v1/access', { verb: `VERB_${verb.toUpperCase()}`, ...keys }, { signal });

/** @param {AbortSignal} signal @returns {Promise<Session>} */
export async function loadSession(signal) {
  const cluster = await get('/v1/cluster', {}, { signal });
  /** @type {import('./types.js').Node[]} */
  const nodes = cluster.nodes ?? [];
  const node = nodes.find((it) => it.nodeId === cluster.nodeId);
  const direct = !prefix && node?.httpAddress.endsWith(`:${location.port || (location.protocol === 'https:' ? 443 : 80)}`);
  const open = { allowed: true, subject: '' };
  const [observe, operate, admin] = await Promise.all(
    ['observe', 'operate', 'admin'].map((verb) => (node?.accessControl ? check(verb, signal) : open)),
  );
  return {
    clusterId: cluster.clusterId,
    region: cluster.region,
    node: `${cluster.region}-${cluster.nodeId}`,
    endpoint: node?.clientAddress ?? '',
    version: cluster.version,
    upgraded: session.value.upgraded || cluster.version !== (session.value.version ?? cluster.version),
    others: nodes
      .filter((it) => direct && it !== node && it.httpAddress)
      .map((it) => ({ node: `${cluster.region}-${it.nodeId}`, address: it.httpAddress })),
    subject: observe.subject,
    may: { observe: !!observe.allowed, operate: !!operate.allowed, admin: !!admin.allowed },
  };
}

/**
 * Whether the caller may read or write a key, or with the empty key the whole namespace. Undefined until it is known.
 * @param {'read' | 'write'} verb @param {string} namespace @param {{ key?: string, keyBase64?: string }} [key]
 * @returns {boolean | undefined}
 */
export function useAllowed(verb, namespace, { key, keyBase64 } = {}) {
  const { admin } = session.use().may;
  const keys = { namespace, key, keyBase64 };
  const poll = usePoll(admin || !namespace ? null : (signal) => check(verb, signal, keys), [verb, keys], 30_000);
  return admin || (poll.data ? !!poll.data.allowed : poll.error && false);
}

/** @param {boolean} local @param {AbortSignal} signal */
async function listNamespaces(local, signal) {
  /** @type {import('./types.js').Namespace[]} */
  const namespaces = [];
  let pageToken = '';
  do {
    const page = await get('/v1/namespaces', { pageSize: 1000, pageToken, local, timeout: '2s' }, { signal });
    namespaces.push(...page.namespaces);
    pageToken = page.nextPageToken;
  } while (pageToken);
  return Object.assign(namespaces, { local });
}

/** The namespaces that the caller may see. Without a quorum, they are the node's `local` ones. */
export const useNamespaces = () =>
  usePoll((signal) => listNamespaces(false, signal).catch((error) => (error.status > 500 ? listNamespaces(true, signal) : Promise.reject(error))), [], 5000);
