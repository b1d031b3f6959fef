"""Real clusters, and one blocking interface to both clients, so that each test covers both."""

import asyncio
import atexit
import contextlib
import http.client
import inspect
import json
import os
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import tombolo

ROOT = Path(__file__).resolve().parents[3]
PROGRAM = os.environ.get("TOMBOLO_BIN", str(ROOT / "target" / "debug" / "tombolo"))
# The settings of whoever runs the tests must not reach the commands.
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("TOMBOLO_")}
MODES = ["sync", "asyncio"]
# Only a broken test waits this long.
PATIENCE = 60

LOOP = asyncio.new_event_loop()
threading.Thread(target=LOOP.run_forever, daemon=True).start()


def run(awaitable):
    async def wait():
        return await awaitable

    return asyncio.run_coroutine_threadsafe(wait(), LOOP).result(3 * PATIENCE)


class Blocking:
    """Runs the methods of an object of the asyncio client on the event loop, and waits for them."""

    def __init__(self, target):
        self.target = target

    def __getattr__(self, name):
        found = getattr(self.target, name)
        if not callable(found):
            return _wrap(found)

        async def call(*arguments, **options):
            result = found(*arguments, **options)
            return await result if inspect.isawaitable(result) else result

        return lambda *arguments, **options: _wrap(run(call(*arguments, **options)))

    def __enter__(self):
        return self.__aenter__()

    def __exit__(self, *error):
        return self.__aexit__(*error)

    def __iter__(self):
        return self

    def __next__(self):
        try:
            return self.__anext__()
        except StopAsyncIteration:
            raise StopIteration from None


def _wrap(value):
    is_async = inspect.isasyncgen(value) or type(value).__module__.startswith("tombolo._async")
    return Blocking(value) if is_async else value


def new_client(mode, *arguments, **options):
    options = {"timeout": PATIENCE, "connect_timeout": 5, **options}
    if mode == "sync":
        return tombolo.Client(*arguments, **options)
    return Blocking(tombolo.asyncio.Client(*arguments, **options))


def eventually(condition):
    until = time.monotonic() + PATIENCE
    while not (result := condition()):
        assert time.monotonic() < until, "the condition never held"
        time.sleep(0.05)
    return result


@contextlib.contextmanager
def _locked_ports() -> Iterator[range]:
    """The lock lasts until the input of its holder closes."""
    holder = [sys.executable, ROOT / "scripts/lib/with-ports", "sh", "-c", "echo $TOMBOLO_BASE_PORT && exec cat"]
    with subprocess.Popen(holder, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        first = int(process.stdout.readline())
        yield range(first, first + 99)


_LOCKS = contextlib.ExitStack()
atexit.register(_LOCKS.close)
_unused_ports = range(0)


def free_ports(count: int) -> int:
    """The first of consecutive ports that nobody else takes until this process ends."""
    global _unused_ports
    if len(_unused_ports) < count:
        _unused_ports = _LOCKS.enter_context(_locked_ports())
    first, _unused_ports = _unused_ports[0], _unused_ports[count:]
    return first


def http_get(port, path):
    """Asks the node with this client port."""
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port + 3, timeout=PATIENCE)) as connection:
        connection.request("GET", path)
        response = connection.getresponse()
        return response.status, response.read().decode()


def command(*arguments, check=True):
    arguments = [PROGRAM, *map(str, arguments)]
    result = subprocess.run(arguments, env=ENVIRONMENT, capture_output=True, text=True, timeout=2 * PATIENCE)
    assert not check or result.returncode == 0, result.stderr
    return result


@contextlib.contextmanager
def running(log, *arguments):
    with log.open("w") as output:
        process = subprocess.Popen([PROGRAM, *map(str, arguments)], env=ENVIRONMENT, stdout=output, stderr=output)
    try:
        yield process
    finally:
        process.terminate()
        try:
            process.wait(PATIENCE)
        finally:
            process.kill()


class Demo:
    def __init__(self, ready):
        self.directory = Path(ready["data_dir"])
        self.cluster_id = ready["cluster_id"]
        self.regions = {region["name"]: region["endpoints"] for region in ready["regions"]}
        self.nodes = {node["name"]: node["client"] for node in ready["nodes"]}

    def do(self, *arguments):
        command("demo", *arguments, "--data-dir", self.directory)

    def tls(self, region, user=None):
        certs = self.directory / "certs"
        own = [certs / f"{user}.user.{kind}" for kind in ("crt", "key") if user]
        return tombolo.TLS(certs / "ca.crt", *own, server_name=f"{region}.{self.cluster_id}.tombolo.internal")

    def ctl(self, *arguments):
        """As the administrator of a demo with TLS."""
        tls = self.tls("us", "admin")
        flags = ["--ca", tls.ca, "--cert", tls.cert, "--key", tls.key, "--server-name", tls.server_name]
        return command("ctl", *arguments, "-e", self.nodes["us-1"], "--timeout", "60s", *flags).stdout

    def token(self, user, *grants):
        """Creates a user."""
        self.ctl("access", "role", "create", user, *grants)
        self.ctl("access", "user", "create", user, "--role", user)
        return self.ctl("access", "token", "create", user, "-o", "raw")

    @contextlib.contextmanager
    def _fault(self, begin, end, nodes):
        with contextlib.ExitStack() as stack:
            for node in nodes:
                self.do(begin, node)
                stack.callback(self.do, end, node)
            yield

    def killed(self, *nodes):
        return self._fault("kill", "restart", nodes)

    def paused(self, *nodes):
        return self._fault("pause", "resume", nodes)

    @contextlib.contextmanager
    def partitioned(self):
        self.do("partition", "us", "eu")
        try:
            yield
        finally:
            self.do("heal")


@contextlib.contextmanager
def start_demo(directory, nodes, *options):
    ready, log = directory / "ready.json", directory / "log"
    layout = ["--regions", "us,eu", "--nodes", nodes, "--shards", 2, "--latency", "2ms"]
    places = ["--base-port", free_ports(8 * nodes), "--data-dir", directory / "data", "--ready-file", ready]
    with running(log, "demo", *layout, *places, *options) as process:
        eventually(lambda: ready.exists() or process.poll() is not None)
        assert ready.exists(), log.read_text()
        yield Demo(json.loads(ready.read_text()))
