"""The values of a mirror, and what the events of a watch do to them. No I/O.

Invariants:
* The values belong to exactly one token. Values that are newer than their token could miss a deletion in a snapshot.
* A reset only marks the keys of its shard. Those that its snapshot does not repeat are dropped at the snapshot's end.
"""

from __future__ import annotations

import json
import math
import time
import zlib
from datetime import datetime
from typing import NamedTuple

from . import _process as process
from ._events import Change, Event, Reset, SnapshotDone, SnapshotEntry
from ._text import from_text, to_text
from ._types import Value
from .errors import InvalidArgumentError

_FORMAT = 1
# For the keys of a token that was given up. Their shards may not exist, so they stay until all snapshots have ended.
_NO_SHARD = -1


class _Item(NamedTuple):
    value: bytes
    expires: float | None
    shard: int
    is_marked: bool

    def is_live(self, now: float) -> bool:
        return self.expires is None or now < self.expires


class Copy:
    def __init__(self, namespace: str, prefix: bytes) -> None:
        self.namespace, self.prefix = namespace, prefix
        self.token = b""
        self.version = 0
        self.is_complete = False
        """Whether it was loaded, or a snapshot of all shards has ended."""
        self._items: dict[bytes, _Item] = {}
        self._next_expiry = math.inf

    def get(self, key: bytes) -> bytes | None:
        with process.lock:
            item = self._items.get(key)
        return item.value if item and item.is_live(time.time()) else None

    def to_dict(self) -> dict[bytes, bytes]:
        with process.lock:
            items, now = self._items.copy(), time.time()
        return {key: item.value for key, item in sorted(items.items()) if item.is_live(now)}

    def apply(self, events: list[Event], token: bytes) -> None:
        """Applies all events between the present token and this one."""
        with process.lock:
            # A child that is forked meanwhile has values that belong to no token.
            self.token = b""
            for event in events:
                self._apply(event)
            self.token = token

    def _apply(self, event: Event) -> None:
        match event:
            case Change(current=True):
                self._set(event.key, None if event.deleted else event.value, event.expire_time, event.shard)
            case SnapshotEntry(versions=(version, *_)):
                self._set(event.key, version.value, version.expire_time, event.shard)
            case SnapshotEntry():
                self._drop(event.key)
            case Reset(shard=shard):
                self._items |= {
                    key: it._replace(is_marked=True) for key, it in self._items.items() if it.shard == shard
                }
            case SnapshotDone(shard=shard, shards_left=left):
                ended = (shard,) if left else (shard, _NO_SHARD)
                for key in [key for key, it in self._items.items() if it.is_marked and it.shard in ended]:
                    self._drop(key)
                self.is_complete |= not left

    def _set(self, key: bytes, value: Value | None, expire_time: datetime | None, shard: int) -> None:
        if not isinstance(value, bytes):
            self._drop(key)
            return
        old, new = self._items.get(key), _Item(value, expire_time.timestamp() if expire_time else None, shard, False)
        self.version += old is None or (old.value, old.expires) != (new.value, new.expires)
        self._items[key] = new
        self._next_expiry = min(self._next_expiry, new.expires or math.inf)

    def _drop(self, key: bytes) -> None:
        self.version += key in self._items
        self._items.pop(key, None)

    def notice_expiry(self) -> None:
        """Counts expiry as a change, because the deletion of an expired value arrives much later."""
        with process.lock:
            if self._next_expiry <= (now := time.time()):
                self.version += 1
                later = (it.expires for it in self._items.values() if it.expires and it.is_live(now))
                # This reads every key, so it runs at most once a second.
                self._next_expiry = max(min(later, default=math.inf), now + 1)

    def start_over(self) -> None:
        """Gives up the token, and keeps the values until a new snapshot has replaced them."""
        with process.lock:
            self._items = {key: it._replace(shard=_NO_SHARD, is_marked=True) for key, it in self._items.items()}
            self.token = b""

    def save(self) -> str:
        with process.lock:
            token, items = self.token, self._items.copy()
        rows = [(key.hex(), item.value.hex(), *item[1:]) for key, item in items.items()]
        # The checksum of zlib reveals a damaged file.
        return to_text(
            zlib.compress(json.dumps([_FORMAT, self.namespace, self.prefix.hex(), token.hex(), rows]).encode())
        )

    def load(self, saved: str) -> None:
        try:
            data = from_text(saved.strip() if isinstance(saved, str) else saved, "a saved mirror")
            number, namespace, prefix, token, rows = json.loads(zlib.decompress(data))
            if number != _FORMAT:
                raise ValueError(f"it has the format {number}")
            prefix, self.token = bytes.fromhex(prefix), bytes.fromhex(token)
            self._items = {bytes.fromhex(key): _Item(bytes.fromhex(value), *rest) for key, value, *rest in rows}
        except (ValueError, zlib.error) as error:
            raise InvalidArgumentError("`saved` is damaged, or is not from `Mirror.save` of this release") from error
        if (namespace, prefix) != (self.namespace, self.prefix):
            raise InvalidArgumentError(f"`saved` is a mirror of the prefix {prefix!r} in namespace `{namespace}`")
        self._next_expiry = min((it.expires for it in self._items.values() if it.expires), default=math.inf)
        self.is_complete = True
        if not self.token:
            self.start_over()
