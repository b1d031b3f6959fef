import datetime

from google.protobuf import timestamp_pb2 as _timestamp_pb2
from tombolo._proto import backup_pb2 as _backup_pb2
from tombolo._proto import types_pb2 as _types_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Membership(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    MEMBERSHIP_UNSPECIFIED: _ClassVar[Membership]
    MEMBERSHIP_JOINING: _ClassVar[Membership]
    MEMBERSHIP_RECOVERING: _ClassVar[Membership]
    MEMBERSHIP_ACTIVE: _ClassVar[Membership]
    MEMBERSHIP_REGRESSED: _ClassVar[Membership]
    MEMBERSHIP_FENCED: _ClassVar[Membership]
    MEMBERSHIP_REMOVED: _ClassVar[Membership]

class RegionState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    REGION_STATE_UNSPECIFIED: _ClassVar[RegionState]
    REGION_STATE_UP: _ClassVar[RegionState]
    REGION_STATE_DEGRADED: _ClassVar[RegionState]
    REGION_STATE_UNREACHABLE: _ClassVar[RegionState]

class LinkPhase(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    LINK_PHASE_UNSPECIFIED: _ClassVar[LinkPhase]
    LINK_PHASE_CONNECTING: _ClassVar[LinkPhase]
    LINK_PHASE_STREAMING: _ClassVar[LinkPhase]
    LINK_PHASE_REPAIRING: _ClassVar[LinkPhase]
    LINK_PHASE_SEEDING: _ClassVar[LinkPhase]
    LINK_PHASE_PAUSED: _ClassVar[LinkPhase]
    LINK_PHASE_BLOCKED: _ClassVar[LinkPhase]
    LINK_PHASE_SPLITTING: _ClassVar[LinkPhase]

class DifferenceCause(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    DIFFERENCE_CAUSE_UNSPECIFIED: _ClassVar[DifferenceCause]
    DIFFERENCE_CAUSE_IN_FLIGHT: _ClassVar[DifferenceCause]
    DIFFERENCE_CAUSE_UNDECIDED: _ClassVar[DifferenceCause]
    DIFFERENCE_CAUSE_DAMAGE: _ClassVar[DifferenceCause]
MEMBERSHIP_UNSPECIFIED: Membership
MEMBERSHIP_JOINING: Membership
MEMBERSHIP_RECOVERING: Membership
MEMBERSHIP_ACTIVE: Membership
MEMBERSHIP_REGRESSED: Membership
MEMBERSHIP_FENCED: Membership
MEMBERSHIP_REMOVED: Membership
REGION_STATE_UNSPECIFIED: RegionState
REGION_STATE_UP: RegionState
REGION_STATE_DEGRADED: RegionState
REGION_STATE_UNREACHABLE: RegionState
LINK_PHASE_UNSPECIFIED: LinkPhase
LINK_PHASE_CONNECTING: LinkPhase
LINK_PHASE_STREAMING: LinkPhase
LINK_PHASE_REPAIRING: LinkPhase
LINK_PHASE_SEEDING: LinkPhase
LINK_PHASE_PAUSED: LinkPhase
LINK_PHASE_BLOCKED: LinkPhase
LINK_PHASE_SPLITTING: LinkPhase
DIFFERENCE_CAUSE_UNSPECIFIED: DifferenceCause
DIFFERENCE_CAUSE_IN_FLIGHT: DifferenceCause
DIFFERENCE_CAUSE_UNDECIDED: DifferenceCause
DIFFERENCE_CAUSE_DAMAGE: DifferenceCause

class Region(_message.Message):
    __slots__ = ("name", "number", "local", "link_addresses", "state", "lag_seconds", "shards_with_leader", "nodes_up", "nodes", "membership", "incarnation", "shards_active", "clock_ahead_seconds", "clock_rejected_changes", "client_addresses", "level", "other_cluster_key", "backups", "lacks_access_control", "labels", "catalog_home", "catalog_problem", "catalog_collisions", "other_limits")
    class LabelsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    NAME_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    LOCAL_FIELD_NUMBER: _ClassVar[int]
    LINK_ADDRESSES_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    LAG_SECONDS_FIELD_NUMBER: _ClassVar[int]
    SHARDS_WITH_LEADER_FIELD_NUMBER: _ClassVar[int]
    NODES_UP_FIELD_NUMBER: _ClassVar[int]
    NODES_FIELD_NUMBER: _ClassVar[int]
    MEMBERSHIP_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    SHARDS_ACTIVE_FIELD_NUMBER: _ClassVar[int]
    CLOCK_AHEAD_SECONDS_FIELD_NUMBER: _ClassVar[int]
    CLOCK_REJECTED_CHANGES_FIELD_NUMBER: _ClassVar[int]
    CLIENT_ADDRESSES_FIELD_NUMBER: _ClassVar[int]
    LEVEL_FIELD_NUMBER: _ClassVar[int]
    OTHER_CLUSTER_KEY_FIELD_NUMBER: _ClassVar[int]
    BACKUPS_FIELD_NUMBER: _ClassVar[int]
    LACKS_ACCESS_CONTROL_FIELD_NUMBER: _ClassVar[int]
    LABELS_FIELD_NUMBER: _ClassVar[int]
    CATALOG_HOME_FIELD_NUMBER: _ClassVar[int]
    CATALOG_PROBLEM_FIELD_NUMBER: _ClassVar[int]
    CATALOG_COLLISIONS_FIELD_NUMBER: _ClassVar[int]
    OTHER_LIMITS_FIELD_NUMBER: _ClassVar[int]
    name: str
    number: int
    local: bool
    link_addresses: _containers.RepeatedScalarFieldContainer[str]
    state: RegionState
    lag_seconds: float
    shards_with_leader: int
    nodes_up: int
    nodes: int
    membership: Membership
    incarnation: int
    shards_active: int
    clock_ahead_seconds: float
    clock_rejected_changes: int
    client_addresses: _containers.RepeatedScalarFieldContainer[str]
    level: int
    other_cluster_key: bool
    backups: _backup_pb2.RegionBackups
    lacks_access_control: bool
    labels: _containers.ScalarMap[str, str]
    catalog_home: bool
    catalog_problem: str
    catalog_collisions: _containers.RepeatedScalarFieldContainer[str]
    other_limits: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, name: _Optional[str] = ..., number: _Optional[int] = ..., local: _Optional[bool] = ..., link_addresses: _Optional[_Iterable[str]] = ..., state: _Optional[_Union[RegionState, str]] = ..., lag_seconds: _Optional[float] = ..., shards_with_leader: _Optional[int] = ..., nodes_up: _Optional[int] = ..., nodes: _Optional[int] = ..., membership: _Optional[_Union[Membership, str]] = ..., incarnation: _Optional[int] = ..., shards_active: _Optional[int] = ..., clock_ahead_seconds: _Optional[float] = ..., clock_rejected_changes: _Optional[int] = ..., client_addresses: _Optional[_Iterable[str]] = ..., level: _Optional[int] = ..., other_cluster_key: _Optional[bool] = ..., backups: _Optional[_Union[_backup_pb2.RegionBackups, _Mapping]] = ..., lacks_access_control: _Optional[bool] = ..., labels: _Optional[_Mapping[str, str]] = ..., catalog_home: _Optional[bool] = ..., catalog_problem: _Optional[str] = ..., catalog_collisions: _Optional[_Iterable[str]] = ..., other_limits: _Optional[_Iterable[str]] = ...) -> None: ...

class ListRegionsRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListRegionsResponse(_message.Message):
    __slots__ = ("regions", "unreachable")
    REGIONS_FIELD_NUMBER: _ClassVar[int]
    UNREACHABLE_FIELD_NUMBER: _ClassVar[int]
    regions: _containers.RepeatedCompositeFieldContainer[Region]
    unreachable: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, regions: _Optional[_Iterable[_Union[Region, _Mapping]]] = ..., unreachable: _Optional[_Iterable[str]] = ...) -> None: ...

class GetRegionRequest(_message.Message):
    __slots__ = ("name",)
    NAME_FIELD_NUMBER: _ClassVar[int]
    name: str
    def __init__(self, name: _Optional[str] = ...) -> None: ...

class GetRegionResponse(_message.Message):
    __slots__ = ("region",)
    REGION_FIELD_NUMBER: _ClassVar[int]
    region: Region
    def __init__(self, region: _Optional[_Union[Region, _Mapping]] = ...) -> None: ...

class Link(_message.Message):
    __slots__ = ("peer_region", "namespace", "shard", "node_id", "phase", "lag_events", "lag_seconds", "unacknowledged_events", "last_error", "next_retry_time", "received_events", "received_bytes", "unacknowledged_bytes", "repair", "repairs_done", "receive_stall_seconds", "send_stall_seconds", "bytes_per_second", "round_trip_seconds", "catch_up_seconds", "sent_bytes")
    PEER_REGION_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    PHASE_FIELD_NUMBER: _ClassVar[int]
    LAG_EVENTS_FIELD_NUMBER: _ClassVar[int]
    LAG_SECONDS_FIELD_NUMBER: _ClassVar[int]
    UNACKNOWLEDGED_EVENTS_FIELD_NUMBER: _ClassVar[int]
    LAST_ERROR_FIELD_NUMBER: _ClassVar[int]
    NEXT_RETRY_TIME_FIELD_NUMBER: _ClassVar[int]
    RECEIVED_EVENTS_FIELD_NUMBER: _ClassVar[int]
    RECEIVED_BYTES_FIELD_NUMBER: _ClassVar[int]
    UNACKNOWLEDGED_BYTES_FIELD_NUMBER: _ClassVar[int]
    REPAIR_FIELD_NUMBER: _ClassVar[int]
    REPAIRS_DONE_FIELD_NUMBER: _ClassVar[int]
    RECEIVE_STALL_SECONDS_FIELD_NUMBER: _ClassVar[int]
    SEND_STALL_SECONDS_FIELD_NUMBER: _ClassVar[int]
    BYTES_PER_SECOND_FIELD_NUMBER: _ClassVar[int]
    ROUND_TRIP_SECONDS_FIELD_NUMBER: _ClassVar[int]
    CATCH_UP_SECONDS_FIELD_NUMBER: _ClassVar[int]
    SENT_BYTES_FIELD_NUMBER: _ClassVar[int]
    peer_region: str
    namespace: str
    shard: int
    node_id: int
    phase: LinkPhase
    lag_events: int
    lag_seconds: float
    unacknowledged_events: int
    last_error: str
    next_retry_time: _timestamp_pb2.Timestamp
    received_events: int
    received_bytes: int
    unacknowledged_bytes: int
    repair: RepairProgress
    repairs_done: int
    receive_stall_seconds: float
    send_stall_seconds: float
    bytes_per_second: float
    round_trip_seconds: float
    catch_up_seconds: float
    sent_bytes: int
    def __init__(self, peer_region: _Optional[str] = ..., namespace: _Optional[str] = ..., shard: _Optional[int] = ..., node_id: _Optional[int] = ..., phase: _Optional[_Union[LinkPhase, str]] = ..., lag_events: _Optional[int] = ..., lag_seconds: _Optional[float] = ..., unacknowledged_events: _Optional[int] = ..., last_error: _Optional[str] = ..., next_retry_time: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., received_events: _Optional[int] = ..., received_bytes: _Optional[int] = ..., unacknowledged_bytes: _Optional[int] = ..., repair: _Optional[_Union[RepairProgress, _Mapping]] = ..., repairs_done: _Optional[int] = ..., receive_stall_seconds: _Optional[float] = ..., send_stall_seconds: _Optional[float] = ..., bytes_per_second: _Optional[float] = ..., round_trip_seconds: _Optional[float] = ..., catch_up_seconds: _Optional[float] = ..., sent_bytes: _Optional[int] = ...) -> None: ...

class RepairProgress(_message.Message):
    __slots__ = ("share", "seconds_left", "records", "exchanged_bytes")
    SHARE_FIELD_NUMBER: _ClassVar[int]
    SECONDS_LEFT_FIELD_NUMBER: _ClassVar[int]
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    EXCHANGED_BYTES_FIELD_NUMBER: _ClassVar[int]
    share: float
    seconds_left: float
    records: int
    exchanged_bytes: int
    def __init__(self, share: _Optional[float] = ..., seconds_left: _Optional[float] = ..., records: _Optional[int] = ..., exchanged_bytes: _Optional[int] = ...) -> None: ...

class ListLinksRequest(_message.Message):
    __slots__ = ("peer_region", "namespace")
    PEER_REGION_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    peer_region: str
    namespace: str
    def __init__(self, peer_region: _Optional[str] = ..., namespace: _Optional[str] = ...) -> None: ...

class ListLinksResponse(_message.Message):
    __slots__ = ("links", "unreachable", "regions")
    LINKS_FIELD_NUMBER: _ClassVar[int]
    UNREACHABLE_FIELD_NUMBER: _ClassVar[int]
    REGIONS_FIELD_NUMBER: _ClassVar[int]
    links: _containers.RepeatedCompositeFieldContainer[Link]
    unreachable: _containers.RepeatedScalarFieldContainer[str]
    regions: _containers.RepeatedCompositeFieldContainer[SeenRegion]
    def __init__(self, links: _Optional[_Iterable[_Union[Link, _Mapping]]] = ..., unreachable: _Optional[_Iterable[str]] = ..., regions: _Optional[_Iterable[_Union[SeenRegion, _Mapping]]] = ...) -> None: ...

class SeenRegion(_message.Message):
    __slots__ = ("region", "clock_ahead_seconds", "clock_rejected_changes", "client_addresses", "other_cluster_key", "level", "other_limits")
    REGION_FIELD_NUMBER: _ClassVar[int]
    CLOCK_AHEAD_SECONDS_FIELD_NUMBER: _ClassVar[int]
    CLOCK_REJECTED_CHANGES_FIELD_NUMBER: _ClassVar[int]
    CLIENT_ADDRESSES_FIELD_NUMBER: _ClassVar[int]
    OTHER_CLUSTER_KEY_FIELD_NUMBER: _ClassVar[int]
    LEVEL_FIELD_NUMBER: _ClassVar[int]
    OTHER_LIMITS_FIELD_NUMBER: _ClassVar[int]
    region: str
    clock_ahead_seconds: float
    clock_rejected_changes: int
    client_addresses: _containers.RepeatedScalarFieldContainer[str]
    other_cluster_key: bool
    level: int
    other_limits: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, region: _Optional[str] = ..., clock_ahead_seconds: _Optional[float] = ..., clock_rejected_changes: _Optional[int] = ..., client_addresses: _Optional[_Iterable[str]] = ..., other_cluster_key: _Optional[bool] = ..., level: _Optional[int] = ..., other_limits: _Optional[_Iterable[str]] = ...) -> None: ...

class ListTombstonesRequest(_message.Message):
    __slots__ = ("namespace",)
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    def __init__(self, namespace: _Optional[str] = ...) -> None: ...

class ListTombstonesResponse(_message.Message):
    __slots__ = ("tombstones", "unreachable")
    TOMBSTONES_FIELD_NUMBER: _ClassVar[int]
    UNREACHABLE_FIELD_NUMBER: _ClassVar[int]
    tombstones: _containers.RepeatedCompositeFieldContainer[Tombstones]
    unreachable: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, tombstones: _Optional[_Iterable[_Union[Tombstones, _Mapping]]] = ..., unreachable: _Optional[_Iterable[str]] = ...) -> None: ...

class Tombstones(_message.Message):
    __slots__ = ("namespace", "shard", "node_id", "count", "waits_for_regions")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    WAITS_FOR_REGIONS_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    shard: int
    node_id: int
    count: int
    waits_for_regions: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, namespace: _Optional[str] = ..., shard: _Optional[int] = ..., node_id: _Optional[int] = ..., count: _Optional[int] = ..., waits_for_regions: _Optional[_Iterable[str]] = ...) -> None: ...

class SummarizeNamespaceRequest(_message.Message):
    __slots__ = ("namespace", "includes_splitting", "reading_id")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    INCLUDES_SPLITTING_FIELD_NUMBER: _ClassVar[int]
    READING_ID_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    includes_splitting: bool
    reading_id: int
    def __init__(self, namespace: _Optional[str] = ..., includes_splitting: _Optional[bool] = ..., reading_id: _Optional[int] = ...) -> None: ...

class SummarizeNamespaceResponse(_message.Message):
    __slots__ = ("shards", "unreachable")
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    UNREACHABLE_FIELD_NUMBER: _ClassVar[int]
    shards: _containers.RepeatedCompositeFieldContainer[ShardSummary]
    unreachable: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, shards: _Optional[_Iterable[_Union[ShardSummary, _Mapping]]] = ..., unreachable: _Optional[_Iterable[str]] = ...) -> None: ...

class ShardSummary(_message.Message):
    __slots__ = ("shard", "node_id", "frontier", "root", "repairing", "reading", "incomplete")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    FRONTIER_FIELD_NUMBER: _ClassVar[int]
    ROOT_FIELD_NUMBER: _ClassVar[int]
    REPAIRING_FIELD_NUMBER: _ClassVar[int]
    READING_FIELD_NUMBER: _ClassVar[int]
    INCOMPLETE_FIELD_NUMBER: _ClassVar[int]
    shard: int
    node_id: int
    frontier: bytes
    root: int
    repairing: bool
    reading: bool
    incomplete: bool
    def __init__(self, shard: _Optional[int] = ..., node_id: _Optional[int] = ..., frontier: _Optional[bytes] = ..., root: _Optional[int] = ..., repairing: _Optional[bool] = ..., reading: _Optional[bool] = ..., incomplete: _Optional[bool] = ...) -> None: ...

class AcceptLossRequest(_message.Message):
    __slots__ = ("namespace",)
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    def __init__(self, namespace: _Optional[str] = ...) -> None: ...

class AcceptLossResponse(_message.Message):
    __slots__ = ("shards", "unreachable")
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    UNREACHABLE_FIELD_NUMBER: _ClassVar[int]
    shards: _containers.RepeatedScalarFieldContainer[int]
    unreachable: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, shards: _Optional[_Iterable[int]] = ..., unreachable: _Optional[_Iterable[str]] = ...) -> None: ...

class PauseLinkRequest(_message.Message):
    __slots__ = ("peer_region",)
    PEER_REGION_FIELD_NUMBER: _ClassVar[int]
    peer_region: str
    def __init__(self, peer_region: _Optional[str] = ...) -> None: ...

class PauseLinkResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ResumeLinkRequest(_message.Message):
    __slots__ = ("peer_region",)
    PEER_REGION_FIELD_NUMBER: _ClassVar[int]
    peer_region: str
    def __init__(self, peer_region: _Optional[str] = ...) -> None: ...

class ResumeLinkResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class LimitLinkRequest(_message.Message):
    __slots__ = ("peer_region", "bytes_per_second")
    PEER_REGION_FIELD_NUMBER: _ClassVar[int]
    BYTES_PER_SECOND_FIELD_NUMBER: _ClassVar[int]
    peer_region: str
    bytes_per_second: int
    def __init__(self, peer_region: _Optional[str] = ..., bytes_per_second: _Optional[int] = ...) -> None: ...

class LimitLinkResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class StartRepairRequest(_message.Message):
    __slots__ = ("peer_region", "namespace")
    PEER_REGION_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    peer_region: str
    namespace: str
    def __init__(self, peer_region: _Optional[str] = ..., namespace: _Optional[str] = ...) -> None: ...

class StartRepairResponse(_message.Message):
    __slots__ = ("links", "unreachable")
    LINKS_FIELD_NUMBER: _ClassVar[int]
    UNREACHABLE_FIELD_NUMBER: _ClassVar[int]
    links: int
    unreachable: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, links: _Optional[int] = ..., unreachable: _Optional[_Iterable[str]] = ...) -> None: ...

class ListDifferencesRequest(_message.Message):
    __slots__ = ("peer_region", "namespace", "limit")
    PEER_REGION_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    peer_region: str
    namespace: str
    limit: int
    def __init__(self, peer_region: _Optional[str] = ..., namespace: _Optional[str] = ..., limit: _Optional[int] = ...) -> None: ...

class ListDifferencesResponse(_message.Message):
    __slots__ = ("shards", "unreachable")
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    UNREACHABLE_FIELD_NUMBER: _ClassVar[int]
    shards: _containers.RepeatedCompositeFieldContainer[ShardDifferences]
    unreachable: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, shards: _Optional[_Iterable[_Union[ShardDifferences, _Mapping]]] = ..., unreachable: _Optional[_Iterable[str]] = ...) -> None: ...

class ShardDifferences(_message.Message):
    __slots__ = ("shard", "same_point", "keys", "more", "cause", "in_flight_keys")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    SAME_POINT_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    MORE_FIELD_NUMBER: _ClassVar[int]
    CAUSE_FIELD_NUMBER: _ClassVar[int]
    IN_FLIGHT_KEYS_FIELD_NUMBER: _ClassVar[int]
    shard: int
    same_point: bool
    keys: _containers.RepeatedCompositeFieldContainer[KeyDifference]
    more: bool
    cause: DifferenceCause
    in_flight_keys: int
    def __init__(self, shard: _Optional[int] = ..., same_point: _Optional[bool] = ..., keys: _Optional[_Iterable[_Union[KeyDifference, _Mapping]]] = ..., more: _Optional[bool] = ..., cause: _Optional[_Union[DifferenceCause, str]] = ..., in_flight_keys: _Optional[int] = ...) -> None: ...

class KeyDifference(_message.Message):
    __slots__ = ("key", "here", "there", "cause")
    KEY_FIELD_NUMBER: _ClassVar[int]
    HERE_FIELD_NUMBER: _ClassVar[int]
    THERE_FIELD_NUMBER: _ClassVar[int]
    CAUSE_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    here: _containers.RepeatedCompositeFieldContainer[_types_pb2.Dot]
    there: _containers.RepeatedCompositeFieldContainer[_types_pb2.Dot]
    cause: DifferenceCause
    def __init__(self, key: _Optional[bytes] = ..., here: _Optional[_Iterable[_Union[_types_pb2.Dot, _Mapping]]] = ..., there: _Optional[_Iterable[_Union[_types_pb2.Dot, _Mapping]]] = ..., cause: _Optional[_Union[DifferenceCause, str]] = ...) -> None: ...

class ListAtRiskRequest(_message.Message):
    __slots__ = ("namespace", "limit")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    limit: int
    def __init__(self, namespace: _Optional[str] = ..., limit: _Optional[int] = ...) -> None: ...

class ListAtRiskResponse(_message.Message):
    __slots__ = ("shards", "unreachable")
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    UNREACHABLE_FIELD_NUMBER: _ClassVar[int]
    shards: _containers.RepeatedCompositeFieldContainer[AtRisk]
    unreachable: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, shards: _Optional[_Iterable[_Union[AtRisk, _Mapping]]] = ..., unreachable: _Optional[_Iterable[str]] = ...) -> None: ...

class AtRisk(_message.Message):
    __slots__ = ("namespace", "shard", "node_id", "count", "writes", "unheard_regions")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    WRITES_FIELD_NUMBER: _ClassVar[int]
    UNHEARD_REGIONS_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    shard: int
    node_id: int
    count: int
    writes: _containers.RepeatedCompositeFieldContainer[AtRiskWrite]
    unheard_regions: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, namespace: _Optional[str] = ..., shard: _Optional[int] = ..., node_id: _Optional[int] = ..., count: _Optional[int] = ..., writes: _Optional[_Iterable[_Union[AtRiskWrite, _Mapping]]] = ..., unheard_regions: _Optional[_Iterable[str]] = ...) -> None: ...

class AtRiskWrite(_message.Message):
    __slots__ = ("key", "dot", "hybrid_time", "is_delete")
    KEY_FIELD_NUMBER: _ClassVar[int]
    DOT_FIELD_NUMBER: _ClassVar[int]
    HYBRID_TIME_FIELD_NUMBER: _ClassVar[int]
    IS_DELETE_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    dot: _types_pb2.Dot
    hybrid_time: int
    is_delete: bool
    def __init__(self, key: _Optional[bytes] = ..., dot: _Optional[_Union[_types_pb2.Dot, _Mapping]] = ..., hybrid_time: _Optional[int] = ..., is_delete: _Optional[bool] = ...) -> None: ...

class AddRegionRequest(_message.Message):
    __slots__ = ("name", "number", "link_addresses")
    NAME_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    LINK_ADDRESSES_FIELD_NUMBER: _ClassVar[int]
    name: str
    number: int
    link_addresses: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, name: _Optional[str] = ..., number: _Optional[int] = ..., link_addresses: _Optional[_Iterable[str]] = ...) -> None: ...

class AddRegionResponse(_message.Message):
    __slots__ = ("region",)
    REGION_FIELD_NUMBER: _ClassVar[int]
    region: Region
    def __init__(self, region: _Optional[_Union[Region, _Mapping]] = ...) -> None: ...

class FenceRegionRequest(_message.Message):
    __slots__ = ("name", "require_handover")
    NAME_FIELD_NUMBER: _ClassVar[int]
    REQUIRE_HANDOVER_FIELD_NUMBER: _ClassVar[int]
    name: str
    require_handover: bool
    def __init__(self, name: _Optional[str] = ..., require_handover: _Optional[bool] = ...) -> None: ...

class FenceRegionResponse(_message.Message):
    __slots__ = ("region", "sole_holder_of", "home_of", "unreplicated_writes")
    REGION_FIELD_NUMBER: _ClassVar[int]
    SOLE_HOLDER_OF_FIELD_NUMBER: _ClassVar[int]
    HOME_OF_FIELD_NUMBER: _ClassVar[int]
    UNREPLICATED_WRITES_FIELD_NUMBER: _ClassVar[int]
    region: Region
    sole_holder_of: _containers.RepeatedScalarFieldContainer[str]
    home_of: _containers.RepeatedScalarFieldContainer[str]
    unreplicated_writes: int
    def __init__(self, region: _Optional[_Union[Region, _Mapping]] = ..., sole_holder_of: _Optional[_Iterable[str]] = ..., home_of: _Optional[_Iterable[str]] = ..., unreplicated_writes: _Optional[int] = ...) -> None: ...

class RemoveRegionRequest(_message.Message):
    __slots__ = ("name", "abandon", "accept_loss")
    NAME_FIELD_NUMBER: _ClassVar[int]
    ABANDON_FIELD_NUMBER: _ClassVar[int]
    ACCEPT_LOSS_FIELD_NUMBER: _ClassVar[int]
    name: str
    abandon: bool
    accept_loss: bool
    def __init__(self, name: _Optional[str] = ..., abandon: _Optional[bool] = ..., accept_loss: _Optional[bool] = ...) -> None: ...

class RemoveRegionResponse(_message.Message):
    __slots__ = ("region",)
    REGION_FIELD_NUMBER: _ClassVar[int]
    region: Region
    def __init__(self, region: _Optional[_Union[Region, _Mapping]] = ...) -> None: ...

class LabelRegionRequest(_message.Message):
    __slots__ = ("name", "set", "remove", "validate_only")
    class SetEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    NAME_FIELD_NUMBER: _ClassVar[int]
    SET_FIELD_NUMBER: _ClassVar[int]
    REMOVE_FIELD_NUMBER: _ClassVar[int]
    VALIDATE_ONLY_FIELD_NUMBER: _ClassVar[int]
    name: str
    set: _containers.ScalarMap[str, str]
    remove: _containers.RepeatedScalarFieldContainer[str]
    validate_only: bool
    def __init__(self, name: _Optional[str] = ..., set: _Optional[_Mapping[str, str]] = ..., remove: _Optional[_Iterable[str]] = ..., validate_only: _Optional[bool] = ...) -> None: ...

class LabelRegionResponse(_message.Message):
    __slots__ = ("labels",)
    class LabelsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    LABELS_FIELD_NUMBER: _ClassVar[int]
    labels: _containers.ScalarMap[str, str]
    def __init__(self, labels: _Optional[_Mapping[str, str]] = ...) -> None: ...

class MoveCatalogRequest(_message.Message):
    __slots__ = ("name", "force")
    NAME_FIELD_NUMBER: _ClassVar[int]
    FORCE_FIELD_NUMBER: _ClassVar[int]
    name: str
    force: bool
    def __init__(self, name: _Optional[str] = ..., force: _Optional[bool] = ...) -> None: ...

class MoveCatalogResponse(_message.Message):
    __slots__ = ("region", "fenced")
    REGION_FIELD_NUMBER: _ClassVar[int]
    FENCED_FIELD_NUMBER: _ClassVar[int]
    region: Region
    fenced: FenceRegionResponse
    def __init__(self, region: _Optional[_Union[Region, _Mapping]] = ..., fenced: _Optional[_Union[FenceRegionResponse, _Mapping]] = ...) -> None: ...

class RecoverRegionRequest(_message.Message):
    __slots__ = ("name", "unless_recovered", "force", "spare_active")
    NAME_FIELD_NUMBER: _ClassVar[int]
    UNLESS_RECOVERED_FIELD_NUMBER: _ClassVar[int]
    FORCE_FIELD_NUMBER: _ClassVar[int]
    SPARE_ACTIVE_FIELD_NUMBER: _ClassVar[int]
    name: str
    unless_recovered: bool
    force: bool
    spare_active: bool
    def __init__(self, name: _Optional[str] = ..., unless_recovered: _Optional[bool] = ..., force: _Optional[bool] = ..., spare_active: _Optional[bool] = ...) -> None: ...

class RecoverRegionResponse(_message.Message):
    __slots__ = ("region", "already_recovered")
    REGION_FIELD_NUMBER: _ClassVar[int]
    ALREADY_RECOVERED_FIELD_NUMBER: _ClassVar[int]
    region: Region
    already_recovered: bool
    def __init__(self, region: _Optional[_Union[Region, _Mapping]] = ..., already_recovered: _Optional[bool] = ...) -> None: ...

class ListReviewsRequest(_message.Message):
    __slots__ = ("namespace", "limit")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    limit: int
    def __init__(self, namespace: _Optional[str] = ..., limit: _Optional[int] = ...) -> None: ...

class ListReviewsResponse(_message.Message):
    __slots__ = ("reviews", "unreachable", "more")
    REVIEWS_FIELD_NUMBER: _ClassVar[int]
    UNREACHABLE_FIELD_NUMBER: _ClassVar[int]
    MORE_FIELD_NUMBER: _ClassVar[int]
    reviews: _containers.RepeatedCompositeFieldContainer[Review]
    unreachable: _containers.RepeatedScalarFieldContainer[str]
    more: bool
    def __init__(self, reviews: _Optional[_Iterable[_Union[Review, _Mapping]]] = ..., unreachable: _Optional[_Iterable[str]] = ..., more: _Optional[bool] = ...) -> None: ...

class Review(_message.Message):
    __slots__ = ("namespace", "key", "dot", "hybrid_time", "is_delete", "data", "added")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    DOT_FIELD_NUMBER: _ClassVar[int]
    HYBRID_TIME_FIELD_NUMBER: _ClassVar[int]
    IS_DELETE_FIELD_NUMBER: _ClassVar[int]
    DATA_FIELD_NUMBER: _ClassVar[int]
    ADDED_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    key: bytes
    dot: _types_pb2.Dot
    hybrid_time: int
    is_delete: bool
    data: bytes
    added: int
    def __init__(self, namespace: _Optional[str] = ..., key: _Optional[bytes] = ..., dot: _Optional[_Union[_types_pb2.Dot, _Mapping]] = ..., hybrid_time: _Optional[int] = ..., is_delete: _Optional[bool] = ..., data: _Optional[bytes] = ..., added: _Optional[int] = ...) -> None: ...

class DismissReviewsRequest(_message.Message):
    __slots__ = ("namespace", "reviews")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    REVIEWS_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    reviews: _containers.RepeatedCompositeFieldContainer[Review]
    def __init__(self, namespace: _Optional[str] = ..., reviews: _Optional[_Iterable[_Union[Review, _Mapping]]] = ...) -> None: ...

class DismissReviewsResponse(_message.Message):
    __slots__ = ("unreachable",)
    UNREACHABLE_FIELD_NUMBER: _ClassVar[int]
    unreachable: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, unreachable: _Optional[_Iterable[str]] = ...) -> None: ...

class ListIncompleteCommitsRequest(_message.Message):
    __slots__ = ("namespace", "origin_region", "limit")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    ORIGIN_REGION_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    origin_region: str
    limit: int
    def __init__(self, namespace: _Optional[str] = ..., origin_region: _Optional[str] = ..., limit: _Optional[int] = ...) -> None: ...

class ListIncompleteCommitsResponse(_message.Message):
    __slots__ = ("commits", "unreachable", "more", "over_budget_time", "recovery_time")
    COMMITS_FIELD_NUMBER: _ClassVar[int]
    UNREACHABLE_FIELD_NUMBER: _ClassVar[int]
    MORE_FIELD_NUMBER: _ClassVar[int]
    OVER_BUDGET_TIME_FIELD_NUMBER: _ClassVar[int]
    RECOVERY_TIME_FIELD_NUMBER: _ClassVar[int]
    commits: _containers.RepeatedCompositeFieldContainer[IncompleteCommit]
    unreachable: _containers.RepeatedScalarFieldContainer[str]
    more: bool
    over_budget_time: _timestamp_pb2.Timestamp
    recovery_time: _timestamp_pb2.Timestamp
    def __init__(self, commits: _Optional[_Iterable[_Union[IncompleteCommit, _Mapping]]] = ..., unreachable: _Optional[_Iterable[str]] = ..., more: _Optional[bool] = ..., over_budget_time: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., recovery_time: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ...) -> None: ...

class IncompleteCommit(_message.Message):
    __slots__ = ("namespace", "request_id", "origin_region", "commit_time", "shards", "missing_shards", "keys")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    ORIGIN_REGION_FIELD_NUMBER: _ClassVar[int]
    COMMIT_TIME_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    MISSING_SHARDS_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    request_id: _types_pb2.RequestId
    origin_region: str
    commit_time: _timestamp_pb2.Timestamp
    shards: _containers.RepeatedScalarFieldContainer[int]
    missing_shards: _containers.RepeatedScalarFieldContainer[int]
    keys: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, namespace: _Optional[str] = ..., request_id: _Optional[_Union[_types_pb2.RequestId, _Mapping]] = ..., origin_region: _Optional[str] = ..., commit_time: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., shards: _Optional[_Iterable[int]] = ..., missing_shards: _Optional[_Iterable[int]] = ..., keys: _Optional[_Iterable[bytes]] = ...) -> None: ...

class DismissIncompleteCommitsRequest(_message.Message):
    __slots__ = ("namespace", "request_ids")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    REQUEST_IDS_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    request_ids: _containers.RepeatedCompositeFieldContainer[_types_pb2.RequestId]
    def __init__(self, namespace: _Optional[str] = ..., request_ids: _Optional[_Iterable[_Union[_types_pb2.RequestId, _Mapping]]] = ...) -> None: ...

class DismissIncompleteCommitsResponse(_message.Message):
    __slots__ = ("unreachable",)
    UNREACHABLE_FIELD_NUMBER: _ClassVar[int]
    unreachable: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, unreachable: _Optional[_Iterable[str]] = ...) -> None: ...
