/** The calls for the keys of one namespace. Writes are commits and reads are batches, so keys travel in the body. */

import { type Data, list } from './arguments.js';
import { type Call, type Caller, type CallOptions, TIMEOUT_MAX_MS } from './call.js';
import type { Check, Commit, CommitResult, Operation, Write, WriteResult } from './commit.js';
import { decodeCommit, encodeCommit } from './commit.js';
import { Entry } from './entry.js';
import { amended, hasReason, invalid, refused, TomboloError } from './error.js';
import { isTransient } from './failure.js';
import { Mirror, type MirrorOptions } from './mirror.js';
import type { Query } from './nodes.js';
import type { CommitOptions, Consistency, ExpiringWriteOptions, ReadOptions, ReplicationOptions } from './options.js';
import type { CountOptions, DeletePrefixOptions } from './options.js';
import { expectOptions, type ScanOptions, type TouchOptions, type WriteOptions } from './options.js';
import { encodeIndexChange, encodeQuery, type Index, type IndexStatus, type LeftOutKeys, type QueryOptions } from './query.js';
import { encodeRequestId, newRequestId, requestIdOf } from './request-id.js';
import type { Session } from './session.js';
import { type Attempt, type Store, transact, type Transaction } from './transaction.js';
import type { Purpose } from './trip.js';
import { type Batch, batches, watch, type WatchEvent, type WatchOptions } from './watch.js';
import * as wire from './wire.js';
import { base64, type Bytes, duration, optional } from './wire.js';

export interface Page {
  /** Fewer than `limit` at the end, or if they have about 4 MiB. */
  entries: Entry[];
  /** Text for a link to the next page. Absent at the end. */
  next: string | undefined;
}

export interface QueryPage extends Page {
  /** Whether keys may be missing, which needs `allowIncomplete`. */
  incomplete: boolean;
}

/** Iterates over the entries of a query. */
export interface Hits extends AsyncGenerator<Entry, void> {
  /** Whether keys may be missing so far, which needs `allowIncomplete`. Read it after the loop. */
  readonly incomplete: boolean;
}

/** The numbers of keys that `deletePrefix` has found. */
export interface Deletion {
  deleted: number;
  /** These still have a value, because it was written after the deletion had begun. */
  kept: number;
}

type Paging = Pick<ScanOptions, 'after' | 'limit' | 'reverse' | 'keysOnly'>;

const SCAN_PAGE_KEYS = 1000;
const COUNT_PAGE_KEYS = 100_000;

function encodePaging({ after, limit = 100, reverse, keysOnly }: Paging): Query {
  if (!Number.isSafeInteger(limit) || limit < 1) throw invalid(`\`limit\` must be a positive integer, not ${limit}`);
  return { pageToken: after, reverse, keysOnly, limit };
}

async function* allPages(options: Paging, call: 'scan' | 'query', read: (part: Paging) => Promise<Page>): AsyncGenerator<Entry, void> {
  expectOptions(options, call);
  let { after, limit = Infinity } = options;
  do {
    const { entries, next } = await read({ after, limit: Math.min(limit, SCAN_PAGE_KEYS) });
    yield* entries;
    [after, limit] = [next, limit - entries.length];
  } while (after !== undefined && limit > 0);
}

function encodeConsistency(level: Consistency = 'linearizable'): string {
  return typeof level === 'string' ? level : `stale:${duration(level.maxStaleness, 'maxStaleness')}`;
}

function conditionsOf(key: Bytes, { ifAbsent, ifPresent, ifEquals, ifUnchanged }: WriteOptions): Check[] {
  const checks: Check[] = [];
  if (ifAbsent) checks.push({ key, absent: true });
  if (ifPresent) checks.push({ key, present: true });
  if (ifEquals !== undefined) checks.push({ key, equals: ifEquals });
  if (ifUnchanged !== undefined) checks.push({ key, context: ifUnchanged });
  return checks;
}

export class Namespace {
  readonly name: string;
  readonly session: Session | undefined;
  readonly #caller: Caller;

  /** @internal */
  constructor(caller: Caller, name: string, session?: Session) {
    // The name is part of paths. The node has the exact rule.
    if (typeof name !== 'string' || !/^[\w-]+$/.test(name)) {
      throw invalid(
        `\`${name}\` is not the name of a namespace, which has only a-z, 0-9, - and _`,
        'NAMESPACE_INVALID',
      );
    }
    this.#caller = caller;
    this.name = name;
    this.session = session;
  }

  /** The same namespace, with all reads and writes in this session. */
  withSession(session: Session): Namespace {
    if (typeof session === 'string') throw invalid('`withSession` takes a Session; use `Session.from(token)`');
    return new Namespace(this.#caller, this.name, session);
  }

  /** Returns `undefined` if the key is absent. */
  async get(key: Bytes, options: ReadOptions = {}): Promise<Entry | undefined> {
    return (await this.getMany([key], options))[0];
  }

  /** Gets up to 128 keys. The results are in the order of `keys`. */
  async getMany(keys: readonly Bytes[], options: ReadOptions = {}): Promise<(Entry | undefined)[]> {
    expectOptions(options, 'read');
    if (list(keys, 'keys').length === 0) return [];
    return (await this.#batchGet(keys, options)).map((it) => new Entry(it)).map((it) => (it.exists ? it : undefined));
  }

  /** Like `get`, but an absent key has an entry, too, with the context of its absence. */
  async read(key: Bytes, options: ReadOptions = {}): Promise<Entry> {
    expectOptions(options, 'read');
    const [result] = (await this.#batchGet([key], options)) as [wire.KeyResult];
    return new Entry(result);
  }

  /** An object or an array is stored as JSON. */
  async put(key: Bytes, value: Data, options: ExpiringWriteOptions = {}): Promise<WriteResult> {
    expectOptions(options, 'write');
    return this.#write({ key, put: value, ttl: options.ttl }, options);
  }

  /** Also succeeds if the key is absent. */
  async delete(key: Bytes, options: WriteOptions = {}): Promise<WriteResult> {
    expectOptions(options, 'delete');
    return this.#write({ key, delete: true }, options);
  }

  /** Changes some fields of a document, with a JSON merge patch: `null` removes a field. */
  async patch(key: Bytes, patch: object, options: ExpiringWriteOptions = {}): Promise<WriteResult> {
    return this.mutate(key, [{ patch }], options);
  }

  /** Applies operations to a typed value, atomically. `ttl` is for those that have none, and that remove nothing. */
  async mutate(
    key: Bytes,
    operations: readonly Operation[],
    options: WriteOptions | ExpiringWriteOptions = {},
  ): Promise<WriteResult> {
    expectOptions(options, 'write');
    const ttl = 'ttl' in options ? options.ttl : undefined;
    const withTtl = (it: Operation): Operation => ('delete' in it || 'removeElements' in it ? it : { ...it, ttl: it.ttl ?? ttl });
    return this.#write({ key, mutate: list(operations, 'operations').map(withTtl) }, options);
  }

  /** Adds `by`, or 1, to a counter, and returns its sum. The counter keeps the deadline of its first `ttl`. */
  async incr(
    key: Bytes,
    options: CommitOptions & { by?: number | bigint; ttl?: number | undefined } = {},
  ): Promise<bigint> {
    expectOptions(options, 'incr');
    const rest = this.#caller.budget(options);
    const { sum } = await this.#write({ key, mutate: [{ add: options.by ?? 1, ttl: options.ttl }] }, options);
    try {
      return sum ?? (await this.get(key, rest()))?.counter ?? 0n;
    } catch (cause) {
      const message = `the addition is committed, but its sum could not be read: ${String(cause)}`;
      const fields = { message, outcome: 'committed', cause } as const;
      throw cause instanceof TomboloError
        ? amended(cause, fields)
        : new TomboloError({ code: 'CANCELLED', reason: '', ...fields });
    }
  }

  /** Lets a value or a counter expire `ttl` milliseconds from now. False if the key has no value, or several. */
  async touch(key: Bytes, ttl: number, options: TouchOptions = {}): Promise<boolean> {
    expectOptions(options, 'touch');
    const { force, ackRegions } = options;
    const body = { keyBase64: base64(key, 'key'), ttl: duration(ttl, 'ttl'), force, ackRegions };
    return (await this.#call<{ touched: boolean }>(':touch', { body, write: {}, purpose: { key, write: 'plain' } }, options)).touched;
  }

  /** Applies all writes atomically, if all checks hold. A failed check is no error. */
  async commit(commit: Commit, options: CommitOptions = {}): Promise<CommitResult> {
    expectOptions(options, 'commit');
    return decodeCommit(commit, await this.#commit(commit, options));
  }

  /**
   * Runs `body`, and commits its writes if no key that it has read has changed. Otherwise it runs `body` again, so
   * that must have no other effects. If `body` throws, nothing is written. The timeout is for all attempts.
   */
  async transaction<T>(
    body: (transaction: Transaction) => T | Promise<T>,
    options: ReplicationOptions = {},
  ): Promise<T> {
    const { idempotencyKey, requestId } = options as CommitOptions;
    if (idempotencyKey !== undefined || requestId !== undefined) {
      throw invalid('a transaction takes neither `idempotencyKey` nor `requestId`; let it recognize its own result');
    }
    expectOptions(options, 'transaction');
    const rest = this.#caller.budget(options);
    const level = (isGlobal: boolean): 'global' | undefined =>
      isGlobal || (options as ReadOptions).consistency === 'global' ? 'global' : undefined;
    const store: Store = {
      read: async (key, isGlobal) => {
        const [result] = (await this.#batchGet([key], { ...rest(), consistency: level(isGlobal) })) as [wire.KeyResult];
        if (result.versions.some(({ value }) => (value?.data ?? value?.dataBase64) === undefined)) {
          throw refused('TYPE_MISMATCH', 'a transaction can mutate a typed value, but not read it');
        }
        return new Entry(result);
      },
      page: (range, isGlobal) => this.page({ ...range, ...rest(), consistency: level(isGlobal) }),
      commit: (commit, attempt) =>
        this.#commit(commit, { ...rest(), ackRegions: commit.writes?.length ? options.ackRegions : 0 }, attempt),
    };
    return transact(store, body, rest);
  }

  /** One page of a range, in byte order. */
  async page(options: ScanOptions = {}): Promise<Page> {
    expectOptions(options, 'scan');
    const { prefix = '', delimiter } = options;
    const rest = this.#caller.budget(options);
    const query = {
      ...wire.encodeRange(options),
      delimiterBase64: optional(delimiter, base64, 'delimiter'),
      consistency: encodeConsistency(options.consistency),
      ...encodePaging(options),
    };
    const reply = await this.#call<wire.ScanResponse>('', { query, purpose: this.#toRead(prefix, options) }, options);
    const entries = (await this.#complete(reply.results, options, rest)).map((it) => new Entry(it));
    return {
      entries: entries.filter((it) => it.exists || it.isPrefix),
      next: wire.urlSafe(reply.pageToken) || undefined,
    };
  }

  /** All entries of a range. It reads page by page, and the timeout is for each page. */
  scan(options: ScanOptions = {}): AsyncGenerator<Entry, void> {
    return allPages(options, 'scan', (part) => this.page({ ...options, ...part }));
  }

  /** The number of keys in a range. It counts page by page, and the timeout is for each page. */
  async count(options: CountOptions = {}): Promise<number> {
    expectOptions(options, 'count');
    const query = { ...wire.encodeRange(options), consistency: encodeConsistency(options.consistency), countOnly: true, limit: COUNT_PAGE_KEYS };
    const purpose = this.#toRead(options.prefix ?? '', options);
    let total = 0;
    let pageToken: string | undefined;
    do {
      const reply = await this.#call<wire.ScanResponse>('', { query: { ...query, pageToken }, purpose }, options);
      total += Number(reply.count);
      pageToken = wire.urlSafe(reply.pageToken);
    } while (pageToken);
    return total;
  }

  /**
   * Deletes the values that the keys with a prefix have at its start, so concurrent writes survive. It is not atomic, and
   * can be repeated after an error. The timeout is for each step.
   */
  async deletePrefix(prefix: Bytes, options: DeletePrefixOptions = {}): Promise<Deletion> {
    expectOptions(options, 'deletePrefix');
    const body = { prefixBase64: base64(prefix, 'prefix'), dryRun: options.dryRun, clientNumber: encodeRequestId(newRequestId()).client };
    if (!body.prefixBase64) throw invalid('the prefix is empty, which would delete all keys');
    const total = { deleted: 0, kept: 0 };
    let step: Omit<Call, 'path'> = { body, purpose: { key: prefix } };
    for (;;) {
      const reply: wire.DeletePrefixResponse = await this.#call(':deletePrefix', step, options);
      total.deleted += reply.deleted;
      total.kept += reply.kept;
      if (!reply.pageToken) return total;
      const key = wire.decode(reply.nextKey, reply.nextKeyBase64);
      const next = { ...body, pageToken: reply.pageToken };
      step = key.length === 0 ? { body: next, purpose: { key: prefix } } : { body: next, write: {}, purpose: { key, write: 'plain' } };
    }
  }

  /** One page of a query. */
  async queryPage(index: string, options: QueryOptions = {}): Promise<QueryPage> {
    expectOptions(options, 'query');
    const body = { ...encodeQuery(index, options), ...encodePaging(options) };
    const query = { consistency: encodeConsistency(options.consistency) };
    const reply = await this.#call<wire.ScanResponse>(':query', { body, query, purpose: this.#toRead(options.tag ?? '', options) }, options);
    const { results, pageToken, incomplete = false } = reply;
    return { entries: results.map((it) => new Entry(it)), next: wire.urlSafe(pageToken) || undefined, incomplete };
  }

  /** The keys whose JSON values match, in the order of a secondary index: what a filtered and sorted scan would return. */
  query(index: string, options: QueryOptions = {}): Hits {
    const entries = allPages(options, 'query', async (part) => {
      const page = await this.queryPage(index, { ...options, ...part });
      hits.incomplete ||= page.incomplete;
      return page;
    });
    const hits = Object.assign(entries, { incomplete: false });
    return hits;
  }

  /** Adds a secondary index. Repeating that changes nothing. Its queries wait until the region has built it. */
  async createIndex(name: string, index: Index, options: CallOptions = {}): Promise<void> {
    await this.#update(encodeIndexChange(name, { index }), options);
  }

  /** Removes a secondary index, if it exists. */
  async dropIndex(name: string, options: CallOptions = {}): Promise<void> {
    await this.#update(encodeIndexChange(name, 'drop'), options);
  }

  /** The secondary indexes in order of their names, and how far the region has built them. */
  async listIndexes(options: CallOptions = {}): Promise<IndexStatus[]> {
    expectOptions(options, 'index');
    type WithTexts<T, Numbers extends keyof T> = Omit<T, Numbers> & Record<Numbers, string>;
    // Release 0.6 does not count the keys that are left out.
    type Counts = { leftOut?: WithTexts<LeftOutKeys, 'keys'>[]; leftOutCounted?: boolean };
    type Listed = WithTexts<Omit<IndexStatus, keyof Counts>, 'passedKeys' | 'keys' | 'bytes'> & Counts;
    const call = { path: `/v1/namespaces/${this.name}/indexes`, purpose: { namespace: this.name, isKeyless: true } };
    const { indexes } = await this.#caller.call<{ indexes: Listed[] }>(call, options);
    return indexes.map(({ leftOut = [], leftOutCounted = false, ...status }) => ({
      ...status,
      passedKeys: Number(status.passedKeys),
      keys: Number(status.keys),
      bytes: Number(status.bytes),
      leftOut: leftOut.map((counted) => ({ ...counted, keys: Number(counted.keys) })),
      leftOutCounted,
    }));
  }

  /** The changes of a range, each at least once. It starts when the loop does, and its first event is a checkpoint. */
  watch(options: WatchOptions = {}): AsyncGenerator<WatchEvent, void> {
    expectOptions(options, 'watch');
    return watch(this.#batches(options));
  }

  /** A local copy of a prefix that follows all changes. It resolves when the copy is complete. Needs the rule `lww`. */
  async mirror(options: MirrorOptions = {}): Promise<Mirror> {
    expectOptions(options, 'mirror');
    return Mirror.open((start) => this.#lwwBatches(start), this.name, options);
  }

  /** @internal */
  async rule(options: CallOptions): Promise<string> {
    const rest = this.#caller.budget(options);
    // Unlike a call, it does not wait for a region that is down before it asks the next.
    const limits = { until: performance.now() + rest().timeout, signal: options.signal };
    let found = await this.#caller.regions?.refresh(this.name, limits);
    if (found instanceof TomboloError && !isTransient(found)) throw found;
    if (!found || found instanceof TomboloError) {
      found = (await this.#caller.call<{ namespace: wire.Namespace }>({ path: `/v1/namespaces/${this.name}` }, rest())).namespace;
    }
    return found.rule.replace('RULE_', '').toLowerCase();
  }

  async *#lwwBatches(options: WatchOptions): AsyncGenerator<Batch> {
    const timeout = options.giveUpAfter === undefined ? undefined : TIMEOUT_MAX_MS;
    const rule = options.snapshot ? await this.rule({ signal: options.signal, timeout }) : 'lww';
    if (rule !== 'lww') throw refused('TYPE_MISMATCH', `a mirror needs the rule lww, but \`${this.name}\` has ${rule}`);
    // A mirror that starts over has long outlived the request of its session.
    yield* timeout === undefined ? this.#batches(options) : batches(this.#caller, this.name, options);
  }

  /** A snapshot has what the session has seen. */
  async *#batches(options: WatchOptions): AsyncGenerator<Batch> {
    const { prefix, start, end, snapshot, after, signal } = options;
    if (snapshot && !after && this.session?.token) {
      await this.page({ prefix, start, end, signal, limit: 1, keysOnly: true, consistency: 'causal' });
    }
    yield* batches(this.#caller, this.name, options);
  }

  #toRead(key: Bytes | undefined, { consistency = 'linearizable' }: ReadOptions): Purpose {
    const isLatest = consistency === 'linearizable' || consistency === 'global';
    return isLatest ? { key } : { mayWaitElsewhere: Boolean(this.session?.tokens.length) };
  }

  #call<T>(suffix: string, call: Omit<Call, 'path'>, options: CallOptions): Promise<T> {
    const purpose = { ...call.purpose, namespace: this.name };
    return this.#caller.call({ ...call, purpose, path: `/v1/kv/${this.name}${suffix}` }, options, this.session);
  }

  async #update(body: object, options: CallOptions): Promise<void> {
    expectOptions(options, 'index');
    await this.#caller.call({ path: `/v1/namespaces/${this.name}`, method: 'PATCH', body, write: { id: newRequestId() } }, options);
  }

  async #batchGet(keys: readonly Bytes[], options: ReadOptions): Promise<wire.KeyResult[]> {
    const rest = this.#caller.budget(options);
    const body = { keysBase64: keys.map((it) => base64(it, 'key')), keysOnly: options.keysOnly };
    const query = { consistency: encodeConsistency(options.consistency) };
    const { results } = await this.#call<{ results: wire.KeyResult[] }>(':batchGet', { body, query, purpose: this.#toRead(keys[0], options) }, options);
    return this.#complete(results, options, rest);
  }

  /** Reads the sets and maps again of which a batch or a scan has returned only a part. */
  async #complete(results: wire.KeyResult[], options: ReadOptions, rest: () => CallOptions): Promise<wire.KeyResult[]> {
    for (const result of results.filter((it) => it.partial)) {
      const key = wire.decode(result.key, result.keyBase64);
      const query = { allElements: true, consistency: encodeConsistency(options.consistency) };
      try {
        const whole = await this.#call<wire.KeyResult & { nextElementToken?: string }>(`/=${key.toString('base64url')}`, { query, purpose: this.#toRead(key, options) }, rest());
        if (whole.nextElementToken) throw refused('TOO_MANY_ELEMENTS', 'the elements of a value exceed 64 MiB');
        [result.versions, result.context] = [whole.versions, whole.context];
      } catch (error) {
        if (!hasReason(error, 'KEY_ABSENT')) throw error;
        [result.versions, result.context] = [[], error.details.context ?? ''];
      }
    }
    return results;
  }

  async #write(write: Write, options: WriteOptions): Promise<WriteResult> {
    const commit = { checks: conditionsOf(write.key, options), writes: [{ ...write, context: options.context }] };
    const [result] = decodeCommit(commit, await this.#commit(commit, options)).results;
    if (!result) throw refused('CONDITION_FAILED', `the condition on key \`${String(write.key)}\` does not hold`);
    return result;
  }

  async #commit(commit: Commit, options: CommitOptions, attempt?: Attempt): Promise<wire.CommitResponse> {
    const { idempotencyKey, requestId, ackRegions } = options;
    if (idempotencyKey !== undefined && requestId !== undefined) {
      throw invalid('`idempotencyKey` cannot be combined with `requestId`');
    }
    const body = { ...encodeCommit(commit), ackRegions, attempt: attempt?.fields };
    const firstKey = (commit.writes?.[0] ?? commit.checks?.[0])?.key ?? '';
    const id =
      idempotencyKey === undefined ? (requestId ?? newRequestId()) : requestIdOf(this.name, firstKey, idempotencyKey);
    const write = { id, isInDoubt: requestId !== undefined, isForgotten: commit.checks?.some((it) => 'replacesInPlace' in it) ?? false };
    const purpose = { key: firstKey, write: commit.checks?.length ? 'conditional' : 'plain' } as const;
    return this.#call(':commit', { body, write, purpose, goesOn: attempt?.goesOn }, options);
  }
}
