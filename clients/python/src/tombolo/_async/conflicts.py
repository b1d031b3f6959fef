"""Lists and settles the conflicts of one namespace, and reads the history of a key."""

from __future__ import annotations

from datetime import datetime

from google.protobuf.message import Message

from .. import _decode as decode
from .. import _encode as encode
from .. import _ledger as ledger
from .. import _methods as methods
from .._ledger import Conflict, ConflictDetail, ConflictStats, History
from .._methods import Method, Reply
from .._placement import Need, Purpose
from .._proto import conflict_pb2, history_pb2, kv_pb2
from .._types import Data, Entry, Listing, RequestId, Version, WriteResult
from .calls import Trip, call
from .scope import Scope

_PAGE_SIZE_MAX = 1000
_FILTERS = {None: None, True: conflict_pb2.REVIEW_FILTER_REVIEWED, False: conflict_pb2.REVIEW_FILTER_UNREVIEWED}


class Conflicts:
    """The ledger of dropped values, and the keys with several values.

    A settlement replaces exactly what its caller has read, or raises `ConflictMovedError`.
    """

    def __init__(self, scope: Scope) -> None:
        self._scope = scope

    async def list(
        self,
        prefix: Data = b"",
        *,
        region: str | None = None,
        since: datetime | None = None,
        reviewed: bool | None = None,
        limit: int = 100,
    ) -> Listing[Conflict]:
        """The writes that were dropped, newest first, without values. `region` is the one whose write has lost."""
        request = conflict_pb2.ListConflictsRequest(
            namespace=self._scope.namespace,
            key_prefix=encode.data(prefix, "a prefix"),
            origin_region=region,
            since_time=None if since is None else encode.timestamp(since),
            review_filter=_FILTERS[reviewed],
        )
        rows: Listing[Conflict] = Listing()
        while _wants_page(rows, request, limit):
            reply = await self._ask(methods.LIST_CONFLICTS, request)
            rows.extend(map(ledger.conflict, reply.conflicts))
            if not _turn_page(rows, request, reply):
                break
        return rows

    async def list_open(self, prefix: Data = b"", *, limit: int = 100) -> Listing[Entry]:
        """The keys that have siblings, oldest conflict first, without values."""
        request = conflict_pb2.ListOpenConflictsRequest(
            namespace=self._scope.namespace, key_prefix=encode.data(prefix, "a prefix")
        )
        rows: Listing[Entry] = Listing()
        while _wants_page(rows, request, limit):
            reply = await self._ask(methods.LIST_OPEN_CONFLICTS, request)
            rows.extend(decode.entry(conflict.key, conflict) for conflict in reply.conflicts)
            if not _turn_page(rows, request, reply):
                break
        return rows

    async def get(self, id: str) -> ConflictDetail:
        """An entry of the ledger with the dropped value, and the key's current versions."""
        request = conflict_pb2.GetConflictRequest(namespace=self._scope.namespace, id=id)
        return ledger.detail(await self._ask(methods.GET_CONFLICT, request))

    async def stats(self) -> Listing[ConflictStats]:
        request = conflict_pb2.GetConflictStatsRequest(namespace=self._scope.namespace)
        reply = await self._ask(methods.GET_CONFLICT_STATS, request)
        rows = Listing(map(ledger.stats, reply.stats))
        rows.unreachable.update(reply.unreachable)
        return rows

    async def restore(self, detail: ConflictDetail, *, request_id: RequestId | None = None) -> WriteResult:
        """Writes the dropped value again."""
        request = conflict_pb2.RestoreConflictRequest(
            namespace=self._scope.namespace, id=detail.conflict.id, context=detail.current.context
        )
        trip = self._settling(detail.conflict.key)
        return self._settled(await self._scope.once(trip, methods.RESTORE_CONFLICT, request, request_id))

    async def merge(self, detail: ConflictDetail, value: Data, *, request_id: RequestId | None = None) -> WriteResult:
        """Writes a value that combines the dropped and the current one, and marks the entry as reviewed."""
        return await self._resolve(detail.current, value, detail.conflict.id, request_id)

    async def keep(self, id: str) -> Conflict:
        """Marks an entry as reviewed. The key stays as it is."""
        return await self._review(id, reopen=False)

    async def reopen(self, id: str) -> Conflict:
        """Removes the mark of a review."""
        return await self._review(id, reopen=True)

    async def resolve(
        self, entry: Entry, choice: Version | Data | None, *, request_id: RequestId | None = None
    ) -> WriteResult:
        """Replaces the siblings of a key by one of them or by a new value. `None` deletes the key."""
        return await self._resolve(entry, choice, "", request_id)

    async def _resolve(
        self, entry: Entry, choice: Version | Data | None, conflict_id: str, request_id: RequestId | None
    ) -> WriteResult:
        request = conflict_pb2.ResolveConflictRequest(
            namespace=self._scope.namespace, key=entry.key, context=entry.context, conflict_id=conflict_id
        )
        if choice is None:
            request.delete.CopyFrom(kv_pb2.Remove())
        elif isinstance(choice, Version):
            request.dot.CopyFrom(encode.dot(choice.dot))
        else:
            request.value.CopyFrom(encode.value(choice))
        trip = self._settling(entry.key)
        return self._settled(await self._scope.once(trip, methods.RESOLVE_CONFLICT, request, request_id))

    async def _review(self, id: str, reopen: bool) -> Conflict:
        request = conflict_pb2.ReviewConflictRequest(namespace=self._scope.namespace, id=id, reopen=reopen)
        return ledger.conflict((await self._ask(methods.REVIEW_CONFLICT, request)).conflict)

    async def _ask(self, method: Method[Reply], request: Message) -> Reply:
        # The node asks the leaders of all shards before it replies.
        return await call(self._scope.trip(Purpose(Need.LATEST)), method, request, may_wait=True)

    def _settling(self, key: bytes) -> Trip:
        return self._scope.trip(Purpose(Need.CONDITIONAL_WRITE, key))

    def _settled(
        self, reply: conflict_pb2.RestoreConflictResponse | conflict_pb2.ResolveConflictResponse
    ) -> WriteResult:
        self._scope.observe(b"", reply)
        return WriteResult(decode.dot(reply.dot), decode.time(reply.write_time), reply.context)


async def read_history(scope: Scope, key: bytes, limit: int, value_bytes: int) -> History:
    request = history_pb2.GetHistoryRequest(namespace=scope.namespace, key=key, value_bytes_max=value_bytes)
    rows, trip = History(), scope.trip(Purpose(Need.LATEST, key))
    while _wants_page(rows, request, limit):
        reply = await call(trip, methods.GET_HISTORY, request, may_wait=True)
        rows.extend(map(ledger.history_write, reply.writes))
        rows.region, rows.complete = reply.region, reply.complete
        rows.complete_since = decode.optional_time(reply, "complete_since")
        if not _turn_page(rows, request, reply):
            break
    # The first page also has current writes that are older than those of later pages.
    rows.sort(key=lambda write: write.write_time, reverse=True)
    return rows


_Request = conflict_pb2.ListConflictsRequest | conflict_pb2.ListOpenConflictsRequest | history_pb2.GetHistoryRequest
_Page = conflict_pb2.ListConflictsResponse | conflict_pb2.ListOpenConflictsResponse | history_pb2.GetHistoryResponse
_Rows = Listing[Conflict] | Listing[Entry] | History


def _wants_page(rows: _Rows, request: _Request, limit: int) -> bool:
    missing = encode.integer(limit, "limit", lowest=1, bits=63) - len(rows)
    request.page_size = min(missing, _PAGE_SIZE_MAX)
    return missing > 0


def _turn_page(rows: _Rows, request: _Request, reply: _Page) -> bool:
    rows.unreachable.update(reply.unreachable)
    rows.more, request.page_token = bool(reply.next_page_token), reply.next_page_token
    return rows.more
