"""What a web application hands from one request to the next: page tokens, idempotency keys and sessions."""

import re
from typing import Any

import pytest

import tombolo
from tombolo import _encode as encode


def pages(db: Any, prefix: str, **options: Any) -> list[list[tuple[str, bool]]]:
    """The keys without the prefix, and whether each is a common prefix."""
    found, after = [], None
    for _ in range(10):
        entries, after = db.page(prefix, after=after, limit=2, **options)
        found.append([(entry.key.decode().removeprefix(prefix), entry.is_prefix) for entry in entries])
        if after is None:
            return found
        assert re.fullmatch(r"[\w-]+", after)
    pytest.fail("the pages do not end")


def test_pages_continue_in_both_directions(db: Any, key: str) -> None:
    assert db.page(key) == ([], None)
    db.put_many({key + name: "" for name in "abc"})
    assert pages(db, key) == [[("a", False), ("b", False)], [("c", False)]]
    assert pages(db, key, reverse=True) == [[("c", False), ("b", False)], [("a", False)]]

    with pytest.raises(tombolo.InvalidArgumentError, match="PAGE_TOKEN_MISMATCH"):
        db.page("other", after=db.page(key, limit=1).next)
    for after in ("a", "ä?", "abcd"):
        with pytest.raises(tombolo.InvalidArgumentError, match="PAGE_TOKEN_INVALID"):
            db.page(key, after=after)
    with pytest.raises(tombolo.InvalidArgumentError, match="limit"):
        db.page(key, limit=0)


def test_a_delimiter_lists_one_level(db: Any, key: str) -> None:
    db.put_many({f"{key}/{name}": "v" for name in ("a", "b/1", "b/2/x", "c/")})
    assert [bool(entry) for entry in db.scan(f"{key}/", delimiter="/")] == [True] * 3
    assert pages(db, f"{key}/", delimiter="/") == [[("a", False), ("b/", True)], [("c/", True)]]
    assert pages(db, f"{key}/", delimiter="/", reverse=True) == [[("c/", True), ("b/", True)], [("a", False)]]


def test_all_clients_derive_the_same_request_id() -> None:
    assert encode.request_id("default", b"k", "order 7") == (10473278047964947015, 8684927204806806186)


def test_writes_with_one_idempotency_key_apply_once_for_each_key(db: Any, key: str) -> None:
    counters, once = db.namespace("counter"), {"idempotency_key": "order 7"}
    assert [counters.incr(key + name, **once) for name in "aab"] == [1, 1, 1]
    assert counters.incr(key + "a", idempotency_key="order 8") == 2
    assert [db.put_if_absent(key, "v", **once) for _ in range(2)] == [True, True]

    with pytest.raises(tombolo.InvalidArgumentError, match="REQUEST_ID_INVALID"):
        db.delete(key, **once)
    with pytest.raises(tombolo.InvalidArgumentError, match="empty"):
        db.delete(key, idempotency_key="")
    with pytest.raises(tombolo.InvalidArgumentError, match="not both"):
        db.delete(key, request_id=db.new_request_id(), **once)


def test_a_session_continues_from_its_text(db: Any, key: str) -> None:
    session = tombolo.Session.from_text("")
    db.with_session(session).put(key, "v")
    assert re.fullmatch(r"[\w-]+", session.text)
    assert tombolo.Session.from_text(session.text).token == session.token
    with pytest.raises(tombolo.InvalidArgumentError, match="session token"):
        tombolo.Session.from_text("a b")
