/** Secondary indexes: their definitions, and the arguments of queries. */

import { expectFields, kindOf, list } from './arguments.js';
import { invalid } from './error.js';
import type { ScanOptions } from './options.js';
import { base64, type Bytes, optional, toBuffer } from './wire.js';

/** The value of an indexed field. `{ number: '0.1000000000000000000001' }` is a number of JSON with any digits. */
export type IndexValue = string | number | bigint | boolean | null | { number: string };

export interface QueryOptions extends Omit<ScanOptions, 'prefix' | 'start' | 'end' | 'delimiter'> {
  /** The values of the index's first fields. */
  equal?: readonly IndexValue[] | undefined;
  /** A bound for the next field, as are the other three. It matches only values of its own type; `null` is no bound. */
  atLeast?: IndexValue | undefined;
  greaterThan?: IndexValue | undefined;
  atMost?: IndexValue | undefined;
  lessThan?: IndexValue | undefined;
  /** Instead of bounds: the next field is a string with this prefix. */
  textPrefix?: string | undefined;
  /** For an index with `perTag`: the keys up to the end of their hash tag, such as `order/{ada}`. */
  tag?: Bytes | undefined;
  /** A position in the index: a value for each of its fields, and a key. */
  startAfter?: { values: readonly IndexValue[]; key: Bytes } | undefined;
  /** Returns the keys that the index has, instead of failing if it lacks some. The result then is `incomplete`. */
  allowIncomplete?: boolean | undefined;
}

/** The definition of a secondary index, in the JSON of the HTTP API. */
export interface Index {
  /** `path` is a JSON pointer, such as `/address/city`. With `each`, each scalar of an array counts. */
  fields: readonly { path: string; descending?: boolean; each?: boolean }[];
  /** Only keys with this prefix. */
  prefix?: string;
  prefixBase64?: string;
  /** Sorts the keys of each hash tag by themselves, so that a query asks one shard. */
  perTag?: boolean;
}

/** How far one region has built an index. The numbers of keys and bytes are estimates. */
export interface IndexStatus {
  name: string;
  index: Index;
  ready: boolean;
  builtShards: number;
  shards: number;
  passedKeys: number;
  keys: number;
  bytes: number;
  leftOut: LeftOutKeys[];
  /** Whether `leftOut` covers all shards, which needs release level 6. */
  leftOutCounted: boolean;
}

/** Keys that are not in an index. With `atLeast`, a shard has stopped counting them. */
export interface LeftOutKeys {
  cause: 'no_tag' | 'not_json' | 'missing' | 'object' | 'array' | 'no_elements' | 'too_large';
  field?: string;
  keys: number;
  atLeast: boolean;
}

function text(value: string, name: string): string {
  if (typeof value !== 'string') throw invalid(`\`${name}\` must be a string, not ${kindOf(value)}`);
  return toBuffer(value, name).toString();
}

function encodeValue(value: IndexValue, name: string): object {
  if (value === null) return { null: true };
  if (typeof value === 'boolean') return { boolean: value };
  if (typeof value === 'string') return { text: text(value, name) };
  if (typeof value === 'number' && !Number.isFinite(value)) throw invalid(`JSON cannot hold the ${value} in \`${name}\``);
  if (typeof value === 'number' || typeof value === 'bigint') return { number: String(value) };
  if (kindOf(value) === 'object' && typeof value.number === 'string') return { number: value.number };
  throw invalid(`\`${name}\` takes a string, a number, a bigint, a boolean, null or { number: text }, not ${kindOf(value)}`);
}

function encodeValues(values: readonly IndexValue[], name: string): object[] {
  return Array.from(list(values, name), (it) => encodeValue(it, name));
}

/** The fields of a request that a scan does not have. */
export function encodeQuery(index: string, options: QueryOptions): object {
  const { equal = [], textPrefix, tag, startAfter, allowIncomplete } = options;
  const bounds = ([['atLeast', 'greaterThan'], ['atMost', 'lessThan']] as const).flatMap((names) => {
    const given = names.filter((name) => (options[name] ?? null) !== null);
    if (given.length > 1) throw invalid(`\`${names[0]}\` cannot be combined with \`${names[1]}\``);
    return given.map((name) => [name, encodeValue(options[name] ?? null, name)] as const);
  });
  if (startAfter !== undefined) expectFields(startAfter, '`startAfter`', ['values', 'key']);
  return {
    index: text(index, 'index'),
    equal: encodeValues(equal, 'equal'),
    ...Object.fromEntries(bounds),
    textPrefix: optional(textPrefix, text, 'textPrefix'),
    tagBase64: optional(tag, base64, 'tag'),
    after: startAfter && { values: encodeValues(startAfter.values, 'values'), keyBase64: base64(startAfter.key, 'key') },
    allowIncomplete,
  };
}

/** The request that sets or removes one index. */
export function encodeIndexChange(name: string, change: { index: Index } | 'drop'): object {
  // In a mask, a comma or a capital letter would name another setting or another index.
  if (typeof name !== 'string' || !/^[a-z\d_-]+$/.test(name)) {
    throw invalid(`\`${name}\` is not the name of an index, which has only a-z, 0-9, - and _`, 'POLICY_INVALID');
  }
  const updateMask = `policy.indexes.${name}`;
  if (change === 'drop') return { updateMask, dropIndexes: true };
  expectFields(change.index, 'the argument `index`', ['fields', 'prefix', 'prefixBase64', 'perTag']);
  return { updateMask, namespace: { policy: { indexes: { byName: { [name]: change.index } } } } };
}
