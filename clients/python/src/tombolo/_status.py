"""Turns gRPC statuses into exceptions, and decides which failed attempts are retried. No I/O.

A call is retried only if that is safe: a read after any transient failure, a write with a request id
even if its outcome is unknown, and any other call only if the attempt certainly had no effect.

A node says in the metadata `retry` whether a failure is transient, and whether it can have had an effect. For errors of
the transport and of proxies, the code decides.
"""

from __future__ import annotations

import base64
import copy
import enum
import random
from collections.abc import Sequence

from google.protobuf.message import DecodeError
from google.rpc import error_details_pb2, status_pb2

from . import errors
from .errors import TomboloError

_BY_REASON: dict[str | None, type[TomboloError]] = {
    "ACK_REGIONS_PENDING": errors.ReplicationPendingError,
    "CONFLICT_MOVED": errors.ConflictMovedError,
    "COUNTER_INSUFFICIENT": errors.CounterInsufficientError,
    "DOCUMENT_INVALID": errors.InvalidDocumentError,
    "DOCUMENT_TOO_LARGE": errors.InvalidDocumentError,
    "NOT_HOLDER": errors.NotHolderError,
    "NOT_HOME": errors.NotHomeError,
    "QUOTA_EXCEEDED": errors.QuotaExceededError,
    "REPLICATION_PENDING": errors.ReplicationPendingError,
    "SCHEMA_VIOLATION": errors.SchemaViolationError,
    "TTL_INVALID": errors.InvalidTtlError,
    "TTL_NOT_ALLOWED": errors.InvalidTtlError,
    "TYPE_MISMATCH": errors.TypeMismatchError,
}
_BY_CODE: dict[str, type[TomboloError]] = {
    "ABORTED": errors.PreconditionError,
    "ALREADY_EXISTS": errors.AlreadyExistsError,
    "CANCELLED": errors.UnavailableError,
    "DEADLINE_EXCEEDED": errors.DeadlineExceededError,
    "FAILED_PRECONDITION": errors.PreconditionError,
    "INVALID_ARGUMENT": errors.InvalidArgumentError,
    "NOT_FOUND": errors.NotFoundError,
    "OUT_OF_RANGE": errors.InvalidArgumentError,
    "PERMISSION_DENIED": errors.AccessDeniedError,
    "RESOURCE_EXHAUSTED": errors.UnavailableError,
    "UNAUTHENTICATED": errors.AccessDeniedError,
    "UNAVAILABLE": errors.UnavailableError,
    "UNIMPLEMENTED": errors.InvalidArgumentError,
}
# A server gives these only after it has looked up the request id. Other refusals say nothing about an earlier attempt:
# the time, the node or the settings may have been different then.
_FINAL_REFUSALS = {
    "CONFLICT_MOVED",
    "COUNTER_INSUFFICIENT",
    "COUNTER_OVERFLOW",
    "NAMESPACE_EXISTS",
    "QUOTA_EXCEEDED",
    "REQUEST_ID_INVALID",
    "SCHEMA_VIOLATION",
    "TTL_NOT_ALLOWED",
    "TYPE_MISMATCH",
}
_UNKNOWN = "; whether the write was applied is unknown"
_TRANSIENT = ("safe", "same_id")
_REFUSALS = (errors.InvalidArgumentError, errors.NotFoundError, errors.PreconditionError, errors.AccessDeniedError)


class Safety(enum.Enum):
    """Whether a call may be repeated."""

    IDEMPOTENT = enum.auto()
    DEDUPLICATED = enum.auto()
    NOT_IDEMPOTENT = enum.auto()


class Verdict(enum.Enum):
    """What follows a failed attempt."""

    GIVE_UP = enum.auto()
    REDIRECT = enum.auto()
    RETRY = enum.auto()
    OTHER_NODE = enum.auto()


def from_status(code: str, message: str | None, details: bytes = b"") -> TomboloError:
    info, retry, retry_after = error_details_pb2.ErrorInfo(), error_details_pb2.RetryInfo(), None
    try:
        for detail in status_pb2.Status.FromString(details).details:
            detail.Unpack(info)
            if detail.Unpack(retry):
                retry_after = retry.retry_delay.ToNanoseconds() / 1e9
    except DecodeError:
        info.Clear()
    if info.domain != "tombolo":
        info.Clear()
    reason = info.reason or None
    if reason is None and code == "UNIMPLEMENTED":
        message = message or "the server does not have this call; it may run an older version"
    kind = _BY_REASON.get(reason) or _BY_CODE.get(code, errors.InternalError)
    if reason is None and code in ("INTERNAL", "UNKNOWN"):
        kind = errors.UnavailableError  # A broken connection: the errors of a node have a reason.
    return kind(message or code, code=code, reason=reason, metadata=info.metadata, retry_after=retry_after)


def had_no_effect(error: TomboloError) -> bool:
    """Whether the server rejected the attempt, or was never reached."""
    if "write" in error.metadata:
        return False
    if (retry := error.metadata.get("retry")) in _TRANSIENT:
        return retry == "safe"
    if error.code == "RESOURCE_EXHAUSTED":
        return error.reason is not None  # Otherwise, the reply may have been too large.
    return error.reason == "SESSION_NOT_CAUGHT_UP" or isinstance(error, _REFUSALS)


def verdict(error: TomboloError, safety: Safety = Safety.IDEMPOTENT) -> Verdict:
    if isinstance(error, errors.ClosedError) or (safety is Safety.NOT_IDEMPOTENT and not had_no_effect(error)):
        return Verdict.GIVE_UP
    if error.reason == "NOT_LEADER":
        return Verdict.REDIRECT
    if error.reason in ("SHARD_REBUILDING", "STORAGE_FAILED", "WRONG_REGION"):
        return Verdict.OTHER_NODE
    if not _is_transient(error):
        return Verdict.GIVE_UP
    return Verdict.RETRY if error.reason or error.code in ("CANCELLED", "RESOURCE_EXHAUSTED") else Verdict.OTHER_NODE


def _is_transient(error: TomboloError) -> bool:
    if error.code == "DEADLINE_EXCEEDED":  # The time of the call is used up.
        return False
    if (retry := error.metadata.get("retry")) in (*_TRANSIENT, "never"):
        return retry != "never"
    if error.code == "RESOURCE_EXHAUSTED":
        return error.retry_after is not None
    # This includes CANCELLED: a node that shuts down cancels its unfinished calls.
    return isinstance(error, errors.UnavailableError)


def is_final_answer(error: TomboloError) -> bool:
    """Whether the error also tells the outcome of earlier attempts with its request id in the same region."""
    return error.reason in _FINAL_REFUSALS and isinstance(error, _REFUSALS) and not _is_transient(error)


def outcome_unknown(error: TomboloError) -> errors.OutcomeUnknownError:
    message = error.message + _UNKNOWN
    # The last attempt may say `safe`, but that is not true of the call.
    metadata = error.metadata | {"retry": "same_id"} if error.metadata.get("retry") == "safe" else error.metadata
    return errors.OutcomeUnknownError(
        message, code=error.code, reason=error.reason, metadata=metadata, retry_after=error.retry_after
    )


def without_effect(error: errors.OutcomeUnknownError) -> TomboloError:
    """The same error for a commit that has only checks."""
    kinds: dict[str, type[TomboloError]] = {"DEADLINE_EXCEEDED": errors.DeadlineExceededError}
    if error.reason:
        kinds["INTERNAL"] = errors.InternalError
    kind, message = kinds.get(error.code, errors.UnavailableError), error.message.replace(_UNKNOWN, "")
    return kind(message, code=error.code, reason=error.reason, metadata=error.metadata, retry_after=error.retry_after)


def closed() -> TomboloError:
    return errors.ClosedError("the client is closed")


def not_sent(cause: str) -> TomboloError:
    return errors.UnavailableError(f"the request was not sent: {cause}", metadata={"retry": "safe"})


def no_answer(address: str) -> TomboloError:
    return errors.UnavailableError(f"{address} did not answer in time")


def deadline_exceeded(last: TomboloError | None = None) -> TomboloError:
    if last is None:
        return errors.DeadlineExceededError("deadline exceeded")
    message = f"deadline exceeded; last: {last.message}"
    return errors.DeadlineExceededError(message, reason=last.reason, metadata=last.metadata)


def prefixed(prefix: str, error: TomboloError) -> TomboloError:
    """A copy of the error whose message begins with a node or a region."""
    error = copy.copy(error)
    error.message = f"{prefix}: {error.message}"
    return error


def combined(failures: Sequence[TomboloError]) -> TomboloError:
    """One error for the failures of several nodes or regions. It is transient if one of them is."""
    transient = [error for error in failures if isinstance(error, errors.UnavailableError)]
    error = copy.copy((transient or failures)[-1])
    error.message = "; ".join(failure.message for failure in failures)
    return error


def session_token(error: TomboloError) -> bytes | None:
    """The token with which a session continues after the error."""
    encoded = error.metadata.get("session_token")
    return None if encoded is None else base64.b64decode(encoded)


class Backoff:
    """The pauses between the attempts of one call: exponential, with jitter."""

    def __init__(self) -> None:
        self._attempts = 0
        self._redirects = 0

    def next(self, requested: float | None = None) -> float:
        cap = min(0.02 * (1 << min(self._attempts, 6)), 1.0)
        self._attempts += 1
        pause = random.uniform(cap / 2, cap)
        return pause if requested is None else requested + pause / 2

    @staticmethod
    def longest() -> float:
        return random.uniform(0.5, 1.0)

    def next_redirect(self) -> float:
        """No pause, unless nodes keep redirecting to each other."""
        self._redirects += 1
        return 0.0 if self._redirects <= 2 else self.next()
