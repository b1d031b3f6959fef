"""Fills the disk with one node's data, and shows what the node needs. Each of three nodes would store as much."""

import argparse
import os
import shutil
import tempfile
import time
from pathlib import Path

from cluster import PROGRAM, SETTINGS, Cluster, peak_memory, running, size, wait_until

VALUE_BYTES = 4096
STEP_KEYS = 500_000
# Room for one more step, and for compactions.
FREE_BYTES_MIN = 3 * STEP_KEYS * VALUE_BYTES
REST_SECONDS = 15
RESTS_MAX = 240
IDLE_BYTES_MAX = 1 << 20


def rate(cluster: Cluster, options: str) -> str:
    result = cluster.json(f"bench --target library --value-bytes {VALUE_BYTES} {options}")
    if result["errors"]:
        raise RuntimeError(f"{result['errors']} calls have failed")
    return f"{result['operations_per_second']:.0f}"


def serves(cluster: Cluster) -> bool:
    try:
        cluster.run("scan --limit 1")
    except RuntimeError:
        return False
    return True


def written_bytes(pid: int) -> int:
    counters = dict(line.split(": ") for line in Path(f"/proc/{pid}/io").read_text().splitlines())
    return int(counters["wchar"])


def wait_for_compactions(pid: int) -> None:
    """A busy node keeps the trimmed part of its change log in its files."""
    for _ in range(RESTS_MAX):
        before = written_bytes(pid)
        time.sleep(REST_SECONDS)
        if written_bytes(pid) - before < IDLE_BYTES_MAX:
            return
    raise TimeoutError("the node still writes files")


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/bench fill", description=__doc__)
    parser.add_argument("--secs", type=int, default=10, help="of each run of gets and of puts")
    parser.add_argument("--gigabytes", type=float, default=1000, help="of values, unless the disk is full earlier")
    options = parser.parse_args()
    print("| values, GB | files after the load, GB | at rest, GB | peak memory, MiB | gets/s | puts/s | restart, s |")
    print("|---:|---:|---:|---:|---:|---:|---:|", flush=True)
    with tempfile.TemporaryDirectory() as name:
        cluster = Cluster(PROGRAM, Path(name), int(os.environ["TOMBOLO_BASE_PORT"]))
        server = [PROGRAM, "server", *f"--listen {cluster.endpoint} --data-dir {name}/node {SETTINGS}".split()]
        keys, goal = 0, STEP_KEYS

        def has_room(free_bytes: int) -> bool:
            return shutil.disk_usage(name).free > free_bytes and keys * VALUE_BYTES < options.gigabytes * 1e9

        while has_room(2 * FREE_BYTES_MIN):
            with running(server) as node:
                wait_until("the node serves", lambda: serves(cluster))
                while keys < goal and has_room(FREE_BYTES_MIN):
                    # The load generator stores the missing keys before its only get.
                    rate(cluster, f"--op get --keys {keys + STEP_KEYS} --stored-keys {keys} --rate 1 --seconds 1")
                    keys += STEP_KEYS
                loaded = size(cluster.folder)
                wait_for_compactions(node.pid)
                rested = size(cluster.folder)
                load = f"--keys {keys} --stored-keys {keys} --seconds {options.secs}"
                gets, puts = rate(cluster, f"--op get {load}"), rate(cluster, f"--op put {load}")
                memory = peak_memory(node.pid) >> 10
                node.kill()
            crashed = time.monotonic()
            with running(server):
                wait_until("the node serves again", lambda: serves(cluster))
                seconds = time.monotonic() - crashed
            gigabytes = f"{keys * VALUE_BYTES / 1e9:.1f} | {loaded / 1e9:.1f} | {rested / 1e9:.1f}"
            print(f"| {gigabytes} | {memory} | {gets} | {puts} | {seconds:.1f} |", flush=True)
            goal *= 6


if __name__ == "__main__":
    main()
