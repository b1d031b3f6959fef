//! Bits flip in the Raft logs of real nodes.

use std::fs;

use rand::{Rng, SeedableRng, rngs::StdRng};
use tombolo_testing::{seed, sized};

use super::cluster::{Cluster, Shape, THREE_NODES, address};

const KEYS: usize = 12;

/// Flips a bit in the newest segment of a stopped node; half of the time near its end.
fn flip_in_log(cluster: &Cluster, node: usize, rng: &mut impl Rng) {
    let files = fs::read_dir(cluster.path(&cluster.nodes[node].name).join("data/raft")).unwrap();
    let paths = files.map(|it| it.unwrap().path());
    let path = paths.filter(|it| it.extension().is_some_and(|it| it == "log")).max().unwrap();
    let mut bytes = fs::read(&path).unwrap();
    let end = bytes.iter().rposition(|it| *it != 0).unwrap().max(4096) + 1;
    let start = if rng.random() { end - 400 } else { 4096 };
    bytes[rng.random_range(start..end)] ^= 1 << rng.random_range(0..8);
    fs::write(path, bytes).unwrap();
}

#[test]
fn a_region_heals_a_flipped_bit_in_two_logs_after_each_loss_of_power() {
    for seed in (seed()..).take(sized(1, 20)) {
        eprintln!("seed {seed}");
        let rng = &mut StdRng::seed_from_u64(seed);
        let mut cluster = Cluster::start(seed, Shape { is_encrypted: rng.random(), ..THREE_NODES });
        let at = format!("-e {}", cluster.endpoints(0));
        for round in 1..=3 {
            let lines = (0..KEYS).map(|it| format!("{round}-{it}\tvalue\n"));
            fs::write(cluster.path("keys.tsv"), String::from_iter(lines)).unwrap();
            cluster.run(&format!("load keys.tsv --format tsv {at}"));
            // By then, the sound node has every write.
            cluster.sleep(rng.random_range(50..7000));
            (0..3).for_each(|node| cluster.world.cut_power(cluster.nodes[node].host).unwrap());
            let sound = rng.random_range(0..3);
            for node in 0..3 {
                if node != sound {
                    flip_in_log(&cluster, node, rng);
                }
                cluster.restart(node);
            }
            cluster.wait_until_healthy();
            for node in 1..=3 {
                let line = format!("count -o raw --consistency local -e {}", address(0, node, 0));
                assert_eq!(cluster.run(&line), format!("{}\n", round * KEYS), "node {node}");
            }
        }
        cluster.finish();
    }
}
