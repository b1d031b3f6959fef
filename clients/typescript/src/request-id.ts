/** Request ids, as the text `CLIENT-NUMBER`. A region applies all writes with one id once. */

import { createHash, randomBytes } from 'node:crypto';

import { invalid } from './error.js';
import { type Bytes, toBuffer } from './wire.js';

/** A node of release 0.6 keeps the results of this many requests of one client. */
const REQUESTS_PER_CLIENT = 16_384n;

/** HTTP takes a smaller number than 2^52 in `Idempotency-Key` for a text. */
const firstClient = (randomBytes(8).readBigUInt64BE() >> 1n) | (1n << 52n);
let count = 0n;

/** The client number changes, so that newer writes never displace the result of one that is still repeated. */
export function newRequestId(): string {
  const index = count++;
  return `${firstClient + index / REQUESTS_PER_CLIENT}-${(index % REQUESTS_PER_CLIENT) + 1n}`;
}

/** The id for an idempotency key. All client libraries compute the same. */
export function requestIdOf(namespace: string, key: Bytes, text: string): string {
  if (!text) throw invalid('`idempotencyKey` is empty');
  const hash = createHash('sha256');
  for (const part of [Buffer.from(namespace), toBuffer(key, 'key')]) {
    const length = Buffer.alloc(4);
    length.writeUInt32BE(part.length);
    hash.update(length).update(part);
  }
  const digest = hash.update(toBuffer(text, 'idempotencyKey')).digest();
  return `${digest.readBigUInt64BE(0) || 1n}-${digest.readBigUInt64BE(8) >> 1n}`;
}

export function encodeRequestId(id: string): object {
  const [, client, number] = /^(\d+)-(\d+)$/.exec(id) ?? [];
  if (!client) throw invalid('`requestId` must come from an error; use `idempotencyKey` for any other text');
  return { client, number };
}
