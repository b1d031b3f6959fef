/**
 * A client of one region sends a namespace's keys only after the region has confirmed that it holds the namespace.
 *
 * It asks with a wait for no other region, which has no key, and needs neither a leader nor a further grant.
 */

import { type Caller, TIMEOUT_MAX_MS } from './call.js';
import { hasReason, TomboloError } from './error.js';
import type { Limits } from './regions.js';
import { within } from './time.js';

/** Only a holder seeds, and its other shards may serve already. */
const SEEDING = 'REGION_SEEDING';

export class HeldNamespaces {
  readonly #confirmed = new Set<string>();
  readonly #asking = new Map<string, Promise<unknown>>();

  constructor(private readonly caller: Caller) {}

  /** Whether a call must wait for `confirm`. A client of several regions reads the policy instead. */
  isInDoubt(namespace: string | undefined): namespace is string {
    return namespace !== undefined && !this.caller.regions && !this.#confirmed.has(namespace);
  }

  /** Returns the error with which the call ends. Concurrent calls share a confirmation, but each gets its own error. */
  async confirm(namespace: string, limits: Limits): Promise<TomboloError | undefined> {
    const running = this.#asking.get(namespace);
    if (running) await within(running.catch(() => undefined), (performance.now() + limits.until) / 2, limits.signal);
    if (this.#confirmed.has(namespace)) return undefined;
    const asking = this.#ask(namespace, limits).finally(() => this.#asking.delete(namespace));
    this.#asking.set(namespace, asking);
    return asking;
  }

  /** Makes the next call ask again if the region no longer holds the namespace. */
  failed(namespace: string | undefined, error: TomboloError): void {
    if (namespace !== undefined && hasReason(error, 'NOT_HOLDER', 'NAMESPACE_NOT_FOUND')) this.#confirmed.delete(namespace);
  }

  async #ask(namespace: string, { until, signal }: Limits): Promise<TomboloError | undefined> {
    const question = { path: `/v1/kv/${namespace}:awaitReplication`, body: {}, finalReason: SEEDING };
    const timeout = Math.max(1, Math.min(until - performance.now(), TIMEOUT_MAX_MS));
    try {
      await this.caller.call(question, { timeout, signal });
    } catch (error) {
      if (!(error instanceof TomboloError)) throw error;
      if (error.reason !== SEEDING) return error;
    }
    this.#confirmed.add(namespace);
    return undefined;
  }
}
