import datetime

from google.protobuf import timestamp_pb2 as _timestamp_pb2
from tombolo._proto import cluster_pb2 as _cluster_pb2
from tombolo._proto import region_pb2 as _region_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Severity(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    SEVERITY_UNSPECIFIED: _ClassVar[Severity]
    SEVERITY_WARNING: _ClassVar[Severity]
    SEVERITY_ERROR: _ClassVar[Severity]
    SEVERITY_CRITICAL: _ClassVar[Severity]

class LinkState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    LINK_STATE_UNSPECIFIED: _ClassVar[LinkState]
    LINK_STATE_STREAMING: _ClassVar[LinkState]
    LINK_STATE_CATCHING_UP: _ClassVar[LinkState]
    LINK_STATE_PAUSED: _ClassVar[LinkState]
    LINK_STATE_STALLED: _ClassVar[LinkState]
    LINK_STATE_DEGRADED: _ClassVar[LinkState]
    LINK_STATE_DOWN: _ClassVar[LinkState]

class SplitPhase(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    SPLIT_PHASE_UNSPECIFIED: _ClassVar[SplitPhase]
    SPLIT_PHASE_QUEUED: _ClassVar[SplitPhase]
    SPLIT_PHASE_PREPARING: _ClassVar[SplitPhase]
    SPLIT_PHASE_PREPARED: _ClassVar[SplitPhase]
    SPLIT_PHASE_SEALED: _ClassVar[SplitPhase]
SEVERITY_UNSPECIFIED: Severity
SEVERITY_WARNING: Severity
SEVERITY_ERROR: Severity
SEVERITY_CRITICAL: Severity
LINK_STATE_UNSPECIFIED: LinkState
LINK_STATE_STREAMING: LinkState
LINK_STATE_CATCHING_UP: LinkState
LINK_STATE_PAUSED: LinkState
LINK_STATE_STALLED: LinkState
LINK_STATE_DEGRADED: LinkState
LINK_STATE_DOWN: LinkState
SPLIT_PHASE_UNSPECIFIED: SplitPhase
SPLIT_PHASE_QUEUED: SplitPhase
SPLIT_PHASE_PREPARING: SplitPhase
SPLIT_PHASE_PREPARED: SplitPhase
SPLIT_PHASE_SEALED: SplitPhase

class GetOverviewRequest(_message.Message):
    __slots__ = ("include_nodes", "include_traffic", "include_history", "history_after_time")
    INCLUDE_NODES_FIELD_NUMBER: _ClassVar[int]
    INCLUDE_TRAFFIC_FIELD_NUMBER: _ClassVar[int]
    INCLUDE_HISTORY_FIELD_NUMBER: _ClassVar[int]
    HISTORY_AFTER_TIME_FIELD_NUMBER: _ClassVar[int]
    include_nodes: bool
    include_traffic: bool
    include_history: bool
    history_after_time: _timestamp_pb2.Timestamp
    def __init__(self, include_nodes: _Optional[bool] = ..., include_traffic: _Optional[bool] = ..., include_history: _Optional[bool] = ..., history_after_time: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ...) -> None: ...

class GetOverviewResponse(_message.Message):
    __slots__ = ("cluster_id", "region", "node_id", "time", "healthy", "summary", "problems", "regions", "links", "sample_seconds")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    REGION_FIELD_NUMBER: _ClassVar[int]
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    TIME_FIELD_NUMBER: _ClassVar[int]
    HEALTHY_FIELD_NUMBER: _ClassVar[int]
    SUMMARY_FIELD_NUMBER: _ClassVar[int]
    PROBLEMS_FIELD_NUMBER: _ClassVar[int]
    REGIONS_FIELD_NUMBER: _ClassVar[int]
    LINKS_FIELD_NUMBER: _ClassVar[int]
    SAMPLE_SECONDS_FIELD_NUMBER: _ClassVar[int]
    cluster_id: str
    region: str
    node_id: int
    time: _timestamp_pb2.Timestamp
    healthy: bool
    summary: str
    problems: _containers.RepeatedCompositeFieldContainer[Problem]
    regions: _containers.RepeatedCompositeFieldContainer[RegionOverview]
    links: _containers.RepeatedCompositeFieldContainer[RegionLink]
    sample_seconds: int
    def __init__(self, cluster_id: _Optional[str] = ..., region: _Optional[str] = ..., node_id: _Optional[int] = ..., time: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., healthy: _Optional[bool] = ..., summary: _Optional[str] = ..., problems: _Optional[_Iterable[_Union[Problem, _Mapping]]] = ..., regions: _Optional[_Iterable[_Union[RegionOverview, _Mapping]]] = ..., links: _Optional[_Iterable[_Union[RegionLink, _Mapping]]] = ..., sample_seconds: _Optional[int] = ...) -> None: ...

class Problem(_message.Message):
    __slots__ = ("code", "severity", "subject", "text", "since_time", "runbook", "reporter_region")
    CODE_FIELD_NUMBER: _ClassVar[int]
    SEVERITY_FIELD_NUMBER: _ClassVar[int]
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    SINCE_TIME_FIELD_NUMBER: _ClassVar[int]
    RUNBOOK_FIELD_NUMBER: _ClassVar[int]
    REPORTER_REGION_FIELD_NUMBER: _ClassVar[int]
    code: str
    severity: Severity
    subject: ProblemSubject
    text: str
    since_time: _timestamp_pb2.Timestamp
    runbook: str
    reporter_region: str
    def __init__(self, code: _Optional[str] = ..., severity: _Optional[_Union[Severity, str]] = ..., subject: _Optional[_Union[ProblemSubject, _Mapping]] = ..., text: _Optional[str] = ..., since_time: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., runbook: _Optional[str] = ..., reporter_region: _Optional[str] = ...) -> None: ...

class ProblemSubject(_message.Message):
    __slots__ = ("region", "node_id", "shard", "peer_region", "namespace")
    REGION_FIELD_NUMBER: _ClassVar[int]
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    PEER_REGION_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    region: str
    node_id: int
    shard: int
    peer_region: str
    namespace: str
    def __init__(self, region: _Optional[str] = ..., node_id: _Optional[int] = ..., shard: _Optional[int] = ..., peer_region: _Optional[str] = ..., namespace: _Optional[str] = ...) -> None: ...

class RegionOverview(_message.Message):
    __slots__ = ("region", "report", "report_age_seconds", "report_outdated", "via_region", "report_error")
    REGION_FIELD_NUMBER: _ClassVar[int]
    REPORT_FIELD_NUMBER: _ClassVar[int]
    REPORT_AGE_SECONDS_FIELD_NUMBER: _ClassVar[int]
    REPORT_OUTDATED_FIELD_NUMBER: _ClassVar[int]
    VIA_REGION_FIELD_NUMBER: _ClassVar[int]
    REPORT_ERROR_FIELD_NUMBER: _ClassVar[int]
    region: _region_pb2.Region
    report: RegionReport
    report_age_seconds: float
    report_outdated: bool
    via_region: str
    report_error: str
    def __init__(self, region: _Optional[_Union[_region_pb2.Region, _Mapping]] = ..., report: _Optional[_Union[RegionReport, _Mapping]] = ..., report_age_seconds: _Optional[float] = ..., report_outdated: _Optional[bool] = ..., via_region: _Optional[str] = ..., report_error: _Optional[str] = ...) -> None: ...

class RegionReport(_message.Message):
    __slots__ = ("node_id", "version", "nodes_up", "node_count", "shards_with_leader", "shard_count", "at_risk", "ledger_entries", "missing_shards", "latest", "nodes", "shards", "traffic", "history", "open_conflicts", "placement", "split")
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    NODES_UP_FIELD_NUMBER: _ClassVar[int]
    NODE_COUNT_FIELD_NUMBER: _ClassVar[int]
    SHARDS_WITH_LEADER_FIELD_NUMBER: _ClassVar[int]
    SHARD_COUNT_FIELD_NUMBER: _ClassVar[int]
    AT_RISK_FIELD_NUMBER: _ClassVar[int]
    LEDGER_ENTRIES_FIELD_NUMBER: _ClassVar[int]
    MISSING_SHARDS_FIELD_NUMBER: _ClassVar[int]
    LATEST_FIELD_NUMBER: _ClassVar[int]
    NODES_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    TRAFFIC_FIELD_NUMBER: _ClassVar[int]
    HISTORY_FIELD_NUMBER: _ClassVar[int]
    OPEN_CONFLICTS_FIELD_NUMBER: _ClassVar[int]
    PLACEMENT_FIELD_NUMBER: _ClassVar[int]
    SPLIT_FIELD_NUMBER: _ClassVar[int]
    node_id: int
    version: str
    nodes_up: int
    node_count: int
    shards_with_leader: int
    shard_count: int
    at_risk: WritesAtRisk
    ledger_entries: int
    missing_shards: _containers.RepeatedScalarFieldContainer[int]
    latest: Sample
    nodes: _containers.RepeatedCompositeFieldContainer[NodeOverview]
    shards: _containers.RepeatedCompositeFieldContainer[_cluster_pb2.Shard]
    traffic: _containers.RepeatedCompositeFieldContainer[NamespaceTraffic]
    history: _containers.RepeatedCompositeFieldContainer[Sample]
    open_conflicts: int
    placement: _cluster_pb2.GetPlacementResponse
    split: SplitProgress
    def __init__(self, node_id: _Optional[int] = ..., version: _Optional[str] = ..., nodes_up: _Optional[int] = ..., node_count: _Optional[int] = ..., shards_with_leader: _Optional[int] = ..., shard_count: _Optional[int] = ..., at_risk: _Optional[_Union[WritesAtRisk, _Mapping]] = ..., ledger_entries: _Optional[int] = ..., missing_shards: _Optional[_Iterable[int]] = ..., latest: _Optional[_Union[Sample, _Mapping]] = ..., nodes: _Optional[_Iterable[_Union[NodeOverview, _Mapping]]] = ..., shards: _Optional[_Iterable[_Union[_cluster_pb2.Shard, _Mapping]]] = ..., traffic: _Optional[_Iterable[_Union[NamespaceTraffic, _Mapping]]] = ..., history: _Optional[_Iterable[_Union[Sample, _Mapping]]] = ..., open_conflicts: _Optional[int] = ..., placement: _Optional[_Union[_cluster_pb2.GetPlacementResponse, _Mapping]] = ..., split: _Optional[_Union[SplitProgress, _Mapping]] = ...) -> None: ...

class WritesAtRisk(_message.Message):
    __slots__ = ("writes", "oldest_seconds", "namespaces", "unheard_regions")
    WRITES_FIELD_NUMBER: _ClassVar[int]
    OLDEST_SECONDS_FIELD_NUMBER: _ClassVar[int]
    NAMESPACES_FIELD_NUMBER: _ClassVar[int]
    UNHEARD_REGIONS_FIELD_NUMBER: _ClassVar[int]
    writes: int
    oldest_seconds: float
    namespaces: _containers.RepeatedCompositeFieldContainer[NamespaceAtRisk]
    unheard_regions: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, writes: _Optional[int] = ..., oldest_seconds: _Optional[float] = ..., namespaces: _Optional[_Iterable[_Union[NamespaceAtRisk, _Mapping]]] = ..., unheard_regions: _Optional[_Iterable[str]] = ...) -> None: ...

class NamespaceAtRisk(_message.Message):
    __slots__ = ("namespace", "writes", "oldest_seconds", "only_holder")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    WRITES_FIELD_NUMBER: _ClassVar[int]
    OLDEST_SECONDS_FIELD_NUMBER: _ClassVar[int]
    ONLY_HOLDER_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    writes: int
    oldest_seconds: float
    only_holder: bool
    def __init__(self, namespace: _Optional[str] = ..., writes: _Optional[int] = ..., oldest_seconds: _Optional[float] = ..., only_holder: _Optional[bool] = ...) -> None: ...

class NodeOverview(_message.Message):
    __slots__ = ("node", "shards_led", "disk_free_bytes", "start_time", "stop_risks")
    NODE_FIELD_NUMBER: _ClassVar[int]
    SHARDS_LED_FIELD_NUMBER: _ClassVar[int]
    DISK_FREE_BYTES_FIELD_NUMBER: _ClassVar[int]
    START_TIME_FIELD_NUMBER: _ClassVar[int]
    STOP_RISKS_FIELD_NUMBER: _ClassVar[int]
    node: _cluster_pb2.Node
    shards_led: int
    disk_free_bytes: int
    start_time: _timestamp_pb2.Timestamp
    stop_risks: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, node: _Optional[_Union[_cluster_pb2.Node, _Mapping]] = ..., shards_led: _Optional[int] = ..., disk_free_bytes: _Optional[int] = ..., start_time: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., stop_risks: _Optional[_Iterable[str]] = ...) -> None: ...

class NamespaceTraffic(_message.Message):
    __slots__ = ("namespace", "peer_region", "change_bytes", "repair_bytes", "report_bytes", "bytes_per_second")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    PEER_REGION_FIELD_NUMBER: _ClassVar[int]
    CHANGE_BYTES_FIELD_NUMBER: _ClassVar[int]
    REPAIR_BYTES_FIELD_NUMBER: _ClassVar[int]
    REPORT_BYTES_FIELD_NUMBER: _ClassVar[int]
    BYTES_PER_SECOND_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    peer_region: str
    change_bytes: int
    repair_bytes: int
    report_bytes: int
    bytes_per_second: float
    def __init__(self, namespace: _Optional[str] = ..., peer_region: _Optional[str] = ..., change_bytes: _Optional[int] = ..., repair_bytes: _Optional[int] = ..., report_bytes: _Optional[int] = ..., bytes_per_second: _Optional[float] = ...) -> None: ...

class Sample(_message.Message):
    __slots__ = ("time", "writes_at_risk", "lag_seconds", "reads_per_second", "writes_per_second", "errors_per_second", "conflicts_per_second", "incomplete", "refusals_per_second")
    class LagSecondsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: float
        def __init__(self, key: _Optional[str] = ..., value: _Optional[float] = ...) -> None: ...
    TIME_FIELD_NUMBER: _ClassVar[int]
    WRITES_AT_RISK_FIELD_NUMBER: _ClassVar[int]
    LAG_SECONDS_FIELD_NUMBER: _ClassVar[int]
    READS_PER_SECOND_FIELD_NUMBER: _ClassVar[int]
    WRITES_PER_SECOND_FIELD_NUMBER: _ClassVar[int]
    ERRORS_PER_SECOND_FIELD_NUMBER: _ClassVar[int]
    CONFLICTS_PER_SECOND_FIELD_NUMBER: _ClassVar[int]
    INCOMPLETE_FIELD_NUMBER: _ClassVar[int]
    REFUSALS_PER_SECOND_FIELD_NUMBER: _ClassVar[int]
    time: _timestamp_pb2.Timestamp
    writes_at_risk: int
    lag_seconds: _containers.ScalarMap[str, float]
    reads_per_second: float
    writes_per_second: float
    errors_per_second: float
    conflicts_per_second: float
    incomplete: bool
    refusals_per_second: float
    def __init__(self, time: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., writes_at_risk: _Optional[int] = ..., lag_seconds: _Optional[_Mapping[str, float]] = ..., reads_per_second: _Optional[float] = ..., writes_per_second: _Optional[float] = ..., errors_per_second: _Optional[float] = ..., conflicts_per_second: _Optional[float] = ..., incomplete: _Optional[bool] = ..., refusals_per_second: _Optional[float] = ...) -> None: ...

class RegionLink(_message.Message):
    __slots__ = ("from_region", "to_region", "state", "since_time", "lag_seconds", "unacknowledged_events", "unacknowledged_bytes", "last_error", "age_seconds", "bytes_per_second", "round_trip_seconds", "catch_up_seconds")
    FROM_REGION_FIELD_NUMBER: _ClassVar[int]
    TO_REGION_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    SINCE_TIME_FIELD_NUMBER: _ClassVar[int]
    LAG_SECONDS_FIELD_NUMBER: _ClassVar[int]
    UNACKNOWLEDGED_EVENTS_FIELD_NUMBER: _ClassVar[int]
    UNACKNOWLEDGED_BYTES_FIELD_NUMBER: _ClassVar[int]
    LAST_ERROR_FIELD_NUMBER: _ClassVar[int]
    AGE_SECONDS_FIELD_NUMBER: _ClassVar[int]
    BYTES_PER_SECOND_FIELD_NUMBER: _ClassVar[int]
    ROUND_TRIP_SECONDS_FIELD_NUMBER: _ClassVar[int]
    CATCH_UP_SECONDS_FIELD_NUMBER: _ClassVar[int]
    from_region: str
    to_region: str
    state: LinkState
    since_time: _timestamp_pb2.Timestamp
    lag_seconds: float
    unacknowledged_events: int
    unacknowledged_bytes: int
    last_error: str
    age_seconds: float
    bytes_per_second: float
    round_trip_seconds: float
    catch_up_seconds: float
    def __init__(self, from_region: _Optional[str] = ..., to_region: _Optional[str] = ..., state: _Optional[_Union[LinkState, str]] = ..., since_time: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., lag_seconds: _Optional[float] = ..., unacknowledged_events: _Optional[int] = ..., unacknowledged_bytes: _Optional[int] = ..., last_error: _Optional[str] = ..., age_seconds: _Optional[float] = ..., bytes_per_second: _Optional[float] = ..., round_trip_seconds: _Optional[float] = ..., catch_up_seconds: _Optional[float] = ...) -> None: ...

class GetSplitRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class GetSplitResponse(_message.Message):
    __slots__ = ("wanted_count", "finished", "regions", "round")
    WANTED_COUNT_FIELD_NUMBER: _ClassVar[int]
    FINISHED_FIELD_NUMBER: _ClassVar[int]
    REGIONS_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    wanted_count: int
    finished: bool
    regions: _containers.RepeatedCompositeFieldContainer[RegionSplit]
    round: int
    def __init__(self, wanted_count: _Optional[int] = ..., finished: _Optional[bool] = ..., regions: _Optional[_Iterable[_Union[RegionSplit, _Mapping]]] = ..., round: _Optional[int] = ...) -> None: ...

class RegionSplit(_message.Message):
    __slots__ = ("region", "progress", "error")
    REGION_FIELD_NUMBER: _ClassVar[int]
    PROGRESS_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    region: str
    progress: SplitProgress
    error: str
    def __init__(self, region: _Optional[str] = ..., progress: _Optional[_Union[SplitProgress, _Mapping]] = ..., error: _Optional[str] = ...) -> None: ...

class SplitProgress(_message.Message):
    __slots__ = ("shard_count", "wanted_count", "finished", "shards", "idle_seconds", "room_bytes", "nodes_without_room", "round")
    SHARD_COUNT_FIELD_NUMBER: _ClassVar[int]
    WANTED_COUNT_FIELD_NUMBER: _ClassVar[int]
    FINISHED_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    IDLE_SECONDS_FIELD_NUMBER: _ClassVar[int]
    ROOM_BYTES_FIELD_NUMBER: _ClassVar[int]
    NODES_WITHOUT_ROOM_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    shard_count: int
    wanted_count: int
    finished: bool
    shards: _containers.RepeatedCompositeFieldContainer[ShardSplit]
    idle_seconds: float
    room_bytes: int
    nodes_without_room: _containers.RepeatedScalarFieldContainer[int]
    round: int
    def __init__(self, shard_count: _Optional[int] = ..., wanted_count: _Optional[int] = ..., finished: _Optional[bool] = ..., shards: _Optional[_Iterable[_Union[ShardSplit, _Mapping]]] = ..., idle_seconds: _Optional[float] = ..., room_bytes: _Optional[int] = ..., nodes_without_room: _Optional[_Iterable[int]] = ..., round: _Optional[int] = ...) -> None: ...

class ShardSplit(_message.Message):
    __slots__ = ("shard", "phase", "copied_bytes", "total_bytes", "waits_for")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    PHASE_FIELD_NUMBER: _ClassVar[int]
    COPIED_BYTES_FIELD_NUMBER: _ClassVar[int]
    TOTAL_BYTES_FIELD_NUMBER: _ClassVar[int]
    WAITS_FOR_FIELD_NUMBER: _ClassVar[int]
    shard: int
    phase: SplitPhase
    copied_bytes: int
    total_bytes: int
    waits_for: str
    def __init__(self, shard: _Optional[int] = ..., phase: _Optional[_Union[SplitPhase, str]] = ..., copied_bytes: _Optional[int] = ..., total_bytes: _Optional[int] = ..., waits_for: _Optional[str] = ...) -> None: ...
