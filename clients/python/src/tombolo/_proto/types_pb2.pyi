import datetime

from google.protobuf import duration_pb2 as _duration_pb2
from google.protobuf import timestamp_pb2 as _timestamp_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class DataType(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    DATA_TYPE_UNSPECIFIED: _ClassVar[DataType]
    DATA_TYPE_REGISTER: _ClassVar[DataType]
    DATA_TYPE_MAX: _ClassVar[DataType]
    DATA_TYPE_MIN: _ClassVar[DataType]

class MergeErrorReason(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    MERGE_ERROR_REASON_UNSPECIFIED: _ClassVar[MergeErrorReason]
    MERGE_ERROR_REASON_DECLINED: _ClassVar[MergeErrorReason]
    MERGE_ERROR_REASON_OUT_OF_FUEL: _ClassVar[MergeErrorReason]
    MERGE_ERROR_REASON_OUT_OF_MEMORY: _ClassVar[MergeErrorReason]
    MERGE_ERROR_REASON_TRAP: _ClassVar[MergeErrorReason]
    MERGE_ERROR_REASON_INVALID_RESULT: _ClassVar[MergeErrorReason]
    MERGE_ERROR_REASON_SCHEMA_VIOLATION: _ClassVar[MergeErrorReason]
    MERGE_ERROR_REASON_UNAVAILABLE: _ClassVar[MergeErrorReason]
DATA_TYPE_UNSPECIFIED: DataType
DATA_TYPE_REGISTER: DataType
DATA_TYPE_MAX: DataType
DATA_TYPE_MIN: DataType
MERGE_ERROR_REASON_UNSPECIFIED: MergeErrorReason
MERGE_ERROR_REASON_DECLINED: MergeErrorReason
MERGE_ERROR_REASON_OUT_OF_FUEL: MergeErrorReason
MERGE_ERROR_REASON_OUT_OF_MEMORY: MergeErrorReason
MERGE_ERROR_REASON_TRAP: MergeErrorReason
MERGE_ERROR_REASON_INVALID_RESULT: MergeErrorReason
MERGE_ERROR_REASON_SCHEMA_VIOLATION: MergeErrorReason
MERGE_ERROR_REASON_UNAVAILABLE: MergeErrorReason

class Value(_message.Message):
    __slots__ = ("data", "counter", "set", "map", "flag", "saturated")
    DATA_FIELD_NUMBER: _ClassVar[int]
    COUNTER_FIELD_NUMBER: _ClassVar[int]
    SET_FIELD_NUMBER: _ClassVar[int]
    MAP_FIELD_NUMBER: _ClassVar[int]
    FLAG_FIELD_NUMBER: _ClassVar[int]
    SATURATED_FIELD_NUMBER: _ClassVar[int]
    data: bytes
    counter: int
    set: SetValue
    map: MapValue
    flag: bool
    saturated: bool
    def __init__(self, data: _Optional[bytes] = ..., counter: _Optional[int] = ..., set: _Optional[_Union[SetValue, _Mapping]] = ..., map: _Optional[_Union[MapValue, _Mapping]] = ..., flag: _Optional[bool] = ..., saturated: _Optional[bool] = ...) -> None: ...

class SetValue(_message.Message):
    __slots__ = ("elements", "expire_times")
    ELEMENTS_FIELD_NUMBER: _ClassVar[int]
    EXPIRE_TIMES_FIELD_NUMBER: _ClassVar[int]
    elements: _containers.RepeatedScalarFieldContainer[bytes]
    expire_times: _containers.RepeatedCompositeFieldContainer[_timestamp_pb2.Timestamp]
    def __init__(self, elements: _Optional[_Iterable[bytes]] = ..., expire_times: _Optional[_Iterable[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]]] = ...) -> None: ...

class MapValue(_message.Message):
    __slots__ = ("fields",)
    FIELDS_FIELD_NUMBER: _ClassVar[int]
    fields: _containers.RepeatedCompositeFieldContainer[MapField]
    def __init__(self, fields: _Optional[_Iterable[_Union[MapField, _Mapping]]] = ...) -> None: ...

class MapField(_message.Message):
    __slots__ = ("name", "value", "data_type", "expire_time")
    NAME_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    DATA_TYPE_FIELD_NUMBER: _ClassVar[int]
    EXPIRE_TIME_FIELD_NUMBER: _ClassVar[int]
    name: str
    value: Value
    data_type: DataType
    expire_time: _timestamp_pb2.Timestamp
    def __init__(self, name: _Optional[str] = ..., value: _Optional[_Union[Value, _Mapping]] = ..., data_type: _Optional[_Union[DataType, str]] = ..., expire_time: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ...) -> None: ...

class Dot(_message.Message):
    __slots__ = ("region", "incarnation", "seq")
    REGION_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    SEQ_FIELD_NUMBER: _ClassVar[int]
    region: int
    incarnation: int
    seq: int
    def __init__(self, region: _Optional[int] = ..., incarnation: _Optional[int] = ..., seq: _Optional[int] = ...) -> None: ...

class Version(_message.Message):
    __slots__ = ("dot", "value", "origin_region", "write_time", "hybrid_time", "expire_time", "value_omitted")
    DOT_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    ORIGIN_REGION_FIELD_NUMBER: _ClassVar[int]
    WRITE_TIME_FIELD_NUMBER: _ClassVar[int]
    HYBRID_TIME_FIELD_NUMBER: _ClassVar[int]
    EXPIRE_TIME_FIELD_NUMBER: _ClassVar[int]
    VALUE_OMITTED_FIELD_NUMBER: _ClassVar[int]
    dot: Dot
    value: Value
    origin_region: str
    write_time: _timestamp_pb2.Timestamp
    hybrid_time: int
    expire_time: _timestamp_pb2.Timestamp
    value_omitted: bool
    def __init__(self, dot: _Optional[_Union[Dot, _Mapping]] = ..., value: _Optional[_Union[Value, _Mapping]] = ..., origin_region: _Optional[str] = ..., write_time: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., hybrid_time: _Optional[int] = ..., expire_time: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., value_omitted: _Optional[bool] = ...) -> None: ...

class Merged(_message.Message):
    __slots__ = ("value", "deleted")
    VALUE_FIELD_NUMBER: _ClassVar[int]
    DELETED_FIELD_NUMBER: _ClassVar[int]
    value: Value
    deleted: bool
    def __init__(self, value: _Optional[_Union[Value, _Mapping]] = ..., deleted: _Optional[bool] = ...) -> None: ...

class MergeError(_message.Message):
    __slots__ = ("reason", "message")
    REASON_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    reason: MergeErrorReason
    message: str
    def __init__(self, reason: _Optional[_Union[MergeErrorReason, str]] = ..., message: _Optional[str] = ...) -> None: ...

class ReadConsistency(_message.Message):
    __slots__ = ("linearizable", "causal", "max_staleness", "local")
    LINEARIZABLE_FIELD_NUMBER: _ClassVar[int]
    CAUSAL_FIELD_NUMBER: _ClassVar[int]
    MAX_STALENESS_FIELD_NUMBER: _ClassVar[int]
    LOCAL_FIELD_NUMBER: _ClassVar[int]
    GLOBAL_FIELD_NUMBER: _ClassVar[int]
    linearizable: Linearizable
    causal: Causal
    max_staleness: _duration_pb2.Duration
    local: Local
    def __init__(self, linearizable: _Optional[_Union[Linearizable, _Mapping]] = ..., causal: _Optional[_Union[Causal, _Mapping]] = ..., max_staleness: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., local: _Optional[_Union[Local, _Mapping]] = ..., **kwargs) -> None: ...

class Linearizable(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Causal(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Local(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Global(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Revision(_message.Message):
    __slots__ = ("shard", "term", "index")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    shard: int
    term: int
    index: int
    def __init__(self, shard: _Optional[int] = ..., term: _Optional[int] = ..., index: _Optional[int] = ...) -> None: ...

class RequestId(_message.Message):
    __slots__ = ("client", "number")
    CLIENT_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    client: int
    number: int
    def __init__(self, client: _Optional[int] = ..., number: _Optional[int] = ...) -> None: ...
