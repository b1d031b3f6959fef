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

import { backoff, type CallOptions, pause } from './call.js';
import type { Check, Commit, Operation, Write } from './commit.js';
import { type Entry, Value } from './entry.js';
import { amended, hasReason, invalid, TomboloError } from './error.js';
import { base64, type Bytes, type CommitResponse, toBuffer } from './wire.js';

/** A commit waits for its turn only while this many milliseconds are left, besides those for another attempt. */
const WAIT_MARGIN = 500;

export interface Attempt {
  /** The field `attempt` of the next request. */
  fields: { turn: string; durationMs: number; canWait: true | undefined };
  /** Whether the reply asks for the same commit again. It then updates `fields`. */
  goesOn: (reply: unknown) => boolean;
}

/** What a transaction needs of its namespace. */
export interface Store {
  read(key: Bytes): Promise<Entry>;
  commit(commit: Commit, attempt: Attempt): Promise<CommitResponse>;
}

/** One attempt. Its writes stay in the client until the function returns. */
export class Transaction {
  readonly #store: Store;
  readonly #snapshot: ReadonlyMap<string, Entry>;
  readonly #reads = new Map<string, Entry>();
  readonly #writes = new Map<string, Write>();
  #hasEnded = false;

  /** @internal */
  constructor(store: Store, snapshot: ReadonlyMap<string, Entry>) {
    this.#store = store;
    this.#snapshot = snapshot;
  }

  /** The value that this attempt has written, or else the stored one. */
  async get(key: Bytes): Promise<Value | undefined> {
    const write = this.#writes.get(this.#name(key));
    if (!write) {
      const entry = await this.read(key);
      return entry.exists ? entry : undefined;
    }
    if ('mutate' in write) throw invalid('a transaction must read a key before it mutates the key');
    return 'put' in write ? new Value(() => ({ dataBase64: base64(write.put, 'value') })) : undefined;
  }

  /** The stored entry, without the writes of this attempt. A second read returns the same. */
  async read(key: Bytes): Promise<Entry> {
    const name = this.#name(key);
    const entry = this.#reads.get(name) ?? this.#snapshot.get(name) ?? (await this.#store.read(key));
    // A concurrent read of the key may have ended first.
    const first = this.#reads.get(name) ?? entry;
    this.#reads.set(name, first);
    return first;
  }

  /** Replaces an earlier write of the key in this attempt, as `delete` does. */
  put(key: Bytes, value: Bytes, { ttl }: { ttl?: number | undefined } = {}): void {
    this.#writes.set(this.#name(key), { key: toBuffer(key, 'key'), put: toBuffer(value, 'value'), ttl });
  }

  delete(key: Bytes): void {
    this.#writes.set(this.#name(key), { key: toBuffer(key, 'key'), delete: true });
  }

  /** Applies typed operations or a patch, after those that this attempt already has for the key. */
  mutate(key: Bytes, operations: readonly Operation[]): void {
    const name = this.#name(key);
    const earlier = this.#writes.get(name) ?? { mutate: [] };
    if (!('mutate' in earlier)) throw invalid('a transaction cannot mutate a key that it has put or deleted');
    this.#writes.set(name, { key: toBuffer(key, 'key'), mutate: [...earlier.mutate, ...operations] });
  }

  /** @internal */
  end(): { reads: Map<string, Entry>; checks: Check[]; writes: Write[] } {
    this.#hasEnded = true;
    const checks = [...this.#reads.values()].map(({ keyBytes, context }) => ({ key: keyBytes, context }));
    return { reads: this.#reads, checks, writes: [...this.#writes.values()] };
  }

  #name(key: Bytes): string {
    if (this.#hasEnded) throw invalid('the function of this transaction has returned; is an `await` missing?');
    return base64(key, 'key');
  }
}

export async function transact<T>(
  store: Store,
  body: (transaction: Transaction) => T | Promise<T>,
  rest: () => CallOptions & { timeout: number },
): Promise<T> {
  let [turn, conflicts, snapshot, snapshotKeys] = ['', 0, new Map<string, Entry>(), [] as Bytes[]];
  for (;;) {
    rest().signal?.throwIfAborted();
    const [transaction, begun] = [new Transaction(store, snapshot), performance.now()];
    await Promise.all(snapshotKeys.map((key) => transaction.read(key)));
    const result = snapshotKeys.length > 0 ? undefined : (async () => body(transaction))();
    const [{ status }] = await Promise.allSettled([result]);
    const { reads, checks, writes: wanted } = transaction.end();
    const writes = status === 'fulfilled' ? wanted : [];
    // One read is current by itself, but only a commit passes the turn on.
    const isCurrent = writes.length === 0 && (reads.size <= 1 || [...reads.keys()].every((it) => snapshot.has(it)));
    if (result && isCurrent && (!turn || checks.length === 0)) return result;

    if (!isCurrent && rest().timeout <= 1) {
      throw new TomboloError({
        code: 'DEADLINE_EXCEEDED',
        reason: 'DEADLINE',
        message: 'the function of the transaction has used up the timeout',
      });
    }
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
      [snapshot, snapshotKeys] = [reads, []];
      continue;
    }

    const delay = turn ? 0 : backoff(conflicts, 3, 50);
    conflicts++;
    [snapshot, snapshotKeys] = [new Map<string, Entry>(), writes.length === 0 ? checks.map(({ key }) => key) : []];
    // A commit that runs into the deadline would have an unknown outcome.
    if (rest().timeout <= delay + 2 * time) {
      const key = String(checks[reply.failedChecks[0]?.check ?? 0]?.key);
      const message = `the transaction has met a conflict in each of ${conflicts} attempts, last at key \`${key}\``;
      throw new TomboloError({ code: 'ABORTED', reason: 'CONFLICT_MOVED', message });
    }
    if (delay > 0) await pause(delay, rest().signal);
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
  const reply = await store.commit(commit, { fields, goesOn }).catch((error: unknown) => {
    // Release 0.5 refuses the field.
    const isUnknownField = hasReason(error, 'REQUEST_INVALID') && String(error).includes('canWait');
    if (!(isUnknownField && error instanceof TomboloError && error.outcome === 'not-applied')) throw error;
    fields.canWait = undefined;
    return store.commit(commit, { fields, goesOn });
  });
  return [reply, duration + Math.max(0, performance.now() - sent - (reply.waitedMs ?? 0))];
}
