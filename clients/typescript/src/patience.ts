/** Gives up an attempt if its node is silent, or if it is slow and the budget pays for its repeat. */

import type { Repeats } from './budget.js';
import type { Nodes } from './nodes.js';

/** The limit of an attempt has this many intervals between pings. */
const TICKS = 4;
/** 128 kbit/s, the slowest link on which a large request needs only one attempt. */
const BYTES_PER_MS_MIN = 16;
/** Buffers on the way take a larger request at once, so the client cannot see its progress. */
const LARGE_BYTES = 16 << 10;

export interface Supervisor {
  /** A part of the reply has arrived. */
  noteData: () => void;
  end: () => void;
}

/**
 * Aborts an `attempt` with this `limit` when it should end. The time of transfers does not count. Without a token, the
 * attempt goes on for as long as its repeat would have.
 */
export function supervise(
  nodes: Nodes,
  node: string,
  { limit, repeats, body }: { limit: number; repeats: Repeats; body: object | undefined },
  attempt: AbortController,
): Supervisor {
  const interval = limit / TICKS;
  let [ticks, due, hasData] = [0, TICKS, false];
  let pings: AbortController | undefined;
  const timer = setInterval(() => {
    if (++ticks === 1 && JSON.stringify(body ?? {}).length > LARGE_BYTES) {
      due += Math.ceil(nodes.sending / BYTES_PER_MS_MIN / interval);
    }
    if (hasData) [ticks, due, hasData] = [1, TICKS + 1, false];
    const isSilent = ticks >= TICKS && nodes.silence(node) >= limit - interval;
    if (isSilent || (ticks === due && repeats.take())) {
      attempt.abort();
      return;
    }
    if (ticks === due) due = 2 * due + TICKS;
    if (nodes.silence(node) >= interval / 2) void nodes.ping(node, (pings ??= new AbortController()).signal);
  }, interval);
  return {
    noteData: () => (hasData = true),
    end: () => {
      clearInterval(timer);
      pings?.abort();
    },
  };
}
