//! Commits over several shards that are stuck, or of which a region has only some parts.
//!
//! Each shard of `us` has one replica, so that stopping a node stops one part of a commit.

use std::collections::BTreeSet;

use tokio::time::Instant;
use tombolo::config::Config;
use tombolo_client::{
    Client, Commit, Operations,
    proto::{self as pb, Verb},
};
use tombolo_core::{
    Content, RequestId, ShardId,
    command::{Operation, Write},
    commit::{Attempt, Part, Step, Vote},
};
use tombolo_demo::network::Partition;
use tombolo_testing::{
    Cluster, SplitStep, TIMEOUT, TestNode, create_user, grant, metrics, repeat_until, sum_of,
    values, wait_for_keys, wait_for_namespace, wait_until,
};

use crate::security::access::{DENIED, connect, protect, refusal};

const REGIONS: [(&str, usize); 2] = [("us", 3), ("eu", 1)];
const SHARDS: u16 = 3;

fn one_replica(config: &mut Config) {
    config.placement.replicas = Some(1);
}

/// Two shards on different nodes of `us`. The region works without `far_host`.
struct Pair {
    near: ShardId,
    far: ShardId,
    far_host: usize,
}

impl Pair {
    async fn of(cluster: &Cluster) -> Self {
        cluster.wait_for_newest_level().await;
        let shards = cluster.data_shards();
        Self::separate(cluster, shards[0], shards[1]).await
    }

    async fn separate(cluster: &Cluster, near: ShardId, far: ShardId) -> Self {
        cluster.wait_for_placement("us").await;
        cluster.pause_placement("us").await;
        let host = |shard| cluster.hosts("us", shard)[0];
        let is_spare = |it: &usize| ![host(near), host(cluster.catalog_shard())].contains(it);
        let far_host = [host(far), 0, 1, 2].into_iter().find(is_spare).unwrap();
        if host(far) != far_host {
            cluster.move_replica(far, host(far), far_host).await;
        }
        Self { near, far, far_host }
    }

    fn keys(&self, cluster: &Cluster, name: &str) -> [String; 2] {
        [self.near, self.far].map(|id| cluster.keys_in(id, &format!("{name}-"), 1).remove(0))
    }

    /// A commit that writes a key in each of the shards.
    fn commit(&self, cluster: &Cluster, client: &Client, name: &str) -> Commit {
        let [near, far] = self.keys(cluster, name);
        client.namespace("default").commit().put(near, "v").put(far, "v")
    }

    async fn wait_for_near_part(&self, cluster: &Cluster, us: &Client, name: &str) {
        let [near, _] = self.keys(cluster, name);
        wait_until("a part has arrived", async || {
            us.namespace("default").get(&near).await.is_ok_and(|it| it.value().is_some())
        })
        .await;
    }
}

fn running(cluster: &Cluster) -> impl Iterator<Item = &TestNode> {
    cluster.nodes.iter().filter(|it| it.node.is_some())
}

/// The results that are stored from now on are due after [`restart`].
fn set_clocks_back(cluster: &Cluster) {
    running(cluster).for_each(|it| it.running().clock().set_offset_ms(-3_600_000));
}

/// Stops all nodes, and starts these with the right time.
async fn restart(cluster: &mut Cluster, indexes: impl IntoIterator<Item = usize>) {
    for node in &mut cluster.nodes {
        node.stop().await;
    }
    for index in indexes {
        cluster.nodes[index].start().await;
    }
}

/// Cleans up until the running nodes have this number of results of parts.
async fn wait_for_results(cluster: &Cluster, expected: impl Fn(usize) -> bool) {
    wait_until("the cleanup has removed the other results", async || {
        let mut count = 0;
        for node in running(cluster).map(|it| it.running()) {
            node.control().upkeep.cleanup.collect_now().await;
            let shards = node.shards();
            for shard in shards.local_replicas() {
                let counted = shard.store().each_request_result(|_, result| {
                    count += usize::from(result.spread().is_some());
                    true
                });
                counted.unwrap();
            }
        }
        expected(count)
    })
    .await;
}

/// The list, once all shards answer.
async fn list(client: &Client) -> pb::ListIncompleteCommitsResponse {
    let request = pb::ListIncompleteCommitsRequest { limit: 10_000, ..Default::default() };
    let attempt = async || client.admin().list_incomplete_commits(request.clone()).await.ok();
    let is_whole = |it: &Option<pb::ListIncompleteCommitsResponse>| {
        it.as_ref().is_some_and(|it| it.unreachable.is_empty())
    };
    repeat_until("all shards answer", attempt, is_whole).await.unwrap()
}

async fn listed_keys(client: &Client) -> BTreeSet<String> {
    let keys = list(client).await.commits.into_iter().flat_map(|it| it.keys);
    keys.map(|it| String::from_utf8(it.to_vec()).unwrap()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stuck_commit_is_a_problem_and_a_metric_that_name_the_shard_that_it_waits_for() {
    let mut cluster = Cluster::start_in_zones(&[""; 3], SHARDS, one_replica).await;
    let pair = Pair::of(&cluster).await;
    let (Pair { near, far, far_host }, near_host) = (&pair, cluster.hosts("us", pair.near)[0]);
    let shards = cluster.nodes[near_host].running().shards().clone();
    let shard = shards.replica(*near).unwrap();
    let put =
        |key: String| Operation { key: key.into(), content: Content::value("v"), context: None };
    let write = Write {
        operations: pair.keys(&cluster, "stuck").map(put).into(),
        ..Write::new(shards.catalog().current().named("default").unwrap())
    };
    let (time, map) = (shard.clock().now(), shards.topology().splits.map());
    let mut parts = Part::divide(&write, RequestId { client: 1, number: 1 }, time, &map);
    parts.sort_by_key(|it| map.shard_of_hash(it.hash) == *near);
    let (part, decider) = (Box::new(parts.pop().unwrap()), parts[0].hash);

    cluster.nodes[*far_host].stop().await;
    let prepare = Step::Prepare { attempt: Attempt { time, number: 1 }, part, decider };
    let (outcome, _) =
        shard.commits().step(prepare, false, Instant::now() + TIMEOUT).await.unwrap();
    assert!(matches!(outcome.vote, Some(Vote::Prepared(_))), "{outcome:?}");

    let name = "tombolo_commit_stuck_seconds";
    let scrape = async || metrics(&cluster.nodes[near_host]).await;
    let scraped = repeat_until("the commit is stuck", scrape, |it| 0.0 < sum_of(it, name)).await;
    let problem = format!("commits have waited for shard {far} for ");
    let status = async || cluster.command("us", "ctl status -o json").await.text();
    let status =
        repeat_until("the status has the problem", status, |it| it.contains(&problem)).await;
    assert!(status.contains(&format!("keep keys of shard {near} locked")), "{status}");
    let series = format!("{name}{{shard=\"{far}\"}} ");
    let seconds = scraped.lines().find_map(|it| it.strip_prefix(&series)?.parse::<f64>().ok());
    assert!(Some(10.0) <= seconds && sum_of(&scraped, name) <= seconds.unwrap(), "{seconds:?}");

    cluster.nodes[*far_host].start().await;
    wait_until("the problem has ended", async || {
        cluster.command("us", "ctl status --fail").await.is_success()
    })
    .await;
    assert!(sum_of(&metrics(&cluster.nodes[near_host]).await, name) <= 0.0);
    drop((shard, shards));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_commit_is_listed_with_its_shards_and_keys_until_its_other_part_arrives() {
    let mut cluster = Cluster::start_configured(&REGIONS, SHARDS, one_replica).await;
    let pair = Pair::of(&cluster).await;
    let (us, eu) = (cluster.client("us").await, cluster.client("eu").await);
    pair.commit(&cluster, &eu, "whole").await.unwrap();
    wait_for_keys(&us, "default", 2).await;
    cluster.nodes[pair.far_host].stop().await;
    let id = eu.next_request_id();
    pair.commit(&cluster, &eu, "torn").request_id(id).await.unwrap();
    pair.wait_for_near_part(&cluster, &us, "torn").await;
    let line = "ctl region incomplete-commits";
    cluster.command("us", line).await.fails(6, &format!("shard {}", pair.far));

    cluster.node("eu").stop().await;
    cluster.nodes[pair.far_host].start().await;
    assert_eq!(list(&us).await.commits.len(), 1);
    let listed = cluster.command("us", &format!("{line} default --origin eu -o json")).await.json();
    let expected = serde_json::json!([{
        "namespace": "default",
        "requestId": {"client": id.client.to_string(), "number": id.number.to_string()},
        "originRegion": "eu",
        "commitTime": listed["commits"][0]["commitTime"].as_str().filter(|it| it.ends_with('Z')),
        "shards": [pair.near.0],
        "missingShards": [pair.far.0],
        "keys": [pair.keys(&cluster, "torn")[0]],
    }]);
    assert_eq!(listed["commits"], expected);
    assert_eq!(cluster.command("us", &format!("{line} --origin us")).await.succeeds(), "");

    cluster.node("eu").start().await;
    wait_for_keys(&us, "default", 4).await;
    assert_eq!(list(&us).await.commits, []);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_torn_commits_of_a_lost_region_outlast_the_cleanup_until_they_are_repeated_or_dismissed()
 {
    let mut cluster = Cluster::start_configured(&REGIONS, SHARDS, one_replica).await;
    let pair = Pair::of(&cluster).await;
    let (us, eu) = (cluster.client("us").await, cluster.client("eu").await);
    set_clocks_back(&cluster);
    pair.commit(&cluster, &eu, "whole").await.unwrap();
    wait_for_keys(&us, "default", 2).await;
    cluster.nodes[pair.far_host].stop().await;
    let id = eu.next_request_id();
    pair.commit(&cluster, &eu, "repeated").request_id(id).await.unwrap();
    pair.commit(&cluster, &eu, "dismissed").await.unwrap();
    pair.wait_for_near_part(&cluster, &us, "dismissed").await;

    restart(&mut cluster, 0..3).await;
    let us = cluster.client("us").await;
    let notes = cluster.command("us", "ctl region fence eu --yes").await.reports();
    assert!(notes.contains("ctl region incomplete-commits --origin eu"), "{notes}");
    wait_for_results(&cluster, |count| count == 2).await;
    let [repeated, dismissed] =
        ["repeated", "dismissed"].map(|it| pair.keys(&cluster, it)[0].clone());
    assert_eq!(listed_keys(&us).await, [repeated, dismissed.clone()].into());
    let newest =
        cluster.command("us", "ctl region incomplete-commits --limit 1 -o json").await.json();
    assert!(newest["commits"][0]["keys"][0] == dismissed && newest["more"] == true, "{newest}");

    assert!(pair.commit(&cluster, &us, "repeated").request_id(id).await.unwrap().committed);
    assert_eq!(listed_keys(&us).await, [dismissed].into());
    let notes = cluster.command("us", "ctl region incomplete-commits --dismiss").await.reports();
    assert!(notes.contains("dismissed the listed commits"), "{notes}");
    assert_eq!(list(&us).await, pb::ListIncompleteCommitsResponse::default());
    // Only that of the repeat is not due yet.
    wait_for_results(&cluster, |count| count == 1).await;
    assert_eq!(list(&us).await.commits, []);
    assert_eq!(values(&us, "default").await.len(), 5);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_result_waits_for_every_holder_and_a_part_that_changes_nothing_is_not_missed() {
    let (mut cluster, us, eu) = Cluster::start_pair(SHARDS).await;
    cluster.wait_for_newest_level().await;
    let pair = Pair { near: ShardId(0), far: ShardId(1), far_host: 0 };
    us.admin().create_namespace("peaks", pb::Rule::Max).await.unwrap();
    wait_for_namespace(&eu, "peaks").await;
    set_clocks_back(&cluster);
    let ([near, far], peaks) = (pair.keys(&cluster, "half"), eu.namespace("peaks"));
    let raise = |value: &'static str| Operations::new().maximum(value);
    peaks.commit().mutate(&far, raise("9")).await.unwrap();
    peaks.commit().mutate(near, raise("5")).mutate(far, raise("5")).await.unwrap();
    wait_for_keys(&us, "peaks", 2).await;
    // Two in eu, and one in us.
    wait_for_results(&cluster, |count| count == 3).await;
    assert_eq!(list(&us).await.commits, []);

    cluster.node("us").stop().await;
    pair.commit(&cluster, &eu, "unsent").await.unwrap();
    restart(&mut cluster, [1]).await;
    // The part that has changed nothing goes, and a further pass leaves the two that us lacks.
    wait_for_results(&cluster, |count| count < 4).await;
    wait_for_results(&cluster, |count| 2 <= count).await;
    cluster.node("us").start().await;
    wait_for_keys(&us, "default", 2).await;
    // Those that have just arrived in us stay.
    wait_for_results(&cluster, |count| count == 2).await;
    assert_eq!(list(&us).await.commits, []);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_commit_of_a_region_that_is_lost_under_load_after_a_split_is_whole_absent_or_listed() {
    let configure =
        |nodes: &mut [TestNode]| nodes.iter_mut().for_each(|it| one_replica(&mut it.config));
    let (mut cluster, network) = Cluster::start_with_network(&REGIONS, SHARDS, configure).await;
    cluster.wait_for_newest_level().await;
    cluster.wait_for_placement("us").await;
    let (us, eu) = (cluster.client("us").await, cluster.client("eu").await);
    let tree = cluster.nodes[0].running().shards().topology().tree();
    let children = Vec::from_iter((0..SHARDS).flat_map(|it| tree.children(ShardId(it)).unwrap()));
    let [near, far] = tree.children(cluster.data_shards()[0]).unwrap();
    let other = tree.children(cluster.data_shards()[1]).unwrap()[0];

    REGIONS.iter().for_each(|it| cluster.suspend_splits_before(it.0, Some(SplitStep::Seal)));
    cluster.begin_split(2 * SHARDS).await;
    wait_until("both regions know that both have prepared", async || {
        let mut led = running(&cluster).flat_map(|it| it.running().shards().led());
        led.all(|it| it.peer_regions().unprepared().is_empty())
    })
    .await;
    network.isolate("eu", Partition { one_way: false, reset: true }).unwrap();
    // The split divides one of its two parts.
    let early = [near, far, other].map(|id| cluster.keys_in(id, "early-", 1).remove(0));
    let commit = |keys: &[String]| {
        keys.iter().fold(eu.namespace("default").commit(), |commit, key| commit.put(key, "v"))
    };
    commit(&early).await.unwrap();
    for (region, _) in REGIONS {
        cluster.suspend_splits_before(region, None);
        cluster.wait_for_split(region, 2 * SHARDS).await;
    }
    let pair = Pair::separate(&cluster, near, far).await;
    cluster.nodes[pair.far_host].stop().await;
    network.heal();

    let keys_of = |number: usize| {
        let shards = [children[number % 6], children[(number + 1 + number / 6 % 5) % 6]];
        shards.map(|id| cluster.keys_in(id, &format!("{number}-"), 1).remove(0)).to_vec()
    };
    let mut commits = vec![early.to_vec()];
    pair.wait_for_near_part(&cluster, &us, "early").await;
    for round in 0..6 {
        let more = Vec::from_iter((0..15).map(|it| keys_of(15 * round + it)));
        let work = futures::future::try_join_all(more.iter().map(|it| commit(it).into_future()));
        let cut = async {
            if round == 4 {
                network.isolate("eu", Partition { one_way: false, reset: true }).unwrap();
            }
        };
        tokio::join!(work, cut).0.unwrap();
        commits.extend(more);
    }
    cluster.node("eu").stop().await;
    cluster.nodes[pair.far_host].start().await;
    list(&us).await;
    us.admin().fence_region("eu").await.unwrap();

    let stored = values(&us, "default").await.into_iter();
    let stored = BTreeSet::from_iter(stored.map(|it| String::from_utf8(it.0).unwrap()));
    let torn = commits.into_iter().filter(|keys| !keys.iter().all(|it| stored.contains(it)));
    let applied = BTreeSet::from_iter(torn.flatten().filter(|it| stored.contains(it)));
    // The change of a divided part has the keys of both children.
    let listed = &listed_keys(&us).await & &stored;
    assert!(applied.contains(&early[0]), "{applied:?}");
    assert_eq!(listed, applied);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_a_forced_recovery_the_list_has_recent_torn_commits_and_warns_of_older_ones() {
    let mut cluster = Cluster::start_in_zones(&[""; 3], SHARDS, one_replica).await;
    let pair = Pair::of(&cluster).await;
    let us = cluster.client("us").await;
    set_clocks_back(&cluster);
    pair.commit(&cluster, &us, "whole").await.unwrap();
    restart(&mut cluster, 0..3).await;
    cluster.wait_ready().await;
    wait_for_results(&cluster, |count| count == 0).await;
    assert_eq!(list(&us).await, pb::ListIncompleteCommitsResponse::default());

    // Only a node that has never had the shard can start it empty.
    cluster.join_without_replicas("us").await;
    set_clocks_back(&cluster);
    pair.commit(&cluster, &us, "torn").await.unwrap();
    restart(&mut cluster, (0..4).filter(|&it| it != pair.far_host)).await;
    pair.wait_for_near_part(&cluster, &us, "torn").await;
    wait_for_results(&cluster, |count| count == 1).await;
    let lost = cluster.nodes[pair.far_host].id();
    let line = format!("ctl shards recover --yes --allow-empty --lost {lost}");
    cluster.command("us", &line).await.succeeds();
    cluster.wait_ready().await;
    wait_for_results(&cluster, |count| count == 1).await;
    assert_eq!(listed_keys(&us).await, [pair.keys(&cluster, "torn")[0].clone()].into());
    // The older commit has lost a part, too.
    assert_eq!(values(&us, "default").await.len(), 2);
    let notes = cluster.command("us", "ctl region incomplete-commits").await.reports();
    assert!(notes.contains("this region was recovered"), "{notes}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_list_needs_grants_for_whole_namespaces_and_refuses_bad_input() {
    let mut cluster = Cluster::start(&[("us", 1)], 2).await;
    let (client, mut secrets) = (cluster.client("us").await, Vec::new());
    for (name, verb, prefix) in
        [("part", Verb::Read, "a"), ("reader", Verb::Read, ""), ("writer", Verb::Write, "")]
    {
        secrets.push(create_user(&client, name, vec![grant(verb, "default", prefix)]).await.1);
    }
    protect(&mut cluster).await;
    let admin = async |user: usize| connect(&cluster, "us", &secrets[user]).await.admin();
    let (part, reader, writer) = (admin(0).await, admin(1).await, admin(2).await);
    let request = |namespace: &str, origin: &str| pb::ListIncompleteCommitsRequest {
        namespace: namespace.to_owned(),
        origin_region: origin.to_owned(),
        limit: u32::MAX,
    };
    let ids = |client, count| vec![pb::RequestId { client, number: 1 }; count];

    assert_eq!(refusal(part.list_incomplete_commits(request("default", "")).await), DENIED);
    assert_eq!(refusal(reader.list_incomplete_commits(request("", "")).await), DENIED);
    assert_eq!(refusal(reader.dismiss_incomplete_commits("default", ids(1, 1)).await), DENIED);
    assert_eq!(
        reader.list_incomplete_commits(request("default", "us")).await.unwrap(),
        Default::default()
    );
    assert_eq!(
        writer.dismiss_incomplete_commits("default", ids(1, 1)).await.unwrap(),
        Default::default()
    );
    let unknown = reader.list_incomplete_commits(request("default", "mars")).await;
    assert_eq!(refusal(unknown), "REGION_NOT_FOUND");
    for (ids, reason) in [(ids(0, 1), "REQUEST_ID_INVALID"), (ids(1, 10_001), "REQUEST_INVALID")] {
        assert_eq!(refusal(writer.dismiss_incomplete_commits("default", ids).await), reason);
    }
    cluster.stop().await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_list_says_that_torn_commits_have_exceeded_their_budget() {
        let mut cluster = Cluster::start_configured(&REGIONS, SHARDS, |config| {
            one_replica(config);
            config.replication.change_log_bytes = 1024;
        })
        .await;
        let pair = Pair::of(&cluster).await;
        let (us, eu) = (cluster.client("us").await, cluster.client("eu").await);
        set_clocks_back(&cluster);
        cluster.nodes[pair.far_host].stop().await;
        for number in 0..30 {
            pair.commit(&cluster, &eu, &number.to_string()).await.unwrap();
        }
        pair.wait_for_near_part(&cluster, &us, "29").await;

        restart(&mut cluster, 0..3).await;
        let us = cluster.client("us").await;
        us.admin().fence_region("eu").await.unwrap();
        wait_for_results(&cluster, |count| count < 30).await;
        restart(&mut cluster, 0..3).await;
        let listed = list(&us).await;
        assert!(listed.over_budget_time.is_some() && !listed.commits.is_empty(), "{listed:?}");
        cluster.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_list_says_that_a_lost_region_had_dropped_results_while_this_one_lagged() {
        let mut cluster = Cluster::start_configured(&REGIONS, SHARDS, |config| {
            one_replica(config);
            // Room for 32 results in each shard.
            if config.region == "eu" {
                config.replication.change_log_bytes = 1024;
            }
        })
        .await;
        let pair = Pair::of(&cluster).await;
        let (us, eu) = (cluster.client("us").await, cluster.client("eu").await);
        for node in &mut cluster.nodes[..3] {
            node.stop().await;
        }
        set_clocks_back(&cluster);
        for number in 0..40 {
            pair.commit(&cluster, &eu, &number.to_string()).await.unwrap();
        }
        restart(&mut cluster, [3]).await;
        wait_for_results(&cluster, |count| count == 2 * 32).await;

        restart(&mut cluster, (0..4).filter(|&it| it != pair.far_host)).await;
        pair.wait_for_near_part(&cluster, &us, "39").await;
        cluster.node("eu").stop().await;
        cluster.nodes[pair.far_host].start().await;
        let listed = list(&us).await;
        assert!(listed.over_budget_time.is_some() && listed.commits.len() == 32, "{listed:?}");
        cluster.stop().await;
    }
}
