"""Checks the arguments of calls, and converts them into fields of messages."""

from __future__ import annotations

import hashlib
import math
import os
import secrets
import threading
import time
from collections.abc import Sequence
from datetime import datetime, timedelta, timezone

from google.protobuf import duration_pb2, json_format, timestamp_pb2

from . import _json
from ._proto import kv_pb2, types_pb2
from ._types import Consistency, Data, Dot, Duration, Field, RequestId
from .errors import InvalidArgumentError, InvalidDocumentError

# Longer waits count as this long, because timers overflow.
_TIMEOUT_MAX = 30 * 24 * 3600.0
_DURATION_MAX = 10_000 * 365 * 24 * 3600.0
_LEVELS = {
    name: json_format.ParseDict({name: {}}, types_pb2.ReadConsistency())
    for name in ("linearizable", "causal", "local", "global")
}


def data(value: Data, what: str = "a key") -> bytes:
    if isinstance(value, str):
        return value.encode()
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value)
    raise TypeError(f"{what} must be str or bytes, not {type(value).__name__}")


def value(content: Data) -> types_pb2.Value:
    return types_pb2.Value(data=data(content, "a value"))


def document(content: object, what: str = "the document") -> bytes:
    try:
        return _json.write(content)
    except (ValueError, RecursionError) as error:
        raise InvalidDocumentError(f"{what} cannot be written as JSON: {error}", reason="DOCUMENT_INVALID") from None


def key_range(prefix: Data, start: Data, end: Data | None) -> tuple[bytes, bytes, bytes]:
    # In a request, an empty end means none. No key is below the byte zero.
    return data(prefix, "a prefix"), data(start), b"" if end is None else data(end) or b"\0"


def path(field: Field) -> list[str]:
    if isinstance(field, str):
        return [field]
    if not isinstance(field, Sequence) or not all(isinstance(name, str) for name in field):
        raise TypeError("a field must be a str, or a list of them")
    return list(field)


def dot(given: Dot) -> types_pb2.Dot:
    return types_pb2.Dot(region=given.region, incarnation=given.incarnation, seq=given.seq)


def integer(number: int, what: str, lowest: int = 0, bits: int = 32) -> int:
    if not isinstance(number, int) or isinstance(number, bool):
        raise TypeError(f"{what} must be an int, not {type(number).__name__}")
    if not lowest <= number < 1 << bits:
        raise InvalidArgumentError(f"{what} must be from {lowest} to {(1 << bits) - 1}, not {number}")
    return number


def seconds(given: Duration, what: str) -> float:
    number = given.total_seconds() if isinstance(given, timedelta) else given
    if not isinstance(number, int | float):
        raise TypeError(f"{what} must be a number of seconds or a timedelta, not {type(given).__name__}")
    if math.isnan(number) or number < 0:
        raise InvalidArgumentError(f"{what} must be zero or more, not {number}")
    return number


def timeout(given: Duration, what: str = "timeout") -> float:
    number = seconds(given, what)
    if number == 0:
        raise InvalidArgumentError(f"{what} must be more than zero")
    return min(max(number, 0.001), _TIMEOUT_MAX)


def duration(given: Duration, what: str) -> duration_pb2.Duration:
    message = duration_pb2.Duration()
    message.FromMicroseconds(round(min(seconds(given, what), _DURATION_MAX) * 1e6))
    return message


def timestamp(time: datetime) -> timestamp_pb2.Timestamp:
    if not isinstance(time, datetime):
        raise TypeError(f"a time must be a datetime, not {type(time).__name__}")
    message = timestamp_pb2.Timestamp()
    message.FromDatetime(time.astimezone(timezone.utc))
    return message


def set_expiry(
    write: kv_pb2.PutRequest | kv_pb2.Write | kv_pb2.Operation, ttl: Duration | None, expire_time: datetime | None
) -> None:
    if ttl is not None and expire_time is not None:
        raise InvalidArgumentError("pass either `ttl` or `expire_time`, not both")
    if ttl is not None:
        write.ttl.CopyFrom(duration(ttl, "ttl"))
    if expire_time is not None:
        write.expire_time.CopyFrom(timestamp(expire_time))


def consistency(level: Consistency) -> types_pb2.ReadConsistency:
    if isinstance(level, timedelta):
        return types_pb2.ReadConsistency(max_staleness=duration(level, "the maximum staleness"))
    if level not in _LEVELS:
        raise InvalidArgumentError(f"consistency must be {', '.join(_LEVELS)} or a timedelta, not {level!r}")
    return _LEVELS[level]


def request_id(namespace: str, key: bytes, text: str) -> RequestId:
    """The id for an idempotency key. The clients of all languages compute the same."""
    if not isinstance(text, str):
        raise TypeError(f"an idempotency key must be str, not {type(text).__name__}")
    if not text:
        raise InvalidArgumentError("the idempotency key is empty; pass `None` for a write without one")
    parts = (len(part).to_bytes(4, "big") + part for part in (namespace.encode(), key))
    digest = hashlib.sha256(b"".join(parts) + text.encode()).digest()
    return RequestId(max(int.from_bytes(digest[:8], "big"), 1), int.from_bytes(digest[8:16], "big") >> 1)


# A generated number has the highest bit, the second of its generation, and a counter in the lowest bits.
_FIRST_GENERATED = 1 << 63
_COUNTER_BITS = 24
_REPEATABLE_SECONDS = 600
# The beginning of 2026. A number with an earlier time is one that a program has chosen at random.
_FIRST_SECOND = 1_767_225_600


def is_too_old(request_id: RequestId) -> bool:
    """Whether it was generated so long ago that its result may be gone."""
    _, number = request_id
    generated_at = (number - _FIRST_GENERATED) >> _COUNTER_BITS
    return _FIRST_SECOND <= generated_at < int(time.time()) - _REPEATABLE_SECONDS


class RequestIds:
    """The request ids of one client."""

    def __init__(self) -> None:
        self._source: tuple[int, int, threading.Lock, list[int]] | None = None

    def next(self) -> RequestId:
        # Forked or cloned processes must not share ids, because the server would take their writes for repeats.
        if self._source is None or self._source[0] != os.getpid():
            # HTTP takes a smaller number in `Idempotency-Key` for a text.
            self._source = os.getpid(), secrets.randbits(64) | 1 << 52, threading.Lock(), [0]
        _, client, lock, last = self._source
        with lock:
            last[0] = max(last[0] + 1, _FIRST_GENERATED | int(time.time()) << _COUNTER_BITS)
            return RequestId(client, last[0])
