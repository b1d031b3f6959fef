//! A node loses its power at each file operation of a founding, a split, a move, a restore or a renewal of keys.
//!
//! All runs of a sweep have one seed, and so are the same until the power fails.

use std::{collections::BTreeMap, fs, time::Duration};

use serde_json::Value;
use tombolo_testing::{seed, sized};

use super::cluster::{Cluster, Shape, THREE_NODES, ZONED, address};

const ONE_NODE: Shape = Shape { nodes: 1, shards: 1, ..THREE_NODES };
const KEYS: usize = 200;
/// The time in which an operation must end, with the restart of its node.
const TIME_MAX: Duration = Duration::from_secs(60);

/// An operation on a cluster with data.
struct Sweep {
    shape: Shape,
    /// Returns the position of the node that loses its power, and the command that begins the operation.
    prepare: fn(&mut Cluster) -> (usize, String),
    /// Whether the operation has ended, given whether the command has succeeded.
    has_ended: fn(&mut Cluster, bool) -> bool,
}

/// `TOMBOLO_SWEEP=all` tries every file operation. Otherwise, the seed selects some. `run_once` returns the number of
/// file operations before the power has failed or the operation has ended.
fn sweep(run_once: impl Fn(u64) -> u64) {
    let count = run_once(u64::MAX);
    assert!(count >= 20, "only {count} file operations");
    let is_whole = std::env::var_os("TOMBOLO_SWEEP").is_some();
    let step = if is_whole { 1 } else { count / sized(2, 10) };
    for point in (0..count).filter(|it| it % step == (seed() + step / 2) % step) {
        eprintln!("seed {}: the power fails at file operation {point} of {count}", seed());
        assert_eq!(run_once(point), point, "the power has not failed");
    }
}

impl Sweep {
    fn run(&self) {
        sweep(|point| self.run_once(point));
    }

    fn run_once(&self, point: u64) -> u64 {
        let mut cluster = Cluster::start(seed(), self.shape);
        let written = fill(&mut cluster);
        let (victim, line) = (self.prepare)(&mut cluster);
        let (host, process) = (cluster.nodes[victim].host, cluster.nodes[victim].process);
        cluster.world.disk_faults(host).operations_until_power_cut = Some(point);
        let (line, deadline) = (
            format!("{line} --timeout 5s -e {}", cluster.endpoints(0)),
            cluster.world.now() + TIME_MAX,
        );
        let mut outcome = cluster.try_run(&line);
        loop {
            if cluster.nodes[victim].process == process && cluster.world.status(process).is_some() {
                cluster.restart(victim);
            }
            if (self.has_ended)(&mut cluster, outcome.is_ok()) {
                break;
            }
            assert!(cluster.world.now() < deadline, "it does not end: {outcome:?}");
            outcome = outcome.or_else(|_| cluster.try_run(&line));
            cluster.sleep(200);
        }
        let left = cluster.world.disk_faults(host).operations_until_power_cut.take();
        // What has ended must also be durable.
        cluster.cut_all_power();
        cluster.wait_until_healthy();
        cluster
            .run(&format!("ctl placement status --wait --timeout 10s -e {}", cluster.endpoints(0)));
        assert!((self.has_ended)(&mut cluster, true), "a loss of power has undone it");
        assert!(contents(&mut cluster, victim) == written, "the data differs");
        for node in &cluster.nodes {
            let log = cluster.output(&node.name);
            assert!(!log.contains("damaged"), "{log}");
        }
        cluster.finish();
        point - left.unwrap_or(0)
    }
}

/// Half of the keys are in table files, and the others only in the log.
fn fill(cluster: &mut Cluster) -> BTreeMap<String, String> {
    let pairs = Vec::from_iter((0..KEYS).map(|it| (format!("key-{it}"), format!("{it:0>500}"))));
    for (half, then) in pairs.chunks(KEYS / 2).zip(["ctl compact", "ctl placement pause"]) {
        let lines = half.iter().map(|(key, value)| format!("{key}\t{value}\n"));
        fs::write(cluster.path("data.tsv"), String::from_iter(lines)).unwrap();
        for line in ["load data.tsv --format tsv", then] {
            cluster.run(&format!("{line} -e {}", cluster.endpoints(0)));
        }
    }
    pairs.into_iter().collect()
}

/// What a node has in its own replicas, and in those of others if it has none.
fn contents(cluster: &mut Cluster, node: usize) -> BTreeMap<String, String> {
    let rows =
        cluster.run(&format!("scan -o jsonl --consistency local -e {}", address(0, node + 1, 0)));
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    let rows = rows.lines().map(|it| serde_json::from_str::<Value>(it).expect(it));
    rows.map(|it| (text(&it["key"]), text(&it["versions"][0]["value"]["data"]))).collect()
}

fn ask(cluster: &mut Cluster, line: &str) -> Value {
    let printed =
        cluster.try_run(&format!("ctl {line} -o json --timeout 2s -e {}", cluster.endpoints(0)));
    // A command that waits reports its progress first.
    let parse = |it: String| serde_json::from_str(&it[it.find('{').unwrap_or(0)..]).expect(&it);
    printed.map_or(Value::Null, parse)
}

#[test]
fn a_split() {
    Sweep {
        shape: Shape { is_encrypted: true, ..ONE_NODE },
        prepare: |_| (0, "ctl shards split 2 --yes --wait".into()),
        has_ended: |cluster, _| {
            let listed = ask(cluster, "shards list");
            listed["split"]["finished"] == true && listed["shards"].as_array().unwrap().len() == 3
        },
    }
    .run();
}

/// Of four nodes, one lacks the shard without the catalog. Returns the ids of its leader and of that node.
fn ends_of_move(cluster: &mut Cluster) -> Option<(u64, [usize; 2])> {
    // Each node has its own view, which can be a second old.
    let placement = ask(cluster, "placement status --wait");
    let shard = placement["shards"].as_array()?.iter().find(|it| it["catalog"] != true)?;
    let id = |it: &Value| it.as_str()?.parse::<usize>().ok();
    let hosts = Vec::from_iter(shard["hosts"].as_array()?.iter().filter_map(id));
    let free = (1..=4).find(|it| !hosts.contains(it)).filter(|_| placement["stable"] == true)?;
    Some((shard["shard"].as_u64()?, [id(&shard["leaderNodeId"])?, free]))
}

/// `victim` is 0 for the sender, and 1 for the receiver.
fn begin_move(cluster: &mut Cluster, victim: usize) -> (usize, String) {
    let (shard, ends @ [from, to]) = ends_of_move(cluster).unwrap();
    fs::write(cluster.path("sender"), from.to_string()).unwrap();
    (ends[victim] - 1, format!("ctl placement move {shard} --from {from} --to {to}"))
}

fn has_moved(cluster: &mut Cluster, _: bool) -> bool {
    let sender = fs::read_to_string(cluster.path("sender")).unwrap();
    ends_of_move(cluster).is_some_and(|(_, [_, free])| free.to_string() == sender)
}

const FOUR_NODES: Shape = Shape { nodes: 4, shards: 2, ..THREE_NODES };

#[test]
fn the_receiver_of_a_move() {
    Sweep { shape: FOUR_NODES, prepare: |it| begin_move(it, 1), has_ended: has_moved }.run();
}

#[test]
fn a_restore() {
    let prepare = |cluster: &mut Cluster| {
        cluster.run(&format!("backup create backups/all -e {}", cluster.endpoints(0)));
        let (host, disk) = (cluster.nodes[0].host, cluster.path(&cluster.nodes[0].name));
        cluster.world.cut_power(host).unwrap();
        fs::remove_dir_all(disk.join("data")).unwrap();
        cluster.restart(0);
        cluster.wait_until_healthy();
        (0, "backup restore backups/all".into())
    };
    Sweep {
        shape: Shape { shards: 2, ..ONE_NODE },
        prepare,
        has_ended: |_, has_succeeded| has_succeeded,
    }
    .run();
}

#[test]
fn a_renewal_of_keys() {
    Sweep {
        shape: Shape { is_encrypted: true, ..ONE_NODE },
        prepare: |_| (0, "ctl encryption renew --wait".into()),
        has_ended: |cluster, _| {
            let keys = &ask(cluster, "encryption status")["nodes"][0]["encryption"]["dataKeys"];
            keys.as_array().is_some_and(|it| it.iter().all(|key| key["id"] != 1))
        },
    }
    .run();
}

mod slow {
    use super::*;

    /// The first node creates the roster. At every other point, all nodes lose their power with it.
    #[test]
    fn the_founding_of_a_large_region() {
        sweep(|point| {
            let mut cluster = Cluster::spawn_nodes(seed(), Shape { nodes: 6, ..ZONED });
            let (host, process) = (cluster.nodes[0].host, cluster.nodes[0].process);
            cluster.world.disk_faults(host).operations_until_power_cut = Some(point);
            while cluster.world.status(process).is_none() && cluster.world.now().as_secs() < 2 {
                cluster.sleep(1);
            }
            let left = cluster.world.disk_faults(host).operations_until_power_cut.take();
            if point % 2 == 1 {
                cluster.cut_all_power();
            }
            cluster.restart_ended();
            cluster.wait_until_healthy();
            cluster.run(&format!("ctl placement status --wait -e {}", cluster.endpoints(0)));
            assert!(fill(&mut cluster) == contents(&mut cluster, 0), "the data differs");
            for log in cluster.nodes.iter().map(|it| cluster.output(&it.name)) {
                assert!(!log.contains("dropped a replica"), "{log}");
            }
            cluster.finish();
            point - left.unwrap_or(0)
        });
    }

    #[test]
    fn the_sender_of_a_move() {
        Sweep { shape: FOUR_NODES, prepare: |it| begin_move(it, 0), has_ended: has_moved }.run();
    }
}
