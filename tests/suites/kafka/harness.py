"""Runs the program, sinks and certificates for the tests."""

import contextlib
import json
import os
import subprocess
import tempfile
import time
from pathlib import Path

import pytest

TOMBOLO, BASE_PORT = os.environ["TOMBOLO_BIN"], int(os.environ["TOMBOLO_BASE_PORT"])
TIMEOUT = 120
USER, PASSWORD = "sink", "hunter2"
DIRECTORY = tempfile.TemporaryDirectory()
WORK = Path(DIRECTORY.name)
LOG = WORK / "sink.log"
# An intermediate authority has signed the certificate, which both the receiver and the sink use.
ROOT, AUTHORITY, CERTIFICATE = (WORK / f"{name}.crt" for name in ("root", "authority", "receiver"))
KEY = WORK / "receiver.key"
IDENTITY = ["--receiver-cert", CERTIFICATE, "--receiver-key", KEY]
TLS_OPTIONS = ["--receiver-ca", AUTHORITY, *IDENTITY]
ACCEPT_LOSS = ["--accept", "loss"]

slow = pytest.mark.skipif("TOMBOLO_FULL_SIZE" not in os.environ, reason="it runs only at the full size")


def run(*command, data=b""):
    done = subprocess.run(command, input=data, capture_output=True, timeout=TIMEOUT, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout.decode()


def file(name, content):
    (WORK / name).write_bytes(content)
    return WORK / name


def certificate(name, issuer=None, *options):
    signer = ["-CA", WORK / f"{issuer}.crt", "-CAkey", WORK / f"{issuer}.key"] if issuer else []
    files = ["-keyout", WORK / f"{name}.key", "-out", WORK / f"{name}.crt"]
    key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"]
    run("openssl", "req", "-x509", *key, "-days", "1", "-subj", f"/CN={name}", *signer, *files, *options)


def plain_identity(days):
    """Writes a certificate of version 1, as `openssl x509 -req` of OpenSSL 3.0 does. Returns a sink's options."""
    key, request, signed = (WORK / f"plain.{it}" for it in ("key", "csr", "crt"))
    run("openssl", "req", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=plain", "-keyout", key, "-out", request)
    signer = ["-CA", ROOT, "-CAkey", WORK / "root.key"]
    run("openssl", "x509", "-req", "-in", request, *signer, "-days", str(days), "-out", signed)
    return ["--receiver-ca", AUTHORITY, "--receiver-cert", signed, "--receiver-key", key]


def load(values, *options):
    lines = "".join(json.dumps({"key": key, "value": value}) + "\n" for key, value in values.items())
    run(TOMBOLO, "load", "-", "--format", "jsonl", *options, data=lines.encode())


def status(name):
    return json.loads(run(TOMBOLO, "sink", "status", name, "-o", "jsonl"))


def wait_until(description, condition, log=LOG):
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        assert time.monotonic() < deadline, f"timed out: {description}\n{log.read_text()[-5000:]}"
        time.sleep(0.1)


def wait_for_log(text, count=1):
    wait_until(text, lambda: LOG.read_text().count(text) >= count)


@contextlib.contextmanager
def process(log, *command):
    with log.open("w") as output:
        started = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
    try:
        yield started
    finally:
        started.kill()
        started.wait()


@contextlib.contextmanager
def start(name, *options):
    with process(LOG, TOMBOLO, "sink", "run", name, "--instance", "a", *options) as started:
        yield started
        assert PASSWORD not in LOG.read_text()


@contextlib.contextmanager
def sink(name, *options):
    """Runs a sink, from the end of its snapshot on, or from its stored position."""
    with start(name, *options) as started:
        texts = ("snapshot is delivered", "with the stored position")
        wait_until("the snapshot", lambda: any(it in LOG.read_text() for it in texts) or started.poll() is not None)
        assert started.poll() is None, LOG.read_text()
        yield
        started.terminate()
        assert started.wait(TIMEOUT) == 0, LOG.read_text()


def fails(text, name, *options, code=1):
    with start(name, *options) as started:
        assert started.wait(TIMEOUT) == code, LOG.read_text()
        assert text in LOG.read_text(), LOG.read_text()
