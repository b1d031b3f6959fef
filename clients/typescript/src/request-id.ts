/** Request ids, as the text `CLIENT-NUMBER`. A region applies all writes with one id once. */

import { createHash, randomBytes } from 'node:crypto';

import { amended, invalid, refused, type TomboloError } from './error.js';
import { type Bytes, toBuffer } from './wire.js';

/** A node of release 0.6 keeps the results of this many requests of one client. */
const REQUESTS_PER_CLIENT = 16_384n;

/** HTTP takes a smaller number than 2^52 in `Idempotency-Key` for a text. */
const firstClient = (randomBytes(8).readBigUInt64BE() >> 1n) | (1n << 52n);
let count = 0n;
let lastNumber = 0n;

/** A generated number has the highest bit, the second of its generation, and a counter in the lowest bits. */
const FIRST_GENERATED = 1n << 63n;
const COUNTER_BITS = 24n;
const REPEATABLE_SECONDS = 600n;
/** The beginning of 2026. A number with an earlier time is one that a program has chosen at random. */
const FIRST_SECOND = 1_767_225_600n;

function unixSeconds(): bigint {
  return BigInt(Math.floor(Date.now() / 1000));
}

/** The client number changes, so that newer writes never displace the result of one that is still repeated. */
export function newRequestId(): string {
  const firstOfSecond = FIRST_GENERATED | (unixSeconds() << COUNTER_BITS);
  lastNumber = lastNumber < firstOfSecond ? firstOfSecond : lastNumber + 1n;
  return `${firstClient + count++ / REQUESTS_PER_CLIENT}-${lastNumber}`;
}

/** The error for a repeat whose id was generated so long ago that its result may be gone. */
export function lateRepeat(id: string): TomboloError | undefined {
  const generatedAt = (BigInt(encodeRequestId(id).number) - FIRST_GENERATED) >> COUNTER_BITS;
  if (generatedAt < FIRST_SECOND || unixSeconds() <= generatedAt + REPEATABLE_SECONDS) return undefined;
  const message =
    'the request id is more than ten minutes old, so a repeat could execute the write again; read the key instead, ' +
    'and give writes that are repeated so late an idempotency key, which lasts a day';
  return amended(refused('REQUEST_ID_TOO_OLD', message), { details: { retry: 'never' } });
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

export function encodeRequestId(id: string): { client: string; number: string } {
  const [, client, number] = /^(\d+)-(\d+)$/.exec(id) ?? [];
  if (!client || !number) throw invalid('`requestId` must come from an error; use `idempotencyKey` for any other text');
  return { client, number };
}
