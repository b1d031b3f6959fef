"""The client against RFC 9113 and gRPC's "PROTOCOL-HTTP2", and on connections that die silently."""

import asyncio
import contextlib
import re
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Any

import pytest

import tombolo
import wire
from support import PATIENCE, eventually, run
from tombolo import _patience
from tombolo._async.router import _REFRESH_INTERVAL
from tombolo._proto.watch_pb2 import WatchResponse
from wire import CLOSE, GRPC, OK, Frame, Node, details, go_away, headers, message, reset, settings, trailers, u32

Connect = Callable[..., Any]
BEGIN, END = headers(GRPC), trailers(0)
OVERFLOW = Frame(wire.WINDOW_UPDATE, 0, u32(2**31 - 1), 0)
DISK_FULL = [trailers(8, GRPC | details("DISK_FULL"))]
# What follows a write's first attempt: whether it is repeated, and whether its outcome is unknown.
REPEATED, REPEATED_IN_DOUBT, REFUSED, IN_DOUBT = (True, False), (True, True), (False, False), (False, True)


def page(status: int, content_type: str = "text/html") -> list[Frame]:
    return [headers({":status": str(status), "content-type": content_type}), Frame(wire.DATA, wire.END_STREAM, b"<p>")]


def typed(content_type: str) -> list[Frame]:
    return [headers(GRPC | {"content-type": content_type}), message(), END]


SUCCESSES = {
    "1xx": [headers({":status": "100"}), headers({":status": "103"}), *OK],
    "+proto": typed("application/grpc+proto"),
    "a parameter": typed("Application/GRPC; charset=utf-8"),
    "an encoding that is not used": [headers(GRPC | {"grpc-encoding": "gzip"}), message(), END],
    "single bytes": [BEGIN, *[Frame(wire.DATA, 0, b"\0")] * 5, Frame(wire.DATA), END],
    "padding": [BEGIN, Frame(wire.DATA, wire.PADDED, b"\3" + bytes(8)), END],
    "CONTINUATION": [Frame(wire.HEADERS), replace(BEGIN, kind=wire.CONTINUATION), message(), END],
    "an unknown frame": [BEGIN, Frame(0xF0, 0, b"?"), message(), END],
    "new settings": [settings({wire.HEADER_TABLE_SIZE: 0, wire.MAX_FRAME_SIZE: 1 << 20, 0xF0: 1}), *OK],
    "a reset after the end": [*OK, reset(0)],
    "GOAWAY in two steps": [Frame(wire.GOAWAY, 0, u32(2**31 - 1) + u32(0), 0), go_away(0, accepts=True), *OK],
}
FAILURES = {
    **{f"HTTP {it}": (page(it), "UNAVAILABLE", REPEATED_IN_DOUBT) for it in (429, 502, 503, 504)},
    **{f"HTTP {it}": (page(it), "UNKNOWN", REPEATED_IN_DOUBT) for it in (200, 408, 499, 500)},
    **{f"HTTP {it}": (page(it), "UNKNOWN", REFUSED) for it in (301, 308, 405, 413, 415, 431)},
    "HTTP 400": (page(400), "INTERNAL", REFUSED),
    "HTTP 401": (page(401), "UNAUTHENTICATED", REFUSED),
    "HTTP 403": (page(403), "PERMISSION_DENIED", REFUSED),
    "HTTP 404": (page(404), "UNIMPLEMENTED", REFUSED),
    "HTTP 503 without a body": ([headers({":status": "503"}, wire.END_STREAM)], "UNAVAILABLE", REPEATED_IN_DOUBT),
    "HTTP 503 as gRPC": (page(503, "application/grpc"), "UNAVAILABLE", REPEATED_IN_DOUBT),
    "HTTP 503 with a status": ([trailers(7, {":status": "503"})], "PERMISSION_DENIED", REFUSED),
    "1xx at the end": ([headers({":status": "100"}, wire.END_STREAM)], "UNAVAILABLE", REPEATED_IN_DOUBT),
    **{f"reset {it}": ([reset(it)], "INTERNAL", REPEATED_IN_DOUBT) for it in (*range(7), 9, 10, 13, 999)},
    "reset 7": ([reset(7)], "UNAVAILABLE", REPEATED),
    "reset 7 after headers": ([BEGIN, reset(7)], "UNAVAILABLE", REPEATED_IN_DOUBT),
    "reset 8": ([reset(8)], "CANCELLED", REPEATED_IN_DOUBT),
    "reset 11": ([reset(11)], "RESOURCE_EXHAUSTED", REPEATED_IN_DOUBT),
    "reset 12": ([reset(12)], "PERMISSION_DENIED", REPEATED_IN_DOUBT),
    **{f"GOAWAY {it} below": ([go_away(it, accepts=False)], "UNAVAILABLE", REPEATED) for it in (*range(14), 999)},
    **{f"GOAWAY {it}": ([go_away(it, accepts=True), CLOSE], "UNAVAILABLE", REPEATED_IN_DOUBT) for it in range(14)},
    "GOAWAY below after headers": ([BEGIN, go_away(0, accepts=False)], "UNAVAILABLE", REPEATED_IN_DOUBT),
    "GOAWAY with reserved bits": ([Frame(wire.GOAWAY, 0, u32(1 << 31) + u32(0), 1 << 31)], "UNAVAILABLE", REPEATED),
    "a short GOAWAY": ([Frame(wire.GOAWAY, 0, b"", 0)], "UNAVAILABLE", REPEATED_IN_DOUBT),
    "GOAWAY on a stream": ([Frame(wire.GOAWAY, 0, bytes(8))], "UNAVAILABLE", REPEATED_IN_DOUBT),
    "a closed connection": ([BEGIN, message(), CLOSE], "UNAVAILABLE", REPEATED_IN_DOUBT),
    "a push": ([Frame(wire.PUSH_PROMISE, wire.END_HEADERS, u32(2))], "UNAVAILABLE", REPEATED_IN_DOUBT),
    "a large frame": ([BEGIN, message(bytes(1 << 14)), END], "UNAVAILABLE", REPEATED_IN_DOUBT),
    "a window above the limit": ([OVERFLOW], "UNAVAILABLE", REPEATED_IN_DOUBT),
    "an invalid setting": ([settings({wire.MAX_FRAME_SIZE: 1})], "UNAVAILABLE", REPEATED_IN_DOUBT),
    **{
        f"status {status!r}": ([trailers(status, GRPC)], code, sequel)
        for status, code, sequel in [
            (1, "CANCELLED", REPEATED_IN_DOUBT),
            (2, "UNKNOWN", REPEATED_IN_DOUBT),
            (3, "INVALID_ARGUMENT", REFUSED),
            (4, "DEADLINE_EXCEEDED", IN_DOUBT),
            (5, "NOT_FOUND", REFUSED),
            (6, "ALREADY_EXISTS", REFUSED),
            (7, "PERMISSION_DENIED", REFUSED),
            (8, "RESOURCE_EXHAUSTED", IN_DOUBT),
            (9, "FAILED_PRECONDITION", REFUSED),
            (10, "ABORTED", REFUSED),
            (11, "OUT_OF_RANGE", REFUSED),
            (12, "UNIMPLEMENTED", REFUSED),
            (13, "INTERNAL", REPEATED_IN_DOUBT),
            (14, "UNAVAILABLE", REPEATED_IN_DOUBT),
            (15, "DATA_LOSS", IN_DOUBT),
            (16, "UNAUTHENTICATED", REFUSED),
            *((it, "UNKNOWN", REPEATED_IN_DOUBT) for it in (17, -1, "", "00", "OK")),
        ]
    },
    "an error after a reply": ([BEGIN, message(), trailers(14)], "UNAVAILABLE", REPEATED_IN_DOUBT),
    "an error in the headers": (
        [headers(GRPC | {"grpc-status": "3"}), Frame(wire.DATA, wire.END_STREAM)],
        "INVALID_ARGUMENT",
        REFUSED,
    ),
    "success in the headers": (
        [headers(GRPC | {"grpc-status": "0"}), replace(message(), flags=wire.END_STREAM)],
        "UNKNOWN",
        REPEATED_IN_DOUBT,
    ),
    "no trailers": ([BEGIN, replace(message(), flags=wire.END_STREAM)], "UNKNOWN", REPEATED_IN_DOUBT),
    "no status": ([BEGIN, message(), headers({"a": "b"}, wire.END_STREAM)], "UNKNOWN", REPEATED_IN_DOUBT),
    "a reason": ([trailers(14, GRPC | details("NO_LEADER", retry="safe"))], "NO_LEADER", REPEATED),
    "a foreign reason": (
        [trailers(14, GRPC | details("NO_LEADER", "proxy", retry="safe"))],
        "UNAVAILABLE",
        REPEATED_IN_DOUBT,
    ),
    "malformed details": ([trailers(14, GRPC | {"grpc-status-details-bin": "a"})], "UNAVAILABLE", REPEATED_IN_DOUBT),
    "a message like the client's": (
        [trailers(14, GRPC | {"grpc-message": "the request was not sent"})],
        "UNAVAILABLE",
        REPEATED_IN_DOUBT,
    ),
    **{it: (typed(it), "UNKNOWN", REPEATED_IN_DOUBT) for it in ("application/grpc-web", "application/grpc+json")},
    "a page with a success": (
        [headers({":status": "200", "grpc-status": "0"}), page(200)[1]],
        "UNKNOWN",
        REPEATED_IN_DOUBT,
    ),
    "no reply": ([trailers(0, GRPC)], "INTERNAL", REPEATED_IN_DOUBT),
    "two replies": ([BEGIN, message(), message(), END], "INTERNAL", REPEATED_IN_DOUBT),
    "a malformed reply": ([BEGIN, message(b"\xff"), END], "INTERNAL", REPEATED_IN_DOUBT),
    "a truncated reply": ([BEGIN, message(), Frame(wire.DATA, 0, b"\0"), END], "INTERNAL", REPEATED_IN_DOUBT),
    "a compressed reply": ([BEGIN, Frame(wire.DATA, 0, b"\1" + u32(0)), END], "INTERNAL", REPEATED_IN_DOUBT),
    "a huge reply": ([BEGIN, Frame(wire.DATA, 0, b"\0" + u32(2**32 - 1))], "RESOURCE_EXHAUSTED", IN_DOUBT),
}


@pytest.fixture
def node() -> Iterator[Node]:
    with contextlib.closing(Node()) as node:
        yield node


@pytest.fixture
def pool() -> Iterator[ThreadPoolExecutor]:
    pool = ThreadPoolExecutor()
    yield pool
    pool.shutdown(wait=False)


@pytest.fixture
def db(node: Node, connect: Connect) -> tombolo.Client:
    return connect("sync", node.address, attempt_timeout=PATIENCE)


@pytest.mark.parametrize("case", SUCCESSES)
def test_an_unusual_reply_is_accepted(node: Node, db: tombolo.Client, case: str) -> None:
    node.script["Put"] = [SUCCESSES[case], OK]
    for _ in range(2):
        db.put("k", "v")
    assert len(node.requests("Put")) == 2


@pytest.mark.parametrize("case", FAILURES)
def test_a_failure_has_its_code_and_outcome(
    node: Node, db: tombolo.Client, caplog: pytest.LogCaptureFixture, case: str
) -> None:
    frames, code, sequel = FAILURES[case]
    node.script["Put"] = [frames, DISK_FULL]
    caplog.set_level("DEBUG", "tombolo")
    with pytest.raises(tombolo.TomboloError) as raised:
        db.put("k", "v")
    codes = re.findall(r"Put failed at \S+ (\w+)", caplog.text)
    assert (codes[0], (len(codes) > 1, isinstance(raised.value, tombolo.OutcomeUnknownError))) == (code, sequel)


@pytest.mark.parametrize(
    ("frames", "text"),
    [
        ([trailers(3, GRPC | {"grpc-message": "caf%C3%a9 100%25+"})], "café 100%+"),
        ([trailers(3, GRPC | {"grpc-message": "%zz %FF é %"})], "%zz \ufffd é %"),
        ([BEGIN, Frame(wire.DATA, 0, b"\1" + u32(0))], "compressed"),
        ([BEGIN, Frame(wire.DATA, 0, b"\0" + u32(2**32 - 1))], "exceeds"),
        ([BEGIN, Frame(wire.DATA, 0, b"\0"), END], "truncated"),
        ([trailers("x", {"grpc-message": "why", "grpc-status-details-bin": "a"})], "why"),
        (page(404), "HTTP status 404"),
        (page(200), "text/html"),
        ([reset(11)], "ENHANCE_YOUR_CALM"),
        ([Frame(wire.GOAWAY, 0, u32(2**31 - 1) + u32(11) + b"too_many", 0), CLOSE], "ENHANCE_YOUR_CALM 'too_many'"),
    ],
)
def test_an_error_names_its_cause(node: Node, db: tombolo.Client, frames: list[Frame], text: str) -> None:
    node.script["GetCluster"] = [frames]
    assert text in str(db._scope.router.reach(time.monotonic() + PATIENCE))


def test_a_request_has_the_headers_of_grpc_in_their_order(node: Node, db: tombolo.Client) -> None:
    db.put("k", "v", timeout=1e7)
    fields = node.requests("Put")[0].fields
    names = [":method", ":scheme", ":authority", ":path", "grpc-timeout", "te", "content-type"]
    assert [name for name, _ in fields[:7]] == names
    assert re.fullmatch(r"\d{1,8}S", dict(fields)["grpc-timeout"])


def test_a_ping_is_echoed_and_a_violation_is_named(node: Node, db: tombolo.Client) -> None:
    node.script["Put"] = [[Frame(wire.PING, 0, b"12345678", 0), *OK], [OVERFLOW], OK]
    for _ in range(2):
        db.put("k", "v")
    assert eventually(lambda: node.peers[0].payloads(wire.GOAWAY)) == [u32(0) + u32(3)]
    assert node.peers[0].payloads(wire.PING) == [b"12345678"]


def test_a_request_follows_its_window_and_ends_with_an_early_reply(
    node: Node, db: tombolo.Client, pool: ThreadPoolExecutor
) -> None:
    def sent_after(*frames: Frame) -> int:
        # The second echo follows all data that the frames have released.
        for part in (frames, ()):
            count = len(request.peer.payloads(wire.PING))
            request.answer(*part, Frame(wire.PING, 0, bytes(8), 0))
            eventually(lambda count=count: len(request.peer.payloads(wire.PING)) > count)
        return request.size

    node.settings = {wire.INITIAL_WINDOW_SIZE: 1000}
    put = pool.submit(db.put, "k", bytes(10_000))
    (request,) = eventually(lambda: node.requests("Put"))
    assert sent_after() == 1000
    assert sent_after(settings({wire.INITIAL_WINDOW_SIZE: 100}), Frame(wire.WINDOW_UPDATE, 0, u32(900))) == 1000
    assert sent_after(Frame(wire.WINDOW_UPDATE, 0, u32(1))) == 1001
    assert sent_after(settings({wire.INITIAL_WINDOW_SIZE: 200})) == 1101
    request.answer(*DISK_FULL)
    assert put.exception(PATIENCE).reason == "DISK_FULL"
    assert eventually(lambda: request.peer.payloads(wire.RST_STREAM)) == [u32(0)]


@pytest.mark.parametrize("limit", ["stream ids", "no streams"])
def test_a_connection_at_its_limit_is_replaced(node: Node, db: tombolo.Client, limit: str) -> None:
    if limit == "no streams":
        node.script["Put"] = [[settings({wire.MAX_CONCURRENT_STREAMS: 0}), *OK], OK]
    db.put("k", "v")
    if limit == "stream ids":
        db._scope.router.route().channel._connection._h2.highest_outbound_stream_id = 2**31 - 1
    db.put("k", "v")
    assert [request.peer for request in node.requests("Put")] == node.peers
    assert eventually(lambda: node.peers[0].payloads(wire.GOAWAY)) == [bytes(8)]


def test_a_full_connection_has_room_to_ping_the_node_behind_a_proxy(
    node: Node, connect: Connect, pool: ThreadPoolExecutor
) -> None:
    node.settings, node.script["Put"] = {wire.MAX_CONCURRENT_STREAMS: 3}, [[]]
    db = connect("sync", node.address)
    for _ in range(3):
        pool.submit(db.put, "k", "v", ack_regions=1)
    eventually(lambda: len(node.requests("Put")) >= 3)
    eventually(lambda: all(put.peer in [it.peer for it in node.requests("Check")] for put in node.requests("Put")[:3]))


def test_one_acknowledgement_may_answer_several_probes(
    node: Node, db: tombolo.Client, pool: ThreadPoolExecutor
) -> None:
    node.skipped_acks, node.script["Put"] = 1, [[go_away(0, accepts=True)]]
    db.get("k")
    connection = db._scope.router.route().channel._connection
    pool.submit(db.put, "k", "v")
    eventually(lambda: connection.is_retired)
    connection.ping(0)
    eventually(lambda: connection.ping_sent_at is None)


def test_waiting_calls_leave_the_connection_to_its_reader_until_a_ping_is_due(
    db: tombolo.Client, pool: ThreadPoolExecutor
) -> None:
    db.get("k")
    connection = db._scope.router.route().channel._connection
    connection.ping(0)
    eventually(lambda: connection.ping_sent_at is None)
    with connection._lock:
        pool.submit(connection.ping, 10 * PATIENCE).result(PATIENCE)
        # Nor while a ping is under way.
        connection.ping_sent_at = time.monotonic()
        pool.submit(connection.ping, 0).result(PATIENCE)


@pytest.mark.parametrize("limit", ["sync", "asyncio", "wait_for"])
def test_forgotten_connections_fail_only_one_call(
    node: Node, connect: Connect, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    assert _patience._SILENCE_MAX <= 0.5
    # A stall of the machine must not shorten the silence of one second too much.
    monkeypatch.setattr(_patience, "_SILENCE_MAX", 0.01)
    with contextlib.closing(Node()) as other:
        node.region = other.region = nodes = [node, other]
        # No ping gives up on a connection during this test.
        db = connect(
            "sync" if limit == "sync" else "asyncio", node.address, attempt_timeout=600, connect_timeout=PATIENCE
        )
        eventually(lambda: db.get("k") or all(it.requests("Get") for it in nodes))
        for peer in node.peers + other.peers:
            peer.is_forgotten = True
        # The call then also starts a refresh of the topology, which gets no answer.
        time.sleep(_REFRESH_INTERVAL)
        with pytest.raises((tombolo.DeadlineExceededError, asyncio.TimeoutError)):
            run(asyncio.wait_for(db.target.get("k"), 1)) if limit == "wait_for" else db.get("k", timeout=1)
        eventually(lambda: db.get("k") or not any(it.requests("Get")[-1].peer.is_forgotten for it in nodes))


def test_the_silence_of_several_short_calls_adds_up(node: Node, db: tombolo.Client) -> None:
    def reconnects() -> bool:
        with contextlib.suppress(tombolo.UnavailableError):
            db.get("k", timeout=0.1)
        return len(node.peers) > 1

    db.get("k")
    node.peers[0].is_forgotten = True
    eventually(reconnects)


def test_a_slow_call_does_not_cost_the_connection(
    node: Node, db: tombolo.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_patience, "_SILENCE_MAX", PATIENCE)
    db.get("k")
    node.script["Get"] = [[]]
    with pytest.raises(tombolo.UnavailableError):
        db.get("k", timeout=0.1)
    db.put("k", "v")
    assert len(node.peers) == 1


def test_closing_an_idle_watch_does_not_cost_the_connection(
    node: Node, connect: Connect, mode: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_patience, "_SILENCE_MAX", 0)
    node.script["Watch"] = [[BEGIN, message(WatchResponse(events=[{"checkpoint": {}}]).SerializeToString())]]
    db = connect(mode, node.address, attempt_timeout=PATIENCE)
    with db.watch() as watch:
        watch.poll(0.1)
    db.put("k", "v")
    assert len(node.peers) == 1
