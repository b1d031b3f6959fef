/** The JSON of the server's replies, as far as the client reads it, and the encoding of arguments. */

import { isUint8Array } from 'node:util/types';

import { invalid } from './error.js';

/** A key or a value. A string stands for its UTF-8. */
export type Bytes = string | Uint8Array;

export interface Keyed {
  key?: string;
  keyBase64?: string;
}

export interface Dot {
  region: number;
  incarnation: number;
  seq: string;
}

export interface Value {
  data?: string;
  dataBase64?: string;
  counter?: string;
  flag?: boolean;
  set?: { elements?: string[]; elementsBase64?: string[] };
  map?: { fields: { name: string; value: Value }[] };
  saturated?: boolean;
}

export interface Version {
  dot: Dot;
  value?: Value;
  originRegion: string;
  writeTime: string;
  expireTime?: string;
}

export interface KeyResult extends Keyed {
  versions: Version[];
  context: string;
  partial?: boolean;
  isPrefix?: boolean;
  outsideHome?: boolean;
  merged?: { value?: Value; deleted: boolean };
}

export interface ScanResponse {
  results: KeyResult[];
  pageToken: string;
  incomplete?: boolean;
  count?: string;
}

export interface DeletePrefixResponse {
  deleted: number;
  kept: number;
  pageToken: string;
  nextKey?: string;
  nextKeyBase64?: string;
}

export interface CommitResponse {
  committed: boolean;
  failedChecks: { check: number; versions: Version[]; context: string }[];
  results: { context: string; conflict: boolean; dot?: Dot; sum?: string }[];
  turn?: string;
  keepWaiting?: boolean;
  waitedMs?: number;
}

export interface Namespace {
  id: number;
  rule: string;
  policyVersion?: string;
  policy?: {
    regions?: { all: boolean; names: string[] };
    writes?: { homes: { region: string; prefix?: string; prefixBase64?: string }[]; elsewhere: string };
  };
}

export interface Element {
  fieldPath: string[];
  kind: string;
  member?: string;
  memberBase64?: string;
  shareRegion: string;
  shareTotal: string;
}

export interface WatchEvent {
  shard: number;
  change?: Keyed & { dot: Dot; version?: Version; current: boolean; element?: Element };
  snapshotEntry?: Keyed & { versions: Version[]; element?: Element };
  snapshotDone?: { shardsLeft: number };
  reset?: { reason: string };
  checkpoint?: { shardsWaiting: number };
}

export function toBuffer(bytes: Bytes, name: string): Buffer {
  if (isUint8Array(bytes)) return Buffer.from(bytes);
  if (typeof bytes !== 'string') throw invalid(`\`${name}\` must be a string or a Uint8Array, not ${typeof bytes}`);
  // Different strings would become the same bytes.
  if (!bytes.isWellFormed()) throw invalid(`\`${name}\` has half of a surrogate pair, which UTF-8 cannot encode`);
  return Buffer.from(bytes);
}

export function base64(bytes: Bytes, name: string): string {
  return toBuffer(bytes, name).toString('base64url');
}

/** The bytes of a field, which has one name for text and another for base64. */
export function decode(text: string | undefined, encoded: string | undefined): Buffer {
  return encoded === undefined ? Buffer.from(text ?? '') : Buffer.from(encoded, 'base64');
}

/** A token of the server in the form that fits into a URL or a cookie. */
export function urlSafe(token: string): string {
  return token.replaceAll('+', '-').replaceAll('/', '_').replaceAll('=', '');
}

export function duration(milliseconds: number, name: string): string {
  if (!Number.isFinite(milliseconds) || milliseconds <= 0) {
    throw invalid(`\`${name}\` must be a positive number of milliseconds, not ${milliseconds}`);
  }
  return `${Math.ceil(milliseconds)}ms`;
}

export function optional<T, R>(
  value: T | undefined,
  encode: (value: T, name: string) => R,
  name: string,
): R | undefined {
  return value === undefined ? undefined : encode(value, name);
}

export function dotText({ region, incarnation, seq }: Dot): string {
  return `${region}.${incarnation}:${seq}`;
}

/** A range of keys. All given limits apply. */
export interface Range {
  prefix?: Bytes | undefined;
  /** The first key. */
  start?: Bytes | undefined;
  /** The first key after the range. */
  end?: Bytes | undefined;
}

export function encodeRange({ prefix, start, end }: Range): Record<string, string | undefined> {
  return {
    prefixBase64: optional(prefix, base64, 'prefix'),
    startKeyBase64: optional(start, base64, 'start'),
    endKeyBase64: optional(end, base64, 'end'),
  };
}
