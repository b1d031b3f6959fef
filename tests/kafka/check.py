"""The checks of scripts/lib/test-kafka, which starts the servers."""

import base64
import contextlib
import hmac
import http.server
import json
import ssl
import subprocess
import sys
import threading
import time
from pathlib import Path

from front import PASSWORD, USER, Front

TOMBOLO, WORK, BROKERS, SINGLE_BROKER = sys.argv[1], Path(sys.argv[2]), sys.argv[3], sys.argv[4]
TIMEOUT = 60
CERTIFICATE, KEY, LOG = WORK / "receiver.crt", WORK / "receiver.key", WORK / "sink.log"
TLS_OPTIONS = ["--receiver-ca", CERTIFICATE, "--receiver-cert", CERTIFICATE, "--receiver-key", KEY]
KEYS = [f"key-{'x' * (number % 7)}{number}" for number in range(40)]


def run(*command, text=""):
    done = subprocess.run(command, input=text, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def wait_until(description, condition):
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        assert time.monotonic() < deadline, f"timed out: {description}\n{LOG.read_text()}"
        time.sleep(0.1)


def records(brokers, topic):
    return [json.loads(line) for line in run("kcat", "-C", "-b", brokers, "-t", topic, "-e", "-q", "-J").splitlines()]


def create_topics(brokers, topic):
    for name in (topic, f"{topic}.notices"):
        run("kcat", "-L", "-b", brokers, "-t", name)


def start(name, *options):
    with LOG.open("w") as log:
        return subprocess.Popen([TOMBOLO, "sink", "run", name, "--instance", "a", *options], stderr=log)


@contextlib.contextmanager
def sink(name, *options):
    """Runs a sink, from the end of its snapshot on."""
    process = start(name, *options)
    try:
        wait_until("the snapshot", lambda: "snapshot is delivered" in LOG.read_text() or process.poll() is not None)
        assert process.poll() is None, LOG.read_text()
        yield
        process.terminate()
        assert process.wait(TIMEOUT) == 0, LOG.read_text()
        assert PASSWORD.decode() not in LOG.read_text()
    finally:
        process.kill()


def fails(text, name, *options):
    process = start(name, *options)
    try:
        assert process.wait(TIMEOUT) == 1, LOG.read_text()
        assert text in LOG.read_text(), LOG.read_text()
    finally:
        process.kill()


def server_tls():
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(CERTIFICATE, KEY)
    context.load_verify_locations(CERTIFICATE)
    context.verify_mode = ssl.CERT_REQUIRED
    return context


def check_records():
    options = ["--kafka", BROKERS, "--topic", "changes", "--gzip"]
    fails("the topic changes does not exist", "records", *options)
    create_topics(BROKERS, "changes")
    with sink("records", *options):
        run(TOMBOLO, "put", "cart", '{"lemons": 3}')
        run(TOMBOLO, "put", "cart", "empty")
        run(TOMBOLO, "delete", "cart")
        wait_until("the tombstone", lambda: any(it["payload"] is None for it in records(BROKERS, "changes")))
    found = records(BROKERS, "changes")
    *changes, tombstone = (it for it in found if json.loads(it["key"]) == {"key": "cart"})
    events = [json.loads(it["payload"]) for it in changes]
    assert [(it["op"], it["after"]) for it in events] == [
        ("c", {"key": "cart", "value": {"lemons": 3}}),
        ("u", {"key": "cart", "value_text": "empty"}),
        ("d", None),
    ], events
    assert tombstone["payload"] is None, tombstone
    assert tombstone["headers"] == ["id", events[2]["id"]], tombstone
    assert len(found) == len(KEYS) + 4, found
    notices = [json.loads(it["payload"])["type"] for it in records(BROKERS, "changes.notices")]
    assert notices == ["snapshot_started", "snapshot_completed", "snapshot_completed"], notices

    # This partitioner of librdkafka is compatible with that of the Java producer.
    partitions = {it["key"]: it["partition"] for it in found}
    lines = "".join(f"{key}|v\n" for key in partitions)
    run("kcat", "-P", "-b", BROKERS, "-t", "expected", "-K", "|", "-X", "partitioner=murmur2", text=lines)
    assert partitions == {it["key"]: it["partition"] for it in records(BROKERS, "expected")}
    assert len(set(partitions.values())) > 1


def check_tls_sasl_and_lost_replies():
    front, password = Front(SINGLE_BROKER, server_tls()), WORK / "password"
    # Each lost reply costs a longer pause and a new login, which is slow with SCRAM.
    for mechanism, lost_replies in (("plain", 8), ("scram-sha-256", 1), ("scram-sha-512", 1)):
        create_topics(SINGLE_BROKER, mechanism)
        options = ["--kafka", front.address, "--topic", mechanism, *TLS_OPTIONS, "--sasl", mechanism]
        options += ["--sasl-user", USER, "--sasl-password-file", password]
        password.write_text("wrong")
        fails("SaslAuthenticationFailed", mechanism, *options)
        password.write_bytes(PASSWORD + b"\n")
        front.lost_replies = lost_replies
        with sink(mechanism, *options):
            assert front.lost_replies <= 0
        keys = {json.loads(it["key"])["key"] for it in records(SINGLE_BROKER, mechanism)}
        assert keys - {"cart"} == set(KEYS), keys


def check_signed_webhook_with_tls():
    requests = []

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            requests.append((time.monotonic(), self.headers, self.rfile.read(int(self.headers["content-length"]))))
            self.send_response(429 if len(requests) == 1 else 204)
            self.send_header("Retry-After", "1")
            self.end_headers()

        def log_message(self, *_):
            pass

    server = http.server.HTTPServer(("127.0.0.1", 0), Handler)
    server.socket = server_tls().wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    (WORK / "secret").write_bytes(b"whsec_" + base64.b64encode(PASSWORD))
    url = f"https://127.0.0.1:{server.server_port}/"
    with sink("webhook", "--webhook", url, "--webhook-secret-file", WORK / "secret", *TLS_OPTIONS):
        assert requests[1][0] - requests[0][0] >= 1
    for _, headers, body in requests:
        signed = f"{headers['webhook-id']}.{headers['webhook-timestamp']}.".encode() + body
        assert (
            headers["webhook-signature"] == "v1," + base64.b64encode(hmac.digest(PASSWORD, signed, "sha256")).decode()
        )


run(
    TOMBOLO, "load", "-", "--format", "jsonl", text="".join(json.dumps({"key": it, "value": "v"}) + "\n" for it in KEYS)
)
for check in (check_records, check_tls_sasl_and_lost_replies, check_signed_webhook_with_tls):
    check()
    print(f"kafka: {check.__name__} passed")
