"""Checks webhooks with the reference library of Standard Webhooks."""

import base64
import http.server
import json
import ssl
import threading
import time
from datetime import datetime
from typing import NamedTuple

from standardwebhooks import Webhook

from harness import (
    CERTIFICATE,
    KEY,
    LOG,
    ROOT,
    TLS_OPTIONS,
    TOMBOLO,
    WORK,
    fails,
    file,
    plain_identity,
    run,
    sink,
    slow,
    start,
    wait_for_log,
    wait_until,
)


class Request(NamedTuple):
    time: float
    headers: dict[str, str]
    body: bytes


class Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        if int(self.headers["content-length"]) > 1 << 20:
            self.send_error(413)
            return
        body = self.rfile.read(int(self.headers["content-length"]))
        answer = self.server.answers.pop(0) if self.server.answers else 204
        self.server.requests.append(Request(time.monotonic(), dict(self.headers), body))
        self.send_response(answer)
        self.send_header("Retry-After", "1")
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


class Receiver(http.server.HTTPServer):
    def __init__(self, *answers: int) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(CERTIFICATE, KEY)
        tls.load_verify_locations(ROOT)
        tls.verify_mode = ssl.CERT_REQUIRED
        self.socket = tls.wrap_socket(self.socket, server_side=True)
        self.answers = list(answers)
        self.requests: list[Request] = []
        self.options = ["--webhook", f"https://127.0.0.1:{self.server_port}/", *TLS_OPTIONS]
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def sign_with(self, prefix: str, key: bytes) -> str:
        secret = prefix + base64.b64encode(key).decode()
        self.options += ["--webhook-secret-file", file(f"secret-{len(self.options)}", f"{secret}\r\n".encode())]
        return secret


def test_webhook_signatures_and_retries() -> None:
    receiver, private, public = Receiver(429), WORK / "private.der", WORK / "public.der"
    secrets = [receiver.sign_with("whsec_", bytes(range(size))) for size in (24, 64)]
    run("openssl", "genpkey", "-algorithm", "ed25519", "-outform", "DER", "-out", private)
    run("openssl", "pkey", "-inform", "DER", "-in", private, "-pubout", "-outform", "DER", "-out", public)
    receiver.sign_with("whsk_", private.read_bytes()[-32:])
    receiver.sign_with("whsk_", private.read_bytes()[-32:] + public.read_bytes()[-32:])
    with sink("signed", "--prefix", "signed", *receiver.options):
        assert "Standard Webhooks expects" not in LOG.read_text()
    first, retry, *_ = receiver.requests
    assert retry.time - first.time >= 1
    assert (first.headers["webhook-id"], first.body) == (retry.headers["webhook-id"], retry.body)
    assert first.headers["webhook-timestamp"] < retry.headers["webhook-timestamp"]
    assert len({it.headers["webhook-id"] for it in receiver.requests}) == len(receiver.requests) - 1
    for _, headers, body in receiver.requests:
        assert [Webhook(it).verify(body, headers) for it in secrets] == [json.loads(body)] * 2
        # The library has no asymmetric signatures.
        _, _, signature, same = headers["webhook-signature"].split(" ")
        assert signature == same
        signed = file("signed", f"{headers['webhook-id']}.{headers['webhook-timestamp']}.".encode() + body)
        files = ["-in", signed, "-sigfile", file("signature", base64.b64decode(signature.split("v1a,")[1]))]
        run("openssl", "pkeyutl", "-verify", "-rawin", "-pubin", "-keyform", "DER", "-inkey", public, *files)


def test_webhook_in_the_standard_format() -> None:
    receiver = Receiver(404)
    verifier = Webhook(receiver.sign_with("whsec_", bytes(32)))
    types = ["snapshot.started", "key.read", "key.created", "key.updated", "key.deleted"]
    options = [*receiver.options, "--prefix", "mail", "--webhook-format=standard", "--webhook-types", ",".join(types)]
    run(TOMBOLO, "put", "mail-1", "v")
    with sink("standard", *options):
        pass
    for command in ("put mail-2 ü", "put mail-2 b", "delete mail-2"):
        run(TOMBOLO, *command.split())
    receiver.answers.append(410)
    fails("410 Gone", "standard", *options)
    with start("standard", *options):
        wait_until("the deletion", lambda: b"key.deleted" in receiver.requests[-1].body)
    # The repetitions after the 404 and after the restart have the ids of their first attempts.
    payloads = {it.headers["webhook-id"]: verifier.verify(it.body, it.headers) for it in receiver.requests}
    assert [it["type"] for it in payloads.values()] == types, payloads
    assert len(receiver.requests) >= len(types) + 2
    for payload in payloads.values():
        occurred = datetime.strptime(payload["timestamp"], "%Y-%m-%dT%H:%M:%S.%f%z")
        assert round(occurred.timestamp() * 1000) == payload["data"]["source"]["ts_ms"], payload


@slow
def test_webhook_that_refuses_a_size_without_reading() -> None:
    receiver = Receiver()
    run(TOMBOLO, "put", "huge", "-", data=b"\1" * (1 << 20))
    with sink("huge", "--prefix", "huge", "--shorten-values", *receiver.options):
        rows = [event.get("after") for it in receiver.requests for event in json.loads(it.body)]
        assert {"key": "huge", "value_text": "__debezium_unavailable_value", "omitted": True} in rows, rows


def test_webhook_with_a_renewed_certificate_and_secret() -> None:
    receiver = Receiver()
    receiver.options[2:] = plain_identity(days=-1)
    receiver.sign_with("whsec_", bytes(32))
    renewed = "whsec_" + base64.b64encode(bytes(range(32))).decode()
    with start("renewed", "--prefix", "renewed", *receiver.options):
        wait_for_log("the certificate of --receiver-cert expired at")
        receiver.options[-1].write_text(renewed)
        plain_identity(days=1)
        wait_for_log("the snapshot is delivered")
    assert all(Webhook(renewed).verify(it.body, it.headers) for it in receiver.requests)


def test_webhook_whose_credentials_fail_for_a_while() -> None:
    receiver, headers = Receiver(), file("headers", b"Authorization: first")
    with sink("rotated", "--prefix", "rotated", *receiver.options, "--webhook-headers-file", headers):
        headers.write_text("")
        receiver.answers += [401, 403]
        run(TOMBOLO, "put", "rotated-1", "v")
        wait_for_log("delivery works again")
        KEY.touch()
        run(TOMBOLO, "put", "rotated-1", "again")
        wait_until("the change", lambda: b"again" in receiver.requests[-1].body)
        headers.write_text("Authorization: second")
        run(TOMBOLO, "put", "rotated-2", "v")
        wait_until("the second key", lambda: b"rotated-2" in receiver.requests[-1].body)
    *earlier, last = (it.headers.get("authorization") for it in receiver.requests)
    assert (set(earlier), last) == ({"first"}, "second")
