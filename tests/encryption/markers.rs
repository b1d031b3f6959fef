//! No file of an encrypted node reveals a key, a value or the cluster key. Each scenario also runs
//! without encryption, where the same search must find them.

mod lz4;

use std::{collections::BTreeSet, fs, path::Path};

use memchr::memmem;
use tombolo_demo::search::{contents, files_below, keyring_of};
use tombolo_encryption::{FileKey, Keyring};
use tombolo_testing::{
    Cluster, KeyFile, SplitStep, TestNode, US_AND_EU, encrypted, files_with, wait_for_keys,
    wait_for_voters, wait_until, world::marker,
};

use super::support::{Markers, edit, files_named, split, start};

struct Search {
    markers: Markers,
    is_encrypted: bool,
}

impl Search {
    fn new(is_encrypted: bool) -> Self {
        Self { markers: Markers::default(), is_encrypted }
    }

    /// Pairs of a file and a marker in it: as it is, compressed, or in the hexadecimal form of RocksDB's
    /// messages.
    fn find(&self, dir: &Path, keyring: Option<&Keyring>) -> Vec<(String, &str)> {
        let mut found = Vec::new();
        for path in files_below(dir).unwrap() {
            let mut bytes = contents(&path, keyring).unwrap();
            bytes.extend(lz4::decompress_anywhere(&bytes));
            let name = path.strip_prefix(dir).unwrap().display().to_string();
            for marker in self.markers.texts() {
                let hex = String::from_iter(marker.bytes().map(|it| format!("{it:02X}")));
                if [marker, &hex].iter().any(|it| memmem::find(&bytes, it.as_bytes()).is_some()) {
                    found.push((name.clone(), marker));
                }
            }
        }
        found
    }

    /// Checks that each of `places`, a part of a path, has a marker, which in an encrypted directory only
    /// the key reveals. Returns the number of different markers.
    #[track_caller]
    fn check(&self, dir: &Path, places: &[&str]) -> usize {
        let mut found = self.find(dir, None);
        if self.is_encrypted {
            assert!(found.is_empty(), "readable in {}: {found:?}", dir.display());
            found = self.find(dir, keyring_of(dir).unwrap().as_ref());
        }
        let (files, markers): (BTreeSet<_>, BTreeSet<_>) = found.into_iter().unzip();
        for place in places {
            assert!(files.iter().any(|it| it.contains(place)), "no {place} among {files:?}");
        }
        markers.len()
    }
}

/// Leaves what an interrupted transfer of a snapshot does, for each shard.
fn receive_parts(node: &TestNode) {
    for group in node.running().consensus().groups() {
        let chunk = group.store().export().unwrap().chunk(0).unwrap().unwrap();
        let mut install = node.running().store().begin_install(group.shard(), "part").unwrap();
        install.write(chunk.number, &chunk.data, chunk.crc).unwrap();
    }
}

async fn write_split_move_and_keep_a_copy(is_encrypted: bool) {
    let mut cluster = Cluster::start_configured(&US_AND_EU, 1, |config| {
        config.raft_log.segment_bytes = 1 << 20;
        // A region deletes its copy when it has all data again.
        config.replication.repair_bytes_per_second = 1;
        config.audit.data_namespaces = vec!["lww".to_owned()];
        if is_encrypted {
            encrypted(config);
        }
    })
    .await;
    cluster.wait_for_newest_level().await;
    let (us, eu) = (cluster.client("us").await, cluster.client("eu").await);
    let [us_dir, eu_dir] = [0, 1].map(|index| cluster.nodes[index].config.data_dir.clone());
    let mut search = Search::new(is_encrypted);
    search.markers.write_every_rule(&us).await;
    let count = search.markers.0.len();
    assert_eq!(search.check(&us_dir, &["raft/"]), count);

    cluster.suspend_splits_before("us", Some(SplitStep::Replace));
    cluster.begin_split(2).await;
    cluster.wait_until_suspended("us").await;
    search.check(&us_dir, &[".blob"]);
    cluster.suspend_splits_before("us", None);
    cluster.wait_for_split("us", 2).await;
    cluster.wait_for_split("eu", 2).await;

    wait_for_keys(&eu, "lww", 2).await;
    cluster.node("eu").stop().await;
    us.admin().fence_region("eu").await.unwrap();
    us.admin().add_region("eu", 0, vec![]).await.unwrap();
    cluster.node("eu").start().await;
    let store = cluster.node("eu").running().store();
    wait_until("eu has kept a copy", async || !store.copies().unwrap().is_empty()).await;
    cluster.node("eu").stop().await;
    search.check(&eu_dir, &["before-incarnation-"]);

    // The logs of the children lack the writes, so they move as snapshots.
    let new = cluster.join_without_replicas("us").await;
    for shard in cluster.shard_ids("us") {
        cluster.move_replica(shard, 0, new).await;
    }
    let new_dir = cluster.nodes[new].config.data_dir.clone();
    if is_encrypted {
        fs::copy(cluster.nodes[new].key_file().0, KeyFile::beside(&new_dir).0).unwrap();
    }
    receive_parts(&cluster.nodes[new]);
    for index in [0, new] {
        cluster.nodes[index].config.drain.timeout = std::time::Duration::ZERO;
        cluster.nodes[index].stop().await;
    }
    search.check(&us_dir, &[]);
    search.check(&new_dir, &["data/db/", "snapshot-in/"]);
    // It has the last key of a part, which here is not a user's.
    for progress in files_named(&new_dir, "progress") {
        assert_eq!(FileKey::data_key_in(&fs::read(progress).unwrap()).is_some(), is_encrypted);
    }
}

async fn join_crash_and_damage(is_encrypted: bool) {
    let data = tempfile::tempdir().unwrap();
    let mut first = start(data.path().join("a"), is_encrypted, None);
    let (client, mut search) = (first.client().await, Search::new(is_encrypted));
    search.markers.0.push(first.cluster_key().await);
    search.markers.write(&client, "default").await;
    let repeated = marker().repeat(2);
    client.namespace("default").put("repeated", repeated.repeat(100)).await.unwrap();
    search.markers.0.push(repeated.clone());
    split(&client).await;
    let [mut second, third] =
        ["b", "c"].map(|it| start(data.path().join(it), is_encrypted, Some(&first)));
    wait_for_voters(&client, &[1, 2, 3]).await;
    // So that the next writes need both of the others.
    drop(third);
    search.markers.write(&client, "default").await;
    first.kill().await;
    second.kill().await;
    for dir in [&first.data_dir, &second.data_dir] {
        search.check(
            dir,
            &[if is_encrypted { "cluster-key" } else { "cluster.toml" }, "raft/", ".sst"],
        );
    }
    let db = first.data_dir.join("data/db");
    assert!(files_with(&db, None, &[&repeated]).is_empty(), "it is compressed");
    assert_eq!(search.find(&db, None).iter().any(|it| it.1 == repeated), !is_encrypted);

    // Without the other nodes, the damaged store stays.
    for blobs in files_named(&db, ".blob") {
        edit(&blobs, |bytes| bytes.truncate(bytes.len() / 2));
    }
    first.start_again(&[]);
    first.process.wait_for_output("replaced the damaged data store").await;
    first.kill().await;
    search.check(&first.data_dir, &["damaged-1/"]);
}

#[tokio::test]
async fn a_join_a_crash_and_a_damaged_store_leave_no_marker() {
    Box::pin(join_crash_and_damage(true)).await;
}

#[tokio::test]
async fn a_join_a_crash_and_a_damaged_store_leave_markers_without_a_key() {
    Box::pin(join_crash_and_damage(false)).await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn every_rule_a_split_moves_and_a_kept_copy_leave_no_marker() {
        Box::pin(write_split_move_and_keep_a_copy(true)).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn every_rule_a_split_moves_and_a_kept_copy_leave_markers_without_a_key() {
        Box::pin(write_split_move_and_keep_a_copy(false)).await;
    }
}
