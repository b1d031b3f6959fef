/**
 * Repeats a request until it succeeds, fails for good, or runs out of time.
 *
 * Invariants:
 * - All attempts of a write have one request id.
 * - Once an attempt may have been applied, no later refusal makes the outcome `not-applied`.
 */

import { type Repeats, RetryBudget } from './budget.js';
import { amended, hasReason, invalid, type Outcome, TomboloError } from './error.js';
import { Failure, ofException } from './failure.js';
import { HeldNamespaces } from './holder.js';
import type { Nodes, Request } from './nodes.js';
import { supervise } from './patience.js';
import type { Regions } from './regions.js';
import { encodeRequestId, lateRepeat } from './request-id.js';
import { type Session, tokenSet } from './session.js';
import { backoff, pause } from './time.js';
import { type Purpose, Trip } from './trip.js';
import { duration } from './wire.js';

export interface CallOptions {
  /** The milliseconds for all attempts; by default, those of `connect`. */
  timeout?: number | undefined;
  /** Rejects the call with the signal's reason or, if a write may have been applied, with a `TomboloError`. */
  signal?: AbortSignal | undefined;
}

export interface Call extends Request {
  /**
   * Set for a write. It needs an id, unless a repeat does no harm. In doubt, an earlier call may have applied it. If it is
   * forgotten, the node keeps no result for its id.
   */
  write?: { id?: string; isInDoubt?: boolean; isForgotten?: boolean };
  /** Whether a reply asks for the request again, within this call. */
  goesOn?: ((reply: unknown) => boolean) | undefined;
  /** A reason that ends the call, although a retry could succeed. */
  finalReason?: string;
  purpose?: Purpose;
}

interface Attempt {
  /** The deadline of the call. */
  until: number;
  /** The milliseconds after which it may be given up. The last attempt has no limit. */
  limit: number | undefined;
  repeats: Repeats;
  signal: AbortSignal | undefined;
}

/** A region forgets a request id after this time, and would apply a later attempt again. */
export const TIMEOUT_MAX_MS = 600_000;
/** The time of the first attempt. It doubles whenever an attempt has used it up. */
export const ATTEMPT_MS = 2000;
const ATTEMPT_MIN_MS = 200;
/** A node's deadline is this much earlier than the client's, so that its error can say what it has waited for. */
const MARGIN_MS = 250;
/** These reasons are final at the deadline of the call, but not if a node ends its wait earlier. */
const WAITS = ['ACK_REGIONS_PENDING', 'KEY_BUSY', 'SESSION_NOT_CAUGHT_UP'];

/** How long a request keeps others from starting. One that waits for other regions would do so for nothing. */
const [SLOT_MS, WAITING_SLOT_MS] = [1000, 50];

function queuedTooLong(): TomboloError {
  const message = 'the call has waited in the client until its timeout, behind too many others';
  return new TomboloError({ code: 'RESOURCE_EXHAUSTED', reason: 'OVERLOADED', message });
}

export class Caller {
  readonly held = new HeldNamespaces(this);
  readonly #timeout: number;
  readonly #retryBudget = new RetryBudget();

  /** With `regions`, `nodes` are those of the first. */
  constructor(
    readonly nodes: Nodes,
    timeout: number,
    readonly regions?: Regions,
  ) {
    this.#timeout = this.timeout({ timeout });
  }

  /** Absent for a client of one region. */
  trip(purpose: Purpose): Trip | undefined {
    return this.regions && new Trip(this.regions, purpose);
  }

  timeout({ timeout = this.#timeout }: CallOptions): number {
    duration(timeout, 'timeout');
    if (timeout > TIMEOUT_MAX_MS) throw invalid('`timeout` exceeds ten minutes, after which a write could apply twice');
    return timeout;
  }

  /** For a call with several requests: returns a function that gives each the time that is left. */
  budget(options: CallOptions): () => CallOptions & { timeout: number } {
    const until = performance.now() + this.timeout(options);
    return () => ({ signal: options.signal, timeout: Math.max(1, until - performance.now()) });
  }

  async call<T>(call: Call, options: CallOptions, session?: Session): Promise<T> {
    if (!session) return this.#repeat(call, options);
    const rest = this.budget(options);
    const join = async (sessionTokens: string[]): Promise<string> => {
      const request = { path: '/v1/sessions:join', body: { sessionTokens } };
      return (await this.#repeat<{ sessionToken: string }>(request, rest())).sessionToken;
    };
    if (session.isTooLong) await session.shorten(join);
    const sent = session.tokens;
    const token = { sessionToken: tokenSet(sent) };
    const request = call.body
      ? { ...call, body: { ...call.body, ...token } }
      : { ...call, query: { ...call.query, ...token } };
    try {
      const reply = await this.#repeat<T & { sessionToken?: string }>(request, rest());
      if (reply.sessionToken) session.replace(sent, reply.sessionToken);
      await session.shorten(join);
      return reply;
    } catch (error) {
      // It has the token after a write that is committed, or one without the writes that were lost.
      if (error instanceof TomboloError && error.details.session_token) {
        session.replace(sent, error.details.session_token);
      } else if (hasReason(error, 'SEEN_WRITES_LOST') && sent.length > 0) {
        const remaining = await join(sent).catch(() => undefined);
        if (remaining !== undefined) session.replace(sent, remaining);
      }
      throw error;
    }
  }

  async #repeat<T>(call: Call, options: CallOptions): Promise<T> {
    const trip = this.trip(call.purpose ?? {});
    try {
      const reply = await this.#repeatOn<T & { sessionToken?: string }>(trip, call, options);
      trip?.hasWritten(reply.sessionToken);
      return reply;
    } finally {
      trip?.endWrite();
    }
  }

  async #repeatOn<T>(trip: Trip | undefined, call: Call, options: CallOptions): Promise<T> {
    const { write, goesOn, finalReason, purpose, ...request } = call;
    const { signal } = options;
    const timeout = this.timeout(options);
    const until = performance.now() + timeout;
    if (write?.id !== undefined) request.body = { ...request.body, requestId: encodeRequestId(write.id) };
    // With a short timeout, too, a silent node or a dead connection leaves time for another attempt.
    let patience = Math.min(ATTEMPT_MS, Math.max(timeout / (trip ? 4 : 2), ATTEMPT_MIN_MS));
    // An attempt with less time would only turn a clear refusal into an unknown outcome.
    const lastStart = until - Math.min(ATTEMPT_MIN_MS, timeout / 4);
    const slotMs = (request.body as { ackRegions?: number } | undefined)?.ackRegions ? WAITING_SLOT_MS : SLOT_MS;
    const repeats = this.#retryBudget.repeats();
    let outcome: Outcome = write?.isInDoubt ? 'unknown' : 'not-applied';
    let confirmation: TomboloError | undefined;
    // The error of a node says more than a connection that fails later.
    let answer: TomboloError | undefined;
    const final = (last: TomboloError): TomboloError => {
      const error = confirmation ?? last;
      const message = error.message + (outcome === 'unknown' ? '; the write may have been applied' : '');
      const whole = amended(error, { outcome, message, requestId: write?.id });
      return trip?.conclude(whole) ?? whole;
    };
    const cancelled = (cause: unknown): unknown =>
      outcome === 'not-applied' ? cause : final(new TomboloError({ code: 'CANCELLED', reason: '', message: String(cause), cause }));
    const lateError = (): TomboloError | undefined =>
      write?.id === undefined || outcome === 'not-applied' ? undefined : lateRepeat(write.id);

    const lateAtOnce = lateError();
    if (lateAtOnce) throw final(lateAtOnce);
    if (!purpose?.isKeyless && this.held.isInDoubt(purpose?.namespace)) {
      const refusal = await this.held.confirm(purpose.namespace, { until, signal }).catch((cause: unknown) => {
        throw cancelled(cause);
      });
      if (refusal) throw final(refusal);
    }
    for (let failures = 0; ; failures++) {
      const nodes = (await trip?.nodes({ until: lastStart, signal })) ?? this.nodes;
      const release = nodes instanceof TomboloError ? undefined : await nodes.slots.take(slotMs, lastStart, signal);
      if (nodes instanceof TomboloError || !release) {
        if (signal?.aborted) throw cancelled(signal.reason);
        throw final(nodes instanceof TomboloError ? nodes : (answer ?? queuedTooLong()));
      }
      if (trip?.turnsAway()) {
        release();
        continue;
      }
      const late = lateError();
      if (late) {
        release();
        throw final(late);
      }
      const [node, begun] = [nodes.current(), performance.now()];
      const waitUntil = trip?.waitUntil(until) ?? until;
      const isLast = until - begun < 1.5 * patience;
      const limit = isLast ? until - begun : patience;
      let failure: Failure;
      try {
        const attempt = { until: waitUntil, limit: isLast ? undefined : limit, repeats, signal };
        const reply = await this.#attempt<T>(nodes, node, request, attempt).finally(release);
        if (goesOn?.(reply)) continue;
        const isInDoubt = write?.isForgotten ? outcome === 'unknown' : trip?.isInDoubt;
        if ((reply as { committed?: boolean }).committed !== false || !isInDoubt) return reply;
        const message = 'a check has failed, perhaps because an earlier attempt was applied';
        failure = new Failure(new TomboloError({ code: 'UNAVAILABLE', reason: '', message, outcome: 'unknown' }), false);
      } catch (cause) {
        // The signal has aborted before the attempt, or the token is malformed.
        if (!(cause instanceof Failure)) throw cancelled(cause);
        failure = cause;
      }
      const { error } = failure;
      if (error.reason === finalReason) throw final(error);
      this.held.failed(purpose?.namespace, error);
      if (write && error.outcome === 'committed') [outcome, confirmation] = ['committed', error];
      if (write && error.outcome === 'unknown' && !confirmation) outcome = 'unknown';
      // Only a signal that ends a wait for an answer says something about the node.
      const isTimeout = (signal?.reason as Partial<Error> | null | undefined)?.name === 'TimeoutError';
      if (signal?.aborted && !isTimeout) throw cancelled(signal.reason);
      if (failure.isTransient) nodes.leave(node);
      const hasLeft = await trip?.leaves(failure, outcome !== 'not-applied', { until, signal });
      if (signal?.aborted) throw cancelled(signal.reason);
      if (hasLeft && performance.now() < lastStart) continue;
      const hasWaited = performance.now() - begun > limit / 2;
      if (!failure.isTransient && !(hasWaited && WAITS.includes(error.reason))) throw final(error);
      if (error.reason) answer = error;
      nodes.leave(node);
      if (hasWaited) patience *= 2;
      const isAtDeadline = isLast || (error.reason !== '' && until - performance.now() < 2 * MARGIN_MS);
      if (isAtDeadline && hasWaited) throw final(answer ?? error);
      const lacksRoom = error.code === 'RESOURCE_EXHAUSTED';
      let delay = hasWaited ? 0 : backoff(failures, lacksRoom ? 250 : 20);
      do {
        if (performance.now() + delay > lastStart) throw final(answer ?? error);
        await pause(delay, signal);
        delay = backoff(Infinity);
      } while (lacksRoom && !signal?.aborted && !repeats.take());
    }
  }

  async #attempt<T>(nodes: Nodes, node: string, request: Request, { until, limit, repeats, signal }: Attempt): Promise<T> {
    const left = until - performance.now();
    const timeout = duration(Math.max(1, left - Math.min(MARGIN_MS, left / 5)), 'timeout');
    const query = { ...request.query, timeout };
    let reply: unknown;
    const controller = new AbortController();
    const supervisor = limit === undefined ? undefined : supervise(nodes, node, { limit, repeats, body: request.body }, controller);
    const patience = (): number => until - performance.now();
    try {
      for await (reply of nodes.send(node, { ...request, query }, patience, signal, controller, supervisor?.noteData));
    } finally {
      supervisor?.end();
    }
    if (typeof reply !== 'object' || !reply) throw ofException(node, new Error('the reply is empty'));
    repeats.succeeded();
    return reply as T;
  }
}
