"""A router that delays and drops IP packets, so that the kernel's own TCP runs from end to end.

Site B listens on 127.0.0.1, and site A reaches it at 127.1.A.B. The router returns such a packet with its addresses
swapped. It needs a network namespace of its own.
"""

import asyncio
import contextlib
import fcntl
import multiprocessing
import os
import selectors
import struct
import subprocess
import time
from collections import defaultdict, deque
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from multiprocessing.connection import Connection

Pair = tuple[int, int]
CLIENT, RAFT, LINK, HTTP = range(4)
_TUNSETIFF, _TUN_WITHOUT_HEADER = 0x400454CA, 0x1001
_SYN, _RST, _ACK = 0x02, 0x04, 0x10


def port(site: int, kind: int) -> int:
    return 20000 + 4 * site + kind


def link_address(source: int, target: int) -> str:
    host = "127.0.0.1" if source == target else f"127.1.{source}.{target}"
    return f"{host}:{port(target, LINK)}"


@dataclass(frozen=True)
class Link:
    """One direction between two sites. Its queue holds one round trip, and at least 100 ms."""

    round_trip: float = 0.08
    mbit: float = 100
    is_down: bool = False


@dataclass
class _Wire:
    link: Link = Link()
    sent: int = 0
    free_at: float = 0
    queue: deque[tuple[float, bytes]] = field(default_factory=deque)


class _Router:
    def __init__(self, pipe: Connection) -> None:
        self.pipe = pipe
        self.wires: defaultdict[Pair, _Wire] = defaultdict(_Wire)
        # Whether each connection is broken, by its sites and the port of the caller.
        self.flows: dict[tuple[int, int, int], bool] = {}
        self.device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
        fcntl.ioctl(self.device, _TUNSETIFF, struct.pack("16sH", b"wan", _TUN_WITHOUT_HEADER))
        for words in (
            "ip link set lo up",
            "ip link set wan up txqueuelen 20000",
            "ip route add 127.1.0.0/16 dev wan src 127.0.0.1 table local congctl cubic",
        ):
            subprocess.run(words.split(), check=True)
        with open("/proc/sys/net/ipv4/conf/wan/route_localnet", "w") as setting:
            setting.write("1")
        # Only select() has timers below a millisecond.
        self.loop = asyncio.SelectorEventLoop(selectors.SelectSelector())
        self.loop.add_reader(self.device, self.read)
        self.loop.add_reader(pipe.fileno(), self.obey)
        self.loop.run_forever()

    def obey(self) -> None:
        pairs, changes, resets = self.pipe.recv()
        for pair in pairs:
            self.wires[pair].link = replace(self.wires[pair].link, **changes)
        self.flows |= {flow: True for flow in self.flows if resets and flow[:2] in pairs}
        self.pipe.send(sum(self.wires[pair].sent for pair in pairs))

    def read(self) -> None:
        with contextlib.suppress(BlockingIOError):
            for _ in range(64):
                packet = os.read(self.device, 65536)
                if packet[0] == 0x45 and packet[9] == 6:
                    self.route(packet[:12] + packet[16:20] + packet[12:16] + packet[20:])

    def route(self, packet: bytes) -> None:
        caller, callee, source, target = struct.unpack_from("!BB4xHH", packet, 14)
        is_outward, flags = target == port(callee, LINK), packet[33]
        wire = self.wires[(caller, callee) if is_outward else (callee, caller)]
        flow, link, now = (caller, callee, source if is_outward else target), wire.link, time.monotonic()
        if flags & (_SYN | _ACK) == _SYN:
            self.flows[flow] = False
        if self.flows.get(flow):
            if not flags & _RST:
                os.write(self.device, _refusal(packet))
        elif not link.is_down and wire.free_at - now <= max(0.1, link.round_trip):
            wire.sent += len(packet)
            wire.free_at = max(wire.free_at, now) + len(packet) * 8e-6 / link.mbit
            wire.queue.append((wire.free_at + link.round_trip / 2, packet))
            if len(wire.queue) == 1:
                self.deliver(wire)

    def deliver(self, wire: _Wire) -> None:
        while wire.queue and wire.queue[0][0] <= time.monotonic():
            os.write(self.device, wire.queue.popleft()[1])
        if wire.queue:
            self.loop.call_at(wire.queue[0][0], self.deliver, wire)


def _refusal(packet: bytes) -> bytes:
    """The TCP reset that answers a packet."""

    def checksum(data: bytes) -> bytes:
        return struct.pack("!H", -int.from_bytes(data, "big") % 0xFFFF)

    ip, addresses = b"\x45\0\0\x28\0\0\0\0\x40\x06", packet[12:20]
    tcp = packet[22:24] + packet[20:22] + packet[28:32] + b"\0\0\0\0\x50\x04\0\0"
    return ip + checksum(ip + addresses) + addresses + tcp + checksum(addresses + b"\0\6\0\x14" + tcp) + b"\0\0"


class Network:
    """Controls the router, which runs in a process of its own. Without pairs, a method means all links."""

    SITES_MAX = 12

    def __init__(self) -> None:
        self._pipe, other = multiprocessing.Pipe()
        multiprocessing.get_context("fork").Process(target=_Router, args=(other,), daemon=True).start()
        other.close()
        self.sent()

    def _ask(self, pairs: Sequence[Pair], changes: dict[str, float], resets: bool) -> int:
        sites = range(1, self.SITES_MAX + 1)
        self._pipe.send((pairs or [(a, b) for a in sites for b in sites], changes, resets))
        return int(self._pipe.recv())

    def set(self, *pairs: Pair, **changes: float) -> None:
        """Sets fields of `Link`."""
        self._ask(pairs, changes, False)

    def reset(self, *pairs: Pair) -> None:
        """Breaks the open connections."""
        self._ask(pairs, {}, True)

    def sent(self, *pairs: Pair) -> int:
        """The bytes so far, with packet headers."""
        return self._ask(pairs, {}, False)
