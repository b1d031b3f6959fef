//! Connections and requests that many tests need, wherever their nodes run.

use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicU64, Ordering},
};

use bytes::Bytes;
use tombolo_client::{
    ChannelSecurity, Client, ClientConfig, Token,
    proto::{self, Grant, Membership, Rule, Verb},
};
use tonic::Request;

use crate::{TIMEOUT, TestNode, wait_until};

/// The rules that need no policy, each with a name for its namespace.
pub const RULES: [(&str, Rule); 8] = [
    ("lww", Rule::Lww),
    ("siblings", Rule::Siblings),
    ("counter", Rule::Counter),
    ("set", Rule::Set),
    ("map", Rule::Map),
    ("flag", Rule::Flag),
    ("max", Rule::Max),
    ("min", Rule::Min),
];

/// Returns a client of these nodes. It has the default deadline in virtual time, and else [`TIMEOUT`].
pub async fn connect(endpoints: Vec<String>) -> Client {
    connect_with(endpoints, &ChannelSecurity::default(), None).await.expect("the region responds")
}

/// As [`connect`], with TLS or a token.
pub async fn connect_with(
    endpoints: Vec<String>,
    security: &ChannelSecurity,
    token: Option<&str>,
) -> tombolo_client::Result<Client> {
    let (security, token) = (security.clone(), token.map(Token::new));
    let mut config = ClientConfig { endpoints, security, token, ..Default::default() };
    if !tombolo_guest::is_virtual() {
        config.deadline = TIMEOUT;
    }
    Client::connect(config).await
}

pub fn grant(verb: Verb, namespace: &str, prefix: &str) -> Grant {
    let (namespace, key_prefix) = (namespace.to_owned(), prefix.to_owned().into());
    Grant { verb: verb.into(), namespace, key_prefix }
}

/// Creates a user with a role of the same name, and returns a token's id and secret.
pub async fn create_user(client: &Client, name: &str, grants: Vec<Grant>) -> (String, String) {
    let admin = client.admin();
    admin.create_role(name, grants).await.expect("a role");
    admin.create_user(name, vec![name.to_owned()]).await.expect("a user");
    let (token, secret) = admin.create_token(name, None, vec![]).await.expect("a token");
    (token.id, secret)
}

/// The id of the first request of a new client.
pub fn new_request_id() -> proto::RequestId {
    // Above the ids that tests spell out.
    static CLIENT: AtomicU64 = AtomicU64::new(1 << 32);
    proto::RequestId { client: CLIENT.fetch_add(1, Ordering::Relaxed), number: 1 }
}

/// A connection to one node. A `Client` would also use the others.
pub async fn channel(node: &TestNode) -> tonic::transport::Channel {
    let endpoint = format!("http://{}", node.config.listen.client);
    let endpoint = tonic::transport::Endpoint::from_shared(endpoint).expect("an address");
    endpoint.connect().await.expect("the node listens")
}

/// A put into the default namespace.
pub fn put_request(key: impl Into<Bytes>, value: impl Into<Bytes>) -> proto::PutRequest {
    let kind = Some(proto::value::Kind::Data(value.into()));
    proto::PutRequest {
        namespace: "default".to_owned(),
        key: key.into(),
        value: Some(proto::Value { kind, ..Default::default() }),
        ..Default::default()
    }
}

/// A request of the owner of a token.
pub fn with_token<T>(message: T, secret: &str) -> Request<T> {
    let mut request = Request::new(message);
    let token = format!("Bearer {secret}").parse().expect("ASCII");
    request.metadata_mut().insert("authorization", token);
    request
}

/// Runs `work` while the links between `us` and `eu` are paused.
pub async fn with_links_paused(us: &Client, eu: &Client, work: impl AsyncFnOnce()) {
    us.admin().pause_link("eu").await.expect("paused");
    eu.admin().pause_link("us").await.expect("paused");
    wait_until_paused(us).await;
    wait_until_paused(eu).await;
    work().await;
    us.admin().resume_link("eu").await.expect("resumed");
    eu.admin().resume_link("us").await.expect("resumed");
}

/// Waits until all links of a region are paused.
pub async fn wait_until_paused(client: &Client) {
    wait_until("all links are paused", async || {
        let links = client.admin().list_links(None).await.map_or(vec![], |it| it.links);
        !links.is_empty() && links.iter().all(|link| link.phase() == proto::LinkPhase::Paused)
    })
    .await;
}

/// Waits until a region has the definition of a namespace that another region created.
pub async fn wait_for_namespace(client: &Client, name: &str) {
    let keys = client.namespace(name);
    wait_until("the namespace exists", async || keys.get("k").await.is_ok()).await;
}

pub async fn has_membership(client: &Client, region: &str, expected: Membership) -> bool {
    let region = client.admin().get_region(region).await;
    region.is_ok_and(|region| region.membership() == expected)
}

pub async fn wait_for_membership(client: &Client, region: &str, expected: Membership) {
    let description = format!("{region} is {expected:?}");
    wait_until(&description, async || has_membership(client, region, expected).await).await;
}

/// Waits until exactly these nodes vote in every shard, and no others have replicas.
pub async fn wait_for_voters(client: &Client, voters: &[u64]) {
    let agrees = |shard: &proto::Shard| {
        BTreeSet::from_iter(&shard.voters) == BTreeSet::from_iter(voters)
            && shard.learners.is_empty()
    };
    wait_until(&format!("nodes {voters:?} vote"), async || {
        client.admin().list_shards().await.is_ok_and(|it| !it.is_empty() && it.iter().all(agrees))
    })
    .await;
}

pub async fn wait_until_no_tombstones(clients: &[&Client]) {
    for client in clients {
        wait_until("no tombstone is left", async || {
            let rows = client.admin().list_tombstones(None).await.expect("tombstones").tombstones;
            rows.iter().all(|row| row.count == 0)
        })
        .await;
    }
}

/// The summary of each shard. All leaders must answer.
pub async fn all_summaries(client: &Client, namespace: &str) -> Vec<proto::ShardSummary> {
    let response = client.admin().summarize_namespace(namespace).await.expect("summaries");
    assert!(response.unreachable.is_empty(), "{response:?}");
    response.shards
}

/// Keys in their order, each with its values.
pub type Values = Vec<(Vec<u8>, Vec<Vec<u8>>)>;

/// The keys and values of a namespace.
pub async fn values(client: &Client, namespace: &str) -> Values {
    try_values(client, namespace).await.expect("the region serves the namespace")
}

/// As [`values`], for a region that may refuse to serve them.
pub async fn try_values(client: &Client, namespace: &str) -> Result<Values, tombolo_client::Error> {
    let entries = client.namespace(namespace).scan().collect().await?;
    let values = |entry: tombolo_client::Entry| {
        let values = entry.versions.iter().map(|version| version.value.to_vec()).collect();
        (entry.key.to_vec(), values)
    };
    Ok(entries.into_iter().map(values).collect())
}

/// Waits until a region serves a namespace with this number of keys.
pub async fn wait_for_keys(client: &Client, namespace: &str, count: usize) {
    let has_all = async || try_values(client, namespace).await.is_ok_and(|it| it.len() == count);
    wait_until(&format!("`{namespace}` has {count} keys"), has_all).await;
}

/// Waits until two regions serve a namespace with the same keys and values, and it is not empty.
pub async fn wait_until_equal(left: &Client, right: &Client, namespace: &str) {
    wait_until(&format!("two regions agree on `{namespace}`"), async || {
        let Ok(found) = try_values(left, namespace).await else { return false };
        !found.is_empty() && try_values(right, namespace).await.is_ok_and(|it| it == found)
    })
    .await;
}

#[track_caller]
pub fn assert_reason(error: &tombolo_client::Error, reason: &str) {
    assert_eq!(error.reason(), Some(reason), "{error:?}");
}

pub async fn wait_for_nodes(client: &Client, count: usize) {
    wait_until(&format!("{count} nodes have joined"), async || {
        client.admin().list_nodes().await.is_ok_and(|nodes| nodes.len() == count)
    })
    .await;
}

/// Waits until a node is ready, as another one sees it.
pub async fn wait_until_ready(client: &Client, node: u64) {
    wait_until(&format!("node {node} is ready"), async || {
        let nodes = client.admin().list_nodes().await.unwrap_or_default();
        nodes.iter().any(|it| it.node_id == node && it.state() == proto::NodeState::Up)
    })
    .await;
}
