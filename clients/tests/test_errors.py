"""What clients make of each error that a server can send."""

import random
import re
import time
from collections.abc import Iterator
from dataclasses import dataclass

import pytest

from driver import TRIALS, CallError, Driver, Handle, failure, wait
from scripted import SILENCE, Failure, ScriptedNode
from support import ROOT


@dataclass(frozen=True)
class Row:
    """A row of the table in docs/reference/errors.md."""

    reason: str
    code: str
    retry: str
    write: str = ""

    def of_write(self) -> Failure:
        metadata = {"retry": self.retry} | ({"write": self.write} if self.write else {})
        if self.write == "stands":
            metadata["dot"] = "1.1:1"
        return Failure(self.code, self.reason, metadata, has_delay=self.retry != "never")

    def of_read(self) -> Failure:
        is_final = self.retry == "never"
        return Failure(self.code, self.reason, {"retry": "never" if is_final else "safe"}, has_delay=not is_final)

    @property
    def outcome(self) -> str:
        return {"": "not_applied", "may stand": "unknown", "stands": "committed"}[self.write]


def read_table() -> dict[str, Row]:
    page = (ROOT / "docs/reference/errors.md").read_text()
    cells = re.findall(r"^\| \[`(\w+)`\]\S+ \| (\w+) \| `(never|safe|same_id)` \| (?:`(.+)` )?\|$", page, re.MULTILINE)
    assert [row[0] for row in cells] == re.findall(r"^## ([A-Z_]+)$", page, re.MULTILINE) != []
    return {row[0]: Row(*row) for row in cells}


TABLE = read_table()
# A later server may add reasons. Their codes suggest the opposite of their metadata.
LATER = [
    Row("LATER_FINAL", "UNAVAILABLE", "never", "may stand"),
    Row("LATER_TRANSIENT", "ABORTED", "safe"),
    Row("LATER_DOUBTFUL", "FAILED_PRECONDITION", "same_id", "may stand"),
]
ROWS = [*TABLE.values(), *LATER]
# A server gives these without looking up the request id, so they say nothing about an earlier attempt.
REFUSALS = ["BATCH_TOO_LARGE", "CROSS_SHARD_BATCH", "DISK_FULL", "NOT_HOLDER", "PERMISSION_DENIED", "REGION_FENCED"]
REFUSALS += ["SESSION_NOT_CAUGHT_UP"]


@dataclass(frozen=True)
class Ending:
    """How a call has ended."""

    attempts: int
    outcome: str = "done"
    reason: str | None = None


@dataclass(frozen=True)
class Case:
    call: str
    script: list[Failure]
    allowed: list[Ending]

    def play(self, db: Handle, node: ScriptedNode) -> Ending:
        key = str(len(node.scripts))
        node.scripts[key] = self.script
        try:
            db(self.call, key=key)
            result: tuple[str, str | None] = ("done", None)
        except CallError as error:
            result = (error.outcome, error.reason)
        ids = node.request_ids[key]
        assert self.call == "get" or (all(ids) and len(set(ids)) == 1), f"{self.script[0].reason} has the ids {ids}"
        return Ending(len(ids), *result)


def case(call: str, row: Row, script: list[Failure], *, final: str, retried: Ending) -> Case:
    """`final` is the outcome without a retry."""
    endings = {True: Ending(1, final, row.reason), False: retried}
    # A client that has given the server all of its time has none for a retry. And one that knows other addresses may
    # look for its region there.
    if row.reason in ("DEADLINE", "WRONG_REGION"):
        return Case(call, script, list(endings.values()))
    return Case(call, script, [endings[row.retry == "never"]])


def check(driver: Driver, node: ScriptedNode, cases: list[Case]) -> None:
    db = driver.connect(node.endpoints)
    for it in cases:
        # On a busy machine, a client can give up an attempt before its answer.
        endings = [it.play(db, node)]
        while endings[-1] not in it.allowed and len(endings) < TRIALS:
            endings.append(it.play(db, node))
        assert endings[-1] in it.allowed, it.script[0].reason


@pytest.fixture
def scripted() -> Iterator[ScriptedNode]:
    node = ScriptedNode()
    with node.serving():
        yield node


def test_a_write_is_retried_as_its_error_says(driver: Driver, scripted: ScriptedNode) -> None:
    rows = [row for row in ROWS if row.reason != "REPLICATION_PENDING"]
    check(driver, scripted, [case("put", row, [row.of_write()], final=row.outcome, retried=Ending(2)) for row in rows])


def test_a_read_is_retried_as_its_error_says(driver: Driver, scripted: ScriptedNode) -> None:
    rows = [row for row in ROWS if row.reason not in ("ACK_REGIONS_PENDING", "REPLICATION_PENDING")]
    check(driver, scripted, [case("get", row, [row.of_read()], final="not_applied", retried=Ending(2)) for row in rows])


def test_a_refusal_keeps_the_outcome_of_the_attempt_before(driver: Driver, scripted: ScriptedNode) -> None:
    refusal = TABLE["PERMISSION_DENIED"].of_write()
    cases = [
        case("put", row, [row.of_write(), refusal], final=row.outcome, retried=Ending(2, row.outcome, refusal.reason))
        for row in ROWS
        if row.retry != "never"
    ]
    check(driver, scripted, cases)


def test_a_refusal_after_an_unanswered_attempt_is_unknown(drivers: list[Driver], scripted: ScriptedNode) -> None:
    replies = {}
    for db in [driver.connect(scripted.endpoints) for driver in drivers]:
        for reason in REFUSALS:
            key = f"{db.language}/{reason}"
            # On a slow machine, the client may give up more attempts than the first.
            scripted.scripts[key] = [SILENCE, *[TABLE[reason].of_write()] * 10]
            replies[key] = db.send("put", key=key)
    assert {key: failure(reply).outcome for key, reply in replies.items()} == dict.fromkeys(replies, "unknown")
    assert {key: len(set(ids)) for key, ids in scripted.request_ids.items()} == dict.fromkeys(replies, 1)


@pytest.mark.parametrize("call", ["query", "query_page"])
def test_a_query_says_that_the_node_may_be_older(driver: Driver, scripted: ScriptedNode, call: str) -> None:
    assert "may run an older version" in str(failure(driver.connect(scripted.endpoints).send(call, index="by")))


def test_a_refused_burst_follows_when_the_node_has_room(driver: Driver, scripted: ScriptedNode) -> None:
    """It has twice as many calls as the retry budget has tokens."""
    db, keys = driver.connect(scripted.endpoints), [str(number) for number in range(200)]
    scripted.scripts = dict.fromkeys(keys, (TABLE["OVERLOADED"].of_write(),))
    assert [wait(reply) for reply in [db.send("put", key=key) for key in keys]] == [None] * len(keys)


def test_refused_calls_are_repeated_only_within_the_budget(driver: Driver, scripted: ScriptedNode) -> None:
    db, keys = driver.connect_hastily(scripted.endpoints, timeout=3), [str(number) for number in range(100)]
    scripted.scripts, begun = dict.fromkeys(keys, (TABLE["OVERLOADED"].of_write(),) * 1000), time.monotonic()
    errors = [failure(reply) for reply in [db.send("put", key=key) for key in keys]]
    repeats = sum(map(len, scripted.request_ids.values())) - len(keys)
    assert repeats <= 100 + 10 * (time.monotonic() - begun)
    assert "OVERLOADED" in {error.reason for error in errors}


def generated_id(age: int) -> str:
    return f"{random.getrandbits(63) | 1 << 52}-{1 << 63 | (int(time.time()) - age) << 24}"


def test_generated_ids_grow_and_carry_their_time(driver: Driver, scripted: ScriptedNode) -> None:
    db = driver.connect(scripted.endpoints)
    scripted.scripts = dict.fromkeys("abc", ())
    begun = int(time.time())
    for key in "abc":
        db("put", key=key)
    numbers = [int(scripted.request_ids[key][0].split("-")[1]) for key in "abc"]
    assert 1 << 63 | begun << 24 <= numbers[0] < numbers[1] < numbers[2] < 1 << 63 | (int(time.time()) + 1) << 24


def test_a_repeat_takes_effect_once_or_is_refused_as_too_old(db: Handle, key: str) -> None:
    counters = db.namespace("counters")
    recent = generated_id(400)
    assert [counters("incr", key=key, amount="1", request_id=recent) for _ in range(2)] == ["1", "1"]
    error = failure(counters.send("incr", key=key, amount="1", request_id=generated_id(601)))
    assert (error.reason, error.outcome) == ("REQUEST_ID_TOO_OLD", "unknown")
    assert "idempotency key" in str(error)
    assert counters("counter", key=key) == "1"
    # A program may have chosen this number at random, because its time is before the first release.
    assert counters("incr", key=key, amount="1", request_id=generated_id(int(time.time()) - 1000)) == "2"


def test_retries_end_when_their_id_becomes_too_old(drivers: list[Driver], scripted: ScriptedNode) -> None:
    scripted.scripts = {driver.language: [TABLE["OUTCOME_UNKNOWN"].of_write()] * 10_000 for driver in drivers}
    clients = [driver.connect(scripted.endpoints) for driver in drivers]
    replies = [db.send("incr", key=db.language, amount="1", request_id=generated_id(598)) for db in clients]
    assert {(error.reason, error.outcome) for error in map(failure, replies)} == {("REQUEST_ID_TOO_OLD", "unknown")}


@pytest.mark.parametrize("reason", ["NOT_HOLDER", "NAMESPACE_NOT_FOUND"])
def test_keys_go_only_to_a_region_that_holds_them(driver: Driver, scripted: ScriptedNode, reason: str) -> None:
    db = driver.connect(scripted.endpoints)
    refusal = TABLE[reason].of_read()

    def expect_refusal(call: str, key: str) -> None:
        error = failure(db.send(call, key=key, prefix=key, index="by", changes=[[key, 1]], ttl_ms=1000))
        assert (error.reason, error.outcome) == (reason, "not_applied"), call

    scripted.scripts = {"secret": [], "held": [], "moved": [refusal]}
    for call in ("put", "get", "delete", "touch", "scan", "query", "transaction", "mirror"):
        scripted.holder_script = [refusal] * 10
        expect_refusal(call, "secret")

    scripted.holder_script = []
    db("put", key="held")
    questions = scripted.holder_questions
    db("get", key="held")
    expect_refusal("put", "moved")
    assert scripted.holder_questions == questions

    scripted.holder_script = [refusal]
    expect_refusal("put", "secret")
    assert "secret" not in scripted.request_ids


def test_a_holder_serves_the_shards_that_it_has_seeded(driver: Driver, scripted: ScriptedNode) -> None:
    scripted.holder_script = [TABLE["REGION_SEEDING"].of_read()] * 10_000
    scripted.scripts = {"seeded": []}
    assert driver.connect(scripted.endpoints)("get", key="seeded") is None
