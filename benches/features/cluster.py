"""A region, and the commands that the benchmarks of single features run against it."""

import contextlib
import json
import os
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from statistics import median
from typing import Any

PROGRAM = os.environ["TOMBOLO"]
BASELINE = os.environ.get("TOMBOLO_BASELINE")
ROUNDS = 3
# All nodes share one machine and its disk.
SETTINGS = "--set memory_bytes=1GiB --set storage.ballast_bytes=0 --set placement.max_disk_percent=100"


def wait_until(description: str, condition: Callable[[], object], seconds: float = 600) -> None:
    end = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > end:
            raise TimeoutError(f"waited {seconds} s until {description}")
        time.sleep(0.2)


@contextlib.contextmanager
def running(command: list[str]) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            yield process
        finally:
            process.terminate()


def peak_memory(pid: int) -> int:
    """In KiB; 0 if the process has ended. `ru_maxrss` would include the memory of its parent."""
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return sum(int(line.split()[1]) for line in lines if line.startswith("VmHWM:"))


def size(folder: Path) -> int:
    """The bytes of its files. A running node may delete some of them meanwhile."""
    total = 0
    for path in folder.rglob("*"):
        with contextlib.suppress(FileNotFoundError):
            total += path.stat().st_size if path.is_file() else 0
    return total


class Cluster:
    def __init__(self, program: str, folder: Path, port: int) -> None:
        self.program, self.folder, self.endpoint = program, folder, f"127.0.0.1:{port}"
        self.http = f"127.0.0.1:{port + 3}"
        self.pids: list[int] = []

    def command(self, line: str) -> list[str]:
        return [self.program, *line.split(), "--endpoints" if line.startswith("bench") else "-e", self.endpoint]

    def run(self, line: str, text: str = "") -> str:
        done = subprocess.run(self.command(line), input=text, capture_output=True, text=True, check=False)
        if done.returncode != 0:
            raise RuntimeError(f"`tombolo {line}` failed: {done.stderr}")
        return done.stdout

    def json(self, line: str) -> Any:
        return json.loads(self.run(f"{line} -o json"))

    def load(self, namespace: str, records: Iterator[tuple[str, str]]) -> None:
        with (self.folder / "records.tsv").open("w") as file:
            file.writelines(f"{key}\t{value}\n" for key, value in records)
        self.run(f"load --literal -n {namespace} {file.name}")

    def measure(self, line: str) -> tuple[float, int]:
        """The seconds and the peak memory in KiB of a command."""
        start, peak = time.monotonic(), 0
        with running(self.command(line)) as process:
            while process.poll() is None:
                peak = max(peak, peak_memory(process.pid))
                time.sleep(0.02)
        if process.returncode != 0:
            raise RuntimeError(f"`tombolo {line}` failed")
        return time.monotonic() - start, peak

    def puts(self, seconds: int, options: str = "") -> float:
        """The highest rate of puts."""
        line = f"bench --op put --clients 64 --warmup 1 --seconds {seconds} {options}"
        return float(self.json(line)["operations_per_second"])


@contextlib.contextmanager
def region(program: str, slot: int = 0) -> Iterator[Cluster]:
    """It has three nodes and three shards. Regions that run at once need different slots.

    A demo would not do, because its caches and its change log are tiny.
    """
    port = int(os.environ["TOMBOLO_BASE_PORT"]) + 20 * slot
    with tempfile.TemporaryDirectory() as name, contextlib.ExitStack() as nodes:
        cluster = Cluster(program, Path(name), port)
        for node in range(3):
            options = f"--listen 127.0.0.1:{port + 4 * node} --data-dir {name}/{node} {SETTINGS}"
            options += f" --join 127.0.0.1:{port + 1}" if node else ""
            cluster.pids.append(nodes.enter_context(running([program, "server", *options.split()])).pid)

        def leaders_are_balanced() -> bool:
            try:
                return [node["shardsLed"] for node in cluster.json("ctl node list")["nodes"]] == [1, 1, 1]
            except RuntimeError:
                return False

        wait_until("each node leads a shard", leaders_are_balanced, 120)
        yield cluster


def put_ratio(after: Cluster, before: Cluster, seconds: int, options: str = "") -> str:
    """The median of several rounds, and their range. Each cluster runs first in half of them."""
    ratios = []
    for order in [(after, before), (before, after)] * ROUNDS:
        rates = {cluster: cluster.puts(seconds, options) for cluster in order}
        ratios.append(rates[after] / rates[before])
    return f"{median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"


def report(measure: str, result: str) -> None:
    print(f"| {measure} | {result} |", flush=True)
