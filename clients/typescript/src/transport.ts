/** A `fetch` with what that of Node.js lacks: a private authority, a client certificate, and a choice among addresses. */

import { lookup as lookUp } from 'node:dns';
import http from 'node:http';
import https from 'node:https';
import type { LookupFunction } from 'node:net';
import { createSecureContext, type SecureContextOptions } from 'node:tls';

import { expectFields } from './arguments.js';
import { invalid } from './error.js';

/** The contents of PEM files: `ca` of the authority, and `cert` and `key` of a user. */
export interface TlsOptions extends Pick<SecureContextOptions, 'ca' | 'cert' | 'key' | 'passphrase'> {
  /** The name that the certificates of the nodes must have; by default, the host of the endpoint. */
  serverName?: string | undefined;
}

/** The part of `fetch` that the client needs. */
export type Fetch = (
  url: string,
  init: {
    method: string;
    headers: Record<string, string>;
    body: string | null;
    redirect: 'manual';
    signal: AbortSignal;
  },
) => Promise<{ status: number; body: AsyncIterable<Uint8Array> | null }>;

/** An idle connection is closed after this time, as by `fetch`. */
const IDLE_MS = 4000;
const FAILED_ADDRESSES_MAX = 64;
/** Node.js takes these, too. */
const FURTHER_TLS_OPTIONS = ['ciphers', 'crl', 'ecdhCurve', 'maxVersion', 'minVersion', 'pfx', 'secureOptions', 'sigalgs'];

/** A frozen node accepts connections. So of the addresses of a name, those that have `failed` last are tried last. */
export function fetchWith({ serverName, ...tls }: TlsOptions, failed: string[] = []): Fetch {
  expectFields(tls, '`tls`', ['serverName', 'ca', 'cert', 'key', 'passphrase', ...FURTHER_TLS_OPTIONS]);
  if (!tls.cert !== !tls.key) throw invalid('`tls.cert` and `tls.key` need each other');
  for (const name of ['ca', 'cert', 'key'] as const) {
    const pem: unknown = tls[name];
    if (typeof pem === 'string' && !pem.includes('-----BEGIN')) {
      throw invalid(`\`tls.${name}\` must be the contents of a PEM file, not its name`);
    }
  }
  const lookup: LookupFunction = (host, options, callback) => {
    lookUp(host, { ...options, all: true }, (error, found) => {
      const all = error ? [] : found.sort((a, b) => failed.indexOf(a.address) - failed.indexOf(b.address));
      callback(error, options.all ? all : (all[0]?.address ?? ''), all[0]?.family);
    });
  };
  const pool = { keepAlive: true, timeout: IDLE_MS, lookup };
  const [plain, secure] = [new http.Agent(pool), new https.Agent({ ...pool, secureContext: createSecureContext(tls) })];
  return (url, { method, headers, body, signal }) =>
    new Promise((resolve, reject) => {
      const [{ request }, agent] = url.startsWith('https:') ? [https, secure] : [http, plain];
      const sent = request(url, { agent, servername: serverName, method, headers, signal }, (response) => {
        resolve({ status: response.statusCode ?? 0, body: response });
      });
      // A closed socket no longer knows it.
      let address: string | undefined;
      sent.on('socket', (socket) => {
        address = socket.remoteAddress;
        if (socket.connecting) socket.once('connect', () => (address = socket.remoteAddress));
      });
      sent.on('error', (error) => {
        if (address) failed = [...failed.filter((it) => it !== address), address].slice(-FAILED_ADDRESSES_MAX);
        // What has happened to this connection may have happened to the idle ones, too.
        for (const socket of Object.values(agent.freeSockets).flat()) socket?.destroy();
        reject(error);
      });
      sent.end(body ?? undefined);
    });
}
