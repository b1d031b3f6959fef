/** The change feed. A stream that breaks continues from its last token, through any node. */

import { ATTEMPT_MS, type Caller } from './call.js';
import { Version } from './entry.js';
import { amended, type ErrorFields, invalid, TomboloError } from './error.js';
import { Failure, isTransient, ofError, ofException } from './failure.js';
import { backoff, pause } from './time.js';
import * as wire from './wire.js';

export interface WatchOptions extends wire.Range {
  /** Begins with the present contents, instead of with the changes from now on. */
  snapshot?: boolean | undefined;
  /** Continues after the `token` of an event, from any region. It takes precedence over `snapshot`. */
  after?: string | undefined;
  /** The longest time between two events, in milliseconds; 3,000 by default. After three such times, the node has failed. */
  checkpointInterval?: number | undefined;
  /**
   * The milliseconds without a connection after which the watch fails. By default, it has the client's timeout to
   * start, and then outlasts any outage.
   */
  giveUpAfter?: number | undefined;
  signal?: AbortSignal | undefined;
}

/** The part of a typed value that an event is about. */
export interface Element {
  /** The path of the field in a map. */
  field: string[];
  /** `register`, `counter`, `set`, `flag`, `max` or `min`. */
  kind: string;
  /** The element of a set. */
  member: Buffer;
  /** The region whose share of a counter this is, and the sum of its additions. */
  shareRegion: string;
  shareTotal: bigint;
}

interface AboutKey {
  key: string;
  keyBytes: Buffer;
  element: Element | undefined;
}

/** `current`: the key still has the result of this write. A copy applies only such changes. */
type Change = AboutKey & { dot: string; current: boolean };

export type WatchEvent = (
  | (Change & { type: 'put'; value: Version })
  | (Change & { type: 'delete' })
  /** A key of a snapshot. It has no versions if it is deleted. */
  | (AboutKey & { type: 'snapshot'; versions: Version[] })
  /** The snapshot of this shard is complete. If `shardsLeft` is 0, all snapshots are complete. */
  | { type: 'snapshotDone'; shardsLeft: number }
  /**
   * Changes of the shard were missed. Drop your copy of the shard, because a snapshot of it follows. The reason is
   * `history_gone`, `started_over` or `split`.
   */
  | { type: 'reset'; reason: string }
  /** A sign of life. `shardsWaiting` counts the shards whose changes cannot be sent yet. */
  | { type: 'checkpoint'; shardsWaiting: number }
) & {
  shard: number;
  /** For `after`. It covers this event and all before it. Only some events have one, and none within a commit. */
  token: string | undefined;
};

/** Events with whole commits, and the token after them. */
export interface Batch {
  events: wire.WatchEvent[];
  token: string;
}

const CHECKPOINT_INTERVAL_MS = 3000;
/** A node reports within this time that a shard has no leader. */
const START_MAX_MS = 16_000;
/** A connection that ends earlier counts as a failure, so that the pauses grow if each one does. */
const WORKING_AFTER_MS = 1000;

export async function* batches(caller: Caller, namespace: string, options: WatchOptions): AsyncGenerator<Batch, never> {
  const { signal, giveUpAfter, checkpointInterval = CHECKPOINT_INTERVAL_MS } = options;
  if (giveUpAfter !== undefined && !(giveUpAfter > 0)) throw invalid('`giveUpAfter` must be a positive number');
  const path = `/v1/watch/${namespace}`;
  const interval = wire.duration(checkpointInterval, 'checkpointInterval');
  const query = { ...wire.encodeRange(options), checkpointInterval: interval, continueAtSplits: true };
  let token = options.after ?? '';
  let until = performance.now() + (giveUpAfter ?? caller.timeout({}));
  const trip = caller.trip({ namespace });
  while (caller.held.isInDoubt(namespace)) {
    const refusal = await caller.held.confirm(namespace, { until, signal });
    if (!refusal) break;
    // A watch may wait for longer than one call can.
    const delay = backoff(Infinity);
    if (!isTransient(refusal) || performance.now() + delay >= until) throw refusal;
    await pause(delay, signal);
  }

  for (let failures = 0; ; failures++) {
    const nodes = (await trip?.nodes({ until, signal })) ?? caller.nodes;
    signal?.throwIfAborted();
    if (nodes instanceof TomboloError) throw amended(nodes, { outcome: 'not-applied' });
    const node = nodes.current();
    const start = token ? { resumeToken: token } : options.snapshot ? { snapshot: true, linearizable: true } : {};
    let patience = Math.min(ATTEMPT_MS * 2 ** failures, START_MAX_MS, until - performance.now());
    let events: wire.WatchEvent[] = [];
    let openedAt: number | undefined;
    try {
      for await (const line of nodes.send(node, { path, query: { ...query, ...start } }, () => patience, signal)) {
        const response = line as { error?: ErrorFields; resumeToken: string; events: wire.WatchEvent[] };
        if (response.error) throw ofError(response.error);
        patience = 3 * checkpointInterval + ATTEMPT_MS;
        openedAt ??= performance.now();
        events = events.concat(response.events);
        if (!response.resumeToken) continue;
        token = wire.urlSafe(response.resumeToken);
        yield { events, token };
        signal?.throwIfAborted();
        events = [];
      }
      throw ofException(node, new Error('the watch was cut'));
    } catch (failure) {
      signal?.throwIfAborted();
      if (!(failure instanceof Failure)) throw failure;
      caller.held.failed(namespace, failure.error);
      if (openedAt !== undefined && giveUpAfter === undefined) until = Infinity;
      if (openedAt !== undefined && performance.now() - openedAt > WORKING_AFTER_MS) {
        [failures, until] = [0, performance.now() + (giveUpAfter ?? Infinity)];
        trip?.succeeded();
      }
      const delay = backoff(failures);
      if (failure.isTransient) nodes.leave(node);
      if ((await trip?.leaves(failure, false, { until, signal })) && performance.now() < until) continue;
      // The token of an open stream has expired, but the next request may have its successor.
      const mayRecover = failure.isTransient || (openedAt !== undefined && failure.error.reason === 'UNAUTHENTICATED');
      if (!mayRecover || performance.now() + delay >= until) {
        throw amended(failure.error, { outcome: 'not-applied' });
      }
      await pause(delay, signal);
    }
  }
}

function aboutKey({ key, keyBase64, element }: wire.Keyed & { element?: wire.Element }): AboutKey {
  const keyBytes = wire.decode(key, keyBase64);
  return {
    key: keyBytes.toString(),
    keyBytes,
    element: element && {
      field: element.fieldPath,
      kind: enumName(element.kind, 'ELEMENT_KIND_'),
      member: wire.decode(element.member, element.memberBase64),
      shareRegion: element.shareRegion,
      shareTotal: BigInt(element.shareTotal),
    },
  };
}

/** A node sends a number if it does not know the name. */
function enumName(name: string | number, prefix: string): string {
  return String(name).replace(prefix, '').toLowerCase();
}

function decodeEvent(event: wire.WatchEvent, token: string | undefined): WatchEvent {
  const { shard, change, snapshotEntry, snapshotDone, reset, checkpoint } = event;
  const position = { shard, token };
  if (change) {
    const fields = { ...position, ...aboutKey(change), dot: wire.dotText(change.dot), current: change.current };
    return change.version
      ? { type: 'put', ...fields, value: new Version(change.version) }
      : { type: 'delete', ...fields };
  }
  if (snapshotEntry) {
    const versions = snapshotEntry.versions.map((it) => new Version(it));
    return { type: 'snapshot', ...position, ...aboutKey(snapshotEntry), versions };
  }
  if (snapshotDone) return { type: 'snapshotDone', ...position, ...snapshotDone };
  if (reset) return { type: 'reset', ...position, reason: enumName(reset.reason, 'RESET_REASON_') };
  return { type: 'checkpoint', ...position, shardsWaiting: checkpoint?.shardsWaiting ?? 0 };
}

export async function* watch(feed: AsyncIterable<Batch>): AsyncGenerator<WatchEvent, void> {
  for await (const { events, token } of feed) {
    for (const [index, event] of events.entries()) {
      yield decodeEvent(event, index === events.length - 1 ? token : undefined);
    }
  }
}
