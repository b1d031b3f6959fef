"""A link of 1.3 Mbit/s with large buffers, on which a transfer takes longer than an attempt and a ping may."""

import contextlib
import socket
import socketserver
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from fake import SILENCE, Region
from support import MODES, PATIENCE, new_client
from tombolo._pace import Pace

LARGE = bytes(1_000_000)
CALLS = {
    "get": lambda db: db.get("") == LARGE,
    "put": lambda db: db.put("", LARGE),
    "waiting put": lambda db: db.put("", LARGE, ack_regions=1),
    "scan": lambda db: [it.key for it in db.scan()] == [LARGE],
    "watch": lambda db: db.watch().poll(PATIENCE).key == LARGE,
}


class Link(socketserver.ThreadingTCPServer):
    """It drops everything after `bytes_max`."""

    daemon_threads = True

    def __init__(self, node, bytes_max):
        super().__init__(("127.0.0.1", 0), None)
        self.node, self.bytes, self.bytes_max = tuple(node.split(":")), 0, bytes_max

    def finish_request(self, near, _):
        with socket.create_connection(self.node) as far:
            threading.Thread(target=self.forward, args=(far, near), daemon=True).start()
            self.forward(near, far)

    def forward(self, source, target):
        with contextlib.suppress(OSError):
            while data := source.recv(16384):
                if self.bytes < self.bytes_max:
                    time.sleep(len(data) / 160_000)
                    self.bytes += len(data)
                    target.sendall(data)
        with contextlib.suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)


def transfer(region, mode, call, bytes_max, options):
    """Returns the bytes that have passed the link to the first node. The second is direct, if the link fails."""
    region.script["Get"] = [{"versions": [{"value": {"data": LARGE}}]}]
    region.script["Scan"] = [[{"results": [{"key": LARGE}]}]]
    region.script["Watch"] = [[{"events": [{"change": {"key": LARGE}}]}, SILENCE]]
    with Link(region.addresses[0], bytes_max) as link:
        slow = f"127.0.0.1:{link.server_address[1]}"
        region.addresses = [slow, region.addresses[1] if bytes_max < len(LARGE) else slow]
        threading.Thread(target=link.serve_forever, daemon=True).start()
        try:
            with new_client(mode, slow, **options) as db:
                assert CALLS[call](db)
            return link.bytes
        finally:
            link.shutdown()
            region.stop()


def transfer_all(bytes_max, **options):
    with ThreadPoolExecutor(len(MODES) * len(CALLS)) as pool:
        cases = [(mode, call) for mode in MODES for call in CALLS]
        jobs = {case: pool.submit(transfer, Region("us"), *case, bytes_max, options) for case in cases}
        return {case: job.result() for case, job in jobs.items()}


def test_a_large_message_is_transferred_once():
    # A transfer takes six seconds. Only a silence of three ends an attempt, so a stall of the machine does not.
    for case, passed in transfer_all(10 * len(LARGE), attempt_timeout=4).items():
        assert 1 < passed / len(LARGE) < 1.1, case


def test_many_puts_send_little_before_they_know_the_link(connect, mode, request):
    region, seen = Region("us"), []
    request.addfinalizer(region.stop)
    region.script["Commit"] = [lambda: time.sleep(0.3) or seen.append(len(region.received["Commit"])) or {}, {}]
    connect(mode, region.addresses, attempt_timeout=PATIENCE).put_many({"": LARGE, "hello": LARGE})
    assert seen == [1]
    assert {it.node for it in region.received["Commit"]} == {1, 2}


def test_the_pace_follows_the_link():
    pace = Pace(timeout=10)
    for _ in range(8):
        pace.finished(len(LARGE), 0, 0.5)
    assert pace.bytes_max > 8 * len(LARGE)
    pace.finished(len(LARGE), 1, 5)
    assert pace.bytes_max < len(LARGE)


def test_a_node_that_stops_during_a_transfer_is_left():
    passed = transfer_all(100_000)
    # The others can begin at any node.
    assert all(passed[mode, call] >= 100_000 for mode in MODES for call in ("get", "put"))
