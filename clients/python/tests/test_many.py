"""Calls that consist of several requests, and those that follow the loss of a region."""

import pytest

import tombolo
from support import MODES, eventually, free_ports
from tombolo._sync import delete_prefix
from tombolo._sync.scope import Scope


def test_many_keys_are_put_and_deleted_across_shards(db, key):
    items = {f"{key}:{number:04}": b"%d" % number for number in range(1100)}
    db.put_many({**items, key: "outside"})
    assert db.get_many(items) == list(items.values())

    assert db.delete_prefix(key + ":", dry_run=True) == tombolo.Deletion(1100, 0)
    assert db.delete_prefix(key + ":") == tombolo.Deletion(1100, 0)
    assert [entry.value for entry in db.scan(key)] == [b"outside"]
    with pytest.raises(tombolo.InvalidArgumentError, match="delete_all"):
        db.delete_prefix("")
    with pytest.raises(tombolo.TypeMismatchError):
        db.namespace("bounded").delete_all()


def test_a_bulk_writer_keeps_the_order_of_a_key_and_names_refused_writes(db, key):
    with db.bulk_writer() as writer:
        for number in range(20):
            writer.put(f"{{{key}}}{number % 4}", str(number), ttl=0 if number == 17 else None)
        with pytest.raises(tombolo.BulkWriteError, match="1 of 20") as raised:
            writer.flush()
        writer.delete(f"{{{key}}}0")
    assert [(it.number, it.error.reason) for it in raised.value.failures] == [(17, "TTL_INVALID")]
    assert [entry.value for entry in db.scan(f"{{{key}}}")] == [b"13", b"18", b"19"]
    assert writer.written == 20


def test_every_write_that_was_not_sent_is_reported(db, connect, mode):
    for keys in (db.namespace("missing"), connect(mode, f"127.0.0.1:{free_ports(1)}", timeout=0.2)):
        with pytest.raises(tombolo.BulkWriteError) as raised:
            keys.put_many([("k", "v")] * 3)
        assert [it.number for it in raised.value.failures] == [0, 1, 2]


@pytest.mark.parametrize("rule", ["lww", "siblings", "json"])
def test_a_deletion_by_prefix_keeps_what_is_written_after_its_scan(demo, connect, key, rule, monkeypatch):
    keys = connect("sync", regions=demo.regions).create_namespace(key, rule)
    call = delete_prefix.call
    keys.put_many({"{a}1": "1", "{a}2": "2", "{a}3": "3"})

    def write_first(trip, method, request, **options):
        if request.page_token:
            keys.put("{a}2", "4")
        return call(trip, method, request, **options)

    monkeypatch.setattr(delete_prefix, "call", write_first)

    assert keys.delete_all() == tombolo.Deletion(2, 1)
    assert [entry.value for entry in keys.scan()] == [b"4"]


@pytest.mark.parametrize("rule", ["lww", "siblings"])
def test_only_commits_of_independent_writes_are_marked_as_batches(demo, connect, key, rule, monkeypatch):
    keys, write, marks = connect("sync", regions=demo.regions).create_namespace(key, rule), Scope.write, []

    def record(scope, method, request, *rest, **options):
        marks.append(request.batch)
        return write(scope, method, request, *rest, **options)

    monkeypatch.setattr(Scope, "write", record)
    keys.commit(tombolo.Batch().put("{a}1", "1").put("{a}2", "2"))
    assert marks == [False]
    keys.put_many({"{a}3": "3", "{a}4": "4"})
    assert marks == [False, True]


@pytest.mark.parametrize("rule", ["lww", "siblings", "json", "counter"])
def test_a_touch_changes_only_the_deadline(db, key, rule):
    keys, needs_force = db.create_namespace(key, rule), rule in ("siblings", "json")
    assert not keys.touch("k", 60, force=needs_force)
    keys.incr("k", ttl=600) if rule == "counter" else keys.put_json("k", {"a": 1}, ttl=600)
    (before,) = keys.read("k").versions
    if needs_force:
        with pytest.raises(tombolo.PreconditionError, match="TOUCH_MAY_REVIVE"):
            keys.touch("k", 7200)

    assert keys.touch("k", 7200, force=needs_force)
    (after,) = keys.read("k").versions
    assert after.value == before.value
    assert (after.expire_time - before.expire_time).total_seconds() > 3600


def test_a_touch_loses_to_a_concurrent_deletion_in_another_region(demo, connect, key):
    us, eu = (connect("sync", endpoints) for endpoints in demo.regions.values())
    us.put(key, "v", ack_regions=1)
    with demo.partitioned():
        eu.delete(key)
        assert us.touch(key, 3600)
    eventually(lambda: not us.exists(key))
    # The manual's example would restore it, which fails if the tombstone is collected just then.
    for conflict in us.conflicts.list(key):
        us.conflicts.keep(conflict.id)


def test_an_administrator_takes_over_the_home_and_the_rights_of_a_lost_region(own_secure, connect):
    demo = own_secure
    us, eu = (connect("sync", nodes, tls=demo.tls(region, "admin")) for region, nodes in demo.regions.items())
    for mode in MODES:
        us.create_namespace(f"seats-{mode}", home="eu", ack_regions=1).policy.wait(60)
        us.create_namespace(f"stock-{mode}", "bounded", ack_regions=1).policy.wait(60)
        eu.namespace(f"stock-{mode}").incr("k", 10, ack_regions=1)
    token = demo.token("writer", "read:*", "write:*")
    demo.do("kill", "eu-1")
    demo.ctl("region", "fence", "eu", "--yes")

    for mode in MODES:
        writer = connect(mode, demo.regions["us"], tls=demo.tls("us"), token=token)
        with pytest.raises(tombolo.AccessDeniedError, match="PERMISSION_DENIED"):
            writer.namespace(f"seats-{mode}").policy.fail_over()
        with pytest.raises(tombolo.AccessDeniedError, match="PERMISSION_DENIED"):
            writer.namespace(f"stock-{mode}").policy.reclaim("eu")

        seats = connect(mode, demo.regions["us"], namespace=f"seats-{mode}", tls=demo.tls("us", "admin"))
        assert [seats.policy.fail_over(dry_run=it) for it in (True, False)] == [True, True]
        eventually(lambda seats=seats: not seats.policy.fail_over(dry_run=True))
        assert seats.put("k", "v").dot.region == 1
        stock = seats.namespace(f"stock-{mode}")
        stock.policy.wait(60)
        assert [stock.policy.reclaim("eu", dry_run=it) for it in (True, False, False)] == [True, True, False]
        stock.policy.wait(60)
        assert stock.decr("k", 10) == 0
