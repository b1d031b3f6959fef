"""The results of calls about conflicts, and about the history of a key."""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import datetime
from typing import Literal, TypeAlias

from . import _decode as decode
from ._events import Element, element
from ._proto import conflict_pb2, history_pb2
from ._types import Dot, Entry, Listing, Value, Version

Cause: TypeAlias = Literal["rule", "bound", "deadline", "epoch", "merged", "unknown"]


@dataclass(frozen=True, slots=True)
class Review:
    """The latest decision about a dropped value, in this region."""

    outcome: Literal["kept", "restored", "merged", "unknown"]
    time: datetime


@dataclass(frozen=True, slots=True)
class Conflict:
    """An entry of the ledger: a write that was dropped. Only `conflicts.get` returns values."""

    id: str
    key: bytes
    winner: Version
    loser: Version
    loser_is_delete: bool
    cause: Cause
    time: datetime
    """When this region recorded it."""
    field: tuple[str, ...]
    review: Review | None


@dataclass(frozen=True, slots=True)
class ConflictDetail:
    """A dropped value, and what the key has now."""

    conflict: Conflict
    current: Entry
    unreachable: set[str] = field(default_factory=set)
    """The key's shard, if its leader did not answer. The key may have newer versions."""


@dataclass(frozen=True, slots=True)
class ConflictStats:
    """The entries of the ledger with the same regions and cause."""

    winner_region: str
    loser_region: str
    cause: Cause
    count: int
    reviewed: int
    bytes: int
    oldest_time: datetime
    newest_time: datetime


@dataclass(frozen=True, slots=True)
class Stamp:
    """Who made a write, and when."""

    time: datetime
    """Later than `write_time` for a write that takes the place of a value: an expiry, a touch, a deletion by prefix."""
    user: str | None
    client: int | None
    """The client's number in the request id."""
    by_region: bool
    """Whether the region has made the write by itself, for example an expiry."""
    plan: str | None
    """The plan of `tombolo undo` for which the write was made."""


@dataclass(frozen=True, slots=True)
class HistoryWrite:
    """One write of a key, and what has become of it."""

    kind: Literal["put", "delete", "expire", "unknown"]
    state: Literal["current", "overwritten", "lost", "gone", "unknown"]
    value: Value | None
    value_truncated: bool
    dot: Dot
    region: str
    write_time: datetime
    expire_time: datetime | None
    supersedes: tuple[Dot, ...]
    overwritten_by: Dot | None
    lost_to: Dot | None
    cause: Cause | None
    conflict_id: str | None
    review: Review | None
    element: Element | None
    stamp: Stamp | None = None
    """`None` if the change log no longer has the write, or if a release before 0.6 has made it."""


class History(Listing[HistoryWrite]):
    """The writes of a key that one region still knows, newest first."""

    region: str = ""
    complete: bool = False
    """Whether these are all writes of the key that the region has applied."""
    complete_since: datetime | None = None
    """Otherwise, the list has all of them after this time."""


def _review(message: conflict_pb2.ConflictReview) -> Review | None:
    if not message.outcome:
        return None
    return Review(decode.name_of(conflict_pb2.ReviewOutcome, message.outcome), decode.time(message.review_time))


def conflict(message: conflict_pb2.Conflict) -> Conflict:
    return Conflict(
        id=message.id,
        key=message.key,
        winner=decode.version(message.winner),
        loser=decode.version(message.loser),
        loser_is_delete=message.loser_is_delete,
        cause=decode.name_of(conflict_pb2.ConflictCause, message.cause),
        time=decode.time(message.resolve_time),
        field=tuple(message.field_path),
        review=_review(message.review),
    )


def detail(reply: conflict_pb2.GetConflictResponse) -> ConflictDetail:
    current = Entry(reply.conflict.key, decode.versions(reply.current), reply.context)
    return ConflictDetail(conflict(reply.conflict), current, set(reply.unreachable))


def stats(message: conflict_pb2.ConflictStats) -> ConflictStats:
    return ConflictStats(
        winner_region=message.winner_region,
        loser_region=message.loser_region,
        cause=decode.name_of(conflict_pb2.ConflictCause, message.cause),
        count=message.count,
        reviewed=message.reviewed_count,
        bytes=message.bytes,
        oldest_time=decode.time(message.oldest_time),
        newest_time=decode.time(message.newest_time),
    )


def _stamp(message: history_pb2.Stamp) -> Stamp:
    plan = f"{message.plan:016x}" if message.plan else None
    return Stamp(decode.time(message.time), message.user or None, message.client or None, message.by_region, plan)


def history_write(message: history_pb2.HistoryWrite) -> HistoryWrite:
    return HistoryWrite(
        kind=decode.name_of(history_pb2.HistoryKind, message.kind),
        state=decode.name_of(history_pb2.HistoryState, message.state),
        value=decode.value(message.value),
        value_truncated=message.value_truncated,
        dot=decode.dot(message.dot),
        region=message.origin_region,
        write_time=decode.time(message.write_time),
        expire_time=decode.optional_time(message, "expire_time"),
        supersedes=tuple(map(decode.dot, message.supersedes)),
        overwritten_by=decode.dot(message.overwritten_by.dot) if message.HasField("overwritten_by") else None,
        lost_to=decode.dot(message.lost_to.dot) if message.HasField("lost_to") else None,
        cause=decode.name_of(conflict_pb2.ConflictCause, message.cause) if message.cause else None,
        conflict_id=message.conflict_id or None,
        review=_review(message.review),
        element=element(message.element),
        stamp=_stamp(message.stamp) if message.HasField("stamp") else None,
    )
