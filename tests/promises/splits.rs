//! Shards split while clients write.

use tombolo_client::{Operations, proto};
use tombolo_core::ShardId;
use tombolo_testing::{
    Cluster, SplitStep, TestNode, Writing, metric, new_request_id,
    roots::{US, equal_roots, fill},
    wait_until,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_shards_become_twelve_under_writes() {
    let cluster = Cluster::start_in_zones(&[""; 3], 3, |_| {}).await;
    fill(&cluster).await;
    let before = equal_roots(&cluster).await;
    let client = cluster.client(US).await;
    let mut writing = Writing::start(&client);
    cluster.begin_split(12).await;
    cluster
        .wait_in(US, "the roster has all shards", async || {
            let is_ready = cluster.nodes.iter().all(|it| it.running().is_ready());
            assert!(is_ready, "{}", cluster.describe_placement(US));
            !cluster.roster(US).is_splitting()
        })
        .await;
    cluster.wait_for_split(US, 12).await;
    writing.wait_for_more().await;
    writing.finish().await;

    assert_eq!(cluster.shard_ids(US), (9..21).map(ShardId).collect::<Vec<_>>());
    assert_ne!(equal_roots(&cluster).await, before);
    client.namespace("default").delete_prefix("key-").await.unwrap();
    assert_eq!(equal_roots(&cluster).await, before);
    for node in cluster.nodes.iter().map(TestNode::running) {
        assert!(node.shards().catalog_shard().store().has_deleted_user_data());
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn results_keep_their_order_and_are_repeated_across_splits() {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    let client = cluster.client("us").await;
    client.admin().create_namespace("counts", proto::Rule::Counter).await.unwrap();
    let counts = client.namespace("counts");
    let commit = async |id| {
        let add = |commit: tombolo_client::Commit, it| {
            commit.mutate(format!("k{it}"), Operations::new().add(it))
        };
        (1..=12).fold(counts.commit(), add).request_id(id).await.unwrap().results
    };
    let mut earlier = Vec::new();
    for (round, count) in [(1, 2), (2, 4), (3, 8)] {
        let id = new_request_id();
        let results = commit(id).await;
        assert!(
            results.iter().map(|it| it.sum.unwrap()).eq((1..=12).map(|it| it * round)),
            "{results:?}"
        );
        earlier.push((id, results));
        cluster.split(count).await;
        for (id, results) in &earlier {
            assert_eq!(&commit(*id).await, results);
        }
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn figures_count_each_key_once_while_a_sealed_parent_is_still_there() {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    let us = cluster.client("us").await;
    for index in 0..20 {
        us.namespace("default").put(format!("key{index}"), "value").await.unwrap();
    }
    cluster.suspend_splits_before("us", Some(SplitStep::Replace));
    us.admin().split_shards(2).await.unwrap();
    cluster.wait_until_suspended("us").await;
    wait_until("the children report their keys", async || {
        let overview = us.admin().overview(Default::default()).await.unwrap();
        let report = overview.regions[0].report.clone().unwrap();
        (report.shard_count, report.shards_with_leader, report.missing_shards) == (2, 2, vec![])
            && metric(&cluster.nodes[0], "tombolo_namespace_keys{namespace=\"default\"}").await
                == 20.0
    })
    .await;
    cluster.stop().await;
}
