"""Measures replication between regions on emulated links, beside Apache Cassandra. Run it as `scripts/bench wan`."""

import argparse
import os
import signal
import statistics
import sys
from collections import defaultdict
from pathlib import Path

import scenarios
from databases import Cassandra, Database, Tombolo
from network import Network

SHARED = {it.__name__: it for it in (scenarios.writes, scenarios.partition, scenarios.urgent)}
TOMBOLO_ONLY = {
    it.__name__: it for it in (scenarios.local, scenarios.thin, scenarios.catch_up, scenarios.relay, scenarios.idle)
}
# The figures of these scenarios depend on the machine's load.
ROUNDS = {"local": 3}


def median_of(values: list[float]) -> str:
    value = statistics.median(values)
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def main() -> None:
    names = [*SHARED, *TOMBOLO_ONLY]
    parser = argparse.ArgumentParser("scripts/bench wan", description=__doc__)
    parser.add_argument("--only", nargs="+", choices=names, default=names, help="the scenarios to run")
    parser.add_argument("--without-cassandra", action="store_true")
    arguments = parser.parse_args()
    if os.environ.get("OUTER_NETWORK") in (None, os.readlink("/proc/self/ns/net")):
        parser.error("it needs a network namespace of its own; run scripts/bench wan")
    # This ends the servers, too.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    variables = {"Tombolo": "TOMBOLO", "baseline": "TOMBOLO_BASELINE"}
    programs = {name: os.path.abspath(os.environ[it]) for name, it in variables.items() if os.environ.get(it)}
    network = Network()
    databases: dict[str, Database] = {name: Tombolo(network, program) for name, program in programs.items()}
    if not arguments.without_cassandra:
        databases["Cassandra"] = Cassandra(network, Path(os.environ["CASSANDRA_JARS"]))
    table: defaultdict[str, dict[str, list[float]]] = defaultdict(dict)

    def record(database: str, figures: scenarios.Figures) -> None:
        for figure, value in figures:
            table[figure].setdefault(database, []).append(value)
            print(f"{database}: {figure}: {median_of([value])}", file=sys.stderr)

    shared = [scenario for name, scenario in SHARED.items() if name in arguments.only]
    for name, database in databases.items() if shared else ():
        with database.running():
            for scenario in shared:
                record(name, scenario(database))
    for own in (name for name in TOMBOLO_ONLY if name in arguments.only):
        for name, program in [*programs.items()] * ROUNDS.get(own, 1):
            record(name, TOMBOLO_ONLY[own](network, program))
    print("| |", " | ".join(databases), "|\n|---|" + "---:|" * len(databases))
    for figure, values in table.items():
        cells = (median_of(values[name]) if name in values else "" for name in databases)
        print("|", figure, "|", " | ".join(cells), "|")


if __name__ == "__main__":
    main()
