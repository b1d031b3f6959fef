import datetime

from google.protobuf import duration_pb2 as _duration_pb2
from google.protobuf import timestamp_pb2 as _timestamp_pb2
from tombolo._proto import types_pb2 as _types_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class OriginFilter(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    ORIGIN_FILTER_UNSPECIFIED: _ClassVar[OriginFilter]
    ORIGIN_FILTER_LOCAL: _ClassVar[OriginFilter]
    ORIGIN_FILTER_REMOTE: _ClassVar[OriginFilter]

class ChangeKind(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    CHANGE_KIND_UNSPECIFIED: _ClassVar[ChangeKind]
    CHANGE_KIND_PUT: _ClassVar[ChangeKind]
    CHANGE_KIND_DELETE: _ClassVar[ChangeKind]

class ElementKind(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    ELEMENT_KIND_UNSPECIFIED: _ClassVar[ElementKind]
    ELEMENT_KIND_REGISTER: _ClassVar[ElementKind]
    ELEMENT_KIND_COUNTER: _ClassVar[ElementKind]
    ELEMENT_KIND_SET: _ClassVar[ElementKind]
    ELEMENT_KIND_FLAG: _ClassVar[ElementKind]
    ELEMENT_KIND_MAX: _ClassVar[ElementKind]
    ELEMENT_KIND_MIN: _ClassVar[ElementKind]

class PreviousState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    PREVIOUS_STATE_UNSPECIFIED: _ClassVar[PreviousState]
    PREVIOUS_STATE_VALUE: _ClassVar[PreviousState]
    PREVIOUS_STATE_DELETED: _ClassVar[PreviousState]
    PREVIOUS_STATE_UNKNOWN: _ClassVar[PreviousState]
    PREVIOUS_STATE_TOO_LARGE: _ClassVar[PreviousState]

class ResetReason(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    RESET_REASON_UNSPECIFIED: _ClassVar[ResetReason]
    RESET_REASON_HISTORY_GONE: _ClassVar[ResetReason]
    RESET_REASON_STARTED_OVER: _ClassVar[ResetReason]
    RESET_REASON_SPLIT: _ClassVar[ResetReason]
ORIGIN_FILTER_UNSPECIFIED: OriginFilter
ORIGIN_FILTER_LOCAL: OriginFilter
ORIGIN_FILTER_REMOTE: OriginFilter
CHANGE_KIND_UNSPECIFIED: ChangeKind
CHANGE_KIND_PUT: ChangeKind
CHANGE_KIND_DELETE: ChangeKind
ELEMENT_KIND_UNSPECIFIED: ElementKind
ELEMENT_KIND_REGISTER: ElementKind
ELEMENT_KIND_COUNTER: ElementKind
ELEMENT_KIND_SET: ElementKind
ELEMENT_KIND_FLAG: ElementKind
ELEMENT_KIND_MAX: ElementKind
ELEMENT_KIND_MIN: ElementKind
PREVIOUS_STATE_UNSPECIFIED: PreviousState
PREVIOUS_STATE_VALUE: PreviousState
PREVIOUS_STATE_DELETED: PreviousState
PREVIOUS_STATE_UNKNOWN: PreviousState
PREVIOUS_STATE_TOO_LARGE: PreviousState
RESET_REASON_UNSPECIFIED: ResetReason
RESET_REASON_HISTORY_GONE: ResetReason
RESET_REASON_STARTED_OVER: ResetReason
RESET_REASON_SPLIT: ResetReason

class KeepChangesRequest(_message.Message):
    __slots__ = ("reader", "watch", "release")
    READER_FIELD_NUMBER: _ClassVar[int]
    WATCH_FIELD_NUMBER: _ClassVar[int]
    RELEASE_FIELD_NUMBER: _ClassVar[int]
    reader: str
    watch: WatchRequest
    release: bool
    def __init__(self, reader: _Optional[str] = ..., watch: _Optional[_Union[WatchRequest, _Mapping]] = ..., release: _Optional[bool] = ...) -> None: ...

class KeepChangesResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class WatchRequest(_message.Message):
    __slots__ = ("namespace", "start_key", "end_key", "resume_token", "snapshot", "origin_filter", "prefix", "origin_regions", "previous", "checkpoint_interval", "linearizable", "continue_at_splits")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    START_KEY_FIELD_NUMBER: _ClassVar[int]
    END_KEY_FIELD_NUMBER: _ClassVar[int]
    RESUME_TOKEN_FIELD_NUMBER: _ClassVar[int]
    SNAPSHOT_FIELD_NUMBER: _ClassVar[int]
    ORIGIN_FILTER_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    ORIGIN_REGIONS_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_FIELD_NUMBER: _ClassVar[int]
    CHECKPOINT_INTERVAL_FIELD_NUMBER: _ClassVar[int]
    LINEARIZABLE_FIELD_NUMBER: _ClassVar[int]
    CONTINUE_AT_SPLITS_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    start_key: bytes
    end_key: bytes
    resume_token: bytes
    snapshot: Snapshot
    origin_filter: OriginFilter
    prefix: bytes
    origin_regions: _containers.RepeatedScalarFieldContainer[str]
    previous: bool
    checkpoint_interval: _duration_pb2.Duration
    linearizable: bool
    continue_at_splits: bool
    def __init__(self, namespace: _Optional[str] = ..., start_key: _Optional[bytes] = ..., end_key: _Optional[bytes] = ..., resume_token: _Optional[bytes] = ..., snapshot: _Optional[_Union[Snapshot, _Mapping]] = ..., origin_filter: _Optional[_Union[OriginFilter, str]] = ..., prefix: _Optional[bytes] = ..., origin_regions: _Optional[_Iterable[str]] = ..., previous: _Optional[bool] = ..., checkpoint_interval: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., linearizable: _Optional[bool] = ..., continue_at_splits: _Optional[bool] = ...) -> None: ...

class Snapshot(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class WatchResponse(_message.Message):
    __slots__ = ("resume_token", "events")
    RESUME_TOKEN_FIELD_NUMBER: _ClassVar[int]
    EVENTS_FIELD_NUMBER: _ClassVar[int]
    resume_token: bytes
    events: _containers.RepeatedCompositeFieldContainer[WatchEvent]
    def __init__(self, resume_token: _Optional[bytes] = ..., events: _Optional[_Iterable[_Union[WatchEvent, _Mapping]]] = ...) -> None: ...

class WatchEvent(_message.Message):
    __slots__ = ("shard", "change", "snapshot_entry", "snapshot_done", "reset", "checkpoint")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    CHANGE_FIELD_NUMBER: _ClassVar[int]
    SNAPSHOT_ENTRY_FIELD_NUMBER: _ClassVar[int]
    SNAPSHOT_DONE_FIELD_NUMBER: _ClassVar[int]
    RESET_FIELD_NUMBER: _ClassVar[int]
    CHECKPOINT_FIELD_NUMBER: _ClassVar[int]
    shard: int
    change: Change
    snapshot_entry: SnapshotEntry
    snapshot_done: SnapshotDone
    reset: Reset
    checkpoint: Checkpoint
    def __init__(self, shard: _Optional[int] = ..., change: _Optional[_Union[Change, _Mapping]] = ..., snapshot_entry: _Optional[_Union[SnapshotEntry, _Mapping]] = ..., snapshot_done: _Optional[_Union[SnapshotDone, _Mapping]] = ..., reset: _Optional[_Union[Reset, _Mapping]] = ..., checkpoint: _Optional[_Union[Checkpoint, _Mapping]] = ...) -> None: ...

class Change(_message.Message):
    __slots__ = ("key", "kind", "dot", "version", "origin_region", "write_time", "hybrid_time", "supersedes", "previous", "conflict", "group", "current", "element", "fields")
    KEY_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    DOT_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    ORIGIN_REGION_FIELD_NUMBER: _ClassVar[int]
    WRITE_TIME_FIELD_NUMBER: _ClassVar[int]
    HYBRID_TIME_FIELD_NUMBER: _ClassVar[int]
    SUPERSEDES_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_FIELD_NUMBER: _ClassVar[int]
    CONFLICT_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    CURRENT_FIELD_NUMBER: _ClassVar[int]
    ELEMENT_FIELD_NUMBER: _ClassVar[int]
    FIELDS_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    kind: ChangeKind
    dot: _types_pb2.Dot
    version: _types_pb2.Version
    origin_region: str
    write_time: _timestamp_pb2.Timestamp
    hybrid_time: int
    supersedes: _containers.RepeatedCompositeFieldContainer[_types_pb2.Dot]
    previous: _containers.RepeatedCompositeFieldContainer[Previous]
    conflict: ChangeConflict
    group: ChangeGroup
    current: bool
    element: Element
    fields: _containers.RepeatedCompositeFieldContainer[Change]
    def __init__(self, key: _Optional[bytes] = ..., kind: _Optional[_Union[ChangeKind, str]] = ..., dot: _Optional[_Union[_types_pb2.Dot, _Mapping]] = ..., version: _Optional[_Union[_types_pb2.Version, _Mapping]] = ..., origin_region: _Optional[str] = ..., write_time: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., hybrid_time: _Optional[int] = ..., supersedes: _Optional[_Iterable[_Union[_types_pb2.Dot, _Mapping]]] = ..., previous: _Optional[_Iterable[_Union[Previous, _Mapping]]] = ..., conflict: _Optional[_Union[ChangeConflict, _Mapping]] = ..., group: _Optional[_Union[ChangeGroup, _Mapping]] = ..., current: _Optional[bool] = ..., element: _Optional[_Union[Element, _Mapping]] = ..., fields: _Optional[_Iterable[_Union[Change, _Mapping]]] = ...) -> None: ...

class Element(_message.Message):
    __slots__ = ("field_path", "kind", "member", "share_region", "share_total")
    FIELD_PATH_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    MEMBER_FIELD_NUMBER: _ClassVar[int]
    SHARE_REGION_FIELD_NUMBER: _ClassVar[int]
    SHARE_TOTAL_FIELD_NUMBER: _ClassVar[int]
    field_path: _containers.RepeatedScalarFieldContainer[str]
    kind: ElementKind
    member: bytes
    share_region: str
    share_total: int
    def __init__(self, field_path: _Optional[_Iterable[str]] = ..., kind: _Optional[_Union[ElementKind, str]] = ..., member: _Optional[bytes] = ..., share_region: _Optional[str] = ..., share_total: _Optional[int] = ...) -> None: ...

class Previous(_message.Message):
    __slots__ = ("dot", "state", "version")
    DOT_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    dot: _types_pb2.Dot
    state: PreviousState
    version: _types_pb2.Version
    def __init__(self, dot: _Optional[_Union[_types_pb2.Dot, _Mapping]] = ..., state: _Optional[_Union[PreviousState, str]] = ..., version: _Optional[_Union[_types_pb2.Version, _Mapping]] = ...) -> None: ...

class ChangeConflict(_message.Message):
    __slots__ = ("lost_to", "ledger_id", "beat", "beside")
    LOST_TO_FIELD_NUMBER: _ClassVar[int]
    LEDGER_ID_FIELD_NUMBER: _ClassVar[int]
    BEAT_FIELD_NUMBER: _ClassVar[int]
    BESIDE_FIELD_NUMBER: _ClassVar[int]
    lost_to: _types_pb2.Dot
    ledger_id: str
    beat: _containers.RepeatedCompositeFieldContainer[BeatenWrite]
    beside: _containers.RepeatedCompositeFieldContainer[_types_pb2.Dot]
    def __init__(self, lost_to: _Optional[_Union[_types_pb2.Dot, _Mapping]] = ..., ledger_id: _Optional[str] = ..., beat: _Optional[_Iterable[_Union[BeatenWrite, _Mapping]]] = ..., beside: _Optional[_Iterable[_Union[_types_pb2.Dot, _Mapping]]] = ...) -> None: ...

class BeatenWrite(_message.Message):
    __slots__ = ("dot", "ledger_id")
    DOT_FIELD_NUMBER: _ClassVar[int]
    LEDGER_ID_FIELD_NUMBER: _ClassVar[int]
    dot: _types_pb2.Dot
    ledger_id: str
    def __init__(self, dot: _Optional[_Union[_types_pb2.Dot, _Mapping]] = ..., ledger_id: _Optional[str] = ...) -> None: ...

class ChangeGroup(_message.Message):
    __slots__ = ("first_seq", "size")
    FIRST_SEQ_FIELD_NUMBER: _ClassVar[int]
    SIZE_FIELD_NUMBER: _ClassVar[int]
    first_seq: int
    size: int
    def __init__(self, first_seq: _Optional[int] = ..., size: _Optional[int] = ...) -> None: ...

class SnapshotEntry(_message.Message):
    __slots__ = ("key", "versions", "deletion", "element")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VERSIONS_FIELD_NUMBER: _ClassVar[int]
    DELETION_FIELD_NUMBER: _ClassVar[int]
    ELEMENT_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    versions: _containers.RepeatedCompositeFieldContainer[_types_pb2.Version]
    deletion: Deletion
    element: Element
    def __init__(self, key: _Optional[bytes] = ..., versions: _Optional[_Iterable[_Union[_types_pb2.Version, _Mapping]]] = ..., deletion: _Optional[_Union[Deletion, _Mapping]] = ..., element: _Optional[_Union[Element, _Mapping]] = ...) -> None: ...

class Deletion(_message.Message):
    __slots__ = ("dot", "origin_region", "write_time", "hybrid_time")
    DOT_FIELD_NUMBER: _ClassVar[int]
    ORIGIN_REGION_FIELD_NUMBER: _ClassVar[int]
    WRITE_TIME_FIELD_NUMBER: _ClassVar[int]
    HYBRID_TIME_FIELD_NUMBER: _ClassVar[int]
    dot: _types_pb2.Dot
    origin_region: str
    write_time: _timestamp_pb2.Timestamp
    hybrid_time: int
    def __init__(self, dot: _Optional[_Union[_types_pb2.Dot, _Mapping]] = ..., origin_region: _Optional[str] = ..., write_time: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., hybrid_time: _Optional[int] = ...) -> None: ...

class SnapshotDone(_message.Message):
    __slots__ = ("shards_left",)
    SHARDS_LEFT_FIELD_NUMBER: _ClassVar[int]
    shards_left: int
    def __init__(self, shards_left: _Optional[int] = ...) -> None: ...

class Reset(_message.Message):
    __slots__ = ("reason",)
    REASON_FIELD_NUMBER: _ClassVar[int]
    reason: ResetReason
    def __init__(self, reason: _Optional[_Union[ResetReason, str]] = ...) -> None: ...

class Checkpoint(_message.Message):
    __slots__ = ("shards_waiting",)
    SHARDS_WAITING_FIELD_NUMBER: _ClassVar[int]
    shards_waiting: int
    def __init__(self, shards_waiting: _Optional[int] = ...) -> None: ...
