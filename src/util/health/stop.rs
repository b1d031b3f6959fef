//! What would lose its majority if nodes stopped. The commands and the console show the same verdict.

use std::collections::{BTreeMap, BTreeSet};

use tombolo_proto::v1;

use crate::show::list;

/// A clause for each group of shards that would have no majority without the `stopped` nodes.
pub fn risks_of_stop(
    nodes: &[v1::Node],
    shards: &[v1::Shard],
    stopped: &BTreeSet<u64>,
) -> Vec<String> {
    let working = nodes.iter().filter(|node| can_store(node)).map(|node| node.node_id);
    let working = &BTreeSet::from_iter(working) - stopped;
    let mut groups = BTreeMap::<BTreeSet<u64>, BTreeSet<u32>>::new();
    for v1::Shard { shard, voters, .. } in shards {
        let missing =
            BTreeSet::from_iter(voters.iter().copied().filter(|voter| !working.contains(voter)));
        let is_affected = voters.is_empty() || !missing.is_disjoint(stopped);
        if is_affected && voters.len() <= 2 * missing.len() {
            groups.entry(missing).or_default().insert(*shard);
        }
    }
    let describe = |(missing, shards): (BTreeSet<u64>, BTreeSet<u32>)| match missing.is_empty() {
        true => format!("the voters of {} are unknown", list("shard", &shards)),
        false => format!(
            "{} would have no majority without {}",
            list("shard", &shards),
            list("node", &missing)
        ),
    };
    groups.into_iter().map(describe).collect()
}

/// A drained node is not ready, but can store writes.
fn can_store(node: &v1::Node) -> bool {
    let is_drained = node.drained && node.state() == v1::NodeState::NotReady;
    (is_drained || node.state() == v1::NodeState::Up) && node.low_disk_free_bytes.is_none()
}
