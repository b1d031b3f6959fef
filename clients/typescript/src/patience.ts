/** Gives up an attempt if its node is silent, or if it is slow and the budget pays for its repeat. */

import type { Repeats } from './budget.js';
import type { Nodes } from './nodes.js';

/** The limit of an attempt has this many intervals between pings. */
const TICKS = 4;

/**
 * Aborts an `attempt` with this `limit` when it should end. Without a token, the attempt goes on for as long as its
 * repeat would have. Returns the function to call at its end.
 */
export function supervise(nodes: Nodes, node: string, limit: number, repeats: Repeats, attempt: AbortController): () => void {
  const interval = limit / TICKS;
  let [ticks, due] = [0, TICKS];
  let pings: AbortController | undefined;
  const timer = setInterval(() => {
    ticks++;
    const isSilent = ticks >= TICKS && nodes.silence(node) >= limit - interval;
    if (isSilent || (ticks === due && repeats.take())) {
      attempt.abort();
      return;
    }
    if (ticks === due) due = 2 * due + TICKS;
    if (nodes.silence(node) >= interval / 2) void nodes.ping(node, (pings ??= new AbortController()).signal);
  }, interval);
  return () => {
    clearInterval(timer);
    pings?.abort();
  };
}
