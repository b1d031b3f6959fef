"""Gives a value a new time to live: reads it, and writes it again if the key still holds it."""

from __future__ import annotations

from dataclasses import replace
from time import monotonic

from .. import _encode as encode
from .. import _methods as methods
from .. import _status as status
from .._batch import Batch, Operations
from .._placement import Need, Purpose
from .._proto import kv_pb2
from .._types import Duration, Entry
from ..errors import PreconditionError, TypeMismatchError
from .calls import call
from .keys import Keys
from .scope import Scope


async def touch(scope: Scope, key: bytes, ttl: Duration, force: bool, ack_regions: int) -> bool:
    keys, rule = Keys(scope), (await scope.info()).rule
    if rule == "counter":
        operations = Operations()._add((), ttl, counter_touch=kv_pb2.Touch())
        return bool(await keys.commit(Batch().check_present(key).mutate(key, operations), ack_regions=ack_regions))
    if rule not in ("lww", "siblings", "json"):
        message = f"the typed values of namespace `{scope.namespace}` cannot be touched"
        raise TypeMismatchError(message, reason="TYPE_MISMATCH")
    if rule != "lww" and not force and await _has_other_regions(scope):
        raise PreconditionError(
            f"under `{rule}`, a touch would revive a value that another region replaces or deletes concurrently; "
            "pass `force=True` if that is acceptable",
            reason="TOUCH_MAY_REVIVE",
        )
    until, backoff = monotonic() + scope.timeout(), status.Backoff()
    while entry := await keys.read(key, consistency="linearizable"):
        if await keys.commit(_rewrite(rule, entry, ttl), ack_regions=ack_regions):
            return True
        pause = backoff.next()
        if monotonic() + pause >= until:
            raise PreconditionError("the key was written again during every attempt", reason="KEY_BUSY")
        await scope.router.runtime.sleep(pause)
    return False


def _rewrite(rule: str, entry: Entry, ttl: Duration) -> Batch:
    # Raises if there are siblings, which one write cannot keep.
    key, value, dot = entry.key, replace(entry, merged=None).value, entry.versions[0].dot
    if not isinstance(value, bytes):
        raise TypeMismatchError("a typed value cannot be touched", reason="TYPE_MISMATCH")
    if rule == "json":
        # These patches change nothing.
        patch = Operations()._add((), ttl, merge_patch=b"{}" if value.startswith(b"{") else value)
        # A document keeps its context when it expires.
        return Batch().check_present(key).check_context(key, entry.context).mutate(key, patch)
    batch = Batch()._check(key, replaces_in_place=encode.dot(dot)) if rule == "lww" else Batch().check_dot(key, dot)
    return batch.put(key, value, ttl=ttl)


async def _has_other_regions(scope: Scope) -> bool:
    request = kv_pb2.AwaitReplicationRequest(namespace=scope.namespace)
    reply = await call(scope.trip(Purpose(Need.LATEST), has_keys=False), methods.AWAIT_REPLICATION, request)
    return bool(reply.regions or reply.lacking)
