/** Pauses and bounded waits. Times are those of `performance.now()`. */

import { setMaxListeners } from 'node:events';

/** The longest delay of a timer. */
const TIMER_MAX_MS = 2 ** 31 - 1;

/** A random pause that grows with the number of failures. */
export function backoff(failures: number, first = 20, longest = 1000): number {
  return (Math.min(longest, first * 2 ** failures) * (1 + Math.random())) / 2;
}

/** The result of `work`, or nothing at `until` or if the signal aborts. The work goes on. */
export async function within<T>(work: Promise<T>, until: number, signal: AbortSignal | undefined): Promise<T | undefined> {
  let end = (): void => undefined;
  const ended = new Promise<undefined>((resolve) => {
    end = () => {
      resolve(undefined);
    };
  });
  const timer = setTimeout(end, signal?.aborted ? 0 : Math.min(Math.max(0, until - performance.now()), TIMER_MAX_MS));
  // Any number of calls may share a signal.
  if (signal) setMaxListeners(0, signal);
  signal?.addEventListener('abort', end);
  try {
    return await Promise.race([work, ended]);
  } finally {
    clearTimeout(timer);
    signal?.removeEventListener('abort', end);
  }
}

/** Ends early if the signal aborts. */
export async function pause(milliseconds: number, signal: AbortSignal | undefined): Promise<void> {
  await within(new Promise(() => undefined), performance.now() + milliseconds, signal);
}
