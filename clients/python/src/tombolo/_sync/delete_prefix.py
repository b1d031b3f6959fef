# Generated from _async/delete_prefix.py by generate.py. Do not edit.
"""Deletes exactly the versions that a scan has returned, so that concurrent writes of all regions survive.

Under `lww`, a deletion checks the dot, and takes the place of the value. Under other rules, it has the scan's context.
"""

from __future__ import annotations

from .. import _encode as encode
from .. import _methods as methods
from .._batch import Batch
from .._proto import kv_pb2
from .._topology import hash_tag, regroup, shard_of
from .._types import Deletion, Entry
from ..errors import InternalError, TomboloError, TypeMismatchError
from .jobs import gather
from .keys import Keys
from .scope import Scope

_PAGE_KEYS = 1024
# Each key may need a check and a write.
_COMMIT_KEYS_MAX = 64
_TOO_LARGE = ("TOO_MANY_ELEMENTS", "MESSAGE_TOO_LARGE")


def delete_prefix(scope: Scope, prefix: bytes, dry_run: bool) -> Deletion:
    """The reads of `scope` must be linearizable."""
    # Only a deletion within a tag must outlast the catalog's shard, and so accepts a node's cached rule.
    rule, runtime = (scope.info(local=hash_tag(prefix) != prefix)).rule, scope.router.runtime
    if rule == "bounded":
        message = f"the bounded counters of `{scope.namespace}` cannot be deleted by prefix; delete each empty one"
        raise TypeMismatchError(message, reason="TYPE_MISMATCH")
    found, kept, last = 0, 0, b""
    while True:
        # It includes the last key, because the successor of the longest key is too long for a bound.
        scan = Keys(scope).scan(prefix, start=last, limit=_PAGE_KEYS, keys_only=True)
        page = [entry for entry in scan if entry.key != last]
        if not page:
            return Deletion(found - kept, kept)
        found, last = found + len(page), page[-1].key
        if not dry_run:
            commits = _commits(page, scope.shard_count())
            kept += len(gather(runtime, commits, lambda it: runtime.spawn(_delete, scope, rule, it)))


def _commits(page: list[Entry], shard_count: int) -> list[list[Entry]]:
    shards: dict[int, list[Entry]] = {}
    for entry in page:
        shards.setdefault(shard_of(entry.key, shard_count), []).append(entry)
    return [it[at : at + _COMMIT_KEYS_MAX] for it in shards.values() for at in range(0, len(it), _COMMIT_KEYS_MAX)]


def _independent() -> Batch:
    batch = Batch()
    batch._is_independent = True
    return batch


def _delete(scope: Scope, rule: str, entries: list[Entry]) -> list[bytes]:
    """Deletes entries of one shard. Returns the keys that still have a value."""
    try:
        if rule == "lww":
            return _delete_unchanged(scope, entries)
        batch = _independent()
        for entry in entries:
            batch.delete(entry.key, context=entry.context)
        Keys(scope).commit(batch)
    except TomboloError as error:
        if error.reason == "CROSS_SHARD_BATCH" and (
            children := regroup(entries, scope.shard_count(), lambda it: it.key)
        ):
            return [key for child in children for key in _delete(scope, rule, child)]
        if (half := len(entries) // 2) and error.reason in (*_TOO_LARGE, "CROSS_HOME_BATCH", "CONFLICT_MOVED"):
            return _delete(scope, rule, entries[:half]) + _delete(scope, rule, entries[half:])
        if error.reason != "CONFLICT_MOVED":  # A document that has changed is kept whole.
            raise
    request = kv_pb2.BatchGetRequest(keys=[entry.key for entry in entries], keys_only=True)
    reply = scope.read(scope.plan_read(), methods.BATCH_GET, request, entries[0].key)
    return [result.key for result in reply.results if result.versions]


def _delete_unchanged(scope: Scope, entries: list[Entry]) -> list[bytes]:
    kept: list[bytes] = []
    while entries:
        batch = _independent()
        for entry in entries:
            batch._check(entry.key, replaces_in_place=encode.dot(entry.versions[0].dot)).delete(entry.key)
        if result := Keys(scope).commit(batch):
            break
        if not result.failed:
            raise InternalError("unexpected reply: a commit failed without a failed check")
        kept += [now.key for now in result.failed.values() if now]
        entries = [entry for check, entry in enumerate(entries) if check not in result.failed]
    return kept
