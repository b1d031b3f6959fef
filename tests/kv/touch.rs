//! Giving a value a new time to live.

mod rpc;

use std::time::{Duration, SystemTime};

use tombolo_client::{
    Keyspace, Operations, TouchOutcome,
    proto::{self, check::Condition, kv_service_client::KvServiceClient, write::Action},
};
use tombolo_testing::{Cluster, channel, metric, values, wait_until, with_links_paused};

use crate::security::access::refusal;

const HOUR: Duration = Duration::from_secs(3600);

async fn touch(keys: &Keyspace, key: &str, ttl: Duration) {
    let outcome = keys.touch(key, ttl).await.expect("touched");
    assert!(matches!(outcome, TouchOutcome::Touched(_)), "{outcome:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_live_value_gets_a_new_deadline_and_others_are_left_alone() {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    let client = cluster.client("us").await;
    client.admin().create_namespace("carts", proto::Rule::Siblings).await.unwrap();
    client.admin().create_namespace("tags", proto::Rule::Set).await.unwrap();
    let (plain, carts) = (client.namespace("default"), client.namespace("carts"));
    for keys in [&plain, &carts] {
        keys.put("key", "value").ttl(HOUR).await.unwrap();
        touch(keys, "key", 3 * HOUR).await;
        let versions = keys.get("key").await.unwrap().versions;
        assert_eq!((versions.len(), &versions[0].value[..]), (1, &b"value"[..]));
        assert!(versions[0].expire_time.unwrap() > SystemTime::now() + 2 * HOUR);

        touch(keys, "key", Duration::from_secs(1)).await;
        wait_until("it expires", async || keys.get("key").await.unwrap().value().is_none()).await;
        assert_eq!(keys.touch("key", HOUR).await.unwrap(), TouchOutcome::Absent);
    }

    let absent = carts.get("two").await.unwrap().context;
    for value in ["one", "other"] {
        carts.put("two", value).context(&absent).await.unwrap();
    }
    assert_eq!(carts.touch("two", HOUR).await.unwrap(), TouchOutcome::InConflict(2));
    assert_eq!(carts.get("two").await.unwrap().versions.len(), 2);
    assert_eq!(refusal(client.namespace("tags").touch("key", HOUR).await), "TYPE_MISMATCH");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn touching_never_undoes_a_write_or_deletion_of_its_region() {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    let keys = cluster.client("us").await.namespace("default");
    for round in 0..40_u8 {
        keys.put("key", "old").await.unwrap();
        let write = async {
            // Varies the step of the touch that the write meets.
            for _ in 0..round % 4 {
                keys.get("key").await.unwrap();
            }
            if round < 20 { keys.put("key", "new").await } else { keys.delete("key").await }
        };
        let (touched, written) = tokio::join!(keys.touch("key", HOUR).into_future(), write);
        touched.and(written).unwrap();
        let got = keys.get("key").await.unwrap();
        assert_eq!(got.value().map(|it| &it[..]), (round < 20).then_some(&b"new"[..]));
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn earlier_concurrent_writes_of_another_region_win_and_the_lag_stays_true() {
    let (mut cluster, us, eu) = Cluster::start_pair(1).await;
    let (here, there) = (us.namespace("default"), eu.namespace("default"));
    for key in ["deleted", "put", "touched", "written"] {
        here.put(key, "old").ack_regions(1).await.unwrap();
    }
    tokio::time::sleep(Duration::from_secs(2)).await;

    with_links_paused(&us, &eu, async || {
        there.delete("deleted").await.unwrap();
        there.put("written", "new").await.unwrap();
        there.put("put", "new").await.unwrap();
        let start = std::time::Instant::now();
        for key in ["deleted", "touched", "written"] {
            touch(&here, key, HOUR).await;
        }
        // What a touch by an ordinary put would do.
        here.put("put", "old").ttl(HOUR).await.unwrap();
        let lag = metric(cluster.node("us"), "tombolo_replication_lag_seconds").await;
        assert!(lag < start.elapsed().as_secs_f64() + 1.0, "{lag} includes the age of the value");
    })
    .await;

    let expected = [("put", "old"), ("touched", "old"), ("written", "new")];
    let expected = expected.map(|(key, value)| (Vec::from(key), vec![Vec::from(value)]));
    for client in [&us, &eu] {
        wait_until("the regions agree", async || values(client, "default").await == expected).await;
    }
    assert!(there.get("touched").await.unwrap().versions[0].expire_time.is_some());

    us.admin().create_namespace("carts", proto::Rule::Siblings).await.unwrap();
    let carts = us.namespace("carts");
    carts.put("key", "value").await.unwrap();
    assert_eq!(refusal(carts.touch("key", HOUR).await), "TOUCH_MAY_REVIVE");
    assert!(matches!(carts.touch("key", HOUR).force().await, Ok(TouchOutcome::Touched(_))));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn regions_agree_after_touches_and_a_concurrent_deletion_by_prefix() {
    let (cluster, us, eu) = Cluster::start_pair(1).await;
    let (here, there) = (us.namespace("default"), eu.namespace("default"));
    for key in ["k-once", "k-twice", "k-never"] {
        here.put(key, "old").ack_regions(1).await.unwrap();
    }
    with_links_paused(&us, &eu, async || {
        for key in ["k-once", "k-twice", "k-twice"] {
            touch(&here, key, HOUR).await;
        }
        there.delete_prefix("k-").await.unwrap();
    })
    .await;

    let expected = [(Vec::from("k-twice"), vec![Vec::from("old")])];
    for client in [&us, &eu] {
        wait_until("the regions agree", async || values(client, "default").await == expected).await;
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_in_place_needs_lww_its_check_and_a_value_that_has_not_expired() {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    let client = cluster.client("us").await;
    client.admin().create_namespace("carts", proto::Rule::Siblings).await.unwrap();
    let keys = client.namespace("default");
    let dot = keys.put("key", "value").ttl(Duration::from_millis(1)).await.unwrap().dot;
    let mut kv = KvServiceClient::new(channel(&cluster.nodes[0]).await);
    let mut commit = async |namespace: &str, written: &'static str| {
        let condition = Some(Condition::ReplacesInPlace(dot.into()));
        let action = Some(Action::Delete(proto::Remove {}));
        let request = proto::CommitRequest {
            namespace: namespace.to_owned(),
            checks: vec![proto::Check { key: "key".into(), condition }],
            writes: vec![proto::Write { key: written.into(), action, ..Default::default() }],
            ..Default::default()
        };
        kv.commit(request).await.map(|it| it.into_inner().committed).map_err(|it| it.code())
    };
    wait_until("it expires", async || keys.get("key").await.unwrap().value().is_none()).await;

    assert_eq!(commit("default", "key").await, Ok(false));
    assert_eq!(commit("default", "other").await, Err(tonic::Code::InvalidArgument));
    assert_eq!(commit("carts", "key").await, Err(tonic::Code::InvalidArgument));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_touch_moves_the_deadline_of_all_shares_of_a_counter_and_keeps_its_sum() {
    let (mut cluster, us, eu) = Cluster::start_pair(1).await;
    cluster.wait_for_newest_level().await;
    us.admin().create_namespace("hits", proto::Rule::Counter).await.unwrap();
    tombolo_testing::wait_for_namespace(&eu, "hits").await;
    let (here, there) = (us.namespace("hits"), eu.namespace("hits"));
    assert_eq!(here.touch("key", HOUR).await.unwrap(), TouchOutcome::Absent);
    for keys in [&here, &there] {
        keys.mutate("key", Operations::new().add(5).ttl(HOUR)).ack_regions(1).await.unwrap();
    }
    with_links_paused(&us, &eu, async || {
        touch(&here, "key", 3 * HOUR).await;
        there.add("key", 1).await.unwrap();
    })
    .await;
    let sum = async |keys: &Keyspace| keys.get("key").await.unwrap().counter();
    wait_until("the addition has arrived", async || sum(&here).await == 11).await;
    cluster.node("us").running().clock().set_offset_ms(2 * 3_600_000);
    assert_eq!(sum(&here).await, 11);
    cluster.node("us").running().clock().set_offset_ms(4 * 3_600_000);
    assert_eq!(sum(&here).await, 0);
    cluster.stop().await;
}
