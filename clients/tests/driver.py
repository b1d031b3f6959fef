"""Talks to the drivers. README.md defines their protocol."""

import contextlib
import itertools
import json
import os
import subprocess
import sys
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

from support import ENVIRONMENT, PATIENCE, ROOT, eventually

Result = TypeVar("Result")
Nodes = Sequence[str] | Mapping[str, Sequence[str]]
# For histories that a slow machine can spoil, and that a client with a fault never passes.
TRIALS = 5
# scripts/lib/test-clients builds two of the drivers here.
BUILT = ROOT / os.environ.get("CARGO_TARGET_DIR", "target") / "drivers"
COMMANDS: dict[str, list[str | Path]] = {
    "rust": [BUILT.parent / "debug/tombolo-driver"],
    "python": [sys.executable, ROOT / "clients/tests/drivers/python/main.py"],
    "typescript": ["node", BUILT / "tests/drivers/typescript/main.mjs"],
    "go": [BUILT / "go"],
}


def http_address(node: str) -> str:
    host, port = node.split(":")
    return f"{host}:{int(port) + 3}"


class CallError(Exception):
    """An error that a client has returned."""

    def __init__(self, message: str, reason: str | None, outcome: str) -> None:
        super().__init__(f"{message} [{reason}, {outcome}]")
        self.reason = reason
        self.outcome = outcome


class Driver:
    """The process of one language."""

    def __init__(self, language: str, process: "subprocess.Popen[str]") -> None:
        self.language = language
        self._process = process
        self._ids = itertools.count(1)
        self._pending: dict[int, Future[Any]] = {}
        self._lock = threading.Lock()

    def send(self, call: str, **arguments: object) -> Future[Any]:
        """Begins a call."""
        assert self._process.stdin
        reply: Future[Any] = Future()
        with self._lock:
            number = next(self._ids)
            self._pending[number] = reply
            print(json.dumps({"id": number, "call": call, **arguments}), file=self._process.stdin, flush=True)
        return reply

    def receive(self) -> None:
        """Completes calls until the process ends."""
        assert self._process.stdout
        try:
            for reply in map(json.loads, self._process.stdout):
                if "error" in reply:
                    self._pending.pop(reply["id"]).set_exception(CallError(**reply["error"]))
                else:
                    self._pending.pop(reply["id"]).set_result(reply["result"])
        finally:
            for pending in list(self._pending.values()):
                pending.set_exception(RuntimeError(f"the driver for {self.language} has ended"))

    def connect(self, nodes: Nodes, *, timeout: float = PATIENCE, **security: str) -> "Handle":
        """`nodes` are gRPC addresses, perhaps by region. A client that speaks HTTP gets their HTTP ports."""

        def endpoints(addresses: Iterable[str]) -> list[str]:
            if self.language != "typescript":
                return list(addresses)
            return [f"{'https' if 'ca' in security else 'http'}://{http_address(it)}" for it in addresses]

        places: dict[str, Any] = {"endpoints": endpoints(nodes)} if not isinstance(nodes, Mapping) else {}
        if isinstance(nodes, Mapping):
            places["regions"] = [[name, endpoints(addresses)] for name, addresses in nodes.items()]
        client = Handle(self, {}).open("connect", **places, timeout_ms=int(timeout * 1000), **security)
        return client.namespace("default")

    def connect_hastily(self, nodes: Nodes, timeout: float = 1) -> "Handle":
        """A client whose calls have little time. On a busy machine, that can be too short to connect."""
        handle: Handle = eventually(lambda: attempt(lambda: self.connect(nodes, timeout=timeout)))
        return handle


@dataclass(frozen=True)
class Handle:
    """A client, session or mirror in a driver, as the arguments that each of its calls gets."""

    driver: Driver
    arguments: dict[str, object]

    @property
    def language(self) -> str:
        return self.driver.language

    def send(self, call: str, **arguments: object) -> Future[Any]:
        return self.driver.send(call, **self.arguments | arguments)

    def __call__(self, call: str, **arguments: object) -> Any:
        return wait(self.send(call, **arguments))

    def open(self, call: str, **arguments: object) -> "Handle":
        """Makes a call that creates a client, session or mirror."""
        kind = {"connect": "client"}.get(call, call)
        return Handle(self.driver, self.arguments | {kind: self(call, **arguments)})

    def namespace(self, name: str) -> "Handle":
        return Handle(self.driver, self.arguments | {"namespace": name})


def wait(reply: Future[Any]) -> Any:
    return reply.result(2 * PATIENCE)


def attempt(call: Callable[[], Result]) -> Result | None:
    """The result of a call that may fail."""
    with contextlib.suppress(CallError):
        return call()
    return None


def failure(reply: Future[Any]) -> CallError:
    """The error of a call that must fail."""
    try:
        result = wait(reply)
    except CallError as error:
        return error
    raise AssertionError(f"the call has returned {result!r}")


@contextlib.contextmanager
def start_driver(language: str, wrapper: Sequence[str] = ()) -> Iterator[Driver]:
    environment = ENVIRONMENT | {"PYTHONPATH": str(ROOT / "clients" / "python" / "src")}
    pipe = subprocess.PIPE
    command = [*wrapper, *COMMANDS[language]]
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, env=environment, encoding="utf-8") as process:
        driver = Driver(language, process)
        receiver = threading.Thread(target=driver.receive)
        receiver.start()
        try:
            yield driver
        finally:
            process.kill()
            receiver.join()


def each(handles: Sequence[Handle], history: Callable[[Handle], Result]) -> list[Result]:
    """Runs a history for all handles at once. A failure names each language that has failed."""
    with ThreadPoolExecutor(len(handles)) as threads:
        runs = [threads.submit(history, handle) for handle in handles]
    errors = {handle.language: run.exception() for handle, run in zip(handles, runs, strict=True) if run.exception()}
    if errors:
        raise AssertionError(errors) from next(iter(errors.values()))
    return [run.result() for run in runs]
