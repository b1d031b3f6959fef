# Generated from _async/lock.py by generate.py. Do not edit.
"""Locks, as leases with fencing numbers. They exclude `tombolo lock` and Rust's, too.

A lock is the key `NAME@REGION`, or `NAME@*` if it holds across regions. Its value identifies one acquisition. Servers
recognize the form of its commits (`src/core/lock.rs`).

Invariants:
* The holder counts its lease from before it sends a write, and gives up with a third of it left. So it stops before
  the server lets another one in.
* An attempt runs in a job, which outlives a caller that is cancelled. What it may have taken is then released.
"""

from __future__ import annotations

import math
import os
import random
import secrets
from dataclasses import replace
from time import monotonic

from .. import _decode as decode
from .. import _encode as encode
from .. import _methods as methods
from .. import _placement as placement
from .._batch import Batch
from .._placement import Need, Purpose
from .._proto import cluster_pb2, kv_pb2
from .._types import CommitResult, Dot, Duration
from ..errors import (
    ClosedError,
    InternalError,
    InvalidArgumentError,
    LockHeldError,
    LockLostError,
    OutcomeUnknownError,
    PreconditionError,
    ReplicationPendingError,
    TomboloError,
    UnavailableError,
)
from .calls import Trip, call
from .io import Event, Job
from .scope import Scope

_GLOBAL = b"@*"
# How long a call that fails or is cancelled waits for the release.
_UNDO_TIMEOUT = 2.0
_POLL_INTERVAL = 0.2
_RETRY_PAUSE = 0.1
_SEQ_BITS = 48
_REPLACED = "its key has expired, or was deleted or replaced"


def _fencing_number(dot: Dot) -> int:
    earlier_incarnations = max(dot.incarnation - 1, 0)
    if dot.seq >> _SEQ_BITS or earlier_incarnations >> (63 - _SEQ_BITS):
        raise InternalError(f"the dot {dot} does not fit into a fencing number")
    return earlier_incarnations << _SEQ_BITS | dot.seq


def _lost(cause: str) -> LockLostError:
    return LockLostError(f"the lock is lost: {cause}", reason="LOCK_LOST")


def _is_outage(error: TomboloError) -> bool:
    is_temporary = isinstance(error, UnavailableError | OutcomeUnknownError | ReplicationPendingError)
    return is_temporary or error.reason in ("STORAGE_FAILED", "COUNTERS_WENT_BACK", "REGION_FENCED")


def _holder(result: CommitResult) -> bytes:
    return next((it for entry in result.failed.values() for it in entry.values if isinstance(it, bytes)), b"")


class _Lease:
    """One acquisition."""

    def __init__(self, scope: Scope, key: bytes, value: str, ttl: float) -> None:
        self.scope, self.key, self.value, self.ttl = scope, key, value, ttl
        self.fencing_number = 0
        self.renewed_at = -math.inf
        self.cause = "it was not renewed in time"
        self.ended = Event()
        self.runtime = scope.router.runtime
        self.process = os.getpid()
        self.may_hold = False
        self.attempt: Job[None] | None = None

    @property
    def held_until(self) -> float:
        return self.renewed_at + self.ttl * 2 / 3 if self.process == os.getpid() else -math.inf

    def commit(self, batch: Batch, timeout: float | None = None) -> CommitResult:
        if self.process != os.getpid():
            raise PreconditionError("the lock belongs to the process that has acquired it")
        request = kv_pb2.CommitRequest(namespace=self.scope.namespace, checks=batch._checks, writes=batch._writes)
        trip = self.scope.trip(Purpose(Need.CONDITIONAL_WRITE, self.key), timeout)
        # The home of a global lock waits for other regions.
        may_wait = self.key.endswith(_GLOBAL)
        reply = self.scope.once(trip, methods.COMMIT, request, None, key=self.key, may_wait=may_wait)
        return decode.committed(request.checks, reply)

    def take(self) -> None:
        """Takes the lock, or raises `LockHeldError`. Safe to repeat."""
        self.may_hold = True
        self.attempt = self.runtime.spawn(self._take)
        self._await_attempt()
        self.attempt.result()

    def _await_attempt(self) -> None:
        while self.attempt is not None and not self.attempt.done():
            self.runtime.wait([self.attempt], monotonic() + 1)

    def _take(self) -> None:
        sent = monotonic()
        result = self.commit(Batch().check_absent(self.key).put(self.key, self.value, ttl=self.ttl))
        if not result:
            self.may_hold = False
            holder = _holder(result)[:200].decode(errors="replace")
            raise LockHeldError(f"the lock is held by {holder!r}", reason="LOCK_HELD")
        self.fencing_number = _fencing_number(result.writes[0].dot)
        # After a slow reply, as during an election, little or nothing may be left of the lease.
        until = monotonic() + self.scope.timeout()
        while monotonic() - sent > self.ttl / 3:
            sent = monotonic()
            if sent >= until or not self.renew(until - sent):
                raise _lost("the region did not confirm it in time")
        self.renewed_at = sent

    def renew(self, timeout: float | None = None) -> CommitResult:
        batch = Batch().check_value(self.key, self.value).put(self.key, self.value, ttl=self.ttl)
        return self.commit(batch, timeout)

    def release(self) -> bool:
        """Returns whether the key still had this lease's value."""
        result = self.commit(Batch().check_value(self.key, self.value).delete(self.key))
        self.may_hold = False
        return result.committed

    def abandon(self) -> None:
        """Releases the lock in a job, which retries for the time to live, and waits a moment for that."""
        self.ended.set()
        if self.may_hold:
            self.runtime.wait([self.runtime.spawn(self._undo)], monotonic() + _UNDO_TIMEOUT)

    def _undo(self) -> None:
        # Otherwise, the release could overtake the attempt.
        self._await_attempt()
        until = monotonic() + self.ttl
        while self.may_hold and monotonic() < until:
            try:
                self.release()
            except TomboloError as error:
                if not _is_outage(error):
                    return
                self.runtime.sleep(_RETRY_PAUSE)

    def renew_until_ended(self) -> None:
        try:
            while not self.ended.wait(max(self.renewed_at + self.ttl / 6 - monotonic(), _RETRY_PAUSE)):
                sent = monotonic()
                if sent >= self.held_until:
                    return
                try:
                    if not self.renew(min(self.scope.timeout(), self.held_until - sent)):
                        self.cause = _REPLACED
                        return
                except TomboloError as error:
                    self.cause = f"it was not renewed in time: {error}"
                    if isinstance(error, ClosedError):
                        return
                    continue
                # Later, the holder may have been told that the lock is lost.
                if monotonic() < self.held_until:
                    self.renewed_at = sent
        finally:
            self.ended.set()


class Lock:
    """A lock that is renewed in the background, until it is released or lost, or the client is closed.

    As a context manager, it raises `LockLostError` at the end if it was lost meanwhile. It is not reentrant, and
    each thread or task needs an object of its own.
    """

    def __init__(
        self,
        scope: Scope,
        name: bytes,
        ttl: Duration,
        wait: Duration | None,
        holder: str | None,
        *,
        is_global: bool,
        is_regional: bool,
    ) -> None:
        # A session would only make renewals wait for other regions.
        self._scope = replace(scope, session=None, consistency=None)
        self._name = name
        self._ttl = encode.seconds(ttl, "ttl")
        self._wait = math.inf if wait is None else encode.seconds(wait, "wait")
        self._holder = holder
        self._is_global = is_global
        self._is_regional = is_regional
        self._lease: _Lease | None = None
        if not name:
            raise InvalidArgumentError("the name of the lock is empty")
        if not 1 <= self._ttl <= 24 * 3600:
            raise InvalidArgumentError("the time to live of a lock is one second to one day")

    def __enter__(self) -> Lock:
        self.acquire()
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        try:
            if self._lease is not None and self._lease.process == os.getpid():
                self.release()
        except TomboloError:
            if kind is None:
                raise

    @property
    def fencing_number(self) -> int:
        """Higher than that of every earlier holder. Let the protected resource refuse lower ones."""
        return self._acquired().fencing_number

    @property
    def held(self) -> bool:
        """Whether the last renewal has succeeded, and is recent enough."""
        lease = self._lease
        return lease is not None and not lease.ended.is_set() and monotonic() < lease.held_until

    def acquire(self) -> None:
        """Waits for the lock, also during an outage. After `wait`, raises `LockHeldError` or the last error."""
        if self._lease is not None:
            raise PreconditionError("this object has already acquired the lock")
        until, lease = monotonic() + self._wait, None
        try:
            while True:
                try:
                    lease = lease or self._new_lease()
                    lease.take()
                    break
                except TomboloError as error:
                    # A client that has never had an answer may have the wrong address, so it needs a limit.
                    is_outage = _is_outage(error) and (self._scope.has_connected or until < math.inf)
                    if not (is_outage or isinstance(error, LockHeldError | LockLostError)) or monotonic() >= until:
                        raise
                pause = _POLL_INTERVAL * random.uniform(0.5, 1.5)
                self._scope.router.runtime.sleep(min(pause, until - monotonic()))
            lease.runtime.spawn(lease.renew_until_ended)
            self._lease = lease
        except BaseException as error:
            # A coroutine that is collected cannot wait.
            if lease is not None and not isinstance(error, GeneratorExit):
                lease.abandon()
            raise

    def wait_lost(self, timeout: Duration | None = None) -> bool:
        """Waits until the lock is no longer held. If renewals have failed, a third of the `ttl` is then left."""
        lease = self._acquired()
        until = math.inf if timeout is None else monotonic() + encode.seconds(timeout, "timeout")
        while self.held and monotonic() < until:
            lease.ended.wait(min(until, lease.held_until) - monotonic())
        return not self.held

    def release(self) -> None:
        """Frees the lock, unless another one holds it by now. Raises `LockLostError` if it was lost meanwhile."""
        lease, was_held = self._acquired(), self.held
        try:
            self._lease = None
            lease.ended.set()
            is_released = lease.release()
        except BaseException as error:
            if not isinstance(error, GeneratorExit):
                lease.abandon()
            if was_held or lease.process != os.getpid() or not isinstance(error, TomboloError):
                raise
            raise _lost(lease.cause) from error
        if not (was_held and is_released):
            raise _lost(_REPLACED if was_held else lease.cause)

    def _acquired(self) -> _Lease:
        if self._lease is None:
            raise PreconditionError("the lock is not acquired")
        return self._lease

    def _new_lease(self) -> _Lease:
        scope, suffix = self._scope, _GLOBAL
        if not self._is_global:
            scope = self._regional_scope()
            trip = Trip(scope.router, scope.timeout())
            suffix = b"@" + (call(trip, methods.GET_CLUSTER, cluster_pb2.GetClusterRequest())).region.encode()
        holder = self._holder or f"process {os.getpid()}"
        if self._is_regional:
            holder += " [regional]"
        value = f"{holder} [ttl={round(self._ttl * 1000)}ms] ({secrets.token_hex(16)})"
        return _Lease(scope, self._name + suffix, value, self._ttl)

    def _regional_scope(self) -> Scope:
        """Always the first region, so that clients with the same list agree whatever they know about outages."""
        scope = self._scope
        if scope.regions is not None:
            policy, first = scope.info(), scope.regions.names[0]
            if not placement.is_holder(policy, first):
                error = placement.refusal(policy, [first], Purpose(Need.READ))
                error.message += "; locks are taken only in the first region of the list"
                raise error
        scope.router.discover(monotonic() + scope.timeout())
        if len(regions := scope.router.regions_of_seeds()) > 1:
            names = " and ".join(sorted(regions))
            raise InvalidArgumentError(f"the endpoints of a lock must belong to one region, but answer for {names}")
        return replace(scope, regions=None)
