/** The client for Tombolo. docs/develop/typescript.md is its guide. */

export type { CallOptions } from './call.js';
export { Client, connect, type CreateOptions, type Rule } from './client.js';
export type { Check, Commit, CommitResult, Operation, Write, WriteResult } from './commit.js';
export { Entry, Value, Version } from './entry.js';
export { type Outcome, TomboloError } from './error.js';
export { Mirror, type MirrorEvents, type MirrorOptions } from './mirror.js';
export type {
  CommitOptions,
  Consistency,
  ExpiringWriteOptions,
  Page,
  ReadOptions,
  ReplicationOptions,
  ScanOptions,
  TouchOptions,
  WriteOptions,
} from './namespace.js';
export { Namespace } from './namespace.js';
export type { ConnectOptions } from './nodes.js';
export { Session } from './session.js';
export type { Fetch, TlsOptions } from './tls.js';
export { Transaction } from './transaction.js';
export type { Element, WatchEvent, WatchOptions } from './watch.js';
export type { Bytes, Range } from './wire.js';
