import datetime

from google.protobuf import duration_pb2 as _duration_pb2
from google.protobuf import field_mask_pb2 as _field_mask_pb2
from google.protobuf import timestamp_pb2 as _timestamp_pb2
from tombolo._proto import overview_pb2 as _overview_pb2
from tombolo._proto import policy_pb2 as _policy_pb2
from tombolo._proto import types_pb2 as _types_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Rule(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    RULE_UNSPECIFIED: _ClassVar[Rule]
    RULE_LWW: _ClassVar[Rule]
    RULE_SIBLINGS: _ClassVar[Rule]
    RULE_COUNTER: _ClassVar[Rule]
    RULE_SET: _ClassVar[Rule]
    RULE_MAP: _ClassVar[Rule]
    RULE_FLAG: _ClassVar[Rule]
    RULE_MAX: _ClassVar[Rule]
    RULE_MIN: _ClassVar[Rule]
    RULE_BOUNDED: _ClassVar[Rule]
    RULE_JSON: _ClassVar[Rule]

class LeftOutCause(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    LEFT_OUT_CAUSE_UNSPECIFIED: _ClassVar[LeftOutCause]
    LEFT_OUT_CAUSE_NO_TAG: _ClassVar[LeftOutCause]
    LEFT_OUT_CAUSE_NOT_JSON: _ClassVar[LeftOutCause]
    LEFT_OUT_CAUSE_MISSING: _ClassVar[LeftOutCause]
    LEFT_OUT_CAUSE_OBJECT: _ClassVar[LeftOutCause]
    LEFT_OUT_CAUSE_ARRAY: _ClassVar[LeftOutCause]
    LEFT_OUT_CAUSE_NO_ELEMENTS: _ClassVar[LeftOutCause]
    LEFT_OUT_CAUSE_TOO_LARGE: _ClassVar[LeftOutCause]
RULE_UNSPECIFIED: Rule
RULE_LWW: Rule
RULE_SIBLINGS: Rule
RULE_COUNTER: Rule
RULE_SET: Rule
RULE_MAP: Rule
RULE_FLAG: Rule
RULE_MAX: Rule
RULE_MIN: Rule
RULE_BOUNDED: Rule
RULE_JSON: Rule
LEFT_OUT_CAUSE_UNSPECIFIED: LeftOutCause
LEFT_OUT_CAUSE_NO_TAG: LeftOutCause
LEFT_OUT_CAUSE_NOT_JSON: LeftOutCause
LEFT_OUT_CAUSE_MISSING: LeftOutCause
LEFT_OUT_CAUSE_OBJECT: LeftOutCause
LEFT_OUT_CAUSE_ARRAY: LeftOutCause
LEFT_OUT_CAUSE_NO_ELEMENTS: LeftOutCause
LEFT_OUT_CAUSE_TOO_LARGE: LeftOutCause

class Namespace(_message.Message):
    __slots__ = ("name", "id", "rule", "create_time", "etag", "hold", "policy", "policy_version")
    NAME_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    RULE_FIELD_NUMBER: _ClassVar[int]
    CREATE_TIME_FIELD_NUMBER: _ClassVar[int]
    ETAG_FIELD_NUMBER: _ClassVar[int]
    HOLD_FIELD_NUMBER: _ClassVar[int]
    POLICY_FIELD_NUMBER: _ClassVar[int]
    POLICY_VERSION_FIELD_NUMBER: _ClassVar[int]
    name: str
    id: int
    rule: Rule
    create_time: _timestamp_pb2.Timestamp
    etag: str
    hold: _duration_pb2.Duration
    policy: _policy_pb2.NamespacePolicy
    policy_version: int
    def __init__(self, name: _Optional[str] = ..., id: _Optional[int] = ..., rule: _Optional[_Union[Rule, str]] = ..., create_time: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., etag: _Optional[str] = ..., hold: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., policy: _Optional[_Union[_policy_pb2.NamespacePolicy, _Mapping]] = ..., policy_version: _Optional[int] = ...) -> None: ...

class CreateNamespaceRequest(_message.Message):
    __slots__ = ("namespace", "validate_only", "request_id", "ack_regions", "comment", "forwarded_user")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    VALIDATE_ONLY_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    ACK_REGIONS_FIELD_NUMBER: _ClassVar[int]
    COMMENT_FIELD_NUMBER: _ClassVar[int]
    FORWARDED_USER_FIELD_NUMBER: _ClassVar[int]
    namespace: Namespace
    validate_only: bool
    request_id: _types_pb2.RequestId
    ack_regions: int
    comment: str
    forwarded_user: str
    def __init__(self, namespace: _Optional[_Union[Namespace, _Mapping]] = ..., validate_only: _Optional[bool] = ..., request_id: _Optional[_Union[_types_pb2.RequestId, _Mapping]] = ..., ack_regions: _Optional[int] = ..., comment: _Optional[str] = ..., forwarded_user: _Optional[str] = ...) -> None: ...

class CreateNamespaceResponse(_message.Message):
    __slots__ = ("namespace", "plan")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    PLAN_FIELD_NUMBER: _ClassVar[int]
    namespace: Namespace
    plan: _policy_pb2.PolicyPlan
    def __init__(self, namespace: _Optional[_Union[Namespace, _Mapping]] = ..., plan: _Optional[_Union[_policy_pb2.PolicyPlan, _Mapping]] = ...) -> None: ...

class GetNamespaceRequest(_message.Message):
    __slots__ = ("name", "local")
    NAME_FIELD_NUMBER: _ClassVar[int]
    LOCAL_FIELD_NUMBER: _ClassVar[int]
    name: str
    local: bool
    def __init__(self, name: _Optional[str] = ..., local: _Optional[bool] = ...) -> None: ...

class GetNamespaceResponse(_message.Message):
    __slots__ = ("namespace",)
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    namespace: Namespace
    def __init__(self, namespace: _Optional[_Union[Namespace, _Mapping]] = ...) -> None: ...

class ListNamespacesRequest(_message.Message):
    __slots__ = ("page_size", "page_token", "local")
    PAGE_SIZE_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    LOCAL_FIELD_NUMBER: _ClassVar[int]
    page_size: int
    page_token: str
    local: bool
    def __init__(self, page_size: _Optional[int] = ..., page_token: _Optional[str] = ..., local: _Optional[bool] = ...) -> None: ...

class ListNamespacesResponse(_message.Message):
    __slots__ = ("namespaces", "next_page_token")
    NAMESPACES_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    namespaces: _containers.RepeatedCompositeFieldContainer[Namespace]
    next_page_token: str
    def __init__(self, namespaces: _Optional[_Iterable[_Union[Namespace, _Mapping]]] = ..., next_page_token: _Optional[str] = ...) -> None: ...

class ListNamespaceSizesRequest(_message.Message):
    __slots__ = ("names",)
    NAMES_FIELD_NUMBER: _ClassVar[int]
    names: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, names: _Optional[_Iterable[str]] = ...) -> None: ...

class ListNamespaceSizesResponse(_message.Message):
    __slots__ = ("sizes",)
    SIZES_FIELD_NUMBER: _ClassVar[int]
    sizes: _containers.RepeatedCompositeFieldContainer[NamespaceSize]
    def __init__(self, sizes: _Optional[_Iterable[_Union[NamespaceSize, _Mapping]]] = ...) -> None: ...

class NamespaceSize(_message.Message):
    __slots__ = ("name", "id", "total", "shards", "not_held")
    NAME_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    TOTAL_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    NOT_HELD_FIELD_NUMBER: _ClassVar[int]
    name: str
    id: int
    total: DataSize
    shards: _containers.RepeatedCompositeFieldContainer[ShardSize]
    not_held: bool
    def __init__(self, name: _Optional[str] = ..., id: _Optional[int] = ..., total: _Optional[_Union[DataSize, _Mapping]] = ..., shards: _Optional[_Iterable[_Union[ShardSize, _Mapping]]] = ..., not_held: _Optional[bool] = ...) -> None: ...

class ShardSize(_message.Message):
    __slots__ = ("shard", "size", "applied_index")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    SIZE_FIELD_NUMBER: _ClassVar[int]
    APPLIED_INDEX_FIELD_NUMBER: _ClassVar[int]
    shard: int
    size: DataSize
    applied_index: int
    def __init__(self, shard: _Optional[int] = ..., size: _Optional[_Union[DataSize, _Mapping]] = ..., applied_index: _Optional[int] = ...) -> None: ...

class DataSize(_message.Message):
    __slots__ = ("keys", "bytes", "estimated")
    KEYS_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    ESTIMATED_FIELD_NUMBER: _ClassVar[int]
    keys: int
    bytes: int
    estimated: bool
    def __init__(self, keys: _Optional[int] = ..., bytes: _Optional[int] = ..., estimated: _Optional[bool] = ...) -> None: ...

class ListIndexesRequest(_message.Message):
    __slots__ = ("name",)
    NAME_FIELD_NUMBER: _ClassVar[int]
    name: str
    def __init__(self, name: _Optional[str] = ...) -> None: ...

class ListIndexesResponse(_message.Message):
    __slots__ = ("indexes",)
    INDEXES_FIELD_NUMBER: _ClassVar[int]
    indexes: _containers.RepeatedCompositeFieldContainer[IndexStatus]
    def __init__(self, indexes: _Optional[_Iterable[_Union[IndexStatus, _Mapping]]] = ...) -> None: ...

class IndexStatus(_message.Message):
    __slots__ = ("name", "index", "ready", "built_shards", "shards", "passed_keys", "keys", "bytes", "left_out", "left_out_counted")
    NAME_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    READY_FIELD_NUMBER: _ClassVar[int]
    BUILT_SHARDS_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    PASSED_KEYS_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    LEFT_OUT_FIELD_NUMBER: _ClassVar[int]
    LEFT_OUT_COUNTED_FIELD_NUMBER: _ClassVar[int]
    name: str
    index: _policy_pb2.Index
    ready: bool
    built_shards: int
    shards: int
    passed_keys: int
    keys: int
    bytes: int
    left_out: _containers.RepeatedCompositeFieldContainer[LeftOutKeys]
    left_out_counted: bool
    def __init__(self, name: _Optional[str] = ..., index: _Optional[_Union[_policy_pb2.Index, _Mapping]] = ..., ready: _Optional[bool] = ..., built_shards: _Optional[int] = ..., shards: _Optional[int] = ..., passed_keys: _Optional[int] = ..., keys: _Optional[int] = ..., bytes: _Optional[int] = ..., left_out: _Optional[_Iterable[_Union[LeftOutKeys, _Mapping]]] = ..., left_out_counted: _Optional[bool] = ...) -> None: ...

class LeftOutKeys(_message.Message):
    __slots__ = ("cause", "field", "keys", "at_least")
    CAUSE_FIELD_NUMBER: _ClassVar[int]
    FIELD_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    AT_LEAST_FIELD_NUMBER: _ClassVar[int]
    cause: LeftOutCause
    field: str
    keys: int
    at_least: bool
    def __init__(self, cause: _Optional[_Union[LeftOutCause, str]] = ..., field: _Optional[str] = ..., keys: _Optional[int] = ..., at_least: _Optional[bool] = ...) -> None: ...

class DeleteNamespaceRequest(_message.Message):
    __slots__ = ("name", "etag")
    NAME_FIELD_NUMBER: _ClassVar[int]
    ETAG_FIELD_NUMBER: _ClassVar[int]
    name: str
    etag: str
    def __init__(self, name: _Optional[str] = ..., etag: _Optional[str] = ...) -> None: ...

class DeleteNamespaceResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class UpdateNamespaceRequest(_message.Message):
    __slots__ = ("namespace", "update_mask", "validate_only", "request_id", "comment", "erase", "move_home", "stepwise", "forwarded_user", "drop_indexes", "restores_schema", "keep_deadlines")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    UPDATE_MASK_FIELD_NUMBER: _ClassVar[int]
    VALIDATE_ONLY_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    COMMENT_FIELD_NUMBER: _ClassVar[int]
    ERASE_FIELD_NUMBER: _ClassVar[int]
    MOVE_HOME_FIELD_NUMBER: _ClassVar[int]
    STEPWISE_FIELD_NUMBER: _ClassVar[int]
    FORWARDED_USER_FIELD_NUMBER: _ClassVar[int]
    DROP_INDEXES_FIELD_NUMBER: _ClassVar[int]
    RESTORES_SCHEMA_FIELD_NUMBER: _ClassVar[int]
    KEEP_DEADLINES_FIELD_NUMBER: _ClassVar[int]
    namespace: Namespace
    update_mask: _field_mask_pb2.FieldMask
    validate_only: bool
    request_id: _types_pb2.RequestId
    comment: str
    erase: bool
    move_home: bool
    stepwise: bool
    forwarded_user: str
    drop_indexes: bool
    restores_schema: bool
    keep_deadlines: bool
    def __init__(self, namespace: _Optional[_Union[Namespace, _Mapping]] = ..., update_mask: _Optional[_Union[_field_mask_pb2.FieldMask, _Mapping]] = ..., validate_only: _Optional[bool] = ..., request_id: _Optional[_Union[_types_pb2.RequestId, _Mapping]] = ..., comment: _Optional[str] = ..., erase: _Optional[bool] = ..., move_home: _Optional[bool] = ..., stepwise: _Optional[bool] = ..., forwarded_user: _Optional[str] = ..., drop_indexes: _Optional[bool] = ..., restores_schema: _Optional[bool] = ..., keep_deadlines: _Optional[bool] = ...) -> None: ...

class UpdateNamespaceResponse(_message.Message):
    __slots__ = ("namespace", "remaining_steps", "changed", "plan")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    REMAINING_STEPS_FIELD_NUMBER: _ClassVar[int]
    CHANGED_FIELD_NUMBER: _ClassVar[int]
    PLAN_FIELD_NUMBER: _ClassVar[int]
    namespace: Namespace
    remaining_steps: int
    changed: bool
    plan: _policy_pb2.PolicyPlan
    def __init__(self, namespace: _Optional[_Union[Namespace, _Mapping]] = ..., remaining_steps: _Optional[int] = ..., changed: _Optional[bool] = ..., plan: _Optional[_Union[_policy_pb2.PolicyPlan, _Mapping]] = ...) -> None: ...

class GetNamespaceStatusRequest(_message.Message):
    __slots__ = ("name",)
    NAME_FIELD_NUMBER: _ClassVar[int]
    name: str
    def __init__(self, name: _Optional[str] = ...) -> None: ...

class GetNamespaceStatusResponse(_message.Message):
    __slots__ = ("namespace", "delete_time", "regions", "problems", "finished", "not_confirmed")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    DELETE_TIME_FIELD_NUMBER: _ClassVar[int]
    REGIONS_FIELD_NUMBER: _ClassVar[int]
    PROBLEMS_FIELD_NUMBER: _ClassVar[int]
    FINISHED_FIELD_NUMBER: _ClassVar[int]
    NOT_CONFIRMED_FIELD_NUMBER: _ClassVar[int]
    namespace: Namespace
    delete_time: _timestamp_pb2.Timestamp
    regions: _containers.RepeatedCompositeFieldContainer[_policy_pb2.RegionProgress]
    problems: _containers.RepeatedCompositeFieldContainer[_overview_pb2.Problem]
    finished: bool
    not_confirmed: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, namespace: _Optional[_Union[Namespace, _Mapping]] = ..., delete_time: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., regions: _Optional[_Iterable[_Union[_policy_pb2.RegionProgress, _Mapping]]] = ..., problems: _Optional[_Iterable[_Union[_overview_pb2.Problem, _Mapping]]] = ..., finished: _Optional[bool] = ..., not_confirmed: _Optional[_Iterable[str]] = ...) -> None: ...

class FailOverRequest(_message.Message):
    __slots__ = ("name", "from_region", "request_id", "comment", "etag", "validate_only")
    NAME_FIELD_NUMBER: _ClassVar[int]
    FROM_REGION_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    COMMENT_FIELD_NUMBER: _ClassVar[int]
    ETAG_FIELD_NUMBER: _ClassVar[int]
    VALIDATE_ONLY_FIELD_NUMBER: _ClassVar[int]
    name: str
    from_region: str
    request_id: _types_pb2.RequestId
    comment: str
    etag: str
    validate_only: bool
    def __init__(self, name: _Optional[str] = ..., from_region: _Optional[str] = ..., request_id: _Optional[_Union[_types_pb2.RequestId, _Mapping]] = ..., comment: _Optional[str] = ..., etag: _Optional[str] = ..., validate_only: _Optional[bool] = ...) -> None: ...

class FailOverResponse(_message.Message):
    __slots__ = ("namespace", "changed", "awaits_holders")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    CHANGED_FIELD_NUMBER: _ClassVar[int]
    AWAITS_HOLDERS_FIELD_NUMBER: _ClassVar[int]
    namespace: Namespace
    changed: bool
    awaits_holders: bool
    def __init__(self, namespace: _Optional[_Union[Namespace, _Mapping]] = ..., changed: _Optional[bool] = ..., awaits_holders: _Optional[bool] = ...) -> None: ...

class ListPolicyVersionsRequest(_message.Message):
    __slots__ = ("name", "page_size", "page_token")
    NAME_FIELD_NUMBER: _ClassVar[int]
    PAGE_SIZE_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    name: str
    page_size: int
    page_token: str
    def __init__(self, name: _Optional[str] = ..., page_size: _Optional[int] = ..., page_token: _Optional[str] = ...) -> None: ...

class ListPolicyVersionsResponse(_message.Message):
    __slots__ = ("versions", "next_page_token")
    VERSIONS_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    versions: _containers.RepeatedCompositeFieldContainer[_policy_pb2.PolicyVersion]
    next_page_token: str
    def __init__(self, versions: _Optional[_Iterable[_Union[_policy_pb2.PolicyVersion, _Mapping]]] = ..., next_page_token: _Optional[str] = ...) -> None: ...

class GetSealingKeysRequest(_message.Message):
    __slots__ = ("name", "prefix")
    NAME_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    name: str
    prefix: bytes
    def __init__(self, name: _Optional[str] = ..., prefix: _Optional[bytes] = ...) -> None: ...

class GetSealingKeysResponse(_message.Message):
    __slots__ = ("keys",)
    KEYS_FIELD_NUMBER: _ClassVar[int]
    keys: _containers.RepeatedCompositeFieldContainer[SealingKey]
    def __init__(self, keys: _Optional[_Iterable[_Union[SealingKey, _Mapping]]] = ...) -> None: ...

class SealingKey(_message.Message):
    __slots__ = ("region", "secret")
    REGION_FIELD_NUMBER: _ClassVar[int]
    SECRET_FIELD_NUMBER: _ClassVar[int]
    region: str
    secret: bytes
    def __init__(self, region: _Optional[str] = ..., secret: _Optional[bytes] = ...) -> None: ...

class GetAttachmentRequest(_message.Message):
    __slots__ = ("name", "hash")
    NAME_FIELD_NUMBER: _ClassVar[int]
    HASH_FIELD_NUMBER: _ClassVar[int]
    name: str
    hash: str
    def __init__(self, name: _Optional[str] = ..., hash: _Optional[str] = ...) -> None: ...

class GetAttachmentResponse(_message.Message):
    __slots__ = ("attachment",)
    ATTACHMENT_FIELD_NUMBER: _ClassVar[int]
    attachment: _policy_pb2.Attachment
    def __init__(self, attachment: _Optional[_Union[_policy_pb2.Attachment, _Mapping]] = ...) -> None: ...

class ReclaimRightsRequest(_message.Message):
    __slots__ = ("name", "region", "heir_region", "request_id", "comment", "etag", "validate_only", "forwarded_user")
    NAME_FIELD_NUMBER: _ClassVar[int]
    REGION_FIELD_NUMBER: _ClassVar[int]
    HEIR_REGION_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    COMMENT_FIELD_NUMBER: _ClassVar[int]
    ETAG_FIELD_NUMBER: _ClassVar[int]
    VALIDATE_ONLY_FIELD_NUMBER: _ClassVar[int]
    FORWARDED_USER_FIELD_NUMBER: _ClassVar[int]
    name: str
    region: str
    heir_region: str
    request_id: _types_pb2.RequestId
    comment: str
    etag: str
    validate_only: bool
    forwarded_user: str
    def __init__(self, name: _Optional[str] = ..., region: _Optional[str] = ..., heir_region: _Optional[str] = ..., request_id: _Optional[_Union[_types_pb2.RequestId, _Mapping]] = ..., comment: _Optional[str] = ..., etag: _Optional[str] = ..., validate_only: _Optional[bool] = ..., forwarded_user: _Optional[str] = ...) -> None: ...

class ReclaimRightsResponse(_message.Message):
    __slots__ = ("namespace", "changed")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    CHANGED_FIELD_NUMBER: _ClassVar[int]
    namespace: Namespace
    changed: bool
    def __init__(self, namespace: _Optional[_Union[Namespace, _Mapping]] = ..., changed: _Optional[bool] = ...) -> None: ...
