"""Mirrors: against a cluster, and their copies against events that a cluster sends only after faults."""

import sys
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime, timedelta, timezone
from typing import Any

import pytest

import tombolo
from support import ENVIRONMENT, PATIENCE, ROOT, Demo, eventually, free_ports
from test_package import execute
from tombolo import Reset, SnapshotDone, SnapshotEntry
from tombolo._copy import Copy


def test_a_mirror_begins_with_the_present_values_and_follows(db: Any, key: str) -> None:
    db.put_many({f"{key}/a": "1", f"{key}/b": "[2]", f"{key}x": "outside"})
    with db.mirror(f"{key}/") as mirror, ThreadPoolExecutor() as threads:
        assert mirror.to_dict() == {f"{key}/a".encode(): b"1", f"{key}/b".encode(): b"[2]"}
        assert (mirror.get_json(f"{key}/b"), mirror.get_json(f"{key}/c", 3)) == ([2], 3)
        with pytest.raises(tombolo.InvalidArgumentError, match="prefix"):
            mirror.get("a")

        version = mirror.version
        assert not mirror.wait_changed(version, 0.01)
        waiting = threads.submit(mirror.wait_changed, version, PATIENCE)
        db.delete(f"{key}/a")
        assert waiting.result()
        assert mirror.get(f"{key}/a") is None

        waiting = threads.submit(mirror.wait_changed, mirror.version, PATIENCE)
        mirror.close()
        assert isinstance(waiting.exception(), tombolo.ClosedError)


def test_a_saved_mirror_works_without_a_node_and_catches_up_with_one(
    db: Any, connect: Any, mode: str, key: str
) -> None:
    db.put_many({f"{key}/gone": "1", f"{key}/".encode() + b"\xff": b"\xfe"})
    with db.mirror(key) as first:
        values = first.to_dict()
    db.delete(f"{key}/gone")

    offline = connect(mode, f"127.0.0.1:{free_ports(1)}")
    stale = offline.mirror(key, saved=first.save() + "\n")
    assert stale.to_dict() == values
    offline.close()
    with pytest.raises(tombolo.ClosedError):
        stale.wait_changed(stale.version, PATIENCE)

    with db.mirror(key, saved=stale.save()) as second:
        eventually(lambda: second.to_dict() == {f"{key}/".encode() + b"\xff": b"\xfe"})


def test_what_cannot_be_mirrored_is_refused(db: Any, key: str) -> None:
    with pytest.raises(tombolo.TypeMismatchError, match="lww"):
        db.namespace("siblings").mirror(key)
    with db.mirror(key) as mirror:
        saved = mirror.save()
    with pytest.raises(tombolo.InvalidArgumentError, match=key):
        db.mirror("other", saved=saved)
    for damaged in (saved[:-4], "", "{}"):
        with pytest.raises(tombolo.InvalidArgumentError, match="damaged"):
            db.mirror(key, saved=damaged)


def test_a_mirror_ends_with_its_namespace_and_resumes_in_a_new_one(db: Any, key: str) -> None:
    db.create_namespace(key).put("old", "1")
    with db.namespace(key).mirror() as first:
        db.delete_namespace(key)
        with pytest.raises(tombolo.NotFoundError):
            first.wait_changed(2**62, PATIENCE)
        with pytest.raises(tombolo.NotFoundError):
            first.get("old")
    db.create_namespace(key).put("new", "2")
    with db.namespace(key).mirror(saved=first.save()) as second:
        eventually(lambda: second.to_dict() == {b"new": b"2"})


FORKS = """
import os, signal, sys, tombolo
address, key = sys.argv[1:]
db = tombolo.Client(address, timeout=60)
db.put_many({key + "gone": "1", key: "old"})
with db.mirror(key) as mirror:
    if (child := os.fork()) == 0:
        signal.alarm(60)
        db.delete(key + "gone")
        db.put(key, "before the first read")
        assert mirror.to_dict() == {key.encode(): b"before the first read"}
        version = mirror.version
        db.put(key, "new")
        assert mirror.wait_changed(version) and mirror.get(key) == b"new"
        sys.exit()
    assert os.waitpid(child, 0)[1] == 0
    db.put(key, "after the child has closed its mirror")
    while (version := mirror.version) and mirror.get(key) != b"after the child has closed its mirror":
        assert mirror.wait_changed(version, 60)
"""


@pytest.mark.parametrize("start", ["", "from gevent import monkey; monkey.patch_all()"], ids=["threads", "gevent"])
def test_a_mirror_follows_on_both_sides_of_a_fork(demo: Demo, key: str, start: str) -> None:
    environment = {**ENVIRONMENT, "PYTHONPATH": str(ROOT / "clients" / "python" / "src")}
    result = execute(sys.executable, "-c", start + FORKS, demo.nodes["us-1"], key, env=environment)
    assert "Traceback" not in result.stderr


def entry(key: bytes, shard: int, expire_time: datetime | None = None) -> SnapshotEntry:
    version = tombolo.Version(b"v", tombolo.Dot(1, 1, 1), "us", datetime.now(timezone.utc), expire_time)
    return SnapshotEntry(key, (version,), None, shard, None)


def restarted(copy: Copy) -> Copy:
    loaded = Copy(copy.namespace, copy.prefix)
    loaded.load(copy.save())
    assert loaded.token == copy.token
    return loaded


@pytest.mark.parametrize("restart_at", range(8))
def test_only_deleted_keys_vanish_in_a_snapshot_wherever_it_is_saved(restart_at: int) -> None:
    copy = Copy("default", b"")
    copy.apply([entry(b"a", 0), entry(b"b", 0), entry(b"gone", 0), entry(b"other", 1), SnapshotDone(1, 0)], b"first")
    split: list[tombolo.Event] = [Reset(0, "unknown"), Reset(3, "unknown"), Reset(4, "unknown")]
    split += [entry(b"a", 3), SnapshotDone(3, 2), entry(b"b", 4), SnapshotDone(4, 1), SnapshotDone(0, 0)]
    for number, event in enumerate(split):
        copy = restarted(copy) if number == restart_at else copy
        version = copy.version
        assert list(copy.to_dict()) == [b"a", b"b", b"gone", b"other"]
        copy.apply([event], b"%d" % number)
        assert (copy.version > version) == (event is split[-1])
    assert list(copy.to_dict()) == [b"a", b"b", b"other"]


def test_an_expired_value_is_absent_and_counts_as_a_change(monkeypatch: pytest.MonkeyPatch) -> None:
    copy, deadline = Copy("default", b""), datetime.now(timezone.utc) + timedelta(days=1)
    copy.apply([entry(b"a", 0, deadline), SnapshotDone(0, 0)], b"first")
    copy = restarted(copy)
    copy.notice_expiry()
    assert (copy.get(b"a"), copy.version) == (b"v", 0)
    monkeypatch.setattr(time, "time", deadline.timestamp)
    copy.notice_expiry()
    assert (copy.get(b"a"), copy.to_dict(), copy.version) == (None, {}, 1)
