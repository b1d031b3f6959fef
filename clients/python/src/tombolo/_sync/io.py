"""Channels, jobs and waits on threads. `_async/io.py` has the same interface, on asyncio.

A call runs in its caller's thread; only waits with a limit, and work in the background, have threads of their own.
Points in time are those of `time.monotonic`.
"""

from __future__ import annotations

import contextvars
import os
import threading
import time
import weakref
from collections.abc import Callable, Collection
from concurrent import futures
from typing import Any, Generic, TypeAlias, TypeVar

import grpc
from google.protobuf.message import Message
from typing_extensions import TypeVarTuple, Unpack

from .. import _process as process
from .._config import ChannelOptions
from .._methods import Method, Reply
from .._status import closed, from_status
from ..errors import ClosedError, UnavailableError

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


class Channel:
    def __init__(self, target: str, credentials: grpc.ChannelCredentials | None, options: ChannelOptions) -> None:
        def connect() -> grpc.Channel:
            if credentials is None:
                return grpc.insecure_channel(target, options)
            return grpc.secure_channel(target, credentials, options)

        self._connection = process.Connection(connect)
        self._is_closed = False

    def _open(self) -> grpc.Channel:
        channel = self._connection.get()
        if self._is_closed:
            self._connection.close()
        return channel

    def unary(self, method: Method[Reply], request: Message, metadata: dict[str, str], timeout: float) -> Reply:
        channel = self._open()

        def call() -> Reply:
            send = channel.unary_unary(method.path, type(request).SerializeToString, method.reply.FromString)
            return send(request, metadata=tuple(metadata.items()), timeout=timeout)

        return self.complete(channel, lambda: process.delaying_forks(call))

    def stream(self, method: Method[Reply], request: Message, metadata: dict[str, str]) -> Stream[Reply]:
        channel = self._open()

        def call() -> Stream[Reply]:
            send = channel.unary_stream(method.path, type(request).SerializeToString, method.reply.FromString)
            replies = send(request, metadata=tuple(metadata.items()))
            return Stream(lambda: self.complete(channel, lambda: next(replies, None)), replies.cancel)

        try:
            return self.complete(channel, call)
        except UnavailableError:
            if channel is self._connection.current:
                raise
            # Callers expect the failure of a connection only when they read.
            return self.stream(method, request, metadata)

    def complete(self, channel: grpc.Channel, step: Callable[[], T]) -> T:
        self._check_current(channel)
        try:
            return step()
        except grpc.RpcError as error:
            self._check_current(channel)
            raise from_status(error.code().name, error.details(), error.trailing_metadata()) from None
        except ValueError:
            self._check_current(channel)
            raise

    def _check_current(self, channel: grpc.Channel) -> None:
        _check_owner()
        if self._is_closed:
            raise closed() from None
        if channel is not self._connection.current:
            raise UnavailableError("a fork has interrupted the call", reason="FORKED") from None

    def close(self) -> None:
        self._is_closed = True
        self._connection.close()


class Stream(Generic[Reply]):
    def __init__(self, read: Callable[[], Reply | None], cancel: Callable[[], object]) -> None:
        self.read = read
        """The next message, or `None` at the end."""
        self._cancel = cancel
        self._process = process.identity()

    def cancel(self) -> None:
        if self._process == process.identity():
            self._cancel()


class Runtime:
    """Owns the channels of one client."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._closed = Event()
        self._channels: list[Channel] = []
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
                self._lock, self._closed, self._channels = threading.Lock(), Event(), []
                for reference in self._resets:
                    if reset := reference():
                        reset()
                self._process = process.identity()

    def open(self, target: str, credentials: grpc.ChannelCredentials | None, options: ChannelOptions) -> Channel:
        with self._lock:
            self.check_open()
            self._channels.append(Channel(target, credentials, options))
            return self._channels[-1]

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

    def sleep(self, seconds: float) -> None:
        if seconds > 0 and self._closed.wait(seconds):
            raise closed()
        _check_owner()

    def close(self) -> None:
        self._adopt()
        with self._lock:
            self._closed.set()
            channels, self._channels = self._channels, []
        for channel in channels:
            channel.close()
