"""Calls against a healthy cluster."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime, timedelta, timezone
from itertools import islice

import pytest

import tombolo
from support import PATIENCE, command, eventually, http_get, run
from tombolo import Batch, Operations, Session
from tombolo._topology import shard_of


def test_put_get_delete(db, key):
    assert (db.get(key), db.exists(key)) == (None, False)
    written = db.put(key, "grüß")
    entry = db.read(key)
    assert (entry.key, entry.value, db.exists(key)) == (key.encode(), "grüß".encode(), True)
    assert (entry.versions[0].dot, entry.versions[0].region) == (written.dot, "us")
    assert entry.versions[0].write_time == written.write_time
    db.put(key, b"")
    for level in ["linearizable", "causal", "local", timedelta(seconds=1)]:
        eventually(lambda level=level: db.get(key, consistency=level) == b"")
    db.delete(key)
    assert not db.read(key)


def test_expiry(db, key):
    written = db.put(key, "v", ttl=timedelta(hours=1))
    assert abs(db.read(key).versions[0].expire_time - written.write_time - timedelta(hours=1)) < timedelta(minutes=5)
    time = datetime.now(timezone(timedelta(hours=2))).replace(microsecond=0) + timedelta(days=1)
    db.put(key, "v", expire_time=time)
    assert db.read(key).versions[0].expire_time == time
    db.put(key, "v", ttl=0.05)
    eventually(lambda: db.get(key) is None)


@pytest.mark.parametrize(
    ("call", "kind", "reason"),
    [
        (lambda db: db.put("", "v"), tombolo.InvalidArgumentError, "KEY_EMPTY"),
        (lambda db: db.get("k" * 5000), tombolo.InvalidArgumentError, "KEY_TOO_LONG"),
        (lambda db: db.put("k", "v", ttl=0), tombolo.InvalidArgumentError, "TTL_INVALID"),
        (lambda db: db.put("k", bytes((1 << 20) + 1)), tombolo.InvalidArgumentError, "VALUE_TOO_LARGE"),
        (lambda db: db.put("k", bytes(17 << 20)), tombolo.InvalidArgumentError, "MESSAGE_TOO_LARGE"),
        (lambda db: db.put("k", "v", context=b"junk"), tombolo.InvalidArgumentError, "CONTEXT_INVALID"),
        (lambda db: db.with_session(Session(b"junk")).get("k"), tombolo.InvalidArgumentError, "SESSION_TOKEN_INVALID"),
        (lambda db: db.watch(resume=b"junk").__enter__(), tombolo.InvalidArgumentError, "RESUME_TOKEN_INVALID"),
        (lambda db: db.namespace("missing").put("k", "v"), tombolo.NotFoundError, "NAMESPACE_NOT_FOUND"),
        (lambda db: list(db.namespace("missing").scan()), tombolo.NotFoundError, "NAMESPACE_NOT_FOUND"),
        (lambda db: db.incr("k"), tombolo.TypeMismatchError, "TYPE_MISMATCH"),
    ],
)
def test_refusals(db, call, kind, reason):
    with pytest.raises(kind) as raised:
        call(db)
    assert raised.value.reason == reason
    assert reason in str(raised.value)


def test_batches_and_scans(db, key):
    keys = [f"{{{key}{tag}}}{number:03}".encode() for tag in "abc" for number in range(100)]
    for at in range(0, 300, 100):
        batch = Batch()
        for name in keys[at : at + 100]:
            batch.put(name, name)
        assert len(db.commit(batch).writes) == 100
    assert db.get_many([*reversed(keys), key, keys[0]]) == [*reversed(keys), None, keys[0]]
    assert db.get_many(keys, consistency=timedelta(0)) == keys
    assert db.get_many([]) == []
    prefix = "{" + key
    assert [(entry.key, entry.value) for entry in db.scan(prefix)] == list(zip(keys, keys, strict=True))
    assert [entry.key for entry in db.scan(start=keys[90], end=keys[110])] == keys[90:110]
    assert [entry.key for entry in db.scan(prefix, reverse=True, limit=3)] == keys[:-4:-1]
    assert next(db.scan(prefix, keys_only=True)).value is None
    assert list(db.scan(prefix, limit=0)) == list(db.scan(end="")) == list(db.scan(key)) == []
    assert db.count(prefix) == 300


def test_a_reply_above_the_default_limit_of_grpc(db, key):
    keys, value = [f"{{{key}}}{number}" for number in range(5)], bytes(900_000)
    for name in keys:
        db.put(name, value)
    assert db.get_many(keys) == [value] * 5


def test_commits(db, key):
    cart, order = f"{{{key}}}:cart", f"{{{key}}}:order"
    assert (db.put_if_absent(cart, "lemons"), db.put_if_absent(cart, "limes")) == (True, False)
    entry = db.read(cart)
    batch = Batch().check_absent(order).check_context(cart, entry.context).check_dot(cart, entry.versions[0].dot)
    batch.check_present(cart).check_value(cart, "lemons").delete(cart).put(order, "lemons", ttl=60)
    assert db.commit(batch)
    assert db.get_many([cart, order]) == [None, b"lemons"]
    again = db.commit(batch)
    assert (bool(again), again.writes, sorted(again.failed)) == (False, (), [0, 1, 2, 3, 4])
    assert (again.failed[0].key, again.failed[0].value) == (order.encode(), b"lemons")


def test_counters(db, key):
    counters, stock = db.namespace("counter"), db.namespace("bounded")
    assert (counters.get_counter(key), counters.incr(key), counters.decr(key, 3)) == (0, 1, -2)
    request_id = db.new_request_id()
    assert [counters.incr(key, 10, request_id=request_id) for _ in range(2)] == [8, 8]
    assert counters.commit(Batch().mutate(key, Operations().incr(2))).writes[0].sum == 10
    with pytest.raises(tombolo.TypeMismatchError, match="is a counter"):
        counters.get(key)
    assert (stock.incr(key, 5), stock.decr(key, 2)) == (5, 3)
    with pytest.raises(tombolo.CounterInsufficientError):
        stock.decr(key, 4)
    assert stock.get_counter(key) == 3


def test_sets_flags_and_maxima(db, key):
    sets, flags, maxima = db.namespace("set"), db.namespace("flag"), db.namespace("max")
    assert sets.smembers(key) == set()
    sets.sadd(key, "a", b"\xff", "c")
    sets.srem(key, "c")
    assert (sets.smembers(key), sets.sismember(key, "a"), sets.sismember(key, "c")) == ({b"a", b"\xff"}, True, False)
    flags.set_flag(key)
    assert flags.get_flag(key) is True
    flags.set_flag(key, False)
    assert flags.get_flag(key) is False
    for value in "bca":
        maxima.mutate(key, Operations().maximum(value))
    assert maxima.get(key) == b"c"


def test_maps(db, key):
    maps = db.namespace("map")
    maps.hset(key, ["address", "city"], "Oslo", mapping={"name": "Ada", "old": "x"})
    maps.mutate(key, Operations().sadd("a", field="tags").set_flag(field="on").minimum("m", field="low"))
    assert maps.incr(key, 2, field="visits") == maps.get_counter(key, field="visits") == 2
    maps.hdel(key, "old")
    expected = {"address": {"city": b"Oslo"}, "name": b"Ada", "tags": {b"a"}, "on": True, "low": b"m", "visits": 2}
    assert maps.hgetall(key) == expected
    assert {name: maps.hget(key, name) for name in [*expected, "old"]} == {**expected, "old": None}
    assert maps.sismember(key, "a", field="tags")
    assert maps.get_flag(key, field="on")


def test_a_large_value_is_read_completely(db, key):
    maps, members = db.namespace("map"), [b"%04d" % number for number in range(1100)]
    maps.sadd(key, *members[:600], field=["a", "b"])
    maps.mutate(key, Operations().sadd(*members[600:], field=["a", "b"]).incr(field=["a", "c"]).assign("v", field="z"))
    expected = {"a": {"b": set(members), "c": 1}, "z": b"v"}
    assert maps.hgetall(key) == maps.read_many([key])[0].value == next(maps.scan(key)).value == expected
    assert maps.smembers(key, field=["a", "b"]) == set(members)


def test_watch(demo, db, key):
    db.put(key + "old", "before")
    # A watch that begins on a follower without the put would deliver it. Unlike a client, HTTP asks a given node.
    for address in demo.regions["us"]:
        port = int(address.rpartition(":")[2])
        eventually(lambda port=port: http_get(port, f"/v1/kv/default/{key}old?consistency=local")[0] == 200)
    with db.watch(key, previous=True) as watch:
        assert watch.poll() is None
        start, written = watch.token, db.put(key + "old", "after")
        db.delete(key + "old")
        put, delete = watch.poll(PATIENCE), watch.poll(PATIENCE)
    assert (put.value, put.dot, put.region, put.previous[0].version.value) == (b"after", written.dot, "us", b"before")
    assert (delete.deleted, delete.value, delete.supersedes) == (True, None, (written.dot,))
    assert list(watch) == []
    with db.watch(key, resume=start, snapshot=True) as watch:
        assert [event.dot for event in islice(watch, 2)] == [put.dot, delete.dot]
    with db.watch(key, checkpoints=True, checkpoint_interval=0.1, origin="remote") as watch:
        db.put(key, "local")
        assert [type(event) for event in islice(watch, 2)] == [tombolo.Checkpoint] * 2


def test_a_snapshot_has_the_shards_that_the_client_computes(db, key):
    keys = {f"{key}{suffix}".encode() for suffix in [*range(12), "{a}", "{}", "}{"]}
    session = Session()
    for name in keys:
        db.with_session(session).put(name, "v")
    shards = {}
    with db.watch(key, snapshot=True) as watch:
        while len(shards) < len(keys):
            event = watch.poll(PATIENCE)
            assert event is not None
            if not isinstance(event, tombolo.SnapshotDone):
                shards[event.key] = event.shard
    assert shards == {name: shard_of(name, 2) for name in keys}


def test_closing_ends_a_watch_that_waits(db, key):
    with ThreadPoolExecutor() as pool, db.watch(key) as first, db.watch(key) as second:
        waiting = [pool.submit(watch.poll, PATIENCE) for watch in (first, second)]
        first.close()
        assert waiting[0].result() is None
        db.close()
        assert isinstance(waiting[1].exception(), tombolo.ClosedError)
    with pytest.raises(tombolo.ClosedError):
        db.put(key, "v")


def test_locks(demo, db, key):
    with pytest.raises(tombolo.InvalidArgumentError, match="global or regional"):
        db.lock(key).acquire()
    with db.lock(key, ttl=60, holder="the first", regional=True) as first:
        number = first.fencing_number
        assert first.held
        assert not first.wait_lost(0)
        with pytest.raises(tombolo.LockHeldError, match="the first"):
            db.lock(key, wait=0, regional=True).acquire()
        other = command("lock", key, "--regional", "--wait", "0s", "-e", demo.nodes["us-1"], "--", "true", check=False)
        assert other.returncode == 124
    assert not first.held
    # A renewal may take half of the time to live, which must outlast a stall and an election.
    second = db.lock(key, ttl=12, regional=True)
    second.acquire()
    assert second.fencing_number > number
    expiry = db.read(f"{key}@us").versions[0].expire_time
    eventually(lambda: db.read(f"{key}@us").versions[0].expire_time > expiry)
    db.put(f"{key}@us", "another holder")
    assert second.wait_lost(PATIENCE)
    with pytest.raises(tombolo.LockLostError):
        second.release()
    assert db.get(f"{key}@us") == b"another holder"


def test_a_lock_needs_one_region(demo, connect, mode, key):
    with pytest.raises(tombolo.InvalidArgumentError, match="one region"):
        connect(mode, [demo.nodes["us-1"], demo.nodes["eu-1"]]).lock(key).acquire()


def test_namespaces(demo, db, key):
    info = db.create_namespace(key, "siblings", hold=3600).info()
    assert (info.name, info.rule, info.hold, info.holders) == (key, "siblings", timedelta(hours=1), None)
    assert info in db.list_namespaces()
    db.create_namespace(key, "siblings", hold=3600, exist_ok=True)
    with pytest.raises(tombolo.AlreadyExistsError):
        db.create_namespace(key, "siblings", hold=3600)
    with pytest.raises(tombolo.AlreadyExistsError, match="another rule"):
        db.create_namespace(key, "set", exist_ok=True)
    db.delete_namespace(key, etag=info.etag)
    eventually(lambda: key not in [it.name for it in db.list_namespaces()])
    cluster = db.cluster()
    assert (cluster.region, sorted(cluster.nodes.values()), len(cluster.leaders)) == ("us", demo.regions["us"], 2)


def test_a_split_is_checked_and_reported(demo, db):
    assert db.split_shards(2) == 2
    for count in (-1, 5):
        with pytest.raises(tombolo.InvalidArgumentError):
            db.split_shards(count, dry_run=True)
    eventually(lambda: db.split_status() == tombolo.SplitStatus(2, True, dict.fromkeys(demo.regions, 2), ()))


def test_threads_and_tasks_share_a_client_and_a_session(demo, db, connect, mode, key):
    session = Session()
    counters, keys = db.namespace("counter").with_session(session), [f"{key}{number % 8}" for number in range(64)]
    with ThreadPoolExecutor(16) as pool:
        list(pool.map(counters.incr, keys))
    eu = connect(mode, demo.regions["eu"], namespace="counter").with_session(Session(session.token))
    assert [entry.value for entry in eu.read_many(keys[:8])] == [8] * 8
    assert counters.await_replication(1) == ["eu"]


def test_the_server_accepts_joined_tokens(db, key):
    first, second = Session(), Session()
    db.with_session(first).put(key, "v")
    old = first.token
    db.with_session(first).put(key, "v")
    db.namespace("counter").with_session(second).incr(key)
    new, other = first.token, second.token
    first.merge(old)
    assert first.token == new
    first.merge(other)
    assert len(first.token) > len(new) + len(other)
    db.with_session(first).get(key)
    whole = first.token
    first.merge(new)
    first.merge(other)
    assert first.token == whole
    db.with_session(first).forget_session()
    first.merge(new)
    assert new in first.token


def test_the_synchronous_client_works_inside_an_event_loop(demo, connect, key):
    async def main():
        db = connect("sync", demo.regions["us"])
        db.put(key, "v")
        return [entry.value for entry in db.scan(key)]

    assert run(main()) == [b"v"]


def test_a_cancelled_wait_loses_no_event(demo, key):
    async def main():
        async with tombolo.asyncio.Client(demo.regions["us"], timeout=PATIENCE) as db, db.watch(key) as watch:
            with pytest.raises(asyncio.TimeoutError):
                await asyncio.wait_for(anext(watch), 0.05)
            await db.put(key, "v")
            return await asyncio.wait_for(anext(watch), PATIENCE)

    assert run(main()).value == b"v"
