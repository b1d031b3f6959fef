//! `key`, `ctl encryption`, and what `ctl status` and the metrics say about keys.

use std::{
    fs,
    os::unix::fs::{PermissionsExt as _, symlink},
};

use serde_json::Value;
use tombolo_encryption::{Keyring, MasterKeys};
use tombolo_testing::{Cluster, Home, TestNode, encrypted, metrics, tombolo};

/// The ids that a `key` command has printed.
fn ids(output: &str) -> Vec<String> {
    output.lines().map(|line| line.split(' ').next().unwrap().to_owned()).collect()
}

fn data_keys(node: &Value) -> Vec<u64> {
    let keys = node["encryption"]["dataKeys"].as_array().unwrap();
    keys.iter().map(|it| it["id"].as_u64().unwrap()).collect()
}

#[test]
fn a_key_file_is_private_and_never_loses_a_key_that_is_needed() {
    let home = Home::new();
    let mode = || fs::metadata(home.path("file")).unwrap().permissions().mode() & 0o777;
    let keys = || MasterKeys::parse(home.read("file").as_bytes(), "file").unwrap();
    let first = ids(&home.run("key create file").succeeds());
    assert_eq!((mode(), &first), (0o600, &vec![keys().ids()[0].to_string()]));
    home.run("key create file").fails(1, "file exists");
    fs::create_dir(home.path("data")).unwrap();
    let keyring = Keyring::create(&home.path("data"), &keys()).unwrap();

    fs::set_permissions(home.path("file"), fs::Permissions::from_mode(0o640)).unwrap();
    symlink("file", home.path("link")).unwrap();
    let both = ids(&home.run("key add link").succeeds());
    assert_eq!((mode(), &both[1..]), (0o640, &first[..]));
    home.run("key prune file --data-dir data").fails(1, "data still needs the master key");
    keyring.use_master_keys(&keys()).unwrap();
    home.run("key prune file --data-dir data --data-dir typo").fails(1, "typo is not an encrypted");
    assert_eq!(ids(&home.run("key list file").succeeds()), both);
    assert_eq!(ids(&home.run("key prune file --data-dir data").succeeds()), both[..1]);
    Keyring::open(&home.path("data"), &keys()).unwrap();
}

#[test]
fn a_key_is_added_to_every_kind_of_key_file_and_to_nothing_else() {
    let home = Home::new();
    let text = format!("\u{feff}# from Windows\r\n{}", "f7".repeat(32));
    let id = MasterKeys::parse(&[0xf7; 32], "").unwrap().ids()[0].to_string();
    for content in [vec![0xf7; 32], text.encode_utf16().flat_map(u16::to_le_bytes).collect()] {
        home.write("file", content);
        assert_eq!(ids(&home.run("key add file").succeeds())[1], id);
    }
    home.write("file", "hunter2");
    assert!(!home.run("key add file").fails(2, "line 1 is not a key").contains("hunter2"));
    assert_eq!(home.read("file"), "hunter2");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeated_renewal_starts_over_only_where_the_master_key_has_changed() {
    let mut cluster = Cluster::start_configured(&[("us", 3)], 1, encrypted).await;
    // Without free space, this node cannot finish.
    cluster.nodes[2].stop().await;
    cluster.nodes[2].config.storage.reserve_bytes = u64::MAX;
    cluster.nodes[2].start().await;
    let newest_after = async |line: &str| {
        let has_timed_out = cluster.command("us", line).await.code == Some(6);
        assert_eq!(has_timed_out, line.contains("--wait"));
        let nodes = cluster.command("us", "ctl encryption status").await.rows();
        Vec::from_iter(nodes.iter().filter_map(|node| data_keys(node).pop()))
    };
    let renew = "ctl encryption renew --wait --timeout 5s";
    assert_eq!(newest_after("ctl encryption renew --node 3").await, [1, 1, 2]);
    assert_eq!(newest_after(renew).await, [2, 2, 2]);
    assert_eq!(newest_after(renew).await, [2, 2, 2]);
    tombolo("key add").arg(cluster.nodes[1].key_file().0).await.succeeds();
    assert_eq!(newest_after(renew).await, [2, 3, 2]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_command_reaches_all_nodes_and_names_those_that_it_cannot_change() {
    let mut cluster = Cluster::start_prepared(&[("us", 3)], 1, async |nodes: &mut [TestNode]| {
        nodes[1..].iter_mut().for_each(|node| encrypted(&mut node.config));
    })
    .await;
    let address = cluster.addresses("us").remove(0);
    let ctl = |line: &str| tombolo(&format!("ctl {line}")).at(&address);
    let file = cluster.nodes[1].key_file().0;
    cluster.command("us", "put key value").await.succeeds();

    let new = ids(&tombolo("key add").arg(&file).await.succeeds()).remove(0);
    let nodes = ctl("encryption reload").await.rows();
    assert_eq!(nodes[0]["state"], "plain");
    assert_eq!(nodes[1]["encryption"]["masterKeyId"], *new);
    assert_ne!(nodes[2]["encryption"]["masterKeyId"], *new);
    let status = ctl("status -o table").await;
    status.shows(&new);
    status.shows("warning: node 1 is not encrypted");

    let renewed = ctl("encryption renew --node 2 --wait").await;
    assert_eq!(data_keys(&renewed.rows()[0]), [2]);
    let nodes = ctl("encryption status --wait").await.rows();
    assert_eq!([data_keys(&nodes[1]), data_keys(&nodes[2])], [[2], [1]]);
    ctl("encryption renew --node 1").await.fails(1, "no chosen node is encrypted");
    ctl("encryption renew --node 9").await.fails(1, "no node 9");
    ctl("encryption status --node 9").await.fails(1, "no node 9");

    let saved = fs::read(&file).unwrap();
    fs::write(&file, MasterKeys::generate_line()).unwrap();
    ctl("encryption reload").await.fails(1, "node 2: the key in");
    let problem = "node 2 would not start again";
    let status = ctl("status -o json").await.json();
    assert!(status["problems"].to_string().contains(problem), "{status}");
    assert_eq!(status["nodes"][1]["encryption"]["masterKeyId"], *new);
    let alarm = "\ntombolo_encryption_master_key_unavailable 1";
    assert!(metrics(&cluster.nodes[1]).await.contains(alarm));

    fs::write(&file, saved).unwrap();
    cluster.nodes[2].stop().await;
    let reloaded = ctl("encryption reload").await;
    reloaded.fails(1, "node 3: it does not respond");
    assert!(!metrics(&cluster.nodes[1]).await.contains(alarm));
    assert_eq!(ctl("encryption status").await.rows()[2]["state"], "unknown");
    cluster.stop().await;
}
