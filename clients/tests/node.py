"""A cluster of one node behind a proxy. Tests reach it directly, over HTTP."""

import contextlib
import http.client
import json
import subprocess
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from proxy import HOST
from support import PATIENCE, eventually, free_ports, http_get, running

HISTORY_BYTES = 16 << 10


class Node:
    def __init__(self, directory: Path) -> None:
        self.port = free_ports(4)
        self.http_port = self.port + 3
        # The node advertises the proxy, so clients that discover nodes use it, too.
        self.endpoints = [f"{HOST}:{self.port}"]
        self._directory = directory
        self._running = contextlib.ExitStack()
        self._process: subprocess.Popen[bytes]

    def start(self) -> None:
        settings = ["shards=2", "storage.ballast_bytes=0", "storage.cleanup_interval=2s"]
        settings += [f"watch.history_bytes={HISTORY_BYTES}", "watch.history_time=0s", 'api.http_hosts=["nodes.test"]']
        arguments = ["--listen", f"127.0.0.1:{self.port}", "--advertise", HOST, "--data-dir", self._directory / "data"]
        log = self._directory / "log"
        self._process = self._running.enter_context(
            running(log, "server", *arguments, *(f"--set={it}" for it in settings))
        )
        eventually(lambda: self._is_ready() or self._process.poll() is not None)
        assert self._process.poll() is None, log.read_text()

    def kill(self) -> None:
        self._process.kill()
        self.close()

    def close(self) -> None:
        self._running.close()

    def _is_ready(self) -> bool:
        with contextlib.suppress(OSError):
            return bool(http_get(self.port, "/readyz")[0] == 200)
        return False

    @contextlib.contextmanager
    def _request(self, path: str, body: object = None) -> Iterator[http.client.HTTPResponse]:
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.http_port, timeout=PATIENCE)) as node:
            if body is None:
                node.request("GET", path)
            else:
                node.request(
                    "POST", f"{path}?timeout={PATIENCE}s", json.dumps(body), {"Content-Type": "application/json"}
                )
            with node.getresponse() as response:
                assert response.status == 200, response.read()
                yield response

    def call(self, path: str, body: object = None) -> Any:
        with self._request(path, body) as response:
            return json.load(response)

    def write(self, values: Mapping[str, str | None]) -> None:
        """Puts values into the namespace `default`. `None` deletes a key."""
        writes = [
            {"key": key, **({"delete": {}} if value is None else {"put": {"data": value}})}
            for key, value in values.items()
        ]
        for first in range(0, len(writes), 64):
            self.call("/v1/kv/default:commit", {"writes": writes[first : first + 64]})

    def split(self) -> None:
        """Doubles the shards."""
        count = 2 * self.call("/v1/cluster")["shardCount"]
        self.call("/v1/shards:split", {"count": count})
        eventually(lambda: self.call("/v1/cluster")["shardCount"] == count and self.call("/v1/split")["finished"])

    def position(self) -> str:
        """The resume token of a watch that begins now."""
        with self._request("/v1/watch/default?continueAtSplits") as response:
            return str(json.loads(response.readline())["resumeToken"])

    def has_trimmed(self, position: str) -> bool:
        """Whether a watch from this position begins with a `Reset`. There must have been changes since."""
        with self._request("/v1/watch/default?continueAtSplits&" + urlencode({"resumeToken": position})) as response:
            events = (event for line in response for event in json.loads(line)["events"])
            return "reset" in next(event for event in events if "checkpoint" not in event)
