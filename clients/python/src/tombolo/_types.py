"""The arguments and results of reads and writes."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Generic, Literal, NamedTuple, TypeAlias, TypedDict, TypeVar

from .errors import SiblingsError

T = TypeVar("T")

Data: TypeAlias = str | bytes | bytearray | memoryview
"""A key, a value or a member of a set. Text is encoded as UTF-8."""
Duration: TypeAlias = float | timedelta
"""A number is in seconds."""
Field: TypeAlias = str | Sequence[str]
"""The name of a map's field, or the path of a nested one."""
Consistency: TypeAlias = Literal["linearizable", "causal", "local", "global"] | timedelta
"""The level of a read. A `timedelta` is the maximum staleness."""
Value: TypeAlias = "bytes | int | bool | set[bytes] | dict[str, Value] | tuple[Value, ...]"
"""Bytes, a counter, a flag, a set or a map. A tuple has fields that regions created with one name and several types."""


class Dot(NamedTuple):
    """The identity of one write within its shard, the same in every region."""

    region: int
    incarnation: int
    seq: int

    def __str__(self) -> str:
        return f"{self.region}.{self.incarnation}:{self.seq}"


class RequestId(NamedTuple):
    """Makes a write safe to repeat for ten minutes: it takes effect once."""

    client: int
    number: int


class RequestIdInDoubt(RequestId):
    """The id of a write that may have been applied."""

    repeat_in_region: str | None = None


class ReadOptions(TypedDict, total=False):
    consistency: Consistency | None
    """By default linearizable, or causal in a session that has seen something."""
    timeout: Duration | None
    """Limits the call with all its attempts; for a scan, the wait for each page."""


class WriteOptions(TypedDict, total=False):
    ack_regions: int
    """Waits until this many other regions have the write, or raises `ReplicationPendingError`."""
    request_id: RequestId | None
    """Repeats a write whose outcome is unknown."""
    timeout: Duration | None
    """Limits the call with all its attempts."""


@dataclass(frozen=True, slots=True)
class Version:
    """A value, and the write that created it."""

    value: Value | None
    """`None` if the call does not return values."""
    dot: Dot
    region: str
    write_time: datetime
    expire_time: datetime | None


@dataclass(frozen=True, slots=True)
class Entry:
    """A key as one read has seen it. False if the key is absent."""

    key: bytes
    versions: tuple[Version, ...]
    """Several versions are concurrent siblings."""
    context: bytes = field(repr=False)
    """A write with this context replaces exactly these versions."""
    settle_time: datetime | None = None
    """When the latest sibling wins, if the namespace has a `hold`."""

    def __bool__(self) -> bool:
        return bool(self.versions)

    @property
    def values(self) -> list[Value]:
        return [version.value for version in self.versions if version.value is not None]

    @property
    def value(self) -> Value | None:
        """The only value, or `None` if the key is absent. Raises `SiblingsError` if there are several."""
        if len(self.versions) > 1:
            error = SiblingsError(f"the key has {len(self.versions)} concurrent values", reason="SIBLINGS")
            error.entry = self
            raise error
        return self.versions[0].value if self.versions else None


@dataclass(frozen=True, slots=True)
class WriteResult:
    dot: Dot
    write_time: datetime
    context: bytes = field(repr=False)
    """The context of the key after this write."""
    conflict: bool = False
    """Concurrent versions remain, or the rule has dropped some."""
    sum: int | None = None
    """The last counter that the write has changed. `None` if another region has executed the request first."""


@dataclass(frozen=True, slots=True)
class CommitResult:
    """False if a check has failed, so that nothing was written."""

    committed: bool
    writes: tuple[WriteResult, ...]
    failed: dict[int, Entry]
    """The current state of the keys whose checks have failed, by the position of the check."""

    def __bool__(self) -> bool:
        return self.committed


class Listing(list[T], Generic[T]):
    """A list that says what it lacks."""

    def __init__(self, rows: Iterable[T] = ()) -> None:
        super().__init__(rows)
        self.more = False
        """Whether the limit has ended the list."""
        self.unreachable: set[str] = set()
        """Shards whose leader did not answer. Their latest rows may be missing."""
