//! The method table: who may call each RPC, and what callers without credentials can use up.

use std::collections::BTreeSet;

use futures::{Stream, StreamExt as _, stream};
use tombolo_client::proto::Verb;
use tombolo_proto::v1::RPC_PATHS;
use tombolo_testing::{Cluster, TIMEOUT, channel, create_user, encrypted, grant, with_token};
use tonic::{
    Code, Request, Response, Status, Streaming,
    client::Grpc,
    transport::{Channel, Endpoint},
};
use tonic_prost::ProstCodec;

use crate::security::access::{connect, protect};

const HEALTH_CHECK: &str = "/grpc.health.v1.Health/Check";
/// RPCs that are not in our protocol files.
const STANDARD_PATHS: [&str; 4] = [
    HEALTH_CHECK,
    "/grpc.health.v1.Health/Watch",
    "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
    "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
];

/// Sends empty messages to any RPC, and waits until the response begins.
async fn start(
    channel: &Channel,
    path: &str,
    request: Request<impl Stream<Item = ()> + Send + 'static>,
) -> Result<Response<Streaming<()>>, Status> {
    let mut grpc = Grpc::new(channel.clone());
    grpc.ready().await.expect("connected");
    grpc.streaming(request, path.parse().expect("a path"), ProstCodec::default()).await
}

/// As [`start`], but returns only the code.
async fn call(
    channel: &Channel,
    path: &str,
    request: Request<impl Stream<Item = ()> + Send + 'static>,
) -> Code {
    start(channel, path, request).await.map_or_else(|status| status.code(), |_| Code::Ok)
}

/// The RPCs that do not refuse a caller, as `Service/Method`.
async fn open_to(channel: &Channel, secret: Option<&str>) -> BTreeSet<&'static str> {
    let mut open = BTreeSet::new();
    for path in RPC_PATHS.iter().chain(&STANDARD_PATHS) {
        let message = stream::iter([()]);
        let (request, refusal) = match secret {
            Some(secret) => (with_token(message, secret), Code::PermissionDenied),
            None => (Request::new(message), Code::Unauthenticated),
        };
        if call(channel, path, request).await != refusal {
            open.extend(path.rsplit('.').next());
        }
    }
    open
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_grant_opens_these_rpcs_and_no_others() {
    let mut cluster = Cluster::start_configured(&[("us", 1)], 1, encrypted).await;
    let client = cluster.client("us").await;
    let (_, user) = create_user(&client, "user", vec![]).await;
    let (_, observer) = create_user(&client, "observer", vec![grant(Verb::Observe, "", "")]).await;
    let (_, operator) = create_user(&client, "operator", vec![grant(Verb::Operate, "", "")]).await;
    let (_, job) = create_user(&client, "job", vec![grant(Verb::Backup, "", "")]).await;
    protect(&mut cluster).await;
    let channel = channel(&cluster.nodes[0]).await;

    let mut expected = BTreeSet::from(["Health/Check"]);
    assert_eq!(open_to(&channel, None).await, expected);
    expected.extend([
        "AccessService/CheckAccess",
        "ClusterService/GetCluster",
        "Health/Watch",
        "KvService/JoinSessions",
        "KvService/Multiplex",
        "NamespaceService/GetAttachment",
        "NamespaceService/GetNamespace",
        "NamespaceService/ListNamespaceSizes",
        "NamespaceService/ListNamespaces",
        "ServerReflection/ServerReflectionInfo",
    ]);
    assert_eq!(open_to(&channel, Some(&user)).await, expected);
    expected.extend([
        "AccessService/ListAuditHeads",
        "ActivityService/GetLoad",
        "ActivityService/ListEvents",
        "ActivityService/ListSlowRequests",
        "ActivityService/ListTasks",
        "ClusterService/GetPlacement",
        "ClusterService/ListNodes",
        "ClusterService/ListShards",
        "NamespaceService/GetNamespaceStatus",
        "NamespaceService/ListIndexes",
        "NamespaceService/ListPolicyVersions",
        "OverviewService/GetOverview",
        "OverviewService/GetSplit",
        "RegionService/GetRegion",
        "RegionService/ListLinks",
        "RegionService/ListRegions",
    ]);
    assert_eq!(open_to(&channel, Some(&observer)).await, expected);
    let backups = BTreeSet::from([
        "BackupService/ExportChanges",
        "BackupService/ExportShard",
        "BackupService/KeepPins",
        "BackupService/PinRegion",
        "BackupService/RecordBackup",
    ]);
    assert_eq!(open_to(&channel, Some(&job)).await, &expected | &backups);
    expected.extend([
        "ClusterService/CancelMove",
        "ClusterService/CancelRemoval",
        "ClusterService/Compact",
        "ClusterService/DrainNode",
        "ErasureService/Erase",
        "ErasureService/GetErasure",
        "ErasureService/ListErasures",
        "ClusterService/FinishUpgrade",
        "ClusterService/MoveReplica",
        "ClusterService/ReloadMasterKey",
        "ClusterService/RemoveNode",
        "ClusterService/RenewDataKeys",
        "ClusterService/UpdatePlacement",
        "DebugService/GetDebugInfo",
        "RegionService/AcceptLoss",
        "RegionService/LimitLink",
        "RegionService/PauseLink",
        "RegionService/ResumeLink",
        "RegionService/StartRepair",
    ]);
    assert_eq!(open_to(&channel, Some(&operator)).await, expected);
    for (secret, sees_keys) in [(&user, false), (&observer, true)] {
        let reply = connect(&cluster, "us", secret).await.admin().cluster().await.unwrap();
        let keys = reply.nodes[0].encryption.as_ref().unwrap();
        assert!(keys.encrypted, "every user may learn that");
        assert_eq!(!keys.master_key_id.is_empty(), sees_keys);
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_can_leave_only_a_few_health_checks_unfinished() {
    let mut cluster = Cluster::start(&[("us", 1)], 1).await;
    protect(&mut cluster).await;
    let (hostile, honest) = (channel(&cluster.nodes[0]).await, channel(&cluster.nodes[0]).await);
    let check = async |channel| call(channel, HEALTH_CHECK, Request::new(stream::iter([()]))).await;

    let unfinished = |_| call(&hostile, HEALTH_CHECK, Request::new(stream::pending()));
    let mut calls: stream::FuturesUnordered<_> = (0..17).map(unfinished).collect();
    let first = tokio::time::timeout(TIMEOUT, calls.next()).await.expect("one is refused");
    assert_eq!(first, Some(Code::ResourceExhausted));
    for _ in 0..100 {
        assert_eq!(check(&honest).await, Code::Ok);
    }
    drop(calls);

    // This caller lets the server send only the first byte of each response.
    let endpoint = format!("http://{}", cluster.nodes[0].config.listen.client);
    let endpoint = Endpoint::from_shared(endpoint).unwrap().initial_stream_window_size(1);
    let deaf = endpoint.connect().await.unwrap();
    let mut unread = Vec::new();
    for _ in 0..16 {
        unread.push(start(&deaf, HEALTH_CHECK, Request::new(stream::iter([()]))).await.unwrap());
    }
    assert_eq!(check(&deaf).await, Code::ResourceExhausted);
    drop(unread);
    cluster.stop().await;
}
