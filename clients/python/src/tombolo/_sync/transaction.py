# Generated from _async/transaction.py by generate.py. Do not edit.
"""Transactions: a function reads and writes, and one commit checks that nothing it has read has changed.

A result or exception of the function leaves only if all its reads were current at one moment. Only a commit whose
checks have failed is followed by another attempt, so the writes apply at most once.

Plain writes take no turns, so a slow function could fail forever. If it only reads, its keys are therefore read and
checked without it, and it then runs on that snapshot.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from time import monotonic
from typing import Any, NamedTuple, TypeVar

from .. import _decode as decode
from .. import _encode as encode
from .. import _status as status
from .._batch import Batch, Operations
from .._proto import kv_pb2
from .._types import CommitResult, Consistency, Data, Duration, Entry, parse_json
from ..errors import (
    ConflictMovedError,
    DeadlineExceededError,
    InvalidArgumentError,
    OutcomeUnknownError,
    TomboloError,
    TypeMismatchError,
)
from .calls import can_wait
from .io import OutOfTime
from .keys import Keys
from .scope import Scope

T = TypeVar("T")
# The pauses after conflicts, for servers that give out no turns. They stay short, because a client that has won does
# not pause at all.
_PAUSE_FIRST = 0.003
_PAUSE_MAX = 0.05
# A function may run this long after the deadline, so that a read which ends then can report its own error.
_FUNCTION_GRACE = 0.25
# A commit is not sent with less time than this, or than a tenth of the transaction's. Its outcome would be unknown.
_COMMIT_TIME_MIN = 0.1
# Each key of a scan is a check of the commit.
_SCAN_KEYS_MAX = 1000


class _Query(NamedTuple):
    prefix: bytes
    start: bytes
    end: bytes | None
    limit: int | None
    reverse: bool


@dataclass
class _Reads:
    keys: dict[bytes, Entry] = field(default_factory=dict)
    scans: dict[_Query, list[Entry]] = field(default_factory=dict)

    def are_current(self, snapshot: _Reads) -> bool:
        """Whether they need no check: they are from the snapshot, or they are one read in the key's home."""
        is_alone = len(self.keys) + len(self.scans) == 1
        return self.scans.keys() <= snapshot.scans.keys() and all(
            key in snapshot.keys or (is_alone and not entry._is_outside_home) for key, entry in self.keys.items()
        )

    def checks(self) -> Batch:
        batch, scanned = Batch(), (entry for entries in self.scans.values() for entry in entries)
        for key, context in dict.fromkeys((entry.key, entry.context) for entry in (*self.keys.values(), *scanned)):
            batch.check_context(key, context)
        for (prefix, start, end, limit, reverse), entries in self.scans.items():
            # Keys behind the limit do not matter.
            if entries and len(entries) == limit:
                start, end = (entries[-1].key, end) if reverse else (start, entries[-1].key + b"\0")
            batch.check_keys_at_most(prefix, len(entries), start=start, end=end)
        return batch


class Transaction:
    """One attempt of a transaction. Its writes stay in the client until the function returns."""

    def __init__(self, scope: Scope, until: float, turn: bytes, snapshot: _Reads | None = None) -> None:
        self._snapshot = snapshot or _Reads()
        self._keys = Keys(scope)
        self._turn = turn
        self._begun = monotonic()
        self._until = until
        self._reads = _Reads()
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
        return default if text is None else parse_json(text)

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
        return self._reads.keys[encode.data(key)]

    def scan(
        self,
        prefix: Data,
        *,
        start: Data = b"",
        end: Data | None = None,
        limit: int | None = None,
        reverse: bool = False,
    ) -> list[Entry]:
        """Up to 1,000 keys with a prefix that has a whole hash tag, such as `{room7}/`.

        The transaction conflicts with any change of them, and with a new key among them. With a `limit`, changes behind
        the last key do not count. It fails if this attempt has already written in the range.
        """
        self._check_running()
        prefix, start, end = encode.key_range(prefix, start, end)
        query = _Query(prefix, start, end or None, limit, reverse)
        for key in self._writes:
            if key.startswith(prefix) and start <= key and (not end or key < end):
                raise InvalidArgumentError(f"key {key!r} was written in this transaction; scan before")
        return self._scan(query, "linearizable")

    def _scan(self, query: _Query, level: Consistency) -> list[Entry]:
        entries, limit = self._reads.scans.get(query, self._snapshot.scans.get(query)), query.limit
        if entries is None:
            found = self._keys.scan(
                query.prefix,
                start=query.start,
                end=query.end,
                limit=_SCAN_KEYS_MAX + 1 if limit is None else min(limit, _SCAN_KEYS_MAX + 1),
                reverse=query.reverse,
                consistency=level,
                timeout=self._time_left(),
            )
            entries = [entry for entry in found]  # noqa: C416, RUF100
        if len(entries) > _SCAN_KEYS_MAX:
            message = f"a transaction can scan at most {_SCAN_KEYS_MAX} keys; give a limit"
            raise InvalidArgumentError(message, reason="BATCH_TOO_LARGE")
        return [] if limit == 0 else list(self._reads.scans.setdefault(query, entries))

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
            value = self._reads.keys[key].value
            return value if isinstance(value, bytes) else None
        if write.HasField("mutate"):
            raise InvalidArgumentError(f"key {key!r} was mutated in this transaction; read it before")
        return write.put.data if write.HasField("put") else None

    def _read_again(self, stale: _Reads) -> None:
        """A region that lags would never get a snapshot of keys that change often, unless it asks their home."""
        self._fetch([key for key, entry in stale.keys.items() if entry._is_outside_home], "global")
        self._fetch(list(stale.keys))
        for query in stale.scans:
            first = self._keys.read(query.prefix, consistency="local", timeout=self._time_left())
            self._scan(query, "global" if first._is_outside_home else "linearizable")

    def _fetch(self, keys: list[bytes], level: Consistency = "linearizable") -> None:
        self._check_running()
        known, snapshot = self._reads.keys, self._snapshot.keys
        known.update((key, snapshot[key]) for key in keys if key in snapshot)
        if not (unread := [key for key in dict.fromkeys(keys) if key not in known]):
            return
        for entry in self._keys.read_many(unread, consistency=level, timeout=self._time_left()):
            if not all(isinstance(value, bytes) for value in entry.values):
                raise TypeMismatchError(
                    "a transaction can mutate a typed value, but not read it", reason="TYPE_MISMATCH"
                )
            known.setdefault(entry.key, entry)

    def _check_running(self) -> None:
        if self._has_ended:
            raise InvalidArgumentError("a transaction must not outlive its function")

    def _time_left(self) -> float:
        return max(self._until - monotonic(), 0.001)

    def _commit(self, writes: bool, ack_regions: int, time_min: float) -> CommitResult | None:
        """`None` if nothing needs a check."""
        self._has_ended = True
        batch = self._reads.checks()
        batch._writes = list(self._writes.values()) if writes else []
        self._only_reads = not batch._writes
        is_current = self._only_reads and self._reads.are_current(self._snapshot)
        has_time = monotonic() + time_min < self._until
        # Only a commit passes the turn on.
        if is_current and not (has_time and self._turn and batch._checks):
            return None
        if not has_time:
            raise _out_of_time()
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


def _out_of_time() -> TomboloError:
    return DeadlineExceededError("the transaction has no time left for its commit; nothing was written")


def run(scope: Scope, function: Callable[[Transaction], T], timeout: float, ack_regions: int) -> T:
    until, attempts, turn = monotonic() + timeout, 0, b""
    time_min = min(_COMMIT_TIME_MIN, timeout / 10)
    snapshot: _Reads | None = None
    stale: _Reads | None = None
    while True:
        attempt, snapshot = Transaction(scope, until, turn, snapshot), None
        if stale:
            attempt._read_again(stale)
            outcome = attempt._commit(False, 0, time_min)
            if outcome is None or outcome:
                snapshot, stale, turn = attempt._reads, None, b""
                continue
        else:
            try:
                result = scope.router.runtime.limit(function(attempt), until + _FUNCTION_GRACE)
            except OutOfTime:
                raise _out_of_time() from None
            except Exception:
                outcome = attempt._commit(False, 0, time_min)
                if outcome is None or outcome:
                    raise
            else:
                outcome = attempt._commit(True, ack_regions, time_min)
                if outcome is None or outcome:
                    return result
        turn, attempts = attempt._turn, attempts + 1
        stale = attempt._reads if attempt._only_reads else None
        pause = 0 if turn else min(_PAUSE_FIRST * attempts, _PAUSE_MAX) * random.uniform(0.5, 1)
        # A commit that runs into the deadline would have an unknown outcome.
        # A first snapshot may be much faster than the function.
        needed = 0 if stale and attempts == 1 else 2 * (monotonic() - attempt._begun)
        if until <= monotonic() + pause + needed:
            key = next(iter(outcome.failed.values())).key
            message = f"the transaction has met a conflict in each of {attempts} attempts, last at key {key!r}"
            raise ConflictMovedError(f"{message}; nothing was written", reason="CONFLICT_MOVED")
        scope.router.runtime.sleep(pause)
