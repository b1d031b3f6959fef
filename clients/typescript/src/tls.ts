/** HTTPS with a private authority or a client certificate, for which the `fetch` of Node.js has no options. */

import { Agent, request } from 'node:https';
import { createSecureContext, type SecureContextOptions } from 'node:tls';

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

export function fetchWith({ serverName, ...tls }: TlsOptions): Fetch {
  if (!tls.cert !== !tls.key) throw invalid('`tls.cert` and `tls.key` need each other');
  for (const name of ['ca', 'cert', 'key'] as const) {
    const pem: unknown = tls[name];
    if (typeof pem === 'string' && !pem.includes('-----BEGIN')) {
      throw invalid(`\`tls.${name}\` must be the contents of a PEM file, not its name`);
    }
  }
  const agent = new Agent({ secureContext: createSecureContext(tls), keepAlive: true, timeout: IDLE_MS });
  return (url, { method, headers, body, signal }) =>
    new Promise((resolve, reject) => {
      const sent = request(url, { agent, servername: serverName, method, headers, signal }, (response) => {
        resolve({ status: response.statusCode ?? 0, body: response });
      });
      sent.on('error', (error) => {
        // What has happened to this connection may have happened to the idle ones, too.
        for (const socket of Object.values(agent.freeSockets).flat()) socket?.destroy();
        reject(error);
      });
      sent.end(body ?? undefined);
    });
}
