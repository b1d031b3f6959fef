"""Writes that depend on an earlier read."""

import pytest

import tombolo


@pytest.mark.parametrize("rule", ["lww", "siblings", "json"])
def test_if_unchanged(db, key, rule):
    keys = db.create_namespace(f"unchanged-{rule}", rule, exist_ok=True)
    first = keys.put_json(key, {"n": 1}, if_unchanged=keys.read(key).context)
    second = keys.put_json(key, {"n": 2}, if_unchanged=first.context)
    with pytest.raises(tombolo.ConflictMovedError):
        keys.put_json(key, {"n": 3}, if_unchanged=first.context)
    with pytest.raises(tombolo.ConflictMovedError):
        keys.delete(key, if_unchanged=first.context)
    with pytest.raises(tombolo.InvalidArgumentError):
        keys.delete(key, if_unchanged=b"")
    if rule == "json":
        with pytest.raises(tombolo.ConflictMovedError):
            keys.patch(key, {"other": 1}, if_unchanged=first.context)
    assert keys.get_json(key) == {"n": 2}
    keys.delete(key, if_unchanged=second.context)
    assert keys.get(key) is None


def test_a_deletion_with_a_context_spares_a_later_value(db, key):
    old = db.put(key, "old")
    db.put(key, "new")
    assert db.delete(key, context=old.context).conflict
    assert db.get(key) == b"new"


def test_a_patch_takes_a_time_to_live_with_or_without_a_condition(db, key):
    keys = db.create_namespace("unchanged-json", "json", exist_ok=True)
    first = keys.patch(key, {"n": 1}, ttl=3600)
    deadline = keys.read(key).versions[0].expire_time
    keys.patch(key, {"n": 2}, ttl=7200, if_unchanged=first.context)
    assert deadline < keys.read(key).versions[0].expire_time
