/** The keys and ranges that an attempt of a transaction has read, and the checks that they have not changed. */

import { expectFields } from './arguments.js';
import type { Check } from './commit.js';
import type { Entry } from './entry.js';
import { invalid } from './error.js';
import { RANGE, type ScanOptions } from './options.js';
import { base64, type Bytes, encodeRange, type Range, toBuffer } from './wire.js';

/** Each key of a scan is a check of the commit. */
const SCAN_KEYS_MAX = 1000;

export interface TransactionScanOptions extends Range {
  /** It needs a whole hash tag, such as `{room7}/`. */
  prefix: Bytes;
  /** Changes behind the last of so many keys are no conflict. */
  limit?: number | undefined;
  reverse?: boolean | undefined;
}

export interface Source {
  read(key: Bytes, isGlobal: boolean): Promise<Entry>;
  page(options: ScanOptions, isGlobal: boolean): Promise<{ entries: Entry[]; next: string | undefined }>;
}

interface Scanned {
  options: TransactionScanOptions;
  entries: Entry[];
}

export function isWithin(key: Buffer, { prefix = '', start = '', end = '' }: Range): boolean {
  const [first, from, to] = [toBuffer(prefix, 'prefix'), toBuffer(start, 'start'), toBuffer(end, 'end')];
  return first.equals(key.subarray(0, first.length)) && from.compare(key) <= 0 && (to.length === 0 || key.compare(to) < 0);
}

export class Reads {
  readonly #keys = new Map<string, Entry>();
  readonly #scans = new Map<string, Scanned>();

  /** `snapshot` has reads that were current at one moment. */
  constructor(
    private readonly source: Source,
    private readonly snapshot?: Reads,
  ) {}

  async key(key: Bytes, isGlobal = false): Promise<Entry> {
    const name = base64(key, 'key');
    const known = this.#keys.get(name) ?? (this.snapshot && this.snapshot.#keys.get(name));
    return first(this.#keys, name, known ?? (await this.source.read(key, isGlobal)));
  }

  async range(options: TransactionScanOptions, isGlobal = false): Promise<Entry[]> {
    expectFields(options, 'the argument of `scan`', [...RANGE, 'limit', 'reverse']);
    const name = JSON.stringify([encodeRange(options), options.limit, options.reverse]);
    const known = this.#scans.get(name) ?? (this.snapshot && this.snapshot.#scans.get(name));
    return [...first(this.#scans, name, known ?? (await this.#scan({ ...options }, isGlobal))).entries];
  }

  /** Takes a snapshot. A region that lags would never get one of keys that change often, unless it asks their home. */
  async again(stale: Reads): Promise<void> {
    const keys = [...stale.#keys.values()].map((it) => this.key(it.keyBytes, it.isOutsideHome));
    const scans = [...stale.#scans.values()].map(async ({ options }) =>
      this.range(options, (await this.source.read(options.prefix, false)).isOutsideHome),
    );
    await Promise.all([...keys, ...scans]);
  }

  /** Whether they need no check: they are from the snapshot, or they are one read in the key's home. */
  get areCurrent(): boolean {
    const { snapshot = new Reads(this.source) } = this;
    const isAlone = this.#keys.size + this.#scans.size === 1;
    return (
      [...this.#scans.keys()].every((name) => snapshot.#scans.has(name)) &&
      [...this.#keys].every(([name, entry]) => snapshot.#keys.has(name) || (isAlone && !entry.isOutsideHome))
    );
  }

  get checks(): Check[] {
    const scans = [...this.#scans.values()];
    const entries = [...this.#keys.values(), ...scans.flatMap((it) => it.entries)];
    const distinct = new Map(entries.map((it) => [`${it.keyBytes.toString('hex')} ${it.context}`, it]));
    return [...[...distinct.values()].map(({ keyBytes, context }) => ({ key: keyBytes, context })), ...scans.map(noNewKeys)];
  }

  async #scan(options: TransactionScanOptions, isGlobal: boolean): Promise<Scanned> {
    const [entries, wanted] = [[] as Entry[], Math.min(options.limit ?? Infinity, SCAN_KEYS_MAX + 1)];
    let after: string | undefined;
    do {
      const page = await this.source.page({ ...options, after, limit: wanted - entries.length }, isGlobal);
      entries.push(...page.entries);
      after = page.next;
    } while (after !== undefined && entries.length < wanted);
    if (entries.length > SCAN_KEYS_MAX) {
      throw invalid(`a transaction can scan at most ${SCAN_KEYS_MAX} keys; give a limit`, 'BATCH_TOO_LARGE');
    }
    return { options, entries };
  }
}

/** A concurrent read of the same may have ended first. */
function first<T>(all: Map<string, T>, name: string, found: T): T {
  const known = all.get(name) ?? found;
  all.set(name, known);
  return known;
}

function noNewKeys({ options: { prefix, start, end, limit, reverse }, entries }: Scanned): Check {
  const last = entries.length === limit ? entries.at(-1)?.keyBytes : undefined;
  if (last && reverse) start = last;
  else if (last) end = Buffer.concat([last, Buffer.alloc(1)]);
  return { key: prefix, keysAtMost: entries.length, start, end };
}
