//! Backups and restores of regions in which no node has all shards.

use std::{fs::File, future::poll_fn, path::Path, task::Poll};

use clap::{CommandFactory as _, Parser};
use tempfile::TempDir;
use tombolo_client::proto::{self as pb, Rule};
use tombolo_commands::{DataCommand, Exit, Io};
use tombolo_proto::v1::{
    backup_service_client::BackupServiceClient, namespace_service_client::NamespaceServiceClient,
};
use tombolo_testing::{
    Cluster, TestNode, channel, first_error, in_time, random_bytes, tombolo, values,
    world::{held_by, reason},
};

#[derive(Parser)]
struct Cli {
    #[command(subcommand)]
    command: DataCommand,
}

/// Runs `backup create` in this task, so that it reads nothing while it is not polled.
pub(crate) async fn create_backup(node: &TestNode, place: &Path, log: &Path) -> Exit {
    let (place, address) = (place.to_str().unwrap(), node.config.listen.client.as_str());
    let cli = Cli::parse_from(["tombolo", "backup", "create", place, "-e", address]);
    let io = Io {
        out: Box::new(std::io::sink()),
        err: Box::new(File::create(log).unwrap()),
        input: Box::new(std::io::empty()),
        out_is_tty: false,
        out_is_file: false,
        err_is_tty: false,
        input_is_tty: false,
        env: [].into(),
        interrupt: Box::pin(std::future::pending()),
        open_stored: None,
    };
    tombolo_commands::run(cli.command, Cli::command(), io).await
}

pub(crate) fn has_begun_export(node: &TestNode) -> bool {
    let (dir, mut has_begun) = (node.config.data_dir.join("audit"), false);
    // The first event creates it.
    if !dir.exists() {
        return false;
    }
    tombolo_audit::read(&dir, |line| {
        has_begun |= line.event.method == "ExportShard" && line.event.outcome == "OK";
    })
    .unwrap();
    has_begun
}

/// Two nodes, of which the first hosts all shards.
async fn start(shards: u16) -> Cluster {
    let mut cluster = Cluster::start(&[("us", 1)], shards).await;
    cluster.join_without_replicas("us").await;
    cluster
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_backup_is_restored_into_a_placed_region_whose_shards_can_then_move() {
        let (old, files) = (start(3).await, TempDir::new().unwrap());
        let (client, shards) = (old.client("us").await, old.data_shards());
        old.move_replica(shards[0], 0, 1).await;
        let policy = Some(held_by(&["us"]));
        let namespace = pb::Namespace {
            name: "carts".into(),
            rule: Rule::Lww.into(),
            policy,
            ..Default::default()
        };
        let create =
            pb::CreateNamespaceRequest { namespace: Some(namespace), ..Default::default() };
        NamespaceServiceClient::new(channel(&old.nodes[0]).await)
            .create_namespace(create)
            .await
            .unwrap();
        for number in 0..30 {
            client.namespace("carts").put(format!("k{number}"), number.to_string()).await.unwrap();
        }
        let expected = values(&client, "carts").await;
        old.command("us", "backup create").arg(files.path()).await.succeeds();
        old.stop().await;

        let new = start(3).await;
        new.move_replica(shards[1], 0, 1).await;
        new.command("us", "backup restore").arg(files.path()).await.succeeds();
        new.wait_ready().await;
        new.move_replica(shards[0], 0, 1).await;
        let client = new.client("us").await;
        assert_eq!(values(&client, "carts").await, expected);
        for (key, _) in expected {
            client.namespace("carts").put(key, "new").await.unwrap();
        }
        new.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn no_shard_begins_a_restore_if_one_on_another_node_has_data() {
        let cluster = start(3).await;
        let (client, shards) = (cluster.client("us").await, cluster.data_shards());
        cluster.move_replica(shards[1], 0, 1).await;
        client
            .namespace("default")
            .put(cluster.keys_in(shards[1], "k", 1).remove(0), "v")
            .await
            .unwrap();

        let begin = pb::ImportShardRequest {
            shard: shards[0].0.into(),
            incarnation: 2,
            ..Default::default()
        };
        let refusal = client.admin().import_part(begin).await.unwrap_err();
        assert_eq!(refusal.reason(), Some("REGION_NOT_EMPTY"));
        assert!(
            refusal.to_string().contains(&format!("shard {} has data", shards[1])),
            "{refusal}"
        );
        cluster.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_backup_is_complete_although_its_shard_moves_during_the_export() {
        let (cluster, files) = (start(2).await, TempDir::new().unwrap());
        let (shard, keys) =
            (cluster.data_shards()[0], cluster.client("us").await.namespace("default"));
        // More than the buffers on the way take.
        for (seed, key) in (0..).zip(cluster.keys_in(shard, "k", 40)) {
            keys.put(key, random_bytes(seed, 600 << 10)).await.unwrap();
        }
        let (place, log) = (files.path().join("backups"), files.path().join("log"));
        let mut backup = Box::pin(create_backup(&cluster.nodes[1], &place, &log));
        let begun = poll_fn(|context| match has_begun_export(&cluster.nodes[0]) {
            true => Poll::Ready(()),
            false => backup.as_mut().poll(context).map(|exit| panic!("ended with {exit:?}")),
        });
        in_time("the export has begun", begun).await;
        let mut service = BackupServiceClient::new(channel(&cluster.nodes[1]).await);
        let request = pb::ExportShardRequest {
            shard: shard.0.into(),
            keeps_policies: true,
            ..Default::default()
        };
        let mut relayed = service.export_shard(request).await.unwrap().into_inner();

        cluster.move_replica(shard, 0, 1).await;

        assert_eq!(reason(&first_error(&mut relayed).await), "NO_LEADER");
        let (exit, log) = (backup.await, std::fs::read_to_string(&log).unwrap());
        assert_eq!(exit, Exit::Ok, "{log}");
        assert!(log.contains("reading the shard again"), "{log}");
        assert!(log.contains(&format!("shard {shard}: 40 records")), "{log}");
        tombolo("backup verify").arg(&place).await.succeeds();
        cluster.stop().await;
    }
}
