"""A stream of changes that resumes after a broken connection, through another node or region.

A connection works if it delivers more than its first checkpoint, or lasts for a second. Otherwise it counts as a
failure, so that the pauses grow even if every connection succeeds at first.
"""

from __future__ import annotations

import math
import os
from collections import deque
from time import monotonic

from .. import _encode as encode
from .. import _methods as methods
from .._events import Checkpoint, Event, event
from .._placement import Need, Purpose
from .._proto import watch_pb2
from .._types import Duration
from ..errors import ClosedError, TomboloError, UnavailableError
from .calls import Resumable
from .io import Job
from .reads import await_session
from .scope import Scope

_WORKING_AFTER = 1.0
_RETRY_PAUSE = 0.5
_UNATTENDED_AFTER = 2.0
# The longest time for one step of a reconnection, because threads cannot wait without a limit.
_STEP_MAX = 3600.0
# Without a limit of its own, how long a watch tries if its client has never had an answer: the address may be wrong.
_FIRST_ANSWER_TIMEOUT = 60.0


class Watch:
    """An iterator of events, for one consumer. Entering it starts it: later writes are certain to arrive."""

    def __init__(self, scope: Scope, request: watch_pb2.WatchRequest, checkpoints: bool, give_up_after: float) -> None:
        self._scope = scope
        self._runtime = scope.router.runtime
        self._request = request
        self._checkpoints = checkpoints
        self._give_up_after = give_up_after
        self._timeout = scope.timeout()
        # Three checkpoints, and an allowance for a busy machine.
        self._silence_max = 3 * request.checkpoint_interval.ToTimedelta().total_seconds() + 5
        purpose = Purpose(Need.REGIONAL if request.origin_filter else Need.READ)
        self._stream = Resumable(scope.trip(purpose), methods.WATCH, request)
        self._token = request.resume_token
        # Each event with the token that covers it, if there is one.
        self._buffered: deque[tuple[Event, bytes]] = deque()
        # It outlives a caller that stops waiting, so that no response is lost.
        self._receiving: Job[watch_pb2.WatchResponse | None] | None = None
        self._connected_at: float | None = None
        self._give_up_at: float | None = None
        self._polled_at = monotonic()
        self._process = os.getpid()
        self._is_started = False
        self._is_closed = False

    @property
    def token(self) -> bytes:
        """The position to resume from, in any region. It covers only events that were already returned."""
        return self._token

    async def __aenter__(self) -> Watch:
        try:
            while not self._is_started and not self._is_closed:
                await self._fill(math.inf)
        except BaseException:
            self.close()
            raise
        self._skip_checkpoints()
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()

    def __aiter__(self) -> Watch:
        return self

    async def __anext__(self) -> Event:
        found = await self.poll(math.inf)
        if found is None:
            raise StopAsyncIteration
        return found

    async def poll(self, timeout: Duration = 0) -> Event | None:
        """The next event, or `None` if none arrives in time or the watch is closed."""
        until = monotonic() + encode.seconds(timeout, "timeout")
        while not self._is_closed:
            self._skip_checkpoints()
            if self._buffered:
                return self._take()
            if not await self._fill(until) and monotonic() >= until:
                break
        return None

    def close(self) -> None:
        """Ends the watch, and the loop that waits for its events."""
        self._is_closed = True
        self._stream.close()

    def _take(self) -> Event:
        found, token = self._buffered.popleft()
        self._token = token or self._token
        return found

    def _skip_checkpoints(self) -> None:
        while not self._checkpoints and self._buffered and isinstance(self._buffered[0][0], Checkpoint):
            self._take()

    async def _fill(self, until: float) -> bool:
        """Waits for one response, but at most a second, to notice `close`. Returns whether it has arrived."""
        self._polled_at = monotonic()
        if self._process != os.getpid():
            # The job has stayed in the parent.
            self._process, self._receiving = os.getpid(), None
            self._stream.close()
        if self._receiving is None:
            self._runtime.check_open()
            self._receiving = self._runtime.spawn(self._receive)
        if not await self._runtime.wait([self._receiving], min(until, monotonic() + 1)) or self._is_closed:
            return False
        # After an error, the job stays, so that every later call raises it.
        response = self._receiving.result()
        if response is None:
            self._receiving = None
            return False
        events = [event(message) for message in response.events]
        self._receiving, self._is_started = None, True
        if events:
            self._buffered.extend((found, b"") for found in events[:-1])
            self._buffered.append((events[-1], response.resume_token))
            if response.resume_token:
                self._request.resume_token = response.resume_token
        return True

    async def _receive(self) -> watch_pb2.WatchResponse | None:
        """`None` if the connection is broken and the consumer has stopped waiting, as when it was cancelled."""
        request = self._request
        if not self._is_started and request.HasField("snapshot"):
            try:
                request.linearizable |= await await_session(
                    self._scope, request.prefix, request.start_key, request.end_key
                )
            except UnavailableError as error:
                self._give_up_at = self._give_up_at or monotonic() + self._give_up_after
                may_wait = self._scope.has_connected or self._give_up_after < math.inf
                if error.reason == "SESSION_NOT_CAUGHT_UP" or not may_wait or monotonic() >= self._give_up_at:
                    raise
                await self._runtime.sleep(_RETRY_PAUSE)
                return None
        revoked: TomboloError | None = None
        while not self._is_closed:
            if not self._stream.is_open:
                if monotonic() - self._polled_at > _UNATTENDED_AFTER:
                    return None
                await self._open()
                continue
            is_first = self._connected_at is None
            wait_max = self._timeout if is_first else self._silence_max
            try:
                response = await self._stream.read(wait_max=wait_max, is_idle=not is_first)
                if response is None:
                    raise UnavailableError("the server closed the watch")
            except TomboloError as error:
                if self._is_closed:
                    break
                if self._connected_at is not None and monotonic() - self._connected_at >= _WORKING_AFTER:
                    self._works()
                self._give_up_at = self._give_up_at or monotonic() + self._give_up_after
                if error.code == "DEADLINE_EXCEEDED":  # The node has waited in vain, as for a quorum.
                    error = UnavailableError(error.message, code="UNAVAILABLE", reason=error.reason)
                elif error.code == "UNAUTHENTICATED" and not is_first:
                    # The token of the stream has expired or was revoked. The client may have a new one.
                    revoked = error
                    self._stream.close()
                    await self._runtime.sleep(_RETRY_PAUSE)
                    continue
                elif error.code == "UNAUTHENTICATED":
                    # Only the first error has the resume token.
                    error = revoked or error
                await self._stream.recover(error, min(self._give_up_at, monotonic() + _STEP_MAX))
                continue
            self._connected_at = self._connected_at or monotonic()
            if not is_first or not all(message.HasField("checkpoint") for message in response.events):
                self._works()
            return response
        self._stream.close()
        raise ClosedError("the watch is closed")

    async def _open(self) -> None:
        """Opens the stream, unless no region answers and the watch has no limit."""
        self._connected_at = None
        if self._give_up_after < math.inf:
            await self._stream.open(self._give_up_at or monotonic() + max(self._give_up_after, self._timeout))
        elif not self._scope.has_connected:
            await self._stream.open(monotonic() + max(_FIRST_ANSWER_TIMEOUT, self._timeout))
        else:
            try:
                await self._stream.open(monotonic() + self._timeout)
            except UnavailableError:
                await self._runtime.sleep(_RETRY_PAUSE)

    def _works(self) -> None:
        self._give_up_at = None
        self._stream.succeeded()
