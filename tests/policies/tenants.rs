//! Many namespaces with quotas: those that do not change cause no work, and those that change are noticed.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use tombolo_core::NamespaceId;
use tombolo_proto::v1 as pb;
use tombolo_shard::{DirtyNamespaces, Shards};
use tombolo_testing::{
    metrics, wait_until, wait_until_no_tombstones,
    world::{World, held_by, held_by_all, with_home},
};

/// Several times as many as take turns in a pass.
const TENANTS: usize = 3 * DirtyNamespaces::RECHECKS;

fn with_quota(keys: u64) -> pb::NamespacePolicy {
    pb::NamespacePolicy { quota: Some(pb::Quota { keys, ..Default::default() }), ..held_by_all() }
}

/// Starts us and eu with the namespaces `t0`, `t1` and so on.
async fn start(tenants: usize) -> World {
    let world = World::start_with(&[("us", 1), ("eu", 1)], |_| {}).await;
    world.cluster.wait_for_newest_level().await;
    let mut home = world.namespaces("us").await;
    for number in 0..tenants {
        let (name, policy) = (format!("t{number}"), Some(with_quota(10)));
        let namespace = Some(pb::Namespace { name, policy, ..Default::default() });
        let request = pb::CreateNamespaceRequest { namespace, ..Default::default() };
        home.create_namespace(request).await.unwrap();
    }
    for number in 0..tenants {
        world.wait_finished(&format!("t{number}")).await;
    }
    world
}

fn shards(world: &World, node: usize) -> &Shards {
    world.cluster.nodes[node].running().shards()
}

fn id_of(world: &World, name: &str) -> NamespaceId {
    shards(world, 0).catalog().current().named(name).expect("a namespace").id
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_creation_reads_no_other_namespace_again() {
    let world = start(2).await;
    let first = id_of(&world, "t0");
    let cached =
        |node| Arc::clone(shards(&world, node).catalog().current().with_id(first).unwrap());
    let before = [0, 1].map(cached);
    world.create("new", pb::Rule::Lww, with_quota(10)).await;
    for (node, before) in before.iter().enumerate() {
        assert!(Arc::ptr_eq(before, &cached(node)), "node {node} has decoded it again");
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cached_catalog_equals_one_that_is_read_whole_after_each_kind_of_change() {
    let world = start(3).await;
    let compare = async |change: &str| {
        wait_until(&format!("the catalogs rest after {change}"), async || {
            let [us, eu] = [0, 1].map(|it| shards(&world, it).catalog_shard());
            us.frontier(NamespaceId::CATALOG) == eu.frontier(NamespaceId::CATALOG)
        })
        .await;
        for node in 0..2 {
            assert!(shards(&world, node).has_same_catalog_when_read_whole().unwrap(), "{change}");
        }
    };
    compare("creations").await;
    world.apply("default", with_quota(5)).await;
    compare("a policy for the default namespace").await;
    world.apply("t0", with_home(held_by_all(), "us")).await;
    world.fail_over("eu", "t0").await;
    compare("a failover").await;
    world.apply("t1", held_by(&["us"])).await;
    compare("an erasure").await;
    let us = world.client("us");
    us.admin().delete_namespace("t2", None).await.unwrap();
    compare("a deletion").await;
    us.admin().create_namespace("t2", pb::Rule::Siblings).await.unwrap();
    compare("the reuse of a name").await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pass_looks_at_what_has_changed_and_at_a_few_others_in_turn() {
    let world = start(TENANTS).await;
    let (replicas, mut dirty) =
        (Vec::from_iter(shards(&world, 0).local_replicas()), DirtyNamespaces::with_data());
    let mut pass = || {
        let due = dirty.due(&replicas);
        dirty.settle_except(|_| false);
        due
    };
    let all = pass();
    assert_eq!(all.len(), TENANTS + DirtyNamespaces::UNLISTED.len());
    let round = [pass(), pass(), pass()];
    assert!(
        round
            .iter()
            .all(|it| it.len() == DirtyNamespaces::RECHECKS + DirtyNamespaces::UNLISTED.len())
    );
    assert_eq!(BTreeSet::from_iter(round.into_iter().flatten()), all);

    world.client("us").namespace("t7").put("key", "value").await.unwrap();
    let mut changed = dirty.changed(&replicas);
    changed.retain(|it| !it.is_system());
    assert_eq!(changed, [id_of(&world, "t7")].into());
    // A node stops only when its replicas are released.
    drop(replicas);
    world.stop().await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn idle_namespaces_rarely_report_on_links_and_wake_when_they_are_used() {
        let world = start(TENANTS).await;
        let reported = async || -> BTreeSet<String> {
            let text = metrics(&world.cluster.nodes[0]).await;
            let is_report =
                |it: &&str| it.starts_with("tombolo_egress") && it.contains("\"reports\"");
            text.lines().filter(is_report).map(str::to_owned).collect()
        };
        wait_until("all have reported", async || TENANTS < reported().await.len()).await;
        tokio::time::sleep(Duration::from_secs(2)).await;
        let before = reported().await;
        // Longer than the time after which every namespace would repeat its report.
        tokio::time::sleep(Duration::from_secs(6)).await;
        let repeated = reported().await.difference(&before).count();
        assert!(repeated < TENANTS * 3 / 4, "{repeated} idle namespaces have reported");

        let (us, eu) = (world.client("us"), world.client("eu"));
        us.namespace("t50")
            .put("key", "value")
            .ttl(Duration::from_secs(1))
            .ack_regions(1)
            .await
            .unwrap();
        let id = id_of(&world, "t50");
        wait_until("the expired value is deleted in eu", async || {
            shards(&world, 1)
                .local_replicas()
                .any(|it| it.frontier(id).iter().any(|(_, seq)| seq == 2))
        })
        .await;
        wait_until_no_tombstones(&[&us, &eu]).await;
        world.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_overview_lists_the_traffic_of_more_idle_namespaces_than_a_sample_has() {
        const MANY: usize = 260;
        let world = start(MANY).await;
        let request = pb::GetOverviewRequest { include_traffic: true, ..Default::default() };
        wait_until("each has a row", async || {
            let overview = world.client("us").admin().overview(request).await.unwrap();
            let rows = overview.regions.iter().flat_map(|it| &it.report).flat_map(|it| &it.traffic);
            rows.filter(|it| it.peer_region == "eu" && it.namespace.starts_with('t')).count()
                == MANY
        })
        .await;
        world.stop().await;
    }
}
