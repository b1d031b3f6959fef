# Generated from _async/lock.py by generate.py. Do not edit.
"""Locks that hold within one region, as leases with fencing numbers. They exclude `tombolo lock` and Rust's, too.

A lock is the key `NAME@REGION`. Its value identifies one acquisition, and expires unless the holder renews it.

Invariants:
* The holder counts its lease from before it sends a write, and gives up with a third of it left. So it stops before
  the region's clock lets another one in.
* The fencing number consists of the dot of the acquisition, and the dots of a key in one region increase.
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
from .._types import CommitResult, Dot, Duration, Entry
from ..errors import (
    ClosedError,
    InternalError,
    InvalidArgumentError,
    LockHeldError,
    LockLostError,
    PreconditionError,
    TomboloError,
)
from .calls import Trip, call
from .io import Event
from .reads import read_key
from .scope import Scope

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


class _Lease:
    """One acquisition."""

    def __init__(self, scope: Scope, key: bytes, value: str, ttl: float) -> None:
        self.scope, self.key, self.value, self.ttl = scope, key, value, ttl
        self.fencing_number = 0
        self.renewed_at = -math.inf
        self.cause = "it was not renewed in time"
        self.ended = Event()

    @property
    def held_until(self) -> float:
        return self.renewed_at + self.ttl * 2 / 3

    def commit(self, batch: Batch, timeout: float | None = None) -> CommitResult:
        request = kv_pb2.CommitRequest(checks=batch._checks, writes=batch._writes)
        return decode.committed(request.checks, self.scope.write(methods.COMMIT, request, self.key, timeout=timeout))

    def take(self) -> Entry | None:
        """Takes the lock if it is free, or returns its holder."""
        # Reads cost less than commits that fail.
        if entry := read_key(self.scope, self.scope.plan_read(), kv_pb2.GetRequest(key=self.key)):
            return entry
        sent = monotonic()
        result = self.commit(Batch().check_absent(self.key).put(self.key, self.value, ttl=self.ttl))
        if not result:
            return result.failed[0]
        self.fencing_number = _fencing_number(result.writes[0].dot)
        # After a slow reply, as during an election, little or nothing may be left of the lease.
        until = monotonic() + self.scope.timeout()
        while monotonic() - sent > self.ttl / 3:
            sent = monotonic()
            if sent >= until or not self.renew(until - sent):
                raise _lost("the region did not confirm it in time")
        self.renewed_at = sent
        return None

    def renew(self, timeout: float | None = None) -> bool:
        batch = Batch().check_value(self.key, self.value).put(self.key, self.value, ttl=self.ttl)
        return (self.commit(batch, timeout)).committed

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

    def __init__(self, scope: Scope, name: bytes, ttl: Duration, wait: Duration | None, holder: str | None) -> None:
        # A session would only make renewals wait for other regions.
        self._scope = replace(scope, session=None, consistency=None)
        self._name = name
        self._ttl = encode.seconds(ttl, "ttl")
        self._wait = math.inf if wait is None else encode.seconds(wait, "wait")
        self._holder = holder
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
            if self._lease is not None:
                self.release()
        except TomboloError:
            if kind is None:
                raise

    @property
    def fencing_number(self) -> int:
        """Higher than that of every earlier holder in this region. Let the protected resource refuse lower ones."""
        return self._acquired().fencing_number

    @property
    def held(self) -> bool:
        """Whether the last renewal has succeeded, and is recent enough."""
        lease = self._lease
        return lease is not None and not lease.ended.is_set() and monotonic() < lease.held_until

    def acquire(self) -> None:
        """Waits for the lock, or raises `LockHeldError`. After another error, it may stay taken until it expires."""
        if self._lease is not None:
            raise PreconditionError("this object has already acquired the lock")
        scope, until = self._regional_scope(), monotonic() + self._wait
        cluster = call(Trip(scope.router, scope.timeout()), methods.GET_CLUSTER, cluster_pb2.GetClusterRequest())
        value = f"{self._holder or f'process {os.getpid()}'} ({secrets.token_hex(16)})"
        lease = _Lease(scope, self._name + b"@" + cluster.region.encode(), value, self._ttl)
        while (taken := lease.take()) is not None:
            if monotonic() >= until:
                holders = (it[:200].decode(errors="replace") for it in taken.values if isinstance(it, bytes))
                raise LockHeldError(f"the lock is held by {next(holders, '')!r}", reason="LOCK_HELD")
            scope.router.runtime.sleep(min(_POLL_INTERVAL * random.uniform(0.5, 1.5), until - monotonic()))
        self._lease = lease
        scope.router.runtime.spawn(lease.renew_until_ended)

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
        self._lease = None
        lease.ended.set()
        try:
            is_released = lease.commit(Batch().check_value(lease.key, lease.value).delete(lease.key))
        except TomboloError as error:
            if was_held:
                raise
            raise _lost(lease.cause) from error
        if not (was_held and is_released):
            raise _lost(_REPLACED if was_held else lease.cause)

    def _acquired(self) -> _Lease:
        if self._lease is None:
            raise PreconditionError("the lock is not acquired")
        return self._lease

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
