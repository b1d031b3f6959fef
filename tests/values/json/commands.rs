//! Documents on the command line, in dumps and in backups.

use tombolo_proto::v1 as pb;
use tombolo_testing::{
    Cluster, tombolo, values,
    world::{SHARDS, World, held_by_all},
};

use super::{NAME, get, start, wide};

async fn succeeds(world: &World, line: &str) -> String {
    world.cluster.command("us", line).await.succeeds()
}

async fn content(world: &World, namespace: &str) -> Vec<(bytes::Bytes, bytes::Bytes)> {
    let entries = world.client("us").namespace(namespace).scan().collect().await.unwrap();
    entries.into_iter().map(|entry| (entry.key, entry.versions[0].value.clone())).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn documents_are_patched_dumped_loaded_and_restored() {
    let mut world = start(&[("us", 1)], held_by_all()).await;
    succeeds(&world, &format!(r#"put ada {{"n":0.10,"a":{{"x":"\t"}},"b":1}} -n {NAME}"#)).await;
    succeeds(&world, &format!(r#"patch ada {{"a":{{"y":{{}}}},"b":null}} -n {NAME}"#)).await;
    let printed = succeeds(&world, &format!("get ada -n {NAME}")).await;
    assert_eq!(printed.trim(), r#"{"a":{"x":"\t","y":{}},"n":0.10}"#);
    let refused = world.cluster.command("us", &format!("patch ada {{ -n {NAME}")).await;
    refused.refuses("the patch is not JSON");
    succeeds(&world, &format!(r#"commit --mutate ada=patch={{"c":"x=y"}} -n {NAME}"#)).await;
    assert!(succeeds(&world, &format!("get ada -n {NAME}")).await.contains(r#""c":"x=y""#));

    // Together, they have more fields than one commit can write.
    let keys = world.client("us").namespace(NAME);
    for number in 0..7 {
        keys.put(format!("{{k}}{number}"), wide(1000, "1e400")).await.unwrap();
    }
    for (key, document) in [("null", "null"), ("string", "\"text\""), ("empty", "{}")] {
        keys.put(key, document).await.unwrap();
    }
    let (expected, dir) = (content(&world, NAME).await, tempfile::tempdir().unwrap());
    let dir = dir.path().display();
    for format in ["jsonl", "csv"] {
        succeeds(&world, &format!("ctl namespace create {format} --rule json")).await;
        succeeds(&world, &format!("dump {dir}/dump.{format} -n {NAME}")).await;
        succeeds(&world, &format!("load {dir}/dump.{format} -n {format}")).await;
        assert_eq!(content(&world, format).await, expected, "{format}");
    }

    succeeds(&world, &format!("backup create {dir}/backup")).await;
    for (name, rule) in [("copy", pb::Rule::Json), ("plain", pb::Rule::Lww)] {
        world.create(name, rule, held_by_all()).await;
        succeeds(
            &world,
            &format!("backup restore {dir}/backup -n {NAME} --as {name} --accept loss"),
        )
        .await;
        assert_eq!(content(&world, name).await, expected, "{name}");
    }

    let all = values(&world.client("us"), NAME).await;
    let node = world.cluster.node("us");
    node.stop().await;
    let dump = tombolo(&format!("dump {dir}/offline -n {NAME} --data-dir"));
    dump.arg(&node.config.data_dir).await.succeeds();
    let read = |name| std::fs::read_to_string(format!("{dir}/{name}")).unwrap();
    assert_eq!(read("offline"), read("dump.jsonl"));

    let new = Cluster::start(&[("us", 1)], SHARDS).await;
    new.command("us", &format!("backup restore {dir}/backup")).await.succeeds();
    let client = new.client("us").await;
    assert_eq!(values(&client, NAME).await, all);
    client.namespace(NAME).patch("ada", r#"{"a":null}"#).await.unwrap();
    assert_eq!(get(&client.namespace(NAME), "ada").await, r#"{"c":"x=y","n":0.10}"#);
    new.stop().await;
    world.stop().await;
}
