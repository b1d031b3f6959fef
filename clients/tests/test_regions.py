"""Histories of clients that list several regions, and of regions that lag or are lost."""

import contextlib
import time
from collections.abc import Iterator

import pytest

import tombolo
from driver import CallError, Driver, Handle, each, failure, wait
from support import PATIENCE, Demo, eventually


@pytest.fixture(scope="module")
def admin(small_demo: Demo) -> Iterator[tombolo.Client]:
    with tombolo.Client(regions=small_demo.regions, timeout=PATIENCE) as db:
        db.create_namespace("counters", "counter", ack_regions=1)
        db.create_namespace("european", holders=["eu"], ack_regions=1)
        db.create_namespace("bank", home="us", ack_regions=1)
        db.create_namespace("strict", home="eu", elsewhere="refuse", ack_regions=1)
        yield db


def connect(drivers: list[Driver], demo: Demo, timeout: int = PATIENCE) -> list[Handle]:
    return [driver.connect_hastily(demo.regions, timeout) for driver in drivers]


def wait_for_first_region(clients: list[Handle], admin: tombolo.Client, key: str) -> None:
    """After a fault, or on a busy machine, a client uses `eu` for a while."""

    def writes_in_us(db: Handle) -> bool:
        db("put", key=f"{key}/where/{db.language}")
        return any(it.region == "us" for it in admin.in_region("us").read(f"{key}/where/{db.language}").versions)

    each(clients, lambda db: eventually(lambda: writes_in_us(db)))


def test_calls_go_to_holders_and_homes(driver: Driver, small_demo: Demo, admin: tombolo.Client, key: str) -> None:
    db = driver.connect(small_demo.regions)
    for name in ("european", "strict"):
        db.namespace(name)("put", key=key, value=name)
        assert db.namespace(name)("scan", prefix=key) == [[key, name]]
        assert admin.namespace(name).read(key).versions[0].region == "eu"
    only_us = driver.connect({"us": small_demo.regions["us"]})
    errors = [failure(only_us.namespace(name).send("put", key=key)) for name in ("european", "strict", "missing")]
    assert [error.reason for error in errors] == ["NOT_HOLDER", "NOT_HOME", "NAMESPACE_NOT_FOUND"]
    with pytest.raises(CallError, match="eu"):
        driver.connect({"us": small_demo.regions["eu"]})("put", key=key)
    assert db("get", key=key) is None


def test_a_client_of_one_region_asks_for_holders_without_other_regions(
    drivers: list[Driver], small_demo: Demo, admin: tombolo.Client, key: str
) -> None:
    in_us = [driver.connect(small_demo.regions["us"]) for driver in drivers]
    in_eu = [driver.connect(small_demo.regions["eu"]) for driver in drivers]
    reasons = each(in_eu, lambda db: failure(db.namespace("later").send("get", key=key)).reason)
    assert set(reasons) == {"NAMESPACE_NOT_FOUND"}
    admin.create_namespace("later", holders=["eu"], ack_regions=1)
    admin.namespace("later").put(key, "v")
    with small_demo.partitioned():
        assert set(each(in_eu, lambda db: db.namespace("later")("get", key=key))) == {"v"}
        assert set(each(in_us, lambda db: failure(db.namespace("later").send("put", key=key)).reason)) == {"NOT_HOLDER"}


@pytest.mark.parametrize("fault", ["killed", "paused"])
def test_clients_continue_and_start_without_their_first_region(
    drivers: list[Driver], small_demo: Demo, admin: tombolo.Client, key: str, fault: str
) -> None:
    clients = connect(drivers, small_demo)
    wait_for_first_region(clients, admin, key)
    sessions = [db.open("session") for db in clients]
    each(sessions, lambda db: db("put", key=f"{key}/cart/{db.language}", value="lemons"))
    mirrors = each(clients, lambda db: db.open("mirror", prefix=f"{key}/late/"))
    observer = admin.in_region("us").with_session(tombolo.Session())
    observer.count(key)
    observer.await_replication(1)

    def go_on(db: Handle) -> None:
        name = f"{key}/late/{db.language}"
        assert db.namespace("counters")("incr", key=name, amount="1") == "1"
        # If it went to the frozen region, it would have to stay there.
        assert db("put", key=name, value="1", if_absent=True)
        assert db("transaction", changes=[[name, 1]]) == [1]
        assert db("get", key=f"{key}/cart/{db.language}") == "lemons"

    with getattr(small_demo, fault)("us-1"):
        each(sessions, go_on)
        each(
            mirrors,
            lambda mirror: eventually(lambda: [it for _, it in mirror("mirror_entries")] == ["2"] * len(clients)),
        )
        for restarted in (connect(drivers, small_demo), [it.connect(small_demo.regions["eu"]) for it in drivers]):
            each(restarted, lambda db: db.namespace("counters")("ensure_namespace"))
            assert set(each(restarted, lambda db: failure(db.send("ensure_namespace")).reason)) == {"NAMESPACE_EXISTS"}
    wait_for_first_region(clients, admin, key)
    # `us` may execute the additions that it had received; the regions then count each once.
    for region in small_demo.regions:
        counters = admin.in_region(region).namespace("counters")
        eventually(lambda counters=counters: [it.value for it in counters.scan(key)] == [1] * len(clients))


def test_clients_return_only_to_a_region_that_has_their_writes(
    drivers: list[Driver], small_demo: Demo, admin: tombolo.Client, key: str
) -> None:
    clients = connect(drivers, small_demo)
    wait_for_first_region(clients, admin, key)
    issued = {db.language: 0 for db in clients}

    def issue_invoice(db: Handle) -> str:
        """Returns the region that has written it."""
        name = f"{key}/invoice/{db.language}"
        assert db("transaction", changes=[[name, 1]]) == [issued[db.language]]
        issued[db.language] += 1
        assert db("get", key=name) == str(issued[db.language])
        versions = admin.in_region("us").read(name).versions
        return versions[0].region if versions else "eu"

    def stay(db: Handle) -> None:
        # Longer than a client needs to find that a region answers again.
        until = time.monotonic() + 6
        while time.monotonic() < until:
            assert issue_invoice(db) == "eu"
            time.sleep(0.2)

    def upload(db: Handle) -> None:
        # More writes than a client keeps without a join.
        db("get", key=key)
        for reply in [db.send("put", key=f"{key}/photo/{db.language}/{number}") for number in range(300)]:
            wait(reply)

    with small_demo.partitioned():
        with small_demo.killed("us-1"):
            each(clients, upload)
        each(clients, stay)
    each(clients, lambda db: eventually(lambda: issue_invoice(db) == "us"))
    assert each(clients, lambda db: len(db("scan", prefix=f"{key}/photo/{db.language}/"))) == [300] * len(clients)


def test_a_check_of_unknown_outcome_stays_in_its_region(
    drivers: list[Driver], small_demo: Demo, admin: tombolo.Client, key: str
) -> None:
    clients = connect(drivers, small_demo, timeout=4)
    wait_for_first_region(clients, admin, key)
    with small_demo.paused("us-1"):
        errors = [failure(reply) for reply in [db.send("put", key=key, if_absent=True) for db in clients]]
        assert {(error.outcome, "only in" in str(error)) for error in errors} == {("unknown", True)}
        assert admin.in_region("eu").get(key) is None


def test_a_transaction_decides_on_what_the_home_has(
    drivers: list[Driver], small_demo: Demo, admin: tombolo.Client, key: str
) -> None:
    bank = admin.namespace("bank")
    bank.put(key, "0", ack_regions=1)
    clients = [driver.connect(small_demo.regions["eu"]).namespace("bank") for driver in drivers]
    hasty = [driver.connect_hastily(small_demo.regions["eu"]).namespace("bank") for driver in drivers]
    with small_demo.partitioned():
        bank.put(key, "100")
        waiting = [db.send("transaction", changes=[[key, 0]]) for db in clients]
        assert set(each(hasty, lambda db: failure(db.send("transaction", changes=[[key, 0]])).outcome)) == {
            "not_applied"
        }
    assert [wait(reply) for reply in waiting] == [[100]] * len(clients)


def test_scans_and_mirrors_wait_for_their_session(drivers: list[Driver], small_demo: Demo, key: str) -> None:
    with contextlib.closing(tombolo.Client(small_demo.regions["us"], timeout=PATIENCE)) as us, small_demo.partitioned():
        session = tombolo.Session()
        us.with_session(session).put(key, "v")
        hasty = [it.connect_hastily(small_demo.regions["eu"], 3).open("session", saved=session.text) for it in drivers]
        patient = [it.connect(small_demo.regions["eu"]).open("session", saved=session.text) for it in drivers]
        mirrors = [db.send("mirror", prefix=key) for db in patient]
        calls = {
            (db.language, it): db.send(it, key=key, prefix=key) for db in hasty for it in ("get", "scan", "mirror")
        }
        assert {it: failure(reply).reason for it, reply in calls.items()} == dict.fromkeys(
            calls, "SESSION_NOT_CAUGHT_UP"
        )
    for db, mirror in zip(patient, mirrors, strict=True):
        assert db("mirror_entries", mirror=wait(mirror)) == [[key, "v"]], db.language


def test_a_scan_reports_a_sum_beyond_64_bits(
    drivers: list[Driver], small_demo: Demo, admin: tombolo.Client, key: str
) -> None:
    with small_demo.partitioned():
        for region in small_demo.regions:
            admin.in_region(region).namespace("counters").incr(key, 6 * 10**18)
    clients = [driver.connect(small_demo.regions["us"]).namespace("counters") for driver in drivers]
    each(clients, lambda db: eventually(lambda: db("sums", prefix=key) == [None]))
