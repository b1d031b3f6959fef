"""A region whose nodes have different shards."""

import contextlib
import re

import pytest

from support import PATIENCE, command, eventually, free_ports, http_get, running
from tombolo._topology import shard_of

SETTINGS = [
    "--set=raft.balance=false",
    "--set=placement.max_disk_percent=100",
    "--set=raft_log.segment_bytes=18874368",
    "--set=storage.ballast_bytes=0",
    "--set=drain.timeout=1s",
]


@pytest.fixture(scope="module")
def ports(tmp_path_factory):
    """The client ports of four nodes. Each lacks one of the five shards."""
    directory, first = tmp_path_factory.mktemp("hosts"), free_ports(16)
    ports = range(first, first + 16, 4)
    with contextlib.ExitStack() as stack:
        for port in ports:
            role = "--set=shards=5" if port == first else f"--join=127.0.0.1:{first + 1}"
            place = [f"--listen=127.0.0.1:{port}", "--data-dir", directory / str(port)]
            stack.enter_context(running(directory / f"{port}.log", "server", role, *place, *SETTINGS))
            eventually(lambda port=port: is_ready(port))
        for port in ports:
            command("ctl", "placement", "status", "--wait", "-e", f"127.0.0.1:{port}")
        yield ports


def is_ready(port):
    with contextlib.suppress(ConnectionError):
        return http_get(port, "/readyz")[0] == 200
    return False


def served(ports):
    """By method, the requests that have succeeded. A forwarded one counts on two nodes."""
    metrics = "".join(http_get(port, "/metrics")[1] for port in ports)
    rows = re.findall(r'^tombolo_rpc_requests_total\{method="(\w+)",code="OK".* (\d+)', metrics, re.MULTILINE)
    methods = ["Put", "Get", "GetHistory", "BatchGet"]
    return {method: sum(int(count) for name, count in rows if name == method) for method in methods}


def test_no_node_forwards_a_request(ports, connect, mode):
    db = connect(mode, f"127.0.0.1:{ports[0]}", attempt_timeout=PATIENCE)
    names, before = [b"k%d" % number for number in range(200)], served(ports)
    keys = [key for shard in range(5) for key in [it for it in names if shard_of(it, 5) == shard][:4]]

    for key in keys:
        db.put(key, "v")
        for level in ["linearizable", "causal", "local"]:
            db.get(key, consistency=level)
        db.history(key)
        db.get_many([key], consistency="local")
    assert len(db.get_many(keys, consistency="local")) == 20

    sent = {"Put": 20, "Get": 60, "GetHistory": 20, "BatchGet": 22}
    assert {method: count - before[method] for method, count in served(ports).items()} == sent
