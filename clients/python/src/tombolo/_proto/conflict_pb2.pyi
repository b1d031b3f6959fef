import datetime

from google.protobuf import timestamp_pb2 as _timestamp_pb2
from tombolo._proto import kv_pb2 as _kv_pb2
from tombolo._proto import namespace_pb2 as _namespace_pb2
from tombolo._proto import types_pb2 as _types_pb2
from tombolo._proto import watch_pb2 as _watch_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class ConflictCause(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    CONFLICT_CAUSE_UNSPECIFIED: _ClassVar[ConflictCause]
    CONFLICT_CAUSE_RULE: _ClassVar[ConflictCause]
    CONFLICT_CAUSE_BOUND: _ClassVar[ConflictCause]
    CONFLICT_CAUSE_DEADLINE: _ClassVar[ConflictCause]
    CONFLICT_CAUSE_EPOCH: _ClassVar[ConflictCause]
    CONFLICT_CAUSE_MERGED: _ClassVar[ConflictCause]
    CONFLICT_CAUSE_BLIND: _ClassVar[ConflictCause]

class ReviewOutcome(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    REVIEW_OUTCOME_UNSPECIFIED: _ClassVar[ReviewOutcome]
    REVIEW_OUTCOME_KEPT: _ClassVar[ReviewOutcome]
    REVIEW_OUTCOME_RESTORED: _ClassVar[ReviewOutcome]
    REVIEW_OUTCOME_MERGED: _ClassVar[ReviewOutcome]

class ReviewFilter(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    REVIEW_FILTER_UNSPECIFIED: _ClassVar[ReviewFilter]
    REVIEW_FILTER_UNREVIEWED: _ClassVar[ReviewFilter]
    REVIEW_FILTER_REVIEWED: _ClassVar[ReviewFilter]

class LateWriteEffect(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    LATE_WRITE_EFFECT_UNSPECIFIED: _ClassVar[LateWriteEffect]
    LATE_WRITE_EFFECT_APPLIED: _ClassVar[LateWriteEffect]
    LATE_WRITE_EFFECT_SIBLING: _ClassVar[LateWriteEffect]
    LATE_WRITE_EFFECT_DROPPED: _ClassVar[LateWriteEffect]
    LATE_WRITE_EFFECT_REPLACED: _ClassVar[LateWriteEffect]
CONFLICT_CAUSE_UNSPECIFIED: ConflictCause
CONFLICT_CAUSE_RULE: ConflictCause
CONFLICT_CAUSE_BOUND: ConflictCause
CONFLICT_CAUSE_DEADLINE: ConflictCause
CONFLICT_CAUSE_EPOCH: ConflictCause
CONFLICT_CAUSE_MERGED: ConflictCause
CONFLICT_CAUSE_BLIND: ConflictCause
REVIEW_OUTCOME_UNSPECIFIED: ReviewOutcome
REVIEW_OUTCOME_KEPT: ReviewOutcome
REVIEW_OUTCOME_RESTORED: ReviewOutcome
REVIEW_OUTCOME_MERGED: ReviewOutcome
REVIEW_FILTER_UNSPECIFIED: ReviewFilter
REVIEW_FILTER_UNREVIEWED: ReviewFilter
REVIEW_FILTER_REVIEWED: ReviewFilter
LATE_WRITE_EFFECT_UNSPECIFIED: LateWriteEffect
LATE_WRITE_EFFECT_APPLIED: LateWriteEffect
LATE_WRITE_EFFECT_SIBLING: LateWriteEffect
LATE_WRITE_EFFECT_DROPPED: LateWriteEffect
LATE_WRITE_EFFECT_REPLACED: LateWriteEffect

class Conflict(_message.Message):
    __slots__ = ("id", "namespace", "key", "winner", "loser", "resolve_time", "cause", "loser_is_delete", "bytes", "field_path", "review")
    ID_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    WINNER_FIELD_NUMBER: _ClassVar[int]
    LOSER_FIELD_NUMBER: _ClassVar[int]
    RESOLVE_TIME_FIELD_NUMBER: _ClassVar[int]
    CAUSE_FIELD_NUMBER: _ClassVar[int]
    LOSER_IS_DELETE_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    FIELD_PATH_FIELD_NUMBER: _ClassVar[int]
    REVIEW_FIELD_NUMBER: _ClassVar[int]
    id: str
    namespace: str
    key: bytes
    winner: _types_pb2.Version
    loser: _types_pb2.Version
    resolve_time: _timestamp_pb2.Timestamp
    cause: ConflictCause
    loser_is_delete: bool
    bytes: int
    field_path: _containers.RepeatedScalarFieldContainer[str]
    review: ConflictReview
    def __init__(self, id: _Optional[str] = ..., namespace: _Optional[str] = ..., key: _Optional[bytes] = ..., winner: _Optional[_Union[_types_pb2.Version, _Mapping]] = ..., loser: _Optional[_Union[_types_pb2.Version, _Mapping]] = ..., resolve_time: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., cause: _Optional[_Union[ConflictCause, str]] = ..., loser_is_delete: _Optional[bool] = ..., bytes: _Optional[int] = ..., field_path: _Optional[_Iterable[str]] = ..., review: _Optional[_Union[ConflictReview, _Mapping]] = ...) -> None: ...

class ConflictReview(_message.Message):
    __slots__ = ("outcome", "review_time")
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    REVIEW_TIME_FIELD_NUMBER: _ClassVar[int]
    outcome: ReviewOutcome
    review_time: _timestamp_pb2.Timestamp
    def __init__(self, outcome: _Optional[_Union[ReviewOutcome, str]] = ..., review_time: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ...) -> None: ...

class ListConflictsRequest(_message.Message):
    __slots__ = ("namespace", "key_prefix", "page_size", "page_token", "origin_region", "since_time", "review_filter")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    KEY_PREFIX_FIELD_NUMBER: _ClassVar[int]
    PAGE_SIZE_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    ORIGIN_REGION_FIELD_NUMBER: _ClassVar[int]
    SINCE_TIME_FIELD_NUMBER: _ClassVar[int]
    REVIEW_FILTER_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    key_prefix: bytes
    page_size: int
    page_token: str
    origin_region: str
    since_time: _timestamp_pb2.Timestamp
    review_filter: ReviewFilter
    def __init__(self, namespace: _Optional[str] = ..., key_prefix: _Optional[bytes] = ..., page_size: _Optional[int] = ..., page_token: _Optional[str] = ..., origin_region: _Optional[str] = ..., since_time: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., review_filter: _Optional[_Union[ReviewFilter, str]] = ...) -> None: ...

class ListConflictsResponse(_message.Message):
    __slots__ = ("conflicts", "next_page_token", "unreachable", "removed_time")
    CONFLICTS_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    UNREACHABLE_FIELD_NUMBER: _ClassVar[int]
    REMOVED_TIME_FIELD_NUMBER: _ClassVar[int]
    conflicts: _containers.RepeatedCompositeFieldContainer[Conflict]
    next_page_token: str
    unreachable: _containers.RepeatedScalarFieldContainer[str]
    removed_time: _timestamp_pb2.Timestamp
    def __init__(self, conflicts: _Optional[_Iterable[_Union[Conflict, _Mapping]]] = ..., next_page_token: _Optional[str] = ..., unreachable: _Optional[_Iterable[str]] = ..., removed_time: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ...) -> None: ...

class GetConflictRequest(_message.Message):
    __slots__ = ("namespace", "id")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    id: str
    def __init__(self, namespace: _Optional[str] = ..., id: _Optional[str] = ...) -> None: ...

class GetConflictResponse(_message.Message):
    __slots__ = ("conflict", "current", "context", "rule", "unreachable")
    CONFLICT_FIELD_NUMBER: _ClassVar[int]
    CURRENT_FIELD_NUMBER: _ClassVar[int]
    CONTEXT_FIELD_NUMBER: _ClassVar[int]
    RULE_FIELD_NUMBER: _ClassVar[int]
    UNREACHABLE_FIELD_NUMBER: _ClassVar[int]
    conflict: Conflict
    current: _containers.RepeatedCompositeFieldContainer[_types_pb2.Version]
    context: bytes
    rule: _namespace_pb2.Rule
    unreachable: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, conflict: _Optional[_Union[Conflict, _Mapping]] = ..., current: _Optional[_Iterable[_Union[_types_pb2.Version, _Mapping]]] = ..., context: _Optional[bytes] = ..., rule: _Optional[_Union[_namespace_pb2.Rule, str]] = ..., unreachable: _Optional[_Iterable[str]] = ...) -> None: ...

class RestoreConflictRequest(_message.Message):
    __slots__ = ("namespace", "id", "request_id", "context")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    CONTEXT_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    id: str
    request_id: _types_pb2.RequestId
    context: bytes
    def __init__(self, namespace: _Optional[str] = ..., id: _Optional[str] = ..., request_id: _Optional[_Union[_types_pb2.RequestId, _Mapping]] = ..., context: _Optional[bytes] = ...) -> None: ...

class RestoreConflictResponse(_message.Message):
    __slots__ = ("dot", "context", "session_token", "write_time", "hybrid_time", "revision", "review")
    DOT_FIELD_NUMBER: _ClassVar[int]
    CONTEXT_FIELD_NUMBER: _ClassVar[int]
    SESSION_TOKEN_FIELD_NUMBER: _ClassVar[int]
    WRITE_TIME_FIELD_NUMBER: _ClassVar[int]
    HYBRID_TIME_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    REVIEW_FIELD_NUMBER: _ClassVar[int]
    dot: _types_pb2.Dot
    context: bytes
    session_token: bytes
    write_time: _timestamp_pb2.Timestamp
    hybrid_time: int
    revision: _types_pb2.Revision
    review: ConflictReview
    def __init__(self, dot: _Optional[_Union[_types_pb2.Dot, _Mapping]] = ..., context: _Optional[bytes] = ..., session_token: _Optional[bytes] = ..., write_time: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., hybrid_time: _Optional[int] = ..., revision: _Optional[_Union[_types_pb2.Revision, _Mapping]] = ..., review: _Optional[_Union[ConflictReview, _Mapping]] = ...) -> None: ...

class ReviewConflictRequest(_message.Message):
    __slots__ = ("namespace", "id", "reopen")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    REOPEN_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    id: str
    reopen: bool
    def __init__(self, namespace: _Optional[str] = ..., id: _Optional[str] = ..., reopen: _Optional[bool] = ...) -> None: ...

class ReviewConflictResponse(_message.Message):
    __slots__ = ("conflict",)
    CONFLICT_FIELD_NUMBER: _ClassVar[int]
    conflict: Conflict
    def __init__(self, conflict: _Optional[_Union[Conflict, _Mapping]] = ...) -> None: ...

class ListOpenConflictsRequest(_message.Message):
    __slots__ = ("namespace", "key_prefix", "page_size", "page_token")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    KEY_PREFIX_FIELD_NUMBER: _ClassVar[int]
    PAGE_SIZE_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    key_prefix: bytes
    page_size: int
    page_token: str
    def __init__(self, namespace: _Optional[str] = ..., key_prefix: _Optional[bytes] = ..., page_size: _Optional[int] = ..., page_token: _Optional[str] = ...) -> None: ...

class ListOpenConflictsResponse(_message.Message):
    __slots__ = ("conflicts", "next_page_token", "unreachable")
    CONFLICTS_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    UNREACHABLE_FIELD_NUMBER: _ClassVar[int]
    conflicts: _containers.RepeatedCompositeFieldContainer[OpenConflict]
    next_page_token: str
    unreachable: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, conflicts: _Optional[_Iterable[_Union[OpenConflict, _Mapping]]] = ..., next_page_token: _Optional[str] = ..., unreachable: _Optional[_Iterable[str]] = ...) -> None: ...

class OpenConflict(_message.Message):
    __slots__ = ("key", "versions", "context", "since_time", "settle_time", "merge_error")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VERSIONS_FIELD_NUMBER: _ClassVar[int]
    CONTEXT_FIELD_NUMBER: _ClassVar[int]
    SINCE_TIME_FIELD_NUMBER: _ClassVar[int]
    SETTLE_TIME_FIELD_NUMBER: _ClassVar[int]
    MERGE_ERROR_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    versions: _containers.RepeatedCompositeFieldContainer[_types_pb2.Version]
    context: bytes
    since_time: _timestamp_pb2.Timestamp
    settle_time: _timestamp_pb2.Timestamp
    merge_error: _types_pb2.MergeError
    def __init__(self, key: _Optional[bytes] = ..., versions: _Optional[_Iterable[_Union[_types_pb2.Version, _Mapping]]] = ..., context: _Optional[bytes] = ..., since_time: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., settle_time: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., merge_error: _Optional[_Union[_types_pb2.MergeError, _Mapping]] = ...) -> None: ...

class ResolveConflictRequest(_message.Message):
    __slots__ = ("namespace", "key", "context", "dot", "value", "delete", "request_id", "conflict_id")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    CONTEXT_FIELD_NUMBER: _ClassVar[int]
    DOT_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    DELETE_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    CONFLICT_ID_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    key: bytes
    context: bytes
    dot: _types_pb2.Dot
    value: _types_pb2.Value
    delete: _kv_pb2.Remove
    request_id: _types_pb2.RequestId
    conflict_id: str
    def __init__(self, namespace: _Optional[str] = ..., key: _Optional[bytes] = ..., context: _Optional[bytes] = ..., dot: _Optional[_Union[_types_pb2.Dot, _Mapping]] = ..., value: _Optional[_Union[_types_pb2.Value, _Mapping]] = ..., delete: _Optional[_Union[_kv_pb2.Remove, _Mapping]] = ..., request_id: _Optional[_Union[_types_pb2.RequestId, _Mapping]] = ..., conflict_id: _Optional[str] = ...) -> None: ...

class ResolveConflictResponse(_message.Message):
    __slots__ = ("dot", "context", "session_token", "write_time", "hybrid_time", "revision", "review")
    DOT_FIELD_NUMBER: _ClassVar[int]
    CONTEXT_FIELD_NUMBER: _ClassVar[int]
    SESSION_TOKEN_FIELD_NUMBER: _ClassVar[int]
    WRITE_TIME_FIELD_NUMBER: _ClassVar[int]
    HYBRID_TIME_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    REVIEW_FIELD_NUMBER: _ClassVar[int]
    dot: _types_pb2.Dot
    context: bytes
    session_token: bytes
    write_time: _timestamp_pb2.Timestamp
    hybrid_time: int
    revision: _types_pb2.Revision
    review: ConflictReview
    def __init__(self, dot: _Optional[_Union[_types_pb2.Dot, _Mapping]] = ..., context: _Optional[bytes] = ..., session_token: _Optional[bytes] = ..., write_time: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., hybrid_time: _Optional[int] = ..., revision: _Optional[_Union[_types_pb2.Revision, _Mapping]] = ..., review: _Optional[_Union[ConflictReview, _Mapping]] = ...) -> None: ...

class GetConflictStatsRequest(_message.Message):
    __slots__ = ("namespace",)
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    def __init__(self, namespace: _Optional[str] = ...) -> None: ...

class GetConflictStatsResponse(_message.Message):
    __slots__ = ("stats", "unreachable", "removed_time")
    STATS_FIELD_NUMBER: _ClassVar[int]
    UNREACHABLE_FIELD_NUMBER: _ClassVar[int]
    REMOVED_TIME_FIELD_NUMBER: _ClassVar[int]
    stats: _containers.RepeatedCompositeFieldContainer[ConflictStats]
    unreachable: _containers.RepeatedScalarFieldContainer[str]
    removed_time: _timestamp_pb2.Timestamp
    def __init__(self, stats: _Optional[_Iterable[_Union[ConflictStats, _Mapping]]] = ..., unreachable: _Optional[_Iterable[str]] = ..., removed_time: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ...) -> None: ...

class ConflictStats(_message.Message):
    __slots__ = ("namespace", "winner_region", "loser_region", "cause", "count", "bytes", "oldest_time", "newest_time", "reviewed_count")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    WINNER_REGION_FIELD_NUMBER: _ClassVar[int]
    LOSER_REGION_FIELD_NUMBER: _ClassVar[int]
    CAUSE_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    OLDEST_TIME_FIELD_NUMBER: _ClassVar[int]
    NEWEST_TIME_FIELD_NUMBER: _ClassVar[int]
    REVIEWED_COUNT_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    winner_region: str
    loser_region: str
    cause: ConflictCause
    count: int
    bytes: int
    oldest_time: _timestamp_pb2.Timestamp
    newest_time: _timestamp_pb2.Timestamp
    reviewed_count: int
    def __init__(self, namespace: _Optional[str] = ..., winner_region: _Optional[str] = ..., loser_region: _Optional[str] = ..., cause: _Optional[_Union[ConflictCause, str]] = ..., count: _Optional[int] = ..., bytes: _Optional[int] = ..., oldest_time: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., newest_time: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., reviewed_count: _Optional[int] = ...) -> None: ...

class ListLateWritesRequest(_message.Message):
    __slots__ = ("namespace", "page_size", "page_token")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    PAGE_SIZE_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    page_size: int
    page_token: str
    def __init__(self, namespace: _Optional[str] = ..., page_size: _Optional[int] = ..., page_token: _Optional[str] = ...) -> None: ...

class ListLateWritesResponse(_message.Message):
    __slots__ = ("writes", "next_page_token", "missing", "unreachable")
    WRITES_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    MISSING_FIELD_NUMBER: _ClassVar[int]
    UNREACHABLE_FIELD_NUMBER: _ClassVar[int]
    writes: _containers.RepeatedCompositeFieldContainer[LateWrite]
    next_page_token: str
    missing: int
    unreachable: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, writes: _Optional[_Iterable[_Union[LateWrite, _Mapping]]] = ..., next_page_token: _Optional[str] = ..., missing: _Optional[int] = ..., unreachable: _Optional[_Iterable[str]] = ...) -> None: ...

class LateWrite(_message.Message):
    __slots__ = ("key", "version", "effect", "conflict_id", "element")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    EFFECT_FIELD_NUMBER: _ClassVar[int]
    CONFLICT_ID_FIELD_NUMBER: _ClassVar[int]
    ELEMENT_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    version: _types_pb2.Version
    effect: LateWriteEffect
    conflict_id: str
    element: _watch_pb2.Element
    def __init__(self, key: _Optional[bytes] = ..., version: _Optional[_Union[_types_pb2.Version, _Mapping]] = ..., effect: _Optional[_Union[LateWriteEffect, str]] = ..., conflict_id: _Optional[str] = ..., element: _Optional[_Union[_watch_pb2.Element, _Mapping]] = ...) -> None: ...
