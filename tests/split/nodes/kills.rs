//! A split during which all server processes are killed, again and again.

use std::{path::Path, time::Duration};

use futures::{StreamExt as _, future::join_all, stream};
use tombolo_client::{Consistency, Keyspace};
use tombolo_testing::{
    SMALL_FILES, Server, connect, in_time, key_argument, random_bytes, repeat_until, server_ports,
    wait_until,
};

/// The lines with which the steps end. A kill follows within milliseconds.
const LOG_LINES: [&str; 6] = [
    "preparing a split",
    "prepared a split",
    "sealed a shard",
    "built the children of a shard",
    "a shard has split",
    "dropped a shard that has split",
];
const SHARDS: u32 = 8;
const KEYS_PER_STEP: usize = 8;
/// More than the first portion of a copy takes, and no blobs. So the children get table files.
const BULK_KEYS: u16 = 400;
const BULK_BYTES: usize = 3000;
/// The prefix of keys whose commit a follower may not have learned.
const LATER: &str = "later";

async fn start_region(dir: &Path, is_encrypted: bool) -> Vec<Server> {
    let mut servers: Vec<Server> = Vec::new();
    for number in 0..3 {
        let (ports, data_dir) = (server_ports(), dir.join(number.to_string()));
        let mut arguments = Server::arguments(ports, servers.first());
        arguments.extend(SMALL_FILES.map(str::to_owned));
        arguments.extend(["--set=shards=2", "--set=placement.split_delay=0s"].map(str::to_owned));
        arguments.extend(is_encrypted.then(|| key_argument(&data_dir)));
        servers.push(Server::start_with(data_dir, ports, &arguments));
        servers[number].client().await;
    }
    let admin = servers[0].client().await.admin();
    wait_until("all nodes vote", async || {
        admin.placement().await.is_ok_and(|it| it.placed && it.stable)
    })
    .await;
    servers
}

/// The node that logs the line `absence` stays down until the split is finished.
async fn kill_after_each_step(is_encrypted: bool, absence: Option<&str>) {
    let dir = tempfile::tempdir().unwrap();
    let mut servers = start_region(dir.path(), is_encrypted).await;
    let client = connect(servers.iter().map(Server::address).collect()).await;
    let (keys, admin) = (client.namespace("default"), client.admin());
    let is_finished = async || admin.split_status().await.is_ok_and(|it| it.finished);
    let write = async |prefix: &str| {
        for key in (0..KEYS_PER_STEP).map(|number| format!("{prefix} {number}")) {
            wait_until("a key is written", async || keys.put(key.clone(), "value").await.is_ok())
                .await;
        }
    };
    let put_bulk = async |(key, value): (String, Vec<u8>)| {
        let is_written = async || keys.put(key.clone(), value.clone()).await.is_ok();
        wait_until("a key is written", is_written).await;
    };
    stream::iter((0..BULK_KEYS).map(bulk)).for_each_concurrent(16, put_bulk).await;
    write("first").await;
    admin.split_shards(SHARDS).await.unwrap();
    let (mut absent, (restarted, restarts)) = (None, futures::channel::mpsc::unbounded());
    // A line that no node logs after the last restart fails the test, so each kill hits its step.
    let kills = async {
        for line in LOG_LINES {
            let logged = async {
                while !servers.iter().any(|it| it.log().contains(line)) {
                    tokio::time::sleep(Duration::from_millis(2)).await;
                }
            };
            in_time(line, logged).await;
            join_all(servers.iter_mut().map(Server::kill)).await;
            if absence == Some(line) {
                let sealer = servers.iter().position(|it| it.log().contains(line));
                absent = Some(servers.remove(sealer.unwrap()));
            }
            servers.iter_mut().for_each(|it| it.start_again(&[]));
            restarted.unbounded_send(line).unwrap();
        }
        restarted.close_channel();
    };
    tokio::join!(kills, restarts.for_each(write));
    wait_until("the split is finished", is_finished).await;
    let Some(mut returned) = absent else {
        for server in &servers {
            assert_has_all_keys(&server.client().await.namespace("default")).await;
        }
        return;
    };
    returned.start_again(&[]);
    let alone = returned.client().await.namespace("default");
    // These writes to every shard need its replicas. After them, no other node can answer for it.
    servers[0].kill().await;
    stream::iter((0..100).map(|number| (format!("{LATER} {number}"), Vec::new())))
        .for_each_concurrent(16, put_bulk)
        .await;
    servers[1].kill().await;
    assert_has_all_keys(&alone).await;
}

fn bulk(number: u16) -> (String, Vec<u8>) {
    (format!("bulk {number:03}"), random_bytes(number.into(), BULK_BYTES))
}

async fn assert_has_all_keys(keys: &Keyspace) {
    let scan = async || {
        let mut found =
            keys.scan().consistency(Consistency::Local).collect().await.unwrap_or_default();
        found.retain(|it| !it.key.starts_with(LATER.as_bytes()));
        found
    };
    let count = (LOG_LINES.len() + 1) * KEYS_PER_STEP + usize::from(BULK_KEYS);
    let found = repeat_until("a node has all keys", scan, |it| it.len() == count).await;
    let found = found.iter().filter(|it| it.key.starts_with(b"bulk"));
    let expected = (0..BULK_KEYS).map(|number| bulk(number).1);
    assert!(found.map(|it| it.versions[0].value.to_vec()).eq(expected));
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_split_of_encrypted_nodes_survives_these_kills_too() {
        Box::pin(kill_after_each_step(true, None)).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_node_that_is_killed_at_the_seal_and_returns_after_the_split_gets_all_keys() {
        Box::pin(kill_after_each_step(false, Some("sealed a shard"))).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_split_ends_and_loses_nothing_if_all_nodes_are_killed_after_each_step() {
        Box::pin(kill_after_each_step(false, None)).await;
    }
}
