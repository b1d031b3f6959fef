"""Sockets, tasks and waits on asyncio. `_sync/io.py` has the same interface, on threads.

Points in time are those of `time.monotonic`.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import time
import weakref
from collections.abc import Awaitable, Callable, Collection, Coroutine
from typing import Any, TypeAlias, TypeVar, cast

from typing_extensions import TypeVarTuple, Unpack

from .._budget import Budget
from .._connection import Connection
from .._patience import Doubt
from .._status import closed
from ..errors import InvalidArgumentError

T = TypeVar("T")
Arguments = TypeVarTuple("Arguments")
Job: TypeAlias = asyncio.Task[T]
# A timer can end this much too early.
_TIMER_SLACK = 0.02


class Event:
    def __init__(self) -> None:
        self._event = asyncio.Event()
        self.set = self._event.set
        self.is_set = self._event.is_set

    async def wait(self, timeout: float) -> bool:
        with contextlib.suppress(asyncio.TimeoutError):
            await asyncio.wait_for(self._event.wait(), timeout)
        return self.is_set()


class Signal:
    """Ends the current or the next wait of one waiter."""

    def __init__(self) -> None:
        self._event = asyncio.Event()

    def set(self) -> None:
        with contextlib.suppress(RuntimeError):  # The loop is closed.
            self._event.set()

    async def wait(self, until: float) -> None:
        timer = asyncio.get_running_loop().call_later(until - time.monotonic(), self.set)
        try:
            await self._event.wait()
        finally:
            timer.cancel()
            self._event.clear()


async def resolve(host: str, port: int) -> list[tuple[Any, ...]]:
    try:
        # An IP address needs no thread of the loop's executor, which may be busy.
        return list(socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST))
    except OSError:
        return list(await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM))


class Socket(asyncio.Protocol):
    """A TCP connection whose writes never wait. Finalizers may write and abort, in any thread or process."""

    _connection: Connection

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._process = os.getpid()
        self._transport: asyncio.Transport | None = None
        self._is_aborted = False

    async def connect(self, peer: tuple[Any, ...], connection: Connection, until: float) -> None:
        self._connection = connection
        try:
            await asyncio.wait_for(self._loop.create_connection(lambda: self, *peer[4][:2]), until - time.monotonic())
        except asyncio.TimeoutError:
            raise TimeoutError from None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        if self._is_aborted:
            self.abort()

    def data_received(self, data: bytes) -> None:
        self._connection.receive(data)

    def eof_received(self) -> bool:
        """Keeps the transport open for `abort`, which does not wait for unsent data."""
        self._connection.lost(None)
        return True

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        self._connection.lost(exc)

    def write(self, data: bytes) -> None:
        self._in_loop(lambda transport: transport.write(data))

    def abort(self) -> None:
        self._is_aborted = True
        self._in_loop(lambda transport: transport.abort())

    def _in_loop(self, action: Callable[[asyncio.Transport], None]) -> None:
        def run() -> None:
            if self._transport and not self._transport.is_closing():
                action(self._transport)

        if self._process == os.getpid():
            with contextlib.suppress(RuntimeError):  # The loop is closed.
                self._loop.call_soon_threadsafe(run)


class OutOfTime(Exception):
    """`Runtime.limit` has ended its work."""


class Runtime:
    """Owns the sockets and the tasks of one client."""

    def __init__(self) -> None:
        self.budget = Budget()
        self.doubt = Doubt()
        self._closed = Event()
        self._sockets: weakref.WeakSet[Socket] = weakref.WeakSet()
        self._jobs: set[Job[Any]] = set()
        self._loop: asyncio.AbstractEventLoop | None = None

    def after_fork(self, reset: Callable[[], None]) -> None:
        """Does nothing: the client belongs to an event loop, which does not survive a fork."""

    def check_open(self) -> None:
        if self._closed.is_set():
            raise closed()
        loop = asyncio.get_running_loop()
        self._loop = self._loop or loop
        if self._loop is not loop:
            raise InvalidArgumentError("the client belongs to another event loop: create one for each loop")

    def socket(self) -> Socket:
        self.check_open()
        self._sockets.add(created := Socket())
        return created

    def spawn(
        self, function: Callable[[Unpack[Arguments]], Coroutine[Any, Any, T]], *arguments: Unpack[Arguments]
    ) -> Job[T]:
        # Not `create_task`: an eager task factory would run the job while its caller holds a lock.
        job = asyncio.Task(function(*arguments))
        self._jobs.add(job)
        job.add_done_callback(self._forget)
        return job

    def _forget(self, job: Job[Any]) -> None:
        self._jobs.discard(job)
        if not job.cancelled():
            job.exception()  # Otherwise asyncio logs the errors that nobody has waited for.

    def discard(self, job: Job[Any]) -> None:
        """Says that nobody needs the result any more."""
        job.cancel()

    async def wait(self, jobs: Collection[Job[Any]], until: float) -> bool:
        """Waits for the first job to end. Returns whether one has."""
        timeout = max(until - time.monotonic(), 0)
        done, _ = await asyncio.wait(jobs, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
        return bool(done)

    async def limit(self, work: Awaitable[T], until: float) -> T:
        """Cancels the work at `until`."""
        try:
            return await asyncio.wait_for(work, until - time.monotonic())
        except asyncio.TimeoutError:
            # An earlier timeout is that of the work itself.
            if until <= time.monotonic() + _TIMER_SLACK:
                raise OutOfTime from None
            raise

    async def sleep(self, seconds: float) -> None:
        if seconds > 0 and await self._closed.wait(seconds):
            raise closed()

    async def close(self) -> None:
        self._closed.set()
        for opened in list(self._sockets):
            opened.abort()
        # One turn of the loop aborts the transports, and the next closes their sockets.
        for _ in range(2):
            await asyncio.sleep(0)
        if self._jobs:
            await asyncio.wait(self._jobs, timeout=1)
