//! The table in `docs/internals/recoveries.md`: each way in which `us` loses its past, with each half-finished work.

mod losses;
mod old_tokens;
mod work;

use std::time::Duration;

use tombolo_client::proto::Rule;
use tombolo_testing::{
    wait_for_namespace, wait_until, wait_until_equal,
    world::{World, held_by, held_by_all, with_home},
};

use self::{losses::Loss, work::Work};
use crate::commits::{count_parts, steps::Manual, text};

/// Both regions hold these. `homed` has its home in `us`.
const SHARED: [&str; 2] = ["plain", "homed"];
/// Only `us` holds these at first. [`Work::Policies`] gives the second to `eu`, too.
const LOCAL: [&str; 2] = ["local", "growing"];

struct Cell {
    world: World,
    loss: Loss,
    work: Work,
}

impl Cell {
    async fn start(loss: Loss, work: Work) -> Self {
        let replicas: u16 = if loss == Loss::Majority { 3 } else { 1 };
        let nodes = usize::from(replicas) + usize::from(work == Work::Move);
        let world = World::start_with(&[("eu", 1), ("us", nodes)], |config| {
            (config.drain.timeout, config.raft.balance) = (Duration::ZERO, false);
            config.placement.replicas = Some(replicas);
            if work == Work::Repair {
                config.replication.change_log_bytes = 16 << 10;
            }
        })
        .await;
        world.cluster.wait_for_placement("us").await;
        for (name, rule) in [("plain", Rule::Lww), ("doomed", Rule::Lww), ("counts", Rule::Counter)]
        {
            world.client("eu").admin().create_namespace(name, rule).await.unwrap();
            wait_for_namespace(&world.client("us"), name).await;
        }
        world.create("homed", Rule::Lww, with_home(held_by_all(), "us")).await;
        for name in LOCAL {
            world.create(name, Rule::Lww, held_by(&["us"])).await;
        }
        let cell = Self { world, loss, work };
        cell.write_everywhere("before").await;
        cell
    }

    /// A key in each of the shards that a split creates.
    fn keys(&self, prefix: &str) -> [String; 4] {
        let key = |id| self.world.cluster.keys_in(tombolo_core::ShardId(id), prefix, 1).remove(0);
        [2, 3, 4, 5].map(key)
    }

    /// The keys of a commit with two parts. A split that is still to come divides the first part.
    fn commit_keys(&self, prefix: &str) -> Vec<String> {
        self.keys(prefix)[usize::from(self.work == Work::SealedSplit)..3].to_vec()
    }

    async fn write_everywhere(&self, prefix: &str) {
        let us = self.world.cluster.client("us").await;
        for name in [SHARED, LOCAL].concat() {
            for key in self.keys(prefix) {
                let others = u32::from(SHARED.contains(&name));
                us.namespace(name).put(key, "v").ack_regions(others).await.unwrap();
            }
        }
    }

    async fn begin_commits(&self) {
        let cluster = &self.world.cluster;
        for name in [&SHARED[..], &LOCAL, &["doomed", "counts"]].concat() {
            Manual::new(cluster, name, &self.commit_keys("undecided"), "v").prepare().await;
            Manual::new(cluster, name, &self.commit_keys("decided"), "v").commit_half().await;
        }
        assert!(count_parts(cluster) >= 12, "leaders have finished some parts");
    }

    /// Clients repeat refused requests, and so would hide a success that was reported too early.
    fn assert_serves_at_once(&self) {
        for node in self.world.cluster.nodes[1..].iter().flat_map(|node| &node.node) {
            for namespace in node.shards().catalog().current().iter() {
                assert!(
                    node.shards().led().all(|shard| shard.policies().holds(namespace.id)),
                    "{}",
                    namespace.name
                );
            }
        }
    }

    async fn assert_all(&self, name: &str, keys: &[String], expected: &str) {
        let namespace = self.world.cluster.client("us").await.namespace(name);
        for key in keys {
            assert_eq!(text(&namespace, key).await, expected, "{key} in {name}");
        }
    }
}

async fn check(loss: Loss, work: Work) {
    let mut cell = Cell::start(loss, work).await;
    cell.prepare_work().await;
    Box::pin(cell.lose_and_recover()).await;
    if work == Work::Commits {
        cell.assert_serves_at_once();
    }
    cell.finish_work().await;
    cell.write_everywhere("after").await;
    let cluster = &cell.world.cluster;
    wait_until("no part is left", async || count_parts(cluster) == 0).await;

    let (us, eu) = (cluster.client("us").await, cluster.client("eu").await);
    for name in SHARED {
        wait_until_equal(&us, &eu, name).await;
        // Otherwise, the keys were deleted later, or the fence has given the commit up.
        let is_kept = matches!(loss, Loss::Healing | Loss::Failover);
        cell.assert_all(name, &cell.commit_keys("decided"), if is_kept { "v" } else { "" }).await;
    }
    for key in cell.commit_keys("decided") {
        let count = us.namespace("counts").get(key).await.unwrap().counter();
        assert_eq!(count, i64::from(loss != Loss::Fence));
    }
    for name in LOCAL {
        cell.assert_all(name, &cell.commit_keys("decided"), "v").await;
    }
    for name in [SHARED, LOCAL].concat() {
        cell.assert_all(name, &cell.keys("before"), "v").await;
        cell.assert_all(name, &cell.commit_keys("undecided"), "").await;
    }
    cell.world.stop().await;
}

macro_rules! cells {
    ($loss:ident: $($name:ident),*) => {$(
        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn $name() {
            use crate::recoveries::{Loss, Work, check};
            Box::pin(check(Loss::$loss, Work::named(stringify!($name)))).await;
        }
    )*};
}

/// The columns after the semicolon are slow tests.
macro_rules! row {
    ($module:ident, $loss:ident: $($always:ident),*; $($slow:ident),*) => {
        mod $module {
            cells!($loss: $($always),*);
            mod slow {
                cells!($loss: $($slow),*);
            }
        }
    };
}

row!(images, Images: policies; commits, prepared_split, sealed_split, replica_move, repair);
row!(written_images, WrittenImages: ; commits, prepared_split, sealed_split, replica_move, policies, repair);
row!(backup, Backup: ; commits, prepared_split, sealed_split, replica_move, policies, repair);
row!(majority, Majority: commits; prepared_split, sealed_split, replica_move, policies, repair);
row!(healing, Healing: commits; prepared_split, sealed_split, replica_move, policies, repair);
row!(fence, Fence: commits; prepared_split, sealed_split, replica_move, policies, repair);
row!(failover, Failover: ; commits, prepared_split, sealed_split, replica_move, policies, repair);
