"""Channels, jobs and waits on threads. `_async/io.py` has the same interface, on asyncio.

A call runs in its caller's thread; only waits with a limit, and work in the background, have threads of their own.
Points in time are those of `time.monotonic`.
"""

from __future__ import annotations

import contextvars
import os
import threading
import time
from collections.abc import Callable, Collection
from concurrent import futures
from typing import Any, Generic, TypeAlias, TypeVar

import grpc
from google.protobuf.message import Message
from typing_extensions import TypeVarTuple, Unpack

from .._config import ChannelOptions
from .._methods import Method, Reply
from .._status import closed, from_status
from ..errors import InvalidArgumentError

T = TypeVar("T")
Arguments = TypeVarTuple("Arguments")
Job: TypeAlias = futures.Future[T]
Event: TypeAlias = threading.Event


class Channel:
    def __init__(self, target: str, credentials: grpc.ChannelCredentials | None, options: ChannelOptions) -> None:
        if credentials is None:
            self._channel = grpc.insecure_channel(target, options)
        else:
            self._channel = grpc.secure_channel(target, credentials, options)
        self._is_closed = False

    def unary(self, method: Method[Reply], request: Message, metadata: dict[str, str], timeout: float) -> Reply:
        def call() -> Reply:
            send = self._channel.unary_unary(method.path, type(request).SerializeToString, method.reply.FromString)
            return send(request, metadata=tuple(metadata.items()), timeout=timeout)

        return self.complete(call)

    def stream(self, method: Method[Reply], request: Message, metadata: dict[str, str]) -> Stream[Reply]:
        def call() -> Stream[Reply]:
            send = self._channel.unary_stream(method.path, type(request).SerializeToString, method.reply.FromString)
            return Stream(self, send(request, metadata=tuple(metadata.items())))

        return self.complete(call)

    def complete(self, step: Callable[[], T]) -> T:
        try:
            return step()
        except grpc.RpcError as error:
            if self._is_closed:
                raise closed() from None
            raise from_status(error.code().name, error.details(), error.trailing_metadata()) from None
        except ValueError:
            if self._is_closed:
                raise closed() from None
            raise

    def close(self) -> None:
        self._is_closed = True
        self._channel.close()


class Stream(Generic[Reply]):
    def __init__(self, channel: Channel, call: grpc._CallIterator[Reply]) -> None:
        self._channel = channel
        self._call = call

    def read(self) -> Reply | None:
        """The next message, or `None` at the end."""
        return self._channel.complete(lambda: next(self._call, None))

    def cancel(self) -> None:
        self._call.cancel()


class Runtime:
    """Owns the channels of one client."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._closed = Event()
        self._channels: list[Channel] = []
        self._process: int | None = None

    def check_open(self) -> None:
        if self._closed.is_set():
            raise closed()
        self._process = self._process or os.getpid()
        if self._process != os.getpid():
            raise InvalidArgumentError("the client was used before a fork, and gRPC's connections do not survive that")

    def open(self, target: str, credentials: grpc.ChannelCredentials | None, options: ChannelOptions) -> Channel:
        with self._lock:
            self.check_open()
            self._channels.append(Channel(target, credentials, options))
            return self._channels[-1]

    def spawn(self, function: Callable[[Unpack[Arguments]], T], *arguments: Unpack[Arguments]) -> Job[T]:
        job: Job[T] = futures.Future()

        def run() -> None:
            try:
                job.set_result(function(*arguments))
            except Exception as error:
                job.set_exception(error)

        # Not a pool: jobs wait for other jobs, and must not delay the end of the program.
        threading.Thread(target=contextvars.copy_context().run, args=(run,), name="tombolo", daemon=True).start()
        return job

    def discard(self, job: Job[Any]) -> None:
        """Says that nobody needs the result any more. A thread cannot be cancelled, so it runs until its timeout."""

    def wait(self, jobs: Collection[Job[Any]], until: float) -> bool:
        """Waits for the first job to end. Returns whether one has."""
        return bool(futures.wait(jobs, max(until - time.monotonic(), 0), futures.FIRST_COMPLETED).done)

    def sleep(self, seconds: float) -> None:
        if seconds > 0 and self._closed.wait(seconds):
            raise closed()

    def close(self) -> None:
        with self._lock:
            self._closed.set()
            channels, self._channels = self._channels, []
        if self._process == os.getpid():
            for channel in channels:
                channel.close()
