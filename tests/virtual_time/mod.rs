//! The unchanged program in virtual time (`docs/internals/virtual-time.md`).

#![cfg(all(target_os = "linux", target_arch = "x86_64"))]

mod cluster;
mod damage;
mod histories;
mod overload;
mod scale;
mod slow_network;
mod sweeps;

use rand::{Rng, SeedableRng, rngs::StdRng};
use tombolo_scheduler::{Signal, Trace};
use tombolo_testing::seed;

use self::cluster::{Cluster, Shape, THREE_NODES, address};

/// Runs a history twice, and compares every event and every line of output.
fn check_replay(history: fn(u64) -> (Trace, Vec<String>)) {
    eprintln!("seed {}", seed());
    let ((trace, logs), (second_trace, second_logs)) = (history(seed()), history(seed()));
    assert_eq!(trace.difference(&second_trace), None);
    for (log, second_log) in logs.iter().zip(&second_logs) {
        log.lines().zip(second_log.lines()).for_each(|(line, again)| assert_eq!(line, again));
    }
}

fn count(cluster: &mut Cluster, region: usize) -> String {
    cluster
        .run(&format!("count acknowledged -o raw --timeout 30s -e {}", cluster.endpoints(region)))
}

fn put(cluster: &mut Cluster, region: usize, number: usize) {
    cluster.run(&format!(
        "put acknowledged-{number} value --timeout 30s -e {}",
        cluster.endpoints(region)
    ));
}

fn load(endpoints: &str, seconds: u32) -> String {
    let options = "--target library --clients 4 --rate 5 --keys 50 --seed 1 -o json";
    format!("bench {options} --seconds {seconds} --endpoints {endpoints}")
}

fn power_cuts(seed: u64) -> (Trace, Vec<String>) {
    let mut cluster = Cluster::start(seed, THREE_NODES);
    for number in 0..3 {
        put(&mut cluster, 0, number);
        cluster.cut_all_power();
    }
    assert_eq!(count(&mut cluster, 0), "3\n");
    cluster.finish()
}

#[test]
fn acknowledged_writes_survive_power_cuts_of_all_nodes_and_the_run_replays() {
    check_replay(power_cuts);
}

/// Shows that the test above can fail.
#[test]
fn disks_that_ignore_syncs_lose_acknowledged_writes() {
    let mut cluster = Cluster::start(seed(), THREE_NODES);
    for node in &cluster.nodes {
        cluster.world.disk_faults(node.host).ignores_syncs = true;
    }
    let line = format!("count acknowledged -o raw --timeout 30s -e {}", cluster.endpoints(0));
    // A power cut can spare any unsynced write, but not every time.
    let loses = |round: usize| {
        (0..3).for_each(|number| put(&mut cluster, 0, 3 * round + number));
        cluster.cut_all_power();
        let counted = cluster.try_run(&line).map(|it| it.trim().parse::<usize>().unwrap());
        // A node exits if it finds that its log has lost entries. If all logs are damaged, their shards do not serve.
        let is_damaged = |name: &str| cluster.output(name).contains("the Raft log is damaged");
        cluster.nodes.iter().any(|it| cluster.world.status(it.process).is_some())
            || (counted.is_err() && cluster.nodes.iter().all(|it| is_damaged(&it.name)))
            || counted.unwrap() < 3 * round + 3
    };
    assert!((0..20).any(loses));
}

/// Strikes a random node or the links between the regions, and undoes that after some seconds.
fn fault(cluster: &mut Cluster, rng: &mut StdRng) {
    let (victim, millis) = (rng.random_range(0..cluster.nodes.len()), rng.random_range(1500..5000));
    let (host, kind) = (cluster.nodes[victim].host, rng.random_range(0..5));
    let (inside, outside): (Vec<_>, Vec<_>) = match kind {
        0 => cluster.nodes.iter().partition(|it| it.host == host),
        _ => cluster.nodes.iter().partition(|it| it.name.starts_with("us")),
    };
    let [inside, outside] = [inside, outside].map(|it| Vec::from_iter(it.iter().map(|it| it.host)));
    match kind {
        0 | 1 => cluster.world.partition(&inside, &outside),
        2 => cluster.signal(victim, Signal::SIGSTOP),
        3 => cluster.signal(victim, Signal::SIGKILL),
        _ => cluster.world.cut_power(host).unwrap(),
    }
    cluster.sleep(millis);
    match kind {
        0 | 1 => cluster.world.heal(),
        2 => cluster.signal(victim, Signal::SIGCONT),
        _ => cluster.restart(victim),
    }
}

fn growth_under_faults(seed: u64) -> (Trace, Vec<String>) {
    let (mut cluster, mut rng) = (
        Cluster::start(seed, Shape { regions: &["us", "eu"], ..THREE_NODES }),
        StdRng::seed_from_u64(seed),
    );
    let [us, eu] = [0, 1].map(|region| cluster.endpoints(region));
    let loads = [&us, &eu].map(|region| cluster.begin(&load(region, 40)));
    let (listen, known) = (address(0, 4, 0), address(0, 1, 1));
    cluster.add_node("us-4", &format!("--listen {listen} --join {known}"));
    cluster.sleep(rng.random_range(3000..6000));
    cluster.run(&format!("ctl shards split 6 --yes --timeout 30s -e {us}"));
    let mut backup = None;
    for number in 0..7 {
        if number == 3 {
            backup = Some(cluster.begin(&format!("backup create backups/first -e {eu}")));
        }
        fault(&mut cluster, &mut rng);
        put(&mut cluster, rng.random_range(0..2), number);
        cluster.sleep(rng.random_range(1000..4000));
    }
    for command in loads.into_iter().chain(backup) {
        // The faults may make them fail, but they must end, and their output must replay.
        let _ = cluster.outcome(command);
    }
    for region in [&us, &eu] {
        cluster.run(&format!("ctl shards split 6 --yes --wait -e {region}"));
    }
    cluster.run(&format!("ctl placement status --wait -e {us}"));
    cluster.wait_until_healthy();
    cluster.run(&format!("ctl verify {us} {eu} --timeout 60s"));
    assert_eq!([0, 1].map(|region| count(&mut cluster, region)), ["7\n", "7\n"]);
    cluster.finish()
}

mod slow {
    use super::*;

    #[test]
    fn seven_nodes_replay_a_join_a_split_a_backup_and_seven_faults() {
        check_replay(growth_under_faults);
    }
}
