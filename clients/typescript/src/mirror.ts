/**
 * A local copy of a prefix.
 *
 * Invariants:
 * - The items and the token change together, and never in the middle of a commit's events.
 * - A reset only marks keys. They are dropped when the snapshot has not named them, so no key vanishes for a while.
 */

import { EventEmitter } from 'node:events';

import { Version } from './entry.js';
import { hasReason, invalid } from './error.js';
import type { Batch, WatchOptions } from './watch.js';
import * as wire from './wire.js';

export interface MirrorOptions {
  prefix?: wire.Bytes | undefined;
  /** What `save` has returned. The mirror then has that content at once, even without a connection, and catches up. */
  saved?: string | undefined;
  /** As for a watch. */
  checkpointInterval?: number | undefined;
  /** Closes the mirror. */
  signal?: AbortSignal | undefined;
}

/** Opens the change feed of the mirror's namespace. */
export type Feed = (options: WatchOptions) => AsyncIterable<Batch>;

interface Item {
  shard: number;
  /** The next snapshot of the shard must name the key, or it is deleted. */
  isMarked: boolean;
  version: wire.Version;
}

interface Saved {
  format: 1;
  source: string;
  token: string;
  items: [key: string, item: Item][];
}

export interface MirrorEvents {
  /** These keys were written or deleted, or have expired. The mirror already has their new values. */
  change: [keys: string[]];
  /** The mirror has stopped for good, as after the deletion of its namespace. Outages are no errors. */
  error: [error: Error];
}

/** The bounds of the wait for an expiry. A sweep visits all keys, and the wall clock can jump. */
const SWEEP_MIN_MS = 100;
const SWEEP_MAX_MS = 60_000;

function parse(text: string, source: string): Saved {
  let saved: Partial<Saved> | null = null;
  try {
    saved = JSON.parse(text) as Partial<Saved> | null;
  } catch {
    // Refused below.
  }
  if (saved?.format !== 1 || !saved.token || !Array.isArray(saved.items))
    throw invalid('`saved` is not a saved mirror');
  if (saved.source !== source) throw invalid('`saved` is a mirror of another namespace or prefix');
  return saved as Saved;
}

function expiryOf({ expireTime }: wire.Version): number {
  return expireTime === undefined ? Infinity : Date.parse(expireTime);
}

function isLive({ version }: Item): boolean {
  return expiryOf(version) > Date.now();
}

export class Mirror extends EventEmitter<MirrorEvents> implements Iterable<[string, Version]> {
  readonly #source: string;
  readonly #closer = new AbortController();
  /** By the key in Latin-1, which has one character for each byte. */
  #items = new Map<string, Item>();
  #token = '';
  #nextExpiry = Infinity;
  #sweeper: NodeJS.Timeout | undefined;

  private constructor(source: string) {
    super();
    this.#source = source;
  }

  /** @internal */
  static async open(feed: Feed, namespace: string, options: MirrorOptions): Promise<Mirror> {
    const { saved, signal, prefix = '', checkpointInterval } = options;
    signal?.throwIfAborted();
    const mirror = new Mirror(`${namespace}/${wire.base64(prefix, 'prefix')}`);
    if (saved !== undefined) {
      const { token, items } = parse(saved, mirror.#source);
      [mirror.#token, mirror.#items] = [token, new Map(items)];
      mirror.#sweep();
    }
    const closed = mirror.#closer.signal;
    signal?.addEventListener('abort', mirror.close.bind(mirror), { signal: closed });
    await new Promise<void>((resolve, reject) => {
      let isOpen = false;
      const open = (): void => {
        isOpen = true;
        resolve();
      };
      if (saved !== undefined) open();
      const follow: Feed = (start) =>
        feed({ ...start, prefix, checkpointInterval, signal: closed, giveUpAfter: isOpen ? Infinity : undefined });
      mirror.#follow(follow, open).catch((error: unknown) => {
        const wasClosed = closed.aborted;
        mirror.close();
        if (!isOpen) reject((wasClosed ? signal?.reason : error) as Error);
        // Not before the caller could add a listener.
        else if (!wasClosed) setImmediate(() => mirror.emit('error', error as Error));
      });
    });
    return mirror;
  }

  get(key: wire.Bytes): Version | undefined {
    const item = this.#items.get(wire.toBuffer(key, 'key').toString('latin1'));
    return item && isLive(item) ? new Version(item.version) : undefined;
  }

  /** All keys and their values, in byte order. */
  entries(): [key: Buffer, value: Version][] {
    const live = [...this.#items].filter(([, item]) => isLive(item)).sort(([a], [b]) => (a < b ? -1 : 1));
    return live.map(([key, { version }]) => [Buffer.from(key, 'latin1'), new Version(version)]);
  }

  /** Like `entries`, with the keys as text. */
  *[Symbol.iterator](): Iterator<[string, Version]> {
    for (const [key, value] of this.entries()) yield [key.toString(), value];
  }

  /** The content and its position in the change feed, as text for a file. */
  save(): string {
    const saved: Saved = { format: 1, source: this.#source, token: this.#token, items: [...this.#items] };
    return JSON.stringify(saved);
  }

  /** Stops following, and keeps the content. An open mirror keeps the process alive. */
  close(): void {
    this.#closer.abort();
    clearTimeout(this.#sweeper);
  }

  async #follow(feed: Feed, onComplete: () => void): Promise<void> {
    for (let isResumed = this.#token !== ''; ; isResumed = false) {
      try {
        await this.#consume(feed(isResumed ? { after: this.#token } : { snapshot: true }), onComplete);
        return;
      } catch (error) {
        // The cluster was restored from a backup, or the namespace was created again.
        if (!hasReason(error, 'RESUME_TOKEN_INVALID', 'RESUME_TOKEN_MISMATCH')) throw error;
      }
      for (const item of this.#items.values()) [item.shard, item.isMarked] = [-1, true];
    }
  }

  async #consume(batches: AsyncIterable<Batch>, onComplete: () => void): Promise<void> {
    for await (const { events, token } of batches) {
      const changed = new Set(events.flatMap((event) => this.#apply(event)));
      this.#token = token;
      this.#announce([...changed]);
      if (events.some((event) => event.snapshotDone?.shardsLeft === 0)) onComplete();
    }
  }

  #announce(changed: string[]): void {
    const keys = changed.map((key) => Buffer.from(key, 'latin1').toString());
    // On its own stack, so that the exception of a listener does not stop the mirror.
    if (keys.length > 0) queueMicrotask(() => this.emit('change', keys));
  }

  /** Drops the expired keys. Their deletions arrive late, and not at all during an outage. */
  #sweep(): void {
    const expired = [...this.#items].filter(([, item]) => !isLive(item)).map(([key]) => key);
    for (const key of expired) this.#items.delete(key);
    this.#announce(expired);
    this.#nextExpiry = Infinity;
    this.#sweepAt([...this.#items.values()].reduce((next, it) => Math.min(next, expiryOf(it.version)), Infinity));
  }

  #sweepAt(expiry: number): void {
    if (expiry >= this.#nextExpiry || this.#closer.signal.aborted) return;
    this.#nextExpiry = expiry;
    clearTimeout(this.#sweeper);
    const delay = Math.min(Math.max(expiry - Date.now(), SWEEP_MIN_MS), SWEEP_MAX_MS);
    this.#sweeper = setTimeout(this.#sweep.bind(this), delay).unref();
  }

  /** Returns the keys that have changed. */
  #apply({ shard, change, snapshotEntry, snapshotDone, reset }: wire.WatchEvent): string[] {
    if (change?.current) return this.#set(change, shard, change.version);
    if (snapshotEntry) return this.#set(snapshotEntry, shard, snapshotEntry.versions[0]);
    if (reset) for (const item of this.#items.values()) item.isMarked ||= item.shard === shard;
    if (!snapshotDone) return [];
    const isGone = (item: Item): boolean => item.isMarked && (item.shard === shard || snapshotDone.shardsLeft === 0);
    const gone = [...this.#items].filter(([, item]) => isGone(item)).map(([key]) => key);
    for (const key of gone) this.#items.delete(key);
    return gone;
  }

  #set({ key: text, keyBase64 }: wire.Keyed, shard: number, version: wire.Version | undefined): string[] {
    const key = wire.decode(text, keyBase64).toString('latin1');
    const old = this.#items.get(key)?.version;
    if (version) this.#items.set(key, { shard, isMarked: false, version });
    else this.#items.delete(key);
    if (version) this.#sweepAt(expiryOf(version));
    return JSON.stringify(old) === JSON.stringify(version) ? [] : [key];
  }
}
