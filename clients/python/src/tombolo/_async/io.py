"""Channels, tasks and waits on asyncio. `_sync/io.py` has the same interface, on threads.

Points in time are those of `time.monotonic`.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable, Collection, Coroutine
from typing import Any, Generic, TypeAlias, TypeVar, cast

import grpc
from google.protobuf.message import Message
from typing_extensions import TypeVarTuple, Unpack

from .._config import ChannelOptions
from .._methods import Method, Reply
from .._status import closed, from_status
from ..errors import InvalidArgumentError

T = TypeVar("T")
Arguments = TypeVarTuple("Arguments")
Job: TypeAlias = asyncio.Task[T]


class Event:
    def __init__(self) -> None:
        self._event = asyncio.Event()
        self.set = self._event.set
        self.is_set = self._event.is_set

    async def wait(self, timeout: float) -> bool:
        with contextlib.suppress(asyncio.TimeoutError):
            await asyncio.wait_for(self._event.wait(), timeout)
        return self.is_set()


class Channel:
    def __init__(self, target: str, credentials: grpc.ChannelCredentials | None, options: ChannelOptions) -> None:
        if credentials is None:
            self._channel = grpc.aio.insecure_channel(target, options)
        else:
            self._channel = grpc.aio.secure_channel(target, credentials, options)
        self._awaited: set[grpc.aio.Call] = set()
        self._is_closed = False

    async def unary(self, method: Method[Reply], request: Message, metadata: dict[str, str], timeout: float) -> Reply:
        if self._is_closed:
            raise closed()
        send = self._channel.unary_unary(method.path, type(request).SerializeToString, method.reply.FromString)
        call = send(request, metadata=tuple(metadata.items()), timeout=timeout)
        return await self.complete(call, call)

    def stream(self, method: Method[Reply], request: Message, metadata: dict[str, str]) -> Stream[Reply]:
        if self._is_closed:
            raise closed()
        send = self._channel.unary_stream(method.path, type(request).SerializeToString, method.reply.FromString)
        return Stream(self, send(request, metadata=tuple(metadata.items())))

    async def complete(self, call: grpc.aio.Call, step: Awaitable[T]) -> T:
        self._awaited.add(call)
        try:
            return await step
        except grpc.aio.AioRpcError as error:
            raise from_status(error.code().name, error.details(), error.trailing_metadata()) from None
        except asyncio.CancelledError:
            if self._is_closed:
                raise closed() from None
            raise
        finally:
            self._awaited.discard(call)

    async def close(self) -> None:
        self._is_closed = True
        for call in list(self._awaited):
            call.cancel()
        await self._channel.close(None)


class Stream(Generic[Reply]):
    def __init__(self, channel: Channel, call: grpc.aio.UnaryStreamCall[Any, Reply]) -> None:
        self._channel = channel
        self._call = call
        self._is_cancelled = False

    async def read(self) -> Reply | None:
        """The next message, or `None` at the end."""
        try:
            message = await self._channel.complete(self._call, self._call.read())
        except asyncio.CancelledError:
            if self._is_cancelled:
                raise from_status("CANCELLED", "the stream was cancelled", None) from None
            raise
        return cast(Reply, message) if isinstance(message, Message) else None

    def cancel(self) -> None:
        self._is_cancelled = True
        self._call.cancel()


class Runtime:
    """Owns the channels and the tasks of one client."""

    def __init__(self) -> None:
        self._closed = Event()
        self._channels: list[Channel] = []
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

    def open(self, target: str, credentials: grpc.ChannelCredentials | None, options: ChannelOptions) -> Channel:
        self.check_open()
        self._channels.append(Channel(target, credentials, options))
        return self._channels[-1]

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

    async def sleep(self, seconds: float) -> None:
        if seconds > 0 and await self._closed.wait(seconds):
            raise closed()

    async def close(self) -> None:
        self._closed.set()
        while self._channels:
            await self._channels.pop().close()
        if self._jobs:
            await asyncio.wait(self._jobs, timeout=1)
