//! The audit log of running nodes.

use tombolo_audit::{Event, Line};
use tombolo_client::{
    Client,
    proto::{Rule, Verb},
};
use tombolo_testing::{Cluster, TIMEOUT, create_user, grant, tombolo, wait_until};

use crate::security::access::{connect, protect};

/// A client that does not repeat slow calls. The log has every attempt.
pub(crate) async fn without_repeats(client: Client) -> Client {
    client.reconnect(|it| it.attempt_timeout = TIMEOUT).await.expect("the region responds")
}

/// The lines of a stopped node's log, which must be intact.
fn lines(data_dir: &std::path::Path) -> Vec<Line> {
    let dir = data_dir.join("audit");
    assert_eq!(tombolo_audit::verify(&dir, &[]).expect("a log").problems, []);
    let mut lines = Vec::new();
    tombolo_audit::read(&dir, |line| lines.push(line)).expect("a log");
    lines
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_audit_log_has_operator_commands_and_the_data_calls_of_selected_namespaces() {
    let mut cluster = Cluster::start_configured(&[("us", 1)], 1, |config| {
        config.audit.data_namespaces = vec!["carts".to_owned()];
    })
    .await;
    let client = without_repeats(cluster.client("us").await).await;
    client.admin().create_namespace("carts", Rule::Lww).await.expect("created");
    client.admin().create_namespace("carts", Rule::Lww).await.expect_err("it exists");
    for namespace in ["carts", "default"] {
        client.namespace(namespace).put("key", "secret").await.expect("written");
        client.namespace(namespace).get("key").await.expect("read");
    }
    let node = cluster.node("us");
    node.stop().await;
    node.start().await;
    node.stop().await;

    let lines = lines(&node.config.data_dir);
    let text = |event: &Event| {
        let Event { method, namespace, outcome, reason, .. } = event;
        format!("{method} {namespace} {outcome} {reason}").trim_end().to_owned()
    };
    let events: Vec<_> = lines.iter().map(|line| text(&line.event)).collect();
    let expected = [
        "NodeStarted  OK",
        "CreateNamespace  STARTED",
        "CreateNamespace carts OK",
        "CreateNamespace  STARTED",
        "CreateNamespace carts ALREADY_EXISTS NAMESPACE_EXISTS",
        "Put carts OK",
        "Get carts OK",
        "NodeStopped  OK",
        "NodeStarted  OK",
        "NodeStopped  OK",
    ];
    assert_eq!(events, expected);
    let started = lines.iter().filter_map(|line| line.event.started);
    assert_eq!(started.collect::<Vec<_>>(), [2, 4]);
    assert!(lines[1].event.address.starts_with("127.") && lines[1].node == "us-1");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_lines_of_a_command_name_its_target_and_no_secret() {
    let mut cluster = Cluster::start(&[("us", 1)], 1).await;
    let client = without_repeats(cluster.client("us").await).await;
    let admin = client.admin();
    admin.create_namespace("carts", Rule::Lww).await.expect("created");
    let (id, secret) = create_user(&client, "app", vec![grant(Verb::Read, "carts", "")]).await;
    let (next, _) = admin.rotate_token(&id, None).await.expect("rotated");
    admin.revoke_token(&id).await.expect("revoked");
    admin.revoke_token(&secret).await.expect_err("a secret is no id");
    admin.create_namespace(&secret, Rule::Lww).await.expect_err("a secret is no name");
    admin.pause_link("eu").await.expect_err("there is no such region");
    admin.fence_region("eu").await.expect_err("there is no such region");
    admin.remove_node(7, Some(8)).await.expect_err("there is no such node");
    let node = cluster.node("us");
    node.stop().await;

    // As JSON, in which the logs are stored and shown.
    let lines = serde_json::to_value(lines(&node.config.data_dir)).unwrap();
    assert!(!lines.to_string().contains("tbl1_"), "{lines}");
    let text = |line: &serde_json::Value| {
        Some(format!("{} {}", line["method"].as_str()?, line["target"].as_str()?))
    };
    let mut targets: Vec<_> = lines.as_array().unwrap().iter().filter_map(text).collect();
    let named = targets.len();
    targets.dedup();
    let expected = [
        "CreateNamespace namespace:carts".to_owned(),
        "CreateRole role:app".to_owned(),
        "CreateUser user:app".to_owned(),
        "CreateToken user:app".to_owned(),
        format!("CreateToken user:app token:{id}"),
        format!("RotateToken token:{id}"),
        format!("RotateToken token:{id} user:app successor:{}", next.id),
        format!("RevokeToken token:{id}"),
        format!("RevokeToken token:{id} user:app"),
        "RevokeToken token:?".to_owned(),
        "CreateNamespace namespace:?".to_owned(),
        "PauseLink region:eu".to_owned(),
        "FenceRegion region:eu".to_owned(),
        "RemoveNode node:7 replacement:8".to_owned(),
    ];
    assert_eq!(targets, expected);
    assert_eq!(named, lines.as_array().unwrap().len() - 2, "all but the start and the stop");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_region_proves_that_lines_were_removed_before_a_restart() {
    let (mut cluster, us, eu) = Cluster::start_pair(1).await;
    let (_, token) = create_user(&us, "boss", vec![grant(Verb::Admin, "", "")]).await;
    let has_token = async || !eu.admin().list_tokens(None).await.expect("tokens").is_empty();
    wait_until("eu has the token", has_token).await;
    protect(&mut cluster).await;
    let eu = connect(&cluster, "eu", &token).await.admin();
    let runs = async || eu.list_audit_heads("us-1").await.expect("heads").len();
    wait_until("eu has a head", async || runs().await == 1).await;

    let eu_address = cluster.node("eu").config.listen.client.clone();
    let node = cluster.node("us");
    let dir = node.config.data_dir.clone();
    let verify =
        || tombolo("audit verify --stored").arg(&dir).at(&eu_address).env("TOMBOLO_TOKEN", &token);
    verify().await.succeeds();

    node.stop().await;
    let file = dir.join("audit/00000000000000000001.jsonl");
    let text = std::fs::read_to_string(&file).expect("a log");
    let (first, removed) = text.split_once('\n').expect("several lines");
    std::fs::write(&file, format!("{first}\n")).expect("written");
    node.start().await;
    cluster.wait_ready().await;
    let us = connect(&cluster, "us", &token).await.admin();
    // The log becomes longer than before.
    for number in 0..removed.lines().count() {
        us.create_role(format!("role-{number}"), vec![]).await.expect("created");
    }
    wait_until("eu has a head of the new run", async || runs().await == 2).await;
    assert_eq!(tombolo_audit::verify(&dir.join("audit"), &[]).expect("a log").problems, []);
    let verified = verify().await;
    assert!(verified.code == Some(4) && verified.out.contains("replaced"), "{verified:?}");
    cluster.stop().await;
}
