//! The Raft logs and the data stores of real nodes are damaged.

use std::{collections::BTreeMap, fs, path::PathBuf};

use rand::{
    Rng, SeedableRng,
    rngs::StdRng,
    seq::{IndexedRandom, IteratorRandom},
};
use tombolo_core::NamespaceId;
use tombolo_testing::{Pair, forget_table, lose, seed, sized, store_files, tables};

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

/// What strikes the data store of a stopped node. The first three leave all checksums valid.
#[derive(Clone, Copy, Debug)]
enum Fault {
    LostRecord,
    LostRecordAndIndexEntry,
    ForgottenTable,
    DeletedTable,
    FlipInTable,
    FlipInManifest,
    FlipInLog,
}

const FAULTS: [Fault; 7] = {
    use Fault::*;
    [
        LostRecord,
        LostRecordAndIndexEntry,
        ForgottenTable,
        DeletedTable,
        FlipInTable,
        FlipInManifest,
        FlipInLog,
    ]
};

fn strike(cluster: &Cluster, node: usize, fault: Fault, key: &str, rng: &mut StdRng) {
    let dir = cluster.path(&cluster.nodes[node].name).join("data");
    let table = tables(&dir).choose(rng).cloned();
    let is_manifest = |it: &PathBuf| it.to_string_lossy().contains("MANIFEST");
    eprintln!("{}: {fault:?}, {key}, {table:?}", cluster.nodes[node].name);
    let mut flip = |path: PathBuf| {
        let mut bytes = fs::read(&path).unwrap();
        let at = rng.random_range(0..bytes.len());
        bytes[at] ^= 1 << rng.random_range(0..8);
        fs::write(path, bytes).unwrap();
    };
    match fault {
        Fault::LostRecord => lose(&dir, NamespaceId::DEFAULT, &[(Pair::Record, key)]),
        Fault::LostRecordAndIndexEntry => {
            lose(&dir, NamespaceId::DEFAULT, &[(Pair::Record, key), (Pair::IndexEntry, key)]);
        }
        Fault::ForgottenTable => forget_table(&table.unwrap()),
        Fault::DeletedTable => fs::remove_file(table.unwrap()).unwrap(),
        Fault::FlipInTable => flip(table.unwrap()),
        Fault::FlipInManifest => flip(store_files(&dir).into_iter().rfind(is_manifest).unwrap()),
        Fault::FlipInLog => flip_in_log(cluster, node, rng),
    }
}

/// Writes, overwrites and deletes keys in three tables. Returns what a scan must print.
fn write_tables(
    cluster: &mut Cluster,
    regions: usize,
    rng: &mut StdRng,
) -> BTreeMap<String, String> {
    let mut model = BTreeMap::new();
    for round in 0..3 {
        let at = format!("-e {}", cluster.endpoints(rng.random_range(0..regions)));
        let pairs = Vec::from_iter(
            (0..KEYS).map(|it| (format!("k{}", it + 4 * round), format!("v{round}"))),
        );
        let lines = pairs.iter().map(|(key, value)| format!("{key}\t{value}\n"));
        fs::write(cluster.path("keys.tsv"), String::from_iter(lines)).unwrap();
        cluster.run(&format!("load keys.tsv --format tsv {at}"));
        model.extend(pairs);
        let deleted = model.keys().choose(rng).unwrap().clone();
        cluster.run(&format!("delete {deleted} {at}"));
        model.remove(&deleted);
        cluster.sleep(1200);
    }
    model
}

fn damaged_stores(seed: u64) {
    const SETTINGS: &[&str] = &["storage.scrub_interval=6s", "storage.flush_interval=1s"];
    let rng = &mut StdRng::seed_from_u64(seed);
    let (regions, nodes) = *[(1, 3), (1, 3), (1, 3), (2, 1), (2, 1), (2, 3)].choose(rng).unwrap();
    let shape = Shape {
        regions: &["us", "eu"][..regions],
        nodes,
        shards: 2,
        settings: SETTINGS,
        ..THREE_NODES
    };
    let mut cluster = Cluster::start(seed, shape);
    let model = write_tables(&mut cluster, regions, rng);
    // One copy of each write stays sound: a whole node, another region, or for each key another node.
    let sound =
        rng.random_bool(if nodes == 1 { 0.0 } else { 0.75 }).then(|| rng.random_range(0..nodes));
    let struck = if sound.is_some() { regions * nodes } else { nodes };
    (0..struck).for_each(|node| cluster.world.cut_power(cluster.nodes[node].host).unwrap());
    let (keys, mut is_hidden) = (model.keys().choose_multiple(rng, nodes), false);
    for node in (0..struck).filter(|it| sound != Some(it % nodes)) {
        let kinds = if sound.is_some() { FAULTS.len() } else { 2 + usize::from(nodes == 1) };
        let key = keys[if sound.is_none() && regions == 1 { node } else { 0 }];
        let mut faults = vec![FAULTS[rng.random_range(0..kinds)]];
        faults.extend(rng.random_bool(0.25).then_some(Fault::LostRecord));
        for &fault in faults.iter().rev() {
            is_hidden |= matches!(fault, Fault::LostRecordAndIndexEntry);
            strike(&cluster, node, fault, key, rng);
        }
    }
    let (began, expected) = (cluster.world.now(), Vec::from_iter(model.clone()));
    let read = |cluster: &mut Cluster, line: String| {
        let rows = cluster.try_run(&format!("{line} -o jsonl --timeout 1s")).ok()?;
        let text =
            |row: &serde_json::Value, path| row.pointer(path).unwrap().as_str().unwrap().to_owned();
        let rows = rows.lines().map(|it| serde_json::from_str(it).unwrap());
        Some(Vec::from_iter(
            rows.map(|row| (text(&row, "/key"), text(&row, "/versions/0/value/data"))),
        ))
    };
    loop {
        cluster.restart_ended();
        cluster.sleep(1500);
        let waited = (cluster.world.now() - began).as_secs();
        let (key, at) = (keys[rng.random_range(0..nodes)], cluster.endpoints(0));
        // By then, every replica has been scrubbed.
        let is_compared = 12 <= waited;
        match cluster.try_run(&format!("get {key} -e {at} -o raw --timeout 1s")) {
            Ok(value) => assert_eq!(value.trim_end(), model[key], "{key} after {waited} s"),
            Err(error) => assert!(
                !error.contains("absent") || (is_hidden && !is_compared),
                "{key} after {waited} s: {error}"
            ),
        }
        let is_healed = |node: usize| {
            let at = address(node / nodes, node % nodes + 1, 0);
            let rows = read(&mut cluster, format!("scan --consistency local -e {at}"));
            rows.inspect(|it| assert_eq!(*it, expected, "{at} after {waited} s")).is_some()
        };
        if is_compared
            && (0..regions * nodes).map(is_healed).filter(|it| *it).count() == regions * nodes
        {
            break;
        }
        let outputs = || String::from_iter(cluster.nodes.iter().map(|it| cluster.output(&it.name)));
        assert!(waited < 90, "the cluster has not healed:\n{}", outputs());
    }
    cluster.restart_ended();
    cluster.wait_until_healthy();
    cluster.run(&format!(
        "put later value --ack-regions {} -e {}",
        regions - 1,
        cluster.endpoints(0)
    ));
    if regions == 2 {
        cluster.run(&format!("ctl verify {} {}", cluster.endpoints(0), cluster.endpoints(1)));
    }
    cluster.finish();
}

#[test]
fn damaged_stores_heal_without_an_operator() {
    for seed in (seed()..).take(sized(2, 50)) {
        eprintln!("seed {seed}");
        damaged_stores(seed);
    }
}
