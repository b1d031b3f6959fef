# Generated from _async/transaction.py by generate.py. Do not edit.
"""Transactions: a function reads and writes, and one commit checks that nothing it has read has changed.

A result or exception of the function leaves only if all its reads were current at one moment. Only a commit whose
checks have failed is followed by another attempt, so the writes apply at most once.

Plain writes take no turns, so a slow function could fail forever. If it only reads, its keys are therefore read and
checked without it, and it then runs on that snapshot.
"""

from __future__ import annotations

import json
import random
from collections.abc import Callable, Iterable, Mapping
from time import monotonic
from typing import Any, TypeVar

from .. import _decode as decode
from .. import _encode as encode
from .. import _status as status
from .._batch import Batch, Operations
from .._proto import kv_pb2
from .._types import CommitResult, Data, Duration, Entry
from ..errors import ConflictMovedError, InvalidArgumentError, OutcomeUnknownError, TomboloError, TypeMismatchError
from .calls import can_wait
from .keys import Keys
from .scope import Scope

T = TypeVar("T")
# The pauses after conflicts, for servers that give out no turns. They stay short, because a client that has won does
# not pause at all.
_PAUSE_FIRST = 0.003
_PAUSE_MAX = 0.05


class Transaction:
    """One attempt of a transaction. Its writes stay in the client until the function returns."""

    def __init__(self, scope: Scope, until: float, turn: bytes, snapshot: Mapping[bytes, Entry] | None = None) -> None:
        self._snapshot = snapshot or {}
        self._keys = Keys(scope)
        self._turn = turn
        self._begun = monotonic()
        self._until = until
        self._reads: dict[bytes, Entry] = {}
        self._writes: dict[bytes, kv_pb2.Write] = {}
        self._has_ended = self._only_reads = False

    def get(self, key: Data) -> bytes | None:
        """The value that this attempt has written, or else the stored one. `None` if the key is absent."""
        return (self.get_many([key]))[0]

    def get_json(self, key: Data, default: Any = None) -> Any:
        """Like `get`, for a document or another value in JSON. Returns `default` if the key is absent."""
        if encode.data(key) not in self._writes:
            return (self.read(key)).json(default)
        text = self.get(key)
        return default if text is None else json.loads(text)

    def get_many(self, keys: Iterable[Data]) -> list[bytes | None]:
        """Like `get`, for several keys at once."""
        if isinstance(keys, str | bytes):
            raise TypeError("expected a list of keys, not one key")
        names = [encode.data(key) for key in keys]
        self._fetch([name for name in names if name not in self._writes])
        return [self._value(name) for name in names]

    def read(self, key: Data) -> Entry:
        """The stored versions of a key, without the writes of this attempt. A second read returns the same."""
        self._fetch([encode.data(key)])
        return self._reads[encode.data(key)]

    def put(self, key: Data, value: Data, *, ttl: Duration | None = None) -> None:
        """Stores a value. It replaces an earlier write of the key in this attempt, and so does `delete`."""
        self._write(Batch().put(key, value, ttl=ttl))

    def put_json(self, key: Data, document: object, *, ttl: Duration | None = None) -> None:
        self._write(Batch().put_json(key, document, ttl=ttl))

    def delete(self, key: Data) -> None:
        self._write(Batch().delete(key))

    def patch(self, key: Data, patch: Mapping[str, object]) -> None:
        """Changes a document of the rule `json`, like `mutate`."""
        self.mutate(key, Operations().patch(patch))

    def mutate(self, key: Data, operations: Operations) -> None:
        """Applies typed operations, after those that this attempt already has for the key."""
        self._check_running()
        if (earlier := self._writes.get(encode.data(key))) is None:
            self._write(Batch().mutate(key, operations))
        elif earlier.HasField("mutate"):
            earlier.mutate.operations.extend(operations._operations)
        else:
            raise InvalidArgumentError("a transaction cannot mutate a key that it has put or deleted")

    def _write(self, batch: Batch) -> None:
        self._check_running()
        self._writes[batch._writes[0].key] = batch._writes[0]

    def _value(self, key: bytes) -> bytes | None:
        if (write := self._writes.get(key)) is None:
            value = self._reads[key].value
            return value if isinstance(value, bytes) else None
        if write.HasField("mutate"):
            raise InvalidArgumentError(f"key {key!r} was mutated in this transaction; read it before")
        return write.put.data if write.HasField("put") else None

    def _fetch(self, keys: list[bytes]) -> None:
        self._check_running()
        self._reads.update((key, self._snapshot[key]) for key in keys if key in self._snapshot)
        if not (unread := [key for key in dict.fromkeys(keys) if key not in self._reads]):
            return
        for entry in self._keys.read_many(unread, consistency="linearizable", timeout=self._time_left()):
            if not all(isinstance(value, bytes) for value in entry.values):
                raise TypeMismatchError(
                    "a transaction can mutate a typed value, but not read it", reason="TYPE_MISMATCH"
                )
            self._reads.setdefault(entry.key, entry)

    def _check_running(self) -> None:
        if self._has_ended:
            raise InvalidArgumentError("a transaction must not outlive its function")

    def _time_left(self) -> float:
        return max(self._until - monotonic(), 0.001)

    def _commit(self, writes: bool, ack_regions: int) -> CommitResult | None:
        """`None` if nothing needs a check: one read is current by itself, but only a commit passes the turn on."""
        self._has_ended = True
        batch = Batch()
        batch._writes = list(self._writes.values()) if writes else []
        self._only_reads = not batch._writes
        is_current = self._only_reads and (len(self._reads) <= 1 or self._reads.keys() <= self._snapshot.keys())
        if is_current and not (self._turn and self._reads):
            return None
        for key, entry in self._reads.items():
            batch.check_context(key, entry.context)
        attempt = kv_pb2.TransactionAttempt(turn=self._turn, duration_ms=int(1000 * (monotonic() - self._begun)))
        attempt.can_wait = can_wait(attempt, self._until)
        request = kv_pb2.CommitRequest(checks=batch._checks, writes=batch._writes, attempt=attempt)
        try:
            reply = self._keys._send_commit(
                request, ack_regions=ack_regions if batch._writes else 0, timeout=self._time_left()
            )
        except TomboloError as error:
            if is_current:
                return None
            if batch._writes or not isinstance(error, OutcomeUnknownError):
                raise
            raise status.without_effect(error) from None
        self._turn = reply.turn
        # The next attempt will not take that time again.
        self._begun += reply.waited_ms / 1000
        return None if is_current else decode.committed(request.checks, reply)


def run(scope: Scope, function: Callable[[Transaction], T], timeout: float, ack_regions: int) -> T:
    until, attempts, turn = monotonic() + timeout, 0, b""
    snapshot: dict[bytes, Entry] = {}
    snapshot_keys: list[bytes] = []
    while True:
        attempt, snapshot = Transaction(scope, until, turn, snapshot), {}
        if snapshot_keys:
            attempt._fetch(snapshot_keys)
            outcome = attempt._commit(False, 0)
            if outcome is None or outcome:
                snapshot, snapshot_keys, turn = attempt._reads, [], b""
                continue
        else:
            try:
                result = function(attempt)
            except Exception:
                outcome = attempt._commit(False, 0)
                if outcome is None or outcome:
                    raise
            else:
                outcome = attempt._commit(True, ack_regions)
                if outcome is None or outcome:
                    return result
        turn, attempts = attempt._turn, attempts + 1
        snapshot_keys = list(attempt._reads) if attempt._only_reads else []
        pause = 0 if turn else min(_PAUSE_FIRST * attempts, _PAUSE_MAX) * random.uniform(0.5, 1)
        # A commit that runs into the deadline would have an unknown outcome.
        if until <= monotonic() + pause + 2 * (monotonic() - attempt._begun):
            key = next(iter(outcome.failed.values())).key
            message = f"the transaction has met a conflict in each of {attempts} attempts, last at key {key!r}"
            raise ConflictMovedError(f"{message}; nothing was written", reason="CONFLICT_MOVED")
        scope.router.runtime.sleep(pause)
