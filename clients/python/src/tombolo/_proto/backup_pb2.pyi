import datetime

from google.protobuf import timestamp_pb2 as _timestamp_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class PinRegionRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class PinRegionResponse(_message.Message):
    __slots__ = ("pins", "partial_commits_of")
    PINS_FIELD_NUMBER: _ClassVar[int]
    PARTIAL_COMMITS_OF_FIELD_NUMBER: _ClassVar[int]
    pins: _containers.RepeatedCompositeFieldContainer[ShardPin]
    partial_commits_of: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, pins: _Optional[_Iterable[_Union[ShardPin, _Mapping]]] = ..., partial_commits_of: _Optional[_Iterable[str]] = ...) -> None: ...

class ShardPin(_message.Message):
    __slots__ = ("id", "shard", "node_id", "commit_steps", "received_digest")
    ID_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    COMMIT_STEPS_FIELD_NUMBER: _ClassVar[int]
    RECEIVED_DIGEST_FIELD_NUMBER: _ClassVar[int]
    id: int
    shard: int
    node_id: int
    commit_steps: int
    received_digest: int
    def __init__(self, id: _Optional[int] = ..., shard: _Optional[int] = ..., node_id: _Optional[int] = ..., commit_steps: _Optional[int] = ..., received_digest: _Optional[int] = ...) -> None: ...

class KeepPinsRequest(_message.Message):
    __slots__ = ("id", "release")
    ID_FIELD_NUMBER: _ClassVar[int]
    RELEASE_FIELD_NUMBER: _ClassVar[int]
    id: int
    release: bool
    def __init__(self, id: _Optional[int] = ..., release: _Optional[bool] = ...) -> None: ...

class KeepPinsResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ExportShardRequest(_message.Message):
    __slots__ = ("shard", "keeps_policies", "knows_splits", "catalog_only", "from_survivors", "pin", "lists_empty")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    KEEPS_POLICIES_FIELD_NUMBER: _ClassVar[int]
    KNOWS_SPLITS_FIELD_NUMBER: _ClassVar[int]
    CATALOG_ONLY_FIELD_NUMBER: _ClassVar[int]
    FROM_SURVIVORS_FIELD_NUMBER: _ClassVar[int]
    PIN_FIELD_NUMBER: _ClassVar[int]
    LISTS_EMPTY_FIELD_NUMBER: _ClassVar[int]
    shard: int
    keeps_policies: bool
    knows_splits: bool
    catalog_only: bool
    from_survivors: bool
    pin: ShardPin
    lists_empty: bool
    def __init__(self, shard: _Optional[int] = ..., keeps_policies: _Optional[bool] = ..., knows_splits: _Optional[bool] = ..., catalog_only: _Optional[bool] = ..., from_survivors: _Optional[bool] = ..., pin: _Optional[_Union[ShardPin, _Mapping]] = ..., lists_empty: _Optional[bool] = ...) -> None: ...

class ExportShardResponse(_message.Message):
    __slots__ = ("cut", "items", "continued", "empty_namespace_ids")
    CUT_FIELD_NUMBER: _ClassVar[int]
    ITEMS_FIELD_NUMBER: _ClassVar[int]
    CONTINUED_FIELD_NUMBER: _ClassVar[int]
    EMPTY_NAMESPACE_IDS_FIELD_NUMBER: _ClassVar[int]
    cut: NamespaceCut
    items: BackupItems
    continued: bool
    empty_namespace_ids: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, cut: _Optional[_Union[NamespaceCut, _Mapping]] = ..., items: _Optional[_Union[BackupItems, _Mapping]] = ..., continued: _Optional[bool] = ..., empty_namespace_ids: _Optional[_Iterable[int]] = ...) -> None: ...

class ExportChangesRequest(_message.Message):
    __slots__ = ("shard", "cursors", "from_now", "namespace_id", "with_marks", "reader", "release_readers")
    class CursorsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: ChangeCursor
        def __init__(self, key: _Optional[int] = ..., value: _Optional[_Union[ChangeCursor, _Mapping]] = ...) -> None: ...
    SHARD_FIELD_NUMBER: _ClassVar[int]
    CURSORS_FIELD_NUMBER: _ClassVar[int]
    FROM_NOW_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_ID_FIELD_NUMBER: _ClassVar[int]
    WITH_MARKS_FIELD_NUMBER: _ClassVar[int]
    READER_FIELD_NUMBER: _ClassVar[int]
    RELEASE_READERS_FIELD_NUMBER: _ClassVar[int]
    shard: int
    cursors: _containers.MessageMap[int, ChangeCursor]
    from_now: bool
    namespace_id: int
    with_marks: bool
    reader: str
    release_readers: bool
    def __init__(self, shard: _Optional[int] = ..., cursors: _Optional[_Mapping[int, ChangeCursor]] = ..., from_now: _Optional[bool] = ..., namespace_id: _Optional[int] = ..., with_marks: _Optional[bool] = ..., reader: _Optional[str] = ..., release_readers: _Optional[bool] = ...) -> None: ...

class ChangeCursor(_message.Message):
    __slots__ = ("frontier", "branches")
    FRONTIER_FIELD_NUMBER: _ClassVar[int]
    BRANCHES_FIELD_NUMBER: _ClassVar[int]
    frontier: bytes
    branches: bytes
    def __init__(self, frontier: _Optional[bytes] = ..., branches: _Optional[bytes] = ...) -> None: ...

class ExportChangesResponse(_message.Message):
    __slots__ = ("shard", "hybrid_time", "namespaces", "more", "ended_namespace_ids", "marks", "regions", "catalog_only")
    class RegionsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: str
        def __init__(self, key: _Optional[int] = ..., value: _Optional[str] = ...) -> None: ...
    SHARD_FIELD_NUMBER: _ClassVar[int]
    HYBRID_TIME_FIELD_NUMBER: _ClassVar[int]
    NAMESPACES_FIELD_NUMBER: _ClassVar[int]
    MORE_FIELD_NUMBER: _ClassVar[int]
    ENDED_NAMESPACE_IDS_FIELD_NUMBER: _ClassVar[int]
    MARKS_FIELD_NUMBER: _ClassVar[int]
    REGIONS_FIELD_NUMBER: _ClassVar[int]
    CATALOG_ONLY_FIELD_NUMBER: _ClassVar[int]
    shard: int
    hybrid_time: int
    namespaces: _containers.RepeatedCompositeFieldContainer[NamespaceChanges]
    more: bool
    ended_namespace_ids: _containers.RepeatedScalarFieldContainer[int]
    marks: _containers.RepeatedCompositeFieldContainer[OriginMark]
    regions: _containers.ScalarMap[int, str]
    catalog_only: bool
    def __init__(self, shard: _Optional[int] = ..., hybrid_time: _Optional[int] = ..., namespaces: _Optional[_Iterable[_Union[NamespaceChanges, _Mapping]]] = ..., more: _Optional[bool] = ..., ended_namespace_ids: _Optional[_Iterable[int]] = ..., marks: _Optional[_Iterable[_Union[OriginMark, _Mapping]]] = ..., regions: _Optional[_Mapping[int, str]] = ..., catalog_only: _Optional[bool] = ...) -> None: ...

class NamespaceChanges(_message.Message):
    __slots__ = ("namespace_id", "name", "rule", "changes", "cursor")
    NAMESPACE_ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    RULE_FIELD_NUMBER: _ClassVar[int]
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    CURSOR_FIELD_NUMBER: _ClassVar[int]
    namespace_id: int
    name: str
    rule: int
    changes: _containers.RepeatedScalarFieldContainer[bytes]
    cursor: ChangeCursor
    def __init__(self, namespace_id: _Optional[int] = ..., name: _Optional[str] = ..., rule: _Optional[int] = ..., changes: _Optional[_Iterable[bytes]] = ..., cursor: _Optional[_Union[ChangeCursor, _Mapping]] = ...) -> None: ...

class OriginMark(_message.Message):
    __slots__ = ("region", "hybrid_time", "frontiers", "problem")
    class FrontiersEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: bytes
        def __init__(self, key: _Optional[int] = ..., value: _Optional[bytes] = ...) -> None: ...
    REGION_FIELD_NUMBER: _ClassVar[int]
    HYBRID_TIME_FIELD_NUMBER: _ClassVar[int]
    FRONTIERS_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    region: int
    hybrid_time: int
    frontiers: _containers.ScalarMap[int, bytes]
    problem: str
    def __init__(self, region: _Optional[int] = ..., hybrid_time: _Optional[int] = ..., frontiers: _Optional[_Mapping[int, bytes]] = ..., problem: _Optional[str] = ...) -> None: ...

class NamespaceCut(_message.Message):
    __slots__ = ("namespace_id", "name", "rule", "frontier", "branches", "tree", "policy", "level")
    NAMESPACE_ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    RULE_FIELD_NUMBER: _ClassVar[int]
    FRONTIER_FIELD_NUMBER: _ClassVar[int]
    BRANCHES_FIELD_NUMBER: _ClassVar[int]
    TREE_FIELD_NUMBER: _ClassVar[int]
    POLICY_FIELD_NUMBER: _ClassVar[int]
    LEVEL_FIELD_NUMBER: _ClassVar[int]
    namespace_id: int
    name: str
    rule: int
    frontier: bytes
    branches: bytes
    tree: bytes
    policy: BackupPolicy
    level: int
    def __init__(self, namespace_id: _Optional[int] = ..., name: _Optional[str] = ..., rule: _Optional[int] = ..., frontier: _Optional[bytes] = ..., branches: _Optional[bytes] = ..., tree: _Optional[bytes] = ..., policy: _Optional[_Union[BackupPolicy, _Mapping]] = ..., level: _Optional[int] = ...) -> None: ...

class BackupPolicy(_message.Message):
    __slots__ = ("encoded", "all_regions", "holders", "homes", "missing", "require_encryption")
    ENCODED_FIELD_NUMBER: _ClassVar[int]
    ALL_REGIONS_FIELD_NUMBER: _ClassVar[int]
    HOLDERS_FIELD_NUMBER: _ClassVar[int]
    HOMES_FIELD_NUMBER: _ClassVar[int]
    MISSING_FIELD_NUMBER: _ClassVar[int]
    REQUIRE_ENCRYPTION_FIELD_NUMBER: _ClassVar[int]
    encoded: bytes
    all_regions: bool
    holders: _containers.RepeatedScalarFieldContainer[str]
    homes: _containers.RepeatedScalarFieldContainer[str]
    missing: bool
    require_encryption: bool
    def __init__(self, encoded: _Optional[bytes] = ..., all_regions: _Optional[bool] = ..., holders: _Optional[_Iterable[str]] = ..., homes: _Optional[_Iterable[str]] = ..., missing: _Optional[bool] = ..., require_encryption: _Optional[bool] = ...) -> None: ...

class BackupItems(_message.Message):
    __slots__ = ("records", "ledger", "marks")
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    LEDGER_FIELD_NUMBER: _ClassVar[int]
    MARKS_FIELD_NUMBER: _ClassVar[int]
    records: _containers.RepeatedScalarFieldContainer[bytes]
    ledger: _containers.RepeatedScalarFieldContainer[bytes]
    marks: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, records: _Optional[_Iterable[bytes]] = ..., ledger: _Optional[_Iterable[bytes]] = ..., marks: _Optional[_Iterable[bytes]] = ...) -> None: ...

class ImportShardRequest(_message.Message):
    __slots__ = ("shard", "incarnation", "cut", "items", "complete", "await_finish", "finish", "record_policy", "rehome", "knows_splits", "check_empty")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    CUT_FIELD_NUMBER: _ClassVar[int]
    ITEMS_FIELD_NUMBER: _ClassVar[int]
    COMPLETE_FIELD_NUMBER: _ClassVar[int]
    AWAIT_FINISH_FIELD_NUMBER: _ClassVar[int]
    FINISH_FIELD_NUMBER: _ClassVar[int]
    RECORD_POLICY_FIELD_NUMBER: _ClassVar[int]
    REHOME_FIELD_NUMBER: _ClassVar[int]
    KNOWS_SPLITS_FIELD_NUMBER: _ClassVar[int]
    CHECK_EMPTY_FIELD_NUMBER: _ClassVar[int]
    shard: int
    incarnation: int
    cut: NamespaceCut
    items: BackupItems
    complete: bool
    await_finish: bool
    finish: bool
    record_policy: bool
    rehome: bool
    knows_splits: bool
    check_empty: bool
    def __init__(self, shard: _Optional[int] = ..., incarnation: _Optional[int] = ..., cut: _Optional[_Union[NamespaceCut, _Mapping]] = ..., items: _Optional[_Union[BackupItems, _Mapping]] = ..., complete: _Optional[bool] = ..., await_finish: _Optional[bool] = ..., finish: _Optional[bool] = ..., record_policy: _Optional[bool] = ..., rehome: _Optional[bool] = ..., knows_splits: _Optional[bool] = ..., check_empty: _Optional[bool] = ...) -> None: ...

class ImportShardResponse(_message.Message):
    __slots__ = ("incarnation", "restoring", "skipped", "level", "catalog_only")
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    RESTORING_FIELD_NUMBER: _ClassVar[int]
    SKIPPED_FIELD_NUMBER: _ClassVar[int]
    LEVEL_FIELD_NUMBER: _ClassVar[int]
    CATALOG_ONLY_FIELD_NUMBER: _ClassVar[int]
    incarnation: int
    restoring: bool
    skipped: bool
    level: int
    catalog_only: bool
    def __init__(self, incarnation: _Optional[int] = ..., restoring: _Optional[bool] = ..., skipped: _Optional[bool] = ..., level: _Optional[int] = ..., catalog_only: _Optional[bool] = ...) -> None: ...

class RecordBackupRequest(_message.Message):
    __slots__ = ("complete", "verified", "failed", "continuous")
    COMPLETE_FIELD_NUMBER: _ClassVar[int]
    VERIFIED_FIELD_NUMBER: _ClassVar[int]
    FAILED_FIELD_NUMBER: _ClassVar[int]
    CONTINUOUS_FIELD_NUMBER: _ClassVar[int]
    complete: CompleteBackup
    verified: VerifiedBackup
    failed: FailedBackup
    continuous: ContinuousBackup
    def __init__(self, complete: _Optional[_Union[CompleteBackup, _Mapping]] = ..., verified: _Optional[_Union[VerifiedBackup, _Mapping]] = ..., failed: _Optional[_Union[FailedBackup, _Mapping]] = ..., continuous: _Optional[_Union[ContinuousBackup, _Mapping]] = ...) -> None: ...

class RecordBackupResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class RegionBackups(_message.Message):
    __slots__ = ("complete", "verified", "failed", "continuous")
    COMPLETE_FIELD_NUMBER: _ClassVar[int]
    VERIFIED_FIELD_NUMBER: _ClassVar[int]
    FAILED_FIELD_NUMBER: _ClassVar[int]
    CONTINUOUS_FIELD_NUMBER: _ClassVar[int]
    complete: CompleteBackup
    verified: VerifiedBackup
    failed: FailedBackup
    continuous: ContinuousBackup
    def __init__(self, complete: _Optional[_Union[CompleteBackup, _Mapping]] = ..., verified: _Optional[_Union[VerifiedBackup, _Mapping]] = ..., failed: _Optional[_Union[FailedBackup, _Mapping]] = ..., continuous: _Optional[_Union[ContinuousBackup, _Mapping]] = ...) -> None: ...

class ContinuousBackup(_message.Message):
    __slots__ = ("place", "archive_time", "restorable_time")
    PLACE_FIELD_NUMBER: _ClassVar[int]
    ARCHIVE_TIME_FIELD_NUMBER: _ClassVar[int]
    RESTORABLE_TIME_FIELD_NUMBER: _ClassVar[int]
    place: str
    archive_time: _timestamp_pb2.Timestamp
    restorable_time: _timestamp_pb2.Timestamp
    def __init__(self, place: _Optional[str] = ..., archive_time: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., restorable_time: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ...) -> None: ...

class CompleteBackup(_message.Message):
    __slots__ = ("name", "place", "begin_time", "records", "bytes")
    NAME_FIELD_NUMBER: _ClassVar[int]
    PLACE_FIELD_NUMBER: _ClassVar[int]
    BEGIN_TIME_FIELD_NUMBER: _ClassVar[int]
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    name: str
    place: str
    begin_time: _timestamp_pb2.Timestamp
    records: int
    bytes: int
    def __init__(self, name: _Optional[str] = ..., place: _Optional[str] = ..., begin_time: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., records: _Optional[int] = ..., bytes: _Optional[int] = ...) -> None: ...

class VerifiedBackup(_message.Message):
    __slots__ = ("name", "place", "verify_time")
    NAME_FIELD_NUMBER: _ClassVar[int]
    PLACE_FIELD_NUMBER: _ClassVar[int]
    VERIFY_TIME_FIELD_NUMBER: _ClassVar[int]
    name: str
    place: str
    verify_time: _timestamp_pb2.Timestamp
    def __init__(self, name: _Optional[str] = ..., place: _Optional[str] = ..., verify_time: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ...) -> None: ...

class FailedBackup(_message.Message):
    __slots__ = ("place", "fail_time", "problem")
    PLACE_FIELD_NUMBER: _ClassVar[int]
    FAIL_TIME_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    place: str
    fail_time: _timestamp_pb2.Timestamp
    problem: str
    def __init__(self, place: _Optional[str] = ..., fail_time: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., problem: _Optional[str] = ...) -> None: ...
