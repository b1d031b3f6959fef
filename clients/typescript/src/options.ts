/** The options of the calls for keys. */

import { expectFields } from './arguments.js';
import type { CallOptions } from './call.js';
import type { Bytes, Range } from './wire.js';

/** See docs/concepts/consistency.md. `maxStaleness` is in milliseconds. */
export type Consistency = 'linearizable' | 'causal' | 'local' | 'global' | { maxStaleness: number };

export interface ReadOptions extends CallOptions {
  /** `linearizable` by default, also in a session. */
  consistency?: Consistency | undefined;
  /** The entries have no values. */
  keysOnly?: boolean | undefined;
}

export interface ScanOptions extends ReadOptions, Range {
  reverse?: boolean | undefined;
  /** The most entries to return. By default, a page has 100, and a scan has all. */
  limit?: number | undefined;
  /** Lists one level: all keys that have the same text between `prefix` and this delimiter become one entry. */
  delimiter?: Bytes | undefined;
  /** The `next` of a page with the same options. */
  after?: string | undefined;
}

export interface ReplicationOptions extends CallOptions {
  /** Waits until this many other regions have the write. */
  ackRegions?: number | undefined;
}

export interface CommitOptions extends ReplicationOptions {
  /** Any text. For ten minutes, equal calls with the same text and the same first key take effect once. */
  idempotencyKey?: string | undefined;
  /** Repeats the write whose error has this `requestId`. If the repeat is refused, the outcome stays `unknown`. */
  requestId?: string | undefined;
}

export interface WriteOptions extends CommitOptions {
  /** The write replaces only the versions that the entry with this context had. It is no condition. */
  context?: string | undefined;
  /** Unless the key has no value, the call fails with `CONDITION_FAILED`, as for the other conditions. */
  ifAbsent?: boolean | undefined;
  ifPresent?: boolean | undefined;
  /** The key has exactly this value. */
  ifEquals?: Bytes | undefined;
  /** The key has not changed since the read that returned this context. */
  ifUnchanged?: string | undefined;
}

export interface ExpiringWriteOptions extends WriteOptions {
  /** The time to live, in milliseconds. */
  ttl?: number | undefined;
}

export interface TouchOptions extends ReplicationOptions {
  /** Accepts that the touch may undo another region's deletion, under the rules `siblings` and `json`. */
  force?: boolean | undefined;
}

export interface CountOptions extends Omit<ReadOptions, 'keysOnly'>, Range {}

export interface DeletePrefixOptions extends CallOptions {
  /** Only counts the keys that would be deleted. */
  dryRun?: boolean | undefined;
}

/** A program may pass one object with these to all its calls. */
const COMMON = ['timeout', 'signal', 'consistency', 'ackRegions'];
export const RANGE = ['prefix', 'start', 'end'];
const COMMIT = [...COMMON, 'idempotencyKey', 'requestId'];
const WRITE = [...COMMIT, 'context', 'ifAbsent', 'ifPresent', 'ifEquals', 'ifUnchanged'];
const BOUNDS = ['atLeast', 'greaterThan', 'atMost', 'lessThan', 'textPrefix'];

const NAMES = {
  read: [...COMMON, 'keysOnly'],
  scan: [...COMMON, ...RANGE, 'keysOnly', 'reverse', 'limit', 'delimiter', 'after'],
  query: [...COMMON, 'equal', ...BOUNDS, 'tag', 'startAfter', 'allowIncomplete', 'keysOnly', 'reverse', 'limit', 'after'],
  count: [...COMMON, ...RANGE],
  deletePrefix: ['timeout', 'signal', 'dryRun'],
  index: COMMON,
  write: [...WRITE, 'ttl'],
  delete: WRITE,
  incr: [...COMMIT, 'by', 'ttl'],
  touch: [...COMMON, 'force'],
  commit: COMMIT,
  transaction: COMMON,
  watch: [...RANGE, 'snapshot', 'after', 'checkpointInterval', 'giveUpAfter', 'signal'],
  mirror: ['prefix', 'saved', 'checkpointInterval', 'signal'],
  createNamespace: [...COMMON, 'rule', 'policy', 'ifAbsent'],
};

export function expectOptions(options: unknown, call: keyof typeof NAMES): void {
  expectFields(options, 'the argument `options`', NAMES[call]);
}
