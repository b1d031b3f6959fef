"""Measures what secondary indexes cost: in puts, queries, builds and bytes between regions."""

import argparse
import http.client
import json
import os
import random
import string
import subprocess
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from statistics import median

from cluster import BASELINE, PROGRAM, ROUNDS, Cluster, peak_memory, put_ratio, region, report, running, wait_until

# Of the orders that `tombolo bench --documents` writes. Each put changes all of them.
FIELDS = ["/customer/city", "/customer/name", "/id", "/items/0/sku"]
QUERIES = 500


def fill(cluster: Cluster, keys: int) -> None:
    """The load generator stores all keys before its only get."""
    cluster.run(f"bench --documents --keys {keys} --op get --rate 1 --warmup 0 --seconds 1")


def create(cluster: Cluster, number: int) -> None:
    cluster.run(f"ctl index create index-{number} {FIELDS[number]} --wait")


def cpu_seconds(cluster: Cluster) -> float:
    ticks = (Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13] for pid in cluster.pids)
    return sum(int(user) + int(system) for user, system in ticks) / os.sysconf("SC_CLK_TCK")


def read_cost(cluster: Cluster, request: Callable[[random.Random], tuple[str, str, str | None]]) -> float:
    """The nodes' CPU seconds for reads of 20 keys over HTTP."""
    connection, chance = http.client.HTTPConnection(cluster.http), random.Random(0)
    before = cpu_seconds(cluster)
    for _ in range(QUERIES):
        connection.request(*request(chance), {"content-type": "application/json", "accept": "application/json"})
        reply = json.load(connection.getresponse())
        if len(reply.get("results", [])) != 20:
            raise RuntimeError(f"expected 20 keys: {reply}")
    return cpu_seconds(cluster) - before


def query(chance: random.Random) -> tuple[str, str, str]:
    city = "".join(chance.choices(string.ascii_lowercase[:-1], k=8))
    return "POST", "/v1/kv/default:query", json.dumps({"index": "index-0", "atLeast": {"text": city}, "limit": 20})


def measure_queries(cluster: Cluster, keys: int) -> None:
    def scan(chance: random.Random) -> tuple[str, str, None]:
        return "GET", f"/v1/kv/default?limit=20&startKey=bench-{chance.randrange(keys - 20):010}", None

    with region(PROGRAM, 2) as small:
        fill(small, 10_000)
        create(small, 0)
        runs = [(read_cost(cluster, query), read_cost(cluster, scan), read_cost(small, query)) for _ in range(ROUNDS)]
    report("CPU time of a query with 20 hits, against a scan of 20 keys", f"{median(a / b for a, b, _ in runs):.2f}")
    report("the same query, against 10,000 values", f"{median(a / c for a, _, c in runs):.2f}")


def measure_build(cluster: Cluster, load_seconds: float) -> None:
    def peak() -> int:
        return max(map(peak_memory, cluster.pids)) >> 10

    before, start = peak(), time.monotonic()
    create(cluster, 0)
    report("time of a build, against loading the values", f"{(time.monotonic() - start) / load_seconds:.2f}")
    report("peak memory of a node before the build, and after it", f"{before} MiB, {peak()} MiB")


def measure_region(keys: int, seconds: int) -> None:
    options = f"--documents --keys {keys}"
    with region(BASELINE or PROGRAM) as before, region(PROGRAM, 1) as after:

        def compare(indexes: str) -> None:
            report(f"puts a second with {indexes}, against the baseline", put_ratio(after, before, seconds, options))

        fill(before, keys)
        start = time.monotonic()
        fill(after, keys)
        load_seconds = time.monotonic() - start
        compare("no index")
        measure_build(after, load_seconds)
        measure_queries(after, keys)
        compare("one index")
        for number in range(1, len(FIELDS)):
            create(after, number)
        compare("four indexes")


def link_bytes(indexes: int) -> int:
    """The links of a demo count their bytes."""
    port = int(os.environ["TOMBOLO_BASE_PORT"])
    with tempfile.TemporaryDirectory() as folder:
        cluster, ready = Cluster(PROGRAM, Path(folder), port), Path(folder, "ready")
        options = f"--regions us,eu --nodes 1 --base-port {port} --data-dir {folder}/demo --ready-file {ready}"
        with running([PROGRAM, "demo", *options.split()]):
            wait_until("the demo is ready", ready.exists, 120)
            for number in range(indexes):
                create(cluster, number)
            fill(cluster, 20_000)
            cluster.endpoint = json.loads(ready.read_text())["nodes"][1]["client"]
            wait_until("eu has all keys", lambda: cluster.run("count -o raw") == "20000\n")
            status = subprocess.check_output([PROGRAM, "demo", "status", "--json", "--data-dir", f"{folder}/demo"])
            return sum(link["delivered_bytes"] for link in json.loads(status)["network"])


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/bench index", description=__doc__)
    parser.add_argument("--secs", type=int, default=10, help="of each run of puts")
    parser.add_argument("--keys", type=int, default=1_000_000, help="of 256 bytes each")
    options = parser.parse_args()
    measure_region(options.keys, options.secs)
    report("bytes between regions with four indexes, against none", f"{link_bytes(4) / link_bytes(0):.3f}")


if __name__ == "__main__":
    main()
