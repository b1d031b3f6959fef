import datetime

from google.protobuf import duration_pb2 as _duration_pb2
from google.protobuf import timestamp_pb2 as _timestamp_pb2
from tombolo._proto import types_pb2 as _types_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class MultiplexRequest(_message.Message):
    __slots__ = ("calls",)
    CALLS_FIELD_NUMBER: _ClassVar[int]
    calls: _containers.RepeatedCompositeFieldContainer[MultiplexedCall]
    def __init__(self, calls: _Optional[_Iterable[_Union[MultiplexedCall, _Mapping]]] = ...) -> None: ...

class MultiplexedCall(_message.Message):
    __slots__ = ("id", "timeout_ms", "no_forward", "get", "put", "delete", "mutate", "commit", "scan", "traceparent")
    ID_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_MS_FIELD_NUMBER: _ClassVar[int]
    NO_FORWARD_FIELD_NUMBER: _ClassVar[int]
    GET_FIELD_NUMBER: _ClassVar[int]
    PUT_FIELD_NUMBER: _ClassVar[int]
    DELETE_FIELD_NUMBER: _ClassVar[int]
    MUTATE_FIELD_NUMBER: _ClassVar[int]
    COMMIT_FIELD_NUMBER: _ClassVar[int]
    SCAN_FIELD_NUMBER: _ClassVar[int]
    TRACEPARENT_FIELD_NUMBER: _ClassVar[int]
    id: int
    timeout_ms: int
    no_forward: bool
    get: GetRequest
    put: PutRequest
    delete: DeleteRequest
    mutate: MutateRequest
    commit: CommitRequest
    scan: ScanRequest
    traceparent: str
    def __init__(self, id: _Optional[int] = ..., timeout_ms: _Optional[int] = ..., no_forward: _Optional[bool] = ..., get: _Optional[_Union[GetRequest, _Mapping]] = ..., put: _Optional[_Union[PutRequest, _Mapping]] = ..., delete: _Optional[_Union[DeleteRequest, _Mapping]] = ..., mutate: _Optional[_Union[MutateRequest, _Mapping]] = ..., commit: _Optional[_Union[CommitRequest, _Mapping]] = ..., scan: _Optional[_Union[ScanRequest, _Mapping]] = ..., traceparent: _Optional[str] = ...) -> None: ...

class MultiplexResponse(_message.Message):
    __slots__ = ("replies",)
    REPLIES_FIELD_NUMBER: _ClassVar[int]
    replies: _containers.RepeatedCompositeFieldContainer[MultiplexedReply]
    def __init__(self, replies: _Optional[_Iterable[_Union[MultiplexedReply, _Mapping]]] = ...) -> None: ...

class MultiplexedReply(_message.Message):
    __slots__ = ("id", "failed", "get", "put", "delete", "mutate", "commit", "scan", "waited_us")
    ID_FIELD_NUMBER: _ClassVar[int]
    FAILED_FIELD_NUMBER: _ClassVar[int]
    GET_FIELD_NUMBER: _ClassVar[int]
    PUT_FIELD_NUMBER: _ClassVar[int]
    DELETE_FIELD_NUMBER: _ClassVar[int]
    MUTATE_FIELD_NUMBER: _ClassVar[int]
    COMMIT_FIELD_NUMBER: _ClassVar[int]
    SCAN_FIELD_NUMBER: _ClassVar[int]
    WAITED_US_FIELD_NUMBER: _ClassVar[int]
    id: int
    failed: FailedCall
    get: GetResponse
    put: PutResponse
    delete: DeleteResponse
    mutate: MutateResponse
    commit: CommitResponse
    scan: ScanResponse
    waited_us: int
    def __init__(self, id: _Optional[int] = ..., failed: _Optional[_Union[FailedCall, _Mapping]] = ..., get: _Optional[_Union[GetResponse, _Mapping]] = ..., put: _Optional[_Union[PutResponse, _Mapping]] = ..., delete: _Optional[_Union[DeleteResponse, _Mapping]] = ..., mutate: _Optional[_Union[MutateResponse, _Mapping]] = ..., commit: _Optional[_Union[CommitResponse, _Mapping]] = ..., scan: _Optional[_Union[ScanResponse, _Mapping]] = ..., waited_us: _Optional[int] = ...) -> None: ...

class FailedCall(_message.Message):
    __slots__ = ("code", "message", "details")
    CODE_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    DETAILS_FIELD_NUMBER: _ClassVar[int]
    code: int
    message: str
    details: bytes
    def __init__(self, code: _Optional[int] = ..., message: _Optional[str] = ..., details: _Optional[bytes] = ...) -> None: ...

class GetRequest(_message.Message):
    __slots__ = ("namespace", "key", "consistency", "keys_only", "session_token", "field_path", "element_limit", "element_token", "only_elements", "value_of", "all_elements")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    KEYS_ONLY_FIELD_NUMBER: _ClassVar[int]
    SESSION_TOKEN_FIELD_NUMBER: _ClassVar[int]
    FIELD_PATH_FIELD_NUMBER: _ClassVar[int]
    ELEMENT_LIMIT_FIELD_NUMBER: _ClassVar[int]
    ELEMENT_TOKEN_FIELD_NUMBER: _ClassVar[int]
    ONLY_ELEMENTS_FIELD_NUMBER: _ClassVar[int]
    VALUE_OF_FIELD_NUMBER: _ClassVar[int]
    ALL_ELEMENTS_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    key: bytes
    consistency: _types_pb2.ReadConsistency
    keys_only: bool
    session_token: bytes
    field_path: _containers.RepeatedScalarFieldContainer[str]
    element_limit: int
    element_token: bytes
    only_elements: _containers.RepeatedScalarFieldContainer[bytes]
    value_of: _types_pb2.Dot
    all_elements: bool
    def __init__(self, namespace: _Optional[str] = ..., key: _Optional[bytes] = ..., consistency: _Optional[_Union[_types_pb2.ReadConsistency, _Mapping]] = ..., keys_only: _Optional[bool] = ..., session_token: _Optional[bytes] = ..., field_path: _Optional[_Iterable[str]] = ..., element_limit: _Optional[int] = ..., element_token: _Optional[bytes] = ..., only_elements: _Optional[_Iterable[bytes]] = ..., value_of: _Optional[_Union[_types_pb2.Dot, _Mapping]] = ..., all_elements: _Optional[bool] = ...) -> None: ...

class GetResponse(_message.Message):
    __slots__ = ("versions", "context", "session_token", "revision", "next_element_token", "settle_time", "merged", "merge_error", "outside_home")
    VERSIONS_FIELD_NUMBER: _ClassVar[int]
    CONTEXT_FIELD_NUMBER: _ClassVar[int]
    SESSION_TOKEN_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    NEXT_ELEMENT_TOKEN_FIELD_NUMBER: _ClassVar[int]
    SETTLE_TIME_FIELD_NUMBER: _ClassVar[int]
    MERGED_FIELD_NUMBER: _ClassVar[int]
    MERGE_ERROR_FIELD_NUMBER: _ClassVar[int]
    OUTSIDE_HOME_FIELD_NUMBER: _ClassVar[int]
    versions: _containers.RepeatedCompositeFieldContainer[_types_pb2.Version]
    context: bytes
    session_token: bytes
    revision: _types_pb2.Revision
    next_element_token: bytes
    settle_time: _timestamp_pb2.Timestamp
    merged: _types_pb2.Merged
    merge_error: _types_pb2.MergeError
    outside_home: bool
    def __init__(self, versions: _Optional[_Iterable[_Union[_types_pb2.Version, _Mapping]]] = ..., context: _Optional[bytes] = ..., session_token: _Optional[bytes] = ..., revision: _Optional[_Union[_types_pb2.Revision, _Mapping]] = ..., next_element_token: _Optional[bytes] = ..., settle_time: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., merged: _Optional[_Union[_types_pb2.Merged, _Mapping]] = ..., merge_error: _Optional[_Union[_types_pb2.MergeError, _Mapping]] = ..., outside_home: _Optional[bool] = ...) -> None: ...

class BatchGetRequest(_message.Message):
    __slots__ = ("namespace", "keys", "consistency", "keys_only", "session_token")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    KEYS_ONLY_FIELD_NUMBER: _ClassVar[int]
    SESSION_TOKEN_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    keys: _containers.RepeatedScalarFieldContainer[bytes]
    consistency: _types_pb2.ReadConsistency
    keys_only: bool
    session_token: bytes
    def __init__(self, namespace: _Optional[str] = ..., keys: _Optional[_Iterable[bytes]] = ..., consistency: _Optional[_Union[_types_pb2.ReadConsistency, _Mapping]] = ..., keys_only: _Optional[bool] = ..., session_token: _Optional[bytes] = ...) -> None: ...

class BatchGetResponse(_message.Message):
    __slots__ = ("results", "session_token")
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    SESSION_TOKEN_FIELD_NUMBER: _ClassVar[int]
    results: _containers.RepeatedCompositeFieldContainer[KeyResult]
    session_token: bytes
    def __init__(self, results: _Optional[_Iterable[_Union[KeyResult, _Mapping]]] = ..., session_token: _Optional[bytes] = ...) -> None: ...

class KeyResult(_message.Message):
    __slots__ = ("key", "versions", "context", "partial", "settle_time", "merged", "merge_error", "is_prefix", "outside_home")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VERSIONS_FIELD_NUMBER: _ClassVar[int]
    CONTEXT_FIELD_NUMBER: _ClassVar[int]
    PARTIAL_FIELD_NUMBER: _ClassVar[int]
    SETTLE_TIME_FIELD_NUMBER: _ClassVar[int]
    MERGED_FIELD_NUMBER: _ClassVar[int]
    MERGE_ERROR_FIELD_NUMBER: _ClassVar[int]
    IS_PREFIX_FIELD_NUMBER: _ClassVar[int]
    OUTSIDE_HOME_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    versions: _containers.RepeatedCompositeFieldContainer[_types_pb2.Version]
    context: bytes
    partial: bool
    settle_time: _timestamp_pb2.Timestamp
    merged: _types_pb2.Merged
    merge_error: _types_pb2.MergeError
    is_prefix: bool
    outside_home: bool
    def __init__(self, key: _Optional[bytes] = ..., versions: _Optional[_Iterable[_Union[_types_pb2.Version, _Mapping]]] = ..., context: _Optional[bytes] = ..., partial: _Optional[bool] = ..., settle_time: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., merged: _Optional[_Union[_types_pb2.Merged, _Mapping]] = ..., merge_error: _Optional[_Union[_types_pb2.MergeError, _Mapping]] = ..., is_prefix: _Optional[bool] = ..., outside_home: _Optional[bool] = ...) -> None: ...

class ScanRequest(_message.Message):
    __slots__ = ("namespace", "start_key", "end_key", "prefix", "limit", "page_token", "consistency", "reverse", "keys_only", "session_token", "delimiter", "count_only")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    START_KEY_FIELD_NUMBER: _ClassVar[int]
    END_KEY_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    REVERSE_FIELD_NUMBER: _ClassVar[int]
    KEYS_ONLY_FIELD_NUMBER: _ClassVar[int]
    SESSION_TOKEN_FIELD_NUMBER: _ClassVar[int]
    DELIMITER_FIELD_NUMBER: _ClassVar[int]
    COUNT_ONLY_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    start_key: bytes
    end_key: bytes
    prefix: bytes
    limit: int
    page_token: bytes
    consistency: _types_pb2.ReadConsistency
    reverse: bool
    keys_only: bool
    session_token: bytes
    delimiter: bytes
    count_only: bool
    def __init__(self, namespace: _Optional[str] = ..., start_key: _Optional[bytes] = ..., end_key: _Optional[bytes] = ..., prefix: _Optional[bytes] = ..., limit: _Optional[int] = ..., page_token: _Optional[bytes] = ..., consistency: _Optional[_Union[_types_pb2.ReadConsistency, _Mapping]] = ..., reverse: _Optional[bool] = ..., keys_only: _Optional[bool] = ..., session_token: _Optional[bytes] = ..., delimiter: _Optional[bytes] = ..., count_only: _Optional[bool] = ...) -> None: ...

class ScanResponse(_message.Message):
    __slots__ = ("results", "page_token", "session_token", "incomplete", "count")
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    SESSION_TOKEN_FIELD_NUMBER: _ClassVar[int]
    INCOMPLETE_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    results: _containers.RepeatedCompositeFieldContainer[KeyResult]
    page_token: bytes
    session_token: bytes
    incomplete: bool
    count: int
    def __init__(self, results: _Optional[_Iterable[_Union[KeyResult, _Mapping]]] = ..., page_token: _Optional[bytes] = ..., session_token: _Optional[bytes] = ..., incomplete: _Optional[bool] = ..., count: _Optional[int] = ...) -> None: ...

class QueryRequest(_message.Message):
    __slots__ = ("namespace", "index", "equal", "at_least", "greater_than", "at_most", "less_than", "text_prefix", "tag", "after", "allow_incomplete", "limit", "page_token", "consistency", "reverse", "keys_only", "session_token", "count_only")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    EQUAL_FIELD_NUMBER: _ClassVar[int]
    AT_LEAST_FIELD_NUMBER: _ClassVar[int]
    GREATER_THAN_FIELD_NUMBER: _ClassVar[int]
    AT_MOST_FIELD_NUMBER: _ClassVar[int]
    LESS_THAN_FIELD_NUMBER: _ClassVar[int]
    TEXT_PREFIX_FIELD_NUMBER: _ClassVar[int]
    TAG_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    ALLOW_INCOMPLETE_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    REVERSE_FIELD_NUMBER: _ClassVar[int]
    KEYS_ONLY_FIELD_NUMBER: _ClassVar[int]
    SESSION_TOKEN_FIELD_NUMBER: _ClassVar[int]
    COUNT_ONLY_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    index: str
    equal: _containers.RepeatedCompositeFieldContainer[IndexValue]
    at_least: IndexValue
    greater_than: IndexValue
    at_most: IndexValue
    less_than: IndexValue
    text_prefix: str
    tag: bytes
    after: IndexPosition
    allow_incomplete: bool
    limit: int
    page_token: bytes
    consistency: _types_pb2.ReadConsistency
    reverse: bool
    keys_only: bool
    session_token: bytes
    count_only: bool
    def __init__(self, namespace: _Optional[str] = ..., index: _Optional[str] = ..., equal: _Optional[_Iterable[_Union[IndexValue, _Mapping]]] = ..., at_least: _Optional[_Union[IndexValue, _Mapping]] = ..., greater_than: _Optional[_Union[IndexValue, _Mapping]] = ..., at_most: _Optional[_Union[IndexValue, _Mapping]] = ..., less_than: _Optional[_Union[IndexValue, _Mapping]] = ..., text_prefix: _Optional[str] = ..., tag: _Optional[bytes] = ..., after: _Optional[_Union[IndexPosition, _Mapping]] = ..., allow_incomplete: _Optional[bool] = ..., limit: _Optional[int] = ..., page_token: _Optional[bytes] = ..., consistency: _Optional[_Union[_types_pb2.ReadConsistency, _Mapping]] = ..., reverse: _Optional[bool] = ..., keys_only: _Optional[bool] = ..., session_token: _Optional[bytes] = ..., count_only: _Optional[bool] = ...) -> None: ...

class IndexValue(_message.Message):
    __slots__ = ("text", "number", "boolean", "null")
    TEXT_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    BOOLEAN_FIELD_NUMBER: _ClassVar[int]
    NULL_FIELD_NUMBER: _ClassVar[int]
    text: str
    number: str
    boolean: bool
    null: bool
    def __init__(self, text: _Optional[str] = ..., number: _Optional[str] = ..., boolean: _Optional[bool] = ..., null: _Optional[bool] = ...) -> None: ...

class IndexPosition(_message.Message):
    __slots__ = ("values", "key")
    VALUES_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    values: _containers.RepeatedCompositeFieldContainer[IndexValue]
    key: bytes
    def __init__(self, values: _Optional[_Iterable[_Union[IndexValue, _Mapping]]] = ..., key: _Optional[bytes] = ...) -> None: ...

class PutRequest(_message.Message):
    __slots__ = ("namespace", "key", "value", "context", "expire_time", "ttl", "request_id", "session_token", "ack_regions", "oversized", "client_number")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    CONTEXT_FIELD_NUMBER: _ClassVar[int]
    EXPIRE_TIME_FIELD_NUMBER: _ClassVar[int]
    TTL_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    SESSION_TOKEN_FIELD_NUMBER: _ClassVar[int]
    ACK_REGIONS_FIELD_NUMBER: _ClassVar[int]
    OVERSIZED_FIELD_NUMBER: _ClassVar[int]
    CLIENT_NUMBER_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    key: bytes
    value: _types_pb2.Value
    context: bytes
    expire_time: _timestamp_pb2.Timestamp
    ttl: _duration_pb2.Duration
    request_id: _types_pb2.RequestId
    session_token: bytes
    ack_regions: int
    oversized: bool
    client_number: int
    def __init__(self, namespace: _Optional[str] = ..., key: _Optional[bytes] = ..., value: _Optional[_Union[_types_pb2.Value, _Mapping]] = ..., context: _Optional[bytes] = ..., expire_time: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., ttl: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., request_id: _Optional[_Union[_types_pb2.RequestId, _Mapping]] = ..., session_token: _Optional[bytes] = ..., ack_regions: _Optional[int] = ..., oversized: _Optional[bool] = ..., client_number: _Optional[int] = ...) -> None: ...

class PutResponse(_message.Message):
    __slots__ = ("context", "session_token", "conflict", "dot", "write_time", "hybrid_time", "revision")
    CONTEXT_FIELD_NUMBER: _ClassVar[int]
    SESSION_TOKEN_FIELD_NUMBER: _ClassVar[int]
    CONFLICT_FIELD_NUMBER: _ClassVar[int]
    DOT_FIELD_NUMBER: _ClassVar[int]
    WRITE_TIME_FIELD_NUMBER: _ClassVar[int]
    HYBRID_TIME_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    context: bytes
    session_token: bytes
    conflict: bool
    dot: _types_pb2.Dot
    write_time: _timestamp_pb2.Timestamp
    hybrid_time: int
    revision: _types_pb2.Revision
    def __init__(self, context: _Optional[bytes] = ..., session_token: _Optional[bytes] = ..., conflict: _Optional[bool] = ..., dot: _Optional[_Union[_types_pb2.Dot, _Mapping]] = ..., write_time: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., hybrid_time: _Optional[int] = ..., revision: _Optional[_Union[_types_pb2.Revision, _Mapping]] = ...) -> None: ...

class DeleteRequest(_message.Message):
    __slots__ = ("namespace", "key", "context", "request_id", "session_token", "ack_regions", "client_number")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    CONTEXT_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    SESSION_TOKEN_FIELD_NUMBER: _ClassVar[int]
    ACK_REGIONS_FIELD_NUMBER: _ClassVar[int]
    CLIENT_NUMBER_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    key: bytes
    context: bytes
    request_id: _types_pb2.RequestId
    session_token: bytes
    ack_regions: int
    client_number: int
    def __init__(self, namespace: _Optional[str] = ..., key: _Optional[bytes] = ..., context: _Optional[bytes] = ..., request_id: _Optional[_Union[_types_pb2.RequestId, _Mapping]] = ..., session_token: _Optional[bytes] = ..., ack_regions: _Optional[int] = ..., client_number: _Optional[int] = ...) -> None: ...

class DeleteResponse(_message.Message):
    __slots__ = ("context", "session_token", "conflict", "dot", "write_time", "hybrid_time", "revision")
    CONTEXT_FIELD_NUMBER: _ClassVar[int]
    SESSION_TOKEN_FIELD_NUMBER: _ClassVar[int]
    CONFLICT_FIELD_NUMBER: _ClassVar[int]
    DOT_FIELD_NUMBER: _ClassVar[int]
    WRITE_TIME_FIELD_NUMBER: _ClassVar[int]
    HYBRID_TIME_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    context: bytes
    session_token: bytes
    conflict: bool
    dot: _types_pb2.Dot
    write_time: _timestamp_pb2.Timestamp
    hybrid_time: int
    revision: _types_pb2.Revision
    def __init__(self, context: _Optional[bytes] = ..., session_token: _Optional[bytes] = ..., conflict: _Optional[bool] = ..., dot: _Optional[_Union[_types_pb2.Dot, _Mapping]] = ..., write_time: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., hybrid_time: _Optional[int] = ..., revision: _Optional[_Union[_types_pb2.Revision, _Mapping]] = ...) -> None: ...

class Operation(_message.Message):
    __slots__ = ("field_path", "counter_add", "set_add", "set_remove", "assign", "enable", "maximum", "minimum", "delete", "merge_patch", "counter_touch", "expire_time", "ttl")
    FIELD_PATH_FIELD_NUMBER: _ClassVar[int]
    COUNTER_ADD_FIELD_NUMBER: _ClassVar[int]
    SET_ADD_FIELD_NUMBER: _ClassVar[int]
    SET_REMOVE_FIELD_NUMBER: _ClassVar[int]
    ASSIGN_FIELD_NUMBER: _ClassVar[int]
    ENABLE_FIELD_NUMBER: _ClassVar[int]
    MAXIMUM_FIELD_NUMBER: _ClassVar[int]
    MINIMUM_FIELD_NUMBER: _ClassVar[int]
    DELETE_FIELD_NUMBER: _ClassVar[int]
    MERGE_PATCH_FIELD_NUMBER: _ClassVar[int]
    COUNTER_TOUCH_FIELD_NUMBER: _ClassVar[int]
    EXPIRE_TIME_FIELD_NUMBER: _ClassVar[int]
    TTL_FIELD_NUMBER: _ClassVar[int]
    field_path: _containers.RepeatedScalarFieldContainer[str]
    counter_add: int
    set_add: _types_pb2.SetValue
    set_remove: _types_pb2.SetValue
    assign: bytes
    enable: bool
    maximum: bytes
    minimum: bytes
    delete: Remove
    merge_patch: bytes
    counter_touch: Touch
    expire_time: _timestamp_pb2.Timestamp
    ttl: _duration_pb2.Duration
    def __init__(self, field_path: _Optional[_Iterable[str]] = ..., counter_add: _Optional[int] = ..., set_add: _Optional[_Union[_types_pb2.SetValue, _Mapping]] = ..., set_remove: _Optional[_Union[_types_pb2.SetValue, _Mapping]] = ..., assign: _Optional[bytes] = ..., enable: _Optional[bool] = ..., maximum: _Optional[bytes] = ..., minimum: _Optional[bytes] = ..., delete: _Optional[_Union[Remove, _Mapping]] = ..., merge_patch: _Optional[bytes] = ..., counter_touch: _Optional[_Union[Touch, _Mapping]] = ..., expire_time: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., ttl: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ...) -> None: ...

class MutateRequest(_message.Message):
    __slots__ = ("namespace", "key", "operations", "context", "request_id", "session_token", "ack_regions", "client_number")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    OPERATIONS_FIELD_NUMBER: _ClassVar[int]
    CONTEXT_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    SESSION_TOKEN_FIELD_NUMBER: _ClassVar[int]
    ACK_REGIONS_FIELD_NUMBER: _ClassVar[int]
    CLIENT_NUMBER_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    key: bytes
    operations: _containers.RepeatedCompositeFieldContainer[Operation]
    context: bytes
    request_id: _types_pb2.RequestId
    session_token: bytes
    ack_regions: int
    client_number: int
    def __init__(self, namespace: _Optional[str] = ..., key: _Optional[bytes] = ..., operations: _Optional[_Iterable[_Union[Operation, _Mapping]]] = ..., context: _Optional[bytes] = ..., request_id: _Optional[_Union[_types_pb2.RequestId, _Mapping]] = ..., session_token: _Optional[bytes] = ..., ack_regions: _Optional[int] = ..., client_number: _Optional[int] = ...) -> None: ...

class MutateResponse(_message.Message):
    __slots__ = ("value", "context", "session_token", "dot", "revision", "results", "write_time", "hybrid_time")
    VALUE_FIELD_NUMBER: _ClassVar[int]
    CONTEXT_FIELD_NUMBER: _ClassVar[int]
    SESSION_TOKEN_FIELD_NUMBER: _ClassVar[int]
    DOT_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    WRITE_TIME_FIELD_NUMBER: _ClassVar[int]
    HYBRID_TIME_FIELD_NUMBER: _ClassVar[int]
    value: _types_pb2.Value
    context: bytes
    session_token: bytes
    dot: _types_pb2.Dot
    revision: _types_pb2.Revision
    results: _containers.RepeatedCompositeFieldContainer[OperationResult]
    write_time: _timestamp_pb2.Timestamp
    hybrid_time: int
    def __init__(self, value: _Optional[_Union[_types_pb2.Value, _Mapping]] = ..., context: _Optional[bytes] = ..., session_token: _Optional[bytes] = ..., dot: _Optional[_Union[_types_pb2.Dot, _Mapping]] = ..., revision: _Optional[_Union[_types_pb2.Revision, _Mapping]] = ..., results: _Optional[_Iterable[_Union[OperationResult, _Mapping]]] = ..., write_time: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., hybrid_time: _Optional[int] = ...) -> None: ...

class OperationResult(_message.Message):
    __slots__ = ("dot", "sum", "conflict")
    DOT_FIELD_NUMBER: _ClassVar[int]
    SUM_FIELD_NUMBER: _ClassVar[int]
    CONFLICT_FIELD_NUMBER: _ClassVar[int]
    dot: _types_pb2.Dot
    sum: int
    conflict: bool
    def __init__(self, dot: _Optional[_Union[_types_pb2.Dot, _Mapping]] = ..., sum: _Optional[int] = ..., conflict: _Optional[bool] = ...) -> None: ...

class Check(_message.Message):
    __slots__ = ("key", "absent", "dot_equals", "data_equals", "present", "context_current", "replaces_in_place", "keys_at_most")
    KEY_FIELD_NUMBER: _ClassVar[int]
    ABSENT_FIELD_NUMBER: _ClassVar[int]
    DOT_EQUALS_FIELD_NUMBER: _ClassVar[int]
    DATA_EQUALS_FIELD_NUMBER: _ClassVar[int]
    PRESENT_FIELD_NUMBER: _ClassVar[int]
    CONTEXT_CURRENT_FIELD_NUMBER: _ClassVar[int]
    REPLACES_IN_PLACE_FIELD_NUMBER: _ClassVar[int]
    KEYS_AT_MOST_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    absent: Absent
    dot_equals: _types_pb2.Dot
    data_equals: bytes
    present: Present
    context_current: bytes
    replaces_in_place: _types_pb2.Dot
    keys_at_most: KeysAtMost
    def __init__(self, key: _Optional[bytes] = ..., absent: _Optional[_Union[Absent, _Mapping]] = ..., dot_equals: _Optional[_Union[_types_pb2.Dot, _Mapping]] = ..., data_equals: _Optional[bytes] = ..., present: _Optional[_Union[Present, _Mapping]] = ..., context_current: _Optional[bytes] = ..., replaces_in_place: _Optional[_Union[_types_pb2.Dot, _Mapping]] = ..., keys_at_most: _Optional[_Union[KeysAtMost, _Mapping]] = ...) -> None: ...

class KeysAtMost(_message.Message):
    __slots__ = ("count", "start_key", "end_key")
    COUNT_FIELD_NUMBER: _ClassVar[int]
    START_KEY_FIELD_NUMBER: _ClassVar[int]
    END_KEY_FIELD_NUMBER: _ClassVar[int]
    count: int
    start_key: bytes
    end_key: bytes
    def __init__(self, count: _Optional[int] = ..., start_key: _Optional[bytes] = ..., end_key: _Optional[bytes] = ...) -> None: ...

class Absent(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Present(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Write(_message.Message):
    __slots__ = ("key", "put", "delete", "mutate", "context", "expire_time", "ttl")
    KEY_FIELD_NUMBER: _ClassVar[int]
    PUT_FIELD_NUMBER: _ClassVar[int]
    DELETE_FIELD_NUMBER: _ClassVar[int]
    MUTATE_FIELD_NUMBER: _ClassVar[int]
    CONTEXT_FIELD_NUMBER: _ClassVar[int]
    EXPIRE_TIME_FIELD_NUMBER: _ClassVar[int]
    TTL_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    put: _types_pb2.Value
    delete: Remove
    mutate: Mutation
    context: bytes
    expire_time: _timestamp_pb2.Timestamp
    ttl: _duration_pb2.Duration
    def __init__(self, key: _Optional[bytes] = ..., put: _Optional[_Union[_types_pb2.Value, _Mapping]] = ..., delete: _Optional[_Union[Remove, _Mapping]] = ..., mutate: _Optional[_Union[Mutation, _Mapping]] = ..., context: _Optional[bytes] = ..., expire_time: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., ttl: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ...) -> None: ...

class Mutation(_message.Message):
    __slots__ = ("operations",)
    OPERATIONS_FIELD_NUMBER: _ClassVar[int]
    operations: _containers.RepeatedCompositeFieldContainer[Operation]
    def __init__(self, operations: _Optional[_Iterable[_Union[Operation, _Mapping]]] = ...) -> None: ...

class Remove(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Touch(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class CommitRequest(_message.Message):
    __slots__ = ("namespace", "checks", "writes", "request_id", "session_token", "ack_regions", "attempt", "batch", "undo_plan", "cancelled_plan", "oversized", "client_number")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    CHECKS_FIELD_NUMBER: _ClassVar[int]
    WRITES_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    SESSION_TOKEN_FIELD_NUMBER: _ClassVar[int]
    ACK_REGIONS_FIELD_NUMBER: _ClassVar[int]
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    BATCH_FIELD_NUMBER: _ClassVar[int]
    UNDO_PLAN_FIELD_NUMBER: _ClassVar[int]
    CANCELLED_PLAN_FIELD_NUMBER: _ClassVar[int]
    OVERSIZED_FIELD_NUMBER: _ClassVar[int]
    CLIENT_NUMBER_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    checks: _containers.RepeatedCompositeFieldContainer[Check]
    writes: _containers.RepeatedCompositeFieldContainer[Write]
    request_id: _types_pb2.RequestId
    session_token: bytes
    ack_regions: int
    attempt: TransactionAttempt
    batch: bool
    undo_plan: int
    cancelled_plan: int
    oversized: bool
    client_number: int
    def __init__(self, namespace: _Optional[str] = ..., checks: _Optional[_Iterable[_Union[Check, _Mapping]]] = ..., writes: _Optional[_Iterable[_Union[Write, _Mapping]]] = ..., request_id: _Optional[_Union[_types_pb2.RequestId, _Mapping]] = ..., session_token: _Optional[bytes] = ..., ack_regions: _Optional[int] = ..., attempt: _Optional[_Union[TransactionAttempt, _Mapping]] = ..., batch: _Optional[bool] = ..., undo_plan: _Optional[int] = ..., cancelled_plan: _Optional[int] = ..., oversized: _Optional[bool] = ..., client_number: _Optional[int] = ...) -> None: ...

class TransactionAttempt(_message.Message):
    __slots__ = ("turn", "duration_ms", "can_wait")
    TURN_FIELD_NUMBER: _ClassVar[int]
    DURATION_MS_FIELD_NUMBER: _ClassVar[int]
    CAN_WAIT_FIELD_NUMBER: _ClassVar[int]
    turn: bytes
    duration_ms: int
    can_wait: bool
    def __init__(self, turn: _Optional[bytes] = ..., duration_ms: _Optional[int] = ..., can_wait: _Optional[bool] = ...) -> None: ...

class CommitResponse(_message.Message):
    __slots__ = ("committed", "failed_checks", "session_token", "results", "revision", "turn", "keep_waiting", "waited_ms")
    COMMITTED_FIELD_NUMBER: _ClassVar[int]
    FAILED_CHECKS_FIELD_NUMBER: _ClassVar[int]
    SESSION_TOKEN_FIELD_NUMBER: _ClassVar[int]
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    TURN_FIELD_NUMBER: _ClassVar[int]
    KEEP_WAITING_FIELD_NUMBER: _ClassVar[int]
    WAITED_MS_FIELD_NUMBER: _ClassVar[int]
    committed: bool
    failed_checks: _containers.RepeatedCompositeFieldContainer[FailedCheck]
    session_token: bytes
    results: _containers.RepeatedCompositeFieldContainer[WriteResult]
    revision: _types_pb2.Revision
    turn: bytes
    keep_waiting: bool
    waited_ms: int
    def __init__(self, committed: _Optional[bool] = ..., failed_checks: _Optional[_Iterable[_Union[FailedCheck, _Mapping]]] = ..., session_token: _Optional[bytes] = ..., results: _Optional[_Iterable[_Union[WriteResult, _Mapping]]] = ..., revision: _Optional[_Union[_types_pb2.Revision, _Mapping]] = ..., turn: _Optional[bytes] = ..., keep_waiting: _Optional[bool] = ..., waited_ms: _Optional[int] = ...) -> None: ...

class FailedCheck(_message.Message):
    __slots__ = ("check", "versions", "context")
    CHECK_FIELD_NUMBER: _ClassVar[int]
    VERSIONS_FIELD_NUMBER: _ClassVar[int]
    CONTEXT_FIELD_NUMBER: _ClassVar[int]
    check: int
    versions: _containers.RepeatedCompositeFieldContainer[_types_pb2.Version]
    context: bytes
    def __init__(self, check: _Optional[int] = ..., versions: _Optional[_Iterable[_Union[_types_pb2.Version, _Mapping]]] = ..., context: _Optional[bytes] = ...) -> None: ...

class WriteResult(_message.Message):
    __slots__ = ("context", "conflict", "dot", "hybrid_time", "sum", "write_time")
    CONTEXT_FIELD_NUMBER: _ClassVar[int]
    CONFLICT_FIELD_NUMBER: _ClassVar[int]
    DOT_FIELD_NUMBER: _ClassVar[int]
    HYBRID_TIME_FIELD_NUMBER: _ClassVar[int]
    SUM_FIELD_NUMBER: _ClassVar[int]
    WRITE_TIME_FIELD_NUMBER: _ClassVar[int]
    context: bytes
    conflict: bool
    dot: _types_pb2.Dot
    hybrid_time: int
    sum: int
    write_time: _timestamp_pb2.Timestamp
    def __init__(self, context: _Optional[bytes] = ..., conflict: _Optional[bool] = ..., dot: _Optional[_Union[_types_pb2.Dot, _Mapping]] = ..., hybrid_time: _Optional[int] = ..., sum: _Optional[int] = ..., write_time: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ...) -> None: ...

class TouchRequest(_message.Message):
    __slots__ = ("namespace", "key", "ttl", "force", "session_token", "ack_regions")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    TTL_FIELD_NUMBER: _ClassVar[int]
    FORCE_FIELD_NUMBER: _ClassVar[int]
    SESSION_TOKEN_FIELD_NUMBER: _ClassVar[int]
    ACK_REGIONS_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    key: bytes
    ttl: _duration_pb2.Duration
    force: bool
    session_token: bytes
    ack_regions: int
    def __init__(self, namespace: _Optional[str] = ..., key: _Optional[bytes] = ..., ttl: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., force: _Optional[bool] = ..., session_token: _Optional[bytes] = ..., ack_regions: _Optional[int] = ...) -> None: ...

class TouchResponse(_message.Message):
    __slots__ = ("touched", "version_count", "dot", "session_token")
    TOUCHED_FIELD_NUMBER: _ClassVar[int]
    VERSION_COUNT_FIELD_NUMBER: _ClassVar[int]
    DOT_FIELD_NUMBER: _ClassVar[int]
    SESSION_TOKEN_FIELD_NUMBER: _ClassVar[int]
    touched: bool
    version_count: int
    dot: _types_pb2.Dot
    session_token: bytes
    def __init__(self, touched: _Optional[bool] = ..., version_count: _Optional[int] = ..., dot: _Optional[_Union[_types_pb2.Dot, _Mapping]] = ..., session_token: _Optional[bytes] = ...) -> None: ...

class DeletePrefixRequest(_message.Message):
    __slots__ = ("namespace", "prefix", "all", "after_key", "dry_run", "list_keys", "page_token", "session_token", "client_number")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    ALL_FIELD_NUMBER: _ClassVar[int]
    AFTER_KEY_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    LIST_KEYS_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    SESSION_TOKEN_FIELD_NUMBER: _ClassVar[int]
    CLIENT_NUMBER_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    prefix: bytes
    all: bool
    after_key: bytes
    dry_run: bool
    list_keys: bool
    page_token: bytes
    session_token: bytes
    client_number: int
    def __init__(self, namespace: _Optional[str] = ..., prefix: _Optional[bytes] = ..., all: _Optional[bool] = ..., after_key: _Optional[bytes] = ..., dry_run: _Optional[bool] = ..., list_keys: _Optional[bool] = ..., page_token: _Optional[bytes] = ..., session_token: _Optional[bytes] = ..., client_number: _Optional[int] = ...) -> None: ...

class DeletePrefixResponse(_message.Message):
    __slots__ = ("deleted", "kept", "deleted_keys", "kept_keys", "last_key", "page_token", "next_key", "session_token")
    DELETED_FIELD_NUMBER: _ClassVar[int]
    KEPT_FIELD_NUMBER: _ClassVar[int]
    DELETED_KEYS_FIELD_NUMBER: _ClassVar[int]
    KEPT_KEYS_FIELD_NUMBER: _ClassVar[int]
    LAST_KEY_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    NEXT_KEY_FIELD_NUMBER: _ClassVar[int]
    SESSION_TOKEN_FIELD_NUMBER: _ClassVar[int]
    deleted: int
    kept: int
    deleted_keys: _containers.RepeatedScalarFieldContainer[bytes]
    kept_keys: _containers.RepeatedScalarFieldContainer[bytes]
    last_key: bytes
    page_token: bytes
    next_key: bytes
    session_token: bytes
    def __init__(self, deleted: _Optional[int] = ..., kept: _Optional[int] = ..., deleted_keys: _Optional[_Iterable[bytes]] = ..., kept_keys: _Optional[_Iterable[bytes]] = ..., last_key: _Optional[bytes] = ..., page_token: _Optional[bytes] = ..., next_key: _Optional[bytes] = ..., session_token: _Optional[bytes] = ...) -> None: ...

class JoinSessionsRequest(_message.Message):
    __slots__ = ("session_tokens", "forget_namespace_ids")
    SESSION_TOKENS_FIELD_NUMBER: _ClassVar[int]
    FORGET_NAMESPACE_IDS_FIELD_NUMBER: _ClassVar[int]
    session_tokens: _containers.RepeatedScalarFieldContainer[bytes]
    forget_namespace_ids: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, session_tokens: _Optional[_Iterable[bytes]] = ..., forget_namespace_ids: _Optional[_Iterable[int]] = ...) -> None: ...

class JoinSessionsResponse(_message.Message):
    __slots__ = ("session_token",)
    SESSION_TOKEN_FIELD_NUMBER: _ClassVar[int]
    session_token: bytes
    def __init__(self, session_token: _Optional[bytes] = ...) -> None: ...

class AwaitReplicationRequest(_message.Message):
    __slots__ = ("namespace", "session_token", "regions")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    SESSION_TOKEN_FIELD_NUMBER: _ClassVar[int]
    REGIONS_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    session_token: bytes
    regions: int
    def __init__(self, namespace: _Optional[str] = ..., session_token: _Optional[bytes] = ..., regions: _Optional[int] = ...) -> None: ...

class AwaitReplicationResponse(_message.Message):
    __slots__ = ("regions", "lacking")
    REGIONS_FIELD_NUMBER: _ClassVar[int]
    LACKING_FIELD_NUMBER: _ClassVar[int]
    regions: _containers.RepeatedScalarFieldContainer[str]
    lacking: _containers.RepeatedCompositeFieldContainer[LackingRegion]
    def __init__(self, regions: _Optional[_Iterable[str]] = ..., lacking: _Optional[_Iterable[_Union[LackingRegion, _Mapping]]] = ...) -> None: ...

class LackingRegion(_message.Message):
    __slots__ = ("region", "events")
    REGION_FIELD_NUMBER: _ClassVar[int]
    EVENTS_FIELD_NUMBER: _ClassVar[int]
    region: str
    events: int
    def __init__(self, region: _Optional[str] = ..., events: _Optional[int] = ...) -> None: ...
