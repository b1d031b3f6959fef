"""The transport, against gRPC's own server."""

import asyncio
import gc
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import tombolo
from fake import SILENCE, Region
from support import PATIENCE, eventually, run
from tombolo._connection import Connection
from tombolo._sync.io import Socket


@pytest.fixture
def us():
    region = Region("us")
    yield region
    region.stop()


def test_a_server_that_shuts_down_completes_its_calls(us, connect, mode):
    with ThreadPoolExecutor() as pool:
        us.script["Put"] = [lambda: (pool.submit(us.stop, PATIENCE) and time.sleep(1)) or {}]
        connect(mode, us.addresses).put("", "v", ack_regions=1)
    assert len(us.received["Put"]) == 1


def test_an_unread_stream_is_bounded_and_stalls_no_other_call(us, connect, mode):
    sent, db = [], connect(mode, us.addresses, attempt_timeout=PATIENCE)
    us.script["Watch"] = [
        [lambda: sent.append(1) or {"events": [{"change": {"key": bytes(500_000)}}]}] * 20 + [SILENCE]
    ]
    with db.watch() as watch:
        for key in ("", "hello"):
            db.put(key, bytes(3_000_000))
        assert len(sent) < 10
        assert all(watch.poll(PATIENCE) for _ in range(20))
    assert len(us.received["Watch"]) == 1


def test_calls_beyond_the_limit_of_a_connection_do_not_fail(connect, caplog, request):
    region = Region("us", [("grpc.max_concurrent_streams", 4)])
    request.addfinalizer(region.stop)
    db = connect("asyncio", region.addresses, attempt_timeout=PATIENCE).target

    async def put_all():
        await asyncio.gather(*(db.put("", "v") for _ in range(20)))

    caplog.set_level("DEBUG", "tombolo")
    run(put_all())
    assert len(region.received["Put"]) == 20
    assert "Put failed" not in caplog.text


def interrupt_next_request(monkeypatch, handler):
    """Runs it as a signal would, while this thread holds the connection."""
    send, handlers = Connection._send, {threading.get_ident(): handler}

    def interrupted(*arguments):
        handlers.pop(threading.get_ident(), lambda: None)()
        send(*arguments)

    monkeypatch.setattr(Connection, "_send", interrupted)


@pytest.mark.parametrize("kind", [KeyboardInterrupt, TimeoutError, RuntimeError])
def test_the_exception_of_a_signal_handler_reaches_the_program(us, connect, monkeypatch, kind):
    def handler():
        raise kind

    db = connect("sync", us.addresses)
    interrupt_next_request(monkeypatch, handler)
    with pytest.raises(kind):
        db.put("", "interrupted")
    db.put("", "v")
    assert len(us.received["Put"]) == 1


def test_a_signal_handler_can_make_a_call(us, connect, monkeypatch):
    db = connect("sync", us.addresses)
    interrupt_next_request(monkeypatch, lambda: db.delete(""))
    db.put("", "v")
    assert {"Put", "Delete"} <= us.received.keys()


def test_a_finalizer_can_write_while_its_thread_sends():
    output, sent = Socket(), []

    class Tcp:
        def send(self, data):
            sent.append(bytes(data))
            if data == b"request":
                output.write(b"reset")
            return len(data)

    output._socket = Tcp()
    output.write(b"request")
    assert sent == [b"request", b"reset"]


def test_a_name_leads_to_the_address_that_answers(us, connect, mode, monkeypatch):
    resolve = socket.getaddrinfo
    with socket.create_server(("127.0.0.1", 0)) as stopped:
        ports = [stopped.getsockname()[1], int(us.addresses[0].split(":")[1])]
        both = [resolve("127.0.0.1", port, type=socket.SOCK_STREAM)[0] for port in ports]
        monkeypatch.setattr(socket, "getaddrinfo", lambda *it, **by: both if "localhost" in it else resolve(*it, **by))
        assert connect(mode, f"localhost:{ports[0]}", connect_timeout=600).cluster().region == "us"


def test_a_debug_log_has_no_token(us, connect, caplog):
    caplog.set_level("DEBUG")
    connect("sync", us.addresses, token="tbl1_secret").get("k")
    assert us.received["Get"][0].metadata["authorization"] == "Bearer tbl1_secret"
    assert "tbl1_secret" not in caplog.text


def test_a_client_that_is_dropped_ends_its_threads(us):
    before = set(threading.enumerate())
    tombolo.Client(us.addresses, timeout=PATIENCE).get("k")
    eventually(lambda: gc.collect() >= 0 and all(it.name != "tombolo" for it in set(threading.enumerate()) - before))
