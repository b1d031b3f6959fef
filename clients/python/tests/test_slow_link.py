"""A link of 2 Mbit/s, on which the answers to pings queue behind a large reply."""

import contextlib
import socket
import socketserver
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from fake import Region
from support import MODES


def forward(source, target):
    with contextlib.suppress(OSError):
        while data := source.recv(16384):
            time.sleep(len(data) / 250_000)
            target.sendall(data)
    with contextlib.suppress(OSError):
        target.shutdown(socket.SHUT_RDWR)


def test_a_reply_may_take_longer_than_an_attempt_and_a_ping(connect):
    region, value = Region("us"), bytes(1_000_000)
    region.script["Get"] = [{"versions": [{"value": {"data": value}}]}]
    node = tuple(region.addresses[0].split(":"))

    def relay(near, *_):
        with socket.create_connection(node) as far:
            threading.Thread(target=forward, args=(far, near), daemon=True).start()
            forward(near, far)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), relay) as link, ThreadPoolExecutor() as pool:
        link.daemon_threads = True
        region.addresses = [f"127.0.0.1:{link.server_address[1]}"] * 2
        pool.submit(link.serve_forever)
        try:
            clients = [connect(mode, region.addresses[0]) for mode in MODES]
            assert list(pool.map(lambda db: db.get("k") == value, clients)) == [True, True]
        finally:
            link.shutdown()
            region.stop()
