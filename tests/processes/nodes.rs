//! Nodes that join, are lost, replaced, drained and removed, started as an operator would.

use std::{
    collections::BTreeSet,
    net::{Ipv4Addr, TcpListener},
    path::{Path, PathBuf},
    process::Stdio,
    sync::atomic::{AtomicU16, Ordering},
    time::Duration,
};

use futures::StreamExt as _;
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tokio::{
    process::{Child, Command},
    task::JoinHandle,
};
use tokio_util::sync::CancellationToken;
use tombolo_client::{
    Client, ClientConfig, Security, TlsFiles, WatchEvent,
    proto::{Membership, NodeState},
};
use tombolo_proto::v1::{ListShardsRequest, cluster_service_client::ClusterServiceClient};

use crate::{SMALL_FILES, TIMEOUT, connect, wait_within};

/// A server without a configuration file.
pub(crate) struct Server {
    /// The first of four consecutive ports.
    port: u16,
    host: Ipv4Addr,
    pub(crate) data_dir: PathBuf,
    arguments: Vec<String>,
    process: Child,
}

/// Returns the first of four free ports. Every test process has its own loopback host, and gets no
/// port twice, even if its server has not opened it yet, or is down.
pub(crate) fn free_ports() -> (Ipv4Addr, u16) {
    // Below the ports that the system assigns.
    static NEXT: AtomicU16 = AtomicU16::new(12_000);
    let [_, high, middle, low] = std::process::id().to_be_bytes();
    let host = Ipv4Addr::new(127, high + 1, middle, low);
    let is_free = |&first: &u16| (first..first + 4).all(|it| TcpListener::bind((host, it)).is_ok());
    let candidates = std::iter::repeat_with(|| NEXT.fetch_add(4, Ordering::Relaxed));
    (host, candidates.take(100).find(is_free).expect("free ports"))
}

impl Server {
    pub(crate) fn start(
        data_dir: PathBuf,
        (host, port): (Ipv4Addr, u16),
        join: Option<&Self>,
    ) -> Self {
        let mut arguments = Self::arguments((host, port), join);
        arguments.extend(SMALL_FILES.map(str::to_owned));
        Self::start_with(data_dir, (host, port), &arguments)
    }

    pub(crate) fn arguments((host, port): (Ipv4Addr, u16), join: Option<&Self>) -> Vec<String> {
        let mut arguments = vec!["--listen".to_owned(), format!("{host}:{port}")];
        if let Some(other) = join {
            arguments.extend(["--join".to_owned(), other.port(1)]);
        }
        arguments
    }

    pub(crate) fn start_with(
        data_dir: PathBuf,
        (host, port): (Ipv4Addr, u16),
        arguments: &[String],
    ) -> Self {
        let log = data_dir.with_extension("log");
        let log = std::fs::File::options().create(true).append(true).open(log).expect("a log file");
        let mut command = Command::new(env!("CARGO_BIN_EXE_tombolo"));
        command.arg("server").args(arguments).arg("--data-dir").arg(&data_dir);
        command.stdout(Stdio::null()).stderr(log).kill_on_drop(true);
        let process = command.spawn().expect("the server starts");
        Self { port, host, data_dir, arguments: arguments.to_vec(), process }
    }

    /// Starts region `ap` with one node, and adds it to the cluster of this region, which it finds at
    /// the addresses `links`.
    pub(crate) async fn add_region(
        &self,
        data_dir: PathBuf,
        links: Vec<String>,
        client: &Client,
    ) -> Self {
        let text = std::fs::read_to_string(self.data_dir.join("cluster.toml")).expect("a file");
        let cluster: toml::Table = text.parse().expect("valid");
        let (host, port) = free_ports();
        let address = |offset| format!("{host}:{}", port + offset);
        let addresses = format!(
            "client = \"{}\"\nraft = \"{}\"\nlink = \"{}\"\nhttp = \"{}\"",
            address(0),
            address(1),
            address(2),
            address(3)
        );
        let config = format!(
            "cluster_id = {}\ncluster_key = {}\nshards = {}\nregion = \"ap\"\nnode_id = 1\n\
             join = true\n[listen]\n{addresses}\n[[nodes]]\nid = 1\n{addresses}\n\
             [[regions]]\nname = \"main\"\nnumber = 1\nlink = {links:?}\n\
             [[regions]]\nname = \"ap\"\nnumber = 2\nlink = [\"{}\"]\n\
             [replication]\nretry_max = \"500ms\"\n",
            cluster["cluster_id"],
            cluster["cluster_key"],
            cluster["shards"],
            address(2)
        );
        let file = data_dir.with_extension("toml");
        std::fs::write(&file, config).expect("written");
        let mut arguments = vec!["--config".to_owned(), file.display().to_string()];
        arguments.extend(SMALL_FILES.map(str::to_owned));
        let region = Self::start_with(data_dir, (host, port), &arguments);
        client.admin().add_region("ap", 2, vec![address(2)]).await.expect("added");
        wait_within(TIMEOUT, "the new region is active", async || {
            let region = client.admin().get_region("ap").await;
            region.is_ok_and(|region| region.membership() == Membership::Active)
        })
        .await;
        region
    }

    pub(crate) fn address(&self) -> String {
        self.port(0)
    }

    /// The address for other regions.
    pub(crate) fn link(&self) -> String {
        self.port(2)
    }

    pub(crate) fn http(&self) -> String {
        self.port(3)
    }

    /// One of the four addresses.
    fn port(&self, offset: u16) -> String {
        format!("{}:{}", self.host, self.port + offset)
    }

    /// Waits until the process ends by itself, and returns its log.
    pub(crate) async fn failure(&mut self) -> String {
        let ended = tokio::time::timeout(TIMEOUT, self.process.wait()).await;
        let status = ended.expect("the server ends").expect("a status");
        assert!(!status.success());
        self.log()
    }

    /// Does nothing if the process has ended.
    pub(crate) async fn kill(&mut self) {
        if self.process.try_wait().expect("a status").is_none() {
            self.process.kill().await.expect("killed");
        }
    }

    pub(crate) fn ports(&self) -> (Ipv4Addr, u16) {
        (self.host, self.port)
    }

    /// Starts a server that has ended as before, with a new log, and this once with more arguments.
    pub(crate) fn start_again(&mut self, more: &[&str]) {
        std::fs::remove_file(self.data_dir.with_extension("log")).expect("removed");
        let more = more.iter().map(|&argument| argument.to_owned());
        let arguments: Vec<String> = self.arguments.iter().cloned().chain(more).collect();
        self.process = Self::start_with(self.data_dir.clone(), self.ports(), &arguments).process;
    }

    /// Kills the server, and starts it again.
    pub(crate) async fn restart(&mut self) {
        self.kill().await;
        *self = Self::start(self.data_dir.clone(), (self.host, self.port), None);
    }

    /// Kills the server, and starts it in the same way with an empty data directory.
    pub(crate) async fn lose_data(&mut self) {
        self.kill().await;
        std::fs::remove_dir_all(&self.data_dir).expect("removed");
        let arguments = std::mem::take(&mut self.arguments);
        *self = Self::start_with(self.data_dir.clone(), (self.host, self.port), &arguments);
    }

    pub(crate) fn log(&self) -> String {
        std::fs::read_to_string(self.data_dir.with_extension("log")).unwrap_or_default()
    }
}

/// Waits until exactly these nodes vote in every shard, and no others have replicas.
pub(crate) async fn wait_for_voters(client: &Client, voters: &[u64]) {
    let expected: BTreeSet<u64> = voters.iter().copied().collect();
    wait_within(TIMEOUT, &format!("nodes {voters:?} vote"), async || {
        let Ok(shards) = client.admin().list_shards().await else { return false };
        let agrees = |shard: &tombolo_client::proto::Shard| {
            shard.voters.iter().copied().collect::<BTreeSet<_>>() == expected
                && shard.learners.is_empty()
        };
        shards.iter().all(agrees)
    })
    .await;
}

/// Writes numbered keys in the background.
pub(crate) struct Writing {
    client: Client,
    stop: CancellationToken,
    /// Returns the number of acknowledged writes.
    task: JoinHandle<usize>,
}

impl Writing {
    pub(crate) fn start(client: &Client) -> Self {
        let (writer, stop) = (client.clone(), CancellationToken::new());
        let stopped = stop.clone();
        let task = tokio::spawn(async move {
            let mut count = 0;
            while count == 0 || !stopped.is_cancelled() {
                put(&writer, &format!("key-{count}")).await;
                count += 1;
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            count
        });
        Self { client: client.clone(), stop, task }
    }

    /// Stops, and checks that no write has failed or is lost.
    pub(crate) async fn finish(self) {
        self.stop.cancel();
        let count = self.task.await.expect("no write failed");
        let keys = self.client.namespace("default");
        let found = keys.scan().prefix("key-").collect().await.expect("read");
        assert_eq!(found.len(), count, "acknowledged writes are lost");
    }
}

async fn wait_for_nodes(client: &Client, count: usize) {
    wait_within(TIMEOUT, &format!("{count} nodes have joined"), async || {
        client.admin().list_nodes().await.is_ok_and(|nodes| nodes.len() == count)
    })
    .await;
}

/// Waits until a node is ready, as another one sees it.
async fn wait_until_ready(client: &Client, node: u64) {
    wait_within(TIMEOUT, &format!("node {node} is ready"), async || {
        let nodes = client.admin().list_nodes().await.unwrap_or_default();
        nodes.iter().any(|it| it.node_id == node && it.state() == NodeState::Up)
    })
    .await;
}

async fn put(client: &Client, key: &str) {
    client.namespace("default").put(key.to_owned(), "value").await.expect("written");
}

async fn has(client: &Client, key: &str) -> bool {
    let read = client.namespace("default").get(key.to_owned()).await;
    read.is_ok_and(|read| !read.versions.is_empty())
}

fn directory(root: &Path, name: &str) -> PathBuf {
    root.join(name)
}

#[tokio::test]
async fn a_region_grows_from_one_node_and_replaces_a_lost_disk() {
    let data = TempDir::new().expect("a directory");
    let root = data.path();
    let mut first = Server::start(directory(root, "a"), free_ports(), None);
    let client = connect(vec![first.address()]).await;
    put(&client, "alone").await;

    let writing = Writing::start(&client);
    let second = Server::start(directory(root, "b"), free_ports(), Some(&first));
    wait_for_nodes(&client, 2).await;
    // It will not vote before there is a third one.
    wait_until_ready(&client, 2).await;
    let mut third = Server::start(directory(root, "c"), free_ports(), Some(&second));
    wait_for_nodes(&client, 3).await;
    wait_until_ready(&client, 3).await;
    // A client could ask another node, which may not know it yet.
    let node = ClusterServiceClient::connect(format!("http://{}", third.address())).await;
    let shards = node.expect("connected").list_shards(ListShardsRequest::default()).await;
    let shards = shards.expect("shards").into_inner().shards;
    assert!(shards.iter().all(|shard| shard.voters.contains(&3)), "it is ready, but does not vote");
    wait_for_voters(&client, &[1, 2, 3]).await;
    put(&client, "grown").await;
    writing.finish().await;

    // A lost disk: the same machine starts again, empty.
    third.kill().await;
    let old_disk = directory(root, "old");
    std::fs::rename(&third.data_dir, &old_disk).expect("moved");
    let ports = (third.host, third.port);
    let mut fourth = Server::start(directory(root, "d"), ports, Some(&first));
    wait_for_voters(&client, &[1, 2, 4]).await;
    put(&client, "after").await;

    // The region tolerates the loss of its first node, and the new one has all data.
    first.kill().await;
    let client = connect(vec![second.address(), fourth.address()]).await;
    for key in ["alone", "grown", "after"] {
        wait_within(TIMEOUT, "the others have taken over", async || has(&client, key).await).await;
    }

    // The replaced node must not return with its old disk.
    fourth.kill().await;
    let mut first = Server::start(first.data_dir.clone(), (first.host, first.port), None);
    wait_within(TIMEOUT, "a majority is back", async || has(&client, "after").await).await;
    let mut returned = Server::start(old_disk, free_ports(), None);
    let log = returned.failure().await;
    assert!(log.contains("node 3 was removed from its region"), "{log}");
    first.kill().await;
}

/// Kills a server as soon as its directory has another file, and starts it again, until it has them all.
async fn kill_at_each_new_file(server: &mut Server) {
    fn list(dir: &Path, files: &mut BTreeSet<PathBuf>) {
        for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
            // RocksDB numbers its files anew at each start.
            if !entry.file_name().to_string_lossy().contains(|it: char| it.is_ascii_digit()) {
                files.insert(entry.path());
            }
            list(&entry.path(), files);
        }
    }
    let (mut seen, deadline) = (BTreeSet::new(), std::time::Instant::now() + TIMEOUT);
    while !seen.contains(&server.data_dir.join("peers/roster")) {
        assert!(server.process.try_wait().expect("a status").is_none(), "{}", server.log());
        assert!(std::time::Instant::now() < deadline, "it does not start: {}", server.log());
        let before = seen.len();
        list(&server.data_dir, &mut seen);
        if before < seen.len() {
            server.kill().await;
            server.start_again(&[]);
        }
        std::thread::sleep(Duration::from_micros(200));
    }
}

#[tokio::test]
async fn nodes_that_are_killed_during_their_first_start_start_again() {
    let data = TempDir::new().expect("a directory");
    // With default settings, so that it creates every file.
    let start = |name: &str, join: Option<&Server>| {
        let ports = free_ports();
        Server::start_with(directory(data.path(), name), ports, &Server::arguments(ports, join))
    };
    let mut first = start("a", None);
    kill_at_each_new_file(&mut first).await;
    let client = connect(vec![first.address()]).await;
    put(&client, "key").await;
    let mut second = start("b", Some(&first));
    kill_at_each_new_file(&mut second).await;
    wait_until_ready(&client, 2).await;
    wait_for_nodes(&client, 2).await;
}

#[tokio::test]
async fn with_tls_a_node_has_the_number_and_region_of_its_certificate() {
    let data = TempDir::new().expect("a directory");
    let root = data.path();
    let file = |name: &str| root.join("certs").join(name);
    let mut create = Command::new(env!("CARGO_BIN_EXE_tombolo"));
    create.args(["cert", "create", "--cluster", "shop", "--region", "us:3", "--out"]);
    assert!(create.arg(file("")).output().await.expect("an output").status.success());
    let start = |name: &str, ports, join, node: u64| {
        let (cert, key) = (format!("node-{node}.us.crt"), format!("node-{node}.us.key"));
        let files = [("ca", file("ca.crt")), ("cert", file(&cert)), ("key", file(&key))];
        let settings = files.map(|(key, file)| format!("--set=tls.{key}={}", file.display()));
        let only_on_signal = vec!["--set=tls.reload_interval=1day".to_owned()];
        let mut arguments =
            [Server::arguments(ports, join), settings.to_vec(), only_on_signal].concat();
        arguments.extend(SMALL_FILES.map(str::to_owned));
        Server::start_with(directory(root, name), ports, &arguments)
    };
    let first = start("a", free_ports(), None, 1);
    let mut second = start("b", free_ports(), Some(&first), 2);

    let files = TlsFiles { ca: file("ca.crt"), identity: None };
    let security = Security::of_client(files).expect("a valid file");
    let security = security.to_server(Some("us.shop.tombolo.internal"));
    let endpoints = vec![first.address()];
    let config = ClientConfig { endpoints, security, deadline: TIMEOUT, ..Default::default() };
    let client = Client::connect(config).await.expect("the region responds");
    let wait_for_nodes = async |expected: [u64; 2]| {
        wait_within(TIMEOUT, &format!("the nodes are {expected:?}"), async || {
            let Ok(nodes) = client.admin().list_nodes().await else { return false };
            let is_up = nodes.iter().all(|node| node.state() == NodeState::Up);
            is_up && nodes.iter().map(|node| node.node_id).eq(expected)
        })
        .await;
    };
    wait_for_nodes([1, 2]).await;
    put(&client, "key").await;

    second.kill().await;
    let ports = (second.host, second.port);
    second = start("b", ports, Some(&first), 2);
    wait_for_nodes([1, 2]).await;

    // A lost disk: the number cannot be used again.
    second.kill().await;
    let mut refused = start("c", ports, Some(&first), 2);
    let ended = tokio::time::timeout(TIMEOUT, refused.process.wait()).await;
    assert!(!ended.expect("the server ends").expect("a status").success());
    assert!(refused.log().contains("needs a certificate for node 3"), "{}", refused.log());
    let _third = start("d", ports, Some(&first), 3);
    wait_for_nodes([1, 3]).await;

    // SIGHUP makes the node read its files again.
    std::fs::write(file("node-1.us.key"), "").expect("written");
    let pid = first.process.id().and_then(|id| Pid::from_raw(id.cast_signed()));
    kill_process(pid.expect("a running server"), Signal::HUP).expect("sent");
    wait_within(TIMEOUT, "node 1 reports its damaged key", async || {
        let nodes = client.admin().list_nodes().await.unwrap_or_default();
        nodes.first().is_some_and(|node| !node.certificate_problem.is_empty())
    })
    .await;
}

#[tokio::test]
async fn a_node_is_drained_and_removed_while_clients_write() {
    let data = TempDir::new().expect("a directory");
    let root = data.path();
    let first = Server::start(directory(root, "a"), free_ports(), None);
    let others = ["b", "c", "d"]
        .map(|name| Server::start(directory(root, name), free_ports(), Some(&first)));
    let endpoints = others.iter().chain([&first]).map(Server::address).collect();
    let client = connect(endpoints).await;
    wait_for_nodes(&client, 4).await;
    wait_for_three_voters(&client).await;

    let writing = Writing::start(&client);
    let admin = client.admin();
    admin.drain_node(1, true).await.expect("drained");
    wait_within(TIMEOUT, "node 1 leads nothing", async || {
        let shards = admin.list_shards().await.expect("shards");
        shards.iter().all(|shard| shard.leader_node_id != 1)
    })
    .await;
    admin.remove_node(1, None).await.expect("removed");
    wait_for_voters(&client, &[2, 3, 4]).await;
    writing.finish().await;

    let refused = admin.remove_node(9, None).await.expect_err("there is no node 9");
    assert!(refused.to_string().contains("no node 9"), "{refused}");
}

async fn wait_for_three_voters(client: &Client) {
    wait_within(TIMEOUT, "every shard has three voters", async || {
        let Ok(shards) = client.admin().list_shards().await else { return false };
        shards.iter().all(|shard| shard.voters.len() == 3)
    })
    .await;
}

#[tokio::test]
async fn the_second_node_can_fail_without_stopping_the_region() {
    let data = TempDir::new().expect("a directory");
    let first = Server::start(directory(data.path(), "a"), free_ports(), None);
    let client = connect(vec![first.address()]).await;
    let mut second = Server::start(directory(data.path(), "b"), free_ports(), Some(&first));
    wait_within(TIMEOUT, "node 2 learns every shard", async || {
        let shards = client.admin().list_shards().await.unwrap_or_default();
        !shards.is_empty() && shards.iter().all(|it| it.voters == [1] && it.learners == [2])
    })
    .await;
    wait_until_ready(&client, 2).await;
    second.kill().await;
    let is_reported = async || first.log().contains("a node does not respond");
    wait_within(TIMEOUT, "the log reports the loss", is_reported).await;
    for number in 0..100 {
        put(&client, &format!("key-{number}")).await;
    }
}

#[tokio::test]
async fn a_lost_disk_without_join_takes_no_write_and_says_what_to_do() {
    let data = TempDir::new().expect("a directory");
    let first = Server::start(directory(data.path(), "a"), free_ports(), None);
    let client = connect(vec![first.address()]).await;
    let others = ["b", "c"]
        .map(|name| Server::start(directory(data.path(), name), free_ports(), Some(&first)));
    wait_for_voters(&client, &[1, 2, 3]).await;

    let [_second, mut third] = others;
    third.kill().await;
    std::fs::remove_dir_all(&third.data_dir).expect("removed");
    // A service manager would also start it again.
    for _ in 0..2 {
        std::fs::remove_file(third.data_dir.with_extension("log")).expect("removed");
        let ports = (third.host, third.port);
        let mut empty = Server::start(third.data_dir.clone(), ports, None);
        let deadline = Duration::from_millis(500);
        let config =
            ClientConfig { endpoints: vec![empty.address()], deadline, ..Default::default() };
        let writes = async {
            loop {
                if let Ok(client) = Client::connect(config.clone()).await {
                    let written = client.namespace("default").put("lost", "value").await;
                    assert!(written.is_err(), "the empty region accepts writes");
                }
            }
        };
        let log = tokio::select! {
            log = empty.failure() => log,
            () = writes => String::new(),
        };
        // The number depends on which one joined first.
        assert!(log.contains("this is the address of node "), "{log}");
        assert!(log.contains("--join"), "{log}");
    }
}

/// Its file still describes a region of one node.
#[tokio::test]
async fn a_configured_first_node_that_lost_its_disk_does_not_create_its_region_again() {
    let data = TempDir::new().expect("a directory");
    let ((host, port), file) = (free_ports(), data.path().join("a.toml"));
    let address = |(name, offset)| format!("{name} = \"{host}:{}\"\n", port + offset);
    let addresses: String =
        ["client", "raft", "link", "http"].into_iter().zip(0..).map(address).collect();
    let config = format!(
        "cluster_id = \"test\"\nregion = \"us\"\nnode_id = 1\n[listen]\n{addresses}\
         [[nodes]]\nid = 1\n{addresses}\
         [[regions]]\nname = \"us\"\nnumber = 1\nlink = [\"{host}:{}\"]\n",
        port + 2
    );
    std::fs::write(&file, config).expect("written");
    let arguments = ["--config".to_owned(), file.display().to_string()];
    let mut first = Server::start_with(directory(data.path(), "a"), (host, port), &arguments);
    let client = connect(vec![first.address()]).await;
    let _others = ["b", "c"]
        .map(|name| Server::start(directory(data.path(), name), free_ports(), Some(&first)));
    wait_for_voters(&client, &[1, 2, 3]).await;

    first.kill().await;
    std::fs::remove_dir_all(&first.data_dir).expect("removed");
    // A service manager would also start it again.
    for _ in 0..2 {
        first.start_again(&[]);
        let log = first.failure().await;
        assert!(log.contains("--join") && !log.contains("node started"), "{log}");
    }
}

#[tokio::test]
async fn a_region_whose_nodes_all_have_new_addresses_recovers() {
    let data = TempDir::new().expect("a directory");
    let first = Server::start(directory(data.path(), "a"), free_ports(), None);
    let client = connect(vec![first.address()]).await;
    let [second, third] = ["b", "c"]
        .map(|name| Server::start(directory(data.path(), name), free_ports(), Some(&first)));
    wait_for_voters(&client, &[1, 2, 3]).await;
    let ap = first.add_region(directory(data.path(), "ap"), vec![first.link()], &client).await;
    let other = connect(vec![ap.address()]).await;
    put(&client, "before").await;

    let mut old = [first, second, third];
    for server in &mut old {
        server.kill().await;
    }
    let [first, second, third] = old.map(|server| server.data_dir.clone());
    let first = Server::start(first, free_ports(), None);
    let _others = [second, third].map(|dir| Server::start(dir, free_ports(), Some(&first)));

    let client = connect(vec![first.address()]).await;
    put(&client, "after").await;
    assert!(has(&client, "before").await);
    wait_within(TIMEOUT, "all nodes are up", async || {
        let nodes = client.admin().list_nodes().await.unwrap_or_default();
        nodes.len() == 3 && nodes.iter().all(|node| node.state() == NodeState::Up)
    })
    .await;
    // The configuration of the other region has an old address.
    wait_within(TIMEOUT, "the other region follows", async || has(&other, "after").await).await;
}

#[tokio::test]
async fn clients_and_links_continue_when_all_original_nodes_are_replaced() {
    let data = TempDir::new().expect("a directory");
    let mut first = Server::start(directory(data.path(), "a"), free_ports(), None);
    let client = connect(vec![first.address()]).await;
    let ap = first.add_region(directory(data.path(), "ap"), vec![first.link()], &client).await;
    let other = connect(vec![ap.address()]).await;
    let writing = Writing::start(&client);
    // No redirect tells this client about the new nodes.
    let watch = connect(vec![first.address()]).await.namespace("default").watch().prefix("after");
    let mut events = watch.checkpoint_interval(Duration::from_millis(500)).stream();
    events.next().await.expect("an item").expect("the watch has begun");
    let watching = tokio::spawn(async move {
        while !matches!(
            events.next().await.expect("an item").expect("it continues").event,
            WatchEvent::Change(_)
        ) {}
    });
    let _others = ["b", "c", "d"]
        .map(|name| Server::start(directory(data.path(), name), free_ports(), Some(&first)));
    wait_for_nodes(&client, 4).await;
    wait_for_three_voters(&client).await;
    client.admin().remove_node(1, None).await.expect("removed");
    wait_for_voters(&client, &[2, 3, 4]).await;
    let log = first.failure().await;
    assert!(log.contains("node 1 was removed from its region"), "{log}");

    put(&client, "after").await;
    writing.finish().await;
    wait_within(TIMEOUT, "the other region follows", async || has(&other, "after").await).await;
    let watched = tokio::time::timeout(TIMEOUT, watching).await;
    watched.expect("the watch gets the write").expect("the watch does not fail");
    put(&other, "back").await;
    wait_within(TIMEOUT, "its writes arrive", async || has(&client, "back").await).await;
}
