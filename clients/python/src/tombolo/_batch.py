"""Builders for atomic writes: typed operations on one key, and commits of several keys."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from typing import Any

from . import _encode as encode
from ._proto import kv_pb2, types_pb2
from ._types import Data, Dot, Duration, Field


def _members(members: tuple[Data, ...]) -> types_pb2.SetValue:
    return types_pb2.SetValue(elements=[encode.data(member, "a member") for member in members])


class Operations:
    """Changes of a typed value, which `mutate` applies atomically. `field` selects a field of a map.

    With `ttl` or `expire_time`, what an operation writes expires.
    """

    def __init__(self) -> None:
        self._operations: list[kv_pb2.Operation] = []

    def _add(
        self, field: Field, ttl: Duration | None = None, expire_time: datetime | None = None, **action: Any
    ) -> Operations:
        operation = kv_pb2.Operation(field_path=encode.path(field), **action)
        encode.set_expiry(operation, ttl, expire_time)
        self._operations.append(operation)
        return self

    def incr(
        self, amount: int = 1, *, field: Field = (), ttl: Duration | None = None, expire_time: datetime | None = None
    ) -> Operations:
        """Adds to a counter. It keeps the first deadline that it gets."""
        return self._add(field, ttl, expire_time, counter_add=encode.integer(amount, "the amount", -(1 << 63), 63))

    def sadd(
        self, *members: Data, field: Field = (), ttl: Duration | None = None, expire_time: datetime | None = None
    ) -> Operations:
        """Adds members to a set."""
        return self._add(field, ttl, expire_time, set_add=_members(members))

    def srem(self, *members: Data, field: Field = ()) -> Operations:
        """Removes members from a set."""
        return self._add(field, set_remove=_members(members))

    def assign(
        self, value: Data, *, field: Field, ttl: Duration | None = None, expire_time: datetime | None = None
    ) -> Operations:
        """Sets a register of a map."""
        return self._add(field, ttl, expire_time, assign=encode.data(value, "a value"))

    def set_flag(
        self,
        enabled: bool = True,
        *,
        field: Field = (),
        ttl: Duration | None = None,
        expire_time: datetime | None = None,
    ) -> Operations:
        """Switches a flag on until its deadline, or off."""
        return self._add(field, ttl, expire_time, enable=enabled) if enabled else self._add(field, enable=enabled)

    def patch(
        self, patch: Mapping[str, object], *, ttl: Duration | None = None, expire_time: datetime | None = None
    ) -> Operations:
        """Applies a JSON merge patch to a document, which keeps its deadline unless it gets a new one."""
        # Any other value would replace the whole document, and the text of a patch would become a string.
        if not isinstance(patch, Mapping):
            raise TypeError(f"a patch must be a dict, not {type(patch).__name__}; `put_json` replaces a document")
        return self._add((), ttl, expire_time, merge_patch=encode.document(dict(patch), "the patch"))

    def maximum(self, value: Data, *, field: Field = ()) -> Operations:
        """Raises a maximum to the value if that is larger, byte by byte."""
        return self._add(field, maximum=encode.data(value, "a value"))

    def minimum(self, value: Data, *, field: Field = ()) -> Operations:
        """Lowers a minimum to the value if that is smaller, byte by byte."""
        return self._add(field, minimum=encode.data(value, "a value"))

    def delete(self, *, field: Field = ()) -> Operations:
        """Deletes a field with its nested fields, or the whole value."""
        return self._add(field, delete=kv_pb2.Remove())


class Batch:
    """Checks and writes, which `commit` applies atomically. Keys with one `{tag}` are cheaper."""

    def __init__(self) -> None:
        self._checks: list[kv_pb2.Check] = []
        self._writes: list[kv_pb2.Write] = []
        # The writes share the commit only for speed, so `tombolo undo` may reverse each by itself.

    def _check(self, key: Data, **condition: Any) -> Batch:
        self._checks.append(kv_pb2.Check(key=encode.data(key), **condition))
        return self

    def check_absent(self, key: Data) -> Batch:
        return self._check(key, absent=kv_pb2.Absent())

    def check_present(self, key: Data) -> Batch:
        return self._check(key, present=kv_pb2.Present())

    def check_value(self, key: Data, value: Data) -> Batch:
        """The key has exactly one value, with these bytes."""
        return self._check(key, data_equals=encode.data(value, "a value"))

    def check_dot(self, key: Data, dot: Dot) -> Batch:
        """The key has exactly one value, and this write created it."""
        return self._check(key, dot_equals=encode.dot(dot))

    def check_context(self, key: Data, context: bytes) -> Batch:
        """The key has not changed since the read that returned this context."""
        return self._check(key, context_current=encode.data(context, "a context"))

    def check_keys_at_most(self, prefix: Data, count: int, *, start: Data = b"", end: Data | None = None) -> Batch:
        """At most so many keys with the prefix have a value, from `start` up to `end`. It needs a whole hash tag."""
        limit = kv_pb2.KeysAtMost(count=encode.integer(count, "count"))
        prefix, limit.start_key, limit.end_key = encode.key_range(prefix, start, end)
        return self._check(prefix, keys_at_most=limit)

    def put(
        self,
        key: Data,
        value: Data,
        *,
        ttl: Duration | None = None,
        expire_time: datetime | None = None,
        context: bytes | None = None,
    ) -> Batch:
        write = kv_pb2.Write(key=encode.data(key), put=encode.value(value), context=context)
        encode.set_expiry(write, ttl, expire_time)
        self._writes.append(write)
        return self

    def put_json(
        self,
        key: Data,
        document: object,
        *,
        ttl: Duration | None = None,
        expire_time: datetime | None = None,
        context: bytes | None = None,
    ) -> Batch:
        return self.put(key, encode.document(document), ttl=ttl, expire_time=expire_time, context=context)

    def patch(
        self,
        key: Data,
        patch: Mapping[str, object],
        *,
        ttl: Duration | None = None,
        expire_time: datetime | None = None,
        context: bytes | None = None,
    ) -> Batch:
        return self.mutate(key, Operations().patch(patch, ttl=ttl, expire_time=expire_time), context=context)

    def delete(self, key: Data, *, context: bytes | None = None) -> Batch:
        self._writes.append(kv_pb2.Write(key=encode.data(key), delete=kv_pb2.Remove(), context=context))
        return self

    def mutate(self, key: Data, operations: Operations, *, context: bytes | None = None) -> Batch:
        mutation = kv_pb2.Mutation(operations=operations._operations)
        self._writes.append(kv_pb2.Write(key=encode.data(key), mutate=mutation, context=context))
        return self
