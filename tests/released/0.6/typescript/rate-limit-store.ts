import type { ClientRateLimitInfo, Options, Store } from 'express-rate-limit';
import type { Namespace } from 'tombolo';

/** A store for `express-rate-limit`, in a namespace with the rule `counter`. Each client has one key for each window. */
export class RateLimitStore implements Store {
  #windowMs = 60_000;

  /** Limiters that share a namespace need different prefixes. */
  constructor(
    private readonly counters: Namespace,
    readonly prefix = '',
  ) {}

  init({ windowMs }: Options): void {
    this.#windowMs = windowMs;
  }

  async get(client: string): Promise<ClientRateLimitInfo | undefined> {
    const { key, resetTime } = this.#window(client);
    const entry = await this.counters.get(key);
    return entry && { totalHits: Number(entry.counter), resetTime };
  }

  async increment(client: string): Promise<ClientRateLimitInfo> {
    const { key, resetTime, ttl } = this.#window(client);
    return { totalHits: Number(await this.counters.incr(key, { ttl })), resetTime };
  }

  async decrement(client: string): Promise<void> {
    const { key, ttl } = this.#window(client);
    // Below zero, the request was counted in the previous window, so this one has nothing to take back.
    if ((await this.counters.incr(key, { by: -1, ttl })) < 0n) await this.counters.incr(key, { ttl });
  }

  async resetKey(client: string): Promise<void> {
    await this.counters.delete(this.#window(client).key);
  }

  #window(client: string): { key: string; resetTime: Date; ttl: number } {
    const end = (Math.floor(Date.now() / this.#windowMs) + 1) * this.#windowMs;
    // The counter outlives its window, in case the clock of another web server is behind.
    return { key: `${this.prefix}${client}/${end}`, resetTime: new Date(end), ttl: 2 * this.#windowMs };
  }
}
