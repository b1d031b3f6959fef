//! The second archive of a release: an encrypted region whose shards are placed, and split twice.
//!
//! `scripts/lib/release-split-data` has stopped it in the middle of a third split.

use tombolo_testing::{connect, is_full_size, wait_until};

use super::{has_scanned_values, level_4, level_5, release::Release};

const NODES: [&str; 4] = ["us-1", "us-2", "us-3", "us-4"];
const WITHOUT_DELAY: &str = "--set=placement.split_delay=0s";

async fn start_all(release: &mut Release, arguments: &[&str]) {
    for node in NODES {
        release.start(node, arguments);
    }
    let endpoint = release.endpoint("us");
    wait_until("the region is healthy", async || {
        release.run_at(&endpoint, &["ctl", "status", "--fail"]).await.is_success()
    })
    .await;
}

pub(super) async fn its_cluster_answers_during_a_split(name: &str) {
    let mut release = Release::unpack_split(name);
    start_all(&mut release, &[]).await;
    release.answers_as_before().await;
    if release.listed.has_level_4() {
        level_4::the_interrupted_commit_takes_effect_once(&release).await;
    } else {
        release
            .refuses("us", &["ctl", "shards", "split", "--cancel"], "below release level 4")
            .await;
    }
    if release.listed.has_level_5() {
        level_5::the_interrupted_erasure_finishes(&release).await;
    }
    if is_full_size() {
        finishes_the_split(&mut release).await;
    }
    release.succeeds("us", &["put", "new", "value", "-n", "secret"]).await;
}

async fn finishes_the_split(release: &mut Release) {
    for node in NODES {
        release.kill(node).await;
    }
    start_all(release, &[WITHOUT_DELAY]).await;
    release.succeeds("us", &["ctl", "shards", "split", "8", "--yes", "--wait"]).await;
    has_scanned_values(release, "us", &release.endpoint("us")).await;
}

pub(super) async fn its_backup_of_split_shards_can_be_restored(name: &str) {
    let mut release = Release::unpack_split(name);
    // A namespace requires encryption.
    let settings = ["--shards=1", "--set=storage.key_file=master.key", WITHOUT_DELAY];
    let server = release.add_server("restored", &settings);
    connect(vec![server.clone()]).await;
    let restore = ["backup", "restore", "backup", "--identity", "backup.key", "--rehome"];
    release.succeeds_at(&server, &restore).await;
    has_scanned_values(&release, "us", &server).await;
}
