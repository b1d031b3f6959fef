//! What releases store from level 5 on: indexes, erasures and continuous backups.

use std::fs;

use serde_json::{Value, json};
use tombolo_testing::{connect, wait_until};

use super::{REGIONS, release::Release, values};

/// Needs regions that have converged.
pub(super) async fn indexes_follow_new_writes(release: &Release) {
    let paid = r#"{"status": "paid", "placed": 1}"#;
    release.succeeds("eu", &["put", "order/1", paid, "-n", "indexed"]).await;
    let query = ["query", "by-status", "--eq", "paid", "-n", "indexed"];
    for region in REGIONS {
        wait_until(&format!("the index of {region} has the write"), async || {
            let found = values(&release.output(&release.endpoint(region), &query).await);
            found.iter().map(|result| &result[0]).eq([&json!("order/2"), &json!("order/1")])
        })
        .await;
    }
}

/// The split region has stopped right after it began to erase `ada`.
pub(super) async fn the_interrupted_erasure_finishes(release: &Release) {
    let endpoint = release.endpoint("us");
    wait_until("the erasure has finished", async || {
        let list = release.output(&endpoint, &["erase", "--list", "-n", "forgotten"]).await;
        list[0]["erasures"][0]["finished"] == true
    })
    .await;
    let history = release.run_at(&endpoint, &["history", "ada", "-n", "forgotten"]).await;
    assert!(!history.out.contains("secret"), "{history:?}");
}

pub(super) async fn its_continuous_backup_can_be_restored(name: &str) {
    let mut release = Release::unpack(name);
    let server = release.add_server("restored", &[]);
    connect(vec![server.clone()]).await;
    let until = fs::read_to_string(release.path("followed-until")).unwrap();
    release.succeeds_at(&server, &["backup", "verify", "followed"]).await;
    let restore = ["backup", "restore", "followed", "--at", until.trim(), "--rehome"];
    release.succeeds_at(&server, &restore).await;
    let found = values(&release.output(&server, &["scan", "-n", "archived"]).await);
    let pair = |result: &Value| json!([result[0], result[1][0]["data"]]);
    assert_eq!(
        Value::from_iter(found.iter().map(pair)),
        json!([["added", "in-segment"], ["kept", "in-backup"], ["replaced", "in-segment"]])
    );
}
