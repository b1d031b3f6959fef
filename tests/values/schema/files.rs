//! Where the files of policies arrive, and who may read them.

use tombolo::config::Config;
use tombolo_client::Client;
use tombolo_proto::v1::namespace_service_client::NamespaceServiceClient;
use tombolo_testing::{TestNode, channel, create_user, grant, with_cluster_key, with_token};

use super::*;

async fn schema_hash(client: &Client, name: &str) -> String {
    client.admin().get_namespace(name).await.unwrap().policy.unwrap().schema.unwrap().hash
}

/// The file that one node returns, or the reason of its refusal.
async fn fetch(node: &TestNode, secret: &str, name: &str, hash: &str) -> String {
    let message = pb::GetAttachmentRequest { name: name.into(), hash: hash.into() };
    let request = match secret {
        "" => tonic::Request::new(message),
        _ => with_token(message, secret),
    };
    match NamespaceServiceClient::new(channel(node).await).get_attachment(request).await {
        Ok(reply) => {
            String::from_utf8_lossy(&reply.into_inner().attachment.unwrap().content).into_owned()
        }
        Err(status) => reason(&status),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_gets_a_schema_with_a_snapshot_and_checks_values_when_it_leads() {
    let small_log = |config: &mut Config| {
        config.raft_log.retain_bytes = 1 << 16;
        config.storage.flush_log_bytes = 1 << 16;
        config.raft.balance = false;
    };
    let mut world = World::start_with(&[("us", 3)], small_log).await;
    let (us, groups) = (world.client("us"), |node: &TestNode| {
        node.running().consensus().groups().iter().map(|it| it.metrics()).collect::<Vec<_>>()
    });
    world.create("orders", pb::Rule::Lww, held_by_all()).await;
    world.cluster.nodes[2].stop().await;
    let request = update("orders", with_schema(held_by_all(), STRICT), &[]);
    us.admin().update_namespace(request).await.unwrap();
    world.wait_finished("orders").await;
    let hash = schema_hash(&us, "orders").await;

    let last_logs: Vec<_> = groups(&world.cluster.nodes[0]).iter().map(|it| it.last_log).collect();
    wait_until("the others have purged the schema from their logs", async || {
        for key in 0..8 {
            us.namespace("default").put(key.to_string(), vec![7; 4000]).await.unwrap();
        }
        // The leader keeps its log for ten seconds after the node's last response.
        tokio::time::sleep(Duration::from_millis(500)).await;
        let has_purged =
            |node| groups(node).iter().zip(&last_logs).all(|(it, last)| *last < it.purged);
        world.cluster.nodes[..2].iter().all(has_purged)
    })
    .await;

    world.cluster.nodes[2].start().await;
    world.cluster.wait_ready().await;
    world.cluster.make_leader(2).await;
    assert_eq!(violation(us.namespace("orders").put("a", OLD).await)[1], "minimum");
    us.namespace("orders").put("a", VALID).await.unwrap();
    assert_eq!(fetch(&world.cluster.nodes[2], "", "orders", &hash).await, STRICT);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn users_of_a_namespace_get_its_present_schema_and_observers_all() {
    let mut world = World::start_with(&[("us", 1)], with_cluster_key).await;
    let us = world.client("us");
    world.create("other", pb::Rule::Lww, with_schema(held_by_all(), "{}")).await;
    world.create("orders", pb::Rule::Lww, with_schema(held_by_all(), LOOSE)).await;
    let (foreign, earlier) = (schema_hash(&us, "other").await, schema_hash(&us, "orders").await);
    world.apply("orders", with_schema(held_by_all(), STRICT)).await;
    let present = schema_hash(&us, "orders").await;

    let (denied, missing) = ("PERMISSION_DENIED", "ATTACHMENT_NOT_FOUND");
    let mut users = vec![(String::new(), ["UNAUTHENTICATED"; 3])];
    for (name, verb, namespace, expected) in [
        ("reader", pb::Verb::Read, "orders", [STRICT, missing, missing]),
        ("writer", pb::Verb::Write, "orders", [STRICT, missing, missing]),
        ("stranger", pb::Verb::Read, "other", [denied; 3]),
        ("observer", pb::Verb::Observe, "", [STRICT, LOOSE, missing]),
    ] {
        users.push((create_user(&us, name, vec![grant(verb, namespace, "")]).await.1, expected));
    }
    let node = world.cluster.node("us");
    node.stop().await;
    node.config.access.admins = vec!["admin".to_owned()];
    node.start().await;
    world.cluster.wait_ready().await;

    for (secret, expected) in users {
        let mut found = Vec::new();
        for hash in [&present, &earlier, &foreign] {
            found.push(fetch(&world.cluster.nodes[0], &secret, "orders", hash).await);
        }
        assert_eq!(found, expected);
    }
    world.stop().await;
}
