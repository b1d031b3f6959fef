"""Reads and writes of keys and of typed values."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Mapping
from datetime import datetime
from typing import Any, TypeVar

from typing_extensions import Unpack

from .. import _decode as decode
from .. import _encode as encode
from .. import _methods as methods
from .._batch import Batch, Operations
from .._index import IndexValue, QueryOptions, QueryPage, query_request
from .._proto import kv_pb2
from .._text import from_text, to_text
from .._types import CommitResult, Data, Duration, Entry, Field, Page, ReadOptions, Value, WriteOptions, WriteResult
from ..errors import ConflictMovedError, InvalidArgumentError, TypeMismatchError
from . import reads
from .scope import Scope

T = TypeVar("T")
_KINDS: dict[type, str] = {bytes: "bytes", int: "a counter", bool: "a flag", set: "a set", dict: "a map"}


def _typed(entry: Entry, kind: type[T], *, is_field: bool = False) -> T | None:
    """The value, which must be of this kind. Regions may have created a field with several kinds at once."""
    values = entry.values if is_field else [] if entry.value is None else [entry.value]
    for value in values:
        if type(value) is kind and isinstance(value, kind):
            return value
    if values:
        message = f"the value is {_KINDS[type(values[0])]}, not {_KINDS[kind]}; `read` returns values of every type"
        raise TypeMismatchError(message, reason="TYPE_MISMATCH")
    return None


def _scan_request(
    prefix: Data, start: Data, end: Data | None, reverse: bool, keys_only: bool, delimiter: Data
) -> kv_pb2.ScanRequest:
    request = kv_pb2.ScanRequest(reverse=reverse, keys_only=keys_only, delimiter=encode.data(delimiter, "a delimiter"))
    request.prefix, request.start_key, request.end_key = encode.key_range(prefix, start, end)
    return request


def _page_token(after: str | None) -> bytes:
    return b"" if after is None else from_text(after, "a page token", "PAGE_TOKEN_INVALID")


class Keys:
    """The calls on the keys of one namespace."""

    def __init__(self, scope: Scope) -> None:
        self._scope = scope

    async def get(self, key: Data, **options: Unpack[ReadOptions]) -> bytes | None:
        """The value, or `None` if the key is absent. Raises `SiblingsError` if it has several that nothing merges."""
        return _typed(await self.read(key, **options), bytes)

    async def get_json(self, key: Data, default: Any = None, **options: Unpack[ReadOptions]) -> Any:
        """Like `get`, for a document or another value in JSON. Returns `default` if the key is absent."""
        return (await self.read(key, **options)).json(default)

    async def read(self, key: Data, *, field: Field = (), **options: Unpack[ReadOptions]) -> Entry:
        """All versions of a key or of a map's field, and their context. A large value is read page by page."""
        request = kv_pb2.GetRequest(key=encode.data(key), field_path=encode.path(field))
        return await reads.read_key(self._scope, self._scope.plan_read(**options), request)

    async def exists(self, key: Data, **options: Unpack[ReadOptions]) -> bool:
        request = kv_pb2.GetRequest(key=encode.data(key), keys_only=True)
        return bool(await reads.read_key(self._scope, self._scope.plan_read(**options), request))

    async def get_many(self, keys: Iterable[Data], **options: Unpack[ReadOptions]) -> list[bytes | None]:
        """Like `get`, for any number of keys. The result is in their order, and is not one snapshot."""
        return [_typed(entry, bytes) for entry in await self.read_many(keys, **options)]

    async def read_many(self, keys: Iterable[Data], **options: Unpack[ReadOptions]) -> list[Entry]:
        """Like `read`, for any number of keys."""
        if isinstance(keys, str | bytes):
            raise TypeError("expected a list of keys, not one key")
        return await reads.read_keys(self._scope, self._scope.plan_read(**options), [encode.data(key) for key in keys])

    def scan(
        self,
        prefix: Data = b"",
        *,
        start: Data = b"",
        end: Data | None = None,
        limit: int | None = None,
        reverse: bool = False,
        keys_only: bool = False,
        delimiter: Data = b"",
        **options: Unpack[ReadOptions],
    ) -> AsyncIterator[Entry]:
        """The keys with the prefix, from `start` up to but not including `end`, in byte order.

        Keys that have `delimiter` after the prefix are cut after it. Each such part is one entry, with `is_prefix`.
        """
        request = _scan_request(prefix, start, end, reverse, keys_only, delimiter)
        limit = None if limit is None else encode.integer(limit, "limit", bits=63)
        return reads.scan(self._scope, self._scope.plan_read(**options), request, limit)

    async def page(
        self,
        prefix: Data = b"",
        *,
        limit: int = 100,
        after: str | None = None,
        start: Data = b"",
        end: Data | None = None,
        reverse: bool = False,
        keys_only: bool = False,
        delimiter: Data = b"",
        **options: Unpack[ReadOptions],
    ) -> Page:
        """Up to `limit` entries of a `scan`. For the next ones, repeat the call with the page's `next` as `after`."""
        request = _scan_request(prefix, start, end, reverse, keys_only, delimiter)
        request.page_token = _page_token(after)
        limit = encode.integer(limit, "limit", lowest=1, bits=63)
        return await reads.read_page(self._scope, self._scope.plan_read(**options), request, limit)

    def query(
        self, index: str, *equal: IndexValue, limit: int | None = None, **options: Unpack[QueryOptions]
    ) -> reads.Hits:
        """The keys whose JSON values match, in the order of a secondary index. `equal` are its first fields' values.

        It returns what a filtered and sorted `scan` would return, or fails.
        """
        limit = None if limit is None else encode.integer(limit, "limit", bits=63)
        return self._hits(query_request(index, equal, options), limit, options)

    async def query_page(
        self,
        index: str,
        *equal: IndexValue,
        limit: int = 100,
        after: str | None = None,
        **options: Unpack[QueryOptions],
    ) -> QueryPage:
        """Up to `limit` entries of a `query`. For the next ones, repeat the call with the page's `next` as `after`."""
        request = query_request(index, equal, options)
        request.page_token = _page_token(after)
        hits = self._hits(request, encode.integer(limit, "limit", lowest=1, bits=63), options)
        entries = [entry async for entry in hits]  # noqa: C416, RUF100
        return QueryPage(entries, to_text(request.page_token) or None, hits.incomplete)

    def _hits(self, request: kv_pb2.QueryRequest, limit: int | None, options: ReadOptions) -> reads.Hits:
        read = self._scope.plan_read(consistency=options.get("consistency"), timeout=options.get("timeout"))
        return reads.Hits(self._scope, read, request, limit)

    async def count(self, prefix: Data = b"", **options: Unpack[ReadOptions]) -> int:
        """The number of keys with the prefix. A node reads them, but not their values."""
        request = _scan_request(prefix, b"", None, False, True, b"")
        return await reads.count(self._scope, self._scope.plan_read(**options), request)

    async def put(
        self,
        key: Data,
        value: Data,
        *,
        ttl: Duration | None = None,
        expire_time: datetime | None = None,
        context: bytes | None = None,
        if_unchanged: bytes | None = None,
        **options: Unpack[WriteOptions],
    ) -> WriteResult:
        """Stores a value. It replaces the versions that `context` covers, or all that the region has.

        `if_unchanged` takes a context, too: if the key was written since, the call raises `ConflictMovedError`.
        """
        if if_unchanged is not None:
            batch = Batch().put(key, value, ttl=ttl, expire_time=expire_time, context=context)
            return await self._write_if_unchanged(key, batch, if_unchanged, options)
        request = kv_pb2.PutRequest(key=encode.data(key), value=encode.value(value), context=context)
        encode.set_expiry(request, ttl, expire_time)
        return decode.written(await self._scope.write(methods.PUT, request, request.key, **options))

    async def put_json(
        self,
        key: Data,
        document: object,
        *,
        ttl: Duration | None = None,
        expire_time: datetime | None = None,
        context: bytes | None = None,
        if_unchanged: bytes | None = None,
        **options: Unpack[WriteOptions],
    ) -> WriteResult:
        """Like `put`, for what `json.dumps` accepts.

        With the rule `json`, raises `ConflictMovedError` if it would change a field that was written after `context`.
        """
        text = encode.document(document)
        return await self.put(
            key, text, ttl=ttl, expire_time=expire_time, context=context, if_unchanged=if_unchanged, **options
        )

    async def patch(
        self,
        key: Data,
        patch: Mapping[str, object],
        *,
        ttl: Duration | None = None,
        expire_time: datetime | None = None,
        context: bytes | None = None,
        if_unchanged: bytes | None = None,
        **options: Unpack[WriteOptions],
    ) -> WriteResult:
        """Changes a document of the rule `json`: dicts are merged, `None` removes a field, other values replace it.

        `ttl` or `expire_time` gives the whole document a new deadline.
        """
        operations = Operations().patch(patch, ttl=ttl, expire_time=expire_time)
        if if_unchanged is not None:
            batch = Batch().mutate(key, operations, context=context)
            return await self._write_if_unchanged(key, batch, if_unchanged, options)
        return await self.mutate(key, operations, context=context, **options)

    async def put_if_absent(
        self, key: Data, value: Data, *, ttl: Duration | None = None, **options: Unpack[WriteOptions]
    ) -> bool:
        """Stores a value unless this region has one. Returns whether it has stored it."""
        return bool(await self.commit(Batch().check_absent(key).put(key, value, ttl=ttl), **options))

    async def delete(
        self,
        key: Data,
        *,
        context: bytes | None = None,
        if_unchanged: bytes | None = None,
        **options: Unpack[WriteOptions],
    ) -> WriteResult:
        """Deletes the versions that `context` covers, or all that the region has. The key may be absent."""
        if if_unchanged is not None:
            return await self._write_if_unchanged(key, Batch().delete(key, context=context), if_unchanged, options)
        request = kv_pb2.DeleteRequest(key=encode.data(key), context=context)
        return decode.written(await self._scope.write(methods.DELETE, request, request.key, **options))

    async def _write_if_unchanged(self, key: Data, batch: Batch, context: bytes, options: WriteOptions) -> WriteResult:
        result = await self.commit(batch.check_context(key, context), **options)
        if not result:
            raise ConflictMovedError(f"key {key!r} has changed since it was read", reason="CONFLICT_MOVED")
        return result.writes[0]

    async def commit(self, batch: Batch, *, oversized: bool = False, **options: Unpack[WriteOptions]) -> CommitResult:
        """Applies the writes atomically if all checks hold in this region. A failed check is not an error.

        `oversized` accepts documents, and keeps siblings, as large as the concurrent writes of regions make them.
        """
        request = kv_pb2.CommitRequest(checks=batch._checks, writes=batch._writes, oversized=oversized)
        return decode.committed(request.checks, await self._send_commit(request, **options))

    async def _send_commit(
        self, request: kv_pb2.CommitRequest, **options: Unpack[WriteOptions]
    ) -> kv_pb2.CommitResponse:
        if not (request.writes or request.checks):
            raise InvalidArgumentError("the batch is empty")
        key = request.writes[0].key if request.writes else request.checks[0].key
        return await self._scope.write(methods.COMMIT, request, key, **options)

    async def mutate(
        self, key: Data, operations: Operations, *, context: bytes | None = None, **options: Unpack[WriteOptions]
    ) -> WriteResult:
        """Applies operations to a typed value atomically. With `context`, removals affect only what was read."""
        request = kv_pb2.MutateRequest(key=encode.data(key), operations=operations._operations, context=context)
        return decode.mutated(await self._scope.write(methods.MUTATE, request, request.key, **options))

    async def incr(
        self,
        key: Data,
        amount: int = 1,
        *,
        field: Field = (),
        ttl: Duration | None = None,
        **options: Unpack[WriteOptions],
    ) -> int | None:
        """Adds to a counter. Returns the sum, or `None` if another region has executed the request first."""
        return (await self.mutate(key, Operations().incr(amount, field=field, ttl=ttl), **options)).sum

    async def decr(
        self,
        key: Data,
        amount: int = 1,
        *,
        field: Field = (),
        ttl: Duration | None = None,
        **options: Unpack[WriteOptions],
    ) -> int | None:
        """Subtracts, like `incr`. Raises `CounterInsufficientError` if a bounded counter is too small."""
        return await self.incr(
            key, -encode.integer(amount, "the amount", -(1 << 63), 63), field=field, ttl=ttl, **options
        )

    async def get_counter(self, key: Data, *, field: Field = (), **options: Unpack[ReadOptions]) -> int:
        """The sum of a counter; 0 if it is absent."""
        return _typed(await self.read(key, field=field, **options), int, is_field=bool(field)) or 0

    async def sadd(
        self, key: Data, *members: Data, field: Field = (), ttl: Duration | None = None, **options: Unpack[WriteOptions]
    ) -> WriteResult:
        """Adds members to a set."""
        return await self.mutate(key, Operations().sadd(*members, field=field, ttl=ttl), **options)

    async def srem(self, key: Data, *members: Data, field: Field = (), **options: Unpack[WriteOptions]) -> WriteResult:
        """Removes members from a set. A concurrent addition in another region survives."""
        return await self.mutate(key, Operations().srem(*members, field=field), **options)

    async def smembers(self, key: Data, *, field: Field = (), **options: Unpack[ReadOptions]) -> set[bytes]:
        return _typed(await self.read(key, field=field, **options), set, is_field=bool(field)) or set()

    async def sismember(self, key: Data, member: Data, *, field: Field = (), **options: Unpack[ReadOptions]) -> bool:
        wanted = encode.data(member, "a member")
        request = kv_pb2.GetRequest(key=encode.data(key), field_path=encode.path(field), only_elements=[wanted])
        entry = await reads.read_key(self._scope, self._scope.plan_read(**options), request)
        return wanted in (_typed(entry, set, is_field=bool(field)) or ())

    async def hset(
        self,
        key: Data,
        field: Field | None = None,
        value: Data | None = None,
        *,
        mapping: Mapping[str, Data] | None = None,
        ttl: Duration | None = None,
        **options: Unpack[WriteOptions],
    ) -> WriteResult:
        """Sets one register of a map, or all in `mapping`."""
        if (field is None) != (value is None) or (field is None and not mapping):
            raise InvalidArgumentError("pass a field with its value, or `mapping`")
        operations = Operations()
        for name, content in (mapping or {}).items():
            operations.assign(content, field=name, ttl=ttl)
        if field is not None and value is not None:
            operations.assign(value, field=field, ttl=ttl)
        return await self.mutate(key, operations, **options)

    async def hget(self, key: Data, field: Field, **options: Unpack[ReadOptions]) -> Value | None:
        """A field of a map, of any type; `None` if it is absent."""
        values = (await self.read(key, field=field, **options)).values
        return tuple(values) if len(values) > 1 else next(iter(values), None)

    async def hgetall(self, key: Data, **options: Unpack[ReadOptions]) -> dict[str, Value]:
        return _typed(await self.read(key, **options), dict) or {}

    async def hdel(self, key: Data, *fields: Field, **options: Unpack[WriteOptions]) -> WriteResult:
        """Deletes fields of a map, with their nested fields."""
        operations = Operations()
        for field in fields:
            if not encode.path(field):
                raise InvalidArgumentError("the path of a field is empty; `delete` deletes the whole map")
            operations.delete(field=field)
        return await self.mutate(key, operations, **options)

    async def set_flag(
        self,
        key: Data,
        enabled: bool = True,
        *,
        field: Field = (),
        ttl: Duration | None = None,
        **options: Unpack[WriteOptions],
    ) -> WriteResult:
        """Switches a flag on or off. Of concurrent changes, switching on wins."""
        return await self.mutate(key, Operations().set_flag(enabled, field=field, ttl=ttl), **options)

    async def get_flag(self, key: Data, *, field: Field = (), **options: Unpack[ReadOptions]) -> bool:
        return bool(_typed(await self.read(key, field=field, **options), bool, is_field=bool(field)))
