"""Adds TLS, SASL and failures to one broker of the mock cluster, which has none of them."""

import base64
import hashlib
import hmac
import socket
import socketserver
import struct
import threading

PRODUCE, METADATA, SASL_HANDSHAKE, API_VERSIONS, SASL_AUTHENTICATE = 0, 3, 17, 18, 36
AUTHENTICATION_FAILED = 58
MECHANISMS = {b"PLAIN": None, b"SCRAM-SHA-256": "sha256", b"SCRAM-SHA-512": "sha512"}
USER, PASSWORD = b"sink", b"hunter2"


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
        yield b"" if message.split(b"\0")[1:] == [USER, PASSWORD] else None
        return
    first = message.split(b",", 2)[2]
    challenge = b"r=" + first.split(b",r=")[1] + b"server,s=" + base64.b64encode(b"salt") + b",i=4096"
    last, proof = (yield challenge).split(b",p=")
    salted = hashlib.pbkdf2_hmac(digest, PASSWORD, b"salt", 4096)
    key, signed = hmac.digest(salted, b"Client Key", digest), b",".join([first, challenge, last])
    signature = hmac.digest(hashlib.new(digest, key).digest(), signed, digest)
    is_valid = base64.b64decode(proof) == bytes(a ^ b for a, b in zip(key, signature, strict=True))
    verifier = hmac.digest(hmac.digest(salted, b"Server Key", digest), signed, digest)
    yield b"v=" + base64.b64encode(verifier) if is_valid else None


class Connection(socketserver.BaseRequestHandler):
    def handle(self):
        try:
            with (
                self.server.tls.wrap_socket(self.request, server_side=True) as client,
                socket.create_connection(("127.0.0.1", self.server.broker_port)) as self.broker,
            ):
                requests, self.replies = client.makefile("rb"), self.broker.makefile("rb")
                while True:
                    client.sendall(frame(self.answer(read_frame(requests))))
        except (EOFError, OSError):
            pass

    def answer(self, request):
        api, version, correlation, name_size = struct.unpack_from(">hh4sh", request)
        body = request[10 + name_size :]
        if api == SASL_HANDSHAKE:
            self.exchange = authenticate(body[2:])
            next(self.exchange)
            names = b"".join(struct.pack(">h", len(name)) + name for name in MECHANISMS)
            return correlation + struct.pack(">hi", 0, len(MECHANISMS)) + names
        if api == SASL_AUTHENTICATE:
            reply = self.exchange.send(body[4:])
            error = AUTHENTICATION_FAILED if reply is None else 0
            return correlation + struct.pack(">hh", error, -1) + frame(reply or b"")
        self.broker.sendall(frame(request))
        reply = read_frame(self.replies)
        if api == API_VERSIONS and version < 3:
            count = struct.unpack_from(">i", reply, 6)[0]
            added = struct.pack(">i6h", count + 2, SASL_HANDSHAKE, 1, 1, SASL_AUTHENTICATE, 0, 0)
            return reply[:6] + added + reply[10:]
        if api == METADATA:
            ports = (self.server.broker_port, self.server.server_address[1])
            return reply.replace(*(b"127.0.0.1" + struct.pack(">i", port) for port in ports))
        if api == PRODUCE and self.server.lost_replies > 0:
            self.server.lost_replies -= 1
            raise EOFError
        return reply


class Front(socketserver.ThreadingTCPServer):
    daemon_threads = True
    request_queue_size = 64
    # For this many produce requests, the connection breaks after the broker has stored the records.
    lost_replies = 0

    def __init__(self, broker, tls):
        super().__init__(("127.0.0.1", 0), Connection)
        self.broker_port, self.tls = int(broker.rsplit(":", 1)[1]), tls
        self.address = f"127.0.0.1:{self.server_address[1]}"
        threading.Thread(target=self.serve_forever, daemon=True).start()
