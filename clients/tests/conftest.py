import contextlib
import hashlib
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

import tombolo
from driver import COMMANDS, Driver, Handle, start_driver
from node import Node
from proxy import Proxy
from support import PATIENCE, Demo, start_demo


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--languages", default=",".join(COMMANDS), help="the clients to test, separated by commas")


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if "driver" in metafunc.fixturenames:
        metafunc.parametrize("driver", metafunc.config.option.languages.split(","), indirect=True)


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Function]) -> None:
    """One process runs the tests that use `node`, so that it starts once. The other process runs the rest."""
    for item in items:
        item.add_marker(pytest.mark.xdist_group("node" if "node" in item.fixturenames else "rest"))


@pytest.fixture
def drivers(pytestconfig: pytest.Config) -> Iterator[list[Driver]]:
    """For a history that all clients go through together."""
    with contextlib.ExitStack() as stack:
        yield [stack.enter_context(start_driver(language)) for language in pytestconfig.option.languages.split(",")]


@pytest.fixture
def driver(request: pytest.FixtureRequest) -> Iterator[Driver]:
    """For a history that runs once for each client."""
    with start_driver(request.param) as driver:
        yield driver


@pytest.fixture(scope="module")
def demo() -> Iterator[Demo]:
    """The regions `us` and `eu` of three nodes each, with the namespace `counters`."""
    # Not pytest's directory, whose path can be too long for the demo's control socket.
    with tempfile.TemporaryDirectory() as directory, start_demo(Path(directory), 3) as demo:
        with tombolo.Client(demo.regions["us"], timeout=PATIENCE) as db:
            db.create_namespace("counters", "counter", ack_regions=1)
        yield demo


@pytest.fixture(scope="module")
def small_demo() -> Iterator[Demo]:
    """The regions `us` and `eu` of one node each."""
    with tempfile.TemporaryDirectory() as directory, start_demo(Path(directory), 1) as demo:
        yield demo


@pytest.fixture(scope="session")
def node() -> Iterator[Node]:
    """It has the namespace `counters`. Clients reach it only if something listens at its `endpoints`."""
    with tempfile.TemporaryDirectory() as directory, contextlib.closing(Node(Path(directory))) as node:
        node.start()
        node.call("/v1/namespaces", {"namespace": {"name": "counters", "rule": "counter"}})
        yield node


@pytest.fixture
def proxy(node: Node) -> Iterator[Proxy]:
    proxy = Proxy()
    with proxy.listening(node.port, node.http_port):
        yield proxy


@pytest.fixture
def db(driver: Driver, node: Node, proxy: Proxy) -> Handle:
    return driver.connect(node.endpoints)


@pytest.fixture
def key(request: pytest.FixtureRequest) -> str:
    """A key, and a prefix, that no other test uses."""
    return f"k{hashlib.sha256(request.node.nodeid.encode()).hexdigest()[:12]}"
