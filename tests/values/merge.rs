//! Merge functions.

mod commands;

use std::time::Duration;

use bytes::Bytes;
use tombolo_client::{ConflictFilter, Merged};
use tombolo_proto::v1::{self as pb, MergeErrorReason};
use tombolo_testing::{
    US_AND_EU, metric, values, wait_until,
    world::{World, held_by, held_by_all, reason, wait_until_no_differences, with_home},
};

const HOLD: Option<Duration> = Some(Duration::from_secs(1));

/// Joins the values, in their order. For some keys it misbehaves, depending on their first letter.
const FUNCTION: &str = r#"(module
  (memory (export "memory") 40)
  (func (export "alloc") (param i32) (result i32) i32.const 65536)
  (func (export "merge") (param $key i32) (param i32) (param $value i32) (param $count i32) (result i64)
    (local $letter i32) (local $end i32)
    (local.set $letter (i32.load8_u (local.get $key)))
    ;; loop
    (if (i32.eq (local.get $letter) (i32.const 108))
      (then (loop (memory.fill (i32.const 0) (i32.const 0) (i32.const 4096)) br 0)))
    ;; trap
    (if (i32.eq (local.get $letter) (i32.const 116)) (then unreachable))
    ;; huge
    (if (i32.eq (local.get $letter) (i32.const 104)) (then (return (i64.const 2000000))))
    ;; big
    (if (i32.eq (local.get $letter) (i32.const 98)) (then (return (i64.const 200000))))
    ;; no
    (if (i32.eq (local.get $letter) (i32.const 110)) (then (return (i64.const -1))))
    ;; delete
    (if (i32.eq (local.get $letter) (i32.const 100)) (then (return (i64.const -2))))
    (loop $next
      (memory.copy (local.get $end) (i32.load (local.get $value)) (i32.load offset=4 (local.get $value)))
      (local.set $end (i32.add (local.get $end) (i32.load offset=4 (local.get $value))))
      (local.set $value (i32.add (local.get $value) (i32.const 24)))
      (br_if $next (local.tee $count (i32.sub (local.get $count) (i32.const 1)))))
    (i64.extend_i32_u (local.get $end))))"#;
const LONGEST: &str = include_str!("../../examples/merge/longest.wat");

fn attachment(content: impl Into<Bytes>) -> Option<pb::Attachment> {
    Some(pb::Attachment { content: content.into(), hash: String::new() })
}

fn merging(policy: pb::NamespacePolicy, module: impl Into<Bytes>) -> pb::NamespacePolicy {
    pb::NamespacePolicy { merge: attachment(module), ..policy }
}

fn update(
    name: &str,
    policy: pb::NamespacePolicy,
    hold: Option<Duration>,
) -> pb::UpdateNamespaceRequest {
    let hold = hold.map(|it| it.try_into().unwrap());
    let namespace =
        pb::Namespace { name: name.into(), policy: Some(policy), hold, ..Default::default() };
    let paths = vec!["policy".to_owned(), "hold".to_owned()];
    let update_mask = Some(prost_types::FieldMask { paths });
    pb::UpdateNamespaceRequest { namespace: Some(namespace), update_mask, ..Default::default() }
}

/// Sets the policy and the hold in one version.
async fn apply(world: &World, name: &str, policy: pb::NamespacePolicy, hold: Option<Duration>) {
    world.namespaces("us").await.update_namespace(update(name, policy, hold)).await.unwrap();
    world.wait_finished(name).await;
}

/// Writes values of which none has seen another.
async fn put_siblings(world: &World, region: &str, name: &str, key: &str, values: &[&str]) {
    let keys = world.client(region).namespace(name);
    keys.put(key, "0").await.unwrap();
    let context = keys.get(key).await.unwrap().context;
    for &value in values {
        keys.put(key, value).context(&context).await.unwrap();
    }
}

/// The values of a key, sorted.
async fn stored(world: &World, region: &str, name: &str, key: &str) -> Vec<Bytes> {
    // A scan calls no function.
    let entries = world.client(region).namespace(name).scan().prefix(key).collect().await.unwrap();
    let versions = entries.into_iter().filter(|it| it.key == key).flat_map(|it| it.versions);
    let mut values: Vec<_> = versions.map(|it| it.value).collect();
    values.sort();
    values
}

async fn wait_for(world: &World, region: &str, name: &str, key: &str, expected: &[&str]) {
    let description = format!("{key} is {expected:?} in {region}");
    wait_until(&description, async || stored(world, region, name, key).await == expected).await;
}

fn is_busy(merged: Option<&Merged>) -> bool {
    matches!(merged, Some(Merged::Failed(it)) if it.reason() == MergeErrorReason::Unavailable)
}

/// The merged value of a key with several versions, once the node has the time for it.
async fn merged(world: &World, region: &str, name: &str, key: &str) -> Merged {
    let (keys, mut merged) = (world.client(region).namespace(name), None);
    wait_until(&format!("{region} merges {key}"), async || {
        merged = keys.get(key).merged().await.unwrap().merged;
        merged.is_some() && !is_busy(merged.as_ref())
    })
    .await;
    merged.unwrap()
}

fn failure(merged: Merged) -> pb::MergeError {
    let Merged::Failed(error) = merged else { panic!("{merged:?}") };
    error
}

async fn wait_until_equal(world: &World, name: &str, (region, peer): (&str, &str)) {
    wait_until_no_differences(&world.client(region), peer, name).await;
}

async fn ledger(world: &World, region: &str, name: &str) -> Vec<(String, pb::ConflictCause)> {
    let conflicts = world.client(region).conflicts(name);
    let rows = conflicts.list(&ConflictFilter::default(), 100).await.unwrap().rows;
    let mut rows: Vec<_> = rows.iter().map(|it| (it.id.clone(), it.cause())).collect();
    rows.sort();
    rows
}

/// The function depends on the order of its inputs, and the settling region changes during a
/// partition, so that two regions settle one conflict.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn regions_converge_although_two_settle_with_a_function_that_is_not_commutative() {
    let (world, name) = (World::start().await, "orders");
    let policy = merging(with_home(held_by_all(), "us"), FUNCTION);
    world.create(name, pb::Rule::Siblings, policy.clone()).await;
    apply(&world, name, policy, Some(Duration::from_secs(2))).await;

    // Both homes settle this conflict, unless the first has done so before the cut.
    put_siblings(&world, "us", name, "k", &["c", "d"]).await;
    wait_until("eu has the writes", async || {
        let found = stored(&world, "eu", name, "k").await;
        found == ["c", "d"] || found == ["cd"]
    })
    .await;
    world.cut_off("us");
    world.fail_over("eu", name).await;
    let eu = world.client("eu").namespace(name);
    let is_home = async || eu.put("probe", "x").deadline(Duration::from_secs(2)).await.is_ok();
    wait_until("eu is the home", is_home).await;
    wait_for(&world, "us", name, "k", &["cd"]).await;
    wait_for(&world, "eu", name, "k", &["cd"]).await;
    // Each side has a conflict of its own, too.
    put_siblings(&world, "us", name, "own", &["1", "2"]).await;
    put_siblings(&world, "eu", name, "own", &["3", "4"]).await;
    wait_for(&world, "us", name, "own", &["12"]).await;
    wait_for(&world, "eu", name, "own", &["34"]).await;

    world.heal();
    for region in ["us", "eu", "ap"] {
        // The result of the new home is last, whatever the clocks say.
        wait_for(&world, region, name, "own", &["1234"]).await;
    }
    wait_until("no conflict is open", async || {
        world.client("eu").conflicts(name).list_open("", 10).await.unwrap().rows.is_empty()
    })
    .await;
    for region in ["us", "ap"] {
        wait_until_equal(&world, name, (region, "eu")).await;
        assert_eq!(
            values(&world.client(region), name).await,
            values(&world.client("eu"), name).await
        );
        assert_eq!(ledger(&world, region, name).await, ledger(&world, "eu", name).await);
    }
    let entries = ledger(&world, "ap", name).await;
    assert!(entries.len() >= 8, "{entries:?}");
    assert!(entries.iter().all(|(_, cause)| *cause == pb::ConflictCause::Merged));
    world.stop().await;
}

/// A function loops, traps or returns too much.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failing_function_leaves_conflicts_open_and_holds_up_nothing() {
    let world =
        World::start_with(&US_AND_EU, |config| config.limits.max_value_bytes = 100_000).await;
    let (name, policy) = ("carts", merging(held_by_all(), FUNCTION));
    world.create(name, pb::Rule::Siblings, held_by_all()).await;
    let failing = [
        ("loop", MergeErrorReason::OutOfFuel),
        ("trap", MergeErrorReason::Trap),
        ("huge", MergeErrorReason::InvalidResult),
        ("big", MergeErrorReason::InvalidResult),
        ("no", MergeErrorReason::Declined),
    ];
    for key in failing.map(|it| it.0).into_iter().chain(["delete", "k"]) {
        put_siblings(&world, "us", name, key, &["a", "b"]).await;
    }
    let us = world.client("us").namespace(name);
    assert!(us.get("k").merged().await.unwrap().is_unresolved());

    // The dry run tries the function, and an unusable module is refused.
    let mut namespaces = world.namespaces("us").await;
    let dry_run =
        pb::UpdateNamespaceRequest { validate_only: true, ..update(name, policy.clone(), None) };
    wait_until("the dry run is complete", async || {
        let plan =
            namespaces.update_namespace(dry_run.clone()).await.unwrap().into_inner().plan.unwrap();
        let trial = plan.trials.iter().find(|it| it.setting == "merge").unwrap();
        assert!(!trial.complete || (trial.tried, trial.failed) == (7, 5), "{trial:?}");
        trial.complete
    })
    .await;
    let refused = world.update(name, merging(held_by_all(), "(module)")).await.unwrap_err();
    assert_eq!(reason(&refused), "POLICY_INVALID");
    assert!(refused.message().contains("must export its memory"), "{refused:?}");

    // Without a hold, reads merge and nothing is written.
    apply(&world, name, policy.clone(), None).await;
    assert_eq!(merged(&world, "eu", name, "k").await, Merged::Value("ab".into()));
    assert_eq!(merged(&world, "eu", name, "delete").await, Merged::Deleted);
    assert_eq!(us.get("k").keys_only().merged().await.unwrap().merged, None);
    wait_until("a batch is merged", async || {
        let batch = us.batch_get(["k", "absent", "trap"]).merged().await.unwrap();
        if batch.iter().any(|it| is_busy(it.merged.as_ref())) {
            return false;
        }
        assert_eq!((batch[0].value(), batch[0].read.versions.len()), (Some(&"ab".into()), 2));
        assert!(batch[1].merged.is_none() && !batch[1].is_unresolved() && batch[2].is_unresolved());
        true
    })
    .await;

    // The failing conflicts are older than those that can be settled.
    apply(&world, name, policy.clone(), HOLD).await;
    wait_for(&world, "eu", name, "k", &["ab"]).await;
    wait_for(&world, "eu", name, "delete", &[]).await;
    let node = &world.cluster.nodes[0];
    wait_until("five fail", async || metric(node, "tombolo_merge_failing_conflicts").await == 5.0)
        .await;
    let declined = r#"tombolo_merge_calls_total{outcome="declined"}"#;
    let (calls, since) = (metric(node, declined).await, std::time::Instant::now());
    put_siblings(&world, "eu", name, "other", &["c", "d"]).await;
    wait_for(&world, "eu", name, "other", &["cd"]).await;
    // Several passes have run. A failure is tried again at most twice a minute.
    let retries = metric(node, declined).await - calls;
    assert!(retries <= (since.elapsed().as_secs_f64() / 30.0).ceil(), "{retries}");
    assert_eq!(metric(&world.cluster.nodes[1], "tombolo_merge_settled_total").await, 0.0);

    for (key, expected) in failing {
        assert_eq!(failure(merged(&world, "eu", name, key).await).reason(), expected, "{key}");
        assert_eq!(stored(&world, "eu", name, key).await, ["a", "b"]);
        wait_until("the list has the reason", async || {
            let open = world.client("eu").conflicts(name).list_open(key, 10).await.unwrap().rows;
            open[0].merge_error.as_ref().unwrap().reason() == expected
        })
        .await;
    }

    // A client can still resolve a conflict, and a corrected function settles the others.
    us.put("loop", "chosen").await.unwrap();
    wait_for(&world, "eu", name, "loop", &["chosen"]).await;
    apply(&world, name, merging(held_by_all(), LONGEST), HOLD).await;
    for key in ["trap", "huge", "big", "no"] {
        wait_for(&world, "eu", name, key, &["b"]).await;
    }
    wait_until("none fails", async || metric(node, "tombolo_merge_failing_conflicts").await == 0.0)
        .await;
    wait_until_equal(&world, name, ("us", "eu")).await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_holder_settles_within_the_schema_and_keeps_the_deadlines() {
    let (world, name) = (World::start_with(&US_AND_EU, |_| {}).await, "numbers");
    let schema = attachment(r#"{"type": "integer", "maximum": 50}"#);
    let plain = pb::NamespacePolicy { schema, ..held_by(&["eu"]) };
    world.create(name, pb::Rule::Siblings, plain.clone()).await;
    put_siblings(&world, "eu", name, "refused", &["7", "8"]).await;
    let keys = world.client("eu").namespace(name);
    let context = keys.put("k", "0").await.unwrap().context;
    for (value, hours) in [("1", 2), ("2", 1)] {
        keys.put("k", value)
            .context(&context)
            .ttl(Duration::from_secs(hours * 3600))
            .await
            .unwrap();
    }
    let deadline = keys.get("k").await.unwrap().versions[0].expire_time;

    // The conflicts may be overdue when the hold arrives, and the latest value must not win.
    apply(&world, name, merging(plain, FUNCTION), HOLD).await;
    wait_for(&world, "eu", name, "k", &["12"]).await;
    assert_eq!(keys.get("k").await.unwrap().versions[0].expire_time, deadline);
    let node = &world.cluster.nodes[1];
    wait_until("one fails", async || metric(node, "tombolo_merge_failing_conflicts").await == 1.0)
        .await;
    let error = failure(merged(&world, "eu", name, "refused").await);
    assert_eq!(error.reason(), MergeErrorReason::SchemaViolation, "{error:?}");
    assert_eq!(stored(&world, "eu", name, "refused").await, ["7", "8"]);
    assert_eq!(metric(&world.cluster.nodes[0], "tombolo_merge_calls_total").await, 0.0);
    world.stop().await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn readers_of_a_slow_function_leave_room_for_other_requests() {
        let world = World::start_with(&[("us", 1)], |config| config.limits.max_in_flight = 8).await;
        let name = "slow";
        world.create(name, pb::Rule::Siblings, merging(held_by_all(), FUNCTION)).await;
        put_siblings(&world, "us", name, "loop", &["a", "b"]).await;
        let keys = world.client("us").namespace(name);
        // Only one may wait for the function.
        wait_until("a reader is turned away", async || {
            let reads = (0..2).map(|_| async { keys.get("loop").merged().await.unwrap() });
            let reads = futures::future::join_all(reads).await;
            assert!(reads.iter().all(|it| it.is_unresolved() && it.read.versions.len() == 2));
            reads.iter().any(|it| is_busy(it.merged.as_ref()))
        })
        .await;
        assert_eq!(
            failure(merged(&world, "us", name, "loop").await).reason(),
            MergeErrorReason::OutOfFuel
        );
        world.stop().await;
    }
}
