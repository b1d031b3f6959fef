//! What holds for every stream of the client port.

use std::{collections::BTreeMap, time::Duration};

use futures::{StreamExt as _, stream};
use prost::Message as _;
use prost_types::FileDescriptorSet;
use tombolo_client::{
    Client,
    proto::{self, Verb},
};
use tombolo_proto::v1::{
    access_service_client::AccessServiceClient, kv_service_client::KvServiceClient,
};
use tombolo_service::reason::Reason;
use tombolo_testing::{
    Cluster, TIMEOUT, TestNode, channel, create_user, first_error, grant, metric_with_token,
    wait_until, with_token,
};
use tonic::{
    Request, Status, Streaming,
    client::Grpc,
    transport::{Channel, Endpoint},
};
use tonic_prost::ProstCodec;

use crate::{
    kv::indexes,
    security::access::{connect, protect},
};

/// Every streaming method that the client port serves, and whether its requests are a stream.
fn streaming_methods() -> BTreeMap<String, bool> {
    let sets = [
        tombolo_proto::v1::FILE_DESCRIPTOR_SET,
        tonic_health::pb::FILE_DESCRIPTOR_SET,
        tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET,
        tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET,
    ];
    let mut methods = BTreeMap::new();
    for file in sets.into_iter().flat_map(|set| FileDescriptorSet::decode(set).unwrap().file) {
        for service in &file.service {
            let streams =
                service.method.iter().filter(|it| it.client_streaming() || it.server_streaming());
            for method in streams {
                let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                methods.insert(path, method.client_streaming());
            }
        }
    }
    assert!(methods.contains_key("/tombolo.v1.BackupService/ExportShard"), "{methods:?}");
    methods
}

/// Opens a stream on a connection that buffers little, so that it lasts while nobody reads it.
async fn open(node: &TestNode, path: &str, has_requests: bool, token: &str) -> Streaming<()> {
    let namespace = "default".to_owned();
    match path.rsplit('.').next().unwrap() {
        // A text is encoded as field 1, which is the namespace of these requests.
        "KvService/Scan" | "WatchService/Watch" => {
            open_with(node, path, has_requests, token, namespace).await
        }
        "KvService/Query" => {
            let query =
                proto::QueryRequest { namespace, index: "by-n".into(), ..Default::default() };
            open_with(node, path, has_requests, token, query).await
        }
        "BackupService/ExportShard" => {
            let export = proto::ExportShardRequest { keeps_policies: true, ..Default::default() };
            open_with(node, path, has_requests, token, export).await
        }
        _ => open_with(node, path, has_requests, token, ()).await,
    }
}

async fn open_with(
    node: &TestNode,
    path: &str,
    has_requests: bool,
    token: &str,
    message: impl prost::Message + 'static,
) -> Streaming<()> {
    let endpoint = Endpoint::from_shared(format!("http://{}", node.config.listen.client));
    let channel = endpoint.unwrap().initial_stream_window_size(1 << 16).connect().await.unwrap();
    let requests =
        if has_requests { stream::pending().boxed() } else { stream::iter([message]).boxed() };
    let mut grpc = Grpc::new(channel);
    grpc.ready().await.unwrap();
    let request = with_token(requests, token);
    let response = grpc.streaming(request, path.parse().unwrap(), ProstCodec::default()).await;
    response.unwrap_or_else(|status| panic!("{path}: {status:?}")).into_inner()
}

/// Reads a stream, and returns the status that ends it.
async fn end_of(mut stream: Streaming<()>) -> Status {
    let read = async {
        loop {
            match stream.message().await {
                Ok(Some(())) => {}
                Ok(None) => return Status::ok("the stream is complete"),
                Err(status) => return status,
            }
        }
    };
    let open = |_| Status::ok("the stream is still open");
    tokio::time::timeout(TIMEOUT, read).await.unwrap_or_else(open)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Loss {
    TokenRevoked,
    TokenExpired,
    UserDisabled,
    RoleRemoved,
    /// The user can still read some keys.
    GrantNarrowed,
}

impl Loss {
    async fn cause(self, boss: &Client, user: &str, token_id: &str) {
        let admin = boss.admin();
        let update = proto::UpdateUserRequest { name: user.to_owned(), ..Default::default() };
        match self {
            Self::TokenRevoked => drop(admin.revoke_token(token_id).await.unwrap()),
            // Later than the change of the policy, so that only time passes.
            Self::TokenExpired => {
                admin.rotate_token(token_id, Some(Duration::from_secs(2))).await.unwrap();
            }
            Self::UserDisabled => {
                let update = proto::UpdateUserRequest { disabled: Some(true), ..update };
                admin.update_user(update).await.unwrap();
            }
            Self::RoleRemoved => {
                let remove_roles = vec![user.to_owned()];
                admin
                    .update_user(proto::UpdateUserRequest { remove_roles, ..update })
                    .await
                    .unwrap();
            }
            Self::GrantNarrowed => {
                let update = proto::UpdateRoleRequest {
                    name: user.to_owned(),
                    add_grants: vec![grant(Verb::Read, "default", "k1")],
                    remove_grants: vec![grant(Verb::Admin, "", "")],
                };
                admin.update_role(update).await.unwrap();
            }
        }
    }

    /// `None` if the user may still open the stream.
    fn reason(self, path: &str) -> Option<Reason> {
        let needs_grant = path.starts_with("/tombolo") && !path.ends_with("/Multiplex");
        match self {
            Self::RoleRemoved | Self::GrantNarrowed => {
                needs_grant.then_some(Reason::PermissionDenied)
            }
            Self::TokenRevoked | Self::TokenExpired | Self::UserDisabled => {
                Some(Reason::Unauthenticated)
            }
        }
    }
}

async fn is_administrator(channel: Channel, token: &str) -> bool {
    let request = with_token(proto::ListUsersRequest::default(), token);
    AccessServiceClient::new(channel).list_users(request).await.is_ok()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_stream_ends_with_its_permission() {
    use Loss::{GrantNarrowed, RoleRemoved, TokenExpired, TokenRevoked, UserDisabled};
    let mut cluster = Cluster::start(&[("us", 1)], 1).await;
    let client = cluster.client("us").await;
    let (_, secret) = create_user(&client, "boss", vec![grant(Verb::Admin, "", "")]).await;
    indexes::create(&cluster, "default", "by-n", indexes::on(&["/n"])).await;
    // More than a connection buffers.
    for number in 0..16 {
        let value = format!(r#"{{"n": {number}, "text": "{}"}}"#, "x".repeat(500_000));
        client.namespace("default").put(format!("k{number}"), value).await.unwrap();
    }
    protect(&mut cluster).await;
    let (boss, node) = (connect(&cluster, "us", &secret).await, &cluster.nodes[0]);

    for loss in [TokenRevoked, TokenExpired, UserDisabled, RoleRemoved, GrantNarrowed] {
        let user = format!("{loss:?}").to_lowercase();
        let (id, token) = create_user(&boss, &user, vec![grant(Verb::Admin, "", "")]).await;
        let mut streams = Vec::new();
        for (path, has_requests) in streaming_methods() {
            streams.push((open(node, &path, has_requests, &token).await, path));
        }
        loss.cause(&boss, &user, &id).await;
        let is_refused = async || !is_administrator(channel(node).await, &token).await;
        wait_until("new requests are refused", is_refused).await;

        let ends = streams.into_iter().filter_map(|(stream, path)| {
            let expected = loss.reason(&path)?;
            Some(async move {
                let end = end_of(stream).await;
                (Reason::of(&end) != Some(expected)).then(|| format!("{path}: {end}"))
            })
        });
        let wrong: Vec<_> = futures::future::join_all(ends).await.into_iter().flatten().collect();
        assert!(wrong.is_empty(), "{loss:?}: {wrong:#?}");
    }
    let ends = "tombolo_watch_ends_total{reason=\"UNAUTHENTICATED\"}";
    let are_counted = async || metric_with_token(node, ends, &secret).await == 3.0;
    wait_until("the ends of the watches are counted", are_counted).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_outlives_other_grants_and_ends_with_a_resume_token() {
    let mut cluster = Cluster::start(&[("us", 1)], 1).await;
    let client = cluster.client("us").await;
    let (_, secret) = create_user(&client, "boss", vec![grant(Verb::Admin, "", "")]).await;
    let grants = ["a", "b"].map(|prefix| grant(Verb::Read, "default", prefix));
    let (id, token) = create_user(&client, "app", grants.to_vec()).await;
    protect(&mut cluster).await;
    let boss = connect(&cluster, "us", &secret).await;
    let app = connect(&cluster, "us", &token).await;
    let mut watch = app.namespace("default").watch().prefix("a").stream();
    watch.next().await.unwrap().unwrap();

    let remove_grants = grants[1..].to_vec();
    let update = proto::UpdateRoleRequest { name: "app".into(), remove_grants, add_grants: vec![] };
    boss.admin().update_role(update).await.unwrap();
    boss.namespace("default").put("a1", "v").await.unwrap();
    watch.next().await.unwrap().expect("the watch does not need that grant");

    boss.admin().revoke_token(id).await.unwrap();
    let end = first_error(&mut watch).await;
    assert_eq!(end.reason(), Some("UNAUTHENTICATED"));
    let expected = base64::Engine::encode(&base64::prelude::BASE64_STANDARD, watch.token());
    assert!(format!("{end:?}").contains(&expected), "{end:?}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_call_that_takes_its_own_permission_away_gets_its_response() {
    let mut cluster = Cluster::start(&[("us", 1)], 1).await;
    let client = cluster.client("us").await;
    let (id, secret) = create_user(&client, "boss", vec![grant(Verb::Admin, "", "")]).await;
    protect(&mut cluster).await;
    let boss = connect(&cluster, "us", &secret).await;
    assert!(boss.admin().revoke_token(id).await.unwrap().disabled);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_invalid_message_on_a_stream_gets_a_reason() {
    let cluster = Cluster::start_configured(&[("us", 1)], 1, |config| {
        config.limits.max_message_bytes = 4 << 20;
    })
    .await;
    let channel = channel(&cluster.nodes[0]).await;
    // Bytes are encoded as field 1, which has the calls.
    for (calls, reason) in
        [(vec![0xff_u8; 2], Reason::RequestInvalid), (vec![0; 5 << 20], Reason::MessageTooLarge)]
    {
        let mut grpc = Grpc::new(channel.clone());
        grpc.ready().await.unwrap();
        let path = "/tombolo.v1.KvService/Multiplex".parse().unwrap();
        let request = Request::new(stream::iter([calls]));
        let stream = grpc.streaming(request, path, ProstCodec::default()).await.unwrap();
        let end = end_of(stream.into_inner()).await;
        assert_eq!(Reason::of(&end), Some(reason), "{end:?}");
    }
    for (count, reason) in [(513, Reason::RequestInvalid), (100_000, Reason::BatchTooLarge)] {
        let too_many = proto::MultiplexRequest { calls: vec![Default::default(); count] };
        let mut kv = KvServiceClient::new(channel.clone());
        let replies = kv.multiplex(stream::iter([too_many])).await;
        let end = replies.unwrap().into_inner().message().await.unwrap_err();
        assert_eq!(Reason::of(&end), Some(reason), "{end:?}");
    }
    cluster.stop().await;
}
