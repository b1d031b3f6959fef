//! Servers that cannot know whether they are the real node: at new addresses, on empty disks, and with cloned secrets.

use std::path::Path;

use tempfile::TempDir;
use tombolo::{assignment, config::Config};
use tombolo_testing::{
    Cluster, SMALL_FILES, Server, copy_dir, demo, server_ports, tombolo, wait_for_nodes, wait_until,
};

const REFUSAL: &str = "has a new address";

/// Starts a server with an existing directory at new addresses.
fn elsewhere(data_dir: &Path, settings: &[&str]) -> Server {
    let ports = server_ports();
    let mut arguments = Server::arguments(ports, None);
    arguments.extend(SMALL_FILES.map(str::to_owned));
    arguments.extend(settings.iter().map(|setting| format!("--set={setting}")));
    Server::start_with(data_dir.to_owned(), ports, &arguments)
}

async fn wait_for_address(server: &Server) {
    let link = server.link();
    let roster = || std::fs::read(server.data_dir.join("peers/roster")).unwrap();
    wait_until("the move is recorded", async || String::from_utf8_lossy(&roster()).contains(&link))
        .await;
}

#[tokio::test]
async fn a_node_at_a_new_address_needs_the_word_of_its_region_or_of_an_operator() {
    let data = TempDir::new().unwrap();
    let path = |name: &str| data.path().join(name);
    let mut alone = Server::start(path("first"), None);
    alone.command("put customer real --timeout 60s").await.succeeds();
    wait_for_address(&alone).await;
    alone.kill().await;

    // The only region.
    let mut first = elsewhere(&path("first"), &[]);
    let client = first.client().await;
    wait_for_address(&first).await;
    let mut second = Server::start(path("second"), Some(&first));
    wait_for_nodes(&client, 2).await;
    let mut ap = first.add_region(path("ap"), vec![first.link()], &client).await;

    // A node whose region runs.
    wait_for_address(&second).await;
    second.kill().await;
    let mut second = elsewhere(&path("second"), &[]);
    wait_for_address(&second).await;

    // The whole region. Only its Raft logs know of the other one.
    second.kill().await;
    first.kill().await;
    for name in ["second", "first"] {
        let refusal = elsewhere(&path(name), &[]).failure().await;
        assert!(refusal.contains(REFUSAL), "{refusal}");
    }
    copy_dir(&path("first"), &path("copy"));
    let copy = elsewhere(&path("copy"), &["detach_as=staging"]);
    copy.command("delete customer --timeout 60s").await.succeeds();

    let former = format!("moved_from={}", tombolo_testing::port_after(first.ports(), 1));
    let mut moved = elsewhere(&path("first"), &[&former]);
    moved.command("put after v --ack-regions 1 --timeout 60s").await.succeeds();
    ap.command("get customer -o raw").await.shows("real");

    // A copy inherits the setting.
    wait_for_address(&moved).await;
    moved.kill().await;
    ap.kill().await;
    assert!(elsewhere(&path("first"), &[&former]).failure().await.contains(REFUSAL));

    // An address that stays confirms nothing, because a copy could rely on it.
    let link = tombolo_testing::free_address();
    let raft = tombolo_testing::port_after(moved.ports(), 1);
    let with_new_link = |from: &str| {
        let settings = [
            ("listen.client", moved.address()),
            ("listen.raft", raft.clone()),
            ("listen.link", link.clone()),
            ("listen.http", moved.http()),
            ("moved_from", from.to_owned()),
        ];
        let mut arguments = settings.map(|(key, value)| format!("--set={key}={value}")).to_vec();
        arguments.extend(SMALL_FILES.map(str::to_owned));
        Server::start_with(path("first"), moved.ports(), &arguments)
    };
    let refusal = with_new_link(&raft).failure().await;
    assert!(refusal.contains(&format!("moved_from = \"{}\"", moved.link())), "{refusal}");
    let mut relinked = with_new_link(&moved.link());
    relinked.process.wait_for_output("node started").await;
    relinked.kill().await;
    let dialing = elsewhere(&path("first"), &["replication.dial_only=true"]);
    dialing.process.wait_for_output("node started").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_demo_moves_to_other_ports_without_a_step() {
    let data = TempDir::new().unwrap();
    let mut addresses = Vec::new();
    for _ in 0..2 {
        let running = demo::start(&data, &["us", "eu"], 1, 1).await;
        let address = demo::endpoints(&running, "us").remove(0);
        tombolo("put k v --ack-regions 1 --timeout 60s").at(&address).await.succeeds();
        addresses.push(address);
        running.stop().await;
    }
    assert_ne!(addresses[0], addresses[1]);
}

#[tokio::test]
async fn a_named_region_that_other_machines_reach_is_created_once_for_each_permit() {
    let dir = TempDir::new().unwrap();
    let create = "cert create --cluster shop --region us:1 --out .";
    tombolo(create).dir(&dir).await.succeeds();
    let path = |name: &str| dir.path().join(name);
    // This only writes files.
    let found = |advertise: &str| {
        let mut sets = vec![format!("advertise={advertise}"), "cluster_id=shop".to_owned()];
        let files = [
            ("data_dir", "data"),
            ("tls.ca", "ca.crt"),
            ("tls.cert", "node-1.us.crt"),
            ("tls.key", "node-1.us.key"),
        ];
        sets.extend(files.map(|(key, name)| format!("{key}={}", path(name).display())));
        let loaded = Config::load(None, std::iter::empty(), &sets, &[]).unwrap();
        assignment::found(&loaded.config, |key| key == "cluster_id")
    };
    let refusal = found("node-1.invalid").unwrap_err();
    assert!(tombolo::is_refusal(&refusal) && refusal.to_string().contains("create-region"));
    assert!(!path("data").exists());

    std::fs::create_dir(path("data")).unwrap();
    std::fs::write(path("data/create-region"), "").unwrap();
    found("node-1.invalid").unwrap();
    std::fs::remove_file(path("data/cluster.toml")).unwrap();
    assert!(found("node-1.invalid").is_err(), "the permit is used up");
    found("127.0.0.1").unwrap();
}

#[tokio::test]
async fn a_detached_copy_accepts_neither_the_certificates_nor_the_tokens_of_its_original() {
    let dir = TempDir::new().unwrap();
    for cluster in ["shop", "staging"] {
        let create = format!("cert create --cluster {cluster} --region us:1 --user admin");
        tombolo(&create).words("--out").arg(cluster).dir(&dir).await.succeeds();
    }
    let start_in = |data: &str, cluster: &str, more: &[&str]| {
        let files = [("ca", "ca.crt"), ("cert", "node-1.us.crt"), ("key", "node-1.us.key")];
        let certs = dir.path().join(cluster);
        let tls = files.map(|(key, name)| format!("tls.{key}={}", certs.join(name).display()));
        let mut settings = Vec::from_iter(tls.iter().map(String::as_str));
        settings.extend(["access.admins=[\"admin\"]", "shards=1"].iter().chain(more));
        elsewhere(&dir.path().join(data), &settings)
    };
    let start = |cluster: &str, more: &[&str]| start_in("data", cluster, more);
    let call = |server: &Server, cluster: &str, line: &str| {
        let tls = format!("--ca {cluster}/ca.crt --server-name us.{cluster}.tombolo.internal");
        server.command(line).words(&tls).words("--timeout 60s").dir(&dir)
    };
    let as_admin = |server: &Server, cluster: &str, line: &str| {
        let own = format!("--cert {cluster}/admin.user.crt --key {cluster}/admin.user.key");
        call(server, cluster, line).words(&own)
    };
    let create_token = "ctl access token create app -o raw";

    let mut original = start("shop", &[]);
    original.process.wait_for_output("node started").await;
    for line in
        ["ctl access role create reader READ:default", "ctl access user create app --role reader"]
    {
        as_admin(&original, "shop", line).await.succeeds();
    }
    let inherited = as_admin(&original, "shop", create_token).await.succeeds();
    as_admin(&original, "shop", "put k v").await.succeeds();
    as_admin(&original, "shop", "backup create backups").await.succeeds();
    wait_for_address(&original).await;
    original.kill().await;

    let refusal = start("shop", &["detach_as=staging"]).failure().await;
    assert!(refusal.contains("a copy needs certificates of its own"), "{refusal}");
    let detached = ["detach_as=staging", "tls.domain=staging.tombolo.internal"];
    let mut copy = start("staging", &detached);
    copy.process.wait_for_output("this copy is now a cluster of its own").await;
    let own = as_admin(&copy, "staging", create_token).await.succeeds();
    copy.restart().await;
    copy.process.wait_for_output("node started").await;
    let get =
        |token: &str| call(&copy, "staging", "get k -o raw").env("TOMBOLO_TOKEN", token.trim());
    get(&own).await.shows("v");
    let refusal = get(&inherited).await.text();
    assert!(refusal.contains("revoked"), "{refusal}");

    let restored = start_in("empty", "staging", &detached);
    restored.process.wait_for_output("node started").await;
    as_admin(&restored, "staging", "backup restore backups").await.succeeds();
    let own = as_admin(&restored, "staging", create_token).await.succeeds();
    as_admin(&restored, "staging", "backup restore backups").await.succeeds();
    call(&restored, "staging", "get k -o raw").env("TOMBOLO_TOKEN", own.trim()).await.shows("v");
    let get = call(&restored, "staging", "get k -o raw").env("TOMBOLO_TOKEN", inherited.trim());
    let refusal = get.await.text();
    assert!(refusal.contains("revoked"), "{refusal}");
}

#[tokio::test]
async fn two_recoveries_of_one_image_beside_a_fenced_region_give_out_different_dots() {
    let (mut cluster, ..) = Cluster::start_pair(1).await;
    cluster.wait_for_newest_level().await;
    cluster.node("eu").stop().await;
    cluster.command("us", "ctl region fence eu --yes").await.succeeds();
    let image = cluster.node("us").stop_and_back_up().await;
    let began = std::time::Instant::now();
    let mut dots = Vec::new();
    for later_ms in [0, 40_000] {
        let us = cluster.start_region("us").await;
        // The time between the recoveries must not depend on the machine's speed.
        let elapsed_ms = i64::try_from(began.elapsed().as_millis()).unwrap();
        cluster.node("us").running().clock().set_offset_ms(later_ms - elapsed_ms);
        cluster.command("us", "ctl region recover us --force --wait").await.succeeds();
        dots.push(us.namespace("default").put("k", "v").await.unwrap().dot);
        cluster.node("us").stop_and_restore(&image).await;
    }
    assert_ne!(dots[0], dots[1]);
    cluster.stop().await;
}
