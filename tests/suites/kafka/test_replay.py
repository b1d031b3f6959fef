"""A consumer that replays a topic ends with the namespace's contents, or the sink stops and says why it cannot."""

import json
import shutil

import pytest
from confluent_kafka import TopicPartition, admin

from brokers import (
    COMPACTED,
    PLAIN,
    SECOND,
    ask,
    configure,
    create_topic,
    events,
    partitions,
    records,
    replay,
    second_broker,
)
from harness import (
    ACCEPT_LOSS,
    LOG,
    TOMBOLO,
    WORK,
    fails,
    load,
    process,
    run,
    sink,
    slow,
    start,
    status,
    wait_for_log,
    wait_until,
)

VALUES = {f"key-{number}": "v" for number in range(20)}


def warnings(feed):
    return "\n".join(status(feed.name)["warnings"])


def wait_for_warning(feed, text):
    wait_until(text, lambda: text in warnings(feed))
    assert text in LOG.read_text()


def recreate(topic, count):
    ask("delete_topics", topic)
    wait_until("the deletion", lambda: not partitions(topic))
    create_topic(topic, count)


@pytest.mark.parametrize("moment", ["stopped", pytest.param("idle", marks=slow), "busy"])
def test_a_topic_that_is_created_again_gets_a_snapshot(feed, moment):
    options, expected = feed.create(), dict(VALUES)
    load(VALUES)
    with sink(*options, *ACCEPT_LOSS):
        if moment != "stopped":
            recreate(feed.name, 4)
            if moment == "busy":
                expected["late"] = "v"
                load(expected)
            wait_for_log("the snapshot is delivered", 2)
    if moment == "stopped":
        recreate(feed.name, 2)
        fails("add --accept loss", *options, code=4)
        assert records(feed.name) == []
        with sink(*options, *ACCEPT_LOSS):
            wait_for_log("the snapshot is delivered")
    assert "was created again" in LOG.read_text()
    assert replay(feed.name) == expected
    assert moment == "busy" or warnings(feed) == ""


def edit_position(feed, change):
    stored = json.loads(run(TOMBOLO, "get", "-n", "sinks", feed.name, "-o", "raw"))
    change(stored["position"])
    run(TOMBOLO, "put", "-n", "sinks", feed.name, json.dumps(stored))


def test_a_partition_that_loses_records_moves_no_key(feed):
    options = feed.create(count=2)
    load(VALUES)
    with sink(*options):
        ask("create_partitions", admin.NewPartitions(feed.name, 7))
        wait_until("the partitions", lambda: len(partitions(feed.name)) == 7)
    edit_position(feed, lambda it: it["topic"].update(ends=[1000, 1000]))
    with sink(*options, *ACCEPT_LOSS):
        wait_for_log("the snapshot is delivered")
        wait_for_warning(feed, "records from before the snapshot")
    assert [it.partition() < 2 for it in records(feed.name)] == [True] * 2 * len(VALUES)


def test_a_position_of_an_earlier_release_and_a_crash_are_no_flaws(feed):
    options = feed.create()
    load(VALUES)
    with sink(*options):
        pass
    edit_position(feed, lambda it: it.pop("topic"))
    for value in "abc":
        with start(*options):
            load(dict.fromkeys(VALUES, value))
            wait_until("a change", lambda value=value: value in replay(feed.name).values())
    with sink(*options):
        load(dict.fromkeys(VALUES, "last"))
        wait_until("all changes", lambda: replay(feed.name) == dict.fromkeys(VALUES, "last"))
    assert warnings(feed) == ""
    assert [it["type"] for it in events(f"{feed.name}.notices")].count("snapshot_started") == 1
    edit_position(feed, lambda it: it.pop("topic"))
    fails("only some of its records have schemas", *options, "--schemas", code=4)


def test_deleted_records_and_shortened_changes_need_options(feed):
    options = feed.create(count=1, settings={"retention.ms": "-1", "max.message.bytes": "20000"})
    load({"large": "x" * 30_000, **VALUES})
    fails("it is too large", *options)
    with sink(*options, "--shorten-values"):
        wait_for_warning(feed, "sent without their values")
    ask("delete_records", TopicPartition(feed.name, 0, 1))
    fails("has deleted the oldest records", *options)
    with sink(*options, "--partial-topic"):
        wait_for_warning(feed, "has deleted the oldest records")
    # The stored warnings do not wait for Kafka.
    with start(*feed.to("--kafka", SECOND)):
        wait_for_log("sent without their values")


@slow
def test_a_new_snapshot_of_a_shard_needs_consent(feed):
    options = feed.create()
    load(VALUES)
    with sink(*options):
        pass
    token = json.loads(run(TOMBOLO, "get", "-n", "sinks", feed.name, "-o", "raw"))["position"]["token"]
    # More than the change log keeps.
    for _ in range(15):
        run(TOMBOLO, "put", "filler", "-", data=b"x" * 800_000)

    def is_trimmed():
        log = WORK / "watch.log"
        with process(log, TOMBOLO, "watch", "--from-token", token, "-o", "jsonl"):
            wait_until("an event", log.read_text, log)
        assert "shard" in log.read_text(), log.read_text()
        return "HISTORY_GONE" in log.read_text()

    wait_until("a trimmed log", is_trimmed)
    fails("add --accept loss", *options, code=4)
    with sink(*options, *ACCEPT_LOSS):
        wait_for_warning(feed, "a new snapshot may have missed deletions")


def test_another_topic_and_an_old_topic_need_consent(feed):
    options = feed.create()
    load(VALUES)
    with sink(*options):
        pass
    create_topic("other")
    other = [feed.name, "--kafka", PLAIN, "--topic", "other", "--notice-topic", f"{feed.name}.notices"]
    fails("the topic other lacks the keys", *other, code=4)
    with sink(*other, *ACCEPT_LOSS):
        wait_for_log("the snapshot is delivered")
    assert replay("other") == VALUES
    assert warnings(feed) == ""
    run(TOMBOLO, "sink", "delete", feed.name, *ACCEPT_LOSS)
    fails("records from before the snapshot", *options, code=4)
    with sink(*options, *ACCEPT_LOSS):
        wait_for_warning(feed, "records from before the snapshot")
    with sink(*options, "--schemas", *ACCEPT_LOSS):
        wait_for_warning(feed, "only some of its records have schemas")
    assert "records from before the snapshot" in warnings(feed)


def test_added_partitions_move_no_key_unless_asked(feed):
    options = feed.create(count=2)
    load(VALUES)
    with sink(*options):
        ask("create_partitions", admin.NewPartitions(feed.name, 7))
        wait_until("the partitions", lambda: len(partitions(feed.name)) == 7)
    with sink(*options):
        run(TOMBOLO, "delete", "--prefix", "key-")
        wait_until("the deletions", lambda: len(records(feed.name)) == 3 * len(VALUES))
        assert replay(feed.name) == {}
        wait_for_warning(feed, "uses only the first 2")
    with sink(*options, "--use-added-partitions"):
        load(VALUES)
        wait_until("the keys", lambda: len(records(feed.name)) == 4 * len(VALUES))
        wait_for_warning(feed, "keys have moved")
    assert max(it.partition() for it in records(feed.name)) > 1


def test_retention_and_compaction_need_an_option(feed):
    options = feed.create("set", settings={})
    run(TOMBOLO, "mutate", "small", "insert=a")
    fails("retention.ms deletes", *options)
    with sink(*options, "--partial-topic"):
        wait_for_warning(feed, "retention.ms deletes")
    configure(feed.name, "cleanup.policy", "compact")
    for first in range(0, 300, 50):
        run(TOMBOLO, "mutate", "large", *(f"insert={it}" for it in range(first, first + 50)))
    fails("compaction keeps only one element", *options)
    configure(f"{feed.name}.notices", "cleanup.policy", "compact")
    fails("compaction drops notices", *options)


@slow
@pytest.mark.parametrize(
    "settings",
    [
        {"compression.type": "zstd"},
        {"compression.type": "lz4", "message.timestamp.type": "LogAppendTime"},
        {"max.message.bytes": "5000"},
        {"segment.bytes": "1048576", "max.message.bytes": "10000000"},
        {"flush.messages": "1", "delete.retention.ms": "0"},
    ],
    ids=lambda it: next(iter(it.values())),
)
def test_a_compacted_topic_is_exact_with(feed, settings):
    eager = {"segment.ms": "200", "min.cleanable.dirty.ratio": "0.001"}
    options, written = feed.create(count=1, settings={**COMPACTED, **eager, **settings}), 0

    def is_compacted():
        nonlocal written
        load(dict.fromkeys(VALUES, str(written)))
        written += len(VALUES)
        wait_until("the changes", lambda: replay(feed.name) == dict.fromkeys(VALUES, str(written - len(VALUES))))
        return len(records(feed.name)) < written

    load({"gone": "v"})
    with sink(*options):
        run(TOMBOLO, "delete", "gone")
        wait_until("a compaction", is_compacted)
    assert warnings(feed) == ""
    assert "snapshot" not in LOG.read_text().split("the snapshot is delivered")[1].replace("in a snapshot", "")


@slow
def test_a_broker_that_stops_and_loses_its_disk(feed):
    with second_broker() as second:
        options = feed.create(count=1, replicas=[2])
        create_topic("mirrored", 1, {**COMPACTED, "min.insync.replicas": "2"}, [1, 2])
        load(VALUES)
        with sink(*options):
            second.terminate()
            second.wait()
    mirrored = ["mirrored", "--kafka", PLAIN, "--topic", "mirrored", "--notice-topic", f"{feed.name}.notices"]
    with start(*mirrored):
        wait_for_log("partition 0 of the topic mirrored: Not enough in-sync replicas")
        wait_until("the status", lambda: "min.insync.replicas" in (status("mirrored")["error"] or ""))
        with second_broker() as second:
            wait_for_log("the snapshot is delivered")
            second.terminate()
            second.wait()
    with sink(*options, *ACCEPT_LOSS):
        load({"late": "v"})
        wait_for_log(f"partition 0 of the topic {feed.name} has no leader")
        shutil.rmtree(WORK / "second/data" / f"{feed.name}-0")
        with second_broker():
            wait_for_log("has lost records")
            wait_for_log("the snapshot is delivered")
            assert replay(feed.name) == {**VALUES, "late": "v"}
