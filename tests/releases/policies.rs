//! What releases store from level 2 on: policies, and with them tokens and the position of a sink.

use axum::{Router, routing::post};
use bytes::Bytes;
use serde_json::Value;
use tokio::{net::TcpListener, sync::mpsc};
use tombolo_testing::{TIMEOUT, tombolo};

use super::release::Release;

/// Writes that break a policy in every region, each with the reason for its refusal.
const REFUSED: [(&[&str], &str); 3] = [
    (&["patch", "ada", r#"{"age": "old"}"#, "-n", "documents"], "SCHEMA_VIOLATION"),
    (&["mutate", "ada", "a:enable", "--ttl", "3001days", "-n", "retained"], "TTL_NOT_ALLOWED"),
    (&["mutate", "lemons", "add=-8", "-n", "bounded"], "COUNTER_INSUFFICIENT"),
];
/// Subtracts all that is left of the bounded counter, for which it needs the rights of every region.
const SELL_OUT: [&str; 5] = ["mutate", "lemons", "add=-7", "-n", "bounded"];

pub(super) async fn are_in_force(release: &Release) {
    for (command, reason) in REFUSED {
        release.refuses("eu", command, reason).await;
    }
    release.succeeds("eu", &SELL_OUT).await;
    release.succeeds("eu", &["put", "eu/new", "value", "-n", "homes"]).await;
    release.refuses("eu", &["put", "us/new", "value", "-n", "homes"], "NOT_HOME").await;
    // Since the failover, us is the home.
    let endpoint = release.endpoint("eu");
    let forwarded = release.output(&endpoint, &["put", "new", "value", "-n", "moved"]).await;
    assert_eq!(forwarded[0]["dot"]["region"], 1);
}

/// Checks a server that has restored the backup of eu.
pub(super) async fn are_restored(release: &Release, server: &str) {
    for (command, reason) in REFUSED {
        release.refuses_at(server, command, reason).await;
    }
    release.succeeds_at(server, &SELL_OUT).await;
    release.refuses_at(server, &["scan", "-n", "erased"], "NOT_HOLDER").await;
    let merging = release.output(server, &["get", "contested", "-n", "merging"]).await;
    assert_eq!(merging[0]["merged"]["value"]["data"], "longest", "{merging}");
    for answer in release.answers().iter().filter(|it| it.command.contains(&"access".to_owned())) {
        answer.assert_in(&release.output(server, &answer.command).await);
    }
}

/// Only a node with access control checks tokens, so eu starts alone with it.
pub(super) async fn its_tokens_are_checked(name: &str) {
    let mut release = Release::unpack(name);
    release.start_eu_with_tls(&["--set=access.admins=[\"admin\"]"]).await;
    let tls = ["--ca", "certs/ca.crt", "--server-name", "eu.released.tombolo.internal"];
    let get = |key, token| [&["get", key, "--token-file", token][..], &tls].concat();
    release.succeeds("eu", &get("key-2", "valid.token")).await;
    release.refuses("eu", &get("key-2", "revoked.token"), "revoked").await;
    let resident = |key| [get(key, "valid.token"), vec!["-n", "resident"]].concat();
    release.succeeds("eu", &resident("eu")).await;
    release.refuses("eu", &resident("us"), "PERMISSION_DENIED").await;
}

/// The sink continues at its position: without a snapshot, and with the key that it had not delivered.
pub(super) async fn the_sink_resumes(release: &Release) {
    let (sender, mut batches) = mpsc::unbounded_channel();
    let receive = move |body: Bytes| {
        sender.send(body).unwrap();
        std::future::ready(())
    };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/", listener.local_addr().unwrap());
    let receiver = axum::serve(listener, Router::new().route("/", post(receive)));

    let sink = tombolo("sink run feed -n fed --webhook").arg(&url);
    let mut sink = sink.at(&release.endpoint("us")).spawn();
    let batch = tokio::select! {
        batch = tokio::time::timeout(TIMEOUT, batches.recv()) => batch.expect("a delivery").unwrap(),
        outcome = sink.end() => panic!("{outcome:?}"),
        result = receiver => panic!("the receiver has ended: {result:?}"),
    };
    drop(sink);
    let events: Vec<Value> = serde_json::from_slice(&batch).unwrap();
    let is_next = |event: &Value| event["op"] == "c" && event["after"]["key"] == "undelivered";
    assert!(matches!(&events[..], [only] if is_next(only)), "{events:?}");
}
