//! What releases store from level 4 on, and no answer shows: the parts of commits over several shards.

use std::fs;

use serde_json::json;
use tombolo_testing::wait_until;

use super::{release::Release, values};

/// The counters of the namespace `accounts`, in ascending order.
async fn balances(release: &Release, region: &str) -> Vec<i64> {
    let scan = release.output(&release.endpoint(region), &["scan", "-n", "accounts"]).await;
    let mut balances: Vec<i64> = values(&scan)
        .iter()
        .map(|account| account[1][0]["counter"].as_str().unwrap().parse().unwrap())
        .collect();
    balances.sort_unstable();
    balances
}

/// Needs regions that have converged. When the release stopped, only us had the second transfer.
pub(super) async fn commits_have_arrived_whole(release: &Release) {
    let (answers, eu) = (release.answers(), release.endpoint("eu"));
    let transfer = answers.iter().find(|answer| answer.command.last().unwrap() == "8-7").unwrap();
    release.run_at(&eu, &transfer.command).await.succeeds();
    assert_eq!(balances(release, "eu").await, [2; 8]);
    let list = release.run_at(&eu, &["ctl", "region", "incomplete-commits"]).await;
    let list: serde_json::Value = serde_json::from_str(&list.out).unwrap();
    assert_eq!(list["commits"], json!([]));
}

/// The split region has stopped with a prepared part of a transfer between two of its 16 accounts.
pub(super) async fn the_interrupted_commit_takes_effect_once(release: &Release) {
    let transferred = [&[9][..], &[10; 14], &[11]].concat();
    wait_until("the commit is aborted or whole", async || {
        let found = balances(release, "us").await;
        found == [10; 16] || found == transferred
    })
    .await;
    let commit = fs::read_to_string(release.path("commit")).unwrap();
    release.succeeds("us", &commit.split_whitespace().collect::<Vec<_>>()).await;
    assert_eq!(balances(release, "us").await, transferred);
}
