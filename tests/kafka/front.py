"""Adds TLS, SASL, limits, deduplication and failures to one broker of the mock cluster, which has none of them."""

import base64
import contextlib
import hashlib
import hmac
import socket
import socketserver
import ssl
import struct
import threading

from harness import PASSWORD, USER

PRODUCE, METADATA, SASL_HANDSHAKE, API_VERSIONS, SASL_AUTHENTICATE = 0, 3, 17, 18, 36
FETCH, INIT_PRODUCER_ID = 1, 22
VERSIONS = {PRODUCE: 7, FETCH: 4, METADATA: 2, SASL_HANDSHAKE: 1, API_VERSIONS: 3, SASL_AUTHENTICATE: 0}
TOO_LARGE, NOT_ENOUGH_REPLICAS, NOT_AUTHORIZED, OUT_OF_ORDER = 10, 19, 31, 45
AUTHENTICATION_FAILED, INVALID_RECORD = 58, 87
MECHANISMS = {b"PLAIN": None, b"SCRAM-SHA-256": "sha256", b"SCRAM-SHA-512": "sha512"}


def read_frame(stream):
    size = stream.read(4)
    if len(size) < 4:
        raise EOFError
    return stream.read(int.from_bytes(size, "big"))


def frame(data):
    return struct.pack(">i", len(data)) + data


def authenticate(mechanism):
    """Receives the client's messages, and yields the answers: None for a refusal."""
    message = yield
    digest = MECHANISMS[mechanism]
    if digest is None:
        yield b"" if message.decode().split("\0")[1:] == [USER, PASSWORD] else None
        return
    first = message.split(b",", 2)[2]
    challenge = b"r=" + first.split(b",r=")[1] + b"server,s=" + base64.b64encode(b"salt") + b",i=4096"
    last, proof = (yield challenge).split(b",p=")
    salted = hashlib.pbkdf2_hmac(digest, PASSWORD.encode(), b"salt", 4096)
    key, signed = hmac.digest(salted, b"Client Key", digest), b",".join([first, challenge, last])
    signature = hmac.digest(hashlib.new(digest, key).digest(), signed, digest)
    is_valid = base64.b64decode(proof) == bytes(a ^ b for a, b in zip(key, signature, strict=True))
    verifier = hmac.digest(hmac.digest(salted, b"Server Key", digest), signed, digest)
    yield b"v=" + base64.b64encode(verifier) if is_valid else None


class Connection(socketserver.BaseRequestHandler):
    def handle(self):
        tls = self.server.tls
        self.server.connections.add(self)
        with (
            contextlib.suppress(EOFError, OSError),
            tls.wrap_socket(self.request, server_side=True) if tls else self.request as client,
            socket.create_connection(("127.0.0.1", self.server.broker_port)) as self.broker,
            client.makefile("rb") as requests,
            self.broker.makefile("rb") as self.replies,
        ):
            while True:
                client.sendall(frame(self.answer(read_frame(requests))))
        self.server.connections.remove(self)

    def forward(self, request: bytes) -> bytes:
        self.broker.sendall(frame(request))
        return read_frame(self.replies)

    def answer(self, request):
        api, _, correlation, name_size = struct.unpack_from(">hh4sh", request)
        body = request[10 + name_size :]
        if api == SASL_HANDSHAKE:
            self.exchange = authenticate(body[2:])
            next(self.exchange)
            names = b"".join(struct.pack(">h", len(name)) + name for name in MECHANISMS)
            return correlation + struct.pack(">hi", 0, len(MECHANISMS)) + names
        if api == SASL_AUTHENTICATE:
            if self.server.broken_logins > 0:
                self.server.broken_logins -= 1
                raise EOFError
            reply = self.exchange.send(body[4:])
            error = AUTHENTICATION_FAILED if reply is None else 0
            return correlation + struct.pack(">hh", error, -1) + frame(reply or b"")
        if api == PRODUCE:
            return correlation + self.produce(request, body)
        if api == INIT_PRODUCER_ID and self.server.idempotence == "denied":
            return correlation + struct.pack(">xihqhx", 0, NOT_AUTHORIZED, -1, -1)
        if api == API_VERSIONS:
            versions = {**VERSIONS, INIT_PRODUCER_ID: 2} if self.server.idempotence != "absent" else VERSIONS
            listed = b"".join(struct.pack(">3hx", key, 0, highest) for key, highest in versions.items())
            return correlation + struct.pack(">hb", 0, len(versions) + 1) + listed + bytes(5)
        reply = self.forward(request)
        if api == METADATA:
            ports = (self.server.broker_port, self.server.server_address[1])
            return reply.replace(*(b"127.0.0.1" + struct.pack(">i", port) for port in ports))
        return reply

    def produce(self, request: bytes, body: bytes) -> bytes:
        """Answers a request with one batch."""
        front, end = self.server, 22 + int.from_bytes(body[12:14], "big")
        place, batch, error = body[8:end], body[end + 4 :], 0
        producer, epoch, sequence, count = struct.unpack_from(">qhii", batch, 43)
        expected = front.sequences.get((place, producer, epoch), 0) if producer >= 0 else sequence
        if front.lacks_replicas:
            error = NOT_ENOUGH_REPLICAS
        elif len(batch) > front.bytes_max:
            error = TOO_LARGE
        elif b"poison" in batch and b"dead" not in place:
            error = INVALID_RECORD
        elif sequence > expected:
            error = OUT_OF_ORDER
        elif sequence == expected:
            error = struct.unpack_from(">h", self.forward(request), 4 + len(place))[0]
            front.sequences[place, producer, epoch] = sequence + count
            front.codecs.add(batch[22] & 7)
        front.errors += error != 0
        if front.lost_replies > 0 and b"notices" not in place:
            front.lost_replies -= 1
            raise EOFError
        return place + struct.pack(">h3qi", error, 0, -1, 0, front.throttle_ms)


class Front(socketserver.ThreadingTCPServer):
    daemon_threads = True
    request_queue_size = 64
    # For this many produce requests, the connection breaks after the broker has stored the records.
    lost_replies = 0
    broken_logins = 0
    # Kafka's default of `message.max.bytes`.
    bytes_max = 1_048_588
    throttle_ms = 0
    idempotence = "granted"
    lacks_replicas = False
    errors = 0

    def __init__(self, broker: str, tls: ssl.SSLContext | None = None) -> None:
        self.connections: set[Connection] = set()
        self.codecs: set[int] = set()
        self.sequences: dict[tuple[bytes, int, int], int] = {}
        super().__init__(("127.0.0.1", 0), Connection)
        self.broker_port, self.tls = int(broker.rsplit(":", 1)[1]), tls
        self.address = f"127.0.0.1:{self.server_address[1]}"
        threading.Thread(target=self.serve_forever, daemon=True).start()
