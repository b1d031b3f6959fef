"""Measures replication between regions on emulated links, beside Apache Cassandra. Run it as `scripts/bench wan`."""

import argparse
import os
import signal
import sys
from collections import defaultdict
from pathlib import Path

import scenarios
from databases import Cassandra, Database, Tombolo
from network import Network

SHARED = {it.__name__: it for it in (scenarios.writes, scenarios.partition, scenarios.urgent)}
TOMBOLO_ONLY = {it.__name__: it for it in (scenarios.thin, scenarios.catch_up, scenarios.relay, scenarios.idle)}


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
    table: defaultdict[str, dict[str, str]] = defaultdict(dict)

    def record(database: str, figures: scenarios.Figures) -> None:
        for figure, value in figures:
            table[figure][database] = f"{value:,.0f}" if value >= 100 else f"{value:.3g}"
            print(f"{database}: {figure}: {table[figure][database]}", file=sys.stderr)

    shared = [scenario for name, scenario in SHARED.items() if name in arguments.only]
    for name, database in databases.items() if shared else ():
        with database.running():
            for scenario in shared:
                record(name, scenario(database))
    for own in (scenario for name, scenario in TOMBOLO_ONLY.items() if name in arguments.only):
        for name, program in programs.items():
            record(name, own(network, program))
    print("| |", " | ".join(databases), "|\n|---|" + "---:|" * len(databases))
    for figure, values in table.items():
        print("|", figure, "|", " | ".join(values.get(name, "") for name in databases), "|")


if __name__ == "__main__":
    main()
