//! Regions that join a live cluster, are fenced and return, or start with old or lost data.

use std::{collections::BTreeMap, time::Duration};

use tombolo_client::{
    Client, Error, Session,
    proto::{self, Membership},
};
use tombolo_core::{MemberState, RegionId, catalog::NEXT_ID_KEY, key_hash::shard_of_key};
use tombolo_demo::network::Partition;
use tombolo_proto::v1::kv_service_client::KvServiceClient;
use tombolo_testing::{
    Cluster, TestNode, US_AND_EU, assert_reason, channel, free_address, frequent_cleanup,
    has_membership, values, wait_for_membership, wait_until, wait_until_equal,
    wait_until_no_tombstones,
};

async fn contents(client: &Client, namespace: &str) -> BTreeMap<Vec<u8>, Vec<Vec<u8>>> {
    values(client, namespace).await.into_iter().collect()
}

fn error_text(result: Result<impl Sized, Error>) -> String {
    result.err().map_or_else(|| "no error".to_owned(), |error| error.to_string())
}

/// For calls that the client repeats until their deadline.
const SHORT: Duration = Duration::from_millis(500);

#[track_caller]
fn assert_names(result: Result<impl std::fmt::Debug, Error>, reason: &str) {
    let error = result.expect_err(reason);
    assert!(error.reason() == Some(reason) || error.to_string().contains(reason), "{error:?}");
}

/// Lets the region `name` join later: the other regions are configured without it.
pub(crate) fn join_later(nodes: &mut [TestNode], name: &str) {
    for node in nodes {
        if node.config.region == name {
            node.starts_later = true;
            node.config.join = true;
        } else {
            node.config.regions.retain(|region| region.name != name);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_the_setting_join_is_accepted_once_its_region_has_joined() {
    let regions = [("us", 1), ("eu", 3)];
    let prepare = async |nodes: &mut [TestNode]| join_later(nodes, "eu");
    let mut cluster = Cluster::start_prepared(&regions, 1, prepare).await;
    let us = cluster.client("us").await;
    for node in &mut cluster.nodes[1..3] {
        node.start().await;
    }
    let links = cluster.nodes[1..].iter().map(|node| node.config.listen.link.clone()).collect();
    us.admin().add_region("eu", 2, links).await.unwrap();
    wait_for_membership(&us, "eu", Membership::Active).await;

    cluster.nodes[3].config.join = false;
    cluster.nodes[3].start().await;
    cluster.wait_ready().await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_region_still_joins_after_a_restart_that_follows_its_first_roster() {
    let prepare = async |nodes: &mut [TestNode]| join_later(nodes, "eu");
    let mut cluster = Cluster::start_prepared(&[("us", 1), ("eu", 6)], 3, prepare).await;
    let us = cluster.client("us").await;
    us.namespace("default").put("early", "v").await.unwrap();
    for node in &mut cluster.nodes[1..] {
        node.start().await;
    }
    let shards = cluster.nodes[1].running().shards().clone();
    wait_until("eu has a roster", async || shards.roster().version > 0).await;
    assert!(shards.ids().any(|id| shards.roster().first_hosts(id).is_some()));
    drop(shards);
    for node in &mut cluster.nodes[1..] {
        node.stop().await;
    }
    for node in &mut cluster.nodes[1..] {
        node.start().await;
        assert!(node.running().shards().topology().joins);
    }

    let links = cluster.nodes[1..].iter().map(|node| node.config.listen.link.clone()).collect();
    us.admin().add_region("eu", 2, links).await.unwrap();
    wait_for_membership(&us, "eu", Membership::Active).await;
    assert_eq!(values(&cluster.client("eu").await, "default").await, values(&us, "default").await);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_region_joins_without_a_node_which_votes_later() {
    let prepare = async |nodes: &mut [TestNode]| join_later(nodes, "eu");
    let mut cluster = Cluster::start_prepared(&[("us", 1), ("eu", 3)], 1, prepare).await;
    let us = cluster.client("us").await;
    us.namespace("default").put("early", "v").await.unwrap();
    for node in &mut cluster.nodes[1..3] {
        node.start().await;
    }
    let links = cluster.nodes[1..].iter().map(|node| node.config.listen.link.clone()).collect();
    us.admin().add_region("eu", 2, links).await.unwrap();
    wait_for_membership(&us, "eu", Membership::Active).await;
    let eu = cluster.client("eu").await;
    wait_until_equal(&us, &eu, "default").await;

    let founding_id = async |node: &TestNode| {
        let mut client =
            proto::cluster_service_client::ClusterServiceClient::new(channel(node).await);
        client.get_cluster(proto::GetClusterRequest::default()).await.unwrap().get_ref().founding_id
    };
    wait_until("the region has an id", async || founding_id(&cluster.nodes[2]).await != 0).await;
    let id = founding_id(&cluster.nodes[2]).await;
    cluster.nodes[3].start().await;
    wait_until("the late node has the roster", async || founding_id(&cluster.nodes[3]).await == id)
        .await;
    cluster.nodes[3].stop().await;
    cluster.nodes[3].start().await;
    cluster.wait_ready().await;
    cluster.nodes[2].stop().await;
    eu.namespace("default").put("late", "v").ack_regions(1).await.unwrap();
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_region_with_the_smallest_log_segments_can_join() {
    let mut cluster = Cluster::start_prepared(&US_AND_EU, 1, async |nodes: &mut [TestNode]| {
        join_later(nodes, "eu");
        for config in nodes.iter_mut().map(|node| &mut node.config) {
            config.raft_log.segment_bytes = 1 << 20;
            config.limits.max_value_bytes = 100_000;
            config.limits.max_message_bytes = 180_000;
            config.replication.max_batch_bytes = 100_000;
        }
    })
    .await;
    let us = cluster.client("us").await;
    for number in 0..12 {
        us.namespace("default").put(format!("k{number}"), vec![b'v'; 90_000]).await.unwrap();
    }

    let eu = cluster.start_region("eu").await;
    let address = cluster.node("eu").config.listen.link.clone();
    us.admin().add_region("eu", 2, vec![address]).await.unwrap();
    wait_for_membership(&us, "eu", Membership::Active).await;
    wait_until_equal(&us, &eu, "default").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_region_joins_a_live_cluster_while_another_is_down() {
    let regions = [("us", 1), ("eu", 1), ("ap", 1)];
    let mut cluster = Cluster::start_prepared(&regions, 2, async |nodes: &mut [TestNode]| {
        join_later(nodes, "ap");
        nodes.iter_mut().for_each(|node| node.config.replication.change_log_bytes = 1 << 10);
    })
    .await;
    let us = cluster.client("us").await;
    us.admin().create_namespace("carts", proto::Rule::Siblings).await.unwrap();
    for number in 0..300 {
        for namespace in ["default", "carts"] {
            us.namespace(namespace).put(format!("k{number}"), "v").await.unwrap();
        }
    }
    wait_until_equal(&us, &cluster.client("eu").await, "carts").await;
    cluster.node("eu").stop().await;
    for number in 0..100 {
        us.namespace("default").delete(format!("k{number}")).await.unwrap();
    }

    cluster.node("ap").start().await;
    cluster.wait_ready().await;
    let address = cluster.node("ap").config.listen.link.clone();
    let ap = cluster.client("ap").await;
    let keys = ap.namespace("default");
    assert_names(keys.put("early", "v").deadline(SHORT).await, "REGION_SEEDING");
    assert_names(keys.get("k200").deadline(SHORT).await, "REGION_SEEDING");
    wait_until("the link reports the missing step", async || {
        let links = ap.admin().list_links(None).await.unwrap().links;
        links.iter().any(|link| link.last_error.contains("ctl region add"))
    })
    .await;

    for (number, links, wrong) in [
        (0, vec![address.clone()], "number"),
        (1, vec![address.clone()], "us"),
        (3, vec![], "link"),
    ] {
        let refused = error_text(us.admin().add_region("ap", number, links).await);
        assert!(refused.contains(wrong), "{refused}");
    }
    let added = us.admin().add_region("ap", 3, vec![address]).await.unwrap().unwrap();
    assert_eq!(added.membership(), Membership::Joining);
    let mut during = 0;
    wait_until("ap is active", async || {
        us.namespace("default").put(format!("during{during}"), "v").await.unwrap();
        during += 1;
        has_membership(&us, "ap", Membership::Active).await
    })
    .await;
    let ap = cluster.client("ap").await;
    ap.namespace("default").put("from ap", "v").await.unwrap();
    wait_until("us has the write of ap", async || {
        contents(&us, "default").await.contains_key(&b"from ap"[..])
    })
    .await;
    for namespace in ["default", "carts"] {
        wait_until_equal(&us, &ap, namespace).await;
    }

    // The configuration of eu does not list ap.
    let eu = cluster.start_region("eu").await;
    for namespace in ["default", "carts"] {
        wait_until_equal(&eu, &ap, namespace).await;
    }
    eu.namespace("default").delete("k200").await.unwrap();
    wait_until("ap has the deletion of eu", async || {
        !contents(&ap, "default").await.contains_key(&b"k200"[..])
    })
    .await;
    wait_until_no_tombstones(&[&us, &eu, &ap]).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fenced_region_blocks_no_tombstones_and_returns_without_its_unreplicated_writes() {
    let regions = [("us", 1), ("eu", 1), ("ap", 1)];
    let mut cluster = Cluster::start_configured(&regions, 2, frequent_cleanup).await;
    let us = cluster.client("us").await;
    for key in ["kept", "deleted", "overwritten"] {
        us.namespace("default").put(key, "before").await.unwrap();
    }
    let ap = cluster.client("ap").await;
    wait_until_equal(&us, &ap, "default").await;

    cluster.node("us").stop().await;
    cluster.node("eu").stop().await;
    ap.namespace("default").put("alone", "by ap").await.unwrap();
    ap.namespace("default").put("overwritten", "by ap").await.unwrap();
    ap.namespace("default").put("deleted", "by ap").await.unwrap();
    cluster.node("ap").stop().await;
    for name in ["us", "eu"] {
        cluster.node(name).start().await;
    }
    cluster.wait_ready().await;
    let (us, eu) = (cluster.client("us").await, cluster.client("eu").await);
    us.namespace("default").delete("deleted").await.unwrap();
    wait_until("the tombstone waits for ap", async || {
        let rows = eu.admin().list_tombstones(None).await.unwrap().tombstones;
        rows.iter().any(|row| row.waits_for_regions.contains(&"ap".to_owned()))
    })
    .await;

    let refused = error_text(us.admin().fence_region("us").await);
    assert!(refused.contains("a region other than `us`"), "{refused}");
    us.admin().fence_region("ap").await.unwrap();
    for client in [&us, &eu] {
        wait_for_membership(client, "ap", Membership::Fenced).await;
    }
    wait_until_no_tombstones(&[&us, &eu]).await;

    let ap = cluster.start_region("ap").await;
    wait_for_membership(&ap, "ap", Membership::Fenced).await;
    let refused = error_text(ap.namespace("default").put("late", "v").await);
    assert!(refused.contains("REGION_FENCED"), "{refused}");
    us.admin().add_region("ap", 0, vec![]).await.unwrap();
    wait_for_membership(&us, "ap", Membership::Active).await;
    assert_eq!(ap.admin().get_region("ap").await.unwrap().incarnation, 3);
    wait_until_equal(&us, &ap, "default").await;
    let seeded = contents(&ap, "default").await;
    assert_eq!(seeded.keys().collect::<Vec<_>>(), [&b"kept"[..], b"overwritten"]);
    assert_eq!(seeded[&b"overwritten"[..]], [b"before".to_vec()]);

    let reviews = ap.admin().list_reviews(None, 0).await.unwrap().reviews;
    let entry = |it: &proto::Review| (it.key.to_vec(), it.data.to_vec());
    let expected = [("alone", "by ap"), ("deleted", "by ap"), ("overwritten", "by ap")];
    let expected =
        expected.map(|(key, value)| (key.as_bytes().to_vec(), value.as_bytes().to_vec()));
    assert_eq!(reviews.iter().map(entry).collect::<Vec<_>>(), expected);
    ap.admin().dismiss_reviews("default", reviews).await.unwrap();
    assert!(ap.admin().list_reviews(None, 0).await.unwrap().reviews.is_empty());

    ap.namespace("default").put("new incarnation", "v").await.unwrap();
    wait_until_equal(&eu, &ap, "default").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_region_returns_through_a_peer_that_it_has_last_known_as_fenced() {
    let mut cluster = Cluster::start(&[("us", 1), ("eu", 1), ("ap", 1)], 2).await;
    let (us, ap) = (cluster.client("us").await, cluster.client("ap").await);
    us.namespace("default").put("k", "v").ack_regions(2).await.unwrap();
    us.admin().fence_region("eu").await.unwrap();
    wait_for_membership(&ap, "eu", Membership::Fenced).await;
    wait_until("every shard of ap has recorded that", async || {
        let mut shards = cluster.nodes[2].running().shards().local_replicas();
        shards.all(|it| it.store().members().get(RegionId(2)).state == MemberState::Fenced)
    })
    .await;
    cluster.node("ap").stop().await;
    us.admin().fence_region("ap").await.unwrap();
    us.admin().add_region("eu", 0, vec![]).await.unwrap();
    wait_for_membership(&us, "eu", Membership::Active).await;
    cluster.node("us").stop().await;

    let eu = cluster.client("eu").await;
    eu.admin().fence_region("us").await.unwrap();
    eu.admin().add_region("ap", 0, vec![]).await.unwrap();
    let ap = cluster.start_region("ap").await;
    wait_for_membership(&eu, "ap", Membership::Active).await;
    ap.namespace("default").put("returned", "v").await.unwrap();
    wait_until_equal(&eu, &ap, "default").await;
    assert_eq!(contents(&ap, "default").await.len(), 2);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_region_with_an_old_disk_image_refuses_writes_until_it_is_recovered() {
    let (mut cluster, us, eu) = Cluster::start_pair(1).await;
    eu.namespace("default").put("before", "v").await.unwrap();
    wait_until_equal(&us, &eu, "default").await;
    let image = cluster.node("eu").stop_and_back_up().await;

    let eu = cluster.start_region("eu").await;
    eu.namespace("default").put("after", "v").await.unwrap();
    eu.namespace("default").delete("before").await.unwrap();
    wait_until_equal(&us, &eu, "default").await;
    cluster.node("eu").stop_and_restore(&image).await;

    let eu = cluster.start_region("eu").await;
    let refused = error_text(eu.namespace("default").put("reused", "v").await);
    assert!(refused.contains("COUNTERS_WENT_BACK"), "{refused}");
    assert!(contents(&us, "default").await.contains_key(&b"after"[..]));

    us.admin().recover_region("eu").await.unwrap();
    wait_for_membership(&us, "eu", Membership::Active).await;
    assert_eq!(eu.admin().get_region("eu").await.unwrap().incarnation, 3);
    eu.namespace("default").put("reused", "recovered").await.unwrap();
    wait_until_equal(&us, &eu, "default").await;
    let keys: Vec<_> = contents(&us, "default").await.into_keys().collect();
    assert_eq!(keys, [b"after".to_vec(), b"reused".to_vec()]);
    wait_until_no_tombstones(&[&us, &eu]).await;
    cluster.stop().await;
}

/// Clients that connect from then on recognize the region.
async fn wait_for_founding_id(client: &Client) {
    wait_until("the region has a founding id", async || {
        client.cluster().await.is_ok_and(|cluster| cluster.founding_id != 0)
    })
    .await;
}

/// The contexts and tokens of the client would be wrong there.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_does_not_use_a_region_that_was_created_again_at_its_address() {
    let mut cluster = Cluster::start(&[("us", 1)], 1).await;
    wait_for_founding_id(&cluster.client("us").await).await;
    let client = cluster.client("us").await;
    let keys = client.namespace("default");
    keys.put("k", "v").await.unwrap();
    let watch = cluster.command("us", "watch --snapshot -o jsonl").spawn();
    watch.first_line().await;
    let node = cluster.node("us");
    node.stop().await;
    std::fs::remove_dir_all(&node.config.data_dir).unwrap();
    node.start().await;
    cluster.wait_ready().await;

    watch.wait_for_output("waiting: the client has connected to another region").await;
    assert_reason(&keys.get("k").deadline(SHORT).await.unwrap_err(), "WRONG_REGION");
    assert_reason(&keys.put("k", "w").deadline(SHORT).await.unwrap_err(), "WRONG_REGION");
    assert_reason(&keys.scan().deadline(SHORT).collect().await.unwrap_err(), "WRONG_REGION");
    let restarted = cluster.client("us").await;
    let read = restarted.namespace("default").get("k").await.unwrap();
    assert!(read.versions.is_empty(), "nothing was written");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_region_ignores_a_fence_that_its_cluster_key_does_not_authenticate() {
    let cluster = Cluster::start_configured(&US_AND_EU, 1, |config| {
        config.cluster_key = Some(format!("the key of region {}", config.region).as_str().into());
    })
    .await;
    let (us, eu) = (cluster.client("us").await, cluster.client("eu").await);
    eu.namespace("default").put("k", "v").await.unwrap();
    wait_until_equal(&us, &eu, "default").await;
    us.admin().fence_region("eu").await.unwrap();
    wait_for_membership(&us, "eu", Membership::Fenced).await;
    wait_until("eu reports the invalid decision", async || {
        let links = eu.admin().list_links(Some("us")).await.unwrap().links;
        links.iter().any(|link| link.last_error.contains("not authenticated"))
    })
    .await;
    eu.namespace("default").put("k", "w").await.unwrap();
    cluster.stop().await;
}

/// The membership that a joining region receives determines the regions that it pulls from.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_joining_region_rejects_membership_without_a_valid_decision() {
    let regions = [("us", 1), ("eu", 1), ("ap", 1)];
    let mut cluster = Cluster::start_prepared(&regions, 1, async |nodes: &mut [TestNode]| {
        join_later(nodes, "ap");
        for TestNode { config, .. } in nodes {
            let key = if config.region == "ap" { "the key of ap" } else { "the key of the others" };
            config.cluster_key = Some(key.into());
        }
    })
    .await;
    let us = cluster.client("us").await;
    us.admin().fence_region("eu").await.unwrap();
    wait_for_membership(&us, "eu", Membership::Fenced).await;
    let address = cluster.node("ap").config.listen.link.clone();
    us.admin().add_region("ap", 3, vec![address]).await.unwrap();
    cluster.node("ap").start().await;
    let ap = cluster.client("ap").await;
    wait_until("ap reports the missing decision", async || {
        let links = ap.admin().list_links(Some("us")).await.unwrap().links;
        let error = "`eu` is Fenced in incarnation 1, but the decision is not authenticated";
        links.iter().any(|link| link.last_error.contains(error))
    })
    .await;
    assert_names(ap.namespace("default").get("k").deadline(SHORT).await, "REGION_SEEDING");
    cluster.stop().await;
}

/// The region makes at least as many writes as the others have of its lost ones, so only the branch
/// distinguishes them. The catalog lies in another shard, which has lost nothing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_on_top_of_an_old_disk_image_are_detected_and_kept_for_review() {
    let is_elsewhere = |tag: &char| {
        shard_of_key(format!("{{{tag}}}").as_bytes(), 2) != shard_of_key(NEXT_ID_KEY, 2)
    };
    let tag = ('a'..='z').find(is_elsewhere).unwrap();
    let key = |name: &str| format!("{{{tag}}}{name}");
    let (mut cluster, us, eu) = Cluster::start_pair(2).await;
    eu.namespace("default").put(key("before"), "v").await.unwrap();
    wait_until_equal(&us, &eu, "default").await;
    let image = cluster.node("eu").stop_and_back_up().await;
    let eu = cluster.start_region("eu").await;
    eu.namespace("default").put(key("first"), "v").await.unwrap();
    wait_until_equal(&us, &eu, "default").await;

    // While us is down, nothing shows eu that its data is old.
    cluster.node("us").stop().await;
    cluster.node("eu").stop_and_restore(&image).await;
    cluster.node("eu").start().await;
    let eu = cluster.client("eu").await;
    for name in ["second", "third", "fourth"] {
        eu.namespace("default").put(key(name), "v").await.unwrap();
    }
    let us = cluster.start_region("us").await;
    wait_until("eu refuses writes", async || {
        let refused = error_text(eu.namespace("default").put(key("fifth"), "v").await);
        refused.contains("COUNTERS_WENT_BACK")
    })
    .await;
    let keys = |data: BTreeMap<Vec<u8>, Vec<Vec<u8>>>| data.into_keys().collect::<Vec<_>>();
    let shared = ["before", "first"].map(|name| key(name).into_bytes());
    assert_eq!(keys(contents(&us, "default").await), shared, "us applied writes with reused dots");

    us.admin().recover_region("eu").await.unwrap();
    wait_for_membership(&us, "eu", Membership::Active).await;
    wait_until_equal(&us, &eu, "default").await;
    assert_eq!(keys(contents(&eu, "default").await)[..2], shared);
    let reviews = eu.admin().list_reviews(None, 0).await.unwrap().reviews;
    let mut reviewed: Vec<_> = reviews.iter().map(|review| review.key.to_vec()).collect();
    reviewed.retain(|it| *it != key("fifth").into_bytes());
    assert_eq!(reviewed, ["fourth", "second", "third"].map(|name| key(name).into_bytes()));
    cluster.stop().await;
}

/// Without the error, each read of the session would wait until its deadline.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_session_that_has_seen_lost_writes_gets_one_error_and_continues() {
    let (mut cluster, us, eu) = Cluster::start_pair(1).await;
    eu.namespace("default").put("before", "v").await.unwrap();
    wait_until_equal(&us, &eu, "default").await;
    cluster.node("us").stop().await;
    let session = eu.session();
    eu.namespace("default").with_session(&session).put("lost", "v").await.unwrap();
    let token = session.token();
    cluster.node("eu").stop().await;
    let us = cluster.start_region("us").await;
    let keys = us.namespace("default").with_session(&session);
    let deadline = Duration::from_millis(300);
    // The write may still arrive.
    assert_names(keys.get("before").deadline(deadline).await, "SESSION_NOT_CAUGHT_UP");

    us.admin().fence_region("eu").await.unwrap();
    wait_until("the loss is reported", async || {
        error_text(keys.get("before").deadline(deadline).await).contains("SEEN_WRITES_LOST")
    })
    .await;
    assert_eq!(keys.get("before").await.unwrap().value().unwrap().as_ref(), b"v");
    keys.put("after", "v").await.unwrap();

    // Joining tokens removes the lost writes, too.
    let mut stub = KvServiceClient::new(channel(cluster.node("us")).await);
    let session_tokens = vec![token.clone(), session.token()];
    let request = proto::JoinSessionsRequest { session_tokens, ..Default::default() };
    let joined = stub.join_sessions(request).await.unwrap();
    let joined = Session::from_token(joined.into_inner().session_token);
    let keys = us.namespace("default").with_session(&joined);
    assert_eq!(keys.get("after").await.unwrap().value().unwrap().as_ref(), b"v");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_region_that_lost_its_disks_recovers_its_data_from_the_others() {
    let (mut cluster, us, eu) = Cluster::start_pair(2).await;
    wait_for_founding_id(&eu).await;
    let eu = cluster.client("eu").await;
    for number in 0..50 {
        eu.namespace("default").put(format!("k{number}"), "v").await.unwrap();
    }
    wait_until_equal(&us, &eu, "default").await;
    let node = cluster.node("eu");
    node.stop().await;
    std::fs::remove_dir_all(&node.config.data_dir).unwrap();
    node.config.join = true;
    node.start().await;
    cluster.wait_ready().await;
    us.namespace("default").delete("k7").await.unwrap();
    us.admin().recover_region("eu").await.unwrap();
    wait_for_membership(&us, "eu", Membership::Active).await;
    // The client continues, because the cluster has admitted the region again.
    eu.namespace("default").put("again", "v").await.unwrap();
    wait_until_equal(&us, &eu, "default").await;
    assert_eq!(contents(&us, "default").await.len(), 50);
    assert_eq!(us.admin().get_region("eu").await.unwrap().incarnation, 3);
    cluster.stop().await;
}

/// The configuration of `us` has the old address.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_configured_region_can_be_added_again_at_another_address() {
    let (mut cluster, us, eu) = Cluster::start_pair(2).await;
    eu.namespace("default").put("before", "v").await.unwrap();
    wait_until_equal(&us, &eu, "default").await;
    let node = cluster.node("eu");
    node.stop().await;
    std::fs::remove_dir_all(&node.config.data_dir).unwrap();
    us.admin().fence_region("eu").await.unwrap();
    let link = free_address();
    node.config.listen.link.clone_from(&link);
    node.config.nodes[0].link.clone_from(&link);
    let own = node.config.regions.iter_mut().find(|region| region.name == "eu").unwrap();
    own.link = vec![link.clone()];
    node.config.join = true;
    node.start().await;
    cluster.wait_ready().await;

    let added = us.admin().add_region("eu", 0, vec![link.clone()]).await.unwrap().unwrap();
    assert!(added.link_addresses.contains(&link), "{added:?}");
    wait_for_membership(&us, "eu", Membership::Active).await;
    let eu = cluster.client("eu").await;
    eu.namespace("default").put("after", "v").await.unwrap();
    wait_until_equal(&us, &eu, "default").await;
    assert_eq!(contents(&us, "default").await.len(), 2);
    cluster.stop().await;
}

/// `us` is isolated when the others fence `us` and `sa`. `af` then starts over with the outdated
/// membership of `us`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_returning_region_does_not_wait_for_regions_that_were_fenced_meanwhile() {
    let regions = [("us", 1), ("eu", 1), ("ap", 1), ("sa", 1), ("af", 1)];
    let (mut cluster, network) = Cluster::start_with_network(&regions, 1, |_| {}).await;
    let (us, eu) = (cluster.client("us").await, cluster.client("eu").await);
    eu.namespace("default").put("k", "v").await.unwrap();
    for name in ["us", "ap", "sa", "af"] {
        wait_until_equal(&eu, &cluster.client(name).await, "default").await;
    }
    cluster.node("af").stop().await;
    eu.admin().fence_region("af").await.unwrap();
    eu.admin().add_region("af", 0, vec![]).await.unwrap();
    wait_for_membership(&us, "af", Membership::Joining).await;

    let reset = Partition { reset: true, one_way: false };
    let others = ["eu", "ap", "sa"];
    others.iter().for_each(|other| network.partition("us", other, reset).expect("regions"));
    others.iter().for_each(|other| network.partition("af", other, reset).expect("regions"));
    for name in ["us", "sa"] {
        eu.admin().fence_region(name).await.unwrap();
    }
    cluster.node("af").start().await;
    let af = cluster.client("af").await;
    wait_until("af starts over", async || {
        let get = af.namespace("default").get("k").deadline(Duration::from_millis(500));
        error_text(get.await).contains("REGION_SEEDING")
    })
    .await;
    assert!(has_membership(&us, "us", Membership::Active).await, "us received its fence");

    // Nothing may reach us in the moment in which all partitions are healed.
    let delay_us = |round_trip| {
        for other in others {
            network.set_latency("us", other, round_trip).expect("regions");
        }
    };
    delay_us(Duration::from_secs(3600));
    network.heal();
    others.iter().for_each(|other| network.partition("us", other, reset).expect("regions"));
    wait_for_membership(&eu, "af", Membership::Active).await;
    assert!(has_membership(&us, "us", Membership::Active).await, "us received its fence");
    wait_until_equal(&eu, &af, "default").await;
    af.namespace("default").put("again", "v").await.unwrap();
    delay_us(Duration::from_millis(10));
    network.heal();
    cluster.stop().await;
    network.close().await;
}

/// As a new region it would reuse the dots of its lost writes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_region_that_restarts_with_empty_disks_refuses_writes_until_it_is_recovered() {
    let (mut cluster, us, eu) = Cluster::start_pair(1).await;
    eu.namespace("default").put("k", "v").await.unwrap();
    wait_until_equal(&us, &eu, "default").await;
    let node = cluster.node("eu");
    node.stop().await;
    std::fs::remove_dir_all(&node.config.data_dir).unwrap();
    node.start().await;
    cluster.wait_ready().await;
    let eu = cluster.client("eu").await;
    let refused = error_text(eu.namespace("default").put("reused", "v").await);
    assert!(refused.contains("COUNTERS_WENT_BACK"), "{refused}");
    us.admin().recover_region("eu").await.unwrap();
    wait_for_membership(&us, "eu", Membership::Active).await;
    wait_until_equal(&us, &eu, "default").await;
    cluster.stop().await;
}

/// Each region receives the decision that it must start over. None may delete the shared data.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_regions_that_fenced_each_other_keep_their_data() {
    let (mut cluster, us, eu) = Cluster::start_pair(2).await;
    us.namespace("default").put("both", "v").await.unwrap();
    wait_until_equal(&us, &eu, "default").await;
    for (name, other) in [("us", "eu"), ("eu", "us")] {
        cluster.node(other).stop().await;
        let client = cluster.client(name).await;
        client.admin().fence_region(other).await.unwrap();
        wait_for_membership(&client, other, Membership::Fenced).await;
        client.admin().add_region(other, 0, vec![]).await.unwrap();
        cluster.node(name).stop().await;
        cluster.node(other).start().await;
        cluster.wait_ready().await;
    }
    cluster.node("eu").start().await;
    cluster.wait_ready().await;
    let (us, eu) = (cluster.client("us").await, cluster.client("eu").await);
    for client in [&us, &eu] {
        wait_until("the link reports the conflict", async || {
            let links = client.admin().list_links(None).await.unwrap().links;
            links.iter().any(|link| link.last_error.contains("restart one of the two regions"))
        })
        .await;
        assert!(contents(client, "default").await.contains_key(&b"both"[..]));
        client.namespace("default").put("later", "v").await.unwrap();
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_join_setting_has_no_effect_on_a_region_with_data() {
    let mut cluster = Cluster::start(&US_AND_EU, 4).await;
    let us = cluster.client("us").await;
    us.namespace("default").put("k", "v").await.unwrap();
    let node = cluster.node("us");
    node.stop().await;
    node.config.join = true;
    let us = cluster.start_region("us").await;
    for number in 0..20 {
        us.namespace("default").put(format!("k{number}"), "v").await.unwrap();
    }
    wait_until_equal(&us, &cluster.client("eu").await, "default").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_region_without_peers_can_be_recovered() {
    let cluster = Cluster::start(&[("us", 1)], 2).await;
    let us = cluster.client("us").await;
    us.namespace("default").put("k", "v").await.unwrap();
    let begun = us.admin().recover_region("us").await.unwrap().unwrap().incarnation;
    assert!(begun > 1);
    wait_until("us is active in its second incarnation", async || {
        let region = us.admin().get_region("us").await.unwrap();
        region.incarnation == begun && region.membership() == Membership::Active
    })
    .await;
    us.namespace("default").put("k2", "v").await.unwrap();
    assert_eq!(contents(&us, "default").await.len(), 2);
    cluster.stop().await;
}
