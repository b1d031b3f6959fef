//! The method table: every RPC of every service, and its properties.
//!
//! A row is `NAME CLASS AUDIT NEEDS`. The class determines admission and retries, and the name is the
//! label in metrics. The third column says when a call is in the audit log, and the fourth what access
//! control requires of the caller. If nodes forward the RPC to each other, the row also has the target
//! and the message types. The target is the `Leader` of the shard (`Routing::forward`), any `Host` of
//! it, or `EveryNode` of the region (`Routing::fan_out`).
//!
//! Invariants:
//! * An RPC of the protocol files without a row does not compile.
//! * Forwarding a message without a target in its row does not compile.
//!
//! `Routing::forward`: crate::gateway::Gateway::forward
//! `Routing::fan_out`: crate::gateway::Gateway::fan_out

use std::{collections::BTreeSet, sync::LazyLock};

use prost::Message as _;
use prost_types::{
    FileDescriptorSet, MethodDescriptorProto, MethodOptions, method_options::IdempotencyLevel,
};
use tombolo_core::access::Verb;
use tombolo_proto::{internal::v1 as internal, v1 as pb};

use crate::gateway::RetrySafety;

/// The request limit of services that do not set one.
pub(crate) const DEFAULT_REQUEST_BYTES_MAX: usize = 4 << 20;
/// The request limit of `ImportShard`: a backup has each record in one message.
pub const IMPORT_BYTES_MAX: usize = tombolo_core::limits::RECORD_BYTES_MAX;

pub const MULTIPLEX: &str = "/tombolo.v1.KvService/Multiplex";

/// The kind of an RPC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Class {
    /// Reads data. If a node does not respond, the request may be sent to another one.
    Read,
    /// Changes data. Only with a request id may it be sent again, because it then takes effect
    /// once.
    Write,
    /// Shows or changes the cluster. Always admitted, because operators need it on nodes that are
    /// overloaded or draining.
    Admin,
    /// Health checks and reflection: always admitted, and not counted.
    Probe,
    /// Between nodes and regions, on ports without admission control.
    Internal,
}

/// Which calls of a method are in the audit log. Denied calls always are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Audit {
    /// All: operators change the cluster with them. They do not run if they cannot be recorded.
    Always,
    /// Those that read or write a namespace of `audit.data_namespaces`.
    Data,
    /// None: they show only the state of the cluster, or other rows have their parts.
    Never,
}

/// What a caller needs to use an RPC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Needs {
    /// Not even to be known.
    Nothing,
    /// To be known. The handler shows only what the caller may see.
    Caller,
    /// A grant to read or write some keys. The handler checks which.
    Keys,
    /// A grant for this verb. If it is for keys, the handler checks which.
    One(Verb),
    /// The certificate of a node or region, which other ports than that for clients check.
    Peer,
}

/// The meaning of a word in the table's column `NEEDS`. Another word does not compile.
const fn needs_of(word: &str) -> Needs {
    match word.as_bytes() {
        b"nothing" => Needs::Nothing,
        b"caller" => Needs::Caller,
        b"keys" => Needs::Keys,
        b"read" => Needs::One(Verb::Read),
        b"write" => Needs::One(Verb::Write),
        b"observe" => Needs::One(Verb::Observe),
        b"operate" => Needs::One(Verb::Operate),
        b"backup" => Needs::One(Verb::Backup),
        b"admin" => Needs::One(Verb::Admin),
        b"peer" => Needs::Peer,
        _ => panic!("a row has an unknown word in the column `NEEDS`"),
    }
}

/// A row of the table.
#[derive(Debug)]
pub struct Method {
    pub path: &'static str,
    /// The label in metrics.
    pub name: &'static str,
    pub(crate) class: Class,
    pub audit: Audit,
    needs: Needs,
}

impl Method {
    /// The method with this request path, such as `/tombolo.v1.KvService/Get`.
    pub fn with_path(path: &str) -> Option<&'static Self> {
        METHODS.iter().find(|method| method.path == path)
    }

    /// What the caller of a request needs. Unknown methods are refused later.
    pub fn needs(method: Option<&Self>) -> Needs {
        method.map_or(Needs::Caller, |method| method.needs)
    }
}

/// Whether a call of the client port may have several requests or responses. True unless the public
/// protocol files say otherwise, so a new RPC needs no entry.
pub(crate) fn is_stream(path: &str) -> bool {
    static UNARY: LazyLock<BTreeSet<String>> = LazyLock::new(|| {
        let mut paths = paths_where(|it| !it.client_streaming() && !it.server_streaming());
        paths.insert("/grpc.health.v1.Health/Check".to_owned());
        paths
    });
    !UNARY.contains(path)
}

/// Whether a call of the client port writes nothing.
pub(crate) fn is_read(path: &str) -> bool {
    static WITHOUT_EFFECTS: LazyLock<BTreeSet<String>> = LazyLock::new(|| {
        paths_where(|method| {
            let level = method.options.as_ref().map(MethodOptions::idempotency_level);
            level == Some(IdempotencyLevel::NoSideEffects) || method.name() == "ExportShard"
        })
    });
    Method::with_path(path).is_some_and(|method| match method.class {
        Class::Read => path != MULTIPLEX,
        Class::Probe => true,
        Class::Admin => WITHOUT_EFFECTS.contains(path),
        Class::Write | Class::Internal => false,
    })
}

/// The paths of those RPCs of the public protocol files that pass a test.
fn paths_where(test: fn(&MethodDescriptorProto) -> bool) -> BTreeSet<String> {
    let mut paths = BTreeSet::new();
    for file in FileDescriptorSet::decode(pb::FILE_DESCRIPTOR_SET).unwrap_or_default().file {
        for service in &file.service {
            let methods = service.method.iter().filter(|method| test(method));
            let service = format!("{}.{}", file.package(), service.name());
            paths.extend(methods.map(|method| format!("/{service}/{}", method.name())));
        }
    }
    paths
}

/// A request that nodes forward to each other.
pub trait ForwardedRequest: prost::Message + Clone + Default + 'static {
    type Reply: prost::Message + Default + 'static;
    /// [`Leader`], [`Host`] or [`EveryNode`].
    type Target;
    const PATH: &'static str;

    /// Whether the request may be sent to another node if one does not respond.
    fn retry_safety(&self) -> RetrySafety;
}

/// Target of requests that the leader of a shard executes.
pub enum Leader {}

/// Target of requests that any host of a shard executes.
pub enum Host {}

/// Target of requests that every node of the region executes.
pub enum EveryNode {}

macro_rules! methods {
    ($($service:literal {
        $($name:ident $class:ident $audit:ident $needs:ident $($target:ident($request:ident -> $reply:ident))?,)*
    })*) => {
        const METHODS: &[Method] = &[$($(Method {
            path: concat!("/", $service, "/", stringify!($name)),
            name: stringify!($name),
            class: Class::$class,
            audit: Audit::$audit,
            needs: needs_of(stringify!($needs)),
        },)*)*];

        $($($(impl ForwardedRequest for pb::$request {
            type Reply = pb::$reply;
            type Target = $target;
            const PATH: &'static str = concat!("/", $service, "/", stringify!($name));

            fn retry_safety(&self) -> RetrySafety {
                retry_safety!($class $name self)
            }
        })?)*)*
    };
}

macro_rules! retry_safety {
    (Read $name:ident $request:ident) => {
        RetrySafety::ReadOnly
    };
    // Its requests have no request id.
    (Write DeleteNamespace $request:ident) => {
        RetrySafety::Unsafe
    };
    // Repeating it changes nothing.
    (Write ReviewConflict $request:ident) => {
        RetrySafety::Idempotent
    };
    // The reply "keep waiting" says nothing about an earlier copy.
    (Write Commit $request:ident) => {
        match ($request.request_id, &$request.attempt) {
            (None, _) => RetrySafety::Unsafe,
            (Some(_), Some(attempt)) if attempt.can_wait => RetrySafety::ByClient,
            (Some(_), _) => RetrySafety::Idempotent,
        }
    };
    (Write $name:ident $request:ident) => {
        if $request.request_id.is_some() { RetrySafety::Idempotent } else { RetrySafety::Unsafe }
    };
    (Admin $name:ident $request:ident) => {
        RetrySafety::Unsafe
    };
}

methods! {
    "tombolo.v1.KvService" {
        Get Read Data read Host(GetRequest -> GetResponse),
        BatchGet Read Data read Host(BatchGetRequest -> BatchGetResponse),
        Scan Read Data read,
        Query Read Data read,
        Put Write Data write Leader(PutRequest -> PutResponse),
        Delete Write Data write Leader(DeleteRequest -> DeleteResponse),
        Mutate Write Data write Leader(MutateRequest -> MutateResponse),
        Commit Write Data keys Leader(CommitRequest -> CommitResponse),
        Touch Write Data write,
        DeletePrefix Write Data keys,
        AwaitReplication Read Never keys Leader(AwaitReplicationRequest -> AwaitReplicationResponse),
        JoinSessions Read Never caller,
        Multiplex Read Never caller,
    }
    "tombolo.v1.WatchService" {
        Watch Read Data read,
        KeepChanges Read Data read,
    }
    "tombolo.v1.ConflictService" {
        ListConflicts Read Data read,
        GetConflict Read Data read Host(GetConflictRequest -> GetConflictResponse),
        RestoreConflict Write Data write Leader(RestoreConflictRequest -> RestoreConflictResponse),
        ReviewConflict Write Data write Leader(ReviewConflictRequest -> ReviewConflictResponse),
        ListOpenConflicts Read Data read,
        ResolveConflict Write Data write Leader(ResolveConflictRequest -> ResolveConflictResponse),
        GetConflictStats Read Data read,
        ListLateWrites Read Data read,
    }
    "tombolo.v1.HistoryService" {
        GetHistory Read Data read Host(GetHistoryRequest -> GetHistoryResponse),
    }
    "tombolo.v1.ErasureService" {
        Erase Admin Always operate,
        GetErasure Admin Never operate,
        ListErasures Admin Never operate,
    }
    "tombolo.v1.DebugService" {
        GetDebugInfo Admin Always operate,
    }
    "tombolo.v1.NamespaceService" {
        CreateNamespace Write Always admin Leader(CreateNamespaceRequest -> CreateNamespaceResponse),
        GetNamespace Read Never caller,
        GetAttachment Read Never caller,
        GetSealingKeys Read Data read Leader(GetSealingKeysRequest -> GetSealingKeysResponse),
        ListNamespaces Read Never caller,
        ListNamespaceSizes Read Never caller EveryNode(ListNamespaceSizesRequest -> ListNamespaceSizesResponse),
        DeleteNamespace Write Always admin Leader(DeleteNamespaceRequest -> DeleteNamespaceResponse),
        UpdateNamespace Write Always admin Leader(UpdateNamespaceRequest -> UpdateNamespaceResponse),
        GetNamespaceStatus Admin Never observe,
        ListIndexes Admin Never observe,
        FailOver Write Always admin Leader(FailOverRequest -> FailOverResponse),
        ListPolicyVersions Admin Never observe,
        ReclaimRights Write Always admin Leader(ReclaimRightsRequest -> ReclaimRightsResponse),
    }
    "tombolo.v1.ClusterService" {
        GetCluster Admin Never caller EveryNode(GetClusterRequest -> GetClusterResponse),
        ListNodes Admin Never observe,
        ListShards Admin Never observe,
        Compact Admin Always operate EveryNode(CompactRequest -> CompactResponse),
        ReloadMasterKey Admin Always operate EveryNode(ReloadMasterKeyRequest -> ReloadMasterKeyResponse),
        RenewDataKeys Admin Always operate EveryNode(RenewDataKeysRequest -> RenewDataKeysResponse),
        DrainNode Admin Always operate Leader(DrainNodeRequest -> DrainNodeResponse),
        FinishUpgrade Admin Always operate Leader(FinishUpgradeRequest -> FinishUpgradeResponse),
        RemoveNode Admin Always operate Leader(RemoveNodeRequest -> RemoveNodeResponse),
        CancelRemoval Admin Always operate Leader(CancelRemovalRequest -> CancelRemovalResponse),
        GetPlacement Admin Never observe,
        UpdatePlacement Admin Always operate Leader(UpdatePlacementRequest -> UpdatePlacementResponse),
        MoveReplica Admin Always operate Leader(MoveReplicaRequest -> MoveReplicaResponse),
        CancelMove Admin Always operate Leader(CancelMoveRequest -> CancelMoveResponse),
        RecoverShards Admin Always admin,
        SplitShards Admin Always admin Leader(SplitShardsRequest -> SplitShardsResponse),
        CancelSplit Admin Always admin Leader(CancelSplitRequest -> CancelSplitResponse),
    }
    "tombolo.v1.RegionService" {
        ListRegions Admin Never observe,
        GetRegion Admin Never observe,
        ListLinks Admin Never observe EveryNode(ListLinksRequest -> ListLinksResponse),
        ListTombstones Admin Data read EveryNode(ListTombstonesRequest -> ListTombstonesResponse),
        SummarizeNamespace Admin Data read EveryNode(SummarizeNamespaceRequest -> SummarizeNamespaceResponse),
        PauseLink Admin Always operate Leader(PauseLinkRequest -> PauseLinkResponse),
        ResumeLink Admin Always operate Leader(ResumeLinkRequest -> ResumeLinkResponse),
        LimitLink Admin Always operate Leader(LimitLinkRequest -> LimitLinkResponse),
        StartRepair Admin Always operate EveryNode(StartRepairRequest -> StartRepairResponse),
        AcceptLoss Admin Always operate EveryNode(AcceptLossRequest -> AcceptLossResponse),
        ListDifferences Admin Data read EveryNode(ListDifferencesRequest -> ListDifferencesResponse),
        AddRegion Admin Always admin Leader(AddRegionRequest -> AddRegionResponse),
        FenceRegion Admin Always admin Leader(FenceRegionRequest -> FenceRegionResponse),
        RemoveRegion Admin Always admin Leader(RemoveRegionRequest -> RemoveRegionResponse),
        LabelRegion Admin Always admin Leader(LabelRegionRequest -> LabelRegionResponse),
        MoveCatalog Admin Always admin Leader(MoveCatalogRequest -> MoveCatalogResponse),
        RecoverRegion Admin Always admin Leader(RecoverRegionRequest -> RecoverRegionResponse),
        ListReviews Admin Data read EveryNode(ListReviewsRequest -> ListReviewsResponse),
        DismissReviews Admin Data write EveryNode(DismissReviewsRequest -> DismissReviewsResponse),
        ListAtRisk Admin Data read EveryNode(ListAtRiskRequest -> ListAtRiskResponse),
        ListIncompleteCommits Admin Data read,
        DismissIncompleteCommits Admin Data write,
    }
    "tombolo.v1.OverviewService" {
        GetOverview Admin Never observe,
        GetSplit Admin Never observe,
    }
    "tombolo.v1.ActivityService" {
        GetLoad Admin Never observe EveryNode(GetLoadRequest -> GetLoadResponse),
        ListHotKeys Admin Data read EveryNode(ListHotKeysRequest -> ListHotKeysResponse),
        ListSlowRequests Admin Never observe EveryNode(ListSlowRequestsRequest -> ListSlowRequestsResponse),
        ListEvents Admin Never observe EveryNode(ListEventsRequest -> ListEventsResponse),
        ListTasks Admin Never observe EveryNode(ListTasksRequest -> ListTasksResponse),
    }
    "tombolo.v1.BackupService" {
        PinRegion Admin Always backup,
        KeepPins Admin Never backup EveryNode(KeepPinsRequest -> KeepPinsResponse),
        ExportShard Admin Always backup,
        ExportChanges Admin Always backup,
        ImportShard Admin Always admin Leader(ImportShardRequest -> ImportShardResponse),
        RecordBackup Admin Always backup Leader(RecordBackupRequest -> RecordBackupResponse),
    }
    "tombolo.v1.AccessService" {
        CreateUser Admin Always admin Leader(CreateUserRequest -> CreateUserResponse),
        UpdateUser Admin Always admin Leader(UpdateUserRequest -> UpdateUserResponse),
        ListUsers Admin Never admin,
        CreateRole Admin Always admin Leader(CreateRoleRequest -> CreateRoleResponse),
        UpdateRole Admin Always admin Leader(UpdateRoleRequest -> UpdateRoleResponse),
        ListRoles Admin Never admin,
        CreateToken Admin Always admin Leader(CreateTokenRequest -> CreateTokenResponse),
        RotateToken Admin Always admin Leader(RotateTokenRequest -> RotateTokenResponse),
        RevokeToken Admin Always admin Leader(RevokeTokenRequest -> RevokeTokenResponse),
        ListTokens Admin Never admin,
        CheckAccess Admin Never caller,
        ListAuditHeads Admin Never observe,
    }
    "grpc.health.v1.Health" {
        Check Probe Never nothing,
        Watch Probe Never caller,
    }
    "grpc.reflection.v1.ServerReflection" {
        ServerReflectionInfo Probe Never caller,
    }
    "grpc.reflection.v1alpha.ServerReflection" {
        ServerReflectionInfo Probe Never caller,
    }
    "tombolo.internal.v1.RaftService" {
        Hello Internal Never peer,
        Append Internal Never peer,
        Heartbeats Internal Never peer,
        Votes Internal Never peer,
        Vote Internal Never peer,
        PreVote Internal Never peer,
        TransferLeader Internal Never peer,
        BeginSnapshot Internal Never peer,
        InstallSnapshot Internal Never peer,
        FetchSnapshot Internal Never peer,
        AskLeader Internal Never peer,
        DescribeReplica Internal Never peer,
        ReadLog Internal Never peer,
        CompareReplica Internal Never peer,
        ReadLeaf Internal Never peer,
    }
    "tombolo.internal.v1.NodeService" {
        ReadIndex Internal Never peer,
        Probe Internal Never peer,
        Join Internal Always peer,
        ReportProtection Internal Never peer,
        ReplaceHome Internal Never peer,
        Recover Internal Never peer,
    }
    "tombolo.internal.v1.NodeSummaryService" {
        SummarizeNode Internal Never peer,
    }
    "tombolo.internal.v1.QuestionService" {
        AskShards Internal Never peer,
        AskMany Internal Never peer,
    }
    "tombolo.internal.v1.PinService" {
        PinShards Internal Never peer,
        ReadPinned Internal Never peer,
    }
    "tombolo.internal.v1.HeadService" {
        FollowHeads Internal Never peer,
    }
    "tombolo.internal.v1.RegionSummaryService" {
        SummarizeRegion Internal Never peer,
    }
    "tombolo.internal.v1.LinkService" {
        Pull Internal Never peer,
        Repair Internal Never peer,
        Introduce Internal Never peer,
        Tunnel Internal Never peer,
    }
    "tombolo.internal.v1.HolderService" {
        ForwardWrite Internal Never peer,
        ReadFrontier Internal Never peer,
        Confirm Internal Never peer,
        RaiseFencingCounter Internal Never peer,
        ReadCut Internal Never peer,
        ReadMark Internal Never peer,
        ReadFinished Internal Never peer,
        RequestRights Internal Never peer,
        GetSealingKey Internal Never peer,
        ListMarks Internal Never peer,
        Describe Internal Never peer,
        TryAttachment Internal Never peer,
        HandOver Internal Never peer,
    }
}

const _: () = {
    require_rows(pb::RPC_PATHS);
    require_rows(internal::RPC_PATHS);
};

/// Stops the compilation, with the path as the error, if an RPC is missing in the table.
const fn require_rows(mut paths: &[&str]) {
    while let [path, others @ ..] = paths {
        assert!(has_row(path), "{}", *path);
        paths = others;
    }
}

const fn has_row(path: &str) -> bool {
    let mut methods = METHODS;
    while let [method, others @ ..] = methods {
        // `==` is not available in constants. The test below finds differences in case.
        if method.path.eq_ignore_ascii_case(path) {
            return true;
        }
        methods = others;
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_has_every_rpc_of_the_protocol_files_and_no_other() {
        let defined = BTreeSet::from_iter([pb::RPC_PATHS, internal::RPC_PATHS].concat());
        let rows = METHODS.iter().filter(|method| method.class != Class::Probe);
        assert_eq!(rows.map(|method| method.path).collect::<BTreeSet<_>>(), defined);
    }

    #[test]
    fn reads_of_data_and_of_the_cluster_are_told_from_writes() {
        let is_read = |name| is_read(&format!("/tombolo.v1.{name}"));
        for name in ["KvService/Get", "WatchService/Watch", "ClusterService/ListNodes"] {
            assert!(is_read(name), "{name}");
        }
        for name in ["KvService/Touch", "KvService/Multiplex", "ClusterService/DrainNode", "None"] {
            assert!(!is_read(name), "{name}");
        }
    }

    #[test]
    fn each_label_belongs_to_one_method() {
        let counted: Vec<_> = METHODS.iter().filter(|it| it.class != Class::Probe).collect();
        let labels: BTreeSet<_> = counted.iter().map(|method| method.name).collect();
        assert_eq!(labels.len(), counted.len());
    }
}
