//! A region loses data again while its recovery is half finished.

use std::{collections::BTreeMap, path::PathBuf};

use tokio::time::Instant;
use tombolo_client::proto::{ImportShardRequest, Membership, Rule};
use tombolo_core::{Actor, Members, command::StartOver};
use tombolo_testing::{
    Cluster, TIMEOUT, has_membership, put_all, random_bytes, values, wait_for_membership,
    wait_until, wait_until_equal,
    world::{World, held_by, held_by_all},
};

use super::{US, incarnation, lose, request, write_in_each_shard};

const RECOVER: &str = "ctl region recover eu --wait --timeout 2m";

/// The region eu has written in its new incarnation, but still copies the namespace `large` over a slow link.
/// Only eu holds the namespace `own`.
struct HalfFinished {
    world: World,
    /// Of the first node of eu, from before the recovery.
    image: PathBuf,
    incarnation: u32,
}

impl HalfFinished {
    /// `commands` run in us, and begin the incarnation.
    async fn start(nodes: usize, commands: &[&str]) -> Self {
        let mut world = World::start_with(&[(US, 1), ("eu", nodes)], |_| {}).await;
        world.create("large", Rule::Lww, held_by_all()).await;
        world.create("own", Rule::Lww, held_by(&["eu"])).await;
        world.cluster.wait_for_placement("eu").await;
        let (us, eu) = (world.client(US), world.client("eu"));
        write_in_each_shard(&eu, "own", "before").await;
        eu.admin().limit_link(US, 20_000).await.unwrap();
        let image = world.cluster.node("eu").stop_and_back_up().await;
        world.cluster.start_region("eu").await;
        world.cut_off("eu");
        let large = (0..400).map(|number| (format!("k{number}"), random_bytes(number, 10_000)));
        put_all(&us.namespace("large"), large).await;
        for command in commands {
            world.cluster.command(US, command).await.succeeds();
        }
        let begun = incarnation(&us, "eu").await;
        world.heal();
        wait_until("eu has begun the incarnation", async || incarnation(&eu, "eu").await == begun)
            .await;
        wait_for_membership(&eu, "eu", Membership::Active).await;
        write_in_each_shard(&eu, "default", "between").await;
        wait_until_equal(&us, &eu, "default").await;
        us.admin().recover_region("eu").await.unwrap();
        assert_eq!(incarnation(&us, "eu").await, begun, "a repeated command changes nothing");
        assert!(!has_membership(&us, "eu", Membership::Active).await);
        Self { world, image, incarnation: begun }
    }

    async fn recovery(nodes: usize) -> Self {
        Self::start(nodes, &["ctl region recover eu --yes"]).await
    }

    async fn start_from_image(&mut self) {
        self.world.cluster.node("eu").stop_and_restore(&self.image).await;
        self.world.cluster.start_region("eu").await;
    }

    /// Checks that one command ends the incarnation, and that every key can be written at once.
    async fn assert_finished_by(self, command: &str) {
        let (us, eu) = (self.world.client(US), self.world.cluster.client("eu").await);
        eu.admin().limit_link(US, 0).await.unwrap();
        self.world.cluster.command(US, command).await.succeeds();
        for (namespace, count) in [("default", 4), ("own", 4), ("large", 402)] {
            let dots = write_in_each_shard(&eu, namespace, "after").await;
            assert!(dots.iter().all(|dot| dot.incarnation > self.incarnation), "{dots:?}");
            assert_eq!(values(&eu, namespace).await.len(), count, "{namespace}");
        }
        wait_until_equal(&us, &eu, "default").await;
        self.world.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_start_from_images_ends_the_incarnation() {
    let mut half = HalfFinished::recovery(1).await;
    let forced = half.world.cluster.command(US, "ctl region recover eu --force --if-safe").await;
    forced.fails(4, "sets aside for review");
    half.start_from_image().await;
    half.assert_finished_by(RECOVER).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_region_whose_sources_are_lost_recovers_itself() {
    let mut world = World::start().await;
    world.create("own", Rule::Lww, held_by(&["eu"])).await;
    let eu = world.client("eu");
    for namespace in ["default", "own"] {
        write_in_each_shard(&eu, namespace, "before").await;
    }
    world.cluster.node("ap").stop().await;
    world.client(US).admin().recover_region("eu").await.unwrap();
    let shards = world.cluster.node("eu").running().shards().clone();
    wait_until("all shards recover", async || {
        shards.local_replicas().all(|shard| shard.own_member().state.is_joining())
    })
    .await;
    drop(shards);
    world.cluster.node(US).stop().await;
    for command in ["ctl region fence us --yes", "ctl region fence ap --yes", RECOVER] {
        world.cluster.command("eu", command).await.succeeds();
    }
    for namespace in ["default", "own"] {
        write_in_each_shard(&eu, namespace, "after").await;
        assert_eq!(values(&eu, namespace).await.len(), 4);
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_forced_recovery_does_not_pass_off_half_a_backup_as_restored() {
    let mut cluster = Cluster::start_in_zones(&[""; 3], 1, |_| {}).await;
    let us = cluster.nodes[0].client().await;
    let begin =
        ImportShardRequest { incarnation: 1 << 20, await_finish: true, ..Default::default() };
    us.admin().import_shard(begin).await.unwrap();
    cluster.make_leader(0).await;
    lose(&mut cluster, &[1, 2]).await;
    cluster.command(US, "ctl shards recover --lost 2,3 --yes").await.fails(4, "part of a backup");
    cluster.stop().await;
}

/// The region that has added it again was lost before the other shard had heard of that.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_last_region_is_recovered_when_only_one_shard_has_started_over() {
    let cluster = Cluster::start(&[("eu", 1)], 2).await;
    let shard = cluster.nodes[0].running().shards().serving(cluster.data_shards()[0]).unwrap();
    let local = Actor { incarnation: 5, ..shard.actor() };
    let start = StartOver { local, known: BTreeMap::new(), members: Members::new() };
    shard.start_over(start, Instant::now() + TIMEOUT).await.unwrap();
    wait_until("it has no source to wait for", async || shard.check_seeded().is_ok()).await;
    drop(shard);
    cluster.command("eu", RECOVER).await.succeeds();
    write_in_each_shard(&cluster.client("eu").await, "default", "after").await;
    cluster.stop().await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_restore_ends_the_incarnation() {
        let (mut half, place) = (HalfFinished::recovery(1).await, tempfile::tempdir().unwrap());
        let world = &mut half.world;
        world.cut_off("eu");
        world.cluster.node("eu").stop_and_restore(&half.image).await;
        world.cluster.start_region("eu").await;
        world.cluster.command("eu", "backup create .").dir(&place).await.succeeds();
        let node = world.cluster.node("eu");
        node.stop().await;
        std::fs::remove_dir_all(&node.config.data_dir).unwrap();
        node.config.join = true;
        node.start().await;
        world.cluster.command("eu", "backup restore .").dir(&place).await.succeeds();
        world.heal();
        half.assert_finished_by(RECOVER).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn fencing_and_adding_ends_the_incarnation() {
        let half = HalfFinished::recovery(1).await;
        half.world.client(US).admin().fence_region("eu").await.unwrap();
        half.assert_finished_by("ctl region add eu --wait --timeout 2m").await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_start_from_images_ends_the_incarnation_of_a_region_that_is_added() {
        let mut half =
            HalfFinished::start(1, &["ctl region fence eu --yes", "ctl region add eu"]).await;
        half.start_from_image().await;
        half.assert_finished_by(RECOVER).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_forced_recovery_ends_the_incarnation() {
        let mut half = HalfFinished::recovery(3).await;
        let cluster = &mut half.world.cluster;
        lose(cluster, &[2, 3]).await;
        let lost = [2, 3].map(|index| cluster.nodes[index].id().0);
        cluster.client("eu").await.admin().recover_shards(request(&lost)).await.unwrap();
        half.assert_finished_by(RECOVER).await;
    }
}
