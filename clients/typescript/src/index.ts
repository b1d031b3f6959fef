/** The client for Tombolo. docs/develop/typescript.md is its guide. */

export type { Data } from './arguments.js';
export type { CallOptions } from './call.js';
export { Client, connect, type CreateOptions, type Rule } from './client.js';
export type { Check, Commit, CommitResult, Operation, Write, WriteResult } from './commit.js';
export { Entry, Value, Version } from './entry.js';
export { type Outcome, TomboloError } from './error.js';
export { Mirror, type MirrorEvents, type MirrorOptions } from './mirror.js';
export { type Deletion, type Hits, Namespace, type Page, type QueryPage } from './namespace.js';
export type { ConnectOptions, RegionOptions, RegionsOptions } from './nodes.js';
export type {
  CommitOptions,
  Consistency,
  CountOptions,
  DeletePrefixOptions,
  ExpiringWriteOptions,
  ReadOptions,
  ReplicationOptions,
  ScanOptions,
  TouchOptions,
  WriteOptions,
} from './options.js';
export type { NamespacePolicy } from './policy.js';
export type { Index, IndexStatus, IndexValue, LeftOutKeys, QueryOptions } from './query.js';
export { Session } from './session.js';
export { Transaction } from './transaction.js';
export type { TransactionScanOptions } from './transaction-reads.js';
export type { Fetch, TlsOptions } from './transport.js';
export type { Element, WatchEvent, WatchOptions } from './watch.js';
export type { Bytes, Range } from './wire.js';
