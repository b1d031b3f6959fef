"""The RPCs that the client uses, and whether each may be repeated."""

from dataclasses import dataclass
from typing import Generic, TypeVar

from google.protobuf.empty_pb2 import Empty
from google.protobuf.message import Message

from ._proto import cluster_pb2, conflict_pb2, history_pb2, kv_pb2, namespace_pb2, overview_pb2, watch_pb2
from ._status import Safety

Reply = TypeVar("Reply", bound=Message)


@dataclass(frozen=True)
class Method(Generic[Reply]):
    path: str
    reply: type[Reply]
    safety: Safety = Safety.IDEMPOTENT


def _method(service: str, reply: type[Reply], safety: Safety = Safety.IDEMPOTENT) -> Method[Reply]:
    return Method(f"/tombolo.v1.{service}Service/{reply.__name__.removesuffix('Response')}", reply, safety)


PING = Method("/grpc.health.v1.Health/Check", Empty)
GET_CLUSTER = _method("Cluster", cluster_pb2.GetClusterResponse)
SPLIT_SHARDS = _method("Cluster", cluster_pb2.SplitShardsResponse, Safety.DEDUPLICATED)
GET_SPLIT = _method("Overview", overview_pb2.GetSplitResponse)

GET = _method("Kv", kv_pb2.GetResponse)
BATCH_GET = _method("Kv", kv_pb2.BatchGetResponse)
SCAN = _method("Kv", kv_pb2.ScanResponse)
QUERY = Method("/tombolo.v1.KvService/Query", kv_pb2.ScanResponse)
PUT = _method("Kv", kv_pb2.PutResponse, Safety.DEDUPLICATED)
DELETE = _method("Kv", kv_pb2.DeleteResponse, Safety.DEDUPLICATED)
MUTATE = _method("Kv", kv_pb2.MutateResponse, Safety.DEDUPLICATED)
COMMIT = _method("Kv", kv_pb2.CommitResponse, Safety.DEDUPLICATED)
DELETE_PREFIX = _method("Kv", kv_pb2.DeletePrefixResponse, Safety.DEDUPLICATED)
FIND_PREFIX = _method("Kv", kv_pb2.DeletePrefixResponse)
AWAIT_REPLICATION = _method("Kv", kv_pb2.AwaitReplicationResponse)
JOIN_SESSIONS = _method("Kv", kv_pb2.JoinSessionsResponse)
WATCH = _method("Watch", watch_pb2.WatchResponse)

LIST_CONFLICTS = _method("Conflict", conflict_pb2.ListConflictsResponse)
LIST_OPEN_CONFLICTS = _method("Conflict", conflict_pb2.ListOpenConflictsResponse)
GET_CONFLICT = _method("Conflict", conflict_pb2.GetConflictResponse)
GET_CONFLICT_STATS = _method("Conflict", conflict_pb2.GetConflictStatsResponse)
REVIEW_CONFLICT = _method("Conflict", conflict_pb2.ReviewConflictResponse)
RESTORE_CONFLICT = _method("Conflict", conflict_pb2.RestoreConflictResponse, Safety.DEDUPLICATED)
RESOLVE_CONFLICT = _method("Conflict", conflict_pb2.ResolveConflictResponse, Safety.DEDUPLICATED)
GET_HISTORY = _method("History", history_pb2.GetHistoryResponse)

GET_NAMESPACE = _method("Namespace", namespace_pb2.GetNamespaceResponse)
GET_NAMESPACE_STATUS = _method("Namespace", namespace_pb2.GetNamespaceStatusResponse)
GET_ATTACHMENT = _method("Namespace", namespace_pb2.GetAttachmentResponse)
LIST_POLICY_VERSIONS = _method("Namespace", namespace_pb2.ListPolicyVersionsResponse)
LIST_INDEXES = _method("Namespace", namespace_pb2.ListIndexesResponse)
UPDATE_NAMESPACE = _method("Namespace", namespace_pb2.UpdateNamespaceResponse, Safety.DEDUPLICATED)
PLAN_UPDATE = _method("Namespace", namespace_pb2.UpdateNamespaceResponse)
FAIL_OVER = _method("Namespace", namespace_pb2.FailOverResponse, Safety.DEDUPLICATED)
RECLAIM_RIGHTS = _method("Namespace", namespace_pb2.ReclaimRightsResponse, Safety.DEDUPLICATED)
LIST_NAMESPACES = _method("Namespace", namespace_pb2.ListNamespacesResponse)
CREATE_NAMESPACE = _method("Namespace", namespace_pb2.CreateNamespaceResponse, Safety.DEDUPLICATED)
DELETE_NAMESPACE = _method("Namespace", namespace_pb2.DeleteNamespaceResponse, Safety.NOT_IDEMPOTENT)
