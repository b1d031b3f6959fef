//! A large region, and what each of its nodes costs beside those of a small one.

use std::{collections::BTreeMap, time::Duration};

use serde_json::Value;
use tombolo_scheduler::Signal;
use tombolo_testing::seed;

use super::cluster::{Cluster, Node, Shape, ZONED};

/// The totals of all nodes.
#[derive(Clone, Copy, Default)]
struct Cost {
    time: Duration,
    packets: u64,
    bytes: u64,
    cpu: Duration,
}

fn cost_so_far(cluster: &Cluster) -> Cost {
    let is_node = |host| cluster.nodes.iter().any(|it| it.host == host);
    let traffic = cluster.world.traffic(|from, to| is_node(from) && is_node(to));
    let cpu = cluster.nodes.iter().map(|it| cluster.world.cpu_time(it.process)).sum();
    Cost {
        time: cluster.world.now(),
        packets: traffic.packets,
        bytes: traffic.delivered_bytes,
        cpu,
    }
}

/// Of all nodes, without those of the catalog's shard.
fn opened_replicas(cluster: &Cluster) -> usize {
    let count = |it: &Node| cluster.output(&it.name).matches("opened a replica").count();
    cluster.nodes.iter().map(count).sum()
}

/// Writes ten keys for each node.
fn write(cluster: &mut Cluster, prefix: &str) {
    let lines = (0..10 * cluster.nodes.len()).map(|it| format!("{prefix}-{it}\tvalue\n"));
    std::fs::write(cluster.path("keys.tsv"), String::from_iter(lines)).unwrap();
    cluster.run(&format!("load keys.tsv --format tsv -e {}", cluster.endpoints(0)));
}

/// Each node has three replicas and the catalog. Prints what each phase costs a node, and returns its
/// packets and bytes.
fn life_of_region(nodes: usize) -> BTreeMap<&'static str, [u64; 2]> {
    let mut cluster = Cluster::spawn_nodes(seed(), Shape { nodes, shards: nodes, ..ZONED });
    let (at, count) = (format!("-e {}", cluster.endpoints(0)), u32::try_from(nodes).unwrap());
    let mut costs = BTreeMap::new();
    let mut report = |phase, cluster: &Cluster, before: Cost| {
        let (now, nodes) = (cost_so_far(cluster), u64::from(count));
        let [sent, bytes] =
            [now.packets - before.packets, now.bytes - before.bytes].map(|it| it / nodes);
        let (time, cpu) = (now.time - before.time, (now.cpu - before.cpu) / count);
        eprintln!("| {phase} | {nodes} | {time:.1?} | {sent} | {} KiB | {cpu:.2?} |", bytes >> 10);
        costs.insert(phase, [sent, bytes]);
    };
    cluster.sleep(2000);
    cluster.run(&format!("ctl status --fail {at}"));
    cluster.run(&format!("ctl placement status --wait {at}"));
    report("founding", &cluster, Cost::default());
    assert_eq!(opened_replicas(&cluster), 3 * (nodes - 1));
    write(&mut cluster, "before");

    let before = cost_so_far(&cluster);
    // Two whole rounds of the rare probes, whenever they begin.
    cluster.sleep(6000);
    report("idle", &cluster, before);

    // Each round of probes now waits for this node, and the others must still know all leaders.
    cluster.signal(nodes - 1, Signal::SIGSTOP);
    cluster.sleep(4000);
    for _ in 0..8 {
        let listed = cluster.run(&format!("ctl shards list -o json {at}"));
        let listed: Value = serde_json::from_str(&listed).unwrap();
        let is_led = |it: &&Value| it["leaderNodeId"].as_str().is_some_and(|id| id != "0");
        assert_eq!(
            listed["shards"].as_array().unwrap().iter().filter(is_led).count(),
            nodes,
            "{listed}"
        );
        cluster.sleep(500);
    }
    cluster.signal(nodes - 1, Signal::SIGCONT);
    cluster.wait_until_healthy();

    let lost = Vec::from_iter((0..nodes).step_by(ZONED.zones.len()));
    lost.iter().for_each(|&it| cluster.signal(it, Signal::SIGKILL));
    let before = cost_so_far(&cluster);
    write(&mut cluster, "without");
    assert!(cluster.world.now() - before.time < Duration::from_secs(5), "shards lack leaders");
    lost.iter().for_each(|&it| cluster.restart(it));
    cluster.wait_until_healthy();
    report("a zone is lost, and returns", &cluster, before);

    let before = cost_so_far(&cluster);
    cluster.run(&format!("ctl shards split {} --yes --wait {at}", 2 * nodes));
    report("split", &cluster, before);
    assert_eq!(cluster.run(&format!("count -o raw {at}")), format!("{}\n", 20 * nodes));
    cluster.finish();
    costs
}

#[test]
fn a_large_region_begins_without_its_late_nodes_and_with_no_replica_to_drop() {
    let mut cluster = Cluster::spawn_nodes(seed(), Shape { nodes: 7, shards: 5, ..ZONED });
    let late = [5, 6];
    late.iter().for_each(|&it| cluster.signal(it, Signal::SIGKILL));
    cluster.sleep(6000);
    write(&mut cluster, "early");
    assert_eq!(opened_replicas(&cluster), 3 * 4);

    late.iter().for_each(|&it| cluster.restart(it));
    cluster.wait_until_healthy();
    let at = format!("-e {}", cluster.endpoints(0));
    cluster.run(&format!("ctl placement status --wait {at}"));
    assert!(cluster.output("us-6").contains("opened a replica"));
    assert_eq!(cluster.run(&format!("count -o raw {at}")), "70\n");
    cluster.finish();
}

mod slow {
    use super::*;

    #[test]
    fn a_region_of_48_nodes_is_founded_loses_a_zone_and_splits() {
        eprintln!("| phase | nodes | time | packets of a node | its bytes | its CPU |");
        let [small, large] = [12, 48].map(life_of_region);
        let ([packets, bytes], [few_packets, few_bytes]) = (large["idle"], small["idle"]);
        // A probe of each other node makes the bytes grow with the nodes, but no faster.
        assert!(
            packets < 2 * few_packets && bytes / 47 < few_bytes / 11,
            "{large:?} against {small:?}"
        );
    }
}
