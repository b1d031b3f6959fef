/**
 * Keeps a namespace's calls in the region to which a failover has led, until a preferred region has the writes that the
 * client has made there.
 *
 * A check in the background asks the region of the detour who has these writes. A busy client always has some that are
 * under way. So once the preferred region keeps up, new calls wait for the last ones.
 *
 * Invariants:
 * - A check ends a detour only while calls wait, no write runs, and all tokens are confirmed.
 * - One job runs at a time, and only a job removes tokens.
 */

import { TomboloError } from './error.js';
import { isTransient } from './failure.js';
import type { Limits, Region } from './regions.js';
import { pause, within } from './time.js';

/** The lag up to which a region keeps up, and the pause after a check that has failed. */
const CHECK_MS = 2000;
const POLL_MS = 50;
/** A node joins this many tokens into one. */
const JOIN_COUNT = 256;

export class Detour {
  hasEnded = false;
  runningWrites = 0;
  /** The session tokens of the writes that are not confirmed. */
  readonly #tokens: string[] = [];
  #callsWait = false;
  #checkAt = 0;
  #job: Promise<void> | undefined;

  constructor(
    readonly region: Region,
    private readonly namespace: string,
  ) {}

  add(token: string): void {
    if (this.#tokens.push(token) >= JOIN_COUNT) this.#startJob(() => this.#join(performance.now() + CHECK_MS));
  }

  /** Whether calls may return to `preferred`. Waits only for the end of a check that is about to succeed. */
  async ends(preferred: Region, { until, signal }: Limits): Promise<boolean> {
    const now = performance.now();
    if (this.#checkAt <= now) this.#startJob(() => this.#check(preferred.name));
    if (this.#callsWait && this.#job) await within(this.#job, now + (until - now) / 3, signal);
    return this.hasEnded;
  }

  /** Does nothing while a job runs. */
  #startJob(work: () => Promise<void>): void {
    this.#job ??= work()
      .catch((error: unknown) => {
        this.#callsWait = false;
        this.#checkAt = performance.now() + CHECK_MS;
        // The writes are lost, or their namespace is gone.
        this.hasEnded ||= error instanceof TomboloError && !isTransient(error);
      })
      .finally(() => (this.#job = undefined));
  }

  async #check(preferred: string): Promise<void> {
    let until = performance.now() + CHECK_MS;
    for (;;) {
      expectTime(until);
      if (this.#tokens.length > 0) await this.#confirm(preferred, until);
      if (!this.#callsWait) {
        this.#callsWait = true;
        until = performance.now() + CHECK_MS;
      } else if (this.#tokens.length === 0 && this.runningWrites === 0) {
        this.hasEnded = true;
        return;
      }
      await pause(POLL_MS, undefined);
    }
  }

  /** Waits until `preferred` has the writes of the present tokens, and removes them. */
  async #confirm(preferred: string, until: number): Promise<void> {
    await this.#join(until);
    const request = { path: `/v1/kv/${this.namespace}:awaitReplication`, body: { sessionToken: this.#tokens[0] } };
    for (;;) {
      const { regions } = await this.region.caller.call<{ regions?: string[] }>(request, { timeout: expectTime(until) });
      if (regions?.includes(preferred)) break;
      await pause(POLL_MS, undefined);
    }
    this.#tokens.shift();
  }

  /** Replaces the present tokens by one, which stays the first. */
  async #join(until: number): Promise<void> {
    for (let left = this.#tokens.length; left > 1; ) {
      const count = Math.min(left, JOIN_COUNT);
      const request = { path: '/v1/sessions:join', body: { sessionTokens: this.#tokens.slice(0, count) } };
      const reply = await this.region.caller.call<{ sessionToken?: string }>(request, { timeout: expectTime(until) });
      this.#tokens.splice(0, count, reply.sessionToken ?? '');
      left -= count - 1;
    }
  }
}

/** The milliseconds that are left. Throws if there are none. */
function expectTime(until: number): number {
  const left = until - performance.now();
  if (left < 1) throw new TomboloError({ code: 'DEADLINE_EXCEEDED', reason: '', message: 'the region does not keep up' });
  return left;
}
