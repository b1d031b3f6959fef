//! Begins the moves that shards need, and chooses their targets.

use std::collections::{BTreeMap, BTreeSet};

use super::{Blocker, Survey};
use crate::{
    id::{NodeId, ShardId},
    roster::{Roster, voter_count},
};

/// How many replicas a node copies at a time.
const COPIES_MAX: usize = 2;

/// The hosts that a shard should get next; `None` if a step has nothing to do for it.
type Proposal = Result<Option<BTreeSet<NodeId>>, Delay>;

/// Why a move does not begin.
enum Delay {
    /// Its target is copying other replicas.
    Queued,
    Blocked(Blocker),
}

/// The share of a node, without the catalog's shard.
#[derive(Clone, Copy, Default)]
pub(super) struct Load {
    /// Its replicas after the running moves.
    pub(super) replicas: usize,
    /// Those whose data it is still receiving, and their size.
    pub(super) copies: usize,
    copy_bytes: u64,
}

pub(super) struct Planner<'a> {
    pub(super) roster: Roster,
    pub(super) survey: &'a Survey,
    /// The nodes that are neither leaving nor down.
    pub(super) available: Vec<NodeId>,
    /// The shards that neither move nor are queued for a move.
    pub(super) idle: BTreeSet<ShardId>,
    pub(super) blocked: BTreeMap<ShardId, Blocker>,
    /// A number for the zone of each node; empty unless zones count.
    zones: BTreeMap<NodeId, usize>,
    loads: BTreeMap<NodeId, Load>,
}

impl<'a> Planner<'a> {
    pub(super) fn new(roster: Roster, survey: &'a Survey) -> Self {
        let (mut numbers, mut zones) = (BTreeMap::new(), BTreeMap::new());
        if roster.has_zones() {
            for (&node, zone) in &roster.placement.zones {
                let new = numbers.len();
                zones.insert(node, *numbers.entry(zone.clone()).or_insert(new));
            }
        }
        let shards: Vec<ShardId> = roster.placement.shards.keys().copied().collect();
        let is_idle =
            |id: &ShardId| roster.next(*id).is_none() && !survey.awaits_replacement(&roster, *id);
        let mut planner = Self {
            available: roster.staying().filter(|&node| !survey.is_down(&roster, node)).collect(),
            idle: shards.iter().copied().filter(is_idle).collect(),
            blocked: BTreeMap::new(),
            loads: BTreeMap::new(),
            roster,
            survey,
            zones,
        };
        for shard in shards.into_iter().filter(|&shard| shard != survey.catalog) {
            for node in planner.roster.hosts(shard) {
                planner.loads.entry(node).or_default().replicas += 1;
            }
            planner.count_move(shard);
        }
        planner
    }

    pub(super) fn run(mut self) -> (Roster, BTreeMap<ShardId, Blocker>) {
        let mut shards: Vec<ShardId> = self.idle.iter().copied().collect();
        shards.sort_by_cached_key(|&shard| {
            self.roster.hosts(shard).iter().filter(|it| self.survey.is_live(**it, shard)).count()
        });
        for step in [Self::repair, Self::spread, Self::evacuate, Self::relieve] {
            for &shard in &shards {
                if self.idle.contains(&shard) {
                    let proposal = step(&self, shard, self.roster.hosts(shard));
                    self.act_on(shard, proposal);
                }
            }
        }
        if !self.roster.placement.is_paused {
            self.balance();
        }
        (self.roster, self.blocked)
    }

    /// Reduces each shard but the catalog's to its number of hosts at once. In the first roster, these moves begin and
    /// end in version 1, which marks [first hosts](Roster::first_hosts).
    pub(super) fn keep_best_hosts(mut self) -> Roster {
        let nodes = BTreeSet::from_iter(self.available.iter().copied());
        for shard in &self.idle - &BTreeSet::from([self.survey.catalog]) {
            let hosts = self.best_of(shard, nodes.clone(), self.host_count(shard));
            self.begin(shard, hosts.clone());
            self.roster.end_move(shard, hosts);
        }
        self.roster
    }

    fn act_on(&mut self, shard: ShardId, proposal: Proposal) {
        // A change of the catalog's voters copies nothing.
        let is_paused = self.roster.placement.is_paused && shard != self.survey.catalog;
        let blocker = match proposal {
            Ok(None) => return,
            Err(Delay::Blocked(blocker)) => blocker,
            Ok(Some(_)) | Err(Delay::Queued) if is_paused => Blocker::Paused,
            Ok(Some(next)) => match self.check_voters(shard, &next) {
                Ok(()) => return self.begin(shard, next),
                Err(blocker) => blocker,
            },
            Err(Delay::Queued) => {
                self.idle.remove(&shard);
                return;
            }
        };
        self.blocked.entry(shard).or_insert(blocker);
    }

    pub(super) fn begin(&mut self, shard: ShardId, next: BTreeSet<NodeId>) {
        self.roster.begin_move(shard, next);
        self.idle.remove(&shard);
        self.blocked.remove(&shard);
        if shard != self.survey.catalog {
            self.count_move(shard);
        }
    }

    fn count_move(&mut self, shard: ShardId) {
        let Some(hosts) = self.roster.placement.shards.get(&shard) else { return };
        for node in hosts.departing() {
            self.loads.entry(node).and_modify(|load| load.replicas -= 1);
        }
        for node in hosts.arriving() {
            let load = self.loads.entry(node).or_default();
            load.replicas += 1;
            let is_member = self.survey.group(shard).is_some_and(|group| group.has_member(node));
            let is_copied = is_member && self.survey.is_live(node, shard);
            // A shard without a majority sends nothing, and must not hold up the repair of others.
            if !is_copied && self.survey.has_majority(&hosts.present) {
                load.copies += 1;
                load.copy_bytes = load.copy_bytes.saturating_add(self.survey.bytes(shard));
            }
        }
    }

    /// Gives a shard its number of hosts, or replaces one that is down.
    fn repair(&self, shard: ShardId, mut hosts: BTreeSet<NodeId>) -> Proposal {
        let count = self.host_count(shard);
        let staying = hosts.iter().filter(|node| self.roster.is_staying(**node));
        if count < hosts.len() && count <= staying.clone().count() {
            return Ok(Some(self.best_of(shard, staying.copied().collect(), count)));
        }
        // A learner first: the next change of the voters could wait for it.
        let votes =
            |node: &NodeId| self.survey.group(shard).is_some_and(|it| it.voters.contains(node));
        let down = hosts.iter().copied().filter(|&node| self.survey.is_down(&self.roster, node));
        if let Some(down) = down.min_by_key(votes) {
            hosts.remove(&down);
        } else if count <= hosts.len() {
            return Ok(None);
        }
        // A replica in the wrong zone is better than none.
        hosts.insert(self.target(shard, &hosts, None)?);
        while hosts.len() < count
            && let Ok(node) = self.target(shard, &hosts, None)
        {
            hosts.insert(node);
        }
        Ok(Some(hosts))
    }

    /// Moves a replica from the shard's most used zone to one that has at least two fewer.
    fn spread(&self, shard: ShardId, mut hosts: BTreeSet<NodeId>) -> Proposal {
        let rank = |&node: &NodeId| {
            (self.in_zone_of(node, &hosts), self.roster.is_leaving(node), self.load(node).replicas)
        };
        let Some(from) = hosts.iter().copied().max_by_key(rank) else { return Ok(None) };
        let Some(limit) = self.in_zone_of(from, &hosts).checked_sub(2) else { return Ok(None) };
        hosts.remove(&from);
        if self.candidates(&hosts, limit).next().is_none() {
            return Ok(None);
        }
        hosts.insert(self.target(shard, &hosts, Some(limit))?);
        Ok(Some(hosts))
    }

    /// Replaces a leaving host. The spread gets worse only if no node is left that would keep it.
    fn evacuate(&self, shard: ShardId, hosts: BTreeSet<NodeId>) -> Proposal {
        let leaving = hosts.iter().copied().find(|&node| self.roster.is_leaving(node));
        leaving.map_or(Ok(None), |from| self.replace(shard, hosts, from))
    }

    /// Replaces a host that lacks room. Only one that is full is worth a worse spread, or a report that it cannot be.
    fn relieve(&self, shard: ShardId, mut hosts: BTreeSet<NodeId>) -> Proposal {
        let is_catalog = shard == self.survey.catalog;
        let lacks_room = |&node: &NodeId| match is_catalog {
            true => self.survey.is_full(node),
            false => self.survey.is_crowded(node) && !self.is_freeing_space(node),
        };
        let from =
            hosts.iter().copied().filter(lacks_room).max_by_key(|&it| self.survey.is_full(it));
        let Some(from) = from else { return Ok(None) };
        if self.survey.is_full(from) {
            return self.replace(shard, hosts, from);
        }
        hosts.remove(&from);
        // If every node hosts every shard, the node is its own only target.
        let target = self
            .target(shard, &hosts, Some(self.in_zone_of(from, &hosts)))
            .ok()
            .filter(|it| *it != from);
        Ok(target.map(|node| hosts.into_iter().chain([node]).collect()))
    }

    /// Whether a replica is leaving a node, or has left and is not dropped yet.
    fn is_freeing_space(&self, node: NodeId) -> bool {
        let mut shards =
            self.roster.placement.shards.iter().filter(|(id, _)| **id != self.survey.catalog);
        shards.any(|(&id, hosts)| {
            !hosts.target().contains(&node)
                && (hosts.present.contains(&node) || self.survey.is_live(node, id))
        })
    }

    fn replace(&self, shard: ShardId, mut hosts: BTreeSet<NodeId>, from: NodeId) -> Proposal {
        let others = Vec::from_iter(self.candidates(&hosts, usize::MAX));
        hosts.remove(&from);
        let least = others.into_iter().map(|it| self.in_zone_of(it, &hosts)).min();
        let limit = self.in_zone_of(from, &hosts).max(least.unwrap_or(0));
        hosts.insert(self.target(shard, &hosts, Some(limit))?);
        Ok(Some(hosts))
    }

    /// The hosts after a move that an operator asks for.
    pub(super) fn check_move(
        &self,
        shard: ShardId,
        from: NodeId,
        to: NodeId,
    ) -> Result<BTreeSet<NodeId>, Blocker> {
        let mut hosts = self.roster.hosts(shard);
        if hosts.contains(&to) {
            return Err(Blocker::IsHost(to));
        }
        if self.roster.is_leaving(to) {
            return Err(Blocker::Leaving(to));
        }
        self.check_receiver(shard, to)?;
        hosts.remove(&from);
        let is_worse = self.in_zone_of(from, &hosts) < self.in_zone_of(to, &hosts);
        if is_worse && self.available.contains(&from) {
            return Err(Blocker::Crowded(self.roster.zone(to).unwrap_or_default().to_owned()));
        }
        hosts.insert(to);
        self.check_voters(shard, &hosts).map(|()| hosts)
    }

    fn staying_count(&self) -> usize {
        self.roster.nodes.len().saturating_sub(self.roster.placement.leaving.len())
    }

    fn host_count(&self, shard: ShardId) -> usize {
        let replicas = self.roster.placement.replicas as usize;
        if shard != self.survey.catalog {
            return replicas.min(self.staying_count());
        }
        let mut sizes = BTreeMap::<_, usize>::new();
        let able = Vec::from_iter(self.available.iter().filter(|it| !self.survey.is_full(**it)));
        for &&node in &able {
            *sizes.entry(self.zone(node)).or_default() += 1;
        }
        // With zones of 3, 1 and 1 nodes, three voters survive the loss of any zone, and five do not.
        let is_lopsided =
            3 <= sizes.len() && sizes.values().map(|it| it.min(&2)).sum::<usize>() < 5;
        let count = if is_lopsided && replicas < 5 { 3 } else { voter_count(able.len()) };
        count.max(3).min(self.staying_count())
    }

    /// The hosts that a shard keeps if it has too many.
    fn best_of(&self, shard: ShardId, hosts: BTreeSet<NodeId>, count: usize) -> BTreeSet<NodeId> {
        let mut kept = BTreeSet::new();
        for _ in 0..count {
            let rank = |&node: &NodeId| {
                let is_down = self.survey.is_down(&self.roster, node) || self.survey.is_full(node);
                let is_live = self.survey.is_live(node, shard);
                (is_down, !is_live, self.in_zone_of(node, &kept), self.load(node).replicas)
            };
            let best = hosts.difference(&kept).copied().min_by_key(rank);
            kept.extend(best);
        }
        kept
    }

    /// The nodes outside `hosts` whose zones have at most `limit` of them.
    fn candidates(&self, hosts: &BTreeSet<NodeId>, limit: usize) -> impl Iterator<Item = NodeId> {
        let others = self.available.iter().copied().filter(|node| !hosts.contains(node));
        others.filter(move |&node| self.in_zone_of(node, hosts) <= limit)
    }

    /// The node that joins `hosts`: in the least used zone, the one with the fewest replicas.
    ///
    /// Without a `limit` for [`Self::candidates`], the move is urgent, and takes a fuller node of that
    /// zone instead of waiting.
    fn target(
        &self,
        shard: ShardId,
        hosts: &BTreeSet<NodeId>,
        limit: Option<usize>,
    ) -> Result<NodeId, Delay> {
        let is_urgent = limit.is_none();
        let is_busy = |node| shard != self.survey.catalog && COPIES_MAX <= self.load(node).copies;
        let (mut able, mut unable) = (Vec::new(), Vec::new());
        for node in self.candidates(hosts, limit.unwrap_or(usize::MAX)) {
            match self.check_receiver(shard, node) {
                Ok(()) if is_urgent || !self.is_drained(node) => able.push(node),
                Ok(()) => unable.push((node, Blocker::Drained(node))),
                Err(blocker) => unable.push((node, blocker)),
            }
        }
        let rank = |&node: &NodeId| {
            let (in_zone, is_busy) = (self.in_zone_of(node, hosts), is_busy(node));
            (
                self.is_drained(node),
                in_zone,
                is_urgent && is_busy,
                self.load(node).replicas,
                is_busy,
            )
        };
        match able.into_iter().min_by_key(rank) {
            Some(node) if is_busy(node) => Err(Delay::Queued),
            Some(node) => Ok(node),
            None => Err(Delay::Blocked(self.summarize(&unable))),
        }
    }

    /// One reason why none of these nodes takes a replica.
    fn summarize(&self, unable: &[(NodeId, Blocker)]) -> Blocker {
        let Some(&(first, _)) = unable.first() else { return Blocker::NoNode };
        if let Some((_, other)) = unable.iter().find(|(_, it)| !matches!(it, Blocker::Full(_))) {
            return other.clone();
        }
        let is_one_zone = unable.iter().all(|(node, _)| self.zone(*node) == self.zone(first));
        let zone = self.roster.zone(first).filter(|_| is_one_zone && !self.zones.is_empty());
        zone.map_or(Blocker::NoRoom, |zone| Blocker::NoRoomInZone(zone.to_owned()))
    }

    pub(super) fn check_receiver(&self, shard: ShardId, node: NodeId) -> Result<(), Blocker> {
        let status = self.survey.nodes.get(&node).filter(|_| self.survey.responds(node));
        let status = status.ok_or(Blocker::Silent(node))?;
        // If every node must host every shard, a fuller disk is better than a missing replica.
        let has_choice = (self.roster.placement.replicas as usize) < self.staying_count();
        let percent = if has_choice { self.survey.limits.max_disk_percent.min(100) } else { 100 };
        let needed = (status.disk_bytes / 100 * (100 - percent))
            .max(status.reserve_bytes)
            .saturating_add(self.load(node).copy_bytes)
            .saturating_add(self.survey.bytes(shard));
        // A voter of the catalog's shard has its data already.
        let has_room = needed < status.disk_free_bytes || shard == self.survey.catalog;
        if has_room && !status.is_disk_low { Ok(()) } else { Err(Blocker::Full(node)) }
    }

    fn check_voters(&self, shard: ShardId, next: &BTreeSet<NodeId>) -> Result<(), Blocker> {
        let group = self.survey.group(shard).ok_or(Blocker::NoLeader)?;
        let voters = self.roster.voters_among(next, &group.voters);
        if let Some(&node) = voters.difference(&group.voters).find(|it| !self.survey.responds(**it))
        {
            return Err(Blocker::Silent(node));
        }
        let responding = voters.iter().filter(|node| self.survey.responds(**node)).count();
        if voters.len() < 2 * responding { Ok(()) } else { Err(Blocker::NoMajority) }
    }

    pub(super) fn load(&self, node: NodeId) -> Load {
        self.loads.get(&node).copied().unwrap_or_default()
    }

    pub(super) fn zone(&self, node: NodeId) -> Option<usize> {
        self.zones.get(&node).copied()
    }

    pub(super) fn is_drained(&self, node: NodeId) -> bool {
        self.roster.nodes.get(&node).is_some_and(|node| node.is_drained)
    }

    /// How many of `hosts` are in the zone of a node; 0 unless zones count.
    pub(super) fn in_zone_of(&self, node: NodeId, hosts: &BTreeSet<NodeId>) -> usize {
        let count = |zone| hosts.iter().filter(|host| self.zone(**host) == Some(zone)).count();
        self.zone(node).map_or(0, count)
    }
}
