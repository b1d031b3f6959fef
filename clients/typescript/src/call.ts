/**
 * Repeats a request until it succeeds, fails for good, or runs out of time.
 *
 * Invariants:
 * - All attempts of a write have one request id.
 * - Once an attempt may have been applied, no later refusal makes the outcome `not-applied`.
 */

import { setTimeout as sleep } from 'node:timers/promises';

import { type Repeats, RetryBudget } from './budget.js';
import { amended, hasReason, invalid, type Outcome, TomboloError } from './error.js';
import { Failure, ofException } from './failure.js';
import { type ConnectOptions, Nodes, type Request } from './nodes.js';
import { supervise } from './patience.js';
import { encodeRequestId } from './request-id.js';
import { type Session, tokenSet } from './session.js';
import { duration } from './wire.js';

export interface CallOptions {
  /** The milliseconds for all attempts; by default, those of `connect`. */
  timeout?: number | undefined;
  /** Rejects the call with the signal's reason or, if a write may have been applied, with a `TomboloError`. */
  signal?: AbortSignal | undefined;
}

export interface Call extends Request {
  /** Set for a write. It needs an id, unless a repeat does no harm. In doubt, an earlier call may have applied it. */
  write?: { id?: string; isInDoubt?: boolean };
  /** Whether a reply asks for the request again, within this call. */
  goesOn?: ((reply: unknown) => boolean) | undefined;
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

/** A random pause that grows with the number of failures. */
export function backoff(failures: number, first = 20, longest = 1000): number {
  return (Math.min(longest, first * 2 ** failures) * (1 + Math.random())) / 2;
}

/** Ends early if the signal aborts. */
export async function pause(milliseconds: number, signal: AbortSignal | undefined): Promise<void> {
  await sleep(milliseconds, undefined, signal ? { signal } : {}).catch(() => undefined);
}

export class Caller {
  readonly nodes: Nodes;
  readonly #timeout: number;
  readonly #retryBudget = new RetryBudget();

  constructor(options: ConnectOptions) {
    this.nodes = new Nodes(options);
    this.#timeout = this.timeout({ timeout: options.timeout ?? 10_000 });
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

  async #repeat<T>({ write, goesOn, ...request }: Call, options: CallOptions): Promise<T> {
    const { signal } = options;
    const timeout = this.timeout(options);
    const until = performance.now() + timeout;
    if (write?.id !== undefined) request.body = { ...request.body, requestId: encodeRequestId(write.id) };
    // With a short timeout, too, a silent node or a dead connection leaves time for another attempt.
    let patience = Math.min(ATTEMPT_MS, Math.max(timeout / 2, ATTEMPT_MIN_MS));
    const repeats = this.#retryBudget.repeats();
    let outcome: Outcome = write?.isInDoubt ? 'unknown' : 'not-applied';
    let confirmation: TomboloError | undefined;
    // The error of a node says more than a connection that fails later.
    let answer: TomboloError | undefined;
    const final = (last: TomboloError): TomboloError => {
      const error = confirmation ?? last;
      const message = error.message + (outcome === 'unknown' ? '; the write may have been applied' : '');
      return amended(error, { outcome, message, requestId: write?.id });
    };

    for (let failures = 0; ; failures++) {
      const [node, begun] = [this.nodes.current(), performance.now()];
      const isLast = until - begun < 1.5 * patience;
      const limit = isLast ? until - begun : patience;
      let failure: Failure;
      try {
        const reply = await this.#attempt<T>(node, request, { until, limit: isLast ? undefined : limit, repeats, signal });
        if (goesOn?.(reply)) continue;
        return reply;
      } catch (cause) {
        // The signal has aborted before the attempt, or the token is malformed.
        if (!(cause instanceof Failure)) {
          if (outcome === 'not-applied') throw cause;
          throw final(new TomboloError({ code: 'CANCELLED', reason: '', message: String(cause), cause }));
        }
        failure = cause;
      }
      const { error } = failure;
      if (write && error.outcome === 'committed') [outcome, confirmation] = ['committed', error];
      if (write && error.outcome === 'unknown' && !confirmation) outcome = 'unknown';
      if (signal?.aborted) {
        if ((signal.reason as Partial<Error> | null)?.name === 'TimeoutError') this.nodes.leave(node);
        continue;
      }
      const hasWaited = performance.now() - begun > limit / 2;
      if (!failure.isTransient && !(hasWaited && WAITS.includes(error.reason))) throw final(error);
      if (error.reason) answer = error;
      this.nodes.leave(node);
      if (hasWaited) patience *= 2;
      const isAtDeadline = isLast || (error.reason !== '' && until - performance.now() < 2 * MARGIN_MS);
      if (isAtDeadline && hasWaited) throw final(answer ?? error);
      const lacksRoom = error.code === 'RESOURCE_EXHAUSTED';
      let delay = hasWaited ? 0 : backoff(failures, lacksRoom ? 250 : 20);
      do {
        // An attempt with less time would only turn a clear refusal into an unknown outcome.
        if (performance.now() + delay + Math.min(ATTEMPT_MIN_MS, timeout / 4) > until) throw final(answer ?? error);
        await pause(delay, signal);
        delay = backoff(Infinity);
      } while (lacksRoom && !signal?.aborted && !repeats.take());
    }
  }

  async #attempt<T>(node: string, request: Request, { until, limit, repeats, signal }: Attempt): Promise<T> {
    const left = until - performance.now();
    const timeout = duration(Math.max(1, left - Math.min(MARGIN_MS, left / 5)), 'timeout');
    const query = { ...request.query, timeout };
    let reply: unknown;
    const controller = new AbortController();
    const end = limit === undefined ? undefined : supervise(this.nodes, node, limit, repeats, controller);
    try {
      for await (reply of this.nodes.send(node, { ...request, query }, () => left, signal, controller));
    } finally {
      end?.();
    }
    if (typeof reply !== 'object' || !reply) throw ofException(node, new Error('the reply is empty'));
    repeats.succeeded();
    return reply as T;
  }
}
