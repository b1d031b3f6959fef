//! Splits together with moves, and with nodes that come and go.

use tombolo_control::{Control, SplitPhase};
use tombolo_core::ShardId;
use tombolo_testing::{Cluster, SplitStep, Writing};

use super::{US, equal_roots, fill, wait_for_reason};

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn six_nodes_split_a_shard_that_moves_after_its_preparation() {
        let cluster =
            Cluster::start_in_zones(&[""; 6], 2, |config| config.placement.replicas = Some(3))
                .await;
        fill(&cluster).await;
        let writing = Writing::start(&cluster.client(US).await);
        cluster.suspend_splits_before(US, Some(SplitStep::Seal));
        cluster.begin_split(4).await;
        cluster.wait_until_suspended(US).await;

        let shard = cluster.data_shards()[0];
        let hosts = cluster.hosts(US, shard);
        cluster.begin_move(shard, hosts[0], (0..6).find(|it| !hosts.contains(it)).unwrap()).await;
        cluster.suspend_splits_before(US, None);
        cluster.wait_for_split(US, 4).await;
        writing.finish().await;

        // The children of the catalog's shard began with its five voters.
        cluster.wait_for_placement(US).await;
        for node in &cluster.nodes {
            assert_eq!(node.replicas().len(), 3, "{}", cluster.describe_placement(US));
        }
        equal_roots(&cluster).await;
        cluster.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_voter_and_a_learner_split_and_their_region_grows_and_shrinks() {
        let mut cluster = Cluster::start_in_zones(&[""], 1, |_| {}).await;
        cluster.join(US, "").await;
        cluster.wait_for_placement(US).await;
        fill(&cluster).await;
        let before = equal_roots(&cluster).await;
        cluster.split(4).await;
        assert_eq!(cluster.hosts(US, ShardId(6)), [0, 1]);

        for _ in 0..2 {
            cluster.join(US, "").await;
        }
        cluster.wait_for_placement(US).await;
        cluster.wait_ready().await;
        assert!(cluster.nodes.iter().all(|it| it.replicas().len() == 4));

        let leaver = cluster.nodes[1].id();
        cluster.client(US).await.admin().remove_node(leaver.0, None).await.unwrap();
        cluster
            .wait_in(US, "the node has left", async || cluster.roster(US).has_removed(leaver))
            .await;
        cluster.nodes[1].stop().await;
        assert_eq!(equal_roots(&cluster).await, before);
        cluster.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_node_that_is_lost_at_the_seal_is_replaced_in_the_children() {
        let mut cluster = Cluster::start_in_zones(&[""; 3], 2, |_| {}).await;
        fill(&cluster).await;
        let before = equal_roots(&cluster).await;
        cluster.suspend_splits_before(US, Some(SplitStep::BuildChildren));
        cluster.begin_split(4).await;
        cluster.wait_until_suspended(US).await;
        cluster.nodes[2].stop().await;
        cluster.suspend_splits_before(US, Some(SplitStep::Replace));
        cluster.wait_until_suspended(US).await;

        cluster.join(US, "").await;
        cluster.client(US).await.admin().remove_node(cluster.nodes[2].id().0, None).await.unwrap();
        cluster.suspend_splits_before(US, None);
        cluster.wait_for_split(US, 4).await;
        cluster.wait_for_placement(US).await;
        assert!(cluster.shard_ids(US).into_iter().all(|id| cluster.hosts(US, id) == [0, 1, 3]));
        assert_eq!(equal_roots(&cluster).await, before);
        cluster.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_catalog_gets_a_new_host_only_when_its_children_have_hosts_of_their_own() {
        let mut cluster = Cluster::start_in_zones(&[""], 1, |_| {}).await;
        cluster.suspend_splits_before(US, Some(SplitStep::Replace));
        cluster.begin_split(2).await;
        cluster.wait_until_suspended(US).await;
        let new = cluster.join(US, "").await;
        let (control, id) = (cluster.nodes[0].running().control(), cluster.nodes[new].id());
        let has_catalog =
            async || control.placement.node_status(id).is_some_and(|it| !it.replicas.is_empty());
        cluster.wait_in(US, "the new node has the catalog", has_catalog).await;
        cluster.nodes[0].wait_for_passes("allocator", 1).await;
        assert!(
            !control.shards.roster().names(ShardId(1), id),
            "{}",
            cluster.describe_placement(US)
        );

        cluster.suspend_splits_before(US, None);
        cluster.wait_for_split(US, 2).await;
        cluster.wait_for_placement(US).await;
        assert_eq!(cluster.hosts(US, ShardId(0)), [0, 1]);
        cluster.stop().await;
    }

    /// Otherwise the learner would delete the second of two copies, and then fetch snapshots.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_parent_stays_until_a_late_learner_has_built_its_children() {
        let mut cluster = Cluster::start_in_zones(&[""], 1, |_| {}).await;
        cluster.join(US, "").await;
        cluster.wait_for_placement(US).await;
        fill(&cluster).await;
        let before = equal_roots(&cluster).await;
        let (voter, learner) = (cluster.nodes[0].running(), cluster.nodes[1].id());
        let Control { shards, splits, placement, .. } = voter.control();
        cluster.suspend_splits_before(US, Some(SplitStep::Seal));
        cluster.begin_split(2).await;
        cluster
            .wait_in(US, "both nodes are prepared", async || {
                let phase = splits.progress().shards[&ShardId(0)].phase;
                placement.responds(learner) && phase == SplitPhase::Prepared
            })
            .await;

        voter.consensus().partition_from(&[learner]);
        cluster.suspend_splits_before(US, None);
        cluster
            .wait_in(US, "the children have their members", async || {
                [1, 2].into_iter().all(|id| {
                    let group = shards.status_of(ShardId(id)).map(|it| it.group);
                    group.is_some_and(|it| !it.is_changing && it.learners.contains(&learner))
                })
            })
            .await;
        splits.replace_parents().await.unwrap();
        assert!(shards.roster().is_splitting());
        wait_for_reason(&cluster, 0, "node 2 has not applied the seal of shard 0").await;

        voter.consensus().partition_from(&[]);
        cluster.wait_for_split(US, 2).await;
        assert_eq!(equal_roots(&cluster).await, before);
        cluster.stop().await;
    }
}
