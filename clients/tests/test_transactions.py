"""What a transaction conflicts with, how large it may be, and how it ends."""

import time

import pytest

from driver import Driver, Handle, each, failure, wait
from node import Node
from support import PATIENCE


@pytest.mark.usefixtures("proxy")
def test_concurrent_bookings_fill_a_room_exactly(drivers: list[Driver], node: Node, key: str) -> None:
    clients, room = [driver.connect(node.endpoints) for driver in drivers] * 3, f"{{{key}}}/"
    bookings = [
        db.send("book", prefix=room, key=f"{room}{it}", amount="2", pause_ms=50) for it, db in enumerate(clients)
    ]
    found = sorted(len(wait(booking)["found"]) for booking in bookings)
    assert found == [0, 1, *[2] * (len(clients) - 2)]
    assert len(clients[0]("scan", prefix=room)) == 2


# The range has the keys b and d. A case has options, a write meanwhile, the keys that the last run finds, and the runs.
CHANGES: list[tuple[dict[str, object], tuple[str, str | None], str, int]] = [
    ({}, ("/c", "1"), "bcd", 2),
    ({}, ("/b", "2"), "bd", 2),
    ({}, ("/d", None), "b", 2),
    ({}, ("0", "1"), "bd", 1),
    ({"limit": 1}, ("/a", "1"), "a", 2),
    ({"limit": 1}, ("/c", "1"), "b", 1),
    ({"limit": 1, "reverse": True}, ("/e", "1"), "e", 2),
    ({"limit": 1, "reverse": True}, ("/c", "1"), "d", 1),
]


@pytest.mark.parametrize("rule", ["lww", "json"])
def test_a_scan_conflicts_with_the_changes_of_its_range(db: Handle, node: Node, key: str, rule: str) -> None:
    node.call("/v1/namespaces", {"namespace": {"name": key, "rule": rule}})
    db = db.namespace(key)
    # Documents cannot take the text `booked`, so those transactions only read. The others write in any shard.
    amount = "9" if rule == "lww" else "0"
    for number, (options, (changed, value), keys, runs) in enumerate(CHANGES):
        tag = f"{{{number}}}"
        db("put", key=f"{tag}/b", value="1")
        db("put", key=f"{tag}/d", value="1")
        meanwhile = [[tag + changed, value]]
        result = db("book", prefix=f"{tag}/", key=f"log{number}", amount=amount, meanwhile=meanwhile, **options)
        assert ("".join(name[-1] for name, _ in result["found"]), result["runs"]) == (keys, runs), (options, changed)


def test_a_scan_that_cannot_be_checked_is_refused(db: Handle, node: Node, key: str) -> None:
    error = failure(db.send("book", prefix=key, key=key, amount="1"))
    assert (error.reason, error.outcome, "hash tag" in str(error)) == ("REQUEST_INVALID", "not_applied", True)
    node.write({f"{{{key}}}{number}": "" for number in range(1001)})
    error = failure(db.send("book", prefix=f"{{{key}}}", key=key, amount="2000"))
    assert (error.reason, db("get", key=key)) == ("BATCH_TOO_LARGE", None)
    assert len(db("book", prefix=f"{{{key}}}", limit=1000, key=key, amount="2000")["found"]) == 1000


def test_a_scan_may_end_at_the_longest_key(db: Handle, node: Node, key: str) -> None:
    node.write({f"{{{key}}}".ljust(4096, "x"): ""})
    assert len(db("book", prefix=f"{{{key}}}", limit=1, key=key, amount="2")["found"]) == 1


def test_a_transaction_reads_and_writes_100_keys(db: Handle, key: str) -> None:
    changes = [[f"{key}/{number}", 1] for number in range(100)]
    assert db("transaction", changes=changes, meanwhile=[[f"{key}/99", "5"]]) == [0] * 99 + [5]
    only_reads = [[f"{key}/{number}", 0] for number in range(200)]
    assert db("transaction", changes=only_reads, meanwhile=[[f"{key}/0", "2"]]) == [2, *[1] * 98, 6, *[0] * 100]


@pytest.mark.usefixtures("proxy")
def test_a_slow_report_finishes_on_a_snapshot(drivers: list[Driver], node: Node, key: str) -> None:
    """After the first run, the time left is less than two such runs."""

    def report(db: Handle) -> None:
        names = [f"{key}/{db.language}/{it}" for it in "ab"]
        changes, meanwhile = [[name, 0] for name in names], [[names[0], "1"]]
        assert db("transaction", changes=changes, meanwhile=meanwhile, pause_ms=6000) == [1, 0]

    each([driver.connect_hastily(node.endpoints, 17) for driver in drivers], report)


@pytest.mark.usefixtures("proxy")
def test_a_transaction_that_has_run_out_of_time_sends_no_commit(driver: Driver, node: Node, key: str) -> None:
    db = driver.connect_hastily(node.endpoints)
    late = [db.send("transaction", changes=[[f"{key}/{it}", 1]], pause_ms=950 + 25 * it) for it in range(8)]
    assert {failure(reply).outcome for reply in late} == {"not_applied"}
    assert driver.connect(node.endpoints)("scan", prefix=key) == []


@pytest.mark.usefixtures("proxy")
def test_the_timeout_ends_a_transaction_whose_function_hangs(driver: Driver, node: Node, key: str) -> None:
    # A function that blocks the caller's thread cannot be interrupted, so its transaction ends when it returns.
    pause = 2 if driver.language in ("go", "python") else PATIENCE
    db = driver.connect_hastily(node.endpoints)
    begun = time.monotonic()
    error = failure(db.send("transaction", changes=[[key, 1]], pause_ms=1000 * pause))
    assert time.monotonic() - begun < PATIENCE / 2
    assert error.outcome == "not_applied"
    assert driver.connect(node.endpoints)("get", key=key) is None


@pytest.mark.usefixtures("proxy")
def test_a_slow_transaction_gets_its_turn_beside_fast_ones(driver: Driver, node: Node, key: str) -> None:
    db, count = driver.connect(node.endpoints), 0
    slow = db.send("transaction", changes=[[key, 1000]], pause_ms=300)
    while not slow.done():
        db("transaction", changes=[[key, 1]])
        count += 1
    wait(slow)
    assert db("get", key=key) == str(1000 + count)
