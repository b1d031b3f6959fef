//! Data directories of earlier formats, in `tests/data/stores`: this version must open them.
//!
//! After a change of the format, `UPDATE=1 cargo test --test basic stores::` adds a directory. Never
//! change the others.

use std::{
    fs,
    path::{Path, PathBuf},
};

use tombolo_client::{Client, Operations, proto::Rule};
use tombolo_storage::NEWEST_FORMAT_VERSION;
use tombolo_testing::{Cluster, TestNode, copy_dir, metrics, wait_until};

fn stores() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data/stores")
}

async fn start(prepare: impl AsyncFnOnce(&mut [TestNode])) -> (Cluster, Client) {
    let cluster = Cluster::start_prepared(&[("us", 1)], 1, async |nodes: &mut [TestNode]| {
        nodes[0].config.raft_log.segment_bytes = 1 << 20;
        prepare(nodes).await;
    });
    let cluster = cluster.await;
    let client = cluster.client("us").await;
    (cluster, client)
}

/// Stores of format 9 or later have it, in a blob file.
fn large_value() -> String {
    "melons ".repeat(1000)
}

async fn write(client: &Client) {
    let carts = client.namespace("default");
    carts.put("large", large_value()).await.unwrap();
    carts.put("present", "apples").await.unwrap();
    carts.put("deleted", "pears").await.unwrap();
    carts.delete("deleted").await.unwrap();
    client.admin().create_namespace("profiles", Rule::Map).await.unwrap();
    let profile = Operations::new().field(["visits"]).add(2).field(["pages"]).insert("/");
    client.namespace("profiles").mutate("ada", profile).await.unwrap();
}

async fn check(client: &Client) {
    let carts = client.namespace("default");
    assert_eq!(carts.get("present").await.unwrap().versions[0].value, "apples");
    assert!(carts.get("deleted").await.unwrap().versions.is_empty());
    let profile = client.namespace("profiles").get("ada").await.unwrap();
    let expected = r#"Map([("pages", Set([b"/"])), ("visits", Counter(2))])"#;
    assert_eq!(format!("{:?}", profile.typed().unwrap()), expected);
    carts.put("new", "plums").await.unwrap();
}

/// Stores the data directory of a new region.
async fn add_store(dir: &Path) {
    let (mut cluster, client) = start(async |_: &mut [TestNode]| {}).await;
    let is_packed = async || {
        metrics(&cluster.nodes[0])
            .await
            .contains(&format!("tombolo_store_format {NEWEST_FORMAT_VERSION}"))
    };
    wait_until("the store has the newest format", async || {
        client.namespace("default").put("present", "").await.unwrap();
        is_packed().await
    })
    .await;
    write(&client).await;
    let node = &mut cluster.nodes[0];
    node.stop().await;
    copy_dir(&node.config.data_dir, dir);
    // Neither is part of the format.
    for entry in fs::read_dir(dir.join("data/db")).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        if name.starts_with("LOG") || name == "LOCK" {
            fs::remove_file(path).unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_of_earlier_versions_can_be_used() {
    let newest = stores().join(NEWEST_FORMAT_VERSION.to_string());
    if !newest.exists() {
        assert!(std::env::var_os("UPDATE").is_some(), "{} is missing", newest.display());
        add_store(&newest).await;
    }
    for entry in fs::read_dir(stores()).unwrap() {
        let store = entry.unwrap().path();
        let copy = async |nodes: &mut [TestNode]| copy_dir(&store, &nodes[0].config.data_dir);
        let (cluster, client) = start(copy).await;
        check(&client).await;
        if !store.ends_with("7") {
            let large = client.namespace("default").get("large").await.unwrap();
            assert_eq!(large.versions[0].value, large_value());
        }
        cluster.stop().await;
    }
}
