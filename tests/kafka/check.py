"""Checks the delivery to Kafka."""

import base64
import json
import os
import random
import re
from typing import Any
from unittest import mock

from front import Front
from harness import (
    BROKERS,
    IDENTITY,
    LOG,
    PASSWORD,
    ROOT,
    SINGLE_BROKER,
    TLS_OPTIONS,
    TOMBOLO,
    USER,
    WORK,
    create_topics,
    fails,
    load,
    records,
    run,
    run_checks,
    server_tls,
    sink,
    slow,
    start,
    status,
    wait_for_log,
    wait_until,
)

KEYS = [f"key-{'x' * (number % 7)}{number}" for number in range(40)]
# Where release 0.3 puts these keys.
PARTITIONS = "1033132121312000031223011230101133011002"


def through(front: Front, topic: str, prefix: str = "key-") -> list[str]:
    """Creates a topic. Returns the name and options of a sink for it."""
    create_topics(SINGLE_BROKER, topic)
    return [topic, "--kafka", front.address, "--topic", topic, "--prefix", prefix]


def keys_in(topic: str) -> list[str]:
    return sorted(json.loads(it["key"])["key"] for it in records(SINGLE_BROKER, topic))


def events_in(topic: str) -> list[Any]:
    return [it["payload"] and json.loads(it["payload"]) for it in records(SINGLE_BROKER, topic)]


def check_records():
    options = ["--kafka", BROKERS, "--topic", "changes", "--gzip"]
    fails("the topic changes does not exist", "records", *options)
    create_topics(BROKERS, "changes")
    with sink("records", *options):
        run(TOMBOLO, "put", "cart", '{"lemons": 3}')
        run(TOMBOLO, "put", "cart", "empty")
        run(TOMBOLO, "delete", "cart")
        wait_until("the tombstone", lambda: any(it["payload"] is None for it in records(BROKERS, "changes")))
    found = records(BROKERS, "changes")
    *changes, tombstone = (it for it in found if json.loads(it["key"]) == {"key": "cart"})
    events = [json.loads(it["payload"]) for it in changes]
    assert [(it["op"], it["after"]) for it in events] == [
        ("c", {"key": "cart", "value": {"lemons": 3}}),
        ("u", {"key": "cart", "value_text": "empty"}),
        ("d", None),
    ], events
    assert tombstone["payload"] is None, tombstone
    assert tombstone["headers"] == ["id", events[2]["id"]], tombstone
    assert len(found) == len(KEYS) + 4, found
    notices = [json.loads(it["payload"])["type"] for it in records(BROKERS, "changes.notices")]
    assert notices == ["snapshot_started", "snapshot_completed", "snapshot_completed"], notices

    partitions = {json.loads(it["key"])["key"]: str(it["partition"]) for it in found}
    assert "".join(partitions[it] for it in KEYS) == PARTITIONS, "".join(partitions[it] for it in KEYS)


def check_tls_sasl_and_lost_replies() -> None:
    front, password = Front(SINGLE_BROKER, server_tls()), WORK / "password"
    for mechanism in ("plain", "scram-sha-256", "scram-sha-512"):
        options = [*through(front, mechanism), *TLS_OPTIONS, "--sasl", mechanism]
        options += ["--sasl-user", USER, "--sasl-password-file", password]
        password.write_text("wrong")
        fails("the login has failed", *options)
        password.write_text(PASSWORD + "\n")
        front.lost_replies, front.broken_logins = 2, 1
        with sink(*options):
            assert front.lost_replies == front.broken_logins == 0
        assert keys_in(mechanism) == sorted(KEYS)


@slow
def check_the_brokers_certificate() -> None:
    front = Front(SINGLE_BROKER, server_tls())
    options = [*through(front, "trust"), *IDENTITY]
    with start(*options, "--receiver-ca", WORK / "stranger.crt"):
        wait_for_log("certificate verify failed")
    with start("name", "--kafka", front.address.replace("127.0.0.1", "localhost"), "--topic", "trust", *TLS_OPTIONS):
        wait_for_log("certificate verify failed")
    with mock.patch.dict(os.environ, SSL_CERT_FILE=str(ROOT)), sink(*options, "--kafka-tls"):
        assert keys_in("trust") == sorted(KEYS)


@slow
def check_throttling_with_and_without_idempotence() -> None:
    for idempotence in ("granted", "denied", "absent"):
        front = Front(SINGLE_BROKER)
        front.throttle_ms, front.idempotence = 200, idempotence
        with sink(*through(front, idempotence), "--gzip"):
            wait_until("one connection", lambda front=front: len(front.connections) == 1)
        assert keys_in(idempotence) == sorted(KEYS)
        assert 1 in front.codecs, "no batch has gzip"
        assert ("idempotent" in LOG.read_text()) == (idempotence != "granted"), LOG.read_text()


@slow
def check_the_largest_values() -> None:
    run(TOMBOLO, "ctl", "namespace", "create", "large", "--rule", "siblings")
    front, noise = Front(SINGLE_BROKER), random.Random(1).randbytes
    values = [noise(600_000), noise(600_000), noise(1 << 20)]
    with sink(*through(front, "large", "large")):
        for value in values:
            run(TOMBOLO, "put", "large", "-", data=value)
        run(TOMBOLO, "delete", "large")
        wait_until("the deletion", lambda: None in events_in("large"))
    *events, tombstone = events_in("large")
    whole = [{"key": "large", "value_base64": base64.b64encode(it).decode()} for it in values]
    placeholder = base64.b64encode(b"__debezium_unavailable_value").decode()
    short = {"key": "large", "value_base64": placeholder, "omitted": True}
    outline = [(it["id"], str(it["before"])[:80], str(it["after"])[:80]) for it in events]
    assert [it["before"] for it in events] == [None, short, whole[1], short], f"{outline}\n{LOG.read_text()}"
    assert [it["after"] for it in events] == [whole[0], whole[1], short, None]
    assert tombstone is None
    assert status("large")["shortened"] == 2

    run(TOMBOLO, "put", "-n", "large", "large", "first")
    context = json.loads(run(TOMBOLO, "get", "-n", "large", "large", "-o", "json"))["context"]
    # JSON needs six bytes for a control character.
    for value in (b"\1" * (1 << 20), values[2]):
        run(TOMBOLO, "put", "-n", "large", "large", "-", f"--context-token={context}", data=value)
    with sink(*through(front, "siblings", "large"), "-n", "large", "--gzip"):
        assert [it["after"] for it in events_in("siblings")] == [short]
        assert int(re.search(r"with (\d+) bytes", LOG.read_text())[1]) > 8 << 20

    front.bytes_max = 2 << 20
    run(TOMBOLO, "put", "large", "-", data=values[2])
    with sink(*through(front, "raised", "large")):
        assert [it["after"] for it in events_in("raised")] == [whole[2]]


@slow
def check_dead_letters() -> None:
    front, good = Front(SINGLE_BROKER), [f"order-{number}" for number in range(8)]
    load({"order-bad": "poison", **dict.fromkeys(good, "v")})
    fails('of {"key":"order-bad"}: InvalidRecord', *through(front, "stopped", "order"))
    options = [*through(front, "orders", "order"), "--dead-letter-topic", "dead"]
    fails("the topic dead does not exist", *options)
    create_topics(SINGLE_BROKER, "dead")
    with sink(*options):
        assert keys_in("orders") == good
    (letter,) = records(SINGLE_BROKER, "dead")
    event = json.loads(letter["payload"])
    assert event["after"] == {"key": "order-bad", "value_text": "poison"}
    assert letter["headers"][:3] == ["id", event["id"], "reason"], letter
    assert status("orders")["deadLetters"] == 1


def check_that_a_lost_lease_discards_queued_records() -> None:
    front = Front(SINGLE_BROKER)
    with sink(*through(front, "lease", "lease")):
        front.lacks_replicas = True
        run(TOMBOLO, "put", "lease", "late")
        wait_until("retries", lambda: front.errors > 1)
        position = json.loads(run(TOMBOLO, "get", "-n", "sinks", "lease", "-o", "raw"))
        position["owner"] = {"id": "other", "process": "another process", "lease_ms": 3_600_000}
        run(TOMBOLO, "put", "-n", "sinks", "lease", json.dumps(position))
        wait_for_log("waiting: another process")
        wait_until("the producer ends", lambda: not front.connections)
        front.lacks_replicas = False
    assert keys_in("lease") == []


load(dict.fromkeys(KEYS, "v"))
run_checks(globals())
