# Generated from _async/detour.py by generate.py. Do not edit.
"""Keeps a namespace's calls in the region to which a failover has led, until a preferred region has the writes that
the client has made there.

A check in the background asks the region of the detour who has these writes. A busy client always has some that are
under way. So once the preferred region keeps up, new calls wait for the last ones.

Invariants:
* A check ends a detour only while calls wait, no write runs, and all tokens are confirmed.
* One job runs at a time, and only a job removes tokens.
"""

from __future__ import annotations

import threading
from time import monotonic

from .. import _methods as methods
from .. import _status as status
from .._proto.kv_pb2 import AwaitReplicationRequest, JoinSessionsRequest
from ..errors import TomboloError, UnavailableError
from .calls import Trip, call
from .io import Job
from .router import Router

# The lag up to which a region keeps up, and the pause after a check that has failed.
_CHECK_TIME = 2.0
_POLL_INTERVAL = 0.05
# A node joins this many tokens into one.
_JOIN_COUNT = 256


class Detour:
    def __init__(self, region: str, router: Router, namespace: str) -> None:
        self.region = region
        self.has_ended = False
        self._router = router
        self._namespace = namespace
        # The session tokens of the writes that are not confirmed.
        self._tokens: list[bytes] = []
        self._check_at = 0.0
        self.reset()

    def reset(self) -> None:
        """Forgets the work of other threads, which a forked process lacks."""
        self._lock = threading.Lock()
        self._running_writes = 0
        self._calls_wait = False
        self._job: Job[None] | None = None

    def begin_write(self) -> bool:
        """Returns false if the detour has ended."""
        with self._lock:
            self._running_writes += 1
            return not self.has_ended

    def end_write(self) -> None:
        with self._lock:
            self._running_writes -= 1

    def add(self, token: bytes) -> None:
        self._tokens.append(token)
        if len(self._tokens) >= _JOIN_COUNT:
            self._start_job(None)

    def ends(self, preferred: str, until: float) -> bool:
        """Whether calls may return to `preferred`. Waits only for the end of a check that is about to succeed."""
        if self._check_at <= monotonic():
            self._start_job(preferred)
        if self._calls_wait and self._job:
            self._router.runtime.wait([self._job], until)
        return self.has_ended

    def _start_job(self, preferred: str | None) -> None:
        """Checks the region `preferred`, or only joins the tokens. Does nothing while a job runs."""
        with self._lock:
            if self._job is None or self._job.done():
                self._job = self._router.runtime.spawn(self._work, preferred)

    def _work(self, preferred: str | None) -> None:
        try:
            if preferred:
                self._check(preferred)
            else:
                self._join(monotonic() + _CHECK_TIME)
        except TomboloError as error:
            self._calls_wait = False
            self._check_at = monotonic() + _CHECK_TIME
            # The writes are lost, or their namespace is gone.
            if not isinstance(error, UnavailableError):
                self.has_ended = True

    def _check(self, preferred: str) -> None:
        until = monotonic() + _CHECK_TIME
        while monotonic() < until:
            if self._tokens:
                self._join(until)
                while preferred not in self._holders_of(self._tokens[0], until):
                    self._router.runtime.sleep(_POLL_INTERVAL)
                del self._tokens[0]
            with self._lock:
                if not self._calls_wait:
                    self._calls_wait = True
                    until = monotonic() + _CHECK_TIME
                elif self._running_writes == 0 and not self._tokens:
                    self.has_ended = True
                    return
            self._router.runtime.sleep(_POLL_INTERVAL)
        raise status.deadline_exceeded()

    def _join(self, until: float) -> None:
        """Replaces the present tokens by one, which stays the first."""
        left = len(self._tokens)
        while left > 1:
            count = min(left, _JOIN_COUNT)
            request = JoinSessionsRequest(session_tokens=self._tokens[:count])
            reply = call(Trip(self._router, until - monotonic()), methods.JOIN_SESSIONS, request)
            self._tokens[:count] = [reply.session_token]
            left -= count - 1

    def _holders_of(self, token: bytes, until: float) -> list[str]:
        """The other regions that have what a token covers. Raises from `until` on."""
        request = AwaitReplicationRequest(namespace=self._namespace, session_token=token)
        reply = call(Trip(self._router, until - monotonic()), methods.AWAIT_REPLICATION, request)
        return list(reply.regions)
