"""Policies, partitions and conflicts."""

import pytest

import tombolo
from support import MODES, PATIENCE, eventually
from tombolo import Session


@pytest.fixture(scope="module")
def policies(demo):
    with tombolo.Client(demo.regions["us"], timeout=PATIENCE) as db:
        db.create_namespace("eu-only", holders=["eu"], ack_regions=1)
        db.create_namespace("homes", home={"": "eu", "us/": "us"}, elsewhere="refuse", ack_regions=1)


@pytest.mark.usefixtures("policies")
def test_calls_go_to_holders_and_homes(demo, connect, mode, key):
    world = connect(mode, regions=demo.regions)
    held, homes = world.namespace("eu-only"), world.namespace("homes")
    held.put(key, "v")
    assert [entry.versions[0].region for entry in held.scan(key)] == ["eu"]
    homes.put(key, "v")
    homes.put("us/" + key, "v")
    assert [entry.versions[0].region for entry in homes.read_many([key, "us/" + key])] == ["eu", "us"]
    assert homes.in_region("us").get(key, consistency="global") == b"v"
    assert homes.info().homes == {b"": "eu", b"us/": "us"}
    with pytest.raises(tombolo.NotHolderError, match="first region"):
        held.lock(key).acquire()
    with homes.lock(key, ttl=600, global_=True), pytest.raises(tombolo.LockHeldError):
        homes.in_region("eu").lock(key, wait=0, global_=True).acquire()


@pytest.mark.usefixtures("policies")
@pytest.mark.parametrize("as_list", [False, True])
def test_a_region_that_is_not_listed_is_not_used(demo, connect, mode, key, as_list):
    us = connect(mode, regions={"us": demo.regions["us"]}) if as_list else connect(mode, demo.regions["us"])
    with pytest.raises(tombolo.NotHolderError) as raised:
        us.namespace("eu-only").put(key, "v")
    assert raised.value.metadata["holders"] == "eu"
    with pytest.raises(tombolo.NotHomeError) as raised:
        us.namespace("homes").put(key, "v")
    assert raised.value.metadata["home"] == "eu"


def test_a_region_under_the_wrong_name_is_refused(demo, connect, mode):
    with pytest.raises(tombolo.InvalidArgumentError, match="belongs to region `us`"):
        connect(mode, regions={"eu": demo.regions["us"]}).get("k")


@pytest.fixture(scope="module")
def conflicts(demo):
    """Keys that both regions have written during a partition; `eu` later."""
    us, eu = (tombolo.Client(endpoints, timeout=PATIENCE) for endpoints in demo.regions.values())
    with us, eu:
        sides = [us.with_session(Session()), eu.with_session(Session())]
        with demo.partitioned():
            for side, region in zip(sides, demo.regions, strict=True):
                for key in [f"conflict/{mode}/{number}" for mode in MODES for number in range(3)]:
                    side.put(key, region)
                    side.namespace("siblings").put(key, region)
            sides[0].namespace("map").incr("mixed", field="f")
            sides[1].namespace("map").hset("mixed", "f", "v")
        for side in sides:
            for name in ["default", "siblings", "map"]:
                side.namespace(name).await_replication(1)


@pytest.mark.usefixtures("conflicts")
def test_siblings(db, mode):
    keys, prefix = db.namespace("siblings"), f"conflict/{mode}/"
    with pytest.raises(tombolo.SiblingsError) as raised:
        keys.get(prefix + "0")
    assert sorted(raised.value.entry.values) == [b"eu", b"us"]
    page = keys.conflicts.list_open(prefix, limit=2)
    assert (len(page), page.more) == (2, True)
    first, second, third = sorted(keys.conflicts.list_open(prefix), key=lambda entry: entry.key)
    keys.conflicts.resolve(first, "both")
    keys.conflicts.resolve(second, next(version for version in second.versions if version.region == "us"))
    keys.conflicts.resolve(third, None)
    assert keys.get_many([first.key, second.key, third.key]) == [b"both", b"us", None]
    with pytest.raises(tombolo.ConflictMovedError):
        keys.conflicts.resolve(first, "late")


@pytest.mark.usefixtures("conflicts")
def test_a_field_with_two_types(db):
    maps = db.namespace("map")
    assert set(maps.hget("mixed", "f")) == set(maps.hgetall("mixed")["f"]) == {1, b"v"}
    assert maps.get_counter("mixed", field="f") == 1


@pytest.mark.usefixtures("conflicts")
def test_the_ledger_and_the_history(db, mode):
    prefix = f"conflict/{mode}/"
    listed = sorted(db.conflicts.list(prefix, region="us"), key=lambda conflict: conflict.key)
    assert [(it.loser.region, it.winner.region, it.cause, it.review) for it in listed] == [
        ("us", "eu", "rule", None)
    ] * 3
    assert sum(row.count for row in db.conflicts.stats()) >= 3
    restored, merged, kept = (db.conflicts.get(conflict.id) for conflict in listed)
    assert (restored.conflict.loser.value, restored.current.value) == (b"us", b"eu")

    winner, loser = history = db.history(kept.conflict.key)
    assert (history.region, history.more) == ("us", False)
    assert (winner.state, winner.region, winner.kind, winner.value) == ("current", "eu", "put", b"eu")
    assert (loser.state, loser.lost_to, loser.conflict_id) == ("lost", winner.dot, kept.conflict.id)

    db.conflicts.restore(restored)
    db.conflicts.merge(merged, "both")
    assert db.conflicts.keep(kept.conflict.id).review.outcome == "kept"
    assert db.get_many([conflict.key for conflict in listed]) == [b"us", b"both", b"eu"]
    assert {it.review.outcome for it in db.conflicts.list(prefix, reviewed=True)} == {"restored", "merged", "kept"}
    db.conflicts.reopen(kept.conflict.id)
    assert [it.id for it in db.conflicts.list(prefix, reviewed=False)] == [kept.conflict.id]
    with pytest.raises(tombolo.ConflictMovedError):
        db.conflicts.restore(merged)


def test_a_partition(demo, connect, mode, key):
    session = Session()
    us, eu = (connect(mode, endpoints).with_session(session) for endpoints in demo.regions.values())
    us.namespace("bounded").incr(key, 5, ack_regions=1)
    eu.get(key)
    with demo.partitioned():
        us.put(key, "one")
        with pytest.raises((tombolo.PreconditionError, tombolo.DeadlineExceededError)):
            eu.get(key, timeout=0.5)
        assert eu.get(key, consistency="local") is None
        # A causal read of a client of both regions finds the one that has what the session has seen.
        world = connect(mode, regions=dict(reversed(demo.regions.items()))).with_session(session)
        assert patiently(lambda: world.get(key, consistency="causal", timeout=1)) == b"one"

        before, request_id = session.token, us.new_request_id()
        with pytest.raises(tombolo.ReplicationPendingError) as raised:
            patiently(lambda: us.put(key, "two", ack_regions=1, timeout=1, request_id=request_id))
        assert raised.value.metadata["missing"] == "eu"
        assert session.token != before
    assert eu.get(key) == b"two"
    assert eu.namespace("bounded").decr(key, 2) == 3


def patiently(call):
    """Repeats a call whose short timeout a busy machine may exceed."""

    def attempt():
        try:
            return [call()]
        except (tombolo.UnavailableError, tombolo.OutcomeUnknownError):
            return None
        except tombolo.PreconditionError as error:
            # The time ended before a second region was tried.
            if error.reason != "SESSION_NOT_CAUGHT_UP":
                raise
            return None

    return eventually(attempt)[0]
