"""What needs no server: agreement with the Rust code and the protos, and checks of arguments."""

import re

import pytest

import generate
import tombolo
from support import ROOT
from tombolo import _methods
from tombolo._config import is_loopback
from tombolo._topology import Topology, hash_tag, shard_of


def test_generated_files_are_current():
    assert not list(generate.changes()), "run scripts/lib/test-python --generate"


def test_a_refresh_that_ends_after_a_later_one_does_not_count():
    topology = Topology(["node:1"], None)
    topology.refreshed("node:1", 2, has_answered=True)
    topology.refreshed("node:1", 1, has_answered=False)
    assert topology.is_usable("node:1")
    topology.refreshed("node:1", 3, has_answered=False)
    assert not topology.is_usable("node:1")
    topology.call_succeeded("node:1")
    topology.refreshed("node:1", 3, has_answered=False)
    assert topology.is_usable("node:1")


def test_the_hash_matches_the_vectors_of_the_server():
    source = (ROOT / "src/core/key_hash.rs").read_text()
    vectors = re.findall(r"\[(\d+), (\d+), (\d+), (\d+)\]", re.search(r"const VECTORS.*", source)[0])
    keys = re.findall(r'shards\("(.*)"\), VECTORS\[(\d)\]', source)
    tags = re.findall(r'^ +\("(.*)", "(.*)"\),$', source, re.MULTILINE)
    assert len(keys) >= 4
    assert len(tags) >= 6
    for key, row in keys:
        assert [shard_of(key.encode(), count) for count in (1, 4, 16, 1024)] == list(map(int, vectors[int(row)]))
    for key, tag in tags:
        assert hash_tag(key.encode()) == tag.encode()


def test_every_method_exists():
    for method in vars(_methods).values():
        if isinstance(method, _methods.Method) and method is not _methods.PING:
            service, name = method.path.removeprefix("/tombolo.v1.").split("/")
            found = method.reply.DESCRIPTOR.file.services_by_name[service].methods_by_name[name]
            assert found.output_type is method.reply.DESCRIPTOR


def test_only_loopback_addresses_are_private():
    assert all(map(is_loopback, ["localhost:1", "127.0.0.2:1", "[::1]:1"]))
    assert not any(map(is_loopback, ["10.0.0.1:1", "localhost.example:1", "127.0.0.1.example:1", "[::2]:1"]))


def test_a_token_needs_tls_beyond_loopback(monkeypatch):
    monkeypatch.setattr("tombolo._config.is_loopback", lambda _: False)
    with pytest.raises(tombolo.InvalidArgumentError, match="use TLS"):
        tombolo.Client("127.0.0.1:1", token="tbl1_secret")


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"endpoints": None}, "either"),
        ({"regions": {"us": "127.0.0.1:1"}}, "either"),
        ({"endpoints": None, "regions": {}}, "at least one"),
        ({"endpoints": []}, "empty"),
        ({"endpoints": "localhost"}, "HOST:PORT"),
        ({"endpoints": "localhost:70000"}, "HOST:PORT"),
        ({"endpoints": "https://localhost:1"}, "needs TLS"),
        ({"timeout": 0}, "more than zero"),
        ({"timeout": float("nan")}, "zero or more"),
        ({"token": "app.token"}, "not one token"),
        ({"token": "tbl1_secret\ntbl1_secret"}, "not one token"),
        ({"token_file": "tbl1_secret"}, "not its content"),
        ({"tls": tombolo.TLS("missing.crt")}, "cannot read"),
        ({"tls": tombolo.TLS(ROOT / "LICENSE")}, "PEM"),
        ({"tls": tombolo.TLS("ca.crt", cert="user.crt")}, "both"),
    ],
)
def test_invalid_settings(options, message):
    with pytest.raises(tombolo.InvalidArgumentError, match=message) as raised:
        tombolo.Client(**{"endpoints": "127.0.0.1:1", **options})
    assert "secret" not in str(raised.value)


@pytest.mark.parametrize(
    ("call", "kind"),
    [
        (lambda db: db.put("k", 5), TypeError),
        (lambda db: db.get(None), TypeError),
        (lambda db: db.put("k", "v", ex=5), TypeError),
        (lambda db: db.get_many("key"), TypeError),
        (lambda db: db.hget("k", b"field"), TypeError),
        (lambda db: db.incr("k", 1.5), TypeError),
        (lambda db: db.incr("k", 1 << 63), ValueError),
        (lambda db: db.put("k", "v", ttl=-1), ValueError),
        (lambda db: db.get("k", consistency="strong"), ValueError),
        (lambda db: db.scan(limit=-1), ValueError),
        (lambda db: db.commit(tombolo.Batch()), ValueError),
        (lambda db: db.hset("k", "field"), ValueError),
        (lambda db: db.hdel("k", []), ValueError),
        (lambda db: db.lock("k", ttl=0.5), ValueError),
        (lambda db: db.watch(origin="eu"), ValueError),
        (lambda db: db.in_region("eu"), ValueError),
        (lambda db: db.await_replication(), ValueError),
        (lambda db: db.create_namespace("n", "list"), ValueError),
        (lambda db: db.create_namespace("n", elsewhere="refuse"), ValueError),
        (lambda db: db.create_namespace("n", ttl=1), TypeError),
        (lambda db: db.patch("k", '{"age": 36}'), TypeError),
        (lambda db: db.patch("k", None), TypeError),
        (lambda db: db.commit(tombolo.Batch().patch("k", [{"op": "remove", "path": "/age"}])), TypeError),
        (lambda db: db.policy.update(dry_run=True), ValueError),
        (lambda db: db.policy.update(priority="urgent"), ValueError),
        (lambda db: db.policy.update(quota_keys=-1), ValueError),
        (lambda db: db.policy.update(merge=5), TypeError),
        (lambda db: db.policy.attachment(None), TypeError),
    ],
)
def test_invalid_arguments_are_refused_before_anything_is_sent(call, kind):
    db = tombolo.Client("127.0.0.1:1")
    db.close()
    with pytest.raises(kind):
        call(db)


def test_a_session_that_misses_a_reply_refuses_reads():
    def token(namespace, seq, cluster=b"aaaa"):
        return b"\x22" + cluster + bytes([1, namespace, 0, 1, 1, 1, seq]) + bytes(8)

    session = tombolo.Session(token(1, 1))
    for invalid in (b"junk", token(1, 2)[:-1], token(1, 2, b"bbbb"), b"\x23\xff"):
        with pytest.raises(tombolo.InvalidArgumentError):
            session.merge(invalid)
    session._observe(b"", token(1, 2))
    assert session._read_token() == token(1, 2)
    session._observe(b"", token(1, 3, b"bbbb"))
    with pytest.raises(tombolo.InvalidArgumentError, match="could miss"):
        session._read_token()
