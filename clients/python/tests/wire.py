"""A node that answers with scripted HTTP/2 frames, for what proxies, networks and faulty servers do."""

import base64
import contextlib
import socket
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace

import hpack
from google.rpc import error_details_pb2, status_pb2

from support import free_ports
from tombolo._proto.cluster_pb2 import GetClusterResponse

DATA, HEADERS, RST_STREAM, SETTINGS, PUSH_PROMISE, PING, GOAWAY, WINDOW_UPDATE, CONTINUATION = 0, 1, *range(3, 10)
END_STREAM, ACK, END_HEADERS, PADDED = 1, 1, 4, 8
HEADER_TABLE_SIZE, MAX_CONCURRENT_STREAMS, INITIAL_WINDOW_SIZE, MAX_FRAME_SIZE = 1, 3, 4, 5
GRPC = {":status": "200", "content-type": "application/grpc"}


@dataclass(frozen=True)
class Frame:
    kind: int
    flags: int = 0
    payload: bytes | Callable[[int], bytes] = b""
    stream: int | None = None
    """By default, that of the request."""

    def encode(self, stream: int) -> bytes:
        payload = self.payload(stream) if callable(self.payload) else self.payload
        head = len(payload).to_bytes(3, "big") + bytes([self.kind, self.flags])
        return head + u32(stream if self.stream is None else self.stream) + payload


def u32(number: int) -> bytes:
    return number.to_bytes(4, "big")


def headers(fields: dict[str, str], flags: int = 0) -> Frame:
    return Frame(HEADERS, END_HEADERS | flags, hpack.Encoder().encode(fields))


def trailers(status: object, fields: dict[str, str] | None = None) -> Frame:
    return headers({**(fields or {}), "grpc-status": str(status)}, END_STREAM)


def details(reason: str, domain: str = "tombolo", **metadata: str) -> dict[str, str]:
    status = status_pb2.Status()
    status.details.add().Pack(error_details_pb2.ErrorInfo(reason=reason, domain=domain, metadata=metadata))
    return {"grpc-status-details-bin": base64.b64encode(status.SerializeToString()).decode()}


def message(encoded: bytes = b"") -> Frame:
    return Frame(DATA, 0, b"\0" + u32(len(encoded)) + encoded)


def settings(values: dict[int, int]) -> Frame:
    return Frame(SETTINGS, 0, b"".join(name.to_bytes(2, "big") + u32(value) for name, value in values.items()), 0)


def reset(code: int) -> Frame:
    return Frame(RST_STREAM, 0, u32(code))


def go_away(code: int, *, accepts: bool) -> Frame:
    """Its last stream is that of the request, or the one before."""
    return Frame(GOAWAY, 0, lambda stream: u32(stream if accepts else stream - 2) + u32(code), 0)


CLOSE = Frame(-1)
OK = [headers(GRPC), message(), trailers(0)]


@dataclass
class Request:
    peer: "Peer"
    stream: int
    fields: list[tuple[str, str]]
    size: int = 0

    @property
    def method(self) -> str:
        return dict(self.fields)[":path"].rpartition("/")[2]

    def answer(self, *frames: Frame) -> None:
        self.peer.send(*frames, stream=self.stream)


@dataclass
class Peer:
    """One connection of the client."""

    tcp: socket.socket
    frames: list[Frame] = field(default_factory=list)
    is_forgotten: bool = False
    """Whether nothing reaches the client any more."""

    def send(self, *frames: Frame, stream: int = 0) -> None:
        if not self.is_forgotten:
            self.tcp.sendall(b"".join(frame.encode(stream) for frame in frames if frame is not CLOSE))
        if CLOSE in frames:
            self.is_forgotten = True
            self.tcp.shutdown(socket.SHUT_WR)

    def read(self) -> Iterator[Frame]:
        with self.tcp.makefile("rb") as file:
            file.read(24)
            while len(head := file.read(9)) == 9:
                payload = file.read(int.from_bytes(head[:3], "big"))
                self.frames.append(frame := Frame(head[3], head[4], payload, int.from_bytes(head[5:], "big")))
                yield frame

    def payloads(self, kind: int) -> list[bytes]:
        return [frame.payload for frame in self.frames if frame.kind == kind]


class Node:
    """`script` has the next replies of each method, and the last one repeats. An empty reply is silence."""

    def __init__(self) -> None:
        self.script: dict[str, list[list[Frame]]] = {}
        self.settings: dict[int, int] = {}
        self.skipped_acks = 0
        """Go acknowledges several SETTINGS frames with one frame."""
        self.peers: list[Peer] = []
        self._requests: list[Request] = []
        self._listener = socket.create_server(("127.0.0.1", free_ports(1)))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self.region = [self]
        threading.Thread(target=self._accept, daemon=True).start()

    def close(self) -> None:
        for tcp in [self._listener, *(peer.tcp for peer in self.peers)]:
            with contextlib.suppress(OSError):
                tcp.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def requests(self, method: str) -> list[Request]:
        return [request for request in self._requests if request.method == method]

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                self.peers.append(peer := Peer(self._listener.accept()[0]))
                threading.Thread(target=self._serve, args=(peer,), daemon=True).start()

    def _serve(self, peer: Peer) -> None:
        decoder, requests = hpack.Decoder(), {}
        with peer.tcp, contextlib.suppress(OSError):
            peer.tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            peer.send(settings(self.settings), Frame(WINDOW_UPDATE, 0, u32(1 << 30)))
            for frame in peer.read():
                if frame.kind == SETTINGS and not frame.flags:
                    self.skipped_acks -= 1
                    if self.skipped_acks < 0:
                        peer.send(replace(frame, flags=ACK, payload=b""))
                elif frame.kind == HEADERS:
                    requests[frame.stream] = Request(peer, frame.stream, decoder.decode(frame.payload))
                    self._requests.append(requests[frame.stream])
                elif frame.kind == DATA:
                    request = requests[frame.stream]
                    request.size += len(frame.payload)
                    if frame.flags & END_STREAM:
                        request.answer(*self._reply(request.method))

    def _reply(self, method: str) -> list[Frame]:
        if script := self.script.get(method):
            return script.pop(0) if len(script) > 1 else script[0]
        if method != "GetCluster":
            return OK
        nodes = [{"node_id": number, "client_address": it.address} for number, it in enumerate(self.region, 1)]
        cluster = GetClusterResponse(region="us", founding_id=7, shard_count=1, nodes=nodes)
        return [headers(GRPC), message(cluster.SerializeToString()), trailers(0)]
