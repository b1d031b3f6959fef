//! Schemas, and how the settings of values are stored and changed.

mod commands;
mod drafts;
mod files;

use std::time::Duration;

use bytes::Bytes;
use tombolo_client::{ConflictFilter, Error, Resolution};
use tombolo_proto::v1::{
    self as pb, conflict_service_client::ConflictServiceClient, kv_service_client::KvServiceClient,
};
use tombolo_testing::{
    US_AND_EU, put_request, values, wait_until,
    world::{World, held_by, held_by_all, reason, with_home},
};

const LOOSE: &str = r#"{"properties": {"quantity": {"type": "integer"}}}"#;
const STRICT: &str = r#"{"properties": {"quantity": {"type": "integer", "minimum": 1}}}"#;
const VALID: &str = r#"{"quantity": 1}"#;
/// Satisfies only [`LOOSE`].
const OLD: &str = r#"{"quantity": 0}"#;

fn with_schema(policy: pb::NamespacePolicy, text: &str) -> pb::NamespacePolicy {
    let content = Bytes::copy_from_slice(text.as_bytes());
    pb::NamespacePolicy { schema: Some(pb::Attachment { content, hash: String::new() }), ..policy }
}

/// The pointer, the constraint and the version.
#[track_caller]
fn violation<T: std::fmt::Debug>(result: Result<T, Error>) -> [String; 3] {
    let error = result.unwrap_err();
    assert_eq!(error.reason(), Some("SCHEMA_VIOLATION"), "{error}");
    ["pointer", "constraint", "policy_version"]
        .map(|it| error.detail().unwrap().metadata[it].clone())
}

fn update(name: &str, policy: pb::NamespacePolicy, paths: &[&str]) -> pb::UpdateNamespaceRequest {
    let namespace = pb::Namespace { name: name.into(), policy: Some(policy), ..Default::default() };
    let mut request =
        pb::UpdateNamespaceRequest { namespace: Some(namespace), ..Default::default() };
    request.update_mask.get_or_insert_default().paths = paths.iter().map(|&it| it.into()).collect();
    request
}

/// A schema is tightened while ap is cut off and writes an old value. That value replicates,
/// and the same put is refused afterwards.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_value_of_an_earlier_schema_replicates_but_is_not_written_again() {
    let world = World::start().await;
    world.create("orders", pb::Rule::Lww, with_schema(held_by_all(), LOOSE)).await;
    let [us, eu, ap] = ["us", "eu", "ap"].map(|it| world.client(it).namespace("orders"));
    world.cut_off("ap");
    world.update("orders", with_schema(held_by_all(), STRICT)).await.unwrap();
    assert_eq!(violation(us.put("a", OLD).await), ["/quantity", "minimum", "2"]);
    let request = world.client("ap").next_request_id();
    let first = ap.put("a", OLD).request_id(request).await.unwrap();
    assert_eq!(violation(ap.put("a", "{").await), ["", "json", "1"]);

    world.heal();
    world.wait_finished("orders").await;
    for region in [&us, &eu, &ap] {
        let has_it = async || region.get("a").await.unwrap().value().is_some_and(|it| it == OLD);
        wait_until("the old value has arrived", has_it).await;
        assert_eq!(violation(region.put("a", OLD).await), ["/quantity", "minimum", "2"]);
    }
    assert_eq!(ap.put("a", OLD).request_id(request).await.unwrap().dot, first.dot);
    assert_eq!(violation(eu.touch("a", Duration::from_secs(60)).await)[1], "minimum");
    eu.delete("a").await.unwrap();
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_conflict_is_not_settled_with_a_value_of_an_earlier_schema() {
    let world = World::start_with(&US_AND_EU, |_| {}).await;
    let (us, eu) = (world.client("us"), world.client("eu"));
    let rules = [("lww", pb::Rule::Lww), ("json", pb::Rule::Json), ("open", pb::Rule::Siblings)];
    for (name, rule) in rules {
        world.create(name, rule, with_schema(held_by_all(), LOOSE)).await;
    }
    world.cut_off("eu");
    let mut old_dots = Vec::new();
    for (name, _) in rules {
        let old = eu.namespace(name).put("a", OLD).await.unwrap();
        let is_later = async || old.time < us.namespace(name).put("b", VALID).await.unwrap().time;
        wait_until("the clock of us has passed the write", is_later).await;
        us.namespace(name).put("a", VALID).await.unwrap();
        old_dots.push(old.dot);
    }
    world.heal();
    for (name, _) in rules {
        // From now on, eu forwards its writes.
        world.apply(name, with_schema(with_home(held_by_all(), "us"), STRICT)).await;
    }

    let (open, conflicts) = (eu.namespace("open").get("a").await.unwrap(), eu.conflicts("open"));
    assert_eq!(open.versions.len(), 2);
    let chosen = conflicts.resolve("a", open.context, Resolution::Choose(old_dots[2])).await;
    assert_eq!(violation(chosen), ["/quantity", "minimum", "2"]);

    for name in ["lww", "json"] {
        let (conflicts, all) = (eu.conflicts(name), ConflictFilter::default());
        let rows = async || conflicts.list(&all, 10).await.unwrap().rows;
        wait_until("the old value is in the ledger", async || !rows().await.is_empty()).await;
        let id = rows().await.remove(0).id;
        let context = conflicts.get(&id).await.unwrap().context;
        let refused = conflicts.restore(&id, context.clone()).await;
        assert_eq!(violation(refused), ["/quantity", "minimum", "2"], "{name}");

        world.apply(name, with_schema(with_home(held_by_all(), "us"), LOOSE)).await;
        conflicts.restore(&id, context).await.unwrap();
        let restored = us.namespace(name).get("a").await.unwrap();
        assert!(restored.value().unwrap().ends_with(b"0}"), "{restored:?}");
    }
    let patched = eu.namespace("json").patch("a", r#"{"quantity": "many"}"#).await;
    assert_eq!(violation(patched), ["/quantity", "type", "3"]);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_kind_of_write_is_checked_also_through_followers_and_other_regions() {
    let world = World::start_with(&[("us", 3), ("eu", 1)], |_| {}).await;
    world
        .create("orders", pb::Rule::Siblings, with_schema(with_home(held_by_all(), "us"), STRICT))
        .await;
    for node in &world.cluster.nodes {
        let mut service = KvServiceClient::new(tombolo_testing::channel(node).await);
        let put = |value| pb::PutRequest { namespace: "orders".into(), ..put_request("a", value) };
        let refused = service.put(put(OLD)).await.unwrap_err();
        assert_eq!(reason(&refused), "SCHEMA_VIOLATION", "{refused}");
        service.put(put(VALID)).await.unwrap();
    }

    let mut service = KvServiceClient::new(world.channel("us").await);
    let get = pb::GetRequest { namespace: "orders".into(), key: "a".into(), ..Default::default() };
    let context = service.get(get).await.unwrap().into_inner().context;
    let resolution = |value| pb::ResolveConflictRequest {
        namespace: "orders".into(),
        key: "a".into(),
        context: context.clone(),
        choice: put_request("a", value).value.map(pb::resolve_conflict_request::Choice::Value),
        ..Default::default()
    };
    let mut service = ConflictServiceClient::new(world.channel("eu").await);
    let refused = service.resolve_conflict(resolution(OLD)).await.unwrap_err();
    assert_eq!(reason(&refused), "SCHEMA_VIOLATION", "{refused}");
    service.resolve_conflict(resolution(VALID)).await.unwrap();

    let orders = world.client("eu").namespace("orders");
    let refused = orders.commit().put("{t}1", VALID).put("{t}2", OLD).await.unwrap_err();
    assert!(refused.to_string().contains("{t}2"), "{refused}");
    assert!(orders.get("{t}1").await.unwrap().value().is_none());

    let mut writer = orders.bulk_writer();
    for (key, value) in [("{t}1", VALID), ("{t}2", OLD), ("{t}3", VALID)] {
        writer.put(key, value).await.unwrap();
    }
    let failed = writer.flush().await.unwrap_err();
    assert_eq!((&failed.key[..], failed.error.reason()), (&b"{t}2"[..], Some("SCHEMA_VIOLATION")));
    writer.flush().await.unwrap();
    assert_eq!(values(&world.client("us"), "orders").await.len(), 3);

    // These leave the caller's thread.
    let large =
        |quantity| format!(r#"{{"note": "{}", "quantity": {quantity}}}"#, "a".repeat(200_000));
    orders.put("large", large(1)).await.unwrap();
    assert_eq!(violation(orders.put("large", large(0)).await)[0], "/quantity");
    assert_eq!(violation(orders.put("deep", "[".repeat(100_000)).await)[1], "json");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dry_run_counts_in_a_holder_and_changes_nothing() {
    let world = World::start_with(&US_AND_EU, |_| {}).await;
    let admin = world.client("us").admin();
    let dry_run = async |name: &str| {
        let quota = Some(pb::Quota { keys: 2, bytes: 0 });
        let policy = with_schema(pb::NamespacePolicy { quota, ..held_by(&["eu"]) }, STRICT);
        let request =
            pb::UpdateNamespaceRequest { validate_only: true, ..update(name, policy, &[]) };
        admin.update_namespace(request).await.unwrap()
    };
    for (name, rule) in [("orders", pb::Rule::Lww), ("documents", pb::Rule::Json)] {
        world.create(name, rule, held_by(&["eu"])).await;
        let (keys, secret) = (world.client("eu").namespace(name), tombolo_testing::world::marker());
        let marked = format!(r#"{{"note": "{secret}", "quantity": "many"}}"#);
        for (key, value) in [("a", VALID), ("b", OLD), ("c", &marked), ("d", OLD), ("e", "{}")] {
            keys.put(key, value.to_owned()).await.unwrap();
        }
        keys.delete("d").await.unwrap();

        let reply = dry_run(name).await;
        let plan = reply.plan.clone().unwrap();
        assert_eq!(plan.steps, ["set the schema, set the quota of keys"]);
        assert_eq!(plan.trials[0].summary, "2 of 4 stored values in eu break the schema");
        assert!(!format!("{reply:?}").contains(&secret));
        let warns = async || {
            let warnings = dry_run(name).await.plan.unwrap().warnings;
            warnings.iter().any(|it| it.starts_with("eu already has 4 keys"))
        };
        wait_until("the keys are counted", warns).await;
        keys.put("f", OLD).await.unwrap();
        let hash = reply.namespace.unwrap().policy.unwrap().schema.unwrap().hash;
        let missing = admin.get_attachment(name, hash).await.unwrap_err();
        assert_eq!(missing.reason(), Some("ATTACHMENT_NOT_FOUND"));
    }
    let wider = update("orders", with_schema(held_by(&["us", "eu"]), STRICT), &[]);
    let reply = admin.update_namespace(pb::UpdateNamespaceRequest { validate_only: true, ..wider });
    assert_eq!(reply.await.unwrap().plan.unwrap().steps, ["add us, set the schema"]);
    world.cut_off("eu");
    let trial = dry_run("orders").await.plan.unwrap().trials.remove(0);
    assert!(!trial.complete && trial.summary.contains("was not tried"), "{trial:?}");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn impossible_settings_are_refused_and_masks_change_one_setting() {
    let world = World::start_with(&[("us", 1)], |_| {}).await;
    let admin = world.client("us").admin();
    let seconds = |seconds| Duration::from_secs(seconds).try_into().ok();
    let ttls = |default_ttl, max_ttl| pb::NamespacePolicy { default_ttl, max_ttl, ..held_by_all() };
    let named = |content: &'static str, hash: &str| {
        let schema = Some(pb::Attachment { content: content.into(), hash: hash.into() });
        pb::NamespacePolicy { schema, ..held_by_all() }
    };
    world.create("orders", pb::Rule::Lww, with_schema(ttls(seconds(60), None), STRICT)).await;
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let remote = format!(r#"{{"$ref": "http://{}/a.json"}}"#, listener.local_addr().unwrap());
    let merge = named(include_str!("../../examples/merge/longest.wat"), "").schema;
    for (rule, policy, cause) in [
        (pb::Rule::Set, named(LOOSE, ""), "`schema` requires rule"),
        (pb::Rule::Lww, pb::NamespacePolicy { merge, ..held_by_all() }, "`merge` requires rule"),
        (pb::Rule::Max, ttls(seconds(1), None), "`default_ttl` requires rule"),
        (pb::Rule::Min, ttls(None, seconds(1)), "`max_ttl` requires rule"),
        (pb::Rule::Bounded, ttls(None, seconds(1)), "`max_ttl` requires rule"),
        (pb::Rule::Lww, ttls(seconds(2), seconds(1)), "longer than `max_ttl`"),
        (pb::Rule::Lww, ttls(seconds(0), None), "is zero"),
        (pb::Rule::Lww, ttls(None, seconds(1 << 32)), "ten years"),
        (pb::Rule::Lww, named("", ""), "is empty"),
        (pb::Rule::Lww, named("", "abc"), "64 hexadecimal digits"),
        (pb::Rule::Lww, named("", &"0".repeat(64)), "has no file"),
        (pb::Rule::Lww, named("{}", &"0".repeat(64)), "is not the hash"),
        (pb::Rule::Lww, named(r##"{"$ref": "#"}"##, ""), "cycle"),
        (pb::Rule::Lww, with_schema(held_by_all(), &remote), "only refer to itself"),
        (pb::Rule::Lww, with_schema(held_by_all(), &format!("{:?}", " ".repeat(2 << 20))), "2 MiB"),
    ] {
        let (name, rule, policy) = ("other".to_owned(), rule.into(), Some(policy));
        let namespace = pb::Namespace { name, rule, policy, ..Default::default() };
        let error = admin.create(namespace, 0).await.unwrap_err();
        assert_eq!(error.reason(), Some("POLICY_INVALID"), "{error}");
        assert!(error.to_string().contains(cause), "{cause}: {error}");
    }
    assert_eq!(listener.accept().unwrap_err().kind(), std::io::ErrorKind::WouldBlock);

    let mut expected = admin.get_namespace("orders").await.unwrap().policy.unwrap();
    let schema = expected.schema.clone().unwrap();
    assert!(schema.content.is_empty());
    let quota = Some(pb::Quota { bytes: 5, keys: 7 });
    let other = pb::NamespacePolicy { quota, ..named("not read", "") };
    let changed = async |policy, path| {
        let reply = admin.update_namespace(update("orders", policy, &[path])).await.unwrap();
        reply.namespace.unwrap().policy.unwrap()
    };
    expected.quota = Some(pb::Quota { bytes: 0, keys: 7 });
    assert_eq!(changed(other, "policy.quota.keys").await, expected);
    expected.schema = None;
    assert_eq!(changed(held_by_all(), "policy.schema").await, expected);
    assert_eq!(admin.get_attachment("orders", &schema.hash).await.unwrap(), STRICT);
    let elsewhere = admin.get_attachment("default", &schema.hash).await.unwrap_err();
    assert_eq!(elsewhere.reason(), Some("ATTACHMENT_NOT_FOUND"));
    world.stop().await;
}
