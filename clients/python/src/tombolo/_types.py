"""The arguments and results of reads and writes."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Any, Generic, Literal, NamedTuple, TypeAlias, TypedDict, TypeVar

from . import _json
from .errors import InvalidArgumentError, SiblingsError, TomboloError, TypeMismatchError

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
    """By default linearizable."""
    timeout: Duration | None
    """Limits the call with all its attempts; for a scan, the wait for each page."""


class WriteOptions(TypedDict, total=False):
    ack_regions: int
    """Waits until this many other regions have the write, or raises `ReplicationPendingError`."""
    request_id: RequestId | None
    """Repeats a write whose outcome is unknown."""
    idempotency_key: str | None
    """Any text. For ten minutes, writes of one key with the same text take effect once, from whichever process."""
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
    expire_times: dict[tuple[str | bytes, ...], datetime] = field(default_factory=dict, hash=False)
    """The parts of a set or map that expire, each by the path of its field, and then the member of a set."""
    _overflows: bool = field(default=False, repr=False)


@dataclass(frozen=True, slots=True)
class Merged:
    """What the namespace's merge function makes of the siblings of a key. It is not stored."""

    value: bytes | None
    """`None` if the function deletes the key."""


@dataclass(frozen=True, slots=True)
class MergeFailure:
    """Why the merge function has no result. Only with `unavailable` can another read of the same versions have one."""

    reason: Literal[
        "declined",
        "out_of_fuel",
        "out_of_memory",
        "trap",
        "invalid_result",
        "schema_violation",
        "unavailable",
        "unknown",
    ]
    message: str


@dataclass(frozen=True, slots=True)
class Entry:
    """A key as one read has seen it. False if the key is absent."""

    key: bytes
    versions: tuple[Version, ...]
    """Several versions are concurrent siblings."""
    context: bytes = field(repr=False)
    """A write with this context replaces exactly these versions."""
    settle_time: datetime | None = None
    """When the latest sibling wins or the merged value is stored, if the namespace has a `hold`."""
    merged: Merged | None = None
    """With siblings and a merge function, a read has this or `merge_error`. A scan has neither."""
    merge_error: MergeFailure | None = None
    is_prefix: bool = False
    """In a scan with a `delimiter`: `key` stands for all keys that begin with it, and has no versions."""
    _is_outside_home: bool = field(default=False, repr=False, compare=False)

    def __bool__(self) -> bool:
        return bool(self.versions) or self.is_prefix

    @property
    def values(self) -> list[Value]:
        return [version.value for version in self.versions if version.value is not None]

    @property
    def value(self) -> Value | None:
        """The only or the merged value, or `None` if there is none. Raises `SiblingsError` if there are several."""
        if self.merged:
            return self.merged.value
        if len(self.versions) > 1:
            cause = f", and its merge function has no result: {self.merge_error.message}" if self.merge_error else ""
            error = SiblingsError(f"the key has {len(self.versions)} concurrent values{cause}", reason="SIBLINGS")
            error.entry = self
            raise error
        if self.versions and self.versions[0]._overflows:
            message = f"the counter {self.key!r} exceeds 64 bits"
            raise InvalidArgumentError(message, code="OUT_OF_RANGE", reason="COUNTER_OVERFLOW")
        return self.versions[0].value if self.versions else None

    def json(self, default: Any = None) -> Any:
        """`value` as the objects of the module `json`, or `default` if there is none."""
        text = self.value
        if text is None:
            return default
        if not isinstance(text, bytes):
            raise TypeMismatchError("the value is a typed one, not JSON", reason="TYPE_MISMATCH")
        return parse_json(text)


def parse_json(text: bytes) -> Any:
    try:
        return _json.parse(text)
    except (ValueError, RecursionError) as error:
        raise TypeMismatchError(f"the value cannot be read as JSON: {error}", reason="TYPE_MISMATCH") from None


class Page(NamedTuple):
    """A part of a scan."""

    entries: list[Entry]
    next: str | None
    """The `after` of the next page, which may be empty; `None` at the end. It fits into a URL."""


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


@dataclass(frozen=True, slots=True)
class FailedWrite:
    number: int
    """How many writes the call or the bulk writer had accepted before."""
    key: bytes
    error: TomboloError
    """Says whether it may be applied. Its `request_id` is that of a whole commit, and cannot repeat one write."""


@dataclass(frozen=True, slots=True)
class Deletion:
    """The numbers of keys that `delete_prefix` has found."""

    deleted: int
    kept: int
    """These still have a value, because of a concurrent write."""


class Listing(list[T], Generic[T]):
    """A list that says what it lacks."""

    def __init__(self, rows: Iterable[T] = ()) -> None:
        super().__init__(rows)
        self.more = False
        """Whether the limit has ended the list."""
        self.unreachable: set[str] = set()
        """Shards whose leader did not answer. Their latest rows may be missing."""
