"""One node and one broker serve all tests. Each test has its own namespace, sink and topics."""

import os
import re

import pytest

from brokers import COMPACTED, PLAIN, create_topic, first_broker
from front import Front
from harness import AUTHORITY, BASE_PORT, CERTIFICATE, TOMBOLO, WORK, certificate, file, process, run, wait_until


def use_namespace(name):
    context = f'current = "test"\n[contexts.test]\nendpoints = ["127.0.0.1:{BASE_PORT}"]\nnamespace = "{name}"\n'
    os.environ["TOMBOLO_CONTEXTS_FILE"] = str(file("contexts.toml", context.encode()))
    for variable in ("TOMBOLO_ENDPOINTS", "TOMBOLO_CONTEXT"):
        os.environ.pop(variable, None)


@pytest.fixture(scope="session", autouse=True)
def node():
    certificate("stranger")
    certificate("root")
    certificate("authority", "root")
    extensions = ["-addext", "subjectAltName=IP:127.0.0.1", "-addext", "basicConstraints=critical,CA:FALSE"]
    certificate("receiver", "authority", *extensions)
    CERTIFICATE.write_bytes(CERTIFICATE.read_bytes() + AUTHORITY.read_bytes())
    use_namespace("default")
    options = ["--listen", f"127.0.0.1:{BASE_PORT}", "--data-dir", WORK / "data", "--shards", "2"]
    options += ["--set", "storage.ballast_bytes=0", "--set", "watch.history_time=0s"]
    options += ["--set", "replication.change_log_bytes=8MiB"]
    log = WORK / "node.log"
    with process(log, TOMBOLO, "server", *options):
        wait_until("the node", lambda: "node started" in log.read_text(), log)
        run(TOMBOLO, "ctl", "namespace", "create", "sinks", "--timeout", "60s")
        yield


@pytest.fixture(scope="session")
def kafka(node):
    with first_broker():
        yield


class Feed:
    """A namespace, which the program uses by default, and its sink and topics. All have one name."""

    def __init__(self, name):
        self.name = name

    def create(self, rule="lww", count=4, settings=COMPACTED, replicas=(1,)):
        """Returns the arguments of the sink."""
        run(TOMBOLO, "ctl", "namespace", "create", self.name, "--rule", rule)
        create_topic(self.name, count, settings, replicas)
        create_topic(f"{self.name}.notices", 1, {})
        return self.to("--kafka", PLAIN)

    def to(self, *options):
        return [self.name, "--topic", self.name, *options]


@pytest.fixture
def feed(kafka, request):
    name = re.sub("[^a-z0-9]+", "-", request.node.name.lower())[-40:].strip("-")
    use_namespace(f"n{name}")
    yield Feed(f"n{name}")
    use_namespace("default")


@pytest.fixture
def front(kafka):
    with Front() as started:
        yield started
        started.shutdown()
