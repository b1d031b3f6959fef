/**
 * Chooses the region for each attempt of one call.
 *
 * A call leaves a region that refuses it, in which no node answers, or that has failed for a part of the timeout. It
 * then takes the best region that it has not tried. After the last one, it pauses and starts over.
 *
 * Invariants:
 * - A key is sent only to a listed region that has confirmed its name, and that the policy named as a holder.
 * - After an unknown outcome, a write that is unsafe to execute twice is sent only to the same region.
 */

import type { Detour } from './detour.js';
import { amended, hasReason, refused, TomboloError } from './error.js';
import { type Failure, isTransient } from './failure.js';
import type { Nodes } from './nodes.js';
import { type Limits, optionalWait, type Region, type Regions } from './regions.js';
import { backoff, pause } from './time.js';
import { type Bytes, decode, type Namespace } from './wire.js';

/** Long enough for an election. */
const TOLERANCE_MS = 4000;
/** A shorter wait for a session is not worth another attempt. */
const WAIT_MIN_MS = 250;
/** A region with these cannot serve a namespace for a while. */
const UNFIT = ['LAG_EXCEEDED', 'REGION_ISOLATED', 'REGION_SEEDING', 'REGION_FENCED', 'COUNTERS_WENT_BACK'];

/** What a call needs from its region. */
export interface Purpose {
  /** Absent if any region can serve the call. */
  namespace?: string;
  /** Set if the call is best sent to this key's home. */
  key?: Bytes | undefined;
  /** Whether the call reveals no key, so that a client of one region can send it to any region. */
  isKeyless?: boolean;
  write?: 'plain' | 'conditional';
  /** Whether it waits for a session, which another holder may have caught up with. */
  mayWaitElsewhere?: boolean;
}

export class Trip {
  readonly #namespace: string;
  #policy: Namespace | undefined;
  #current: Region | undefined;
  /** The regions that the call has left since its last pause, and why it has left the last one. */
  readonly #tried = new Set<Region>();
  #failure: TomboloError | undefined;
  #failingSince: number | undefined;
  #pauses = 0;
  /** If set, the attempts in the current region end then, to leave time for another region. */
  #leaveAt: number | undefined;
  /** The region of the first attempt that may have been applied, and whether the write has gone to another since. */
  #doubted: Region | undefined;
  #hasMoved = false;
  /** The detour in which this write runs, and the detour that ends if it succeeds in the first holder. */
  #detour: Detour | undefined;
  #leftDetour: Detour | undefined;

  constructor(
    private readonly regions: Regions,
    private readonly purpose: Purpose,
  ) {
    this.#namespace = purpose.namespace ?? '';
  }

  /** The region of the next attempt, or the error with which the call ends. */
  async nodes(limits: Limits): Promise<Nodes | TomboloError> {
    if (this.#current) return this.#current.caller.nodes;
    for (const region of this.regions.all) region.probe(this.#namespace);
    const rest = (): Promise<void> =>
      pause(Math.min(backoff(this.#pauses++), limits.until - performance.now()), limits.signal);
    let hasRefreshed = false;
    do {
      const policy = this.#namespace ? await this.regions.policy(this.#namespace, limits) : undefined;
      let error = policy instanceof TomboloError ? policy : null;
      if (!(policy instanceof TomboloError)) this.#policy = policy;
      let best = this.#best();
      if (error) {
        if (isTransient(error)) await rest();
      } else if (best) {
        best = await this.#unlessDetoured(best, limits);
        this.#trackWrite(best);
        error = await best.confirm(limits);
        if (!error) {
          this.#hasMoved ||= (this.#doubted ?? best) !== best;
          return (this.#current = best).caller.nodes;
        }
        this.#tried.add(best);
      } else if (this.#candidates().length > 0) {
        await rest();
        this.#tried.clear();
      } else if (hasRefreshed) {
        return this.#refusal();
      } else {
        // The refusal is final, so the cached policy may need a correction.
        await this.#refresh(limits);
        hasRefreshed = true;
      }
      if (error && !isTransient(error)) return error;
      this.#failure ??= error ?? undefined;
    } while (performance.now() < limits.until && !limits.signal?.aborted);
    return this.#failure ?? this.#refusal();
  }

  /** The deadline of the next attempt. */
  waitUntil(until: number): number {
    const hasChoice = this.purpose.mayWaitElsewhere && this.#hasAlternative();
    this.#leaveAt = hasChoice ? (this.#leaveAt ?? (performance.now() + until) / 2) : undefined;
    return this.#leaveAt ?? until;
  }

  /** Leaves the region if it has gone down while the call was waiting to be sent. */
  turnsAway(): boolean {
    if (!this.#current?.isDown || !this.#hasAlternative()) return false;
    this.#current = this.#failingSince = this.#leaveAt = undefined;
    return true;
  }

  /** Records a failed attempt, and returns whether the call leaves its region. */
  async leaves(failure: Failure, mayHaveApplied: boolean, limits: Limits): Promise<boolean> {
    const left = this.#current;
    // A write that only lacks the confirmations of other regions.
    this.hasWritten(failure.error.details.session_token);
    if (mayHaveApplied) this.#doubted ??= left;
    if (!left || !(await this.#shouldLeave(left, failure, limits))) return false;
    this.#tried.add(left);
    this.#failure = failure.error;
    this.#current = this.#failingSince = this.#leaveAt = undefined;
    if (hasReason(failure.error, 'NOT_HOLDER', 'NOT_HOME')) await this.#refresh(limits, left);
    // Another home may have taken over. Reads do not need to know.
    else if (this.purpose.write && this.#home()) await this.#refresh(limits);
    return true;
  }

  /** Records the session token of a write's reply. */
  hasWritten(token: string | undefined): void {
    if (token && this.#detour) this.#detour.add(token);
    else if (token && this.#leftDetour) this.#leftDetour.hasEnded = true;
  }

  endWrite(): void {
    if (this.#detour) this.#detour.runningWrites--;
    this.#detour = undefined;
  }

  /** Forgets the failures of a stream that works again. */
  succeeded(): void {
    this.#tried.clear();
    this.#failure = this.#failingSince = this.#leaveAt = undefined;
    this.#pauses = 0;
  }

  /** Whether an attempt may have been applied in another region than the one that has answered. */
  get isInDoubt(): boolean {
    return this.#doubted !== undefined && (this.#hasMoved || (this.#home() ?? this.#doubted.name) !== this.#doubted.name);
  }

  /** Completes the error with which the call ends. */
  conclude(error: TomboloError): TomboloError {
    const name = this.#pinned()?.name;
    if (name === undefined || error.outcome !== 'unknown') return error;
    const message = `${error.message}; repeat it only in region \`${name}\``;
    return amended(error, { message, details: { ...error.details, repeat_in_region: name } });
  }

  /**
   * The region of the namespace's detour while that works and `best` lacks its writes, or else `best`. A home has all
   * writes of its keys, so only calls without one need detours.
   */
  async #unlessDetoured(best: Region, limits: Limits): Promise<Region> {
    const detour = this.regions.detour(this.#namespace);
    if (!detour || detour.region === best || this.#home()) return best;
    const isUntried = this.#candidates().includes(detour.region) && !this.#tried.has(detour.region);
    if (!isUntried || detour.region.rank(this.#namespace) > best.rank(this.#namespace)) return best;
    return (await detour.ends(best, limits)) ? best : detour.region;
  }

  /** Lets the namespace's detour follow a write to its region. */
  #trackWrite(region: Region): void {
    this.endWrite();
    // Only this call moves to the rights of a counter.
    if (!this.purpose.write || this.#home() || this.#failure?.reason === 'RIGHTS_UNAVAILABLE') return;
    if (region === this.#holders()[0]) this.#leftDetour = this.regions.detour(this.#namespace);
    else this.#detour = this.regions.beginDetourWrite(this.#namespace, region);
  }

  #home(): string | undefined {
    const [{ key }, homes] = [this.purpose, this.#policy?.policy?.writes?.homes ?? []];
    if (key === undefined) return undefined;
    const matches = homes
      .map(({ region, prefix, prefixBase64 }) => ({ region, prefix: decode(prefix, prefixBase64) }))
      .filter(({ prefix }) => prefix.equals(Buffer.from(key).subarray(0, prefix.length)));
    return matches.sort((a, b) => b.prefix.length - a.prefix.length)[0]?.region;
  }

  #holders(): Region[] {
    const holders = this.#policy?.policy?.regions;
    return this.regions.all.filter(({ name }) => !holders || holders.all || holders.names.includes(name));
  }

  /**
   * The only region to which the write may still go. A duplicate on a bounded counter cannot always be reverted, and
   * without a home, another region evaluates checks on other data.
   */
  #pinned(): Region | undefined {
    const isUnsafe = this.#policy?.rule === 'RULE_BOUNDED' || (this.purpose.write === 'conditional' && !this.#home());
    return isUnsafe ? this.#doubted : undefined;
  }

  /** The regions that can serve the call, the home first. */
  #candidates(): Region[] {
    const [home, pinned] = [this.#home(), this.#pinned()];
    const needsHome = home && this.purpose.write && this.#policy?.policy?.writes?.elsewhere === 'ELSEWHERE_REFUSE';
    const fit = this.#holders().filter((it) => (pinned ?? it) === it && (!needsHome || it.name === home));
    return fit.sort((a, b) => Number(b.name === home) - Number(a.name === home));
  }

  /** Of those that have not been tried. The home is not avoided, because the others would only forward to it. */
  #best(): Region | undefined {
    const rank = (it: Region): number => (it.name === this.#home() && !it.isDown ? 0 : it.rank(this.#namespace));
    const untried = this.#candidates().filter((it) => it !== this.#current && !this.#tried.has(it));
    return untried.sort((a, b) => rank(a) - rank(b))[0];
  }

  #hasAlternative(): boolean {
    return this.#best()?.isDown === false;
  }

  /** The error if no listed region can serve the call. That of a server also has addresses. */
  #refusal(): TomboloError {
    const [failure, home] = [this.#failure, this.#home()];
    if (failure && (this.#pinned() ?? ['NOT_HOLDER', 'NOT_HOME'].includes(failure.reason))) return failure;
    if (home && this.#holders().length > 0) {
      const message = `only region \`${home}\` may write the key, but it is not in \`regions\``;
      return amended(refused('NOT_HOME', message), { details: { home } });
    }
    const holders = this.#policy?.policy?.regions?.names.join() ?? '';
    const message = `namespace \`${this.#namespace}\` is held by ${holders}, which \`regions\` lacks`;
    return amended(refused('NOT_HOLDER', message), { details: { holders } });
  }

  async #refresh(limits: Limits, first?: Region): Promise<void> {
    const found = this.#namespace && (await this.regions.refresh(this.#namespace, optionalWait(limits), first));
    if (found && !(found instanceof TomboloError)) this.#policy = found;
  }

  async #shouldLeave(region: Region, failure: Failure, limits: Limits): Promise<boolean> {
    const { reason, code, outcome } = failure.error;
    if (['NOT_HOLDER', 'NOT_HOME', 'REGION_UNREACHABLE'].includes(reason)) return true;
    if (reason === 'RIGHTS_UNAVAILABLE') return this.#hasAlternative();
    // The region serves all other calls, so it must not count as down.
    if (reason === 'INDEX_NOT_READY') return false;
    const isUnfit = UNFIT.includes(reason) && (failure.isTransient || this.#hasAlternative());
    const waitLeft = (this.#leaveAt ?? Infinity) - performance.now();
    const isBehind = reason === 'SESSION_NOT_CAUGHT_UP' ? waitLeft < Infinity : failure.isTransient && waitLeft < WAIT_MIN_MS;
    if (isUnfit || isBehind) {
      region.avoid(this.#namespace);
      return true;
    }
    // These would be the same in another region. And load that moves could overload that one, too.
    const isEverywhere = ['HOME_MOVING', 'CONTEXT_AHEAD'].includes(reason) || code === 'RESOURCE_EXHAUSTED';
    if (isEverywhere || !failure.isTransient || outcome === 'committed') return false;
    const failingFor = performance.now() - (this.#failingSince ??= performance.now());
    if (reason && failingFor >= Math.min(TOLERANCE_MS, (2 * this.regions.timeout) / 5)) region.markDown();
    const isSilent = !reason || reason === 'NO_LEADER' || code === 'DEADLINE_EXCEEDED';
    if (isSilent && !region.isDown) await region.doubt(this.#namespace, limits);
    return region.isDown;
  }
}
