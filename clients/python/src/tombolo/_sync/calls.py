# Generated from _async/calls.py by generate.py. Do not edit.
"""The retry loops of unary calls and of streams.

An attempt ends in a reply, a redirect, a pause before the next attempt, or an error. The deadline limits all attempts
together. The request, with its request id, is the same in every attempt.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from time import monotonic
from typing import Generic

from google.protobuf.empty_pb2 import Empty
from google.protobuf.message import Message

from .. import _status as status
from .._budget import Repeats
from .._call import timeout_header
from .._config import log
from .._encode import is_too_old
from .._methods import PING, QUERY, SCAN, Method, Reply
from .._patience import Patience
from .._proto.history_pb2 import GetHistoryRequest
from .._proto.kv_pb2 import (
    BatchGetRequest,
    CommitRequest,
    CommitResponse,
    GetRequest,
    TransactionAttempt,
)
from .._status import Safety, Verdict
from .._types import RequestId
from ..errors import InvalidArgumentError, PreconditionError, ReplicationPendingError, TomboloError, UnavailableError
from .channel import Stream
from .router import Route, Router

# No node can be configured to accept more.
_REQUEST_BYTES_MAX = 16 << 20
_WAIT_MARGIN = 0.5
_TOO_OLD = (
    "the request id is more than ten minutes old, so a repeat could execute the write again; read the key instead, "
    "and give writes that are repeated so late an idempotency key, which lasts a day"
)


def can_wait(attempt: TransactionAttempt, until: float) -> bool:
    """Whether a transaction has time to wait for its turn, and then for another attempt."""
    return monotonic() + 2 * attempt.duration_ms / 1000 + _WAIT_MARGIN < until


class Trip:
    """The regions that one call uses. This one stays in a single region; `failover` has one that moves."""

    def __init__(self, router: Router, timeout: float) -> None:
        self.runtime = router.runtime
        self.timeout = timeout
        self.may_have_applied = False
        """Whether an attempt may have been applied although it has failed."""
        self.request_id: RequestId | None = None
        self.has_given_id = False
        """Whether the caller has passed the id, and so may have sent it before."""
        self._router = router

    def check_id(self) -> None:
        """Refuses a repeat that could execute the write again."""
        if self.request_id and (self.has_given_id or self.may_have_applied) and is_too_old(self.request_id):
            self.may_have_applied = True
            raise PreconditionError(_TOO_OLD, reason="REQUEST_ID_TOO_OLD", metadata={"retry": "never"})

    def attempt_timeout(self) -> float:
        return self._router.config.attempt_timeout

    def router(self, until: float) -> Router:
        """The region of the next attempt."""
        self._router.discover(until)
        return self._router

    def wait_until(self, until: float) -> float:
        """The deadline of an attempt that may wait in the server."""
        return until

    def leaves(self, error: TomboloError, until: float) -> bool:
        """Records a failed attempt. Returns whether the call leaves its region, and so needs no pause."""
        return False

    def end(self, reply: Message | None) -> None:
        """Follows the last attempt of a unary call."""

    def succeeded(self) -> None:
        """Forgets the failures of a stream that works again."""

    def is_in_doubt(self) -> bool:
        """Whether an attempt may have been applied in a region that no longer answers the call."""
        return False

    def conclude(self, error: TomboloError) -> TomboloError:
        """The error with which the call ends."""
        if not self.may_have_applied or isinstance(error, ReplicationPendingError):
            return error
        return error if status.is_final_answer(error) and not self.is_in_doubt() else status.outcome_unknown(error)


def call(
    trip: Trip,
    method: Method[Reply],
    request: Message,
    *,
    key: bytes | None = None,
    forward: bool = False,
    may_wait: bool = False,
) -> Reply:
    """Sends a request until it succeeds, fails for good, or reaches its deadline.

    It goes to the leader of `key`, to a host of the keys that it reads, or to any node. With `may_wait`, the server may
    wait before it replies, so a slow attempt does not mean that the node has failed.
    """
    if request.ByteSize() > _REQUEST_BYTES_MAX:
        message = f"a request of {request.ByteSize()} bytes exceeds the limit of every node: split it"
        raise InvalidArgumentError(message, reason="MESSAGE_TOO_LARGE")
    reply = None
    try:
        reply = _retry(trip, method, request, key, forward, may_wait)
        if trip.is_in_doubt() and isinstance(reply, CommitResponse) and not reply.committed:
            raise UnavailableError("a check failed, perhaps because an earlier attempt in another region was applied")
    except TomboloError as error:
        raise trip.conclude(error) from None
    finally:
        trip.end(reply)
    return reply


def _retry(
    trip: Trip, method: Method[Reply], request: Message, key: bytes | None, forward: bool, may_wait: bool
) -> Reply:
    until = monotonic() + trip.timeout
    backoff, limit = status.Backoff(), trip.attempt_timeout()
    patience = Patience.within(limit, math.inf if may_wait else limit)
    repeats = patience.repeats = Repeats(trip.runtime.budget)
    hint = last = None
    reads = _keys_read(request)
    trip.check_id()
    while True:
        router = trip.router(until)
        if monotonic() >= until:
            raise status.deadline_exceeded(last)
        trip.check_id()
        generation, route, hint = router.generation, router.route(key, hint=hint, forward=forward, reads=reads), None
        try:
            if method.safety is Safety.NOT_IDEMPOTENT:
                reply = _only_attempt(route, method, request, patience, until)
            else:
                server_until = trip.wait_until(until) if may_wait else until
                reply = route.channel.unary(method, request, route.metadata, patience, until, server_until)
        except TomboloError as error:
            last = error
        else:
            router.topology.call_succeeded(route.address)
            repeats.succeeded()
            if not (isinstance(request, CommitRequest) and isinstance(reply, CommitResponse) and reply.keep_waiting):
                return reply
            # Within this call, which knows whether an earlier attempt may have been applied.
            request.attempt.turn, request.attempt.can_wait = reply.turn, can_wait(request.attempt, until)
            continue
        log.debug("%s failed at %s: %s", method.path, route.address, last.reason or last.code)
        trip.may_have_applied |= method.safety is not Safety.IDEMPOTENT and not status.had_no_effect(last)
        if router.config.has_new_token(last, route.metadata):
            continue
        verdict = status.verdict(last, method.safety)
        if verdict is Verdict.OTHER_NODE:
            router.topology.call_failed(route.address)
        if trip.leaves(last, until):
            continue
        if verdict is Verdict.GIVE_UP:
            raise last
        if verdict is Verdict.REDIRECT:
            hint = last.metadata.get("leader") or None
            if key is not None and not forward:
                router.topology.set_leader(key, hint)
        if hint is None and verdict is not Verdict.RETRY:
            router.refresh(until, generation)
        pause = backoff.next_redirect() if hint else backoff.next(last.retry_after)
        # An attempt without the time for a reply would only hide this error, and make the outcome unknown.
        if not _wait(trip, repeats, last, pause, until - min(trip.timeout / 10, 0.1)):
            is_late = monotonic() >= until or last.code == "CANCELLED" or last.reason == "DEADLINE"
            raise status.deadline_exceeded(last) if is_late else last


def _wait(trip: Trip, repeats: Repeats | None, error: TomboloError, pause: float, until: float) -> bool:
    """Pauses, and waits for a token after a refusal for lack of room. Returns whether another attempt may follow."""
    while monotonic() + pause < until:
        trip.runtime.sleep(pause)
        if repeats is None or error.code != "RESOURCE_EXHAUSTED" or repeats.take():
            return True
        pause = status.Backoff.longest()
    return False


def _keys_read(request: Message) -> Sequence[bytes]:
    if isinstance(request, BatchGetRequest):
        return request.keys
    return [request.key] if isinstance(request, GetRequest | GetHistoryRequest) else []


def _only_attempt(route: Route, method: Method[Reply], request: Message, patience: Patience, until: float) -> Reply:
    """For a call that cannot be repeated, and so must not go to a node that has stopped."""
    try:
        route.channel.unary(PING, Empty(), {"tombolo-ping": "1"}, patience, until)
    except TomboloError as error:
        # Any other error is an answer.
        if error.code == "RESOURCE_EXHAUSTED" or (isinstance(error, UnavailableError) and error.reason is None):
            raise status.not_sent(f"{route.address} did not answer a ping") from None
    return route.channel.unary(method, request, route.metadata, Patience.keepalive(), until)


class Resumable(Generic[Reply]):
    """A stream that is opened again after a failure, through any node. Its owner keeps `request` at its position."""

    def __init__(self, trip: Trip, method: Method[Reply], request: Message) -> None:
        self._trip = trip
        self._method = method
        self._request = request
        self._router: Router | None = None
        self._route: Route | None = None
        self._stream: Stream[Reply] | None = None
        self._repeats = Repeats(trip.runtime.budget) if method.path in (SCAN.path, QUERY.path) else None
        self._backoff, self._patience = status.Backoff(), Patience.within(trip.attempt_timeout())

    @property
    def is_open(self) -> bool:
        return self._stream is not None

    def open(self, until: float, *, may_wait: bool = False) -> None:
        """With `may_wait`, the server may wait for a session before its first message, and is told for how long."""
        self._route = None
        self._router = self._trip.router(until)
        self._route = self._router.route()
        metadata = self._route.metadata
        if may_wait:
            metadata = metadata | {
                "x-tombolo-start-timeout": timeout_header(self._trip.wait_until(until) - monotonic())
            }
        self._stream = Stream(self._route.channel, self._method, self._request, metadata)

    def read(self, until: float = math.inf, *, wait_max: float = math.inf, is_idle: bool = False) -> Reply | None:
        """The next message, or `None` at the end.

        Unlike `until`, `wait_max` leaves out the time of transfers. A stream that `is_idle` pings its node less often.
        """
        router, stream = self._router, self._stream
        if router is None or stream is None:
            raise status.closed()
        router.runtime.check_open()
        router.follow_topology()
        self._patience.reply = wait_max
        return stream.read(Patience.keepalive(wait_max) if is_idle else self._patience, until)

    def succeeded(self) -> None:
        self._backoff, self._patience = status.Backoff(), Patience.within(self._trip.attempt_timeout())
        self._trip.succeeded()
        if self._repeats:
            self._repeats.succeeded()

    def recover(self, error: TomboloError, until: float) -> None:
        """Prepares the next attempt after a failed read, or raises if there is none."""
        self.close()
        router, route, verdict = self._router, self._route, status.verdict(error)
        if router is None or route is None:
            raise error
        log.debug("%s failed at %s: %s", self._method.path, route.address, error.reason or error.code)
        if router.config.has_new_token(error, route.metadata) and monotonic() < until:
            return
        node_failed = verdict is Verdict.OTHER_NODE or error.reason in ("DRAINING", "NO_LEADER", "REPLICA_FAILED")
        if node_failed:
            router.topology.call_failed(route.address)
        if self._trip.leaves(error, until):
            return
        if verdict is Verdict.GIVE_UP:
            raise error
        if node_failed:
            router.refresh(until)
        if not _wait(self._trip, self._repeats, error, self._backoff.next(error.retry_after), until):
            raise status.deadline_exceeded(error) if monotonic() >= until else error

    def close(self) -> None:
        stream, self._stream = self._stream, None
        if stream is not None:
            stream.cancel()
