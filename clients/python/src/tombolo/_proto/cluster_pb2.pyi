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

class DamageState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    DAMAGE_STATE_UNSPECIFIED: _ClassVar[DamageState]
    DAMAGE_STATE_HEALING: _ClassVar[DamageState]
    DAMAGE_STATE_HEALED: _ClassVar[DamageState]
    DAMAGE_STATE_DISPUTED: _ClassVar[DamageState]
    DAMAGE_STATE_LOST: _ClassVar[DamageState]

class ClockState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    CLOCK_STATE_UNSPECIFIED: _ClassVar[ClockState]
    CLOCK_STATE_ALONE: _ClassVar[ClockState]
    CLOCK_STATE_INSIDE: _ClassVar[ClockState]
    CLOCK_STATE_UNDECIDED: _ClassVar[ClockState]
    CLOCK_STATE_OUTSIDE: _ClassVar[ClockState]

class NodeState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    NODE_STATE_UNSPECIFIED: _ClassVar[NodeState]
    NODE_STATE_UP: _ClassVar[NodeState]
    NODE_STATE_UNREACHABLE: _ClassVar[NodeState]
    NODE_STATE_NOT_READY: _ClassVar[NodeState]

class CompactStep(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    COMPACT_STEP_UNSPECIFIED: _ClassVar[CompactStep]
    COMPACT_STEP_COLLECT: _ClassVar[CompactStep]
    COMPACT_STEP_REWRITE: _ClassVar[CompactStep]
DAMAGE_STATE_UNSPECIFIED: DamageState
DAMAGE_STATE_HEALING: DamageState
DAMAGE_STATE_HEALED: DamageState
DAMAGE_STATE_DISPUTED: DamageState
DAMAGE_STATE_LOST: DamageState
CLOCK_STATE_UNSPECIFIED: ClockState
CLOCK_STATE_ALONE: ClockState
CLOCK_STATE_INSIDE: ClockState
CLOCK_STATE_UNDECIDED: ClockState
CLOCK_STATE_OUTSIDE: ClockState
NODE_STATE_UNSPECIFIED: NodeState
NODE_STATE_UP: NodeState
NODE_STATE_UNREACHABLE: NodeState
NODE_STATE_NOT_READY: NodeState
COMPACT_STEP_UNSPECIFIED: CompactStep
COMPACT_STEP_COLLECT: CompactStep
COMPACT_STEP_REWRITE: CompactStep

class GetClusterRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class GetClusterResponse(_message.Message):
    __slots__ = ("cluster_id", "region", "node_id", "version", "shard_count", "nodes", "leaders", "time", "level", "founding_id", "incarnation", "hosts", "founding_shard_count", "shard_ids", "data_on_disk", "detached")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    REGION_FIELD_NUMBER: _ClassVar[int]
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    SHARD_COUNT_FIELD_NUMBER: _ClassVar[int]
    NODES_FIELD_NUMBER: _ClassVar[int]
    LEADERS_FIELD_NUMBER: _ClassVar[int]
    TIME_FIELD_NUMBER: _ClassVar[int]
    LEVEL_FIELD_NUMBER: _ClassVar[int]
    FOUNDING_ID_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    HOSTS_FIELD_NUMBER: _ClassVar[int]
    FOUNDING_SHARD_COUNT_FIELD_NUMBER: _ClassVar[int]
    SHARD_IDS_FIELD_NUMBER: _ClassVar[int]
    DATA_ON_DISK_FIELD_NUMBER: _ClassVar[int]
    DETACHED_FIELD_NUMBER: _ClassVar[int]
    cluster_id: str
    region: str
    node_id: int
    version: str
    shard_count: int
    nodes: _containers.RepeatedCompositeFieldContainer[Node]
    leaders: _containers.RepeatedCompositeFieldContainer[ShardLeader]
    time: _timestamp_pb2.Timestamp
    level: int
    founding_id: int
    incarnation: int
    hosts: _containers.RepeatedCompositeFieldContainer[ShardHosts]
    founding_shard_count: int
    shard_ids: _containers.RepeatedScalarFieldContainer[int]
    data_on_disk: bool
    detached: bool
    def __init__(self, cluster_id: _Optional[str] = ..., region: _Optional[str] = ..., node_id: _Optional[int] = ..., version: _Optional[str] = ..., shard_count: _Optional[int] = ..., nodes: _Optional[_Iterable[_Union[Node, _Mapping]]] = ..., leaders: _Optional[_Iterable[_Union[ShardLeader, _Mapping]]] = ..., time: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., level: _Optional[int] = ..., founding_id: _Optional[int] = ..., incarnation: _Optional[int] = ..., hosts: _Optional[_Iterable[_Union[ShardHosts, _Mapping]]] = ..., founding_shard_count: _Optional[int] = ..., shard_ids: _Optional[_Iterable[int]] = ..., data_on_disk: _Optional[bool] = ..., detached: _Optional[bool] = ...) -> None: ...

class ShardHosts(_message.Message):
    __slots__ = ("shard", "node_ids")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    NODE_IDS_FIELD_NUMBER: _ClassVar[int]
    shard: int
    node_ids: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, shard: _Optional[int] = ..., node_ids: _Optional[_Iterable[int]] = ...) -> None: ...

class Node(_message.Message):
    __slots__ = ("node_id", "client_address", "http_address", "state", "last_seen_seconds", "version", "clock_offset_seconds", "clock_uncertainty_seconds", "clock", "drained", "raft_address", "certificate_expire_time", "level", "low_disk_free_bytes", "other_cluster_key", "access_control", "certificate_problem", "zone", "leaving", "encryption", "failing_tasks", "damage", "limits", "slow_round_trip_seconds")
    class LimitsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    CLIENT_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    HTTP_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    LAST_SEEN_SECONDS_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    CLOCK_OFFSET_SECONDS_FIELD_NUMBER: _ClassVar[int]
    CLOCK_UNCERTAINTY_SECONDS_FIELD_NUMBER: _ClassVar[int]
    CLOCK_FIELD_NUMBER: _ClassVar[int]
    DRAINED_FIELD_NUMBER: _ClassVar[int]
    RAFT_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    CERTIFICATE_EXPIRE_TIME_FIELD_NUMBER: _ClassVar[int]
    LEVEL_FIELD_NUMBER: _ClassVar[int]
    LOW_DISK_FREE_BYTES_FIELD_NUMBER: _ClassVar[int]
    OTHER_CLUSTER_KEY_FIELD_NUMBER: _ClassVar[int]
    ACCESS_CONTROL_FIELD_NUMBER: _ClassVar[int]
    CERTIFICATE_PROBLEM_FIELD_NUMBER: _ClassVar[int]
    ZONE_FIELD_NUMBER: _ClassVar[int]
    LEAVING_FIELD_NUMBER: _ClassVar[int]
    ENCRYPTION_FIELD_NUMBER: _ClassVar[int]
    FAILING_TASKS_FIELD_NUMBER: _ClassVar[int]
    DAMAGE_FIELD_NUMBER: _ClassVar[int]
    LIMITS_FIELD_NUMBER: _ClassVar[int]
    SLOW_ROUND_TRIP_SECONDS_FIELD_NUMBER: _ClassVar[int]
    node_id: int
    client_address: str
    http_address: str
    state: NodeState
    last_seen_seconds: float
    version: str
    clock_offset_seconds: float
    clock_uncertainty_seconds: float
    clock: ClockState
    drained: bool
    raft_address: str
    certificate_expire_time: _timestamp_pb2.Timestamp
    level: int
    low_disk_free_bytes: int
    other_cluster_key: bool
    access_control: bool
    certificate_problem: str
    zone: str
    leaving: bool
    encryption: NodeEncryption
    failing_tasks: _containers.RepeatedScalarFieldContainer[str]
    damage: _containers.RepeatedCompositeFieldContainer[Damage]
    limits: _containers.ScalarMap[str, int]
    slow_round_trip_seconds: float
    def __init__(self, node_id: _Optional[int] = ..., client_address: _Optional[str] = ..., http_address: _Optional[str] = ..., state: _Optional[_Union[NodeState, str]] = ..., last_seen_seconds: _Optional[float] = ..., version: _Optional[str] = ..., clock_offset_seconds: _Optional[float] = ..., clock_uncertainty_seconds: _Optional[float] = ..., clock: _Optional[_Union[ClockState, str]] = ..., drained: _Optional[bool] = ..., raft_address: _Optional[str] = ..., certificate_expire_time: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., level: _Optional[int] = ..., low_disk_free_bytes: _Optional[int] = ..., other_cluster_key: _Optional[bool] = ..., access_control: _Optional[bool] = ..., certificate_problem: _Optional[str] = ..., zone: _Optional[str] = ..., leaving: _Optional[bool] = ..., encryption: _Optional[_Union[NodeEncryption, _Mapping]] = ..., failing_tasks: _Optional[_Iterable[str]] = ..., damage: _Optional[_Iterable[_Union[Damage, _Mapping]]] = ..., limits: _Optional[_Mapping[str, int]] = ..., slow_round_trip_seconds: _Optional[float] = ...) -> None: ...

class Damage(_message.Message):
    __slots__ = ("state", "shard", "namespace", "text")
    STATE_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    state: DamageState
    shard: int
    namespace: str
    text: str
    def __init__(self, state: _Optional[_Union[DamageState, str]] = ..., shard: _Optional[int] = ..., namespace: _Optional[str] = ..., text: _Optional[str] = ...) -> None: ...

class NodeEncryption(_message.Message):
    __slots__ = ("encrypted", "master_key_id", "data_keys", "renewal_waits_for", "renewal_problem", "key_problem", "renewal_id")
    ENCRYPTED_FIELD_NUMBER: _ClassVar[int]
    MASTER_KEY_ID_FIELD_NUMBER: _ClassVar[int]
    DATA_KEYS_FIELD_NUMBER: _ClassVar[int]
    RENEWAL_WAITS_FOR_FIELD_NUMBER: _ClassVar[int]
    RENEWAL_PROBLEM_FIELD_NUMBER: _ClassVar[int]
    KEY_PROBLEM_FIELD_NUMBER: _ClassVar[int]
    RENEWAL_ID_FIELD_NUMBER: _ClassVar[int]
    encrypted: bool
    master_key_id: str
    data_keys: _containers.RepeatedCompositeFieldContainer[DataKey]
    renewal_waits_for: str
    renewal_problem: str
    key_problem: str
    renewal_id: int
    def __init__(self, encrypted: _Optional[bool] = ..., master_key_id: _Optional[str] = ..., data_keys: _Optional[_Iterable[_Union[DataKey, _Mapping]]] = ..., renewal_waits_for: _Optional[str] = ..., renewal_problem: _Optional[str] = ..., key_problem: _Optional[str] = ..., renewal_id: _Optional[int] = ...) -> None: ...

class DataKey(_message.Message):
    __slots__ = ("id", "create_time", "files", "bytes")
    ID_FIELD_NUMBER: _ClassVar[int]
    CREATE_TIME_FIELD_NUMBER: _ClassVar[int]
    FILES_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    id: int
    create_time: _timestamp_pb2.Timestamp
    files: int
    bytes: int
    def __init__(self, id: _Optional[int] = ..., create_time: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., files: _Optional[int] = ..., bytes: _Optional[int] = ...) -> None: ...

class ShardLeader(_message.Message):
    __slots__ = ("shard", "leader_node_id", "term")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    LEADER_NODE_ID_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    shard: int
    leader_node_id: int
    term: int
    def __init__(self, shard: _Optional[int] = ..., leader_node_id: _Optional[int] = ..., term: _Optional[int] = ...) -> None: ...

class ListNodesRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListNodesResponse(_message.Message):
    __slots__ = ("nodes",)
    NODES_FIELD_NUMBER: _ClassVar[int]
    nodes: _containers.RepeatedCompositeFieldContainer[Node]
    def __init__(self, nodes: _Optional[_Iterable[_Union[Node, _Mapping]]] = ...) -> None: ...

class ListShardsRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListShardsResponse(_message.Message):
    __slots__ = ("shards",)
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    shards: _containers.RepeatedCompositeFieldContainer[Shard]
    def __init__(self, shards: _Optional[_Iterable[_Union[Shard, _Mapping]]] = ...) -> None: ...

class Shard(_message.Message):
    __slots__ = ("shard", "leader_node_id", "term", "last_log_index", "commit_index", "applied_index", "purged_index", "flushed_index", "voters", "learners", "problem", "waits_for", "remote", "sealed", "starting")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    LEADER_NODE_ID_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    LAST_LOG_INDEX_FIELD_NUMBER: _ClassVar[int]
    COMMIT_INDEX_FIELD_NUMBER: _ClassVar[int]
    APPLIED_INDEX_FIELD_NUMBER: _ClassVar[int]
    PURGED_INDEX_FIELD_NUMBER: _ClassVar[int]
    FLUSHED_INDEX_FIELD_NUMBER: _ClassVar[int]
    VOTERS_FIELD_NUMBER: _ClassVar[int]
    LEARNERS_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    WAITS_FOR_FIELD_NUMBER: _ClassVar[int]
    REMOTE_FIELD_NUMBER: _ClassVar[int]
    SEALED_FIELD_NUMBER: _ClassVar[int]
    STARTING_FIELD_NUMBER: _ClassVar[int]
    shard: int
    leader_node_id: int
    term: int
    last_log_index: int
    commit_index: int
    applied_index: int
    purged_index: int
    flushed_index: int
    voters: _containers.RepeatedScalarFieldContainer[int]
    learners: _containers.RepeatedScalarFieldContainer[int]
    problem: str
    waits_for: str
    remote: bool
    sealed: bool
    starting: bool
    def __init__(self, shard: _Optional[int] = ..., leader_node_id: _Optional[int] = ..., term: _Optional[int] = ..., last_log_index: _Optional[int] = ..., commit_index: _Optional[int] = ..., applied_index: _Optional[int] = ..., purged_index: _Optional[int] = ..., flushed_index: _Optional[int] = ..., voters: _Optional[_Iterable[int]] = ..., learners: _Optional[_Iterable[int]] = ..., problem: _Optional[str] = ..., waits_for: _Optional[str] = ..., remote: _Optional[bool] = ..., sealed: _Optional[bool] = ..., starting: _Optional[bool] = ...) -> None: ...

class DrainNodeRequest(_message.Message):
    __slots__ = ("node_id", "drained")
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    DRAINED_FIELD_NUMBER: _ClassVar[int]
    node_id: int
    drained: bool
    def __init__(self, node_id: _Optional[int] = ..., drained: _Optional[bool] = ...) -> None: ...

class DrainNodeResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class RemoveNodeRequest(_message.Message):
    __slots__ = ("node_id", "replacement_node_id")
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    REPLACEMENT_NODE_ID_FIELD_NUMBER: _ClassVar[int]
    node_id: int
    replacement_node_id: int
    def __init__(self, node_id: _Optional[int] = ..., replacement_node_id: _Optional[int] = ...) -> None: ...

class RemoveNodeResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class CancelRemovalRequest(_message.Message):
    __slots__ = ("node_id",)
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    node_id: int
    def __init__(self, node_id: _Optional[int] = ...) -> None: ...

class CancelRemovalResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class FinishUpgradeRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class FinishUpgradeResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class CompactRequest(_message.Message):
    __slots__ = ("node_id", "step")
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    node_id: int
    step: CompactStep
    def __init__(self, node_id: _Optional[int] = ..., step: _Optional[_Union[CompactStep, str]] = ...) -> None: ...

class CompactResponse(_message.Message):
    __slots__ = ("nodes",)
    NODES_FIELD_NUMBER: _ClassVar[int]
    nodes: _containers.RepeatedCompositeFieldContainer[NodeCompaction]
    def __init__(self, nodes: _Optional[_Iterable[_Union[NodeCompaction, _Mapping]]] = ...) -> None: ...

class NodeCompaction(_message.Message):
    __slots__ = ("node_id", "bytes_before", "bytes_after", "disk_free_bytes", "error")
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    BYTES_BEFORE_FIELD_NUMBER: _ClassVar[int]
    BYTES_AFTER_FIELD_NUMBER: _ClassVar[int]
    DISK_FREE_BYTES_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    node_id: int
    bytes_before: int
    bytes_after: int
    disk_free_bytes: int
    error: str
    def __init__(self, node_id: _Optional[int] = ..., bytes_before: _Optional[int] = ..., bytes_after: _Optional[int] = ..., disk_free_bytes: _Optional[int] = ..., error: _Optional[str] = ...) -> None: ...

class GetPlacementRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class GetPlacementResponse(_message.Message):
    __slots__ = ("placed", "replicas", "paused", "stable", "nodes", "shards", "moves", "blocked", "roster_version", "splitting")
    PLACED_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    PAUSED_FIELD_NUMBER: _ClassVar[int]
    STABLE_FIELD_NUMBER: _ClassVar[int]
    NODES_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    MOVES_FIELD_NUMBER: _ClassVar[int]
    BLOCKED_FIELD_NUMBER: _ClassVar[int]
    ROSTER_VERSION_FIELD_NUMBER: _ClassVar[int]
    SPLITTING_FIELD_NUMBER: _ClassVar[int]
    placed: bool
    replicas: int
    paused: bool
    stable: bool
    nodes: _containers.RepeatedCompositeFieldContainer[NodePlacement]
    shards: _containers.RepeatedCompositeFieldContainer[ShardPlacement]
    moves: _containers.RepeatedCompositeFieldContainer[ReplicaMove]
    blocked: _containers.RepeatedCompositeFieldContainer[BlockedMove]
    roster_version: int
    splitting: bool
    def __init__(self, placed: _Optional[bool] = ..., replicas: _Optional[int] = ..., paused: _Optional[bool] = ..., stable: _Optional[bool] = ..., nodes: _Optional[_Iterable[_Union[NodePlacement, _Mapping]]] = ..., shards: _Optional[_Iterable[_Union[ShardPlacement, _Mapping]]] = ..., moves: _Optional[_Iterable[_Union[ReplicaMove, _Mapping]]] = ..., blocked: _Optional[_Iterable[_Union[BlockedMove, _Mapping]]] = ..., roster_version: _Optional[int] = ..., splitting: _Optional[bool] = ...) -> None: ...

class NodePlacement(_message.Message):
    __slots__ = ("node_id", "zone", "leaving", "drained", "responds", "replicas", "leaders", "bytes", "disk_bytes", "disk_free_bytes", "stale_replicas", "down")
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    ZONE_FIELD_NUMBER: _ClassVar[int]
    LEAVING_FIELD_NUMBER: _ClassVar[int]
    DRAINED_FIELD_NUMBER: _ClassVar[int]
    RESPONDS_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    LEADERS_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    DISK_BYTES_FIELD_NUMBER: _ClassVar[int]
    DISK_FREE_BYTES_FIELD_NUMBER: _ClassVar[int]
    STALE_REPLICAS_FIELD_NUMBER: _ClassVar[int]
    DOWN_FIELD_NUMBER: _ClassVar[int]
    node_id: int
    zone: str
    leaving: bool
    drained: bool
    responds: bool
    replicas: int
    leaders: int
    bytes: int
    disk_bytes: int
    disk_free_bytes: int
    stale_replicas: int
    down: bool
    def __init__(self, node_id: _Optional[int] = ..., zone: _Optional[str] = ..., leaving: _Optional[bool] = ..., drained: _Optional[bool] = ..., responds: _Optional[bool] = ..., replicas: _Optional[int] = ..., leaders: _Optional[int] = ..., bytes: _Optional[int] = ..., disk_bytes: _Optional[int] = ..., disk_free_bytes: _Optional[int] = ..., stale_replicas: _Optional[int] = ..., down: _Optional[bool] = ...) -> None: ...

class ShardPlacement(_message.Message):
    __slots__ = ("shard", "leader_node_id", "hosts", "next", "voters", "learners", "bytes", "catalog", "waits_for", "sealed", "starting")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    LEADER_NODE_ID_FIELD_NUMBER: _ClassVar[int]
    HOSTS_FIELD_NUMBER: _ClassVar[int]
    NEXT_FIELD_NUMBER: _ClassVar[int]
    VOTERS_FIELD_NUMBER: _ClassVar[int]
    LEARNERS_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    CATALOG_FIELD_NUMBER: _ClassVar[int]
    WAITS_FOR_FIELD_NUMBER: _ClassVar[int]
    SEALED_FIELD_NUMBER: _ClassVar[int]
    STARTING_FIELD_NUMBER: _ClassVar[int]
    shard: int
    leader_node_id: int
    hosts: _containers.RepeatedScalarFieldContainer[int]
    next: _containers.RepeatedScalarFieldContainer[int]
    voters: _containers.RepeatedScalarFieldContainer[int]
    learners: _containers.RepeatedScalarFieldContainer[int]
    bytes: int
    catalog: bool
    waits_for: str
    sealed: bool
    starting: bool
    def __init__(self, shard: _Optional[int] = ..., leader_node_id: _Optional[int] = ..., hosts: _Optional[_Iterable[int]] = ..., next: _Optional[_Iterable[int]] = ..., voters: _Optional[_Iterable[int]] = ..., learners: _Optional[_Iterable[int]] = ..., bytes: _Optional[int] = ..., catalog: _Optional[bool] = ..., waits_for: _Optional[str] = ..., sealed: _Optional[bool] = ..., starting: _Optional[bool] = ...) -> None: ...

class ReplicaMove(_message.Message):
    __slots__ = ("shard", "from_node_id", "to_node_id", "copied_bytes", "total_bytes", "waits_for")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    FROM_NODE_ID_FIELD_NUMBER: _ClassVar[int]
    TO_NODE_ID_FIELD_NUMBER: _ClassVar[int]
    COPIED_BYTES_FIELD_NUMBER: _ClassVar[int]
    TOTAL_BYTES_FIELD_NUMBER: _ClassVar[int]
    WAITS_FOR_FIELD_NUMBER: _ClassVar[int]
    shard: int
    from_node_id: int
    to_node_id: int
    copied_bytes: int
    total_bytes: int
    waits_for: str
    def __init__(self, shard: _Optional[int] = ..., from_node_id: _Optional[int] = ..., to_node_id: _Optional[int] = ..., copied_bytes: _Optional[int] = ..., total_bytes: _Optional[int] = ..., waits_for: _Optional[str] = ...) -> None: ...

class BlockedMove(_message.Message):
    __slots__ = ("shard", "reason")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    shard: int
    reason: str
    def __init__(self, shard: _Optional[int] = ..., reason: _Optional[str] = ...) -> None: ...

class UpdatePlacementRequest(_message.Message):
    __slots__ = ("replicas", "paused")
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    PAUSED_FIELD_NUMBER: _ClassVar[int]
    replicas: int
    paused: bool
    def __init__(self, replicas: _Optional[int] = ..., paused: _Optional[bool] = ...) -> None: ...

class UpdatePlacementResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class MoveReplicaRequest(_message.Message):
    __slots__ = ("shard", "from_node_id", "to_node_id")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    FROM_NODE_ID_FIELD_NUMBER: _ClassVar[int]
    TO_NODE_ID_FIELD_NUMBER: _ClassVar[int]
    shard: int
    from_node_id: int
    to_node_id: int
    def __init__(self, shard: _Optional[int] = ..., from_node_id: _Optional[int] = ..., to_node_id: _Optional[int] = ...) -> None: ...

class MoveReplicaResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class CancelMoveRequest(_message.Message):
    __slots__ = ("shard",)
    SHARD_FIELD_NUMBER: _ClassVar[int]
    shard: int
    def __init__(self, shard: _Optional[int] = ...) -> None: ...

class CancelMoveResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class RecoverShardsRequest(_message.Message):
    __slots__ = ("lost_node_ids", "keep_node_id", "allow_empty", "lock_ttl", "dry_run")
    LOST_NODE_IDS_FIELD_NUMBER: _ClassVar[int]
    KEEP_NODE_ID_FIELD_NUMBER: _ClassVar[int]
    ALLOW_EMPTY_FIELD_NUMBER: _ClassVar[int]
    LOCK_TTL_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    lost_node_ids: _containers.RepeatedScalarFieldContainer[int]
    keep_node_id: int
    allow_empty: bool
    lock_ttl: _duration_pb2.Duration
    dry_run: bool
    def __init__(self, lost_node_ids: _Optional[_Iterable[int]] = ..., keep_node_id: _Optional[int] = ..., allow_empty: _Optional[bool] = ..., lock_ttl: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., dry_run: _Optional[bool] = ...) -> None: ...

class RecoverShardsResponse(_message.Message):
    __slots__ = ("shards", "other_regions", "next_node_id")
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    OTHER_REGIONS_FIELD_NUMBER: _ClassVar[int]
    NEXT_NODE_ID_FIELD_NUMBER: _ClassVar[int]
    shards: _containers.RepeatedCompositeFieldContainer[RecoveredShard]
    other_regions: _containers.RepeatedScalarFieldContainer[str]
    next_node_id: int
    def __init__(self, shards: _Optional[_Iterable[_Union[RecoveredShard, _Mapping]]] = ..., other_regions: _Optional[_Iterable[str]] = ..., next_node_id: _Optional[int] = ...) -> None: ...

class RecoveredShard(_message.Message):
    __slots__ = ("shard", "node_id", "empty", "last_write_time", "unconfirmed_entries")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    EMPTY_FIELD_NUMBER: _ClassVar[int]
    LAST_WRITE_TIME_FIELD_NUMBER: _ClassVar[int]
    UNCONFIRMED_ENTRIES_FIELD_NUMBER: _ClassVar[int]
    shard: int
    node_id: int
    empty: bool
    last_write_time: _timestamp_pb2.Timestamp
    unconfirmed_entries: int
    def __init__(self, shard: _Optional[int] = ..., node_id: _Optional[int] = ..., empty: _Optional[bool] = ..., last_write_time: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., unconfirmed_entries: _Optional[int] = ...) -> None: ...

class SplitShardsRequest(_message.Message):
    __slots__ = ("count", "dry_run")
    COUNT_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    count: int
    dry_run: bool
    def __init__(self, count: _Optional[int] = ..., dry_run: _Optional[bool] = ...) -> None: ...

class SplitShardsResponse(_message.Message):
    __slots__ = ("previous_count", "round")
    PREVIOUS_COUNT_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    previous_count: int
    round: int
    def __init__(self, previous_count: _Optional[int] = ..., round: _Optional[int] = ...) -> None: ...

class CancelSplitRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class CancelSplitResponse(_message.Message):
    __slots__ = ("previous_count", "count", "round")
    PREVIOUS_COUNT_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    previous_count: int
    count: int
    round: int
    def __init__(self, previous_count: _Optional[int] = ..., count: _Optional[int] = ..., round: _Optional[int] = ...) -> None: ...

class ReloadMasterKeyRequest(_message.Message):
    __slots__ = ("node_id", "replace")
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    REPLACE_FIELD_NUMBER: _ClassVar[int]
    node_id: int
    replace: bool
    def __init__(self, node_id: _Optional[int] = ..., replace: _Optional[bool] = ...) -> None: ...

class ReloadMasterKeyResponse(_message.Message):
    __slots__ = ("nodes",)
    NODES_FIELD_NUMBER: _ClassVar[int]
    nodes: _containers.RepeatedCompositeFieldContainer[NodeKeyChange]
    def __init__(self, nodes: _Optional[_Iterable[_Union[NodeKeyChange, _Mapping]]] = ...) -> None: ...

class RenewDataKeysRequest(_message.Message):
    __slots__ = ("node_id", "renewal_id")
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    RENEWAL_ID_FIELD_NUMBER: _ClassVar[int]
    node_id: int
    renewal_id: int
    def __init__(self, node_id: _Optional[int] = ..., renewal_id: _Optional[int] = ...) -> None: ...

class RenewDataKeysResponse(_message.Message):
    __slots__ = ("nodes",)
    NODES_FIELD_NUMBER: _ClassVar[int]
    nodes: _containers.RepeatedCompositeFieldContainer[NodeKeyChange]
    def __init__(self, nodes: _Optional[_Iterable[_Union[NodeKeyChange, _Mapping]]] = ...) -> None: ...

class NodeKeyChange(_message.Message):
    __slots__ = ("node_id", "encryption", "error")
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    ENCRYPTION_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    node_id: int
    encryption: NodeEncryption
    error: str
    def __init__(self, node_id: _Optional[int] = ..., encryption: _Optional[_Union[NodeEncryption, _Mapping]] = ..., error: _Optional[str] = ...) -> None: ...
