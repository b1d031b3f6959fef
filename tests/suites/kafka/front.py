"""A proxy in front of the broker, for failures that a broker does not have on request."""

import contextlib
import socket
import socketserver
import struct
import threading
import time

from brokers import BEHIND_FRONT, FRONT

PRODUCE, METADATA, API_VERSIONS, INIT_PRODUCER_ID, SASL_AUTHENTICATE, UNKNOWN = 0, 3, 18, 22, 36, 999
CLUSTER_AUTHORIZATION_FAILED = 31


def address(text):
    host, port = text.split(":")
    return host, int(port)


def read_frame(stream):
    size = stream.read(4)
    if len(size) < 4:
        raise EOFError
    return bytearray(size + stream.read(int.from_bytes(size, "big")))


class Connection(socketserver.BaseRequestHandler):
    def handle(self):
        self.server.connections.add(self)
        with (
            contextlib.suppress(EOFError, OSError),
            socket.create_connection(address(BEHIND_FRONT)) as broker,
            self.request.makefile("rb") as requests,
            broker.makefile("rb") as replies,
        ):
            while True:
                request = read_frame(requests)
                (api,) = struct.unpack_from(">h", request, 4)
                self.break_if("lost_requests", api == PRODUCE)
                self.break_if("broken_logins", api == SASL_AUTHENTICATE)
                if api == METADATA:
                    time.sleep(self.server.metadata_delay)
                broker.sendall(request)
                reply = read_frame(replies)
                self.break_if("lost_replies", api == PRODUCE)
                self.request.sendall(self.edited(api, reply))
        self.server.connections.remove(self)

    def break_if(self, counter, applies):
        if applies and getattr(self.server, counter) > 0:
            setattr(self.server, counter, getattr(self.server, counter) - 1)
            raise EOFError

    def edited(self, api, reply):
        if api == INIT_PRODUCER_ID and self.server.idempotence == "denied":
            struct.pack_into(">h", reply, 13, CLUSTER_AUTHORIZATION_FAILED)
        if api == API_VERSIONS and self.server.idempotence == "absent":
            for offset in range(11, 11 + 7 * (reply[10] - 1), 7):
                if struct.unpack_from(">h", reply, offset) == (INIT_PRODUCER_ID,):
                    struct.pack_into(">h", reply, offset, UNKNOWN)
        return reply


class Front(socketserver.ThreadingTCPServer):
    daemon_threads = allow_reuse_address = True
    request_queue_size = 64
    # For this many requests, the connection breaks.
    lost_requests = lost_replies = broken_logins = 0
    idempotence = "granted"
    metadata_delay = 0

    def __init__(self):
        self.connections = set()
        super().__init__(address(FRONT), Connection)
        threading.Thread(target=self.serve_forever, daemon=True).start()
