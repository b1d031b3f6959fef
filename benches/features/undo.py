"""Measures continuous backups and undo. Fails if an undo loses a good write, or leaves a bad one."""

import argparse
import json
import random
import time
from datetime import UTC, datetime
from pathlib import Path
from statistics import median

from cluster import BASELINE, PROGRAM, ROUNDS, Cluster, put_ratio, region, report, running, size, wait_until


def now() -> str:
    return datetime.now(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def lag(cluster: Cluster, place: Path) -> float | None:
    """The seconds since the last time that can be restored."""
    asked = datetime.now(UTC)
    backups = cluster.json(f"backup list {place}")["backups"] if place.exists() else []
    ends = [datetime.fromisoformat(backup["restorable"]["until"]) for backup in backups if "restorable" in backup]
    return (asked - max(ends)).total_seconds() if ends else None


def wait_for_follower(cluster: Cluster, place: Path) -> None:
    wait_until("the follower has begun", lambda: lag(cluster, place) is not None)


def measure_stamps(baseline: str, seconds: int) -> None:
    with region(baseline) as before, region(PROGRAM, 1) as after:
        report("puts a second, against the baseline", put_ratio(after, before, seconds))


def measure_follower(seconds: int) -> None:
    ratios, lags = [], []
    with region(PROGRAM) as cluster:
        for number in range(ROUNDS):
            place, alone = cluster.folder / f"place-{number}", cluster.puts(seconds)
            with running(cluster.command(f"backup follow {place}")):
                wait_for_follower(cluster, place)
                ratios.append(cluster.puts(seconds) / alone)
        with running(cluster.command(f"backup follow {place}")):
            wait_until("the follower has caught up", lambda: (lag(cluster, place) or 0) < 5)
            with running(cluster.command(f"bench --op put --clients 64 --seconds {3 * seconds + 5}")):
                for _ in range(3 * seconds):
                    time.sleep(1)
                    lags.append(lag(cluster, place) or 0)
    report("puts a second with a follower, against none", f"{median(ratios):.2f}")
    report("longest time that is not archived, at the highest rate of puts", f"{max(lags):.1f} s")


def measure_undo(keys: int) -> list[int]:
    """Returns the peak memory of an undo, and of a restore."""
    chance = random.Random(0)
    good = {f"key-{number:08}": chance.randbytes(128).hex() for number in range(keys)}
    with region(PROGRAM) as cluster:
        place = cluster.folder / "place"
        cluster.load("default", iter(good.items()))
        with running(cluster.command(f"backup follow {place}")):
            wait_for_follower(cluster, place)
            full, changed = size(place), {key: chance.randbytes(128).hex() for key in list(good)[::1000]}
            cluster.load("default", iter(changed.items()))
            good |= changed
            begun, since = time.monotonic(), now()
            wait_until("they are archived", lambda: (lag(cluster, place) or 0) < time.monotonic() - begun)
            report(f"new bytes after 0.1 % of {keys} keys change, against a backup", f"{size(place) / full - 1:.4f}")

            cluster.load("default", ((key, "bad") for key in list(good)[::100]))
            until, later = now(), dict.fromkeys(list(good)[::150], "later")
            cluster.load("default", iter(later.items()))
            good |= later
            plan = cluster.json(f"undo {place} --since {since} --until {until}")["plan"]
            undo = cluster.measure(f"undo {place} --apply {plan}")
        rows = map(json.loads, cluster.run("dump").splitlines())
        wrong = good.items() ^ {(row["key"], row["value"]) for row in rows}
        report("keys that are wrong after undoing 1 % of them", str(len(wrong)))
        if wrong:
            raise SystemExit(1)
        restore = cluster.measure(f"backup restore {place} --at {since} -n default --as old")
    report("time of that undo, against restoring a time with --as", f"{undo[0] / restore[0]:.2f}")
    return [undo[1], restore[1]]


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/bench undo", description=__doc__)
    parser.add_argument("--secs", type=int, default=10, help="of each run of puts")
    parser.add_argument("--keys", type=int, default=1_000_000, help="of the larger namespace")
    options = parser.parse_args()
    if BASELINE:
        measure_stamps(BASELINE, options.secs)
    measure_follower(options.secs)
    small, large = measure_undo(options.keys // 10), measure_undo(options.keys)
    for name, before, after in zip(["undo", "restore --at"], small, large, strict=True):
        report(f"memory of `{name}` for ten times the data", f"{after / before:.2f} times, {after >> 10} MiB")


if __name__ == "__main__":
    main()
