"""Documents, merge functions, typed values that expire, and the policies that govern them."""

import copy
import json
import tempfile
from collections.abc import Iterator
from datetime import datetime, timedelta, timezone
from pathlib import Path

import pytest

import tombolo
from support import PATIENCE, ROOT, Demo, eventually, start_demo
from tombolo import Batch, Operations

SCHEMA = {"properties": {"age": {"type": "integer"}}}
LONGEST = ROOT / "examples" / "merge" / "longest.wat"
HOUR = timedelta(hours=1)


def returning(code):
    return f"""(module (memory (export "memory") 1)
        (func (export "alloc") (param i32) (result i32) i32.const 1024)
        (func (export "merge") (param i32 i32 i32 i32) (result i64) i64.const {code}))"""


@pytest.fixture(scope="module")
def small_demo() -> Iterator[Demo]:
    """Two regions of one node. These tests mostly wait for policies, so they run beside those that use `demo`."""
    with tempfile.TemporaryDirectory() as directory, start_demo(Path(directory), 1) as demo:
        with tombolo.Client(demo.regions["us"], timeout=PATIENCE) as db:
            db.create_namespace("counter", "counter")
        yield demo


@pytest.fixture
def db(small_demo: Demo, connect, mode: str) -> tombolo.Client:
    return connect(mode, small_demo.regions["us"][0])


@pytest.fixture
def create(db, key):
    """Creates the test's own namespace, and deletes it afterwards."""

    def create(rule, **settings):
        namespace = db.create_namespace(key, rule, **settings)
        namespace.policy.wait(PATIENCE)
        return namespace

    yield create
    db.delete_namespace(key)


def change(namespace, **arguments):
    result = namespace.policy.update(**arguments)
    namespace.policy.wait(PATIENCE)
    return result


@pytest.mark.parametrize("rule", ["lww", "json"])
def test_numbers_keep_their_digits_from_a_read_to_a_write(create, rule):
    keys = create(rule)
    keys.put("k", '{"a":[0.10000000000000000001,1.50,{"b":12345678901234567890.5}],"n":1.50}')
    stored = keys.get("k")
    read = copy.deepcopy(keys.get_json("k"))
    assert read["a"][:2] == [0.1, 1.5]
    keys.put_json("k", {**read, "n": read["n"] + 1})
    assert keys.get("k") == stored.rpartition(b":")[0] + b":2.5}"
    assert b"0.10000000000000000001" in stored


def test_documents_are_objects(create, db, key):
    people = create("json")
    assert people.info().rule == "json"
    assert (people.get_json("ada"), people.get_json("ada", {})) == (None, {})
    people.put_json("ada", {"name": "Åda", "home": {"city": "London"}, "phone": 2**70, "pet": None})
    before = people.read("ada")
    assert before.json() == {"name": "Åda", "home": {"city": "London"}, "phone": 2**70, "pet": None}

    with people.watch() as watch:
        people.patch("ada", {"home": {"city": "Oslo"}, "phone": None})
        event = watch.poll(PATIENCE)
    assert json.loads(event.value) == people.get_json("ada") == {"name": "Åda", "home": {"city": "Oslo"}, "pet": None}
    fields = {it.element.field: (it.key, it.value, it.deleted) for it in event.fields}
    assert fields == {("home", "city"): (b"ada", b'"Oslo"', False), ("phone",): (b"ada", None, True)}

    with pytest.raises(tombolo.ConflictMovedError):
        people.put_json("ada", before.json(), context=before.context)
    assert people.commit(Batch().put_json("{a}1", [1.5]).patch("{a}2", {"b": True}))
    assert [entry.json() for entry in people.scan("{a}")] == [[1.5], {"b": True}]

    for document in (float("nan"), "\ud800", dict.fromkeys(map(str, range(1001)), 0)):
        with pytest.raises(tombolo.InvalidDocumentError):
            people.put_json("ada", document)
    with pytest.raises(tombolo.InvalidDocumentError):
        people.put("ada", "{")
    with pytest.raises(TypeError):
        people.patch("ada", {"a": object()})
    db.put(key, "no JSON")
    for call in (lambda: db.get_json(key), lambda: db.patch(key, {})):
        with pytest.raises(tombolo.TypeMismatchError):
            call()


def test_a_schema_says_whether_its_formats_are_enforced(create):
    schema = {"$schema": "http://json-schema.org/draft-07/schema#", "properties": {"mail": {"format": "email"}}}
    people = create("json", schema={**schema, "x-enforce-formats": False})
    with pytest.raises(tombolo.TomboloError, match="check nothing: `email`"):
        change(people, schema=schema)
    people.put_json("ada", {"mail": "none"})

    assert change(people, schema={**schema, "x-enforce-formats": True}).warnings == ()
    with pytest.raises(tombolo.SchemaViolationError) as caught:
        people.put_json("bob", {"mail": "none"})
    assert (caught.value.pointer, caught.value.constraint) == ("/mail", "format")


def test_a_schema_is_tried_applied_and_rolled_back(create, db, key):
    people = create("json", holders="all")
    people.put_json("ada", {"age": "old"})
    planned = people.policy.update(schema=SCHEMA, dry_run=True)
    assert [(it.setting, it.tried, it.failed) for it in planned.trials] == [("schema", 1, 1)]
    assert (planned.changed, planned.version, people.policy.get().schema) == (True, 1, None)

    applied = change(people, schema=SCHEMA, etag=planned.etag, comment="ages")
    assert json.loads(people.policy.attachment(applied.policy.schema)) == SCHEMA
    with pytest.raises(tombolo.SchemaViolationError) as caught:
        people.patch("bob", {"age": 1.5})
    assert (caught.value.pointer, caught.value.constraint) == ("/age", "type")
    assert not people.policy.update(schema=applied.policy.schema).changed
    with pytest.raises(tombolo.PreconditionError, match="ETAG_MISMATCH"):
        people.policy.update(schema=None, etag=planned.etag)

    db.create_namespace(key, "json", schema=SCHEMA, exist_ok=True)
    with pytest.raises(tombolo.AlreadyExistsError):
        db.create_namespace(key, "json", schema={"type": "object"}, exist_ok=True)

    assert people.policy.rollback(1).policy.schema is None
    people.policy.wait(PATIENCE)
    people.patch("bob", {"age": 1.5})
    history = people.policy.history()
    assert [(it.version, it.comment) for it in history] == [(3, "rollback to version 1"), (2, "ages"), (1, "")]
    assert history[1].policy == applied.policy
    with pytest.raises(tombolo.NotFoundError):
        people.policy.rollback(9)


def test_every_setting_is_set_and_reset(create):
    notes = create("siblings")
    defaults = notes.policy.get()
    settings = {
        "hold": HOUR,
        "labels": {"class": "test"},
        "on_isolation": "read_only",
        "isolation_after": 2 * HOUR,
        "priority": "high",
        "bytes_per_second": 1 << 30,
        "interval": timedelta(seconds=1),
        "default_ttl": 3 * HOUR,
        "max_ttl": 4 * HOUR,
        "quota_bytes": 1 << 40,
        "quota_keys": 7,
    }
    policy = change(notes, schema=True, merge=LONGEST, **settings).policy
    assert {name: getattr(policy, name) for name in settings} == settings
    assert policy == notes.info().policy
    assert notes.policy.attachment(policy.merge) == LONGEST.read_bytes()
    assert change(notes, quota_keys=None).policy.quota_bytes == 1 << 40
    assert change(notes, schema=None, merge=None, **dict.fromkeys(settings)).policy == defaults
    with pytest.raises(tombolo.InvalidArgumentError, match="POLICY_INVALID"):
        notes.policy.update(require={"planet": "mars"})


def test_encryption_cannot_be_required_of_plain_holders(create):
    with pytest.raises(tombolo.InvalidArgumentError, match="unencrypted files"):
        create("lww", holders=["us"], require_encryption=True)
    notes = create("lww", holders=["us"])
    with pytest.raises(tombolo.InvalidArgumentError, match="unencrypted files"):
        notes.policy.update(require_encryption=True)
    with pytest.raises(tombolo.InvalidArgumentError, match="True or False"):
        notes.policy.update(require_encryption="no")
    assert notes.policy.get().require_encryption is False


def test_holders_and_homes_change_only_with_consent(create):
    orders = create("lww", holders=["us", "eu"], home="eu", elsewhere="refuse", failover="manual")
    wanted = {"holders": ["us"], "home": {"": "us"}}
    planned = orders.policy.update(**wanted, dry_run=True)
    assert (planned.needs_erase, planned.needs_move_home) == (True, True)
    assert [(it.region, it.effect) for it in planned.regions] == [("eu", "erase")]
    with pytest.raises(tombolo.InvalidArgumentError):
        orders.policy.update(**wanted, stepwise=True)

    moved = change(orders, home="us", move_home=True)
    assert (moved.policy.homes, moved.policy.elsewhere, moved.remaining_steps) == ({b"": "us"}, "refuse", 0)
    orders.put("k", "v")
    status = orders.policy.status()
    assert (status.version, status.regions["eu"].stage) == (moved.version, "holding")
    assert orders.policy.update(holders="us", erase=True).policy.holders == ("us",)


def test_a_change_of_several_versions_goes_step_by_step(create, db, small_demo, connect, mode, key):
    orders = create("lww", holders="eu", home="eu")
    connect(mode, small_demo.regions["eu"][0]).namespace(key).put("k", "v")
    wanted = {"holders": "us", "home": "us", "erase": True, "move_home": True}
    planned = orders.policy.update(**wanted, dry_run=True)
    assert (len(planned.steps), planned.remaining_steps) == (3, 2)
    with pytest.raises(tombolo.InvalidArgumentError, match="3 versions"):
        orders.policy.update(**wanted)

    etag, states = planned.etag, []
    for _ in planned.steps:
        options = {"stepwise": True, "etag": etag, "request_id": db.new_request_id()}
        step, repeated = (change(orders, **wanted, **options) for _ in range(2))
        assert (repeated.version, repeated.remaining_steps) == (step.version, step.remaining_steps)
        states.append((step.version, step.remaining_steps, set(step.policy.holders), step.policy.homes[b""]))
        etag = step.etag
    assert states == [(2, 2, {"us", "eu"}, "eu"), (3, 1, {"us", "eu"}, "us"), (4, 0, {"us"}, "us")]
    assert not orders.policy.update(**wanted, stepwise=True).changed
    assert orders.get("k") == b"v"


def test_reads_return_the_merged_value(create):
    notes = create("siblings")
    context = notes.put("k", "first").context
    for value in ("the longest", "short"):
        notes.put("k", value, context=context)

    def read_with(module):
        change(notes, merge=module)

        def read():
            entry = notes.read("k")
            return entry if entry.merged or entry.merge_error.reason != "unavailable" else None

        return eventually(read)

    declined = read_with(returning(-1))
    assert declined.merge_error.reason == "declined"
    with pytest.raises(tombolo.SiblingsError, match="merge function"):
        notes.get("k")
    assert (read_with(returning(-2)).merged, notes.get("k")) == (tombolo.Merged(None), None)
    entry = read_with(LONGEST.read_bytes())
    assert (entry.value, sorted(entry.values)) == (b"the longest", [b"short", b"the longest"])
    assert notes.get_many(["k", "absent"]) == [b"the longest", None]


def test_documents_and_counters_expire_without_a_policy(create, db, key):
    sessions, hits = create("json"), db.namespace("counter")
    soon = datetime.now(timezone.utc).replace(microsecond=0) + HOUR
    sessions.put_json("ada", {"a": 1}, expire_time=soon)
    sessions.patch("ada", {"b": 1})
    assert sessions.read("ada").versions[0].expire_time == soon
    sessions.patch("ada", {}, ttl=3 * HOUR)
    assert sessions.read("ada").versions[0].expire_time > soon + HOUR
    sessions.commit(tombolo.Batch().patch("ada", {"a": None}, expire_time=soon))
    assert (sessions.get_json("ada"), sessions.read("ada").versions[0].expire_time) == ({"b": 1}, soon)
    assert [hits.incr(key, ttl=ttl) for ttl in (HOUR / 2, 2 * HOUR)] == [1, 2]
    assert hits.read(key).versions[0].expire_time < soon


def test_typed_values_expire_within_the_limits(create):
    users = create("map", holders="all")
    soon = datetime.now(timezone.utc).replace(microsecond=0) + HOUR
    operations = Operations().incr(field="visits", expire_time=soon).sadd("a", field="roles", expire_time=soon)
    users.mutate("ada", operations.sadd("b", field="roles").assign("x", field=["a", "b"], expire_time=soon))
    assert users.read("ada").versions[0].expire_times == {("visits",): soon, ("roles", b"a"): soon, ("a", "b"): soon}

    users.hset("bob", "kept", "v")
    users.hset("bob", "register", "v", ttl=0.2)
    users.incr("bob", field="counter", ttl=0.2)
    users.sadd("bob", "a", field="set", ttl=0.2)
    users.set_flag("bob", field="flag", ttl=0.2)
    eventually(lambda: users.hgetall("bob") == {"kept": b"v"})

    change(users, max_ttl=HOUR, keep_deadlines=True, quota_bytes=10)
    with pytest.raises(tombolo.InvalidTtlError) as too_long:
        users.incr("ada", field="visits", ttl=2 * HOUR)
    assert too_long.value.max_ttl == HOUR
    with pytest.raises(tombolo.QuotaExceededError) as full:
        users.hset("eve", "text", "x" * 100)
    assert (full.value.metadata["quota"], full.value.metadata["limit"]) == ("bytes", "10")
