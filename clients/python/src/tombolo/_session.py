"""Sessions, and the joining of their tokens, whose format src/core/token.rs defines.

The token of a reply covers the request's token and everything that the reply shows. Those of concurrent replies are
kept as a token set, which the next server merges into one.
"""

from __future__ import annotations

import os
import threading

from ._text import from_text, to_text
from .errors import InvalidArgumentError

_TOKEN, _TOKEN_SET = 0x22, 0x23
_MAC_BYTES = 8
_SET_MAX = 1024
_BYTES_MAX = 1 << 20

# The highest sequence number by namespace, shard, region and incarnation.
_Seen = dict[tuple[int, int, int, int], int]


class _Reader:
    def __init__(self, data: bytes) -> None:
        self._data = data
        self._at = 0

    def take(self, length: int) -> bytes:
        if self._at + length > len(self._data):
            raise InvalidArgumentError("the session token is truncated", reason="SESSION_TOKEN_INVALID")
        self._at += length
        return self._data[self._at - length : self._at]

    def varint(self) -> int:
        value = 0
        for shift in range(0, 64, 7):
            byte = self.take(1)[0]
            value |= (byte & 0x7F) << shift
            if byte < 0x80:
                return value
        raise _malformed()

    def finish(self) -> None:
        if self._at != len(self._data):
            raise _malformed()


def _malformed() -> InvalidArgumentError:
    return InvalidArgumentError("this is not a session token", reason="SESSION_TOKEN_INVALID")


def _varint(value: int) -> bytes:
    return bytes([value]) if value < 0x80 else bytes([value & 0x7F | 0x80]) + _varint(value >> 7)


def _unpack(token: bytes) -> list[bytes]:
    """The tokens of a token set, or the token itself."""
    if len(token) > _BYTES_MAX:
        raise _malformed()
    if not token or token[0] != _TOKEN_SET:
        return [token] if token else []
    reader = _Reader(token[1:])
    count = reader.varint()
    if count > _SET_MAX:
        raise _malformed()
    tokens = [reader.take(reader.varint()) for _ in range(count)]
    reader.finish()
    return tokens


def _parse(token: bytes) -> tuple[bytes, _Seen]:
    """The cluster's tag, and the content."""
    reader = _Reader(token[:-_MAC_BYTES])
    if reader.take(1)[0] != _TOKEN:
        raise _malformed()
    tag, seen = reader.take(4), {}
    for _ in range(reader.varint()):
        namespace, shard = reader.varint(), reader.varint()
        for _ in range(reader.varint()):
            region, incarnation = reader.varint(), reader.varint()
            seen[namespace, shard, region, incarnation] = reader.varint()
    reader.finish()
    return tag, seen


def _covers(left: _Seen, right: _Seen) -> bool:
    return all(left.get(actor, 0) >= seq for actor, seq in right.items())


def join(held: bytes, new: bytes) -> bytes:
    """The token that covers both, or a token set of those parts that no other covers."""
    kept = {token: _parse(token) for token in _unpack(held)}
    for token in _unpack(new):
        tag, seen = _parse(token)
        if any(tag != other for other, _ in kept.values()):
            raise InvalidArgumentError("the session token is of another cluster", reason="SESSION_TOKEN_INVALID")
        if not any(_covers(other, seen) for _, other in kept.values()):
            kept = {other: parsed for other, parsed in kept.items() if not _covers(seen, parsed[1])}
            kept[token] = (tag, seen)
    if len(kept) <= 1:
        return next(iter(kept), b"")
    parts = (_varint(len(token)) + token for token in sorted(kept))
    joined = bytes([_TOKEN_SET]) + _varint(len(kept)) + b"".join(parts)
    if len(kept) > _SET_MAX or len(joined) > _BYTES_MAX:
        raise InvalidArgumentError("the session has too many concurrent calls", reason="SESSION_TOKEN_TOO_LARGE")
    return joined


class Session:
    """Everything that one user has seen, so that they read their own writes in every region.

    Threads, tasks and clients can share a session. `Session(token)` continues one, and `from_text` one from a cookie;
    the first server that receives the token verifies it.
    """

    def __init__(self, token: bytes = b"") -> None:
        if not isinstance(token, bytes):
            raise TypeError(f"a session token must be bytes, not {type(token).__name__}")
        self._locks: dict[int, threading.Lock] = {}
        self._token = token
        # Tokens of replies that could not be joined. If the list is full, some are missing.
        self._unjoined: list[bytes] = []
        self._problem = ""

    @property
    def _lock(self) -> threading.Lock:
        """One for each process: a forked child lacks the thread that may hold its parent's."""
        process = os.getpid()
        return self._locks.get(process) or self._locks.setdefault(process, threading.Lock())

    @property
    def token(self) -> bytes:
        """The current token; empty if the session has seen nothing."""
        return self._token

    @property
    def text(self) -> str:
        """The token as text that fits into a cookie or a URL."""
        return to_text(self._token)

    @classmethod
    def from_text(cls, text: str) -> Session:
        """Continues the session with this `text`. The empty text begins a new one."""
        return cls(from_text(text, "a session token", "SESSION_TOKEN_INVALID"))

    def merge(self, token: bytes) -> None:
        """Adds everything that another session has seen, for example that of a message's sender."""
        with self._lock:
            self._token = join(self._token, token)

    def _read_token(self) -> bytes:
        with self._lock:
            if self._unjoined:
                raise InvalidArgumentError(
                    f"the session token does not cover every reply, so a read could miss data: {self._problem}"
                )
            return self._token

    def _observe(self, sent: bytes, reply: bytes) -> None:
        """Adds the token of a reply, which covers `sent`. Never fails, because the call has succeeded."""
        if not reply:
            return
        with self._lock:
            if self._token in (b"", sent, reply):
                self._token = reply
            elif not self._try_join(reply):
                self._unjoined = [*self._unjoined, reply][:_SET_MAX]
                return
            if len(self._unjoined) < _SET_MAX:
                self._unjoined = [token for token in self._unjoined if not self._try_join(token)]

    def _try_join(self, token: bytes) -> bool:
        try:
            self._token = join(self._token, token)
        except InvalidArgumentError as error:
            self._problem = error.message
            return False
        return True

    def _replace(self, sent: bytes, remaining: bytes) -> bool:
        """Replaces `sent` by a token that omits some writes, unless the session has changed since."""
        with self._lock:
            is_current = self._token == sent
            if is_current:
                self._token = remaining
            return is_current
