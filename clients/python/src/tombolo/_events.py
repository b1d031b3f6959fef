"""The events of a watch."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime
from typing import Literal, TypeAlias

from . import _decode as decode
from ._proto import watch_pb2
from ._types import Dot, Value, Version
from .errors import InternalError


@dataclass(frozen=True, slots=True)
class Element:
    """The part of a typed value that was written."""

    kind: Literal["register", "counter", "set", "flag", "max", "min", "unknown"]
    field: tuple[str, ...]
    member: bytes
    """Of a set."""
    share_region: str
    """The region whose share of a counter has changed."""
    share_total: int


@dataclass(frozen=True, slots=True)
class Previous:
    """A write that a change has replaced."""

    dot: Dot
    state: Literal["value", "deleted", "unknown", "too_large"]
    version: Version | None


@dataclass(frozen=True, slots=True)
class ConcurrentWrites:
    """The writes with which a change conflicts."""

    lost_to: Dot | None
    conflict_id: str | None
    """The ledger's entry with the value of this change, if it has lost."""
    beat: dict[Dot, str]
    """The writes that have lost to this one, and their entries in the ledger."""
    beside: tuple[Dot, ...]
    """The key's other siblings."""


@dataclass(frozen=True, slots=True)
class Change:
    """One write. `(key, dot)` identifies it in every region, also if it is delivered again."""

    key: bytes
    value: Value | None
    deleted: bool
    current: bool
    """The key still has the result of this write. A copy that applies only such changes converges."""
    shard: int
    dot: Dot
    region: str
    write_time: datetime
    expire_time: datetime | None
    supersedes: tuple[Dot, ...]
    previous: tuple[Previous, ...]
    conflict: ConcurrentWrites | None
    group: range
    """The `seq` of the writes that were applied atomically with this one, its own included."""
    element: Element | None
    fields: tuple[Change, ...] = ()
    """With the rule `json`: the fields that this write has assigned or removed, each with its path in `element`.

    `value` is then the whole document when the event was sent, which may include later writes.
    """


@dataclass(frozen=True, slots=True)
class SnapshotEntry:
    """The state of a key when the snapshot read it, with expired versions."""

    key: bytes
    versions: tuple[Version, ...]
    deletion: Dot | None
    shard: int
    element: Element | None


@dataclass(frozen=True, slots=True)
class SnapshotDone:
    """The snapshot of this shard is complete."""

    shard: int
    shards_left: int


@dataclass(frozen=True, slots=True)
class Reset:
    """Drop your copy of this shard. A snapshot of it follows, or of its children if it has split."""

    shard: int
    reason: Literal["history_gone", "started_over", "unknown"]


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """Nothing has changed, but the watch has a new token."""

    shards_waiting: int


Event: TypeAlias = Change | SnapshotEntry | SnapshotDone | Reset | Checkpoint


def element(message: watch_pb2.Element) -> Element | None:
    if not message.kind:
        return None
    kind = decode.name_of(watch_pb2.ElementKind, message.kind)
    return Element(kind, tuple(message.field_path), message.member, message.share_region, message.share_total)


def _previous(message: watch_pb2.Previous) -> Previous:
    version = decode.version(message.version) if message.HasField("version") else None
    return Previous(decode.dot(message.dot), decode.name_of(watch_pb2.PreviousState, message.state), version)


def _concurrent(message: watch_pb2.ChangeConflict) -> ConcurrentWrites:
    return ConcurrentWrites(
        lost_to=decode.dot(message.lost_to) if message.HasField("lost_to") else None,
        conflict_id=message.ledger_id or None,
        beat={decode.dot(beaten.dot): beaten.ledger_id for beaten in message.beat},
        beside=tuple(map(decode.dot, message.beside)),
    )


def _change(shard: int, message: watch_pb2.Change, document: watch_pb2.Change | None = None) -> Change:
    whole = message if document is None else document
    first = whole.group.first_seq or message.dot.seq
    return Change(
        key=whole.key,
        value=decode.value(message.version.value),
        deleted=message.kind == watch_pb2.CHANGE_KIND_DELETE,
        current=message.current,
        shard=shard,
        dot=decode.dot(message.dot),
        region=message.origin_region,
        write_time=decode.time(message.write_time),
        expire_time=decode.optional_time(message.version, "expire_time"),
        supersedes=tuple(map(decode.dot, message.supersedes)),
        previous=tuple(map(_previous, message.previous)),
        conflict=_concurrent(message.conflict) if message.HasField("conflict") else None,
        group=range(first, first + max(whole.group.size, 1)),
        element=element(message.element),
        fields=tuple(_change(shard, field, message) for field in message.fields),
    )


def event(message: watch_pb2.WatchEvent) -> Event:
    match message.WhichOneof("body"):
        case "change":
            return _change(message.shard, message.change)
        case "snapshot_entry":
            entry = message.snapshot_entry
            deletion = decode.dot(entry.deletion.dot) if entry.HasField("deletion") else None
            versions = decode.versions(entry.versions)
            return SnapshotEntry(entry.key, versions, deletion, message.shard, element(entry.element))
        case "snapshot_done":
            return SnapshotDone(message.shard, message.snapshot_done.shards_left)
        case "reset":
            return Reset(message.shard, decode.name_of(watch_pb2.ResetReason, message.reset.reason))
        case "checkpoint":
            return Checkpoint(message.checkpoint.shards_waiting)
        case _:
            raise InternalError("unexpected reply: a watch event of an unknown kind")
