/**
 * The regions of a client that has several: which are down, and the policies that they have returned.
 *
 * A region that is down is used only if no other can serve a call. It is probed in the background, so that no call waits
 * to learn whether it is back.
 */

import type { Caller } from './call.js';
import { Detour } from './detour.js';
import { amended, invalid, TomboloError } from './error.js';
import { Failure, isTransient } from './failure.js';
import { within } from './time.js';
import type { Namespace } from './wire.js';

const PROBE_MS = 2000;
/** The age at which a policy is read again in the background, and at which calls wait for that. */
const [REFRESH_AFTER_MS, AGE_MAX_MS] = [3000, 10_000];
/** How long a region may be silent before the next one is asked for a policy, too. */
const ASK_NEXT_AFTER_MS = 250;
/** The longest wait for a policy if there is something else to go by: an old one, or a refusal. */
const OPTIONAL_WAIT_MS = 1000;
/** How long a region that could not serve a namespace is the last resort for it. */
const AVOID_MS = 5000;

export interface Limits {
  until: number;
  signal: AbortSignal | undefined;
}

/** The limits of a wait for a policy that the call can do without. */
export function optionalWait({ until, signal }: Limits): Limits {
  return { until: performance.now() + Math.min(OPTIONAL_WAIT_MS, (until - performance.now()) / 3), signal };
}

function late(message: string): TomboloError {
  return new TomboloError({ code: 'DEADLINE_EXCEEDED', reason: '', message });
}

export class Region {
  #isConfirmed = false;
  /** While the region is down: the time of its next probe. */
  #probeAt: number | undefined;
  readonly #avoidedUntil = new Map<string, number>();
  #checking: Promise<TomboloError | null> | undefined;
  #doubting: Promise<void> | undefined;

  constructor(
    readonly name: string,
    readonly caller: Caller,
    private readonly cluster: { id?: string },
  ) {}

  get isDown(): boolean {
    return this.#probeAt !== undefined;
  }

  markDown(): void {
    this.#probeAt ??= performance.now() + PROBE_MS;
  }

  avoid(namespace: string): void {
    this.#avoidedUntil.set(namespace, performance.now() + AVOID_MS);
  }

  /** Lower is better. */
  rank(namespace: string): number {
    return this.isDown ? 2 : Number(performance.now() < (this.#avoidedUntil.get(namespace) ?? 0));
  }

  /** Starts a probe if one is due. Unlike the list of nodes, a namespace cannot be read without a majority. */
  probe(namespace: string): void {
    if (this.#probeAt === undefined || performance.now() < this.#probeAt) return;
    this.#probeAt = performance.now() + PROBE_MS;
    void this.read(namespace || 'default', { until: this.#probeAt, signal: undefined }).then((found) => {
      if (!(found instanceof TomboloError && isTransient(found))) this.#probeAt = undefined;
    });
  }

  /** Returns no error if the region has once answered under its name. */
  async confirm(limits: Limits): Promise<TomboloError | null> {
    return this.#isConfirmed ? null : this.check(limits);
  }

  /** Asks all nodes at once. If none answers, the region is down, even if the caller has stopped waiting. */
  async check({ until, signal }: Limits): Promise<TomboloError | null> {
    this.#checking ??= this.#askAll().finally(() => (this.#checking = undefined));
    const error = await within(this.#checking, until, signal);
    return error === null ? null : this.#named(error ?? late('no node has answered in time'));
  }

  /**
   * Follows an unanswered attempt. The region is down if no node answers, or if the nodes lack a majority for as long as
   * an election may take. A call with a short timeout thus helps the later ones.
   */
  async doubt(namespace: string, { until, signal }: Limits): Promise<void> {
    const verify = async (): Promise<void> => {
      if (await this.check({ until: performance.now() + 2 * PROBE_MS, signal: undefined })) return;
      const found = await this.read(namespace || 'default', { until: performance.now() + this.#checkLimit, signal: undefined });
      if (found instanceof TomboloError && isTransient(found) && found.code !== 'RESOURCE_EXHAUSTED') this.markDown();
    };
    this.#doubting ??= verify().finally(() => (this.#doubting = undefined));
    await within(this.#doubting, until, signal);
  }

  get #checkLimit(): number {
    return Math.min(PROBE_MS, Math.max(this.caller.timeout({}) / 5, 2 * ASK_NEXT_AFTER_MS));
  }

  async read(name: string, limits: Limits): Promise<Namespace | TomboloError> {
    const unconfirmed = await this.confirm(limits);
    if (unconfirmed) return unconfirmed;
    const options = { timeout: Math.max(1, limits.until - performance.now()), signal: limits.signal };
    return this.caller.call<{ namespace: Namespace }>({ path: `/v1/namespaces/${name}` }, options).then(
      (reply) => reply.namespace,
      (error: unknown) => this.#named(error instanceof TomboloError ? error : late('no node has answered in time')),
    );
  }

  #named(error: TomboloError): TomboloError {
    return amended(error, { message: `region \`${this.name}\`: ${error.message}`, outcome: 'not-applied' });
  }

  async #askAll(): Promise<TomboloError | null> {
    const [{ nodes }, answered] = [this.caller, new AbortController()];
    const ask = async (node: string): Promise<{ region?: string; clusterId?: string }> => {
      let reply: unknown;
      for await (reply of nodes.send(node, { path: '/v1/cluster' }, () => this.#checkLimit, answered.signal));
      return Object(reply) as object;
    };
    try {
      const { region = '', clusterId = '' } = await Promise.any(nodes.urls.map(ask));
      if (region !== this.name || (this.cluster.id ??= clusterId) !== clusterId) {
        return invalid(`its endpoints belong to region \`${region}\` of cluster \`${clusterId}\``);
      }
      this.#isConfirmed = true;
      return null;
    } catch (all) {
      const errors = (all as AggregateError).errors.map((it) => (it instanceof Failure ? it.error : it) as TomboloError);
      const refusal = errors.find((it) => !isTransient(it));
      if (!refusal) this.markDown();
      return refusal ?? errors[0] ?? null;
    } finally {
      answered.abort();
    }
  }
}

interface Known {
  namespace: Namespace;
  /** A failover has no version, so only the same region is sure not to name a former home. */
  source: Region;
  readAt: number;
}

export class Regions {
  /** In the order of preference. */
  readonly all: readonly Region[];
  readonly #known = new Map<string, Known>();
  readonly #reading = new Map<string, Promise<Namespace | TomboloError>>();
  readonly #detours = new Map<string, Detour>();

  constructor(
    callers: [name: string, caller: Caller][],
    readonly timeout: number,
  ) {
    const cluster = {};
    this.all = callers.map(([name, caller]) => new Region(name, caller, cluster));
  }

  detour(namespace: string): Detour | undefined {
    const found = this.#detours.get(namespace);
    return found?.hasEnded ? undefined : found;
  }

  /** Begins a write in a region other than the first holder. The caller counts it out again. */
  beginDetourWrite(namespace: string, region: Region): Detour {
    const found = this.detour(namespace);
    const detour = found?.region === region ? found : new Detour(region, namespace);
    this.#detours.set(namespace, detour);
    detour.runningWrites++;
    return detour;
  }

  /** A namespace with its policy, from the cache if that is recent. */
  async policy(name: string, limits: Limits): Promise<Namespace | TomboloError> {
    const known = this.#known.get(name);
    if (!known) return this.refresh(name, limits);
    const age = performance.now() - known.readAt;
    if (age >= AGE_MAX_MS) {
      const found = await this.refresh(name, optionalWait(limits));
      if (!(found instanceof TomboloError && isTransient(found))) return found;
    } else if (age >= REFRESH_AFTER_MS) {
      void this.#startReading(name);
    }
    return known.namespace;
  }

  /** Reads a policy, or joins a read that runs. Asks the region `first` before the others. */
  async refresh(name: string, { until, signal }: Limits, first?: Region): Promise<Namespace | TomboloError> {
    const found = await within(this.#startReading(name, first), until, signal);
    return found ?? late(`no region has returned the policy of namespace \`${name}\``);
  }

  #startReading(name: string, first?: Region): Promise<Namespace | TomboloError> {
    const reading = this.#reading.get(name) ?? this.#read(name, first).finally(() => this.#reading.delete(name));
    this.#reading.set(name, reading);
    return reading;
  }

  async #read(name: string, first: Region | undefined): Promise<Namespace | TomboloError> {
    const old = this.#known.get(name);
    const reply = await this.#firstReply(name, first ?? old?.source);
    if (reply instanceof TomboloError) {
      if (reply.code === 'NOT_FOUND') this.#known.delete(name);
      return reply;
    }
    const [found, known] = [reply.namespace, old?.namespace ?? reply.namespace];
    const lags = (found.id - known.id || Number(found.policyVersion ?? 0) - Number(known.policyVersion ?? 0)) < 0;
    const newest = lags && old ? { ...old, readAt: reply.readAt } : reply;
    this.#known.set(name, newest);
    return newest.namespace;
  }

  /** A region that refuses may only lag, so the others are asked, too. */
  async #firstReply(name: string, first: Region | undefined): Promise<Known | TomboloError> {
    const waiting = this.all.toSorted((a, b) => a.rank(name) - b.rank(name) || Number(b === first) - Number(a === first));
    const [pending, ended] = [new Map<Region, Promise<[Region, Namespace | TomboloError]>>(), new AbortController()];
    const limits = { until: performance.now() + this.timeout, signal: ended.signal };
    let failure: TomboloError | undefined;
    try {
      while (waiting.length + pending.size > 0 && performance.now() < limits.until) {
        const asked = waiting.shift();
        if (asked) pending.set(asked, asked.read(name, limits).then((found) => [asked, found]));
        const wait = asked ? performance.now() + ASK_NEXT_AFTER_MS : limits.until;
        const [source, found] = (await within(Promise.race(pending.values()), wait, undefined)) ?? [];
        if (!source || !found) {
          // So no call needs to find out that it is down.
          void asked?.check({ ...limits, signal: undefined });
          continue;
        }
        if (!(found instanceof TomboloError)) return { namespace: found, source, readAt: performance.now() };
        pending.delete(source);
        if (!failure || isTransient(failure)) failure = found;
        if (!isTransient(found)) limits.until = Math.min(limits.until, performance.now() + OPTIONAL_WAIT_MS);
      }
    } finally {
      ended.abort();
    }
    return failure ?? late(`no region has returned the policy of namespace \`${name}\``);
  }
}
