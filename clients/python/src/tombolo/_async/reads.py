"""Reads that need several calls: large values, batches, scans and queries."""

from __future__ import annotations

from collections.abc import AsyncIterator
from dataclasses import dataclass
from time import monotonic

from .. import _decode as decode
from .. import _methods as methods
from .. import _status as status
from .._proto import kv_pb2, types_pb2
from .._text import to_text
from .._types import Entry, Page
from ..errors import InternalError, TomboloError, UnavailableError
from .calls import Resumable
from .jobs import gather
from .scope import Read, Scope

# The server's limit for one batch.
_BATCH_KEYS_MAX = 128
_ScanOrQuery = kv_pb2.ScanRequest | kv_pb2.QueryRequest


@dataclass
class _Progress:
    incomplete: bool = False
    count: int = 0


class Hits:
    """Iterates over the entries of a query."""

    def __init__(self, scope: Scope, read: Read, request: kv_pb2.QueryRequest, limit: int | None) -> None:
        # The scan must not refer to this object: a cycle would keep an abandoned stream open.
        self._progress = _Progress()
        self._entries = scan(scope, read, request, limit, self._progress)

    @property
    def incomplete(self) -> bool:
        """Whether keys may be missing so far, which needs `allow_incomplete`. Read it after the loop."""
        return self._progress.incomplete

    def __aiter__(self) -> Hits:
        return self

    async def __anext__(self) -> Entry:
        return await self._entries.__anext__()


async def read_key(scope: Scope, read: Read, request: kv_pb2.GetRequest) -> Entry:
    """Reads one key, with all elements of its value."""
    pages = [await scope.read(read, methods.GET, request, request.key)]
    while pages[-1].next_element_token and not request.keys_only:
        request = kv_pb2.GetRequest(
            key=request.key,
            field_path=request.field_path,
            only_elements=request.only_elements,
            element_token=pages[-1].next_element_token,
        )
        pages.append(await scope.read(read, methods.GET, request, request.key))
    return decode.entry_of_pages(request.key, pages)


async def _whole(scope: Scope, read: Read, result: kv_pb2.KeyResult, keys_only: bool) -> Entry:
    if result.is_prefix:
        return Entry(result.key, (), b"", is_prefix=True)
    # Batches and scans have no token for the remaining elements, so the read starts over.
    # A server also merges only so many conflicts in one batch.
    is_unmerged = result.merge_error.reason == types_pb2.MERGE_ERROR_REASON_UNAVAILABLE
    if (result.partial or is_unmerged) and not keys_only:
        return await read_key(scope, read, kv_pb2.GetRequest(key=result.key))
    return decode.entry(result.key, result)


async def read_keys(scope: Scope, read: Read, keys: list[bytes]) -> list[Entry]:
    """Reads keys in batches, one or more for each leader or host."""
    distinct = list(dict.fromkeys(keys))
    find = scope.leaders if read.needs_leader else scope.hosts
    nodes = await find(distinct, read.timeout) if keys else []
    groups: dict[object, list[bytes]] = {}
    for key, node in zip(distinct, nodes, strict=True):
        groups.setdefault(node, []).append(key)
    batches = [it[at : at + _BATCH_KEYS_MAX] for it in groups.values() for at in range(0, len(it), _BATCH_KEYS_MAX)]
    runtime = scope.router.runtime
    entries = await gather(runtime, batches, lambda batch: runtime.spawn(_read_batch, scope, read, batch))
    found = {entry.key: entry for entry in entries}
    return [found[key] for key in keys]


async def _read_batch(scope: Scope, read: Read, keys: list[bytes]) -> list[Entry]:
    reply = await scope.read(read, methods.BATCH_GET, kv_pb2.BatchGetRequest(keys=keys), keys[0])
    if [result.key for result in reply.results] != keys:
        raise InternalError("unexpected reply: the keys of a batch differ from those requested")
    return [await _whole(scope, read, result, keys_only=False) for result in reply.results]


async def scan(
    scope: Scope, read: Read, request: _ScanOrQuery, limit: int | None, progress: _Progress | None = None
) -> AsyncIterator[Entry]:
    """Resumes after the last page if the stream breaks, so that no key is missed or returned twice."""
    request.namespace, request.session_token = scope.namespace, read.token
    request.consistency.CopyFrom(read.level)
    if isinstance(request, kv_pb2.QueryRequest):
        # The server waits for an index that is not ready.
        method, prefix, may_wait = methods.QUERY, request.tag, True
    else:
        method, prefix, may_wait = methods.SCAN, request.prefix, read.may_wait
    stream = Resumable(scope.trip(read.purpose(prefix), read.timeout), method, request)
    try:
        while limit != 0:
            request.limit = limit or 0
            page = await _next_page(stream, request, monotonic() + read.timeout, may_wait)
            if progress:
                progress.incomplete |= page.incomplete
                progress.count += page.count
            scope.observe(read.token, page)
            request.page_token = page.page_token
            results = page.results[:limit]
            limit = None if limit is None else limit - len(results)
            for result in results:
                # A large value is read again, and may have been deleted meanwhile.
                if (entry := await _whole(scope, read, result, request.keys_only)) or not result.partial:
                    yield entry
            if not page.page_token:
                return
    except TomboloError as error:
        await scope.observe_error(read.token, error)
        raise
    finally:
        stream.close()


async def count(scope: Scope, read: Read, request: kv_pb2.ScanRequest) -> int:
    request.count_only = True
    progress = _Progress()
    # A server of release 0.6 returns the keys instead.
    async for _ in scan(scope, read, request, None, progress):
        progress.count += 1
    return progress.count


async def read_page(scope: Scope, read: Read, request: kv_pb2.ScanRequest, limit: int) -> Page:
    entries = [entry async for entry in scan(scope, read, request, limit)]  # noqa: C416, RUF100
    # The scan has left the request at its position.
    return Page(entries, to_text(request.page_token) or None)


async def await_session(scope: Scope, prefix: bytes, start: bytes = b"", end: bytes = b"") -> bool:
    """Waits until a linearizable snapshot of a range would have what the session has seen. False without a session."""
    read = scope.plan_read(consistency="causal")
    if read.token:
        await read_page(scope, read, kv_pb2.ScanRequest(prefix=prefix, start_key=start, end_key=end, keys_only=True), 1)
    return bool(read.token)


async def _next_page(
    stream: Resumable[kv_pb2.ScanResponse], request: _ScanOrQuery, until: float, may_wait: bool
) -> kv_pb2.ScanResponse:
    not_ready = None
    while True:
        if not (was_open := stream.is_open):
            await stream.open(until, may_wait=may_wait)
        try:
            page = await stream.read(until)
            # An empty range may end without a page.
            if page is None and request.page_token:
                raise UnavailableError("the server closed the scan before its end")
        except TomboloError as error:
            # The deadline may end the last wait for an index before the node has said why it waits.
            if not_ready and monotonic() >= until:
                raise status.deadline_exceeded(not_ready) from None
            not_ready = error if error.reason == "INDEX_NOT_READY" else None
            # The token of the stream has expired or was revoked. The client may have a new one.
            if was_open and error.code == "UNAUTHENTICATED":
                stream.close()
            else:
                await stream.recover(error, until)
        else:
            stream.succeeded()
            return page or kv_pb2.ScanResponse()
