//! Clusters that run in the test's process, with real disks and sockets.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use tempfile::TempDir;
use tombolo::{
    config::{Config, FlagValue},
    node::Node,
};
use tombolo_client::Client;
use tombolo_demo::{latency::Latencies, network::Network};

use crate::{Invocation, connect, free_address, tombolo, wait_until};

pub const US_AND_EU: [(&str, usize); 2] = [("us", 1), ("eu", 1)];

/// For tests that wait until something is removed in the background.
pub fn frequent_cleanup(config: &mut Config) {
    config.storage.cleanup_interval = Duration::from_millis(250);
}

/// For tests that look at what the cleanup would remove, such as tombstones or a deleted namespace.
pub fn no_cleanup(config: &mut Config) {
    config.storage.cleanup_interval = Duration::from_secs(3600);
}

/// Gives the cluster a key of its own.
pub fn with_cluster_key(config: &mut Config) {
    config.cluster_key = Some("a secret of the whole cluster".into());
}

/// Makes a new node like one that release 0.6 has created, so that its region begins at level 5.
pub fn at_level(config: &Config, level: u32) {
    assert_eq!(level, 5, "only the archives in tests/releases have lower levels");
    std::fs::create_dir_all(&config.data_dir).expect("created");
    std::fs::write(config.data_dir.join("first-level"), level.to_string()).expect("written");
}

/// One node of a test cluster.
pub struct TestNode {
    pub config: Config,
    /// `None` while the node is stopped.
    pub node: Option<Node>,
    /// Whether the test starts this node, instead of [`Cluster::start_prepared`].
    pub starts_later: bool,
}

impl TestNode {
    pub async fn start(&mut self) {
        crate::log::start_if_wanted();
        let node = Node::start(&self.config, Box::new(|_| Ok(()))).await;
        self.node = Some(node.expect("the node starts"));
    }

    pub async fn stop(&mut self) {
        if let Some(node) = self.node.take() {
            crate::in_time("the node has stopped", node.stop(&self.config)).await;
        }
    }

    pub fn running(&self) -> &Node {
        self.node.as_ref().expect("the node is running")
    }

    /// Waits until a periodic task has begun and ended `count` passes; see [`Node::passes`].
    pub async fn wait_for_passes(&self, task: &str, count: u64) {
        let passes = || self.running().passes(task);
        // The next pass to end may have begun already.
        let wanted = passes() + 1 + count;
        wait_until(&format!("the task `{task}` has run"), async || wanted <= passes()).await;
    }

    /// Stops the node, and returns the path of a copy of its data directory.
    pub async fn stop_and_back_up(&mut self) -> PathBuf {
        self.stop().await;
        let image = self.config.data_dir.with_extension("image");
        if image.exists() {
            std::fs::remove_dir_all(&image).expect("removed");
        }
        copy_dir(&self.config.data_dir, &image);
        image
    }

    /// Stops the node, and replaces its data directory with a copy of `image`.
    pub async fn stop_and_restore(&mut self, image: &Path) {
        self.stop().await;
        std::fs::remove_dir_all(&self.config.data_dir).expect("removed");
        copy_dir(image, &self.config.data_dir);
    }

    /// Restarts the node with a data store of which nothing can be read.
    pub async fn restart_damaged(&mut self) {
        self.stop().await;
        for table in crate::tables(&self.config.data_dir) {
            let length = std::fs::read(&table).expect("read").len();
            std::fs::write(table, vec![0xff; length]).expect("written");
        }
        self.start().await;
    }
}

/// Copies a directory with everything in it.
pub fn copy_dir(source: &Path, target: &Path) {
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
pub struct Cluster {
    pub nodes: Vec<TestNode>,
    _data: TempDir,
}

/// The addresses of a node: client, raft, link, http.
type Addresses = [String; 4];

impl Cluster {
    /// Starts regions, given as names and numbers of nodes, and waits until all nodes are ready.
    pub async fn start(regions: &[(&str, usize)], shards: u16) -> Self {
        Self::start_configured(regions, shards, |_| {}).await
    }

    /// Starts [`US_AND_EU`], and returns a client of each region.
    pub async fn start_pair(shards: u16) -> (Self, Client, Client) {
        let cluster = Self::start(&US_AND_EU, shards).await;
        let (us, eu) = (cluster.client("us").await, cluster.client("eu").await);
        (cluster, us, eu)
    }

    /// As [`Cluster::start`], after `configure` has changed the configuration of each node.
    pub async fn start_configured(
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
    pub async fn start_prepared(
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
                let mut config = loaded.expect("a valid configuration").config;
                config.placement.ignore_local_replicas = crate::ignores_local_replicas();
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
    pub async fn start_with_network(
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
    pub fn node(&mut self, region: &str) -> &mut TestNode {
        let found = self.nodes.iter_mut().find(|node| node.config.region == region);
        found.expect("a region of the cluster")
    }

    /// Starts the first node of a region, waits until all nodes are ready, and returns a client.
    pub async fn start_region(&mut self, region: &str) -> Client {
        self.node(region).start().await;
        self.wait_ready().await;
        self.client(region).await
    }

    /// Makes `nodes[index]` the leader of all shards of its region.
    pub async fn make_leader(&self, index: usize) {
        let config = &self.nodes[index].config;
        let target = [tombolo_core::NodeId(config.node_id)].into();
        let region = self.nodes.iter().filter(|it| it.config.region == config.region);
        let others = region.filter(|it| it.config.node_id != config.node_id);
        let others: Vec<_> = others.filter_map(|it| it.node.as_ref()).collect();
        wait_until("the node leads all shards", async || {
            for group in others.iter().flat_map(|node| node.consensus().groups()) {
                group.transfer_leadership_to(&target, crate::TIMEOUT).await;
            }
            self.nodes[index].running().consensus().groups().iter().all(|it| it.metrics().is_leader)
        })
        .await;
    }

    pub async fn wait_ready(&self) {
        let ready = || self.nodes.iter().filter_map(|it| it.node.as_ref()).all(Node::is_ready);
        wait_until("all nodes are ready", async || ready()).await;
    }

    /// Waits until all regions know that all have the newest release level.
    pub async fn wait_for_newest_level(&self) {
        for node in self.nodes.iter().filter(|it| it.node.is_some()) {
            crate::wait_for_newest_level(&connect(vec![node.config.listen.client.clone()]).await)
                .await;
        }
    }

    /// Returns a client that uses all nodes of a region.
    pub async fn client(&self, region: &str) -> Client {
        connect(self.addresses(region)).await
    }

    /// Prepares a command for the first running node of a region.
    pub fn command(&self, region: &str, line: &str) -> Invocation {
        tombolo(line).at(&self.addresses(region)[0])
    }

    /// The client addresses of a region's running nodes.
    pub fn addresses(&self, region: &str) -> Vec<String> {
        self.nodes
            .iter()
            .filter(|node| node.config.region == region && node.node.is_some())
            .map(|node| node.config.listen.client.clone())
            .collect()
    }

    pub async fn stop(mut self) {
        for node in &mut self.nodes {
            // The last nodes of a region would wait in vain for others to take over.
            node.config.drain.timeout = Duration::from_millis(200);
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
         [placement]\nmax_disk_percent = 100\nsplit_delay = \"0s\"\n\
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
