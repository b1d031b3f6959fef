"""Sockets, jobs and waits on threads. `_async/io.py` has the same interface, on asyncio.

A call runs in its caller's thread; each connection, and work in the background, has a thread of its own.
Points in time are those of `time.monotonic`.
"""

from __future__ import annotations

import contextlib
import contextvars
import os
import select
import socket
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Collection
from concurrent import futures
from typing import Any, TypeAlias, TypeVar

from typing_extensions import TypeVarTuple, Unpack

from .. import _process as process
from .._budget import Budget
from .._connection import Connection
from .._patience import Doubt
from .._status import closed
from ..errors import ClosedError

T = TypeVar("T")
Arguments = TypeVarTuple("Arguments")
Job: TypeAlias = futures.Future[T]
Event: TypeAlias = threading.Event
# Within a job, the process that has started it.
_owner = contextvars.ContextVar("owner", default=0)


class _Inherited(BaseException):
    """Ends a job in a forked child. Unlike threads, greenlets continue there, and would write everything twice."""


def _check_owner() -> None:
    if _owner.get() not in (0, os.getpid()):
        raise _Inherited


class Signal:
    """Ends the current or the next wait of one waiter. Unlike an event, it can be set in a signal handler."""

    def __init__(self) -> None:
        self._unset = threading.Lock()
        self._unset.acquire()

    def set(self) -> None:
        with contextlib.suppress(RuntimeError):
            self._unset.release()

    def wait(self, until: float) -> None:
        self._unset.acquire(timeout=_time_left(until))


def _time_left(until: float) -> float:
    return min(max(until - time.monotonic(), 0.001), 3600)


def resolve(host: str, port: int) -> list[tuple[Any, ...]]:
    return list(socket.getaddrinfo(host, port, type=socket.SOCK_STREAM))


class Socket:
    """A TCP connection whose writes never wait. A forked child neither reads, writes nor shuts it down."""

    def __init__(self) -> None:
        self._socket: socket.socket | None = None
        self._process = os.getpid()
        self._is_aborted = False
        # The finalizer of a stream may write while its thread sends.
        self._lock = threading.RLock()
        # While it has items, a thread sends them.
        self._unsent: deque[memoryview] = deque()

    def connect(self, peer: tuple[Any, ...], connection: Connection, until: float) -> None:
        _check_owner()
        tcp = self._socket = socket.socket(*peer[:3])
        # No earlier, because another thread could use the descriptor after the system has reassigned it.
        weakref.finalize(self, tcp.close).atexit = False
        tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        tcp.settimeout(_time_left(until))
        tcp.connect(peer[4])
        tcp.setblocking(False)
        if self._is_aborted:
            self.abort()
        process.start(lambda: self._receive(tcp, connection))

    def _wait(self, tcp: socket.socket, *, to_write: bool) -> bool:
        """Returns whether this process may use the socket."""
        if hasattr(select, "poll"):
            poll = select.poll()
            poll.register(tcp, select.POLLOUT if to_write else select.POLLIN)
            poll.poll()
        else:
            select.select([] if to_write else [tcp], [tcp] if to_write else [], [tcp])
        return self._process == os.getpid() and not self._is_aborted

    def _receive(self, tcp: socket.socket, connection: Connection) -> None:
        try:
            while self._wait(tcp, to_write=False):
                with contextlib.suppress(BlockingIOError):
                    if not (data := tcp.recv(1 << 16)):
                        break
                    connection.receive(data)
        except OSError as error:
            connection.lost(error)
        finally:
            connection.lost(None)

    def write(self, data: bytes) -> None:
        if (tcp := self._socket) is None or self._process != os.getpid():
            return
        with self._lock:
            self._unsent.append(memoryview(data))
            if len(self._unsent) == 1 and not self._send(tcp):
                process.start(lambda: self._send_rest(tcp))

    def _send(self, tcp: socket.socket) -> bool:
        """Returns whether everything is sent."""
        with contextlib.suppress(BlockingIOError):
            while self._unsent:
                self._unsent[0] = self._unsent[0][tcp.send(self._unsent[0]) :]
                if not self._unsent[0]:
                    self._unsent.popleft()
        return not self._unsent

    def _send_rest(self, tcp: socket.socket) -> None:
        try:
            while self._wait(tcp, to_write=True):
                with self._lock:
                    if self._send(tcp):
                        return
        except OSError:
            self.abort()

    def abort(self) -> None:
        self._is_aborted = True
        if self._socket and self._process == os.getpid():
            with contextlib.suppress(OSError):
                self._socket.shutdown(socket.SHUT_RDWR)


class OutOfTime(Exception):
    """`Runtime.limit` has ended its work."""


class Runtime:
    """Owns the sockets of one client."""

    def __init__(self) -> None:
        self.budget = Budget()
        self.doubt = Doubt()
        self._lock = threading.Lock()
        self._closed = Event()
        self._sockets: weakref.WeakSet[Socket] = weakref.WeakSet()
        self._process = process.identity()
        self._resets: list[weakref.WeakMethod[Callable[[], None]]] = []

    def after_fork(self, reset: Callable[[], None]) -> None:
        """Registers a method that replaces locks, jobs and channels. It runs at the first call in a new process."""
        self._resets.append(weakref.WeakMethod(reset))

    def check_open(self) -> None:
        _check_owner()
        if self._closed.is_set():
            raise closed()
        self._adopt()

    def _adopt(self) -> None:
        if self._process == process.identity():
            return
        with process.lock:
            if self._process != process.identity():
                self._lock, self._closed, self._sockets = threading.Lock(), Event(), weakref.WeakSet()
                for reference in self._resets:
                    if reset := reference():
                        reset()
                self._process = process.identity()

    def socket(self) -> Socket:
        with self._lock:
            self.check_open()
            self._sockets.add(created := Socket())
            return created

    def spawn(self, function: Callable[[Unpack[Arguments]], T], *arguments: Unpack[Arguments]) -> Job[T]:
        job: Job[T] = futures.Future()
        owner = _owner.get() or os.getpid()

        def run() -> None:
            _owner.set(owner)
            try:
                job.set_result(function(*arguments))
            except _Inherited:
                job.set_exception(ClosedError("the call has stayed in the parent process"))
            except Exception as error:
                job.set_exception(error)

        # Not a pool: jobs wait for other jobs, and must not delay the end of the program.
        process.start(run)
        return job

    def discard(self, job: Job[Any]) -> None:
        """Says that nobody needs the result any more. A thread cannot be cancelled, so it runs until its timeout."""

    def wait(self, jobs: Collection[Job[Any]], until: float) -> bool:
        """Waits for the first job to end. Returns whether one has."""
        done = futures.wait(jobs, max(until - time.monotonic(), 0), futures.FIRST_COMPLETED).done
        _check_owner()
        return bool(done)

    def limit(self, result: T, until: float) -> T:
        """Does nothing: the work has run in the caller's thread, which cannot be interrupted."""
        return result

    def sleep(self, seconds: float) -> None:
        if seconds > 0 and self._closed.wait(seconds):
            raise closed()
        _check_owner()

    def close(self) -> None:
        self._adopt()
        with self._lock:
            self._closed.set()
            for opened in list(self._sockets):
                opened.abort()
