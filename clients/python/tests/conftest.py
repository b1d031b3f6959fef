import contextlib
import hashlib
import os
import tempfile
from pathlib import Path

import pytest

import tombolo
from support import MODES, PATIENCE, command, eventually, new_client, start_demo

# scripts/lib/test-python runs it in virtual time.
collect_ignore = ["test_hosts.py"]
if "TOMBOLO_FULL_SIZE" not in os.environ:
    # These tests start web servers or clusters of their own, or wait for a slow link.
    collect_ignore += ["slow"]


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """One process runs the files that use `demo`, so that it starts once. The other process runs the rest."""
    with_demo = {item.path for item in items if "demo" in item.fixturenames}
    for item in items:
        item.add_marker(pytest.mark.xdist_group("demo" if item.path in with_demo else "rest"))


@pytest.fixture(scope="session")
def demo():
    """The regions `us` and `eu` of three nodes each, with a namespace for each rule."""
    # Not pytest's directory, whose path can be too long for the demo's control socket.
    with tempfile.TemporaryDirectory() as directory, start_demo(Path(directory), 3) as demo:
        with tombolo.Client(demo.regions["us"], timeout=PATIENCE) as db:
            for rule in ["siblings", "counter", "set", "map", "flag", "max", "bounded"]:
                db.create_namespace(rule, rule, ack_regions=1)
        yield demo


@pytest.fixture(scope="session")
def secure():
    with start_secure() as demo:
        yield demo


@pytest.fixture
def own_secure():
    """Like `secure`, for a test that damages it."""
    with start_secure() as demo:
        yield demo


@contextlib.contextmanager
def start_secure():
    """A demo with TLS. The user of `app.token` may read and write `default`."""
    with tempfile.TemporaryDirectory() as directory, start_demo(Path(directory), 1, "--secure") as demo:
        certs, name = demo.directory / "certs", f"{demo.cluster_id}.tombolo.internal"
        token = demo.token("app", "read:default", "write:default")
        (demo.directory / "app.token").write_text(token)
        for region, (address,) in demo.regions.items():
            get = ["get", "k", "-e", address, "--ca", certs / "ca.crt", "--server-name", f"{region}.{name}"]
            get += ["--token-file", demo.directory / "app.token"]
            eventually(lambda get=get: "UNAUTHENTICATED" not in command(*get, check=False).stderr)
        yield demo


@pytest.fixture(params=MODES)
def mode(request):
    return request.param


@pytest.fixture
def connect():
    """Like `new_client`, and closes the clients after the test."""
    with contextlib.ExitStack() as stack:
        yield lambda *arguments, **options: stack.enter_context(new_client(*arguments, **options))


@pytest.fixture
def db(demo, connect, mode):
    return connect(mode, demo.regions["us"][0])


@pytest.fixture
def key(request):
    """A key, and a prefix, that no other test uses."""
    return f"k{hashlib.sha256(request.node.nodeid.encode()).hexdigest()[:12]}"
