//! Times to live and quotas of namespaces, and typed values that expire.

use std::time::{Duration, SystemTime};

use futures::StreamExt as _;
use tombolo_client::{Error, Keyspace, Operations, PolicyRefusal, Resolution};
use tombolo_proto::v1 as pb;
use tombolo_testing::{
    Invocation, TIMEOUT, metric, no_cleanup, wait_for_namespace, wait_until,
    world::{World, held_by, held_by_all, with_home},
};

const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);

fn with_ttls(default_ttl: Option<Duration>, max_ttl: Option<Duration>) -> pb::NamespacePolicy {
    let encode = |ttl: Option<Duration>| ttl.map(|ttl| ttl.try_into().unwrap());
    pb::NamespacePolicy {
        default_ttl: encode(default_ttl),
        max_ttl: encode(max_ttl),
        ..held_by_all()
    }
}

fn with_quota(bytes: u64, keys: u64) -> pb::NamespacePolicy {
    pb::NamespacePolicy { quota: Some(pb::Quota { bytes, keys }), ..held_by_all() }
}

/// The error of a refused call, after checking its reason.
#[track_caller]
fn refusal<T: std::fmt::Debug>(result: Result<T, Error>, reason: &str) -> Error {
    let error = result.unwrap_err();
    assert_eq!(error.reason(), Some(reason), "{error}");
    assert!(!error.is_retryable() && !error.outcome_unknown(), "{error}");
    error
}

/// The time from a key's last write to its deadline, rounded to minutes.
async fn ttl_of(keys: &Keyspace, key: &str) -> Option<Duration> {
    let version = keys.get(key).await.unwrap().versions.remove(0);
    let written = SystemTime::UNIX_EPOCH + Duration::from_millis(version.time.0 >> 16);
    let ttl = version.expire_time?.duration_since(written).unwrap();
    Some(MINUTE * u32::try_from((ttl.as_secs() + 30) / 60).unwrap())
}

async fn key_count(keys: &Keyspace) -> usize {
    keys.scan().collect().await.unwrap().len()
}

/// A metric of the first node of a region.
async fn metric_in(world: &World, region: &str, name: &str) -> f64 {
    metric(world.cluster.nodes.iter().find(|it| it.config.region == region).unwrap(), name).await
}

fn run(world: &World, line: &str) -> Invocation {
    world.cluster.command("us", line)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_maximum_that_stored_values_may_outlive_needs_a_confirmation() {
    let world = World::start_with(&[("us", 1), ("eu", 1)], |_| {}).await;
    world.create("logins", pb::Rule::Lww, held_by_all()).await;
    let limit = async |hours: u32, keep_deadlines| {
        let policy = Some(with_ttls(None, Some(hours * HOUR)));
        let namespace = Some(pb::Namespace { name: "logins".into(), policy, ..Default::default() });
        let request =
            pb::UpdateNamespaceRequest { namespace, keep_deadlines, ..Default::default() };
        let reply = world.client("us").admin().update_namespace(request).await;
        world.wait_finished("logins").await;
        reply
    };
    limit(3, false).await.expect("nothing is stored");
    world.client("eu").namespace("logins").put("k", "v").await.unwrap();
    limit(4, false).await.expect("no value outlives a higher maximum");
    assert!(
        refusal(limit(2, false).await, "POLICY_INVALID").to_string().contains("keep_deadlines")
    );
    limit(2, true).await.unwrap();
    world.stop().await;
}

/// With `default_ttl`, values, set entries and counters expire in all regions.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn values_set_entries_and_counters_expire_in_all_regions() {
    let world = World::start().await;
    let policy = with_ttls(Some(Duration::from_secs(1)), None);
    let names = ["values", "sets", "counters"];
    let rules = [pb::Rule::Lww, pb::Rule::Set, pb::Rule::Counter];
    let creations =
        names.iter().zip(rules).map(|(name, rule)| world.create(name, rule, policy.clone()));
    futures::future::join_all(creations).await;
    let regions = ["us", "eu", "ap"];
    let mut watch = pb::watch_service_client::WatchServiceClient::new(world.channel("ap").await);
    let request = pb::WatchRequest { namespace: "sets".into(), ..Default::default() };
    let mut events = watch.watch(request).await.unwrap().into_inner();
    events.next().await.unwrap().unwrap();

    for region in regions {
        let client = world.client(region);
        client.namespace("values").put(region, "v").ack_regions(2).await.unwrap();
        client.namespace("sets").mutate("k", Operations::new().insert(region)).await.unwrap();
        client.namespace("counters").add("k", 5).ack_regions(2).await.unwrap();
    }
    let kept = Operations::new().insert("kept").ttl(HOUR);
    world.client("eu").namespace("sets").mutate("k", kept).ack_regions(2).await.unwrap();

    let mut deleted = Vec::new();
    while deleted.len() < regions.len() {
        let response =
            tokio::time::timeout(TIMEOUT, events.next()).await.unwrap().unwrap().unwrap();
        for event in response.events {
            if let Some(pb::watch_event::Body::Change(change)) = event.body
                && change.kind() == pb::ChangeKind::Delete
            {
                deleted.push(change.element.unwrap().member);
            }
        }
    }
    deleted.sort();
    assert_eq!(deleted, ["ap", "eu", "us"]);
    for region in regions {
        // Only the key of the remaining set entry has a size.
        for (name, expected) in names.into_iter().zip([0.0, 8.0, 0.0]) {
            let size = format!("tombolo_namespace_bytes{{namespace=\"{name}\"}}");
            let has_shrunk = async || metric_in(&world, region, &size).await == expected;
            wait_until(&format!("{name} has expired in {region}"), has_shrunk).await;
        }
        let client = world.client(region);
        assert_eq!(client.namespace("sets").get("k").await.unwrap().elements(), ["kept"]);
        assert_eq!(key_count(&client.namespace("values")).await, 0);
        assert_eq!(key_count(&client.namespace("counters")).await, 0);
    }
    assert_eq!(world.client("eu").namespace("counters").add("k", 1).await.unwrap().sum, Some(1));
    drop(events);
    world.stop().await;
}

/// Over the quota, puts fail while deletions and replication work.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn above_a_quota_only_writes_that_add_data_fail() {
    let world = World::start_with(&[("us", 1), ("eu", 1)], |_| {}).await;
    tokio::join!(
        world.create("keys", pb::Rule::Siblings, with_quota(0, 2)),
        world.create("bytes", pb::Rule::Lww, with_quota(100, 0)),
        world.create("sets", pb::Rule::Set, with_quota(10, 0)),
    );
    let [us, eu] = ["us", "eu"].map(|it| world.client(it).namespace("keys"));
    world.cut("us", "eu");
    let id = world.client("us").next_request_id();
    let first = us.put("a", "us").request_id(id).await.unwrap();
    for (keys, key) in [(&us, "both"), (&eu, "b"), (&eu, "both")] {
        keys.put(key, "v").await.unwrap();
    }
    let error = refusal(us.put("c", "v").await, "QUOTA_EXCEEDED");
    assert_eq!(error.policy_refusal(), Some(PolicyRefusal::QuotaExceeded));
    assert!(error.to_string().contains("quota of 2 keys") && error.to_string().contains("has 2"));
    world.heal();
    eu.put("both", "v").ack_regions(1).await.unwrap();
    wait_until("us has the keys of eu", async || key_count(&us).await == 3).await;
    let labels = "{namespace=\"keys\",quota=\"keys\"}";
    assert_eq!(metric_in(&world, "us", &format!("tombolo_quota_used_ratio{labels}")).await, 1.5);
    assert_eq!(
        metric_in(&world, "us", &format!("tombolo_quota_refusals_total{labels}")).await,
        1.0
    );

    us.put("both", "an existing key").await.unwrap();
    us.delete("a").await.unwrap();
    assert_eq!(us.put("a", "us").request_id(id).await.unwrap().dot, first.dot);
    let mut bulk = us.bulk_writer();
    bulk.put("{b}", "v").await.unwrap();
    assert_eq!(bulk.flush().await.unwrap_err().error.reason(), Some("QUOTA_EXCEEDED"));
    us.delete("b").await.unwrap();
    us.put("c", "v").await.unwrap();

    let bytes = world.client("us").namespace("bytes");
    refusal(bytes.put("a", vec![0; 100]).await, "QUOTA_EXCEEDED");
    bytes.put("a", vec![0; 99]).await.unwrap();
    refusal(bytes.commit().put("b", "").await, "QUOTA_EXCEEDED");
    bytes.touch("a", HOUR).await.unwrap();
    bytes.put("a", vec![1; 50]).await.unwrap();
    bytes.put("b", "").await.unwrap();

    let sets = world.client("us").namespace("sets");
    sets.mutate("k", Operations::new().insert_all(["a", "b"])).await.unwrap();
    refusal(sets.mutate("k", Operations::new().insert("c")).await, "QUOTA_EXCEEDED");
    sets.mutate("k", Operations::new().insert("a").remove("b")).await.unwrap();
    sets.mutate("k", Operations::new().insert("c")).await.unwrap();
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_quota_blocks_neither_repair_nor_removals_nor_a_held_lock() {
    let world = World::start_with(&[("us", 1), ("eu", 1)], |_| {}).await;
    tokio::join!(
        world.create("keys", pb::Rule::Lww, held_by(&["us"])),
        world.create("stock", pb::Rule::Bounded, held_by_all()),
        world.create("documents", pb::Rule::Json, held_by_all()),
    );
    let [keys, stock, documents] =
        ["keys", "stock", "documents"].map(|it| world.client("us").namespace(it));
    for number in 0..10 {
        keys.put(format!("k{number}"), "v").await.unwrap();
    }
    stock.add("k", 5).await.unwrap();
    documents.put("k", r#"{"a":1,"b":2}"#).await.unwrap();
    let lock = keys.lock("lock").regional().await.unwrap();
    let full = with_quota(1, 1);
    tokio::join!(
        world.apply(
            "keys",
            pb::NamespacePolicy {
                default_ttl: with_ttls(Some(HOUR), None).default_ttl,
                ..full.clone()
            }
        ),
        world.apply("stock", full.clone()),
        world.apply("documents", full),
    );
    // A new holder gets its data by a repair.
    assert_eq!(key_count(&world.client("eu").namespace("keys")).await, 11);

    refusal(keys.lock("another").regional().await, "QUOTA_EXCEEDED");
    let dot = async || keys.get("lock@us").await.unwrap().versions[0].dot;
    let before = dot().await;

    refusal(stock.add("new", 1).await, "QUOTA_EXCEEDED");
    world.client("eu").namespace("stock").add("k", -2).await.unwrap();

    refusal(documents.patch("k", r#"{"c":3}"#).await, "QUOTA_EXCEEDED");
    documents.patch("k", r#"{"a":7}"#).await.unwrap();
    documents.patch("k", r#"{"a":null}"#).await.unwrap();
    documents.delete("k").await.unwrap();

    keys.delete_prefix("k").await.unwrap();
    assert_eq!(key_count(&keys).await, 1);
    wait_until("the lock is renewed", async || dot().await != before).await;
    assert!(ttl_of(&keys, "lock@us").await <= Some(MINUTE), "not the `default_ttl`");
    lock.release().await.unwrap();
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_write_of_a_client_gets_a_deadline_within_the_limit() {
    let world = World::start_with(&[("us", 1), ("eu", 1)], |_| {}).await;
    tokio::join!(
        world.create("homed", pb::Rule::Lww, with_home(held_by_all(), "us")),
        world.create("carts", pb::Rule::Siblings, held_by_all()),
    );
    let (keys, carts) =
        (world.client("eu").namespace("homed"), world.client("us").namespace("carts"));
    let id = world.client("eu").next_request_id();
    keys.put("old", "v").await.unwrap();
    let first = keys.put("long", "v").ttl(9 * HOUR).request_id(id).await.unwrap();
    let absent = carts.get("k").await.unwrap().context;
    let long = carts.put("k", "long").context(&absent).ttl(9 * HOUR).await.unwrap();
    carts.put("k", "forever").context(&absent).await.unwrap();

    let full = pb::NamespacePolicy { quota: with_quota(1, 1).quota, ..with_ttls(None, Some(HOUR)) };
    let homed = with_home(with_ttls(Some(10 * MINUTE), Some(HOUR)), "us");
    tokio::join!(world.apply("homed", homed), world.apply("carts", full));
    assert_eq!((ttl_of(&keys, "old").await, ttl_of(&keys, "long").await), (None, Some(9 * HOUR)));
    assert_eq!(keys.put("long", "v").ttl(9 * HOUR).request_id(id).await.unwrap().dot, first.dot);

    keys.put("put", "v").await.unwrap();
    keys.commit().put("commit", "v").await.unwrap();
    keys.put("own", "v").ttl(HOUR).await.unwrap();
    for (key, ttl) in [("put", 10 * MINUTE), ("commit", 10 * MINUTE), ("own", HOUR)] {
        assert_eq!(ttl_of(&keys, key).await, Some(ttl), "{key}");
    }
    let error = refusal(keys.put("own", "v").ttl(2 * HOUR).await, "TTL_NOT_ALLOWED");
    assert!(error.to_string().contains("3600s, the `max_ttl`"), "{error}");
    refusal(keys.touch("own", 2 * HOUR).await, "TTL_NOT_ALLOWED");
    refusal(keys.lock("lock").regional().ttl(2 * HOUR).await, "TTL_NOT_ALLOWED");
    // A deadline that is too late must not pass for one that has expired.
    let mut bulk = keys.bulk_writer().skip_expired();
    bulk.put_until("bulk", "v", SystemTime::now() + 2 * HOUR).await.unwrap();
    assert_eq!(bulk.flush().await.unwrap_err().error.reason(), Some("TTL_NOT_ALLOWED"));

    let (context, conflicts) =
        (carts.get("k").await.unwrap().context, world.client("us").conflicts("carts"));
    conflicts.resolve("k", context, Resolution::Choose(long.dot)).await.unwrap();
    assert_eq!(ttl_of(&carts, "k").await, Some(HOUR));
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expired_elements_are_hidden_at_once_and_dumps_keep_deadlines() {
    let world = World::start_with(&[("us", 1)], no_cleanup).await;
    let client = world.client("us");
    world.create("copy", pb::Rule::Map, held_by_all()).await;
    client.admin().create_namespace("maps", pb::Rule::Map).await.unwrap();
    wait_for_namespace(&client, "maps").await;
    let maps = client.namespace("maps");
    let field = |name: &str| Operations::new().field([name]);

    refusal(maps.mutate("k", field("top").maximum("1").ttl(HOUR)).await, "TTL_NOT_ALLOWED");

    let brief = |batch: u32| {
        let entries = (0..1000).map(|it| format!("{batch}.{it}"));
        field("a").insert_all(entries).ttl(Duration::from_millis(1))
    };
    // More entries than one write may delete.
    for batch in 0..5 {
        maps.mutate("gone", brief(batch)).await.unwrap();
    }
    maps.mutate("k", brief(0).insert("forever")).await.unwrap();
    for line in [
        "mutate k a:insert=x hits:add=2 a:remove=y --ttl 1h -n maps",
        "commit --mutate k=name:assign=Ada --mutate k=on:enable --ttl 1h -n maps",
    ] {
        run(&world, line).await.succeeds();
    }
    wait_until("the entries are hidden", async || key_count(&maps).await == 1).await;
    assert!(maps.get("gone").await.unwrap().versions.is_empty());
    let got = maps.get("k").field(["a"]).elements_max(2).await.unwrap();
    assert_eq!(got.elements(), ["forever", "x"]);
    assert!(!got.partial);
    assert!(maps.commit().check_absent("gone").delete("gone").await.unwrap().committed);

    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("maps.jsonl").display().to_string();
    run(&world, &format!("dump {file} -n maps")).await.succeeds();
    let dump = std::fs::read_to_string(&file).unwrap();
    assert_eq!((dump.lines().count(), dump.matches("\"expires\"").count()), (5, 4), "{dump}");
    run(&world, &format!("load {file} -n copy")).await.succeeds();
    assert_eq!(run(&world, "dump - -n copy").await.succeeds(), dump);

    world.apply("copy", with_ttls(None, Some(MINUTE))).await;
    run(&world, &format!("load {file} -n copy")).await.refuses("`max_ttl`");
    refusal(
        client.namespace("copy").mutate("k", field("top").maximum("1")).await,
        "TTL_NOT_ALLOWED",
    );

    maps.mutate("other", field("on").enable()).await.unwrap();
    let place = dir.path().join("backup").display().to_string();
    run(&world, &format!("backup create {place}")).await.succeeds();
    tokio::join!(
        world.create("restored", pb::Rule::Map, held_by_all()),
        world.create("short", pb::Rule::Map, with_ttls(None, Some(30 * MINUTE))),
    );
    let restore =
        |name| run(&world, &format!("backup restore {place} --namespace maps --as {name}"));
    restore("restored").await.succeeds();
    assert!(run(&world, "dump - -n restored").await.succeeds().starts_with(&dump));
    let error = restore("short").await.error();
    assert!(error.contains("`max_ttl`") && error.contains("restored 1 key of"), "{error}");
    assert_eq!(key_count(&client.namespace("short")).await, 2);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quota_holds_from_the_first_write_after_a_start() {
    const KEYS: u64 = 20_000;
    let mut world = World::start_with(&[("us", 1)], |_| {}).await;
    world.create("full", pb::Rule::Lww, with_quota(0, KEYS)).await;
    let keys = world.client("us").namespace("full");
    for batch in 0..KEYS / 100 {
        let puts = (0..100).map(|number| format!("{{{batch}}}{number}"));
        puts.fold(keys.commit(), |commit, key| commit.put(key, "v")).await.unwrap();
    }
    world.cluster.node("us").stop().await;
    world.cluster.node("us").start().await;
    let keys = world.cluster.client("us").await.namespace("full");
    refusal(keys.put("more", "v").await, "QUOTA_EXCEEDED");
    keys.put("{0}0", "w").await.unwrap();
    world.stop().await;
}
