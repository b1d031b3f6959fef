"""Functions that run again after a conflict."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import tombolo
import tombolo.asyncio
from tombolo._topology import shard_of


@pytest.fixture
def keys(demo, connect):
    return connect("sync", demo.regions["us"])


def in_shards(prefix, *shards):
    """A key for each of these shards of the demo."""
    names = (f"{prefix}/{number}" for number in range(1000))
    return [next(name for name in names if shard_of(name.encode(), 2) == shard) for shard in shards]


def test_the_timeout_cancels_a_coroutine_that_hangs(demo, connect, keys, key):
    async def hang(tx):
        tx.put(key, "v")
        await asyncio.Event().wait()

    async def time_out(tx):
        await asyncio.wait_for(asyncio.Event().wait(), 0.01)

    db = connect("asyncio", demo.regions["us"])
    with pytest.raises(tombolo.DeadlineExceededError, match="nothing was written"):
        db.transaction(hang, timeout=0.5)
    with pytest.raises(asyncio.TimeoutError):
        db.transaction(time_out)
    assert keys.get(key) is None


def test_a_session_reads_its_transaction_over_two_shards_in_another_region(demo, connect, keys, key):
    names, session = in_shards(key, 0, 1), tombolo.Session()

    def claim(tx):
        assert tx.get_many(names) == [None, None]
        for name in names:
            tx.put(name, "v")

    keys.with_session(session).transaction(claim)
    eu = connect("sync", demo.regions["eu"])
    assert [eu.with_session(tombolo.Session(session.token)).get(name) for name in names] == [b"v", b"v"]


@pytest.mark.parametrize("shards", [(0, 0, 0), (0, 1, 1)])
def test_concurrent_transfers_keep_the_total(keys, key, shards):
    accounts = in_shards(key, *shards)

    def transfer(number):
        source, target = accounts[number % 3], accounts[(number + 1) % 3]

        def move(tx):
            tx.put_json(source, tx.get_json(source, 0) - number)
            tx.put_json(target, tx.get_json(target, 0) + number)

        keys.transaction(move, timeout=60)

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(transfer, range(12)))
    assert [keys.get_json(account) for account in accounts] == [8, -4, -4]


def test_a_slow_transaction_gets_its_turn_beside_a_fast_one(keys, key):
    def add(tx, seconds=0):
        count = tx.get_json(key, 0)
        time.sleep(seconds)
        tx.put_json(key, count + 1)

    with ThreadPoolExecutor(1) as pool:
        slow, added = pool.submit(keys.transaction, lambda tx: add(tx, 0.2), timeout=30), 1
        while not slow.done():
            keys.transaction(add, timeout=30)
            added += 1
        slow.result()
    assert keys.get_json(key) == added


def test_an_attempt_reads_its_own_writes_and_an_exception_writes_nothing(keys, key):
    attempts = []

    def fail(tx):
        attempts.append(tx)
        tx.put(key, "new")
        assert (tx.get(key), tx.read(key).value) == (b"new", None)
        tx.delete(key)
        assert tx.get_many([key]) == [None]
        tx.put(key, "newer")
        raise KeyError

    with pytest.raises(KeyError):
        keys.transaction(fail)
    assert (keys.get(key), len(attempts)) == (None, 1)
    with pytest.raises(tombolo.InvalidArgumentError):
        attempts[0].put(key, "late")


def test_an_exception_after_reads_of_two_moments_is_not_raised(keys, key):
    first, second = in_shards(key, 0, 1)

    def compare(tx):
        one = tx.get(first)
        keys.commit(tombolo.Batch().check_absent(first).put(first, "v").put(second, "v"))
        assert one == tx.get(second)
        return one

    assert keys.transaction(compare) == b"v"


def test_endless_conflicts_end_at_the_timeout(keys, key):
    def disturb(tx):
        tx.get(key)
        keys.put(key, "other")
        time.sleep(2)
        tx.put(key, "own")

    with pytest.raises(tombolo.ConflictMovedError):
        keys.transaction(disturb, timeout=6)
    assert keys.get(key) == b"other"


def test_a_coroutine_mutates_typed_values_but_cannot_read_them(demo, keys, key):
    keys.create_namespace("transaction-counters", "counter", exist_ok=True)

    async def add(tx):
        for amount in (1, 2):
            tx.mutate(key, tombolo.Operations().incr(amount))

    async def main():
        async with tombolo.asyncio.Client(demo.regions["us"]) as db:
            counters = db.namespace("transaction-counters")
            await counters.transaction(add)
            assert await counters.get_counter(key) == 3
            with pytest.raises(tombolo.TypeMismatchError):
                await counters.transaction(lambda tx: tx.get(key))

    asyncio.run(main())


def test_a_function_that_only_reads_runs_on_a_snapshot_after_a_conflict(keys, key):
    names, seen = in_shards(key, 0, 1), []
    for name in names:
        keys.put(name, "0")

    def report(tx):
        seen.append(tx.get_many(names))
        keys.put(names[1], str(len(seen)))

    keys.transaction(report)
    assert seen == [[b"0", b"0"], [b"0", b"1"]]


def test_a_transaction_waits_for_turns_of_more_than_a_second(keys, key):
    def increment(tx):
        count = tx.get_json(key, 0)
        time.sleep(1.2)
        tx.put_json(key, count + 1)

    with ThreadPoolExecutor(3) as pool:
        list(pool.map(lambda _: keys.transaction(increment, timeout=120), range(3)))
    assert keys.get(key) == b"3"
