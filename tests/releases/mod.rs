//! The data of every release, in the archives of this folder: this version must open it whole.
//!
//! `scripts/release-data` adds an archive, and describes what is in it.

mod level_3;
mod level_4;
mod level_5;
mod lift;
mod policies;
mod release;
mod replay;
mod split;

use std::{fs, time::Duration};

use serde_json::Value;
use tokio::time::Instant;
use tombolo::config::{Config, ConfigError, LoadedConfig, Origin};
use tombolo_core::ShardId;
use tombolo_storage::NEWEST_FORMAT_VERSION;
use tombolo_testing::{
    TIMEOUT, connect, is_full_size, metric_at, tombolo, wait_for_voters, wait_until,
};

use self::{
    level_5::its_continuous_backup_can_be_restored,
    policies::its_tokens_are_checked,
    release::{Answer, Listed, Release},
    split::{its_backup_of_split_shards_can_be_restored, its_cluster_answers_during_a_split},
};

/// The release with store format 5, a default of 16 shards, and no TLS.
const FIRST: &str = "0.1";
const SECOND: &str = "0.2";
const REGIONS: [&str; 3] = ["us", "eu", "ap"];

/// Declares the tests of each release: those of all, and the listed ones. The test of its whole cluster stands in the
/// module in parentheses, which is `slow` for all releases but the newest.
macro_rules! tests_of_releases {
    ($($module:ident ($place:ident): $name:literal $(, $test:ident)*;)*) => {
        $(mod $module {
            mod $place {
                #[tokio::test]
                async fn its_cluster_answers_as_before_and_works_with_this_version() {
                    crate::releases::answers_as_before_and_works($name).await;
                }
            }

            #[test]
            fn replaying_its_log_gives_the_data_that_it_had() {
                super::replay::gives_the_same_data($name);
            }

            $(#[tokio::test]
            async fn $test() {
                super::$test($name).await;
            })*
        })*

        #[test]
        fn every_release_has_its_tests() {
            assert_eq!(Listed::all().map(|it| it.name).collect::<Vec<_>>(), [$($name),*]);
        }
    };
}

tests_of_releases! {
    // It had no backups.
    release_0_1 (slow): "0.1";
    release_0_2 (slow): "0.2", its_backup_can_be_restored;
    release_0_3 (slow): "0.3", its_backup_can_be_restored, its_tokens_are_checked;
    release_0_4 (slow): "0.4", its_backup_can_be_restored, its_tokens_are_checked,
        its_cluster_answers_during_a_split, its_backup_of_split_shards_can_be_restored;
    release_0_5 (slow): "0.5", its_backup_can_be_restored, its_tokens_are_checked,
        its_cluster_answers_during_a_split, its_backup_of_split_shards_can_be_restored;
    release_0_6 (newest): "0.6", its_backup_can_be_restored, its_tokens_are_checked,
        its_cluster_answers_during_a_split, its_backup_of_split_shards_can_be_restored,
        its_continuous_backup_can_be_restored;
}

/// Restores the newest of `backups` on a new server, and returns its address.
async fn restore(release: &mut Release, backups: &str, shards: u16) -> String {
    let address = release.add_server("restored", &["--shards", &shards.to_string()]);
    connect(vec![address.clone()]).await;
    release.succeeds_at(&address, &["backup", "verify", backups]).await;
    // With policies, a backup lacks the namespace that only another region held.
    let options: &[&str] =
        if release.listed.has_policies() { &["--rehome", "--accept", "loss"] } else { &[] };
    let restore = [&["backup", "restore", backups], options].concat();
    release.succeeds_at(&address, &restore).await;
    address
}

/// The scans that a region answered.
fn scans(release: &Release, region: &str) -> Vec<Answer> {
    let is_scan = |answer: &Answer| answer.region == region && answer.command[0] == "scan";
    release.answers().into_iter().filter(is_scan).collect()
}

/// The keys and values that a scan prints.
fn values(output: &Value) -> Vec<Value> {
    let values = |result: &Value| {
        let versions = result["versions"].as_array().unwrap().iter();
        let values: Vec<&Value> = versions.map(|version| &version["value"]).collect();
        serde_json::json!([result["key"], values])
    };
    output[0]["results"].as_array().unwrap().iter().map(values).collect()
}

/// Checks that a server has the values of all scans that a region answered.
async fn has_scanned_values(release: &Release, region: &str, server: &str) {
    for scan in scans(release, region) {
        let found = release.output(server, &scan.command).await;
        assert_eq!(values(&found), values(&scan.output), "{:?}", scan.command);
    }
}

/// Waits until `ctl verify` finds a namespace equal in us and in the other ones of its `holders`.
async fn wait_until_equal(release: &Release, namespace: &str, holders: &[&str]) {
    for other in holders.iter().filter(|region| **region != "us") {
        let (us, other) = (release.endpoint("us"), release.endpoint(other));
        let verify = ["ctl", "verify", &us, &other, "-n", namespace];
        wait_until(&format!("`{namespace}` is equal at {other}"), async || {
            release.run_at(&us, &verify).await.is_success()
        })
        .await;
    }
}

/// Resumes the links, and checks that the backlog and the unfinished repair arrive.
async fn converge(release: &Release) {
    release.succeeds("us", &["ctl", "link", "limit", "eu", "0"]).await;
    for region in REGIONS {
        for peer in REGIONS.into_iter().filter(|peer| *peer != region) {
            release.succeeds(region, &["ctl", "link", "resume", peer]).await;
        }
    }
    let answers = release.answers();
    for scan in scans(release, "us") {
        let namespace = scan.command.last().unwrap();
        let has_answered = |region: &&str| {
            answers.iter().any(|it| it.region == *region && it.command == scan.command)
        };
        let (holders, others): (Vec<&str>, Vec<&str>) = REGIONS.into_iter().partition(has_answered);
        wait_until_equal(release, namespace, &holders).await;
        for region in others {
            release.refuses(region, &["scan", "-n", namespace], "NOT_HOLDER").await;
        }
        for region in holders {
            let found = values(&release.output(&release.endpoint(region), &scan.command).await);
            if namespace == "repaired" {
                let is_replaced = |it: &&Value| it[1][0]["data"] == "replaced";
                assert_eq!((found.len(), found.iter().filter(is_replaced).count()), (60, 1));
            } else {
                assert_eq!(found, values(&scan.output), "`{namespace}` in {region}");
            }
        }
    }
    repeat_request(release).await;
}

/// Repeats a request that the release has executed in us.
async fn repeat_request(release: &Release) {
    // Regions derive the result of a request from its change.
    for region in REGIONS {
        let repeated = ["mutate", "visits", "add=1", "-n", "counter", "--request-id", "8-3"];
        release.succeeds(region, &repeated).await;
        let endpoint = release.endpoint(region);
        let visits = release.output(&endpoint, &["get", "visits", "-n", "counter"]).await;
        assert_eq!(visits[0]["versions"][0]["value"]["counter"], "26", "in {region}");
    }
}

async fn store_format(release: &Release, node: &str) -> f64 {
    let http = load(release, node, &[]).unwrap().config.listen.http;
    metric_at(&http, "tombolo_store_format").await
}

/// Finishes the upgrade in all regions, and kills all nodes of us in between.
async fn finish_upgrade(release: &mut Release) {
    const US: [&str; 3] = ["us-1", "us-2", "us-3"];
    for node in US.into_iter().chain(["eu-1", "ap-1"]) {
        release.wait_for_line(node, "node started").await;
        assert_eq!(store_format(release, node).await, f64::from(NEWEST_FORMAT_VERSION), "{node}");
    }
    let status = release.output(&release.endpoint("eu"), &["ctl", "upgrade", "status"]).await;
    assert_eq!(status[0]["level"], 5);
    assert_eq!(status[0]["state"], "canFinish");
    finish_in(release, "eu").await;
    finish_in(release, "us").await;
    release.succeeds("us", &["put", "before-kill", "value"]).await;
    for node in US {
        release.kill(node).await;
    }
    for node in US {
        release.start(node, &[]);
    }
    for node in US {
        release.wait_for_line(node, "node started").await;
    }
    release.wait_until_serving("us").await;
    release.succeeds("us", &["get", "before-kill"]).await;
    repeat_request(release).await;
    finish_in(release, "ap").await;
}

async fn finish_in(release: &Release, region: &str) {
    let endpoint = release.endpoint(region);
    wait_until(&format!("{region} has finished the upgrade"), async || {
        release.run_at(&endpoint, &["ctl", "upgrade", "finish"]).await.is_success()
    })
    .await;
}

async fn answers_as_before_and_works(name: &str) {
    let mut release = Release::unpack(name);
    // One region at a time. Without us-1, the last writes of us are only in the Raft log of us-2.
    for (region, nodes) in REGIONS.into_iter().zip([&["us-2", "us-3"][..], &["eu-1"], &["ap-1"]]) {
        for node in nodes {
            release.start(node, &[]);
        }
        release.wait_until_serving(region).await;
        lift::wait_until_lifted(&release, nodes[0]).await;
    }
    release.answers_as_before().await;

    release.start("us-1", &[]);
    converge(&release).await;
    if release.listed.has_policies() {
        policies::are_in_force(&release).await;
        policies::the_sink_resumes(&release).await;
    }
    if release.listed.has_level_3() {
        level_3::is_in_force(&release).await;
    }
    if release.listed.has_level_4() {
        level_4::commits_have_arrived_whole(&release).await;
    }
    if release.listed.has_level_5() {
        level_5::indexes_follow_new_writes(&release).await;
    }
    finish_upgrade(&mut release).await;
    for region in REGIONS {
        release.succeeds(region, &["put", &format!("new-in-{region}"), "value"]).await;
    }
    wait_until_equal(&release, "default", &REGIONS).await;
    if is_full_size() {
        grows_recovers_and_is_restored(release).await;
    }
}

/// `scripts/check full` runs this for every release.
async fn grows_recovers_and_is_restored(mut release: Release) {
    let raft = load(&release, "us-2", &[]).unwrap().config.listen.raft;
    release.add_server("us-4", &["--join", &raft]);
    release.wait_for_line("us-4", "node started").await;
    let us = connect(vec![release.endpoint("us")]).await;
    us.admin().remove_node(1, Some(4)).await.unwrap();
    wait_for_voters(&us, &[2, 3, 4]).await;

    // A region that starts over needs the earlier decision on ap, authenticated.
    release.succeeds("us", &["ctl", "region", "fence", "eu", "--yes"]).await;
    wait_until("eu is fenced", async || {
        !release.run_at(&release.endpoint("eu"), &["put", "fenced", "x"]).await.is_success()
    })
    .await;
    release.succeeds("us", &["ctl", "region", "add", "eu", "--wait"]).await;
    for namespace in ["default", "map", "siblings"] {
        wait_until_equal(&release, namespace, &REGIONS).await;
    }

    release.succeeds("us", &["backup", "create", "new-backup"]).await;
    let shards = load(&release, "us-1", &[]).unwrap().config.shards;
    let restored = restore(&mut release, "new-backup", shards).await;
    for scan in scans(&release, "us") {
        let original = release.output(&release.endpoint("us"), &scan.command).await;
        let copy = release.output(&restored, &scan.command).await;
        assert_eq!(values(&copy), values(&original), "{:?}", scan.command);
    }
}

async fn its_backup_can_be_restored(name: &str) {
    let mut release = Release::unpack(name);
    let shards = load(&release, "eu-1", &[]).unwrap().config.shards;
    let server = restore(&mut release, "backup", shards).await;
    has_scanned_values(&release, "eu", &server).await;
    if release.listed.has_policies() {
        policies::are_restored(&release, &server).await;
    }
}

fn load(release: &Release, node: &str, sets: &[&str]) -> Result<LoadedConfig, ConfigError> {
    let data_dir = format!("data_dir={}", release.path(node).display());
    let sets: Vec<String> = sets.iter().map(|&it| it.to_owned()).chain([data_dir]).collect();
    Config::load(Some(&release.path(&format!("{node}.toml"))), std::iter::empty(), &sets, &[])
}

#[tokio::test]
async fn a_kill_during_the_upgrade_is_harmless() {
    const KILLS: u32 = 8;
    // Returns the time from the opening of the log until the node has started, or is killed.
    let start = async |release: &mut Release, limit: Duration| {
        release.start("us-1", &[]);
        release.wait_for_line("us-1", "Raft log opened").await;
        let opened = Instant::now();
        let _ = tokio::time::timeout(limit, release.wait_for_line("us-1", "upgraded the")).await;
        release.kill("us-1").await;
        opened.elapsed()
    };
    let contents = |release: &Release| {
        let store = replay::open_store(&release.path("us-1"));
        let shards = (0..16).map(|shard| replay::contents(&store.shard(ShardId(shard)).unwrap()));
        shards.collect::<Vec<_>>()
    };
    let mut release = Release::unpack(FIRST);
    let expected = contents(&release);
    release.reset();
    let duration = start(&mut release, TIMEOUT).await;
    for kill in 0..KILLS {
        release.reset();
        start(&mut release, duration * kill / (KILLS - 2)).await;
        assert!(contents(&release) == expected, "kill {kill} has changed the data");
    }
}

#[tokio::test]
async fn a_configuration_without_shards_takes_their_number_from_the_data() {
    for (name, shards) in [(FIRST, 16), (SECOND, 3)] {
        let mut release = Release::unpack(name);
        let loaded = load(&release, "eu-1", &[]).unwrap();
        assert_eq!((loaded.config.shards, loaded.origin("shards")), (shards, Some(&Origin::Data)));

        release.start("eu-1", &["--shards", "5"]);
        release.wait_for_line("eu-1", &format!("set shards = {shards}")).await;
        fs::remove_dir_all(release.path("eu-1")).unwrap();
        assert_eq!(load(&release, "eu-1", &[]).unwrap().config.shards, 3);
    }
}

#[test]
fn a_directory_of_the_first_release_does_not_listen_publicly_without_tls() {
    const EXPOSED: &str = "listen.http=0.0.0.0:0";
    let release = Release::unpack(FIRST);
    assert!(load(&release, "eu-1", &[EXPOSED, "insecure=true"]).is_ok());
    let refused = load(&release, "eu-1", &[EXPOSED]);
    assert!(refused.is_err_and(|error| error.to_string().contains("without TLS")));
}

#[test]
fn a_region_of_the_first_release_may_have_the_name_that_certificates_reserve() {
    let release = Release::unpack(FIRST);
    let file = release.path("eu-1.toml");
    let text = fs::read_to_string(&file).unwrap();
    fs::write(file, text.replace("name = \"us\"", "name = \"user\"")).unwrap();
    assert!(load(&release, "eu-1", &[]).is_ok());
    fs::remove_dir_all(release.path("eu-1")).unwrap();
    assert!(load(&release, "eu-1", &[]).is_err());
}

#[tokio::test]
async fn dump_does_not_upgrade_a_directory() {
    let release = Release::unpack(FIRST);
    tombolo("dump --data-dir eu-1").dir(release.path("")).await.refuses("start the server once");
    assert!(tombolo_storage::has_format_5(&release.path("eu-1/data")));
}
