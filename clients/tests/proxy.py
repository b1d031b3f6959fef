"""A TCP proxy that loses, delays and cuts what it carries."""

import asyncio
import contextlib
import math
from collections.abc import Iterator
from dataclasses import dataclass

from support import run

HOST = "127.0.0.2"


@dataclass(eq=False)
class _Connection:
    near: asyncio.StreamWriter
    far: asyncio.StreamWriter
    allowance: float
    loses_requests: bool = False
    loses_replies: bool = False


class Proxy:
    """Carries ports of another loopback address to the same ports of 127.0.0.1."""

    def __init__(self) -> None:
        self.lost_bytes = self.carried_bytes = self.accepted = 0
        self.bytes_per_second = math.inf
        """Of each connection and direction."""
        self.is_frozen = False
        """New connections are accepted, but carry nothing."""
        self._connections: set[_Connection] = set()
        self._allowance = math.inf

    def lose_replies(self) -> None:
        """On the open connections, requests arrive, but nothing comes back."""
        for connection in list(self._connections):
            connection.loses_replies = True

    def forget(self) -> None:
        """The open connections carry nothing more, and nobody is told, as with a NAT."""
        for connection in list(self._connections):
            connection.loses_requests = connection.loses_replies = True

    def cut(self) -> None:
        """Resets the open connections."""
        run(self._cut())

    @contextlib.contextmanager
    def holding_replies(self) -> Iterator[None]:
        """Meanwhile, all connections pass only as much of their replies as `allow` says."""
        self._set_allowance(0)
        try:
            yield
        finally:
            self._set_allowance(math.inf)

    def allow(self, size: int) -> None:
        """Lets each open connection pass this many bytes."""
        for connection in list(self._connections):
            connection.allowance = size

    def _set_allowance(self, size: float) -> None:
        self._allowance = size
        for connection in list(self._connections):
            connection.allowance = size

    async def _cut(self) -> None:
        for connection in self._connections:
            connection.near.transport.abort()
            connection.far.transport.abort()

    async def _serve(self, requests: asyncio.StreamReader, near: asyncio.StreamWriter) -> None:
        with contextlib.closing(near), contextlib.suppress(OSError):
            replies, far = await asyncio.open_connection("127.0.0.1", near.get_extra_info("sockname")[1])
            connection = _Connection(near, far, self._allowance, self.is_frozen, self.is_frozen)
            self.accepted += 1
            self._connections.add(connection)
            await asyncio.gather(self._carry_requests(connection, requests), self._carry_replies(connection, replies))
            self._connections.remove(connection)

    async def _pass(self, data: bytes, target: asyncio.StreamWriter) -> None:
        if self.bytes_per_second < math.inf:
            await asyncio.sleep(len(data) / self.bytes_per_second)
        self.carried_bytes += len(data)
        target.write(data)

    async def _carry_requests(self, connection: _Connection, source: asyncio.StreamReader) -> None:
        with contextlib.closing(connection.far), contextlib.suppress(OSError):
            while data := await source.read(4096):
                if connection.loses_requests:
                    self.lost_bytes += len(data)
                else:
                    await self._pass(data, connection.far)

    async def _carry_replies(self, connection: _Connection, source: asyncio.StreamReader) -> None:
        with contextlib.suppress(OSError):
            while not connection.far.is_closing() and (data := await source.read(4096)):
                while connection.allowance <= 0 and not connection.far.is_closing():  # noqa: ASYNC110
                    await asyncio.sleep(0.01)
                connection.allowance -= len(data)
                if connection.loses_replies:
                    self.lost_bytes += len(data)
                else:
                    await self._pass(data, connection.near)
        if not connection.loses_replies:
            connection.near.close()

    @contextlib.contextmanager
    def listening(self, *ports: int, host: str = HOST) -> Iterator[None]:
        async def stop(servers: list[asyncio.Server]) -> None:
            # asyncio leaks a connection that it has accepted in the last moment before a close.
            for server in servers:
                asyncio.get_running_loop().remove_reader(server.sockets[0])
            for _ in range(3):
                await asyncio.sleep(0)
            for server in servers:
                server.close()
            await self._cut()

        servers = [run(asyncio.start_server(self._serve, host, port, backlog=1024)) for port in ports]
        try:
            yield
        finally:
            run(stop(servers))
