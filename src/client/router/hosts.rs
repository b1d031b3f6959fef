//! Chooses among the hosts of shards, for reads that any replica can serve. Pure.
//!
//! A wrong choice only costs a hop, because the node may forward the read.

use crate::health::{Health, Rank};
use std::collections::BTreeMap;
use std::sync::Arc;
use tombolo_proto::v1;

/// The hosts of each shard that not every node has.
#[derive(Debug, Default)]
pub(super) struct Hosts(BTreeMap<usize, Vec<Arc<str>>>);

impl Hosts {
    pub(super) fn new(listed: &[v1::ShardHosts], addresses: &BTreeMap<u64, Arc<str>>) -> Self {
        let of_shard = |it: &v1::ShardHosts| {
            let hosts: Vec<_> =
                it.node_ids.iter().filter_map(|id| addresses.get(id).cloned()).collect();
            (hosts.len() < addresses.len()).then_some((it.shard as usize, hosts))
        };
        Self(listed.iter().filter_map(of_shard).collect())
    }

    /// One of the best nodes that host all these shards. `None` if no node is better than any other.
    pub(super) fn choose(
        &self,
        shards: impl IntoIterator<Item = usize>,
        health: &Health,
        turn: usize,
    ) -> Option<Arc<str>> {
        let mut lists = shards.into_iter().filter_map(|shard| self.0.get(&shard));
        let mut ranked: Vec<_> = lists.next()?.iter().map(|it| (health.rank(it), it)).collect();
        lists.for_each(|hosts| ranked.retain(|(_, it)| hosts.contains(it)));
        let best = ranked.iter().map(|(rank, _)| *rank).min().filter(|it| *it <= Rank::Unknown)?;
        ranked.retain(|(rank, _)| *rank == best);
        Some(ranked[turn % ranked.len()].1.clone())
    }

    /// A host for each shard, such that few nodes are needed. A repeated shard gets the same one, so that
    /// its keys are read at one moment.
    pub(super) fn cover(
        &self,
        shards: &[usize],
        health: &Health,
        turn: usize,
    ) -> Vec<Option<Arc<str>>> {
        let mut chosen: BTreeMap<usize, Option<Arc<str>>> = BTreeMap::new();
        for shard in shards {
            if let Some(hosts) = self.0.get(shard).filter(|_| !chosen.contains_key(shard)) {
                let used = chosen.values().flatten().find(|it| hosts.contains(it)).cloned();
                chosen.insert(*shard, used.or_else(|| self.choose([*shard], health, turn)));
            }
        }
        let any = chosen.values().next();
        shards.iter().map(|shard| chosen.get(shard).or(any).cloned().flatten()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hosts() -> Hosts {
        let lists = [vec![1, 2], vec![2, 3], vec![3, 4], vec![1, 2, 3, 4], vec![9]];
        let listed = (0..).zip(lists).map(|(shard, node_ids)| v1::ShardHosts { shard, node_ids });
        let addresses = (1..=4_u64).map(|id| (id, id.to_string().into())).collect();
        Hosts::new(&listed.collect::<Vec<_>>(), &addresses)
    }

    fn names(nodes: impl IntoIterator<Item = Option<Arc<str>>>) -> String {
        nodes.into_iter().map(|it| it.as_deref().unwrap_or("-").to_owned()).collect()
    }

    #[test]
    fn reads_take_turns_among_the_usable_hosts_of_all_their_shards() {
        let (hosts, mut health) = (hosts(), Health::default());
        let turns = |shards: &[usize], health: &Health| {
            names((0..2).map(|turn| hosts.choose(shards.to_vec(), health, turn)))
        };
        assert_eq!(turns(&[0], &health), "12");
        assert_eq!(turns(&[3, 0, 1], &health), "22");
        for any_node in [&[0, 2][..], &[3], &[4], &[]] {
            assert_eq!(turns(any_node, &health), "--");
        }
        health.call_failed(&"1".into());
        assert_eq!(turns(&[0], &health), "22");
        health.call_failed(&"2".into());
        assert_eq!(turns(&[0], &health), "--");
    }

    #[test]
    fn a_batch_needs_few_nodes_and_never_splits_a_shard() {
        assert_eq!(names(hosts().cover(&[3, 0, 1, 2, 1, 3], &Health::default(), 1)), "222422");
    }
}
