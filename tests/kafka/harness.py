"""Sinks and consumers for the checks. The arguments come from scripts/lib/test-kafka, which starts the servers."""

import contextlib
import json
import os
import ssl
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

TOMBOLO, WORK, BROKERS, SINGLE_BROKER = sys.argv[1], Path(sys.argv[2]), sys.argv[3], sys.argv[4]
TIMEOUT = 120
USER, PASSWORD = "sink", "hunter2"
# An intermediate authority has signed the certificate.
ROOT, AUTHORITY, CERTIFICATE = (WORK / f"{name}.crt" for name in ("root", "authority", "receiver"))
KEY, LOG = WORK / "receiver.key", WORK / "sink.log"
IDENTITY = ["--receiver-cert", CERTIFICATE, "--receiver-key", KEY]
TLS_OPTIONS = ["--receiver-ca", AUTHORITY, *IDENTITY]


def run(*command: str | Path, data: bytes = b"") -> str:
    done = subprocess.run(command, input=data, capture_output=True, timeout=TIMEOUT, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout.decode()


def load(values: dict[str, str]) -> None:
    lines = "".join(json.dumps({"key": key, "value": value}) + "\n" for key, value in values.items())
    run(TOMBOLO, "load", "-", "--format", "jsonl", data=lines.encode())


def status(name: str) -> Any:
    return json.loads(run(TOMBOLO, "sink", "status", name, "-o", "jsonl"))


def wait_until(description: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        assert time.monotonic() < deadline, f"timed out: {description}\n{LOG.read_text()}"
        time.sleep(0.1)


def wait_for_log(text: str) -> None:
    wait_until(text, lambda: text in LOG.read_text())


def records(brokers: str, topic: str) -> list[Any]:
    return [json.loads(line) for line in run("kcat", "-C", "-b", brokers, "-t", topic, "-e", "-q", "-J").splitlines()]


def create_topics(brokers: str, topic: str) -> None:
    for name in (topic, f"{topic}.notices"):
        run("kcat", "-L", "-b", brokers, "-t", name)


@contextlib.contextmanager
def start(name: str, *options: str | Path) -> Iterator[subprocess.Popen[bytes]]:
    with LOG.open("w") as log:
        process = subprocess.Popen([TOMBOLO, "sink", "run", name, "--instance", "a", *options], stderr=log)
    try:
        yield process
        assert PASSWORD not in LOG.read_text()
    finally:
        process.kill()
        process.wait()


@contextlib.contextmanager
def sink(name: str, *options: str | Path) -> Iterator[None]:
    """Runs a sink, from the end of its snapshot on."""
    with start(name, *options) as process:
        wait_until("the snapshot", lambda: "snapshot is delivered" in LOG.read_text() or process.poll() is not None)
        assert process.poll() is None, LOG.read_text()
        yield
        process.terminate()
        assert process.wait(TIMEOUT) == 0, LOG.read_text()


def fails(text: str, name: str, *options: str | Path) -> None:
    with start(name, *options) as process:
        assert process.wait(TIMEOUT) == 1, LOG.read_text()
        assert text in LOG.read_text(), LOG.read_text()


def server_tls() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(CERTIFICATE, KEY)
    context.load_verify_locations(ROOT)
    context.verify_mode = ssl.CERT_REQUIRED
    return context


def slow(check: Callable[[], None]) -> Callable[[], None] | None:
    """Marks a check that moves large values or waits for limits. It runs only at full size."""
    return check if "TOMBOLO_FULL_SIZE" in os.environ else None


def run_checks(names: dict[str, Any]) -> None:
    """Runs the functions `check_*`, or those whose name contains the last argument."""
    for name, check in names.items():
        if name.startswith("check_") and sys.argv[5] in name and check is not None:
            check()
            print(f"kafka: {name} passed", flush=True)
