"""A sink names the cause of a failure, and continues when it is gone."""

import json

import pytest
from confluent_kafka import admin

from brokers import (
    FRONT,
    JARS,
    JAVA,
    MECHANISMS,
    PLAIN,
    TLS,
    TLS_LOGIN,
    ask,
    configure,
    keys,
    login,
    set_password,
    settle,
)
from harness import (
    AUTHORITY,
    IDENTITY,
    LOG,
    PASSWORD,
    ROOT,
    TLS_OPTIONS,
    TOMBOLO,
    USER,
    WORK,
    fails,
    load,
    plain_identity,
    run,
    sink,
    slow,
    start,
    status,
    wait_for_log,
    wait_until,
)

KEYS = sorted(f"key-{number}" for number in range(40))


@pytest.mark.parametrize("mechanism", [it.lower() for it in MECHANISMS])
def test_tls_and_a_login_with(feed, mechanism):
    feed.create()
    load({"key": "v"})
    fails("the login has failed", *feed.to(*login(TLS_LOGIN, mechanism, password="wrong"), *TLS_OPTIONS))
    with sink(*feed.to(*login(TLS_LOGIN, mechanism), *TLS_OPTIONS)):
        assert keys(feed.name) == ["key"]


def test_a_wrong_way_to_connect_gets_advice(feed):
    feed.create()
    fails("the topic absent does not exist", feed.name, "--kafka", PLAIN, "--topic", "absent")
    fails("omit --sasl", *feed.to(*login(PLAIN)))
    for advice, options in [
        ("add --kafka-tls", [TLS]),
        ("add --sasl", [TLS_LOGIN, *TLS_OPTIONS]),
        ("check that this port has TLS", [PLAIN, *TLS_OPTIONS]),
        ("expects a --receiver-cert", [TLS, "--receiver-ca", AUTHORITY]),
        ("authority of --receiver-ca", [TLS, *IDENTITY, "--receiver-ca", WORK / "stranger.crt"]),
        ("valid for this host", [TLS.replace("127.0.0.1", "localhost"), *TLS_OPTIONS]),
    ]:
        with start(*feed.to("--kafka", *options)):
            wait_for_log(advice)


def test_a_connection_that_closes_during_a_question_gets_advice(feed, front):
    feed.create()
    # The library's own question makes the broker close the connection. By then, that of the sink is sent, too.
    front.metadata_delay = 0.02
    with start(*feed.to("--kafka", FRONT)):
        # One attempt could have it by luck.
        wait_for_log("add --sasl; next attempt", count=6)


def test_the_systems_authorities(feed, monkeypatch):
    feed.create()
    load({"key": "v"})
    monkeypatch.setenv("SSL_CERT_FILE", str(ROOT))
    with sink(*feed.to("--kafka", TLS, "--kafka-tls", *IDENTITY)):
        assert keys(feed.name) == ["key"]


def test_an_expired_certificate_is_named_and_its_successor_used(feed):
    feed.create()
    load({"key": "v"})
    with start(*feed.to("--kafka", TLS, *plain_identity(days=-1))):
        wait_for_log("the certificate of --receiver-cert expired at")
        plain_identity(days=1)
        wait_for_log("the snapshot is delivered")
    assert keys(feed.name) == ["key"]


def test_lost_replies_repeat_no_record(feed, front):
    feed.create()
    front.broken_logins = 1
    with sink(*feed.to(*login(FRONT))):
        front.lost_replies = 2
        load(dict.fromkeys(KEYS, "v"))
        wait_until("all keys", lambda: status(feed.name)["delivered"] > len(KEYS) + 2)
        assert front.lost_replies == front.broken_logins == 0
        wait_until("one connection", lambda: len(front.connections) == 1)
    assert keys(feed.name) == KEYS


def test_a_lost_lease_discards_queued_records(feed, front):
    feed.create()
    with sink(*feed.to(*login(FRONT))):
        front.lost_requests = 1000
        load({"late": "v"})
        wait_until("retries", lambda: front.lost_requests < 999)
        position = json.loads(run(TOMBOLO, "get", "-n", "sinks", feed.name, "-o", "raw"))
        position["owner"] = {"id": "other", "process": "another process", "lease_ms": 3_600_000}
        run(TOMBOLO, "put", "-n", "sinks", feed.name, json.dumps(position))
        wait_for_log("waiting: another process")
        wait_until("the producer ends", lambda: not front.connections)
        front.lost_requests = 0
    assert keys(feed.name) == []


def grant(topic, operation, kind=admin.AclBinding):
    pattern, allow = admin.ResourcePatternType.LITERAL, admin.AclPermissionType.ALLOW
    return kind(admin.ResourceType.TOPIC, topic, pattern, f"User:{USER}", "*", operation, allow)


def test_a_grant_that_is_withdrawn_for_a_while(feed):
    feed.create()
    load({"early": "v"})
    options, write = feed.to(*login(TLS_LOGIN), *TLS_OPTIONS), admin.AclOperation.WRITE
    ask("create_acls", grant(feed.name, admin.AclOperation.DESCRIBE))
    settle()
    fails("this user may not write to the topic", *options)
    ask("create_acls", grant(feed.name, write))
    settle()
    with sink(*options):
        wait_for_log("allow this user DescribeConfigs")
        wait_for_log("the snapshot is delivered")
        ask("delete_acls", grant(feed.name, write, admin.AclBindingFilter))
        settle()
        load({"late": "v"})
        wait_for_log("this user may not write to the topic")
        ask("create_acls", grant(feed.name, write))
        wait_for_log("delivery works again")
        wait_until("the key", lambda: keys(feed.name) == ["early", "late"])


@slow
def test_a_password_that_changes(feed, front):
    feed.create()
    set_password("rotating", PASSWORD)
    with sink(*feed.to(*login(FRONT, "scram-sha-256", "rotating"))):
        set_password("rotating", "another")
        front.lost_requests = 1
        load({"late": "v"})
        wait_for_log("the login has failed")
        login(FRONT, password="another")
        wait_until("the key", lambda: keys(feed.name) == ["late"])


@slow
def test_a_limit_on_timestamps(feed):
    options = feed.create()
    with sink(*options):
        configure(feed.name, "message.timestamp.before.max.ms", "0")
        load({"late": "v"})
        wait_for_log("message.timestamp.before.max.ms")
        configure(feed.name, "message.timestamp.before.max.ms", "3600000")
        wait_until("the key", lambda: keys(feed.name) == ["late"])


@slow
def test_a_quota_repeats_no_record(feed):
    feed.create()
    set_password("throttled", PASSWORD)
    quota = ["--alter", "--user", "throttled", "--add-config", "producer_byte_rate=20000"]
    run(*JAVA, "-cp", JARS, "org.apache.kafka.tools.ConfigCommand", "--bootstrap-server", PLAIN, *quota)
    load(dict.fromkeys(KEYS, "x" * 10_000))
    with sink(*feed.to(*login(TLS_LOGIN, "scram-sha-256", "throttled"), *TLS_OPTIONS)):
        assert keys(feed.name) == KEYS
    assert "failed" not in LOG.read_text()
