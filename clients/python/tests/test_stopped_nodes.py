"""Killed and paused nodes. Both clients go through each fault together, because faults are slow."""

import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import tombolo
from support import MODES, PATIENCE, eventually
from tombolo._topology import shard_of


def leader_of(db, key):
    return f"us-{eventually(lambda: db.cluster().leaders[shard_of(key.encode(), 2)])}"


def in_both(function, *columns):
    with ThreadPoolExecutor() as pool:
        return list(pool.map(function, *columns))


@pytest.mark.parametrize("fault", ["killed", "paused"])
def test_every_write_counts_once_and_reaches_every_watch(demo, connect, key, fault):
    clients = [connect(mode, demo.regions["us"][0], namespace="counter", attempt_timeout=0.5) for mode in MODES]
    stop, sums = threading.Event(), [[] for _ in range(4)]

    def add(db, results):
        while not stop.is_set():
            results.append(db.incr(key))

    def all_advance():
        counts = [len(results) + 5 for results in sums]
        eventually(lambda: any(job.done() for job in jobs) or all(map(lambda it, n: len(it) >= n, sums, counts)))

    def follow(watch):
        totals = set()
        while len(totals) < len(acknowledged):
            totals.add(watch.poll(PATIENCE).element.share_total)
        return sorted(totals)

    with contextlib.ExitStack() as stack:
        # The first call of a client goes to the node that it was given.
        leader = leader_of(clients[0], key)
        watches = [stack.enter_context(connect(it, demo.nodes[leader], namespace="counter").watch(key)) for it in MODES]
        pool = stack.enter_context(ThreadPoolExecutor())
        stack.callback(stop.set)
        jobs = [pool.submit(add, db, results) for db, results in zip(clients * 2, sums, strict=True)]
        all_advance()
        with getattr(demo, fault)(leader):
            all_advance()
            stop.set()
            for job in jobs:
                job.result()
            acknowledged = sorted(total for results in sums for total in results)
            assert acknowledged == list(range(1, len(acknowledged) + 1))
            for db in clients:
                assert db.get_counter(key) == len(acknowledged)
                assert [[entry.value for entry in db.scan(key)] for _ in range(3)] == [[len(acknowledged)]] * 3
            assert in_both(follow, watches) == [acknowledged] * 2


def test_an_unknown_outcome_is_repeated_with_its_request_id(demo, connect, key):
    clients = [connect(mode, demo.regions["us"], namespace="counter") for mode in MODES]
    spaces = [db.namespace("default") for db in clients]
    locks = [space.lock(f"{key}{number}", ttl=4, regional=True) for number, space in enumerate(spaces)]
    in_both(lambda lock: lock.acquire(), locks)
    # Before a client knows that its region holds the namespace, it sends no write.
    assert in_both(lambda db: db.get_counter(key), clients) == [0, 0]

    def unknown(db):
        with pytest.raises(tombolo.OutcomeUnknownError) as raised:
            db.incr(key, timeout=1)
        with pytest.raises(tombolo.UnavailableError):
            db.get_counter(key, timeout=0.3)
        return raised.value.request_id

    with demo.paused("us-1", "us-2", "us-3"):
        request_ids = in_both(unknown, clients)
        assert all(lock.wait_lost(PATIENCE) for lock in locks)
    for db, request_id in zip(clients * 2, request_ids * 2, strict=True):
        db.incr(key, request_id=request_id)
    assert clients[0].get_counter(key) == 2


def test_failover_to_another_region(demo, connect, key):
    def clients(namespace):
        """They are connected to `us` and know the policy, so their next call goes there."""
        found = [connect(mode, regions=demo.regions, namespace=namespace, connect_timeout=1) for mode in MODES]
        for db in found:
            db.in_region("us").exists(key)
            db.exists(key)
        return found

    counters, stocks, checks, plain = clients("counter"), clients("bounded"), clients("default"), clients("default")
    stocks[0].incr(key, 10, ack_regions=1)

    def stays(call):
        with pytest.raises(tombolo.OutcomeUnknownError) as raised:
            call()
        assert raised.value.metadata["repeat_in_region"] == "us"
        return raised.value.request_id

    with plain[0].watch(key + "!") as first, plain[1].watch(key + "!") as second:
        assert first.poll() is second.poll() is None
        with demo.paused("us-1", "us-2", "us-3"), ThreadPoolExecutor(8) as pool:
            added = [pool.submit(db.incr, key) for db in counters]
            written = [pool.submit(db.put, key + "!", "v") for db in plain]
            checked = [pool.submit(stays, lambda db=db: db.put_if_absent(key, "v", timeout=2)) for db in checks]
            request_ids = in_both(lambda db: stays(lambda: db.decr(key, timeout=2)), stocks)
            for job in added + written + checked:
                job.result()
            assert counters[0].get_counter(key) == 2
            assert stocks[0].in_region("eu").get_counter(key) == 10
            assert checks[0].in_region("eu").get(key) is None
            assert [watch.poll(PATIENCE).region for watch in (first, second)] == ["eu", "eu"]

    for db, request_id in zip(stocks, request_ids, strict=True):
        db.in_region("us").decr(key, request_id=request_id)
    assert stocks[0].in_region("us").get_counter(key) == 8
    # `us` may execute the additions that it had received; the regions then count each once.
    for region in demo.regions:
        eventually(lambda region=region: counters[0].in_region(region).get_counter(key) == 2)
    eventually(lambda: plain[0].put(key + "?", "").dot.region == 1)
