"""Histories in two regions of three nodes each. All clients go through the same faults together."""

import contextlib
import itertools
import os
import random
import threading
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

import tombolo
from driver import Driver, Handle, attempt, each, failure, wait
from support import PATIENCE, Demo, eventually

ROUNDS = 4 if "TOMBOLO_FULL_SIZE" in os.environ else 1
ACCOUNTS = 4


@dataclass
class Worker:
    """Repeats a step, which gets the number of its repetition."""

    language: str
    step: Callable[[int], None]
    done: int = 0


@contextlib.contextmanager
def working(workers: Sequence[Worker]) -> Iterator[Callable[[], None]]:
    """Yields a function that waits until each worker has begun and ended another step."""
    stop = threading.Event()

    def work(worker: Worker) -> None:
        # The pause leaves a slow machine time for the nodes.
        while not stop.wait(0.2):
            try:
                worker.step(worker.done + 1)
            except Exception as error:
                raise AssertionError(f"{worker.language}: {error}") from error
            worker.done += 1

    def wait_for_progress() -> None:
        for worker, run, before in zip(workers, runs, [worker.done for worker in workers], strict=True):
            eventually(lambda worker=worker, run=run, before=before: run.done() or worker.done >= before + 2)
            if run.done():
                run.result()

    with ThreadPoolExecutor(len(workers)) as threads:
        runs = [threads.submit(work, worker) for worker in workers]
        try:
            yield wait_for_progress
        finally:
            stop.set()
            for run in runs:
                run.result()


def incrementing(db: Handle, key: str) -> Worker:
    def step(number: int) -> None:
        assert db.namespace("counters")("incr", key=key, amount="1") == str(number)

    return Worker(db.language, step)


def transferring(db: Handle, accounts: Sequence[str], transfers: list[dict[str, int]]) -> Worker:
    chance = random.Random(db.language)

    def step(_: int) -> None:
        (source, target), amount = chance.sample(accounts, 2), chance.randint(1, 100)
        transfer = {source: -amount, target: amount}
        balances = db("transaction", changes=[[account, transfer.get(account, 0)] for account in accounts])
        transfers.append(transfer)
        assert sum(balances) == 0

    return Worker(db.language, step)


def test_increments_transfers_and_mirrors_while_each_node_is_killed_and_frozen(
    demo: Demo, drivers: list[Driver], key: str
) -> None:
    # A transaction gives up when the time left is less than twice its last attempt, which a busy machine makes long.
    clients = [driver.connect(demo.regions["us"], timeout=5 * PATIENCE) for driver in drivers]
    accounts = [f"{key}/{number}" for number in range(ACCOUNTS)]
    mirrors = each(clients, lambda db: db.open("mirror", prefix=key))
    transfers: list[dict[str, int]] = []
    counters = {f"{key}/{db.language}/{number}": db for db in clients for number in range(2)}
    incrementers = {name: incrementing(db, name) for name, db in counters.items()}

    with working([*incrementers.values(), *(transferring(db, accounts, transfers) for db in clients)]) as progress:
        progress()
        for _, fault, node in itertools.product(range(ROUNDS), (demo.killed, demo.paused), ("us-1", "us-2", "us-3")):
            with fault(node):
                progress()

    for name, db in counters.items():
        assert db.namespace("counters")("counter", key=name) == str(incrementers[name].done), db.language
    balances = Counter[str]()
    for transfer in transfers:
        balances.update(transfer)
    expected = {account: str(balance) for account, balance in balances.items()}
    assert dict(clients[0]("scan", prefix=key)) == expected
    each(mirrors, lambda mirror: eventually(lambda: dict(mirror("mirror_entries")) == expected))


def test_a_session_of_concurrent_calls_reads_its_writes_in_another_region(
    demo: Demo, drivers: list[Driver], key: str
) -> None:
    names = {driver.language: [f"{key}/{driver.language}/{number}" for number in range(50)] for driver in drivers}
    us = [driver.connect(demo.regions["us"]) for driver in drivers]
    eu = [driver.connect(demo.regions["eu"]) for driver in drivers]
    hasty_eu = [driver.connect_hastily(demo.regions["eu"]) for driver in drivers]

    def write(value: str) -> dict[str, str]:
        """Returns the cookie of each client."""

        def write_in_session(db: Handle) -> str:
            session = db.open("session")
            for reply in [session.send("put", key=name, value=value) for name in names[db.language]]:
                wait(reply)
            return str(session("save_session"))

        return dict(zip(names, each(us, write_in_session), strict=True))

    def read(db: Handle, cookies: dict[str, str]) -> list[Future[Any]]:
        """Continues the session of another client. Each read begins anew, so no reply adds what the cookie lacks."""
        writer = list(names)[list(names).index(db.language) - 1]
        return [db.open("session", saved=cookies[writer]).send("get", key=name) for name in names[writer]]

    cookies = write("old")
    assert each(eu, lambda db: set(map(wait, read(db, cookies)))) == [{"old"}] * len(eu)

    with demo.partitioned():
        cookies = write("new")
        waiting = [read(db, cookies) for db in eu]
        each(hasty_eu, lambda db: list(map(failure, read(db, cookies))))
    assert [set(map(wait, replies)) for replies in waiting] == [{"new"}] * len(eu)


def test_a_touch_does_not_undo_a_logout_in_another_region(demo: Demo, drivers: list[Driver], key: str) -> None:
    us = [driver.connect(demo.regions["us"]) for driver in drivers]
    eu = [driver.connect(demo.regions["eu"]) for driver in drivers]
    with tombolo.Client(demo.regions["us"], timeout=PATIENCE) as observer:
        for db in us:
            observer.put(f"{key}/{db.language}", "ada", ttl=3600, ack_regions=1)
        with demo.partitioned():
            each(eu, lambda db: db("delete", key=f"{key}/{db.language}"))
            # The touch is the later write, so a put in its place would win.
            assert all(each(us, lambda db: db("touch", key=f"{key}/{db.language}", ttl_ms=7_200_000)))
        # Waits until the touches have arrived in `eu`.
        session = observer.with_session(tombolo.Session())
        session.count(key)
        session.await_replication(1)
    eventually(lambda: us[0]("scan", prefix=key) == [])
    assert eu[0]("scan", prefix=key) == []


def test_calls_with_short_timeouts_leave_a_frozen_node(demo: Demo, drivers: list[Driver], key: str) -> None:
    """A client that stays with the node, or keeps returning to it, never has so many successes in a row."""
    clients = [driver.connect_hastily(demo.regions["us"], timeout=0.2) for driver in drivers]

    def works(db: Handle) -> bool:
        return all(attempt(lambda: db("scan", prefix=f"{{{key}}}") == []) for _ in range(30))

    each(clients, lambda db: eventually(lambda: works(db)))
    for node in ("us-2", "us-3"):
        with demo.paused(node):
            each(clients, lambda db: eventually(lambda: works(db)))


def test_clients_leave_a_region_that_has_lost_its_majority(demo: Demo, drivers: list[Driver], key: str) -> None:
    def puts(db: Handle) -> bool:
        return attempt(lambda: [db("put", key=key)]) is not None

    clients = [driver.connect(demo.regions) for driver in drivers]
    hasty = [driver.connect_hastily(demo.regions, 3) for driver in drivers]
    each(clients + hasty, lambda db: eventually(lambda: puts(db)))
    with demo.killed("us-1", "us-2"):
        each(clients, lambda db: db("put", key=f"{key}/{db.language}", value="after"))
        each(hasty, lambda db: eventually(lambda: puts(db)))
