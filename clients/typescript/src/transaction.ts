/**
 * Transactions: a function reads and writes, and one commit checks that nothing it has read has changed.
 *
 * Invariants:
 * - A result or an exception of the function reaches the caller only if all its reads were current at one moment.
 * - Only a commit whose checks have failed is followed by another attempt. So the writes apply at most once.
 *
 * Plain writes take no turns, so a slow function could fail forever. If it only reads, its keys are therefore read and
 * checked without it, and it then runs on that snapshot.
 */

import { type Data, expectFields, list, toData } from './arguments.js';
import type { CallOptions } from './call.js';
import type { Commit, Operation, Write } from './commit.js';
import { type Entry, Value } from './entry.js';
import { amended, invalid, TomboloError } from './error.js';
import { backoff, pause, within } from './time.js';
import { isWithin, Reads, type Source, type TransactionScanOptions } from './transaction-reads.js';
import { base64, type Bytes, type CommitResponse, toBuffer } from './wire.js';

/** A commit waits for its turn only while this many milliseconds are left, besides those for another attempt. */
const WAIT_MARGIN = 500;
/** A commit is not sent with fewer milliseconds, or with less than a tenth of the timeout. Its outcome would be unknown. */
const COMMIT_MIN = 100;
/** A function may run this long after the timeout, so that a read which ends then can report its own error. */
const FUNCTION_GRACE = 250;

export interface Attempt {
  /** The field `attempt` of the next request. */
  fields: { turn: string; durationMs: number; canWait: true | undefined };
  /** Whether the reply asks for the same commit again. It then updates `fields`. */
  goesOn: (reply: unknown) => boolean;
}

/** What a transaction needs of its namespace. */
export interface Store extends Source {
  commit(commit: Commit, attempt: Attempt): Promise<CommitResponse>;
}

/** One attempt. Its writes stay in the client until the function returns. */
export class Transaction {
  readonly #reads: Reads;
  readonly #writes = new Map<string, Write>();
  #hasEnded = false;

  /** @internal */
  constructor(reads: Reads) {
    this.#reads = reads;
  }

  /** The value that this attempt has written, or else the stored one. */
  async get(key: Bytes): Promise<Value | undefined> {
    const write = this.#writes.get(this.#name(key));
    if (!write) {
      const entry = await this.read(key);
      return entry.exists ? entry : undefined;
    }
    if ('mutate' in write) throw invalid('a transaction must read a key before it mutates the key');
    return 'put' in write ? new Value(() => ({ dataBase64: toData(write.put, 'value').toString('base64') })) : undefined;
  }

  /** The stored entry, without the writes of this attempt. A second read returns the same. */
  async read(key: Bytes): Promise<Entry> {
    this.#expectRunning();
    return this.#reads.key(key);
  }

  /**
   * Up to 1,000 keys of a range within a hash tag. The transaction conflicts with any change of them, and with a new key
   * among them. It fails if this attempt has already written in the range.
   */
  async scan(options: TransactionScanOptions): Promise<Entry[]> {
    this.#expectRunning();
    const written = [...this.#writes.values()].map(({ key }) => toBuffer(key, 'key'));
    const entries = await this.#reads.range(options);
    const key = written.find((it) => isWithin(it, options));
    if (key) throw invalid(`key \`${key.toString()}\` was written in this transaction; scan before`);
    return entries;
  }

  /** Replaces an earlier write of the key in this attempt, as `delete` does. An object or an array is stored as JSON. */
  put(key: Bytes, value: Data, options: { ttl?: number | undefined } = {}): void {
    expectFields(options, 'the argument `options`', ['ttl']);
    this.#writes.set(this.#name(key), { key: toBuffer(key, 'key'), put: toData(value, 'value'), ttl: options.ttl });
  }

  delete(key: Bytes): void {
    this.#writes.set(this.#name(key), { key: toBuffer(key, 'key'), delete: true });
  }

  /** Applies typed operations or a patch, after those that this attempt already has for the key. */
  mutate(key: Bytes, operations: readonly Operation[]): void {
    const name = this.#name(key);
    const earlier = this.#writes.get(name) ?? { mutate: [] };
    if (!('mutate' in earlier)) throw invalid('a transaction cannot mutate a key that it has put or deleted');
    this.#writes.set(name, { key: toBuffer(key, 'key'), mutate: [...earlier.mutate, ...list(operations, 'operations')] });
  }

  /** @internal */
  end(): Write[] {
    this.#hasEnded = true;
    return [...this.#writes.values()];
  }

  #expectRunning(): void {
    if (this.#hasEnded) throw invalid('the function of this transaction has returned; is an `await` missing?');
  }

  #name(key: Bytes): string {
    this.#expectRunning();
    return base64(key, 'key');
  }
}

function outOfTime(): TomboloError {
  const message = 'the transaction has no time left for its commit; nothing was written';
  return new TomboloError({ code: 'DEADLINE_EXCEEDED', reason: 'DEADLINE', message });
}

export async function transact<T>(
  store: Store,
  body: (transaction: Transaction) => T | Promise<T>,
  rest: () => CallOptions & { timeout: number },
): Promise<T> {
  const [{ signal }, commitMin] = [rest(), Math.min(COMMIT_MIN, rest().timeout / 10)];
  let [turn, conflicts] = ['', 0];
  let snapshot: Reads | undefined;
  let stale: Reads | undefined;
  for (;;) {
    signal?.throwIfAborted();
    const [reads, begun] = [new Reads(store, snapshot), performance.now()];
    const transaction = new Transaction(reads);
    if (stale) await reads.again(stale);
    const result = stale ? undefined : (async () => body(transaction))();
    const until = performance.now() + rest().timeout + FUNCTION_GRACE;
    const [settled] = (await within(Promise.allSettled([result]), until, signal)) ?? [];
    const wanted = transaction.end();
    signal?.throwIfAborted();
    if (!settled) throw outOfTime();
    const [{ checks }, writes] = [reads, settled.status === 'fulfilled' ? wanted : []];
    const [isCurrent, hasTime] = [writes.length === 0 && reads.areCurrent, rest().timeout > Math.max(1, commitMin)];
    // Only a commit passes the turn on.
    if (isCurrent && !(hasTime && turn && checks.length > 0)) {
      if (result) return result;
      [snapshot, stale] = [reads, undefined];
      continue;
    }
    if (!hasTime) throw outOfTime();
    let reply: CommitResponse;
    let time: number;
    try {
      [reply, time] = await sendInTurn(store, { checks, writes }, turn, performance.now() - begun, rest);
    } catch (error) {
      if (result && isCurrent) return result;
      throw writes.length === 0 && error instanceof TomboloError ? amended(error, { outcome: 'not-applied' }) : error;
    }
    turn = reply.turn ?? '';
    if (isCurrent || reply.committed) {
      if (result) return result;
      [snapshot, stale] = [reads, undefined];
      continue;
    }

    const delay = turn ? 0 : backoff(conflicts, 3, 50);
    conflicts++;
    [snapshot, stale] = [undefined, writes.length === 0 ? reads : undefined];
    // A commit that runs into the deadline would have an unknown outcome. A first snapshot may be much faster than the function.
    if (rest().timeout <= delay + (stale && conflicts === 1 ? 0 : 2 * time)) {
      const key = String(checks[reply.failedChecks[0]?.check ?? 0]?.key);
      const message = `the transaction has met a conflict in each of ${conflicts} attempts, last at key \`${key}\``;
      throw new TomboloError({ code: 'ABORTED', reason: 'CONFLICT_MOVED', message });
    }
    if (delay > 0) await pause(delay, signal);
  }
}

/** Sends a commit until its turn has come. Also returns how long the attempt has taken without those waits. */
async function sendInTurn(
  store: Store,
  commit: Commit,
  turn: string,
  duration: number,
  rest: () => { timeout: number },
): Promise<[CommitResponse, number]> {
  const canWait = (): true | undefined => 2 * duration + WAIT_MARGIN < rest().timeout || undefined;
  const [fields, sent] = [{ turn, durationMs: Math.round(duration), canWait: canWait() }, performance.now()];
  const goesOn = (reply: unknown): boolean => {
    const { keepWaiting = false, turn = '' } = reply as CommitResponse;
    if (keepWaiting) [fields.turn, fields.canWait] = [turn, canWait()];
    return keepWaiting;
  };
  const reply = await store.commit(commit, { fields, goesOn });
  return [reply, duration + Math.max(0, performance.now() - sent - (reply.waitedMs ?? 0))];
}
