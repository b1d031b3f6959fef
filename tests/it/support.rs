//! Starts and stops clusters for tests.

use std::{
    collections::BTreeSet,
    net::{Ipv4Addr, TcpListener},
    path::{Path, PathBuf},
    sync::Mutex,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use bytes::Bytes;
use rand::{RngCore as _, SeedableRng as _, rngs::StdRng};
use tempfile::TempDir;
use tokio::time::Instant;
use tombolo::{
    config::{Config, FlagValue},
    node::Node,
};
use tombolo_client::{
    Client, ClientConfig,
    proto::{self, Membership},
};
use tombolo_demo::{http, latency::Latencies, network::Network};
use tonic::Request;

/// The limit for everything that a test waits for. Generous, for loaded machines.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) const US_AND_EU: [(&str, usize); 2] = [("us", 1), ("eu", 1)];

/// For tests that wait until something is removed in the background.
pub(crate) fn frequent_cleanup(config: &mut Config) {
    config.storage.cleanup_interval = Duration::from_millis(250);
}

/// The ports that this process has handed out.
static USED_PORTS: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());

/// Returns a loopback address whose port stays free until a node of this process binds it.
///
/// Each test process uses its own loopback host, and outgoing connections use 127.0.0.1. So nothing
/// else can take the port while a node restarts.
pub(crate) fn free_address() -> String {
    let [_, high, middle, low] = std::process::id().to_be_bytes();
    let host = Ipv4Addr::new(127, high + 1, middle, low);
    loop {
        let listener = TcpListener::bind((host, 0)).expect("a free port");
        let address = listener.local_addr().expect("an address");
        if USED_PORTS.lock().expect("no test panicked here").insert(address.port()) {
            return address.to_string();
        }
    }
}

/// One node of a test cluster.
pub(crate) struct TestNode {
    pub(crate) config: Config,
    /// `None` while the node is stopped.
    pub(crate) node: Option<Node>,
    /// Whether the test starts this node, instead of [`Cluster::start_prepared`].
    pub(crate) starts_later: bool,
}

impl TestNode {
    pub(crate) async fn start(&mut self) {
        let deadline = Instant::now() + TIMEOUT;
        let node = loop {
            match Node::start(&self.config, Box::new(|_| Ok(()))).await {
                // A busy machine may not close a store in time. The end of a server's process would.
                Err(error)
                    if format!("{error:#}").contains("has this data store open")
                        && Instant::now() < deadline =>
                {
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
                started => break started.expect("the node starts"),
            }
        };
        self.node = Some(node);
    }

    pub(crate) async fn stop(&mut self) {
        if let Some(node) = self.node.take() {
            node.stop(&self.config).await;
        }
    }

    pub(crate) fn running(&self) -> &Node {
        self.node.as_ref().expect("the node is running")
    }

    /// Stops the node, and returns the path of a copy of its data directory.
    pub(crate) async fn stop_and_back_up(&mut self) -> PathBuf {
        self.stop().await;
        let image = self.config.data_dir.with_extension("image");
        if image.exists() {
            std::fs::remove_dir_all(&image).expect("removed");
        }
        copy_dir(&self.config.data_dir, &image);
        image
    }

    /// Stops the node, and replaces its data directory with a copy of `image`.
    pub(crate) async fn stop_and_restore(&mut self, image: &Path) {
        self.stop().await;
        std::fs::remove_dir_all(&self.config.data_dir).expect("removed");
        copy_dir(image, &self.config.data_dir);
    }
}

/// Copies a directory with everything in it.
pub(crate) fn copy_dir(source: &Path, target: &Path) {
    std::fs::create_dir_all(target).expect("a directory");
    for entry in std::fs::read_dir(source).expect("a directory") {
        let entry = entry.expect("an entry");
        let target = target.join(entry.file_name());
        if entry.file_type().expect("a type").is_dir() {
            copy_dir(&entry.path(), &target);
        } else {
            std::fs::copy(entry.path(), target).expect("copied");
        }
    }
}

/// A cluster of several regions in this process.
pub(crate) struct Cluster {
    pub(crate) nodes: Vec<TestNode>,
    _data: TempDir,
}

/// The addresses of a node: client, raft, link, http.
type Addresses = [String; 4];

impl Cluster {
    /// Starts regions, given as names and numbers of nodes, and waits until all nodes are ready.
    pub(crate) async fn start(regions: &[(&str, usize)], shards: u16) -> Self {
        Self::start_configured(regions, shards, |_| {}).await
    }

    /// Starts [`US_AND_EU`], and returns a client of each region.
    pub(crate) async fn start_pair(shards: u16) -> (Self, Client, Client) {
        let cluster = Self::start(&US_AND_EU, shards).await;
        let (us, eu) = (cluster.client("us").await, cluster.client("eu").await);
        (cluster, us, eu)
    }

    /// As [`Cluster::start`], after `configure` has changed the configuration of each node.
    pub(crate) async fn start_configured(
        regions: &[(&str, usize)],
        shards: u16,
        configure: impl Fn(&mut Config),
    ) -> Self {
        Self::start_prepared(regions, shards, async |nodes: &mut [TestNode]| {
            nodes.iter_mut().for_each(|node| configure(&mut node.config));
        })
        .await
    }

    /// As [`Cluster::start`], after `prepare` has changed the nodes.
    pub(crate) async fn start_prepared(
        regions: &[(&str, usize)],
        shards: u16,
        prepare: impl AsyncFnOnce(&mut [TestNode]),
    ) -> Self {
        let data = TempDir::new().expect("a directory");
        let addresses: Vec<Vec<Addresses>> = regions
            .iter()
            .map(|&(_, count)| (0..count).map(|_| [(); 4].map(|()| free_address())).collect())
            .collect();
        let mut nodes = Vec::new();
        for (index, &(region, count)) in regions.iter().enumerate() {
            for node_id in 1..=count {
                let text = config_text(regions, &addresses, index, node_id, shards);
                let dir = data.path().join(format!("{region}-{node_id}"));
                let file = data.path().join(format!("{region}-{node_id}.toml"));
                std::fs::write(&file, text).expect("write file");
                let value = dir.display().to_string();
                let flags = [FlagValue { flag: "--data-dir", key: "data_dir", value }];
                let loaded = Config::load(Some(&file), std::iter::empty(), &[], &flags);
                let config = loaded.expect("a valid configuration").config;
                nodes.push(TestNode { config, node: None, starts_later: false });
            }
        }
        prepare(&mut nodes).await;
        let mut cluster = Self { nodes, _data: data };
        for node in cluster.nodes.iter_mut().filter(|node| !node.starts_later) {
            node.start().await;
        }
        cluster.wait_ready().await;
        cluster
    }

    /// As [`Cluster::start`], with a network between the regions that the test can partition.
    pub(crate) async fn start_with_network(
        regions: &[(&str, usize)],
        shards: u16,
        prepare: impl FnOnce(&mut [TestNode]),
    ) -> (Self, Network) {
        let names: Vec<String> = regions.iter().map(|(name, _)| (*name).to_owned()).collect();
        let network = Network::new(&names, &Latencies::uniform(Duration::from_millis(10)));
        let connect = async |nodes: &mut [TestNode]| {
            for node in nodes.iter_mut() {
                // Links must not bypass the proxies.
                node.config.replication.learn_addresses = false;
                let Config { region: from, regions, .. } = &mut node.config;
                for peer in regions.iter_mut().filter(|peer| peer.name != *from) {
                    for address in &mut peer.link {
                        let target = address.parse().expect("an address");
                        let proxy = network.open(from, &peer.name, target).await;
                        *address = proxy.expect("a free port").to_string();
                    }
                }
            }
            prepare(nodes);
        };
        let cluster = Self::start_prepared(regions, shards, connect).await;
        (cluster, network)
    }

    /// The first node of a region.
    pub(crate) fn node(&mut self, region: &str) -> &mut TestNode {
        let found = self.nodes.iter_mut().find(|node| node.config.region == region);
        found.expect("a region of the cluster")
    }

    /// Starts the first node of a region, waits until all nodes are ready, and returns a client.
    pub(crate) async fn start_region(&mut self, region: &str) -> Client {
        self.node(region).start().await;
        self.wait_ready().await;
        self.client(region).await
    }

    pub(crate) async fn wait_ready(&self) {
        let ready = || self.nodes.iter().filter_map(|it| it.node.as_ref()).all(Node::is_ready);
        wait_until("all nodes are ready", async || ready()).await;
    }

    /// Returns a client that uses all nodes of a region.
    pub(crate) async fn client(&self, region: &str) -> Client {
        let endpoints = self.addresses(region);
        let config = ClientConfig { endpoints, deadline: TIMEOUT, ..ClientConfig::default() };
        Client::connect(config).await.expect("the region responds")
    }

    /// The client addresses of a region's running nodes.
    pub(crate) fn addresses(&self, region: &str) -> Vec<String> {
        self.nodes
            .iter()
            .filter(|node| node.config.region == region && node.node.is_some())
            .map(|node| node.config.listen.client.clone())
            .collect()
    }

    pub(crate) async fn stop(mut self) {
        for node in &mut self.nodes {
            node.stop().await;
        }
    }
}

/// The configuration of node `node_id` in the region `regions[index]`.
fn config_text(
    regions: &[(&str, usize)],
    addresses: &[Vec<Addresses>],
    index: usize,
    node_id: usize,
    shards: u16,
) -> String {
    let [client, raft, link, http] = &addresses[index][node_id - 1];
    let mut text = format!(
        "cluster_id = \"test\"\nregion = \"{}\"\nnode_id = {node_id}\ndata_dir = \"unused\"\n\
         shards = {shards}\n\
         [listen]\nclient = \"{client}\"\nraft = \"{raft}\"\nlink = \"{link}\"\nhttp = \"{http}\"\n\
         [raft_log]\nsegment_bytes = 18874368\n[storage]\nballast_bytes = 0\n\
         [drain]\ntimeout = \"2s\"\n\
         [replication]\nretry_max = \"500ms\"\n",
        regions[index].0,
    );
    for (id, [client, raft, link, http]) in (1..).zip(&addresses[index]) {
        text += &format!(
            "[[nodes]]\nid = {id}\nclient = \"{client}\"\nraft = \"{raft}\"\nlink = \"{link}\"\n\
             http = \"{http}\"\n"
        );
    }
    for (number, ((name, _), nodes)) in (1..).zip(regions.iter().zip(addresses)) {
        let links: Vec<&String> = nodes.iter().map(|[_, _, link, _]| link).collect();
        text += &format!("[[regions]]\nname = \"{name}\"\nnumber = {number}\nlink = {links:?}\n");
    }
    text
}

/// The same bytes for the same seed. They cannot be compressed.
pub(crate) fn random_bytes(seed: u64, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    StdRng::seed_from_u64(seed).fill_bytes(&mut bytes);
    bytes
}

/// The seed of a random test: `TOMBOLO_SEED`, or a new one, which is printed.
pub(crate) fn seed() -> u64 {
    let given = std::env::var("TOMBOLO_SEED").ok().and_then(|text| text.parse().ok());
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let seed = given.unwrap_or_else(|| u64::from(now.subsec_nanos()) + now.as_secs());
    eprintln!("TOMBOLO_SEED={seed}");
    seed
}

/// A connection to one node. A `Client` would also use the others.
pub(crate) async fn channel(node: &TestNode) -> tonic::transport::Channel {
    let endpoint = format!("http://{}", node.config.listen.client);
    let endpoint = tonic::transport::Endpoint::from_shared(endpoint).expect("an address");
    endpoint.connect().await.expect("the node listens")
}

/// A put into the default namespace.
pub(crate) fn put_request(key: impl Into<Bytes>, value: impl Into<Bytes>) -> proto::PutRequest {
    let kind = Some(proto::value::Kind::Data(value.into()));
    proto::PutRequest {
        namespace: "default".to_owned(),
        key: key.into(),
        value: Some(proto::Value { kind, ..Default::default() }),
        ..Default::default()
    }
}

/// A request of the owner of a token.
pub(crate) fn with_token<T>(message: T, secret: &str) -> Request<T> {
    let mut request = Request::new(message);
    let token = format!("Bearer {secret}").parse().expect("ASCII");
    request.metadata_mut().insert("authorization", token);
    request
}

/// Returns the status code and the body of a response of a node's HTTP port.
pub(crate) async fn http_get(address: &str, path: &str) -> (u16, String) {
    let response = http::get(address, &Default::default(), path).await.expect("a response");
    (response.status().as_u16(), response.into_body())
}

/// A node's metrics, as text.
pub(crate) async fn metrics(node: &TestNode) -> String {
    http_get(&node.config.listen.http, "/metrics").await.1
}

/// The sum of a node's metrics that begin with `name`.
pub(crate) async fn metric(node: &TestNode, name: &str) -> f64 {
    sum_of(&metrics(node).await, name)
}

/// As [`metric`], for a node with access control.
pub(crate) async fn metric_with_token(node: &TestNode, name: &str, secret: &str) -> f64 {
    let request =
        http::Request::get("/metrics").header("authorization", format!("Bearer {secret}"));
    let request = request.body(String::new()).expect("a request");
    let response = http::send(&node.config.listen.http, &Default::default(), request).await;
    sum_of(response.expect("a response").body(), name)
}

fn sum_of(metrics: &str, name: &str) -> f64 {
    let lines = metrics.lines().filter(|line| line.starts_with(name));
    lines.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum()
}

/// Runs `work` while the links between `us` and `eu` are paused.
pub(crate) async fn with_links_paused(us: &Client, eu: &Client, work: impl AsyncFnOnce()) {
    us.admin().pause_link("eu").await.expect("paused");
    eu.admin().pause_link("us").await.expect("paused");
    wait_until_paused(us).await;
    wait_until_paused(eu).await;
    work().await;
    us.admin().resume_link("eu").await.expect("resumed");
    eu.admin().resume_link("us").await.expect("resumed");
}

/// Waits until all links of a region are paused.
pub(crate) async fn wait_until_paused(client: &Client) {
    wait_until("all links are paused", async || {
        let links = client.admin().list_links(None).await.map_or(vec![], |it| it.links);
        !links.is_empty() && links.iter().all(|link| link.phase() == proto::LinkPhase::Paused)
    })
    .await;
}

/// Waits until a region has the definition of a namespace that another region created.
pub(crate) async fn wait_for_namespace(client: &Client, name: &str) {
    let keys = client.namespace(name);
    wait_until("the namespace exists", async || keys.get("k").await.is_ok()).await;
}

pub(crate) async fn has_membership(client: &Client, region: &str, expected: Membership) -> bool {
    let region = client.admin().get_region(region).await;
    region.is_ok_and(|region| region.membership() == expected)
}

pub(crate) async fn wait_for_membership(client: &Client, region: &str, expected: Membership) {
    let description = format!("{region} is {expected:?}");
    wait_until(&description, async || has_membership(client, region, expected).await).await;
}

pub(crate) async fn wait_until_no_tombstones(clients: &[&Client]) {
    for client in clients {
        wait_until("no tombstone is left", async || {
            let rows = client.admin().list_tombstones(None).await.expect("tombstones").tombstones;
            rows.iter().all(|row| row.count == 0)
        })
        .await;
    }
}

/// The keys and values of a namespace, in key order; empty if the region refuses to serve them.
pub(crate) async fn values(client: &Client, namespace: &str) -> Vec<(Vec<u8>, Vec<Vec<u8>>)> {
    let Ok(entries) = client.namespace(namespace).scan().collect().await else { return vec![] };
    let values = |entry: tombolo_client::Entry| {
        let values = entry.versions.iter().map(|version| version.value.to_vec()).collect();
        (entry.key.to_vec(), values)
    };
    entries.into_iter().map(values).collect()
}

/// Whether a call has failed for this reason. False if it has only missed its deadline.
///
/// # Panics
/// If it has another reason.
pub(crate) fn failed_with(error: &tombolo_client::Error, reason: &str) -> bool {
    let is_late =
        matches!(error.reason(), None | Some("DEADLINE" | "NO_LEADER" | "OUTCOME_UNKNOWN"));
    assert!(is_late || error.reason() == Some(reason), "{error:?} instead of {reason}");
    error.reason() == Some(reason)
}

/// Waits until `condition` holds. Panics with `description` after [`TIMEOUT`].
pub(crate) async fn wait_until(description: &str, condition: impl AsyncFnMut() -> bool) {
    wait_within(TIMEOUT, description, condition).await;
}

/// As [`wait_until`], with another timeout.
pub(crate) async fn wait_within(
    timeout: Duration,
    description: &str,
    mut condition: impl AsyncFnMut() -> bool,
) {
    let deadline = Instant::now() + timeout;
    let mut ticks = tokio::time::interval(Duration::from_millis(20));
    while !condition().await {
        assert!(Instant::now() < deadline, "timed out waiting until {description}");
        ticks.tick().await;
    }
}
