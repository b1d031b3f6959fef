"""Converts the messages of replies into results."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime, timezone
from typing import Any

from google.protobuf.internal.enum_type_wrapper import EnumTypeWrapper
from google.protobuf.message import Message
from google.protobuf.timestamp_pb2 import Timestamp

from ._proto import conflict_pb2, kv_pb2, types_pb2
from ._types import CommitResult, Dot, Entry, Merged, MergeFailure, Value, Version, WriteResult
from .errors import InternalError


def dot(message: types_pb2.Dot) -> Dot:
    return Dot(message.region, message.incarnation, message.seq)


def time(message: Timestamp) -> datetime:
    return message.ToDatetime(timezone.utc)


def optional_time(message: Message, name: str) -> datetime | None:
    return time(getattr(message, name)) if message.HasField(name) else None


def name_of(enum: EnumTypeWrapper, number: int) -> Any:
    """The name of an enum's value in lower case, without the prefix; `unknown` for that of a newer server."""
    values = enum.DESCRIPTOR.values_by_number
    if number == 0 or number not in values:
        return "unknown"
    return values[number].name.removeprefix(values[0].name.removesuffix("UNSPECIFIED")).lower()


def value(message: types_pb2.Value) -> Value | None:
    return None if message.WhichOneof("kind") is None else _joined([message])


def _joined(parts: Sequence[types_pb2.Value]) -> Value:
    """One value from its parts on consecutive pages."""
    match parts[-1].WhichOneof("kind"):
        case "set":
            return {element for part in parts for element in part.set.elements}
        case "map":
            fields: dict[str, dict[object, list[types_pb2.Value]]] = {}
            for field in (field for part in parts for field in part.map.fields):
                kind = (field.value.WhichOneof("kind"), field.data_type)
                fields.setdefault(field.name, {}).setdefault(kind, []).append(field.value)
            values = {name: tuple(map(_joined, kinds.values())) for name, kinds in fields.items()}
            return {name: found if len(found) > 1 else found[0] for name, found in values.items()}
        case "counter":
            return parts[-1].counter
        case "flag":
            return parts[-1].flag
        case _:
            return parts[-1].data


_Path = tuple[str | bytes, ...]


def _expire_times(message: types_pb2.Value, path: _Path = ()) -> Iterator[tuple[_Path, datetime]]:
    for member, deadline in zip(message.set.elements, message.set.expire_times, strict=False):
        if deadline.seconds or deadline.nanos:
            yield (*path, member), time(deadline)
    for field in message.map.fields:
        if field.HasField("expire_time"):
            yield (*path, field.name), time(field.expire_time)
        yield from _expire_times(field.value, (*path, field.name))


def version(message: types_pb2.Version, parts: Sequence[types_pb2.Value] = ()) -> Version:
    """`parts` are those of its value on several pages."""
    content, expire_time = _joined(parts) if parts else value(message.value), optional_time(message, "expire_time")
    has_elements = isinstance(content, set | dict)
    times = dict(it for part in parts or [message.value] for it in _expire_times(part)) if has_elements else {}
    written, overflows = time(message.write_time), message.value.saturated
    return Version(content, dot(message.dot), message.origin_region, written, expire_time, times, overflows)


def versions(messages: Iterable[types_pb2.Version]) -> tuple[Version, ...]:
    return tuple(map(version, messages))


def entry(key: bytes, message: kv_pb2.GetResponse | kv_pb2.KeyResult | conflict_pb2.OpenConflict) -> Entry:
    merged = failure = None
    if not isinstance(message, conflict_pb2.OpenConflict) and message.HasField("merged"):
        merged = Merged(None if message.merged.deleted else message.merged.value.data)
    if message.HasField("merge_error"):
        error = message.merge_error
        failure = MergeFailure(name_of(types_pb2.MergeErrorReason, error.reason), error.message)
    settle_time = optional_time(message, "settle_time")
    is_outside = not isinstance(message, conflict_pb2.OpenConflict) and message.outside_home
    found = versions(message.versions)
    return Entry(key, found, message.context, settle_time, merged, failure, _is_outside_home=is_outside)


def entry_of_pages(key: bytes, pages: Sequence[kv_pb2.GetResponse]) -> Entry:
    """A large set or map. It has the first page's context, which covers no write that a later page has missed."""
    if len(pages) == 1:
        return entry(key, pages[0])
    kinds: dict[object, list[types_pb2.Version]] = {}
    for page in pages:
        for position, part in enumerate(page.versions):
            kind = part.value.WhichOneof("kind")
            kinds.setdefault(kind if kind in ("set", "map") else (kind, position), []).append(part)
    found = (
        version(max(parts, key=lambda part: part.hybrid_time), [part.value for part in parts])
        for parts in kinds.values()
    )
    return Entry(key, tuple(found), pages[0].context)


def written(reply: kv_pb2.PutResponse | kv_pb2.DeleteResponse) -> WriteResult:
    return WriteResult(dot(reply.dot), time(reply.write_time), reply.context, reply.conflict)


def mutated(reply: kv_pb2.MutateResponse) -> WriteResult:
    sums = [result.sum for result in reply.results if result.HasField("sum")]
    conflict = any(result.conflict for result in reply.results)
    return WriteResult(dot(reply.dot), time(reply.write_time), reply.context, conflict, sums[-1] if sums else None)


def committed(checks: Sequence[kv_pb2.Check], reply: kv_pb2.CommitResponse) -> CommitResult:
    if any(failed.check >= len(checks) for failed in reply.failed_checks):
        raise InternalError("unexpected reply: a failed check is out of range")
    writes = tuple(
        WriteResult(dot(it.dot), time(it.write_time), it.context, it.conflict, it.sum if it.HasField("sum") else None)
        for it in reply.results
    )
    failed = {it.check: Entry(checks[it.check].key, versions(it.versions), it.context) for it in reply.failed_checks}
    return CommitResult(reply.committed, writes, failed)
