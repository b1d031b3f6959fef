//! `backup restore --as`: deadlines, and values that no single write can create.

use std::time::Duration;

use tempfile::TempDir;
use tombolo::config::Config;
use tombolo_client::{Client, ClientConfig, Commit, Operations, Value, proto::Rule};
use tombolo_testing::{
    Cluster, TIMEOUT, US_AND_EU, metric, values, wait_for_namespace, wait_until, with_links_paused,
};

use crate::nodes::cleanup::{run, succeeds};

const INEXACT: &str = "were not restored exactly";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn values_keep_their_deadlines_and_are_written_in_batches() {
    const KEYS: u32 = 1000;
    let data = TempDir::new().unwrap();
    let place = data.path().display().to_string();
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    let (us, node) = (cluster.client("us").await, &cluster.nodes[0]);
    let keys = us.namespace("default");
    let hours = |count: u32| Duration::from_secs(3600) * count;
    for first in (0..KEYS).step_by(100) {
        let put = |it: Commit, number| it.put_for(format!("k{number}"), "v", hours(3 + number));
        (first..first + 100).fold(keys.commit(), put).await.unwrap();
    }
    keys.put("forever", "v").await.unwrap();
    keys.put("soon", "v").ttl(hours(1)).await.unwrap();
    succeeds(&cluster, &["backup", "create", &place]).await;
    let deadlines = async |name: &str| {
        let entries = us.namespace(name).scan().collect().await.unwrap().into_iter();
        entries.map(|it| (it.key, it.versions[0].expire_time)).collect::<Vec<_>>()
    };
    let restore = async |name: &str| {
        us.admin().create_namespace(name, Rule::Lww).await.unwrap();
        succeeds(&cluster, &["backup", "restore", &place, "-n", "default", "--as", name]).await
    };

    let requests = metric(node, "tombolo_rpc_requests_total").await;
    restore("copy").await;
    let requests = metric(node, "tombolo_rpc_requests_total").await - requests;
    assert!(deadlines("copy").await == deadlines("default").await, "the deadlines differ");
    assert!(requests < f64::from(KEYS / 4), "{requests} requests");

    // For the server, one value expires after the command has read it.
    node.running().clock().set_offset_ms(2 * 3_600_000);
    let printed = restore("later").await;
    assert!(printed.contains("restored 1001 keys"), "{printed}");
    assert!(deadlines("later").await == deadlines("default").await, "the deadlines differ");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fields_with_two_types_and_saturated_counters_are_restored() {
    let data = TempDir::new().unwrap();
    let place = data.path().display().to_string();
    let (cluster, us, eu) = Cluster::start_pair(1).await;
    for (name, rule) in [("maps", Rule::Map), ("sums", Rule::Counter)] {
        us.admin().create_namespace(name, rule).await.unwrap();
        us.admin().create_namespace(format!("{name}-old"), rule).await.unwrap();
        wait_for_namespace(&eu, name).await;
    }
    let at = |path: &[&str]| Operations::new().field(path.iter().copied());
    with_links_paused(&us, &eu, async || {
        let writes = [
            (&us, at(&["a"]).assign("older")),
            (&eu, at(&["a"]).insert("newer")),
            (&us, at(&["b"]).insert("older")),
            (&eu, at(&["b"]).assign("newer")),
            (&us, at(&["c"]).add(1)),
            (&eu, at(&["c", "inner"]).assign("newer")),
            (&us, at(&["d", "inner"]).assign("older")),
            (&eu, at(&["d"]).add(2)),
            (&us, at(&["e"]).add(i64::MIN)),
            (&eu, at(&["e"]).add(-1)),
            (&us, at(&["f"]).enable()),
        ];
        for (client, operations) in writes {
            client.namespace("maps").mutate("odd", operations).await.unwrap();
            // Timestamps of different regions are ordered by milliseconds.
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        for client in [&us, &eu] {
            client.namespace("sums").add("odd", i64::MAX).await.unwrap();
            client.namespace("sums").add("plain", 2).await.unwrap();
        }
    })
    .await;
    eu.namespace("maps").mutate("plain", at(&["a"]).add(1)).ack_regions(1).await.unwrap();
    wait_until("us has all additions", async || {
        us.namespace("sums").get("plain").await.unwrap().counter() == 4
    })
    .await;
    succeeds(&cluster, &["backup", "create", &place]).await;
    let restore = async |name: &str| {
        let new = format!("{name}-old");
        run(&cluster, &["backup", "restore", &place, "-n", name, "--as", &new])
            .await
            .fails(1, INEXACT)
    };

    let printed = restore("sums").await;
    assert!(printed.contains("key \"odd\": the counter's sum"), "{printed}");
    let sums = us.namespace("sums-old");
    assert_eq!(sums.get("odd").await.unwrap().counter(), i64::MAX);
    assert_eq!(sums.get("plain").await.unwrap().counter(), 4);

    let printed = restore("maps").await;
    assert_eq!(printed.matches("has several types").count(), 4, "{printed}");
    let newer = || Value::Data("newer".into());
    let fields = [
        ("a", Value::Set(vec!["newer".into()])),
        ("b", newer()),
        ("c", Value::Map(vec![("inner".to_owned(), newer())])),
        ("d", Value::Counter(2)),
        ("e", Value::Counter(i64::MIN)),
        ("f", Value::Flag(true)),
    ];
    let expected = Value::Map(fields.map(|(name, value)| (name.to_owned(), value)).into());
    assert_eq!(us.namespace("maps-old").get("odd").await.unwrap().typed(), Some(&expected));
    assert_eq!(values(&us, "maps-old").await.len(), 2);

    let other_rule = ["backup", "restore", &place, "-n", "sums", "--as", "default"];
    run(&cluster, &other_rule).await.refuses("--rule counter");
    cluster.stop().await;
}

const LARGE_BYTES: usize = 9 << 20;

fn allow_large_values(config: &mut Config) {
    (config.limits.max_value_bytes, config.limits.max_message_bytes) = (LARGE_BYTES, 10 << 20);
    config.raft_log.segment_bytes = 64 << 20;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_record_larger_than_a_log_entry_is_restored() {
    let data = TempDir::new().unwrap();
    let place = data.path().display().to_string();
    let cluster = Cluster::start_configured(&US_AND_EU, 1, allow_large_values).await;
    let connect = async |region| {
        let config = ClientConfig {
            endpoints: cluster.addresses(region),
            attempt_timeout: TIMEOUT,
            max_message_bytes: 10 << 20,
            ..ClientConfig::default()
        };
        Client::connect(config).await.unwrap()
    };
    let (us, eu) = (connect("us").await, connect("eu").await);
    let sizes = async |client: &Client, namespace: &str| {
        let versions = client.namespace(namespace).get("large").await.unwrap().versions;
        versions.iter().map(|version| version.value.len()).collect::<Vec<_>>()
    };
    us.admin().create_namespace("files", Rule::Siblings).await.unwrap();
    wait_for_namespace(&eu, "files").await;
    with_links_paused(&us, &eu, async || {
        for (client, key) in [(&us, "a"), (&eu, "z")] {
            client.namespace("files").put(key, "v").await.unwrap();
            client.namespace("files").put("large", vec![7; LARGE_BYTES]).await.unwrap();
        }
    })
    .await;
    wait_until("us has both values", async || sizes(&us, "files").await.len() == 2).await;
    succeeds(&cluster, &["backup", "create", &place]).await;
    let restore_as = ["backup", "restore", &place, "-n", "files", "--as", "copy", "--accept=loss"];
    us.admin().create_namespace("copy", Rule::Lww).await.unwrap();
    assert!(succeeds(&cluster, &restore_as).await.contains("keeps only the newest"));
    assert_eq!(sizes(&us, "copy").await, [LARGE_BYTES]);
    cluster.stop().await;

    // A region that does not accept such a value gets the other keys.
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    let us = cluster.client("us").await;
    us.admin().create_namespace("copy", Rule::Lww).await.unwrap();
    let printed = run(&cluster, &restore_as).await.fails(1, "");
    assert!(printed.contains("key \"large\"") && printed.contains("restored 2 keys"), "{printed}");
    assert_eq!(values(&us, "copy").await.len(), 2);
    cluster.stop().await;

    // A whole restore keeps both values.
    let cluster = Cluster::start_configured(&[("us", 1)], 1, allow_large_values).await;
    succeeds(&cluster, &["backup", "restore", &place]).await;
    let us = cluster.client("us").await;
    assert_eq!(sizes(&us, "files").await, [LARGE_BYTES; 2]);
    assert_eq!(us.namespace("files").get("z").await.unwrap().value().unwrap(), "v");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_script_replaces_newer_values_only_if_it_accepts_that() {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    let place = TempDir::new().unwrap();
    let us = cluster.client("us").await;
    let keys = us.namespace("default");
    let backup = |line: &str| cluster.command("us", &format!("backup {line}")).arg(place.path());
    let restore = |flags: &str| backup(&format!("restore -n default --as default {flags}"));
    keys.commit().put("ada", "old").put("bob", "old").await.unwrap();
    let old = values(&us, "default").await;
    backup("create").await.succeeds();

    for consent in ["--accept overwrite", "--yes"] {
        keys.commit().put("ada", "new").delete("bob").await.unwrap();
        let new = values(&us, "default").await;
        for flags in ["", "--accept loss"] {
            restore(flags).await.fails(4, "add --accept overwrite");
            assert_eq!(values(&us, "default").await, new);
        }
        restore(consent).await.succeeds();
        assert_eq!(values(&us, "default").await, old);
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_concurrent_values_are_restored_if_the_rule_keeps_them() {
    let data = TempDir::new().unwrap();
    let place = data.path().display().to_string();
    let (cluster, us, eu) = Cluster::start_pair(1).await;
    us.admin().create_namespace("carts", Rule::Siblings).await.unwrap();
    wait_for_namespace(&eu, "carts").await;
    with_links_paused(&us, &eu, async || {
        us.namespace("carts").put("both", "us").await.unwrap();
        eu.namespace("carts").put("both", "eu").await.unwrap();
    })
    .await;
    wait_until("us has both", async || values(&us, "carts").await[0].1.len() == 2).await;
    succeeds(&cluster, &["backup", "create", &place]).await;
    let restore = ["backup", "restore", &place, "-n", "carts", "--as", "default"];
    run(&cluster, &restore).await.fails(4, "rule siblings");
    let printed = succeeds(&cluster, &[&restore[..], &["--accept", "loss"]].concat()).await;
    assert!(printed.contains("key \"both\": of its 2 concurrent values"), "{printed}");
    assert!(!printed.contains("is not empty"), "{printed}");
    for is_repeated in [false, true] {
        let printed = succeeds(
            &cluster,
            &["backup", "restore", &place, "-n", "carts", "--as", "copy", "--yes"],
        )
        .await;
        assert_eq!(printed.contains("warning: namespace `copy` is not empty"), is_repeated);
        let mut restored = values(&us, "copy").await.remove(0).1;
        restored.sort();
        assert_eq!(restored, [b"eu", b"us"]);
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_namespace_gets_the_policy_after_its_values_and_an_existing_one_is_compared() {
    let (cluster, data) = (Cluster::start(&[("us", 1)], 1).await, TempDir::new().unwrap());
    let us = cluster.client("us").await;
    let run = async |line: &str| cluster.command("us", line).dir(data.path()).await.reports();
    std::fs::write(data.path().join("schema.json"), r#"{"required": ["total"]}"#).unwrap();
    for (name, placement) in [("orders", ""), ("taxes", "--regions us --home us --move-home")] {
        run(&format!("ctl namespace create {name} --rule json")).await;
        us.namespace(name).put("older", r#"{"a":1}"#).await.unwrap();
        run(&format!(
            "ctl namespace update {name} {placement} --schema schema.json --default-ttl 1h --wait"
        ))
        .await;
        let before = us.admin().get_namespace(name).await.unwrap();
        run(&format!("backup create {name}")).await;
        us.admin().delete_namespace(name, None).await.unwrap();

        run(&format!("backup restore {name} -n {name} --as {name}")).await;
        let after = us.admin().get_namespace(name).await.unwrap();
        assert_eq!((after.rule, after.policy), (before.rule, before.policy));
        assert_eq!(us.namespace(name).get("older").await.unwrap().versions[0].expire_time, None);
    }
    let printed = run("backup restore orders -n orders --as default --accept loss").await;
    assert!(printed.contains("in the backup: rule json, schema, default TTL;"), "{printed}");
    cluster.stop().await;
}
