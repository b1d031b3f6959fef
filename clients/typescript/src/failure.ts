/** Decides what a failed attempt means: whether another can help, and whether a write may have been applied. Pure. */

import { type ErrorFields, type Outcome, TomboloError } from './error.js';

/** A failed attempt. The outcome of its error is that of a write. */
export class Failure extends Error {
  constructor(
    readonly error: TomboloError,
    readonly isTransient: boolean,
  ) {
    super(error.message);
  }
}

/** The codes with which a node refuses a request before it has any effect. */
const REFUSALS = new Set([
  'ABORTED',
  'ALREADY_EXISTS',
  'FAILED_PRECONDITION',
  'INVALID_ARGUMENT',
  'NOT_FOUND',
  'OUT_OF_RANGE',
  'PERMISSION_DENIED',
  'RESOURCE_EXHAUSTED',
  'UNAUTHENTICATED',
  'UNIMPLEMENTED',
]);

function outcomeOf({ code, reason, details = {} }: ErrorFields): Outcome {
  if (details.write === 'stands' || reason === 'ACK_REGIONS_PENDING') return 'committed';
  if (details.write !== undefined || details.retry === 'same_id' || !reason) return 'unknown';
  if (reason === 'REPLY_TOO_LARGE') return 'unknown';
  return details.retry === 'safe' || REFUSALS.has(code) ? 'not-applied' : 'unknown';
}

/** Whether a later call may succeed. */
export function isTransient({ code }: TomboloError): boolean {
  return code === 'RESOURCE_EXHAUSTED' || !REFUSALS.has(code);
}

/** An error object of a node. */
export function ofError(fields: ErrorFields): Failure {
  const { code, reason, details = {} } = fields;
  let { message } = fields;
  if (reason === 'ROUTE_NOT_FOUND') message += '; the node may run an older version';
  if (reason === 'HTTP_OFF' || reason === 'HTTP_READ_ONLY') message += '; this client needs `api.http = "full"`';
  const mayRecover = details.retry !== 'never';
  return new Failure(new TomboloError({ code, reason, message, details, outcome: outcomeOf(fields) }), mayRecover);
}

/** A response with another status than 200, from a node or a proxy. */
export function ofResponse(node: string, status: number, body: string): Failure {
  let fields: Partial<ErrorFields> | null = null;
  try {
    fields = JSON.parse(body) as Partial<ErrorFields> | null;
  } catch {
    // A proxy has answered.
  }
  if (typeof fields?.code === 'string' && typeof fields.reason === 'string' && fields.details) {
    return ofError(fields as ErrorFields);
  }
  const isTransient = status >= 500 || status === 408 || status === 429;
  const message = `${node} has answered with HTTP status ${status}, and not as a node does: ${body.slice(0, 200)}`;
  const outcome = status >= 400 && !isTransient ? 'not-applied' : 'unknown';
  const code = isTransient ? 'UNAVAILABLE' : 'UNKNOWN';
  return new Failure(new TomboloError({ code, reason: '', message, outcome }), isTransient);
}

/** A custom `fetch` can reject with anything, and the `code` of a `DOMException` is a number. */
function fieldsOf(exception: unknown): Record<string, unknown> {
  return Object(exception) as Record<string, unknown>;
}

/** Whether no connection was opened, so that nothing was sent. */
function isConnectError(exception: unknown): boolean {
  const { errors, syscall, code } = fieldsOf(exception);
  if (Array.isArray(errors)) return errors.length > 0 && errors.every(isConnectError);
  const ofHandshake = /^(CERT_|UNABLE_TO_|ERR_TLS_CERT_)|SELF_SIGNED_CERT|^UND_ERR_CONNECT_TIMEOUT$/;
  return syscall === 'connect' || syscall === 'getaddrinfo' || ofHandshake.test(String(code));
}

function describe(exception: unknown): string {
  const { message, code } = fieldsOf(exception);
  return [message, code, exception].find((it): it is string => typeof it === 'string' && it !== '') ?? 'no cause given';
}

/** An exception of `fetch`, or a reply that was cut. */
export function ofException(node: string, exception: unknown): Failure {
  const cause = fieldsOf(exception).cause ?? exception;
  const isOfParser = String(fieldsOf(cause).code).startsWith('HPE_');
  const hint = isOfParser ? "; use the node's HTTP port, and https if it has TLS" : '';
  const message = `the connection to ${node} has failed: ${describe(cause)}${hint}`;
  const outcome = isConnectError(cause) ? 'not-applied' : 'unknown';
  return new Failure(new TomboloError({ code: 'UNAVAILABLE', reason: '', message, outcome, cause }), true);
}

export function ofSilence(node: string): Failure {
  const message = `${node} has not answered in time`;
  return new Failure(new TomboloError({ code: 'DEADLINE_EXCEEDED', reason: '', message, outcome: 'unknown' }), true);
}

/** The function for the token has failed, so nothing was sent. */
export function ofToken(cause: unknown): Failure {
  const message = `the function \`token\` has failed: ${describe(cause)}`;
  return new Failure(new TomboloError({ code: 'UNAVAILABLE', reason: '', message, cause }), true);
}
