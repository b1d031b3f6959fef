//! The procedures of the runbooks for disks, in a region that has grown from one node, has replaced
//! a node, and has purged its Raft logs.

use std::{
    collections::BTreeSet,
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use tempfile::TempDir;
use tombolo_client::{Client, proto::Membership};
use tombolo_core::{ShardId, catalog::NEXT_ID_KEY, key_hash::shard_of_key};
use tombolo_proto::v1::{GetRequest, kv_service_client::KvServiceClient};
use tombolo_testing::{
    Server, connect, copy_dir, random_bytes, repeat_until, server_ports, wait_for_membership,
    wait_for_voters, wait_until,
};

const SHARDS: u16 = 3;
/// Enough to make every shard purge its log.
const LARGE_VALUES: u64 = 60;
const SETTINGS: [&str; 8] = [
    "raft_log.segment_bytes=1048576",
    "raft_log.retain_bytes=1048576",
    "limits.max_message_bytes=180000",
    "limits.max_value_bytes=100000",
    "replication.max_batch_bytes=100000",
    "storage.flush_interval=1s",
    "storage.ballast_bytes=0",
    // A leader remembers what a follower has acknowledged only as long as it leads.
    "raft.balance=false",
];

/// Positions in [`Region::nodes`].
const FIRST: usize = 0;
const JOINED: usize = 1;
const REPLACING: usize = 2;
const ROLES: [usize; 3] = [FIRST, JOINED, REPLACING];

/// The roles that a long history damages in turn. Only the first node could take itself for a new region.
fn victims() -> impl Iterator<Item = usize> {
    ROLES.into_iter().take(tombolo_testing::sized(1, ROLES.len()))
}

struct Region {
    nodes: Vec<Server>,
    ids: [u64; 3],
    client: Client,
    /// The keys of small writes that were acknowledged.
    acknowledged: Vec<String>,
    data: TempDir,
}

fn start_node(data_dir: PathBuf, ports: SocketAddr, join: Option<&Server>) -> Server {
    let mut arguments = Server::arguments(ports, join);
    arguments.extend(SETTINGS.map(|setting| format!("--set={setting}")));
    Server::start_with(data_dir, ports, &arguments)
}

/// Bytes that do not compress, so that they can be found in a file.
fn large_value(number: u64) -> Vec<u8> {
    random_bytes(number, 60_000)
}

fn large_key(number: u64) -> String {
    format!("large-{number}")
}

fn catalog_shard() -> ShardId {
    shard_of_key(NEXT_ID_KEY, SHARDS)
}

async fn is_ready(node: &Server) -> bool {
    let response =
        tombolo_demo::http::get(&node.http().to_string(), &Default::default(), "/readyz").await;
    response.is_ok_and(|response| response.status() == 200)
}

/// Whether a linearizable read of this node finds the key. A `Client` could ask another node.
async fn serves(node: &Server, key: &str) -> bool {
    let read = async || {
        let mut kv = KvServiceClient::connect(format!("http://{}", node.address())).await.ok()?;
        let (namespace, key) = ("default".to_owned(), Bytes::from(key.to_owned()));
        kv.get(GetRequest { namespace, key, ..Default::default() }).await.ok()
    };
    let found = repeat_until("a node serves a read", read, Option::is_some).await;
    found.is_some_and(|read| !read.into_inner().versions.is_empty())
}

fn files(dir: &Path, extension: &str) -> Vec<PathBuf> {
    let files = fs::read_dir(dir).expect("a directory").map(|it| it.expect("an entry").path());
    files.filter(|path| path.extension().is_some_and(|it| it == extension)).collect()
}

impl Region {
    async fn start() -> Self {
        let data = TempDir::new().expect("a directory");
        let mut nodes = vec![start_node(data.path().join("a"), server_ports(), None)];
        let client = nodes[FIRST].client().await;
        // One after the other, so that their ids are certain.
        for name in ["b", "c"] {
            nodes.push(start_node(data.path().join(name), server_ports(), Some(&nodes[FIRST])));
            wait_until("the node has joined", async || {
                client.admin().list_nodes().await.is_ok_and(|it| it.len() == nodes.len())
            })
            .await;
        }
        wait_for_voters(&client, &[1, 2, 3]).await;
        let has_purged = |node: &Server| {
            let log = node.log();
            let lines = log.lines().filter(|line| line.contains("purging the log"));
            let shards = lines.filter_map(|line| line.split("\"shard\":").nth(1)?.get(..2));
            shards.collect::<BTreeSet<_>>().len() == usize::from(SHARDS)
        };
        // A purge amid the writes can spare a log, which is then purged only after more writes.
        wait_until("all logs are purged", async || {
            for number in 0..LARGE_VALUES {
                let put = client.namespace("default").put(large_key(number), large_value(number));
                put.await.expect("written");
            }
            let are_purged = async || nodes[..2].iter().all(has_purged);
            let purged = wait_until("the logs shrink", are_purged);
            tokio::time::timeout(std::time::Duration::from_secs(10), purged).await.is_ok()
        })
        .await;
        let client = connect(nodes.iter().map(Server::address).collect()).await;
        let mut region = Self { nodes, ids: [1, 2, 3], client, acknowledged: Vec::new(), data };
        // The new node gets snapshots, so its log lacks the first entries, too.
        region.replace_disk(REPLACING).await;
        region
    }

    async fn write(&mut self) {
        for _ in 0..12 {
            let key = format!("small-{}", self.acknowledged.len());
            self.client.namespace("default").put(key.clone(), "value").await.expect("written");
            self.acknowledged.push(key);
        }
    }

    /// Checks that all nodes become ready and serve the latest writes, and that no write is lost.
    async fn check(&self) {
        for (node, id) in self.nodes.iter().zip(self.ids) {
            wait_until(&format!("node {id} is ready"), async || is_ready(node).await).await;
            for key in self.acknowledged.iter().rev().take(12) {
                assert!(serves(node, key).await, "node {id} has lost {key}");
            }
        }
        let keys = self.client.namespace("default").scan().collect().await.expect("read");
        assert_eq!(keys.len() as u64, LARGE_VALUES + self.acknowledged.len() as u64);
        wait_for_voters(&self.client, &self.ids).await;
    }

    /// Starts a node at the same address with an empty directory and `--join`.
    async fn replace_disk(&mut self, role: usize) {
        self.nodes[role].kill().await;
        let id = self.ids.iter().max().expect("nodes") + 1;
        let (dir, ports) = (self.data.path().join(id.to_string()), self.nodes[role].ports());
        self.nodes[role] = start_node(dir, ports, Some(&self.nodes[(role + 1) % 3]));
        self.ids[role] = id;
        self.write().await;
        wait_for_voters(&self.client, &self.ids).await;
        self.check().await;
    }

    /// Flips a bit in a value of `shard`, and lets the node find that.
    async fn flip_bit(&mut self, role: usize, shard: ShardId) {
        let node = &mut self.nodes[role];
        node.kill().await;
        let is_in_shard =
            |number: &u64| shard_of_key(large_key(*number).as_bytes(), SHARDS) == shard;
        let last = (0..LARGE_VALUES).filter(is_in_shard).max_by_key(|number| large_key(*number));
        let value = large_value(last.expect("a value"));
        let part = &value[1000..1032];
        let db = node.data_dir.join("data/db");
        for file in [files(&db, "sst"), files(&db, "blob")].concat() {
            let mut bytes = fs::read(&file).expect("read");
            while let Some(at) = memchr::memmem::find(&bytes, part) {
                bytes[at] ^= 1;
            }
            fs::write(file, bytes).expect("written");
        }
        node.start_again(&["--set=storage.scrub_interval=1s"]);
        // It does not have to end if it finds the damage while it opens the store.
        let signs = ["restart it: it restores", "replaced the damaged data store"];
        let has_found = async || signs.iter().any(|sign| node.log().contains(sign));
        wait_until("the node finds the damage", has_found).await;
        node.kill().await;
    }

    async fn move_store_away(&mut self, role: usize) {
        self.nodes[role].kill().await;
        fs::remove_dir_all(self.nodes[role].data_dir.join("data/db")).expect("removed");
    }

    /// Writes without a node that has stopped, and starts it again.
    async fn restore(&mut self, role: usize) {
        self.write().await;
        self.nodes[role].start_again(&[]);
        self.check().await;
        let damaged = self.nodes[role].data_dir.join("data/damaged-1");
        wait_until("the damaged files are deleted", async || !damaged.exists()).await;
    }

    /// Makes a directory like those of versions that kept the roster only in the data store.
    fn remove_roster_file(&self, role: usize) {
        let _ = fs::remove_file(self.nodes[role].data_dir.join("peers/roster"));
    }
}

#[tokio::test]
async fn every_node_restores_damaged_data() {
    let mut region = Region::start().await;
    for role in victims() {
        // The data of this shard lists the nodes.
        region.flip_bit(role, catalog_shard()).await;
        region.restore(role).await;

        region.nodes[role].kill().await;
        let tables = files(&region.nodes[role].data_dir.join("data/db"), "sst");
        let size = |table: &PathBuf| table.metadata().expect("a file").len();
        fs::remove_file(tables.into_iter().max_by_key(size).expect("a table")).expect("removed");
        region.restore(role).await;

        region.nodes[role].kill().await;
        fs::write(region.nodes[role].data_dir.join("data/db/CURRENT"), "?").expect("written");
        region.nodes[role].start_again(&[]);
        let log = region.nodes[role].failure().await;
        assert!(log.contains("cannot open the data store"), "{log}");
        region.move_store_away(role).await;
        region.restore(role).await;
    }
}

#[tokio::test]
async fn every_node_mends_a_damaged_log_and_can_be_replaced_if_that_is_impossible() {
    let mut region = Region::start().await;
    for role in victims() {
        let damage = async |node: &mut Server, at: usize, bits: u8| {
            node.kill().await;
            let segment = files(&node.data_dir.join("raft"), "log").into_iter().min();
            let segment = segment.expect("a segment");
            let mut bytes = fs::read(&segment).expect("read");
            bytes[at] ^= bits;
            fs::write(&segment, bytes).expect("written");
            segment
        };
        // In the first batch.
        let segment = damage(&mut region.nodes[role], 4200, 1).await;
        region.restore(role).await;
        wait_until("the damaged segment is deleted", async || !segment.exists()).await;

        // In the header.
        let node = &mut region.nodes[role];
        let segment = damage(node, 20, 0xff).await;
        node.start_again(&[]);
        let (log, name) = (node.failure().await, segment.display().to_string());
        assert!(log.contains(&name) && log.contains("offset"), "{log}");

        // The first node would otherwise take itself for a new region with one node.
        for dir in ["raft", "data"] {
            fs::remove_dir_all(node.data_dir.join(dir)).expect("removed");
        }
        for _ in 0..2 {
            node.start_again(&[]);
            let log = node.failure().await;
            assert!(log.contains("has lost the Raft log") && log.contains("--join"), "{log}");
        }
        region.replace_disk(role).await;
    }
}

mod slow {
    use super::*;

    #[tokio::test]
    async fn nodes_restore_their_data_together_and_without_a_copy_of_the_roster() {
        let mut region = Region::start().await;
        region.flip_bit(FIRST, catalog_shard()).await;
        region.remove_roster_file(FIRST);
        region.restore(FIRST).await;

        // The configuration of the first node lists no other, and the others have to tell it.
        region.move_store_away(FIRST).await;
        region.remove_roster_file(FIRST);
        region.restore(FIRST).await;

        // Every node is damaged in another shard.
        for (role, offset) in ROLES.into_iter().zip(0..) {
            region.flip_bit(role, ShardId((catalog_shard().0 + offset) % SHARDS)).await;
            region.remove_roster_file(role);
        }
        region.nodes.iter_mut().for_each(|node| node.start_again(&[]));
        region.write().await;
        region.check().await;

        // Only one node has any data.
        for role in [FIRST, JOINED] {
            region.move_store_away(role).await;
        }
        region.nodes[..2].iter_mut().for_each(|node| node.start_again(&[]));
        region.write().await;
        region.check().await;
    }

    #[tokio::test]
    async fn every_node_with_an_old_disk_image_ends_and_can_be_replaced() {
        let mut region = Region::start().await;
        for role in ROLES {
            let (dir, image) =
                (region.nodes[role].data_dir.clone(), region.data.path().join("image"));
            region.nodes[role].kill().await;
            copy_dir(&dir, &image);
            region.restore(role).await;
            // Now the leaders know that it has these.
            region.write().await;
            region.check().await;

            let node = &mut region.nodes[role];
            node.kill().await;
            fs::remove_dir_all(&dir).expect("removed");
            fs::rename(image, &dir).expect("moved");
            for _ in 0..2 {
                node.start_again(&[]);
                let log = node.failure().await;
                assert!(log.contains("must not vote again"), "{log}");
            }
            region.replace_disk(role).await;
        }
    }

    #[tokio::test]
    async fn a_whole_region_returns_from_old_disk_images() {
        let mut region = Region::start().await;
        let links = region.nodes.iter().map(Server::link).collect();
        let ap =
            region.nodes[FIRST].add_region(region.data.path().join("ap"), links, &region.client);
        let ap = ap.await;
        let other = ap.client().await;
        let image = |node: &Server| node.data_dir.with_extension("image");
        for node in &mut region.nodes {
            node.kill().await;
            copy_dir(&node.data_dir, &image(node));
        }
        region.nodes.iter_mut().for_each(|node| node.start_again(&[]));
        region.write().await;
        for key in &region.acknowledged {
            wait_until("the other region follows", async || serves(&ap, key).await).await;
        }

        for node in &mut region.nodes {
            node.kill().await;
            fs::remove_dir_all(&node.data_dir).expect("removed");
            fs::rename(image(node), &node.data_dir).expect("moved");
        }
        region.nodes.iter_mut().for_each(|node| node.start_again(&[]));
        wait_until("the region detects its loss", async || {
            region.nodes.iter().any(|node| node.log().contains("ctl region recover"))
        })
        .await;
        other.admin().recover_region("main").await.expect("decided");
        wait_for_membership(&other, "main", Membership::Active).await;
        region.check().await;
    }
}
