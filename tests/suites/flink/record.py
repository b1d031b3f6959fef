"""Records the events of real sinks."""

import contextlib
import http.server
import json
import os
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

TOMBOLO, ADDRESS = os.environ["TOMBOLO_BIN"], f"127.0.0.1:{os.environ['TOMBOLO_BASE_PORT']}"
TIMEOUT = 120
Event = dict[str, Any]


def tombolo(line: str) -> None:
    command = [TOMBOLO, *line.split(), "-e", ADDRESS, "--timeout", f"{TIMEOUT}s"]
    subprocess.run(command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, check=True)


def wait_until(description: str, condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        assert time.monotonic() < deadline, f"timed out: {description}"
        time.sleep(0.05)


@contextlib.contextmanager
def running(*arguments: str | Path) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen([TOMBOLO, *arguments], stdout=subprocess.DEVNULL) as process:
        try:
            yield process
        finally:
            process.terminate()


class Webhook(http.server.HTTPServer):
    """Receives the events of one namespace. It also keeps those that it does not confirm."""

    def __init__(self, namespace: str) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.namespace, self.status = namespace, 204
        self.events: list[Event] = []
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def sink(self) -> contextlib.AbstractContextManager[subprocess.Popen[bytes]]:
        name, url = self.namespace, f"http://127.0.0.1:{self.server_port}/"
        return running(*f"sink run {name} -n {name} -e {ADDRESS} --instance a --lease 10m --webhook {url}".split())

    def wait_for(self, count: int, **members: object) -> None:
        wait_until(str(members), lambda: count <= sum(members.items() <= it.items() for it in self.events))

    def write(self, *lines: str) -> None:
        """Runs commands, and waits for a new event after each."""
        for line in lines:
            known = {it["id"] for it in self.events}
            tombolo(f"{line} -n {self.namespace}")
            wait_until(line, lambda known=known: any(it["id"] not in known for it in self.events))


class Handler(http.server.BaseHTTPRequestHandler):
    server: Webhook

    def do_POST(self) -> None:
        status = self.server.status
        self.server.events += json.loads(self.rfile.read(int(self.headers["content-length"])))
        self.send_response(status)
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


def documents() -> Iterator[tuple[str, list[Event]]]:
    tombolo("ctl namespace create items --rule json")
    webhook = Webhook("items")
    with webhook.sink() as sink:
        webhook.wait_for(2, type="snapshot_completed")
        webhook.write('put b {"n":10}', 'put a {"n":1}', 'put a {"n":2}', 'put a {"n":3}')
        yield "updated", webhook.events
        webhook.write('put deleted {"n":100}', "delete deleted", 'put expired {"n":200} --ttl 2s')
        webhook.wait_for(2, op="d")
        yield "deleted", webhook.events
        webhook.write('put a {"n":300}', 'put old {"n":400}')
        webhook.status = 503
        webhook.write('put repeated {"n":500}')
        repeated = webhook.events[-1]["id"]
        webhook.wait_for(2, id=repeated)
        sink.kill()
    webhook.status = 204
    with webhook.sink():
        webhook.wait_for(3, id=repeated)
        webhook.write("delete repeated", "delete old", 'put a {"n":3}')
        yield "restarted", webhook.events

    # No event deletes `a`.
    tombolo("ctl namespace delete items --yes")
    tombolo("ctl namespace create items --rule json")
    tombolo("sink delete items --accept loss")
    for key, n in ((b"b", 10), (b"\xfe", 1), (b"\xff", 2)):
        tombolo(f'put -n items --key-encoding hex {key.hex()} {{"n":{n}}}')
    with webhook.sink():
        webhook.wait_for(4, type="snapshot_completed")
        yield "recreated", webhook.events


def counters() -> Iterator[tuple[str, list[Event]]]:
    tombolo("ctl namespace create counters --rule counter")
    webhook = Webhook("counters")
    with webhook.sink():
        webhook.wait_for(2, type="snapshot_completed")
        webhook.write("mutate b add=10", "mutate a add=1", "mutate a add=1", "mutate deleted add=100")
    with webhook.sink():
        webhook.write("mutate a add=1", "delete deleted")
        yield "counters", webhook.events


def record(work: Path) -> dict[str, list[Event]]:
    """All events up to each stage. At each, the values add up to 13, and only one of them exceeds 5."""
    shape = f"--regions us --nodes 1 --shards 2 --base-port {os.environ['TOMBOLO_BASE_PORT']}".split()
    with running("demo", *shape, "--data-dir", work / "demo", "--ready-file", work / "ready"):
        wait_until("the demo", (work / "ready").exists)
        tombolo("ctl namespace create sinks")
        return {stage: list(events) for stages in (documents, counters) for stage, events in stages()}
