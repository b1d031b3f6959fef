import datetime

from google.protobuf import timestamp_pb2 as _timestamp_pb2
from tombolo._proto import conflict_pb2 as _conflict_pb2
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

class HistoryKind(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    HISTORY_KIND_UNSPECIFIED: _ClassVar[HistoryKind]
    HISTORY_KIND_PUT: _ClassVar[HistoryKind]
    HISTORY_KIND_DELETE: _ClassVar[HistoryKind]
    HISTORY_KIND_EXPIRE: _ClassVar[HistoryKind]

class HistoryState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    HISTORY_STATE_UNSPECIFIED: _ClassVar[HistoryState]
    HISTORY_STATE_CURRENT: _ClassVar[HistoryState]
    HISTORY_STATE_OVERWRITTEN: _ClassVar[HistoryState]
    HISTORY_STATE_LOST: _ClassVar[HistoryState]
    HISTORY_STATE_GONE: _ClassVar[HistoryState]
HISTORY_KIND_UNSPECIFIED: HistoryKind
HISTORY_KIND_PUT: HistoryKind
HISTORY_KIND_DELETE: HistoryKind
HISTORY_KIND_EXPIRE: HistoryKind
HISTORY_STATE_UNSPECIFIED: HistoryState
HISTORY_STATE_CURRENT: HistoryState
HISTORY_STATE_OVERWRITTEN: HistoryState
HISTORY_STATE_LOST: HistoryState
HISTORY_STATE_GONE: HistoryState

class GetHistoryRequest(_message.Message):
    __slots__ = ("namespace", "key", "page_size", "page_token", "value_bytes_max")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    PAGE_SIZE_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    VALUE_BYTES_MAX_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    key: bytes
    page_size: int
    page_token: str
    value_bytes_max: int
    def __init__(self, namespace: _Optional[str] = ..., key: _Optional[bytes] = ..., page_size: _Optional[int] = ..., page_token: _Optional[str] = ..., value_bytes_max: _Optional[int] = ...) -> None: ...

class GetHistoryResponse(_message.Message):
    __slots__ = ("writes", "next_page_token", "complete", "complete_since", "rule", "region", "unreachable")
    WRITES_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    COMPLETE_FIELD_NUMBER: _ClassVar[int]
    COMPLETE_SINCE_FIELD_NUMBER: _ClassVar[int]
    RULE_FIELD_NUMBER: _ClassVar[int]
    REGION_FIELD_NUMBER: _ClassVar[int]
    UNREACHABLE_FIELD_NUMBER: _ClassVar[int]
    writes: _containers.RepeatedCompositeFieldContainer[HistoryWrite]
    next_page_token: str
    complete: bool
    complete_since: _timestamp_pb2.Timestamp
    rule: _namespace_pb2.Rule
    region: str
    unreachable: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, writes: _Optional[_Iterable[_Union[HistoryWrite, _Mapping]]] = ..., next_page_token: _Optional[str] = ..., complete: _Optional[bool] = ..., complete_since: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., rule: _Optional[_Union[_namespace_pb2.Rule, str]] = ..., region: _Optional[str] = ..., unreachable: _Optional[_Iterable[str]] = ...) -> None: ...

class HistoryWrite(_message.Message):
    __slots__ = ("dot", "origin_region", "write_time", "hybrid_time", "kind", "value", "value_bytes", "value_truncated", "expire_time", "state", "supersedes", "overwritten_by", "lost_to", "cause", "conflict_id", "review", "element", "stamp", "value_withheld")
    DOT_FIELD_NUMBER: _ClassVar[int]
    ORIGIN_REGION_FIELD_NUMBER: _ClassVar[int]
    WRITE_TIME_FIELD_NUMBER: _ClassVar[int]
    HYBRID_TIME_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    VALUE_BYTES_FIELD_NUMBER: _ClassVar[int]
    VALUE_TRUNCATED_FIELD_NUMBER: _ClassVar[int]
    EXPIRE_TIME_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    SUPERSEDES_FIELD_NUMBER: _ClassVar[int]
    OVERWRITTEN_BY_FIELD_NUMBER: _ClassVar[int]
    LOST_TO_FIELD_NUMBER: _ClassVar[int]
    CAUSE_FIELD_NUMBER: _ClassVar[int]
    CONFLICT_ID_FIELD_NUMBER: _ClassVar[int]
    REVIEW_FIELD_NUMBER: _ClassVar[int]
    ELEMENT_FIELD_NUMBER: _ClassVar[int]
    STAMP_FIELD_NUMBER: _ClassVar[int]
    VALUE_WITHHELD_FIELD_NUMBER: _ClassVar[int]
    dot: _types_pb2.Dot
    origin_region: str
    write_time: _timestamp_pb2.Timestamp
    hybrid_time: int
    kind: HistoryKind
    value: _types_pb2.Value
    value_bytes: int
    value_truncated: bool
    expire_time: _timestamp_pb2.Timestamp
    state: HistoryState
    supersedes: _containers.RepeatedCompositeFieldContainer[_types_pb2.Dot]
    overwritten_by: HistoryReference
    lost_to: HistoryReference
    cause: _conflict_pb2.ConflictCause
    conflict_id: str
    review: _conflict_pb2.ConflictReview
    element: _watch_pb2.Element
    stamp: Stamp
    value_withheld: bool
    def __init__(self, dot: _Optional[_Union[_types_pb2.Dot, _Mapping]] = ..., origin_region: _Optional[str] = ..., write_time: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., hybrid_time: _Optional[int] = ..., kind: _Optional[_Union[HistoryKind, str]] = ..., value: _Optional[_Union[_types_pb2.Value, _Mapping]] = ..., value_bytes: _Optional[int] = ..., value_truncated: _Optional[bool] = ..., expire_time: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., state: _Optional[_Union[HistoryState, str]] = ..., supersedes: _Optional[_Iterable[_Union[_types_pb2.Dot, _Mapping]]] = ..., overwritten_by: _Optional[_Union[HistoryReference, _Mapping]] = ..., lost_to: _Optional[_Union[HistoryReference, _Mapping]] = ..., cause: _Optional[_Union[_conflict_pb2.ConflictCause, str]] = ..., conflict_id: _Optional[str] = ..., review: _Optional[_Union[_conflict_pb2.ConflictReview, _Mapping]] = ..., element: _Optional[_Union[_watch_pb2.Element, _Mapping]] = ..., stamp: _Optional[_Union[Stamp, _Mapping]] = ..., value_withheld: _Optional[bool] = ...) -> None: ...

class Stamp(_message.Message):
    __slots__ = ("time", "user", "client", "by_region", "plan")
    TIME_FIELD_NUMBER: _ClassVar[int]
    USER_FIELD_NUMBER: _ClassVar[int]
    CLIENT_FIELD_NUMBER: _ClassVar[int]
    BY_REGION_FIELD_NUMBER: _ClassVar[int]
    PLAN_FIELD_NUMBER: _ClassVar[int]
    time: _timestamp_pb2.Timestamp
    user: str
    client: int
    by_region: bool
    plan: int
    def __init__(self, time: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., user: _Optional[str] = ..., client: _Optional[int] = ..., by_region: _Optional[bool] = ..., plan: _Optional[int] = ...) -> None: ...

class HistoryReference(_message.Message):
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
