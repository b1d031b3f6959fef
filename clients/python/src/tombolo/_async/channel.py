"""The calls to one address. They share a connection, which is opened when it is needed."""

from __future__ import annotations

import copy
import os
import threading
import weakref
from time import monotonic
from typing import Any, Generic

from google.protobuf.message import DecodeError, Message

from .. import _process as process
from .. import _status as status
from .._call import Call
from .._config import Config, host_of
from .._connection import Connection
from .._methods import Method, Reply
from .._patience import Patience, Watchdog
from ..errors import TomboloError, UnavailableError
from .io import Job, Runtime, Signal, Socket, resolve

# The head start of each address of a name over the next.
_STAGGER = 0.25


class Channel:
    def __init__(self, runtime: Runtime, config: Config, address: str, region: str | None) -> None:
        self.runtime, self.address = runtime, address
        self._config, self._region = config, region
        # A signal handler may make a call.
        self._lock = threading.RLock()
        self._connection: Connection | None = None
        self._connecting: Job[Connection | TomboloError] | None = None
        self._sockets: weakref.WeakSet[Socket] = weakref.WeakSet()

    def __del__(self) -> None:
        for socket in list(self._sockets):
            socket.abort()

    async def unary(
        self,
        method: Method[Reply],
        request: Message,
        metadata: dict[str, str],
        patience: Patience,
        until: float,
        server_until: float | None = None,
    ) -> Reply:
        """With `server_until`, the server must begin its reply earlier than it has to arrive."""
        stream = Stream(self, method, request, metadata, server_until or until)
        try:
            reply = await stream.read(patience, until)
            if reply is None or await stream.read(patience, until) is not None:
                raise status.from_status("INTERNAL", "the server has not sent exactly one reply")
            return reply
        finally:
            stream.cancel()

    async def connection(self, until: float) -> Connection:
        if connection := self._connection:
            self.runtime.doubt.check(connection)
        with self._lock:
            # In this order, because the job sets the connection without the lock.
            is_connecting = self._connecting is not None and not self._connecting.done()
            if self._connection and not self._connection.is_retired:
                return self._connection
            if self._connecting is None or not is_connecting:
                self._connecting = self.runtime.spawn(self._connect)
            job = self._connecting
        has_ended = await self.runtime.wait([job], until)
        self.runtime.check_open()
        result = job.result() if has_ended else status.not_sent(f"{self.address} did not answer in time")
        if isinstance(result, TomboloError):
            raise copy.copy(result)
        return result

    async def _connect(self) -> Connection | TomboloError:
        """Uses the first address whose server answers. The system accepts connections also for a stopped process."""
        try:
            peers = await resolve(host_of(self.address), int(self.address.rpartition(":")[2]))
        except (OSError, ValueError) as error:
            return status.not_sent(f"cannot resolve {self.address}: {error}")
        pending: dict[Job[Connection | str], Socket] = {}
        cause = "no reply in time"
        try:
            while peers or pending:
                if peers:
                    socket, until = self.runtime.socket(), monotonic() + max(self._config.connect_timeout, 0.1)
                    self._sockets.add(socket)
                    pending[self.runtime.spawn(self._establish, socket, peers.pop(0), until)] = socket
                await self.runtime.wait(pending, monotonic() + _STAGGER)
                for job in [job for job in pending if job.done()]:
                    if isinstance(result := job.result(), Connection):
                        del pending[job]
                        self._connection = result
                        return result
                    pending.pop(job).abort()
                    cause = result
        finally:
            for socket in pending.values():
                socket.abort()
        return status.not_sent(f"cannot connect to {self.address}: {cause}")

    async def _establish(self, socket: Socket, peer: tuple[Any, ...], until: float) -> Connection | str:
        """Returns the cause of a failure."""
        changed = Signal()
        try:
            tls = self._config.encryption(self.address, self._region)
            connection = Connection(self.address, socket, tls, changed.set)
            await socket.connect(peer, connection, until)
        except TimeoutError:
            return "no reply in time"
        except (OSError, ValueError) as error:
            return os.strerror(error.errno).lower() if isinstance(error, OSError) and error.errno else str(error)
        connection.begin()
        await changed.wait(until)
        if connection.error:
            return connection.error.message
        return connection if connection.is_established else "no reply in time"


class Stream(Generic[Reply]):
    """The replies of one call, for one reader. The first `read` sends the request."""

    def __init__(
        self,
        channel: Channel,
        method: Method[Reply],
        request: Message,
        metadata: dict[str, str],
        server_until: float | None = None,
    ) -> None:
        self._connection: Connection | None = None
        self._channel, self._method, self._server_until = channel, method, server_until
        self._process = process.identity()
        self._changed = Signal()
        self._call = Call(method.path, request.SerializeToString(), metadata, self._changed.set)
        self._is_cancelled = False

    def __del__(self) -> None:
        self.cancel()

    async def read(self, patience: Patience, until: float) -> Reply | None:
        """The next message, or `None` at the end."""
        self._check()
        call, connection = self._call, self._connection or await self._start(patience, until)
        try:
            await self._wait(connection, patience, until)
        except BaseException:  # Also the caller's own timeout, which cancels its task.
            if not call.has_ended:
                self._channel.runtime.doubt.note_given_up(connection)
            raise
        if call.replies:
            try:
                return self._method.reply.FromString(connection.take(call))
            except DecodeError as error:
                raise status.from_status("INTERNAL", f"a reply is malformed: {error}") from None
        if call.error:
            raise copy.copy(call.error)
        return None

    async def _wait(self, connection: Connection, patience: Patience, until: float) -> None:
        watchdog = Watchdog(connection, self._call, patience)
        while not self._call.has_ended and not self._call.replies:
            if monotonic() >= until:
                raise status.no_answer(self._channel.address)
            if watchdog.gives_up():
                patience.grow()
                raise status.no_answer(self._channel.address)
            await self._changed.wait(min(until, watchdog.check_at))
            self._check()

    async def _start(self, patience: Patience, until: float) -> Connection:
        while True:
            connection = await self._channel.connection(min(until, monotonic() + patience.interval + patience.silence))
            self._check()
            if self._server_until is not None:
                self._call.timeout = self._server_until - monotonic()
            if connection.start(self._call):
                break
            if monotonic() >= until:
                raise status.not_sent("the connection takes no more calls")
        self._connection = connection
        if self._is_cancelled:
            self.cancel()
        return connection

    def _check(self) -> None:
        self._channel.runtime.check_open()
        if self._process != process.identity():
            raise UnavailableError("the connection has stayed in the parent process", reason="FORKED")

    def cancel(self) -> None:
        self._is_cancelled = True
        if self._connection and not self._call.has_ended and self._process == process.identity():
            self._connection.cancel(self._call)
