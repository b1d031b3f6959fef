//! Backups that are created under load, verified, damaged and restored, with the commands that an
//! operator would use.

mod histories;
mod inputs;
mod protection;

use std::{collections::BTreeMap, path::Path, time::Duration};

use bytes::Bytes;
use tempfile::TempDir;
use tombolo_backup::{Backup, Target};
use tombolo_client::{
    Client, ClientConfig, Operations,
    proto::{ImportShardRequest, NodeState, export_shard_response::Body},
};
use tombolo_testing::{
    Cluster, Invocation, RULES, Server, TIMEOUT, Writing, connect, metric_at,
    sample::{check, fill},
    server_ports, tombolo, wait_for_voters, wait_until, wait_until_no_tombstones,
};

/// Prepares `tombolo backup`.
fn backup(arguments: &[&str], server: &Server) -> Invocation {
    tombolo("backup").args(arguments).at(&server.address())
}

/// Returns what the command wrote to standard error.
async fn succeeds(arguments: &[&str], server: &Server) -> String {
    backup(arguments, server).await.reports()
}

/// A region with data and a backup: their directory, the place of the backup, and the server.
async fn region_with_backup() -> (TempDir, String, Server) {
    let data = TempDir::new().expect("a directory");
    let place = data.path().join("backups").display().to_string();
    let old = Server::start(data.path().join("old"), None);
    fill(&old.client().await).await;
    succeeds(&["create", &place], &old).await;
    (data, place, old)
}

/// The frontier and the Merkle tree of each shard of each namespace in the newest backup.
async fn trees(place: &str) -> BTreeMap<(String, u32), [Bytes; 2]> {
    let target = Target::open(place).expect("a directory");
    let (backup, summary) = Backup::open(&target, None).await.expect("a backup");
    let mut trees = BTreeMap::new();
    for shard in 0..summary.shards {
        let index = backup.shard(shard).await.expect("read").expect("an index");
        for number in 0..index.parts.len() {
            for message in backup.part(&index, number).await.expect("a part") {
                if let Some(Body::Cut(cut)) = message.expect("a message").body {
                    trees.insert((cut.name, shard), [cut.frontier, cut.tree]);
                }
            }
        }
    }
    // Regions have their own.
    trees.retain(|(name, _), _| !["catalog", "access"].contains(&&**name));
    trees
}

async fn wait_until_equal(first: &Server, other: &Server) {
    let verify = || tombolo("ctl verify").args([first.address(), other.address()]);
    wait_until("both regions have the same data", async || verify().await.is_success()).await;
}

/// Sends the records of the newest backup to a region that has lost its data, but completes none of its
/// namespaces, like a restore that is interrupted.
async fn import_partly(region: &Server, place: &str) {
    let admin = region.client().await.admin();
    let target = Target::open(place).expect("a directory");
    let (backup, summary) = Backup::open(&target, None).await.expect("a backup");
    for shard in 0..summary.shards {
        let index = backup.shard(shard).await.expect("read").expect("an index");
        let mut import = ImportShardRequest { shard, incarnation: 2, ..Default::default() };
        for message in backup.part(&index, 0).await.expect("a part") {
            match message.expect("a message").body {
                Some(Body::Cut(cut)) => (import.cut, import.items) = (Some(cut), None),
                Some(Body::Items(items)) => import.items = Some(items),
                None => {}
            }
            admin.import_shard(import.clone()).await.expect("imported");
        }
    }
}

/// Whether the only node of a region is ready.
async fn is_ready(client: &Client) -> bool {
    client.admin().list_nodes().await.expect("listed")[0].state() == NodeState::Up
}

/// Flips a byte of the first part of shard 0.
fn damage(place: &Path) {
    let backups = std::fs::read_dir(place).expect("a directory");
    let latest = backups.map(|entry| entry.expect("an entry").path()).max().expect("a backup");
    let mut parts = std::fs::read_dir(latest.join("shard-0000")).expect("a directory");
    let is_part = |name: &Path| !name.ends_with("index");
    let part = parts.find_map(|entry| Some(entry.ok()?.path()).filter(|path| is_part(path)));
    let part = part.expect("a part");
    let mut bytes = std::fs::read(&part).expect("a part");
    bytes[20] ^= 1;
    std::fs::write(&part, bytes).expect("written");
}

#[tokio::test]
async fn a_backup_restores_a_region_and_its_deletions() {
    let data = TempDir::new().expect("a directory");
    let place = data.path().join("backups").display().to_string();
    let old = Server::start(data.path().join("old"), None);
    let client = old.client().await;
    fill(&client).await;

    let mut writing = Writing::start(&client);
    writing.wait_for_more().await;
    succeeds(&["create", &place], &old).await;
    writing.finish().await;
    succeeds(&["verify", &place], &old).await;

    let new = Server::start(data.path().join("new"), None);
    let restored = new.client().await;
    let first = succeeds(&["restore", &place], &new).await;
    assert!(!first.contains("nothing was restored"), "{first}");
    check(&restored).await;
    let copy = data.path().join("copy").display().to_string();
    succeeds(&["create", &copy], &new).await;
    assert_eq!(trees(&copy).await, trees(&place).await);
    // New writes have ids that no write of the backup has.
    let written = restored.namespace("carts").put("cart-8", "pears").await.expect("written");
    assert!(written.dot.incarnation > 1);
    let repeated = succeeds(&["restore", &place], &new).await;
    assert!(repeated.contains("nothing was restored"), "{repeated}");
    assert!(!repeated.contains(" records"), "{repeated}");
    succeeds(&["create", &place], &new).await;
    succeeds(&["verify", &place], &new).await;

    // One namespace, next to the present one.
    let target = Target::open(&place).expect("a directory");
    let (newest, _) = Backup::open(&target, None).await.expect("a backup");
    assert!(
        succeeds(&["verify", &place], &old)
            .await
            .contains(&format!("passing over {}", newest.name()))
    );
    succeeds(&["restore", &place, newest.name(), "-n", "carts", "--as", "default", "--yes"], &old)
        .await;
    let copied = client.namespace("default").get("cart-8").await.expect("read");
    assert_eq!(copied.versions.first().expect("a value").value, "pears");

    // Nothing is restored where there is data, or from a damaged backup.
    backup(&["restore", &place], &old).await.refuses("REGION_NOT_EMPTY");
    damage(Path::new(&place));
    for command in ["verify", "restore"] {
        let damaged = backup(&[command, &place], &new).await.error();
        assert!(
            damaged.contains("shard-0000/00001-") && damaged.contains("its checksum differs"),
            "{damaged}"
        );
    }
}

#[tokio::test]
async fn a_restore_changes_nothing_if_a_part_is_damaged_and_survives_being_killed() {
    let (data, place, old) = region_with_backup().await;
    drop(old);

    let mut new = Server::start(data.path().join("new"), None);
    let restored = new.client().await;
    damage(Path::new(&place));
    backup(&["restore", &place], &new).await.refuses("shard-0000/00001-");
    assert_eq!(restored.admin().list_namespaces().await.expect("listed").len(), 1);
    // This repairs it.
    damage(Path::new(&place));

    let (mut kills, mut time) = (0, Duration::from_millis(15));
    loop {
        assert!(time < TIMEOUT, "no restore is completed");
        let mut restore = backup(&["restore", &place], &new).spawn();
        if let Ok(outcome) = tokio::time::timeout(time, restore.end()).await {
            outcome.succeeds();
            break;
        }
        if kills % 3 == 2 {
            new.restart().await;
        }
        drop(restore);
        // Each attempt gets a little further.
        (kills, time) = (kills + 1, time + (time / 4).max(Duration::from_millis(15)));
        let regions = restored.admin().list_regions().await.expect("listed").regions;
        if regions[0].incarnation > 1 && is_ready(&restored).await {
            check(&restored).await;
        }
    }
    assert!(kills > 0, "it was never interrupted");
    check(&restored).await;
    let copy = data.path().join("copy").display().to_string();
    succeeds(&["create", &copy], &new).await;
    assert_eq!(trees(&copy).await, trees(&place).await);
}

#[tokio::test]
async fn a_half_restored_region_is_not_ready_and_continues_after_a_restart() {
    let (data, place, _old) = region_with_backup().await;
    let first = Server::start(data.path().join("first"), None);
    succeeds(&["restore", &place], &first).await;
    let client = first.client().await;
    let written = client.namespace("carts").put("cart-8", "pears").await.expect("written");

    // The lowest bits of an incarnation are those of the backup, and no restore uses the highest ones.
    let incarnation = written.dot.incarnation + (1 << 30);
    // A process until it is killed, and then a node whose passes can be counted.
    let mut cluster = Cluster::start_prepared(&[("main", 1)], 3, async |nodes| {
        nodes[0].starts_later = true;
    })
    .await;
    let node = cluster.node("main");
    let (dir, ports) = (node.config.data_dir.clone(), node.config.listen.client.parse().unwrap());
    let config = format!("--config={}", dir.with_extension("toml").display());
    let mut second = Server::start_with(dir, ports, &[config]);
    let restored = second.client().await;
    let begin =
        ImportShardRequest { shard: 0, incarnation, await_finish: true, ..Default::default() };
    assert_eq!(restored.admin().import_shard(begin).await.expect("begun"), incarnation);
    second.kill().await;
    node.start().await;
    let leads =
        async || node.running().consensus().groups().iter().all(|it| it.metrics().is_leader);
    wait_until("it leads all shards", leads).await;
    // These would make a region without others active.
    node.wait_for_passes("membership", 2).await;
    assert!(!is_ready(&restored).await, "it is ready without its data");
    succeeds(&["restore", &place], &second).await;
    wait_until("it is ready", async || is_ready(&restored).await).await;
    check(&restored).await;
    let written = restored.namespace("carts").put("cart-8", "pears").await.expect("written");
    assert_eq!(written.dot.incarnation, incarnation);
    cluster.stop().await;
}

#[tokio::test]
async fn a_record_larger_than_a_request_is_restored() {
    let data = TempDir::new().expect("a directory");
    let place = data.path().join("backups").display().to_string();
    let start = |name: &str| {
        let ports = server_ports();
        let mut arguments = Server::arguments(ports, None);
        let limits = ["limits.max_value_bytes=12000000", "limits.max_message_bytes=13000000"];
        arguments.extend(limits.iter().map(|limit| format!("--set={limit}")));
        Server::start_with(data.path().join(name), ports, &arguments)
    };
    let old = start("old");
    let config = ClientConfig {
        endpoints: vec![old.address()],
        max_message_bytes: 13_000_000,
        ..ClientConfig::default()
    };
    let client = Client::connect(config).await.expect("the region responds");
    let value = vec![7; 12_000_000];
    client.namespace("default").put("large", value.clone()).await.expect("written");
    succeeds(&["create", &place], &old).await;
    succeeds(&["verify", &place], &old).await;

    let new = start("new");
    let restored = new.client().await;
    succeeds(&["restore", &place], &new).await;
    let read = restored.namespace("default").get("large").await.expect("read");
    assert_eq!(read.value().map(|value| value.to_vec()), Some(value));
}

#[tokio::test]
async fn the_region_shows_its_last_backup_and_a_failed_attempt() {
    let data = TempDir::new().expect("a directory");
    let place = data.path().join("backups").display().to_string();
    let server = Server::start(data.path().join("node"), None);
    let client = server.client().await;
    fill(&client).await;
    let status = async || server.command("ctl status -o table").await.succeeds();
    assert!(status().await.contains("\nno backup\n"));

    succeeds(&["create", &place], &server).await;
    let created = status().await;
    assert!(
        created.contains("\nlast backup ") && created.contains(", never verified\n"),
        "{created}"
    );
    succeeds(&["verify", &place], &server).await;
    let verified = status().await;
    assert!(verified.contains(" s ago\n") && !verified.contains("never verified"), "{verified}");

    // Not a directory.
    let file = data.path().join("node/cluster.toml").display().to_string();
    backup(&["create", &file], &server).await.error();
    let failed = status().await;
    assert!(failed.contains("\nlast backup "), "{failed}");
    let warning = failed.lines().last().expect("a line");
    assert!(
        warning.contains(" failed ") && warning.contains("is neither a directory"),
        "{warning}"
    );
    succeeds(&["create", &place], &server).await;
    assert!(!status().await.contains("warning"), "the next attempt has succeeded");
}

/// Keys from the tests of age.
pub(crate) const PUBLIC_KEY: &str =
    "age1t7rxyev2z3rw82stdlrrepyc39nvn86l5078zqkf5uasdy86jp6svpy7pa";
pub(crate) const PRIVATE_KEY: &str =
    "AGE-SECRET-KEY-1GQ9778VQXMMJVE8SK7J6VT8UJ4HDQAJUVSFCWCM02D8GEWQ72PVQ2Y5J33";
const OTHER_KEY: &str =
    "AGE-SECRET-KEY-PQ-1XX76JRALNLXDMEW0CRK45QMCCH4X06SE84UN3VPM33W6HWDX0H3SK3ZQFR";

#[tokio::test]
async fn an_encrypted_backup_needs_its_private_key() {
    let data = TempDir::new().expect("a directory");
    let path = |name: &str| data.path().join(name).display().to_string();
    let (place, key, other) = (path("backups"), path("backup.key"), path("other.key"));
    std::fs::write(&key, PRIVATE_KEY).expect("written");
    std::fs::write(&other, OTHER_KEY).expect("written");
    let old = Server::start(data.path().join("old"), None);
    fill(&old.client().await).await;
    succeeds(&["create", &place, "--encrypt-to", PUBLIC_KEY], &old).await;

    let new = Server::start(data.path().join("new"), None);
    let restored = new.client().await;
    for command in ["verify", "restore"] {
        let missing = backup(&[command, &place], &new).await.error();
        assert!(missing.contains(PUBLIC_KEY) && missing.contains("--identity"), "{missing}");
        let wrong = backup(&[command, &place, "--identity", &other], &new).await.error();
        assert!(wrong.contains(PUBLIC_KEY) && wrong.contains(&other), "{wrong}");
        succeeds(&[command, &place, "--identity", &key], &new).await;
    }
    check(&restored).await;
}

#[tokio::test]
async fn a_restored_region_grows_and_gets_others_and_deletions_stay_deleted() {
    let (data, place, old) = region_with_backup().await;
    drop(old);

    let first = Server::start(data.path().join("a"), None);
    let client = first.client().await;
    succeeds(&["restore", &place], &first).await;
    let other = first.add_region(data.path().join("ap"), vec![first.link()], &client).await;
    let _more = ["b", "c"].map(|name| Server::start(data.path().join(name), Some(&first)));
    wait_for_voters(&client, &[1, 2, 3]).await;

    let elsewhere = other.client().await;
    for client in [&client, &elsewhere] {
        check(client).await;
        let carts = client.namespace("carts");
        carts.delete("cart-9").await.expect("deleted");
        carts.put("cart-10", "plums").await.expect("written");
    }
    wait_until_equal(&first, &other).await;
}

#[tokio::test]
async fn a_region_that_lost_its_data_gets_it_from_a_backup_and_the_rest_from_the_others() {
    let (data, place, first) = region_with_backup().await;
    let client = first.client().await;
    let mut other = first.add_region(data.path().join("ap"), vec![first.link()], &client).await;
    let elsewhere = other.client().await;
    elsewhere.namespace("carts").put("cart-20", "cherries").await.expect("written");
    wait_until_equal(&first, &other).await;
    backup(&["restore", &place], &other).await.refuses("REGION_NOT_EMPTY");

    // Only the older backup still has the deleted key. Nothing is written to `carts` after the newer
    // one.
    let (older, newer) = (place, data.path().join("newer").display().to_string());
    succeeds(&["create", &older], &other).await;
    client.namespace("carts").delete("cart-9").await.expect("deleted");
    wait_until_no_tombstones(&[&client]).await;
    succeeds(&["create", &newer], &first).await;
    client.namespace("default").put("after", "plums").await.expect("written");

    other.lose_data().await;
    other.client().await;
    succeeds(&["restore", &older], &other).await;
    backup(&["restore", &newer], &other).await.refuses("data of another backup");

    other.lose_data().await;
    import_partly(&other, &older).await;
    succeeds(&["restore", &newer], &other).await;
    let refused = elsewhere.namespace("carts").put("cart-11", "plums").await;
    refused.expect_err("the region is incomplete");
    client.admin().recover_region("ap").await.expect("recovered");
    wait_until_equal(&first, &other).await;

    check(&elsewhere).await;
    let carts = elsewhere.namespace("carts");
    assert!(carts.get("cart-9").await.expect("read").versions.is_empty(), "it has returned");
    assert_eq!(carts.get("cart-20").await.expect("read").versions[0].value, "cherries");
    let after = elsewhere.namespace("default").get("after").await.expect("read");
    assert_eq!(after.versions[0].value, "plums");
    // Of more than a hundred records, only those that have changed, and the catalog.
    let copied = metric_at(&other.http(), "tombolo_repair_records_total").await;
    assert!(0.0 < copied && copied < 20.0, "{copied}");
    let written = carts.put("cart-11", "plums").await.expect("written");
    assert_eq!(written.dot.incarnation, 3);

    // The restored data also reaches nodes that join later.
    let more = ["b", "c"].map(|name| Server::start(data.path().join(name), Some(&other)));
    wait_for_voters(&elsewhere, &[1, 2, 3]).await;
    elsewhere.admin().remove_node(1, None).await.expect("removed");
    wait_for_voters(&elsewhere, &[2, 3]).await;
    let grown = connect(more.iter().map(Server::address).collect()).await;
    check(&grown).await;
    assert!(grown.namespace("carts").get("cart-9").await.expect("read").versions.is_empty());
    wait_until_equal(&first, &more[0]).await;
}

#[tokio::test]
async fn two_regions_that_restore_the_same_backup_are_never_mixed() {
    let (data, place, _old) = region_with_backup().await;

    // Both with the same cluster id, key and names, as if with the old configuration.
    let first = Server::start(data.path().join("first"), None);
    first.client().await;
    let copy = data.path().join("second");
    std::fs::create_dir(&copy).expect("created");
    let assignment = data.path().join("first/cluster.toml");
    std::fs::copy(assignment, copy.join("cluster.toml")).expect("copied");
    let mut servers = [first, Server::start(copy, None)];
    let mut dots = Vec::new();
    for server in &servers {
        let client = server.client().await;
        succeeds(&["restore", &place], server).await;
        check(&client).await;
        // A repeated restore changes nothing, not even the incarnation.
        for fruit in ["pears", "plums"] {
            let written = client.namespace("carts").put("cart-8", fruit).await.expect("written");
            dots.push((written.dot.region, written.dot.incarnation, written.dot.seq));
            succeeds(&["restore", &place], server).await;
        }
    }
    let [(_, first, _), (_, same, _), (_, second, _), _] = dots[..] else { panic!("{dots:?}") };
    assert_eq!(first, same);
    assert_ne!(first, second);

    // A client that knows both uses only one, even while that one restarts.
    let client = connect(servers.iter().map(Server::address).collect()).await;
    for number in 0..100 {
        if let Some(restarted) = [40, 70].iter().position(|at| *at == number) {
            servers[restarted].restart().await;
        }
        client.namespace("default").put(format!("key-{number}"), "v").await.expect("written");
    }
    let mut counts = Vec::new();
    for server in &servers {
        let keys = server.client().await.namespace("default");
        counts.push(keys.scan().collect().await.expect("read").len());
    }
    counts.sort_unstable();
    assert_eq!(counts, [0, 100]);

    // Another region has joined the first, also knows the address of the second, and is called by it.
    let [first, second] = &servers;
    let clients = [first.client().await, second.client().await];
    let links = vec![second.link(), first.link()];
    let other = first.add_region(data.path().join("ap"), links, &clients[0]).await;
    clients[1].admin().add_region("ap", 2, vec![other.link()]).await.expect("added");
    let elsewhere = other.client().await;
    wait_until("the regions have refused each other", async || {
        let links = clients[1].admin().list_links(None).await.map_or(vec![], |it| it.links);
        links.iter().any(|link| link.last_error.contains("recorded"))
    })
    .await;
    clients[0].namespace("carts").put("genuine", "v").await.expect("written");
    // Refused if its incarnation is the lower one.
    clients[1].namespace("carts").put("foreign", "v").await.ok();
    elsewhere.namespace("carts").put("back", "v").await.expect("written");
    let has = async |client: &Client, key: &str| {
        let found = client.namespace("carts").get(key).await;
        found.is_ok_and(|found| !found.versions.is_empty())
    };
    wait_until("the other region follows the first", async || {
        has(&elsewhere, "genuine").await && has(&clients[0], "back").await
    })
    .await;
    assert!(!has(&elsewhere, "foreign").await && !has(&clients[1], "back").await);
}

#[tokio::test]
async fn each_kind_of_namespace_is_restored_under_another_name() {
    let data = TempDir::new().expect("a directory");
    let place = data.path().join("backups").display().to_string();
    let server = Server::start(data.path().join("node"), None);
    let client = server.client().await;
    let new = Operations::new;
    let writes: [(&str, Vec<Operations>); 6] = [
        ("counter", vec![new().add(7), new().delete(), new().add(5), new().add(-8)]),
        ("set", vec![new().insert_all(["a", "b", "c"]), new().remove("b")]),
        ("flag", vec![new().enable()]),
        ("max", vec![new().maximum("5"), new().maximum("3")]),
        ("min", vec![new().minimum("5"), new().minimum("3")]),
        (
            "map",
            vec![
                new().field(["visits"]).add(2).field(["last", "agent"]).assign("curl"),
                new().field(["last", "pages"]).insert("/").field(["old"]).assign("x"),
                new().field(["old"]).delete(),
            ],
        ),
    ];
    for (name, rule) in RULES {
        client.admin().create_namespace(name, rule).await.expect("created");
        client.admin().create_namespace(format!("{name}-old"), rule).await.expect("created");
    }
    for name in ["lww", "siblings"] {
        let keys = client.namespace(name);
        keys.put("first", "1").await.expect("written");
        keys.put("second", "2").await.expect("written");
        keys.delete("second").await.expect("deleted");
    }
    for (name, operations) in writes {
        for key in ["first", "second"] {
            for operations in operations.clone() {
                client.namespace(name).mutate(key, operations).await.expect("written");
            }
        }
        client.namespace(name).mutate("second", new().delete()).await.expect("deleted");
    }
    succeeds(&["create", &place], &server).await;

    let read = async |name: &str, key: &str| {
        let found = client.namespace(name).get(key).await.expect("read");
        let versions = found.versions.into_iter();
        versions.map(|version| (version.value, version.typed)).collect::<Vec<_>>()
    };
    for (name, _) in RULES {
        let restored = format!("{name}-old");
        succeeds(&["restore", &place, "-n", name, "--as", &restored], &server).await;
        for key in ["first", "second"] {
            assert_eq!(read(&restored, key).await, read(name, key).await, "{name}/{key}");
        }
        assert!(!read(&restored, "first").await.is_empty());
    }
    // A second attempt must not count twice.
    let again = ["restore", &place, "-n", "counter", "--as", "counter-old"];
    assert!(backup(&again, &server).await.error().contains("restore to an empty one"));
}
