//! More writes than a slow disk can take.

use std::time::Duration;

use serde_json::Value;
use tombolo_scheduler::Process;
use tombolo_testing::seed;

use super::cluster::{Cluster, Shape, THREE_NODES, address};

fn start_with_slow_disks(nodes: usize, shards: usize, sync_millis: u64) -> Cluster {
    let settings = &["memory_bytes=4GiB", "placement.split_delay=0s"];
    let mut cluster = Cluster::start(seed(), Shape { nodes, shards, settings, ..THREE_NODES });
    let time = Duration::from_millis(sync_millis);
    for node in &cluster.nodes {
        cluster.world.disk_faults(node.host).sync_time = time..=time;
    }
    cluster
}

fn begin_bench(cluster: &mut Cluster, endpoints: &str, options: &str) -> Process {
    cluster.begin(&format!("bench {options} --keys 100 -o json --endpoints {endpoints}"))
}

fn report(cluster: &mut Cluster, bench: Process) -> Value {
    let output = cluster.outcome(bench).unwrap();
    let mut documents = serde_json::Deserializer::from_str(&output[output.find('{').unwrap()..])
        .into_iter::<Value>();
    documents.next().unwrap().unwrap()
}

fn bench(cluster: &mut Cluster, options: &str) -> Value {
    let endpoints = cluster.endpoints(0);
    let bench = begin_bench(cluster, &endpoints, options);
    report(cluster, bench)
}

fn slowest_millis(report: &Value) -> u64 {
    report["latency_us"]["max"].as_u64().unwrap() / 1000
}

/// Sends 64 values of 1 MiB much faster than the disks take them, and small ones meanwhile.
fn check_large_puts(nodes: usize, target: &str, port: usize) {
    let mut cluster = start_with_slow_disks(nodes, 1, 40);
    let endpoints = Vec::from_iter((1..=nodes).map(|node| address(0, node, port))).join(",");
    let options = format!(
        "--target {target} --value-bytes 1MiB --clients 64 --rate 64 --seconds 1 --warmup 0"
    );
    let large = begin_bench(&mut cluster, &endpoints, &options);
    let small = bench(&mut cluster, "--clients 1 --seconds 3 --warmup 0");
    let large = report(&mut cluster, large);

    assert_eq!(large["operations"], 64, "{large}");
    assert_eq!(small["errors"], 0, "{small}");
    assert!(2 * slowest_millis(&small) < slowest_millis(&large), "{small} {large}");
    cluster.finish();
}

#[test]
fn large_puts_wait_and_small_ones_pass_them() {
    check_large_puts(1, "tombolo", 0);
}

#[test]
fn large_puts_wait_behind_http_and_a_forwarding_node() {
    check_large_puts(2, "http", 3);
}

#[test]
fn a_backlog_beyond_the_deadline_keeps_the_rate_of_successes_and_ends_with_the_load() {
    let mut cluster = start_with_slow_disks(1, 1, 200);
    let normal = bench(&mut cluster, "--clients 1 --seconds 1 --warmup 0");
    let highest = bench(&mut cluster, "--value-bytes 15KiB --clients 128 --seconds 2 --warmup 1");
    let highest = highest["operations_per_second"].as_f64().unwrap();

    let options = format!("--clients 2500 --rate {:.0} --seconds 4 --warmup 6", 3.0 * highest);
    let loaded = bench(&mut cluster, &format!("--value-bytes 15KiB {options}"));
    let rate = loaded["operations"].as_f64().unwrap() / 4.0;
    assert!(0.8 * highest <= rate, "{rate} of {highest}: {loaded}");

    let after = bench(&mut cluster, "--clients 1 --seconds 1 --warmup 0");
    assert!(slowest_millis(&after) <= 3 * slowest_millis(&normal), "{normal} {after}");
    cluster.finish();
}

#[test]
fn slow_commits_over_several_shards_starve_neither_a_backup_nor_a_split() {
    let mut cluster = start_with_slow_disks(1, 2, 600);
    let endpoints = cluster.endpoints(0);
    let load = cluster.begin(&format!(
        "bench --op commit-across --clients 32 --rate 4 --seconds 120 --warmup 0 --endpoints {endpoints}"
    ));
    cluster.sleep(5000);
    cluster.run(&format!("backup create backups --timeout 30s -e {endpoints}"));
    cluster.run(&format!("ctl shards split 4 --yes --wait --timeout 80s -e {endpoints}"));
    assert_eq!(cluster.world.status(load), None, "the load has ended first");
    cluster.finish();
}

/// Puts keys in all shards.
fn commit_line(cluster: &Cluster, timeout: &str) -> String {
    let puts = String::from_iter((0..32).map(|number| format!(" --put k{number}=v")));
    format!("commit{puts} --timeout {timeout} -e {}", cluster.endpoints(0))
}

#[test]
fn a_slow_disk_unlocks_the_keys_of_an_abandoned_commit() {
    let mut cluster = start_with_slow_disks(1, 2, 2500);
    cluster.try_run(&commit_line(&cluster, "2s")).unwrap_err();
    cluster.run(&commit_line(&cluster, "90s"));
    cluster.finish();
}

#[test]
fn large_commits_over_several_shards_wait_and_small_puts_pass_them() {
    let mut cluster = start_with_slow_disks(1, 2, 40);
    let large = cluster.begin(&format!(
        "bench --op commit-across --value-bytes 1MiB --clients 48 --rate 48 --seconds 1 --warmup 0 -o json --endpoints {}",
        cluster.endpoints(0)
    ));
    let small = bench(&mut cluster, "--clients 1 --seconds 3 --warmup 0");
    let large = report(&mut cluster, large);

    assert_eq!(large["operations"], 48, "{large}");
    assert_eq!(small["errors"], 0, "{small}");
    cluster.finish();
}
