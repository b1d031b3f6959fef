"""What the records contain, and in which order they arrive."""

import base64
import json
import random
import re

import pytest

from brokers import COMPACTED, FRONT, configure, create_topic, events, keys, login, records
from harness import LOG, TOMBOLO, fails, load, run, sink, slow, status, wait_until

KEYS = [f"key-{'x' * (number % 7)}{number}" for number in range(40)]
# Where release 0.3 puts these keys.
PARTITIONS = "1033132121312000031223011230101133011002"
SHORT = {"key": "large", "value_base64": base64.b64encode(b"__debezium_unavailable_value").decode(), "omitted": True}


def test_changes_tombstones_and_notices(feed):
    options = feed.create()
    load(dict.fromkeys(KEYS, "v"))
    with sink(*options, "--gzip"):
        run(TOMBOLO, "put", "cart", '{"lemons": 3}')
        run(TOMBOLO, "put", "cart", "empty")
        run(TOMBOLO, "delete", "cart")
        wait_until("the tombstone", lambda: None in events(feed.name))
    found = records(feed.name)
    *changes, tombstone = (it for it in found if it.key() == b'{"key":"cart"}')
    changes = [json.loads(it.value()) for it in changes]
    assert [(it["op"], it["after"]) for it in changes] == [
        ("c", {"key": "cart", "value": {"lemons": 3}}),
        ("u", {"key": "cart", "value_text": "empty"}),
        ("d", None),
    ]
    assert (tombstone.value(), tombstone.headers()) == (None, [("id", changes[2]["id"].encode())])
    assert len(found) == len(KEYS) + 4
    notices = [it["type"] for it in events(f"{feed.name}.notices")]
    assert notices == ["snapshot_started", "snapshot_completed", "snapshot_completed"]
    partitions = {json.loads(it.key())["key"]: str(it.partition()) for it in found}
    assert "".join(partitions[it] for it in KEYS) == PARTITIONS
    assert status(feed.name)["warnings"] == []


@pytest.mark.parametrize("idempotence", ["granted", pytest.param("denied", marks=slow), "absent"])
def test_no_change_overtakes_a_refused_one(feed, front, idempotence):
    feed.create(count=1, settings={**COMPACTED, "max.message.bytes": "262144"})
    front.idempotence, options = idempotence, feed.to(*login(FRONT))
    run(TOMBOLO, "put", "report", '{"version": 0}')
    with sink(*options):
        assert ("idempotent" in LOG.read_text()) == (idempotence != "granted")
    # The first request of the next producer has three of these, and is too large.
    for version in range(1, 5):
        run(TOMBOLO, "put", "report", json.dumps({"version": version, "text": "x" * 100_000}))
    with sink(*options):
        wait_until("all changes", lambda: len(events(feed.name)) >= 5)
        # A partition that has just acknowledged a record gets the changes of a key without waiting.
        versions = (json.dumps({"version": it, "text": "x" * 100_000}) for it in range(5, 12))
        lines = "".join(json.dumps({"key": "report", "value": it}) + "\n" for it in versions)
        run(TOMBOLO, "load", "-", "--format", "jsonl", "--allow", "repeated-keys", data=lines.encode())
        last = json.loads(run(TOMBOLO, "get", "report", "-o", "raw"))
        wait_until("the last change", lambda: events(feed.name)[-1]["after"]["value"] == last)
    assert [it["after"]["value"]["version"] for it in events(feed.name)] == list(range(12))


def test_gzip_lets_a_value_above_the_topics_limit_through(feed):
    options = feed.create(settings={**COMPACTED, "max.message.bytes": "20000"})
    load({"large": "x" * 30_000})
    with sink(*options, "--gzip"):
        assert [it["after"] for it in events(feed.name)] == [{"key": "large", "value_text": "x" * 30_000}]


@slow
def test_the_largest_values(feed):
    options, noise = [*feed.create(), "--shorten-values"], random.Random(1).randbytes
    values = [noise(600_000), noise(600_000), noise(1 << 20)]
    with sink(*options):
        for value in values:
            run(TOMBOLO, "put", "large", "-", data=value)
        run(TOMBOLO, "delete", "large")
        wait_until("the deletion", lambda: None in events(feed.name))
    *changes, _ = events(feed.name)
    whole = [{"key": "large", "value_base64": base64.b64encode(it).decode()} for it in values]
    # pytest would take minutes to show how these differ.
    known = [None, SHORT, *whole]
    rows = [[known.index(it[side]) for it in changes] for side in ("before", "after")]
    assert rows == [[0, 1, 3, 1], [2, 3, 1, 0]]
    assert status(feed.name)["shortened"] == 2

    configure(feed.name, "max.message.bytes", str(2 << 20))
    with sink(*options):
        run(TOMBOLO, "put", "large", "-", data=values[2])
        wait_until("the whole value", lambda: (events(feed.name)[-1] or {}).get("after") == whole[2])


@slow
def test_the_largest_siblings(feed):
    options = feed.create("siblings")
    run(TOMBOLO, "put", "large", "first")
    context = json.loads(run(TOMBOLO, "get", "large", "-o", "json"))["context"]
    # JSON needs six bytes for a control character.
    for value in (b"\1" * (1 << 20), random.Random(1).randbytes(1 << 20)):
        run(TOMBOLO, "put", "large", "-", f"--context-token={context}", data=value)
    with sink(*options, "--gzip", "--shorten-values"):
        assert [it["after"] for it in events(feed.name)] == [SHORT]
        assert int(re.search(r"with (\d+) bytes", LOG.read_text())[1]) > 8 << 20


def test_dead_letters(feed):
    options = [*feed.create(settings={**COMPACTED, "max.message.bytes": "20000"}), "--accept", "exposure"]
    load({"bad": "x" * 30_000, **dict.fromkeys(KEYS, "v")})
    fails('of {"key":"bad"}: it is too large', *options, "--log-keys")
    fails("the topic dead does not exist", *options, "--dead-letter-topic", "dead")
    create_topic("dead")
    with sink(*options, "--dead-letter-topic", "dead"):
        wait_until("the other keys", lambda: set(keys(feed.name)) == set(KEYS) and records("dead"))
    (letter,) = records("dead")
    event = json.loads(letter.value())
    assert event["after"] == {"key": "bad", "value_text": "x" * 30_000}
    assert [name for name, _ in letter.headers()] == ["id", "reason"]
    assert status(feed.name)["deadLetters"] == 1
    assert "stored as dead letters" in status(feed.name)["warnings"][0]
