/** The error of all calls. */

/** What has become of a write that has failed. The fourth outcome, done, is a call that returns. */
export type Outcome =
  /** This call has written nothing, and never will. Every read has this outcome. */
  | 'not-applied'
  /** The write may take effect. Repeat it only with its `requestId`, or with the same `idempotencyKey`. */
  | 'unknown'
  /** The write has taken effect in this region, but other regions have not confirmed it. Do not repeat it. */
  | 'committed';

export interface ErrorFields {
  code: string;
  reason: string;
  message: string;
  details?: Readonly<Record<string, string | undefined>>;
  outcome?: Outcome;
  requestId?: string | undefined;
  cause?: unknown;
}

export class TomboloError extends Error {
  override readonly name = 'TomboloError';
  /** A code of gRPC, such as `NOT_FOUND`. */
  readonly code: string;
  /** A reason in docs/reference/errors.md, such as `NAMESPACE_NOT_FOUND`. It is empty if no node has answered. */
  readonly reason: string;
  /** The metadata of the reason, such as the `holders` of `NOT_HOLDER`. */
  readonly details: Readonly<Record<string, string | undefined>>;
  readonly outcome: Outcome;
  /** The id of a write, for the option `requestId`. */
  readonly requestId: string | undefined;

  constructor(fields: ErrorFields) {
    super(fields.message, fields.cause === undefined ? {} : { cause: fields.cause });
    this.code = fields.code;
    this.reason = fields.reason;
    this.details = fields.details ?? {};
    this.outcome = fields.outcome ?? 'not-applied';
    this.requestId = fields.requestId;
  }
}

/** A copy of an error, with some other fields. */
export function amended(error: TomboloError, fields: Partial<ErrorFields>): TomboloError {
  const { code, reason, message, details, outcome, requestId, cause } = error;
  return new TomboloError({ code, reason, message, details, outcome, requestId, cause, ...fields });
}

export function hasReason(error: unknown, ...reasons: string[]): error is TomboloError {
  return error instanceof TomboloError && reasons.includes(error.reason);
}

export function invalid(message: string, reason = 'REQUEST_INVALID'): TomboloError {
  return new TomboloError({ code: 'INVALID_ARGUMENT', reason, message });
}

export function refused(reason: string, message: string): TomboloError {
  return new TomboloError({ code: 'FAILED_PRECONDITION', reason, message });
}
