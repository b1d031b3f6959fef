//! Wrong clocks: of one node, of all nodes, and of a whole region.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tombolo_client::{
    Client, Consistency, Error, Keyspace, WriteOutcome,
    proto::{
        self, cluster_service_client::ClusterServiceClient, kv_service_client::KvServiceClient,
    },
};
use tombolo_core::clock_guard::ClockState;
use tombolo_testing::{Cluster, TestNode, channel, metric, put_request, wait_until};

use crate::kv::keys::first_leader;

const HOURS_MS: i64 = 8 * 3_600_000;
/// The default of `clock.max_offset`.
const BOUND_MS: u64 = 500;

fn machine_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970");
    u64::try_from(since.as_millis()).expect("a date")
}

/// Writes, and verifies that the timestamp of the write is the time of this machine.
async fn put_now(keys: &Keyspace, key: &str, value: &str) -> WriteOutcome {
    let started_ms = machine_ms();
    let written = keys.put(key, value).await.expect("written");
    let time_ms = written.time.physical_ms();
    let allowed = started_ms - BOUND_MS..=machine_ms() + BOUND_MS + 1;
    assert!(allowed.contains(&time_ms), "the write has the time {time_ms}, not in {allowed:?}");
    written
}

async fn leaders(client: &Client) -> Vec<u64> {
    let leaders = client.cluster().await.expect("a node responds").leaders;
    leaders.iter().map(|shard| shard.leader_node_id).collect()
}

fn set_clock_offset(node: &TestNode, offset_ms: i64) {
    node.running().clock().set_offset_ms(offset_ms);
}

fn clock_state(node: &TestNode) -> ClockState {
    node.running().clock().state()
}

/// What `node` reports about the clock of the node with the id `subject`.
async fn reported_clock(node: &TestNode, subject: u64) -> proto::Node {
    let mut cluster = ClusterServiceClient::new(channel(node).await);
    let nodes = cluster.list_nodes(proto::ListNodesRequest {}).await.expect("a response");
    let mut nodes = nodes.into_inner().nodes.into_iter();
    nodes.find(|it| it.node_id == subject).expect("a node of the region")
}

/// Moves the clock of a leader, and then corrects it.
async fn move_clock_of_leader(offset_ms: i64) {
    let mut cluster = Cluster::start(&[("us", 3)], 4).await;
    let client = cluster.client("us").await;
    let keys = client.namespace("default");
    keys.put("expires in an hour", "v").ttl(Duration::from_secs(3600)).await.expect("written");
    let wrong_id = first_leader(&client).await;
    let wrong = cluster.nodes.iter().find(|it| it.config.node_id == wrong_id).expect("a node");
    let other = cluster.nodes.iter().find(|it| it.config.node_id != wrong_id).expect("a node");

    set_clock_offset(wrong, offset_ms);
    for number in 0..100 {
        put_now(&keys, &format!("k{number}"), "v").await;
    }
    wait_until("the other nodes lead all shards", async || {
        leaders(&client).await.iter().all(|&leader| leader != 0 && leader != wrong_id)
    })
    .await;
    for number in 0..100 {
        put_now(&keys, &format!("k{number}"), "w").await;
    }

    wait_until("all nodes report the wrong clock", async || {
        let mut all = true;
        for node in &cluster.nodes {
            for id in 1..=3 {
                let clock = reported_clock(node, id).await;
                let (state, offset_seconds) = if id == wrong_id {
                    (proto::ClockState::Outside, offset_ms as f64 / 1000.0)
                } else {
                    (proto::ClockState::Inside, 0.0)
                };
                all &= clock.clock() == state;
                all &= (clock.clock_offset_seconds - offset_seconds).abs() < 0.5;
            }
        }
        all
    })
    .await;
    let series = format!("tombolo_clock_outside{{peer_node=\"{wrong_id}\"}}");
    assert_eq!(metric(other, &series).await, 1.0);

    // The node serves requests with the corrected time.
    let mut stub = KvServiceClient::new(channel(wrong).await);
    for consistency in [Consistency::Local, Consistency::Linearizable] {
        let get = proto::GetRequest {
            namespace: "default".to_owned(),
            key: "expires in an hour".into(),
            consistency: Some(consistency.into()),
            ..Default::default()
        };
        let got = stub.get(get).await.expect("read").into_inner();
        assert_eq!(got.versions.len(), 1, "expired too early: {consistency:?}");
    }
    let ttl = prost_types::Duration { seconds: 60, nanos: 0 };
    let put = proto::PutRequest {
        expiration: Some(proto::put_request::Expiration::Ttl(ttl)),
        ..put_request("forwarded", "v")
    };
    stub.put(put).await.expect("written");

    // The corrected clock counts again: the region accepts writes without one of the other nodes.
    set_clock_offset(wrong, 0);
    wait_until("the clock is inside again", async || {
        reported_clock(other, wrong_id).await.clock() == proto::ClockState::Inside
    })
    .await;
    let other = cluster.nodes.iter_mut().find(|it| it.config.node_id != wrong_id).expect("a node");
    other.stop().await;
    put_now(&cluster.client("us").await.namespace("default"), "after", "v").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_a_clock_ahead_loses_leadership_and_writes_keep_the_right_time() {
    move_clock_of_leader(HOURS_MS).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_majority_of_equal_clocks_writes_are_refused_and_reads_continue() {
    let cluster = Cluster::start(&[("us", 3)], 1).await;
    let client = cluster.client("us").await;
    let keys = client.namespace("default");
    keys.put("k", "v").await.unwrap();

    for (node, offset_ms) in cluster.nodes.iter().zip([0, HOURS_MS, -HOURS_MS]) {
        set_clock_offset(node, offset_ms);
    }
    wait_until("all clocks are outside", async || {
        cluster.nodes.iter().all(|node| clock_state(node) == ClockState::Outside)
    })
    .await;
    let (Error::Unavailable { detail, outcome_unknown: false, .. }
    | Error::Deadline { detail, outcome_unknown: false, .. }) =
        keys.put("k", "w").await.unwrap_err()
    else {
        panic!("the write may have taken effect");
    };
    assert_eq!(detail.reason.as_deref(), Some("CLOCK_OUT_OF_BOUNDS"), "{detail:?}");
    assert_eq!(keys.get("k").await.unwrap().value().unwrap().as_ref(), b"v");
    let mut refusals = 0.0;
    for node in &cluster.nodes {
        refusals += metric(node, "tombolo_clock_refused_total").await;
    }
    assert!(refusals >= 1.0);

    for node in &cluster.nodes {
        set_clock_offset(node, 0);
    }
    put_now(&keys, "k", "w").await;
    cluster.stop().await;
}

/// Starts two regions, and moves all clocks of `eu` by the same offset.
async fn start_with_clock_offset(offset_ms: i64) -> (Cluster, Client, Client) {
    let cluster = Cluster::start(&[("us", 1), ("eu", 3)], 2).await;
    let (us, eu) = (cluster.client("us").await, cluster.client("eu").await);
    us.namespace("default").put("before", "v").ack_regions(1).await.expect("replicated");
    for node in cluster.nodes.iter().filter(|it| it.config.region == "eu") {
        set_clock_offset(node, offset_ms);
    }
    // Until the nodes have compared their clocks again, each of them is outside.
    wait_until("the clocks of eu agree", async || {
        let nodes = cluster.nodes.iter().filter(|it| it.config.region == "eu");
        nodes.map(clock_state).all(|it| it == ClockState::Inside)
    })
    .await;
    (cluster, us, eu)
}

async fn wait_for_value(client: &Client, key: &str, value: &[u8]) {
    let keys = client.namespace("default");
    wait_until("the region has the value", async || {
        let got = keys.get(key).await.expect("read");
        got.value().is_some_and(|it| it == value)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_region_with_clocks_ahead_moves_no_other_clock_and_loses_to_later_writes() {
    let (cluster, us, eu) = start_with_clock_offset(HOURS_MS).await;
    let (in_us, in_eu) = (us.namespace("default"), eu.namespace("default"));
    let hours = HOURS_MS.unsigned_abs();

    let future = in_eu.put("k", "from the future").await.unwrap();
    assert!(future.time.physical_ms() > machine_ms() + hours - 60_000);
    wait_for_value(&us, "k", b"from the future").await;
    put_now(&in_us, "another", "v").await;

    // A region that has seen the write can replace it. Only writes to this key inherit its time.
    let later = in_us.put("k", "later").await.unwrap();
    assert!(later.time > future.time);
    wait_for_value(&eu, "k", b"later").await;
    wait_for_value(&us, "k", b"later").await;
    put_now(&in_us, "another", "w").await;

    let us_node = cluster.nodes.iter().find(|it| it.config.region == "us").expect("a node");
    let rejected = "tombolo_hlc_rejected_total{peer_region=\"eu\"}";
    assert!(metric(us_node, rejected).await >= 1.0);
    assert!(metric(us_node, "tombolo_hlc_ahead_seconds").await > hours as f64 / 1000.0 - 60.0);
    let region = us.admin().get_region("eu").await.unwrap();
    assert!(region.clock_rejected_changes >= 1, "{region:?}");
    assert!(region.clock_ahead_seconds > 7.0 * 3600.0, "{region:?}");

    // With corrected clocks, writes immediately have the right time.
    for node in cluster.nodes.iter().filter(|it| it.config.region == "eu") {
        set_clock_offset(node, 0);
    }
    put_now(&in_eu, "corrected", "v").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_region_with_clocks_behind_replaces_the_values_that_it_has_seen() {
    let (cluster, us, eu) = start_with_clock_offset(-HOURS_MS).await;
    let (in_us, in_eu) = (us.namespace("default"), eu.namespace("default"));

    let first = put_now(&in_us, "k", "first").await;
    wait_for_value(&eu, "k", b"first").await;
    let second = in_eu.put("k", "second").await.unwrap();
    assert!(second.time > first.time);
    wait_for_value(&us, "k", b"second").await;
    wait_for_value(&eu, "k", b"second").await;
    put_now(&in_us, "another", "v").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_region_is_no_longer_reported_as_ahead_when_either_clock_is_corrected() {
    for (wrong, offset_ms) in [(1, 3_600_000), (0, -3_600_000)] {
        let (cluster, us, eu) = Cluster::start_pair(1).await;
        let is_ahead =
            async || us.admin().get_region("eu").await.unwrap().clock_ahead_seconds > 0.0;
        cluster.nodes[wrong].running().clock().set_offset_ms(offset_ms);
        eu.namespace("default").put("k", "v").await.unwrap();
        wait_until("eu is ahead", is_ahead).await;
        cluster.nodes[wrong].running().clock().set_offset_ms(0);
        wait_until("eu is no longer ahead", async || !is_ahead().await).await;
        cluster.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_report_on_the_clock_of_an_idle_region_moves_with_the_leadership() {
    let cluster = Cluster::start(&[("us", 3), ("eu", 1)], 1).await;
    let reports = async |index: usize| {
        let regions = cluster.nodes[index].running().clock().regions();
        regions.values().any(|it| it.ahead_ms > 0)
    };
    cluster.make_leader(0).await;
    set_clock_offset(&cluster.nodes[3], HOURS_MS);
    cluster.client("eu").await.namespace("default").put("k", "v").ack_regions(1).await.unwrap();
    assert!(reports(0).await);

    cluster.make_leader(1).await;
    wait_until("the new leader reports the clock", async || reports(1).await).await;
    set_clock_offset(&cluster.nodes[3], 0);
    for index in 0..3 {
        wait_until("the report ends", async || !reports(index).await).await;
    }
    cluster.stop().await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_node_with_a_clock_behind_loses_leadership_and_writes_keep_the_right_time() {
        move_clock_of_leader(-HOURS_MS).await;
    }
}
