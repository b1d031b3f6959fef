//! Moves replicas between nodes whose numbers of replicas differ by at least two.

use std::{cmp::Reverse, collections::BTreeMap};

use super::{Blocker, planner::Planner};
use crate::id::{NodeId, ShardId};

/// For each node, the shards that it can give to one zone without worsening their spread.
type Offers = BTreeMap<NodeId, Vec<ShardId>>;

impl Planner<'_> {
    /// Gives one replica to each node that has too few, and is not copying another.
    pub(super) fn balance(&mut self) {
        let is_movable = |&shard: &ShardId| {
            shard != self.survey.catalog && self.survey.check_settled(&self.roster, shard).is_ok()
        };
        let shards: Vec<ShardId> = self.idle.iter().copied().filter(is_movable).collect();
        let pause = self.available.iter().find_map(|&node| self.absence(node));
        let mut receivers = self.available.clone();
        receivers.retain(|&node| self.load(node).copies == 0 && !self.survey.is_full(node));
        receivers.sort_by_key(|&node| self.load(node).replicas);
        let mut offers = BTreeMap::new();
        for to in receivers {
            let offers = offers.entry(self.zone(to)).or_insert_with(|| self.offers(&shards, to));
            let Some((shard, from)) = self.best_offer(offers, to) else { continue };
            if let Some(blocker) = pause.clone().or_else(|| self.check_receiver(shard, to).err()) {
                self.blocked.entry(shard).or_insert(blocker);
                continue;
            }
            let mut hosts = self.roster.hosts(shard);
            hosts.remove(&from);
            hosts.insert(to);
            self.begin(shard, hosts);
        }
    }

    /// Balancing waits for a node that is expected back.
    fn absence(&self, node: NodeId) -> Option<Blocker> {
        let silent = (!self.survey.responds(node)).then_some(Blocker::Silent(node));
        silent.or(self.is_drained(node).then_some(Blocker::Drained(node)))
    }

    /// The offers to the zone of `to`.
    fn offers(&self, shards: &[ShardId], to: NodeId) -> Offers {
        let mut offers = Offers::new();
        for &shard in shards {
            let hosts = self.roster.hosts(shard);
            let there = self.in_zone_of(to, &hosts);
            for &from in &hosts {
                if self.zone(from) == self.zone(to) || there < self.in_zone_of(from, &hosts) {
                    offers.entry(from).or_default().push(shard);
                }
            }
        }
        offers
    }

    /// A replica of the fullest node; one for which `to` has room, if there is any.
    fn best_offer(&self, offers: &Offers, to: NodeId) -> Option<(ShardId, NodeId)> {
        // During a split, the numbers change anyway. But it may wait for long, and must not keep a new node empty.
        let least = self.load(to).replicas * if self.roster.is_splitting() { 2 } else { 1 } + 2;
        let mut donors: Vec<_> =
            offers.iter().filter(|(from, _)| least <= self.load(**from).replicas).collect();
        donors.sort_by_cached_key(|(from, _)| Reverse(self.load(**from).replicas));
        let mut possible = donors
            .iter()
            .flat_map(|&(&from, shards)| shards.iter().map(move |&shard| (shard, from)))
            .filter(|&(shard, _)| self.idle.contains(&shard) && !self.roster.names(shard, to))
            .peekable();
        let first = possible.peek().copied();
        possible.find(|&(shard, _)| self.check_receiver(shard, to).is_ok()).or(first)
    }
}
