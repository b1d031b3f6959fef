//! A model of a region, whose groups follow the roster. Each step checks the allocator's invariants.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use xxhash_rust::xxh3::xxh3_64;

use crate::{
    NodeId, ShardId,
    allocator::{GroupReport, Limits, NodeStatus, Plan, Survey, move_replica, plan},
    level::OLDEST,
    roster::{Addresses, Applicant, Roster, RosterError},
};

pub(super) const CATALOG: ShardId = ShardId(0);
pub(super) const MINUTE: Duration = Duration::from_secs(60);
pub(super) const SHARD_BYTES: u64 = 1000;

pub(super) struct Random(pub(super) u64);

impl Random {
    pub(super) fn below(&mut self, limit: u64) -> u64 {
        self.0 = xxh3_64(&self.0.to_le_bytes());
        self.0 % limit
    }
}

pub(super) struct Region {
    pub(super) roster: Roster,
    pub(super) survey: Survey,
    /// The replicas that nodes have begun to copy.
    copies: usize,
}

impl Region {
    /// A stable region with a node for each letter, which is its zone; `-` for none.
    pub(super) fn found(zones: &str, shards: u16) -> Self {
        let mut region = Self::unplaced(zones, shards);
        region.settle();
        region
    }

    /// A region in which every node has every shard.
    pub(super) fn unplaced(zones: &str, shards: u16) -> Self {
        let limits = Limits {
            down_after: 10 * MINUTE,
            drained_down_after: 60 * MINUTE,
            max_disk_percent: 80,
        };
        let group =
            GroupReport { voters: [NodeId(1)].into(), bytes: SHARD_BYTES, ..Default::default() };
        let shards = (0..shards).map(|id| (ShardId(id), Some(group.clone()))).collect();
        let (nodes, silent) = Default::default();
        let survey = Survey { limits, catalog: CATALOG, nodes, silent, shards };
        let mut region = Self { roster: Roster::new(OLDEST, []), survey, copies: 0 };
        zones.chars().for_each(|zone| region.join(zone));
        region.roster = region.roster.founded_with(None, !zones.contains('-'));
        region.follow(|| true);
        region
    }

    pub(super) fn join(&mut self, zone: char) {
        let (name, zone) = (self.roster.next_id.to_string(), (zone != '-').then(|| zone.into()));
        let [client, raft, link, http] = [1, 2, 3, 4].map(|port| format!("{name}:{port}"));
        let addresses = Addresses { client, raft, link, http };
        let applicant = Applicant { directory: name, addresses, id: None, zone };
        let (id, next) = self.roster.admit(&applicant, |_| true).unwrap();
        self.roster = next.unwrap();
        let (zone, disk_bytes) = (applicant.zone, 10_000 * SHARD_BYTES);
        let status =
            NodeStatus { zone, disk_bytes, disk_free_bytes: disk_bytes, ..Default::default() };
        self.survey.nodes.insert(id, status);
    }

    pub(super) fn remove(&mut self, node: u64) -> Result<(), RosterError> {
        let responds = |node| self.survey.responds(node);
        self.roster = self.roster.remove(NodeId(node), &self.voters(), responds)?;
        Ok(())
    }

    pub(super) fn set(&mut self, replicas: Option<u32>, is_paused: Option<bool>) {
        if let Some(next) = self.roster.update_placement(replicas, is_paused).unwrap() {
            self.roster = next;
        }
    }

    pub(super) fn move_replica(
        &mut self,
        shard: ShardId,
        from: u64,
        to: u64,
    ) -> Result<(), RosterError> {
        if let Some(next) =
            move_replica(&self.roster, &self.survey, shard, (NodeId(from), NodeId(to)))?
        {
            self.roster = next;
        }
        Ok(())
    }

    pub(super) fn silence(&mut self, node: u64, silence: Duration) {
        self.survey.silent.insert(NodeId(node), silence);
    }

    pub(super) fn revive(&mut self, node: u64) {
        if !self.roster.has_removed(NodeId(node)) {
            self.survey.silent.remove(&NodeId(node));
        }
    }

    /// Whether every shard keeps its majority without a node.
    pub(super) fn can_lose(&self, node: u64) -> bool {
        let is_left = |it: &&NodeId| it.0 != node && self.survey.responds(**it);
        self.voters()
            .values()
            .all(|voters| voters.len() < 2 * voters.iter().filter(is_left).count())
    }

    pub(super) fn status(&mut self, node: u64) -> &mut NodeStatus {
        self.survey.nodes.get_mut(&NodeId(node)).unwrap()
    }

    pub(super) fn group(&mut self, shard: ShardId) -> &mut GroupReport {
        self.survey.shards.get_mut(&shard).unwrap().as_mut().unwrap()
    }

    pub(super) fn voters(&self) -> crate::roster::Voters {
        let groups = self.survey.shards.iter();
        groups.filter_map(|(id, group)| Some((*id, group.as_ref()?.voters.clone()))).collect()
    }

    /// The replicas of each node, without the catalog's.
    pub(super) fn counts(&self) -> Vec<usize> {
        let shards = self.roster.placement.shards.values().skip(1);
        let count = |node| shards.clone().filter(|hosts| hosts.present.contains(node)).count();
        self.roster.nodes.keys().map(count).collect()
    }

    pub(super) fn arriving(&self, node: u64) -> usize {
        let shards = self.roster.placement.shards.values().skip(1);
        shards.filter(|hosts| hosts.arriving().any(|it| it.0 == node)).count()
    }

    /// Runs the allocator once. Returns whether it has changed the roster.
    pub(super) fn step(&mut self) -> bool {
        let Some(next) = plan(&self.roster, &self.survey).roster else { return false };
        assert!(next.follows(&self.roster));
        let live =
            |nodes: &BTreeSet<NodeId>| nodes.iter().filter(|it| self.survey.responds(**it)).count();
        let needed = next.staying().count().min(next.placement.replicas as usize);
        let mut copies = BTreeMap::<NodeId, usize>::new();
        for (&shard, hosts) in next.placement.shards.iter().skip(1) {
            let is_new = hosts.since == next.version;
            if is_new && hosts.target().len() < hosts.present.len() {
                assert_eq!(hosts.target().len(), needed);
            } else if is_new {
                assert!(live(&hosts.present) <= live(hosts.target()), "{hosts:?}");
                assert!(hosts.arriving().all(|node| next.last_move_to(node) == next.version));
                self.copies += hosts.arriving().count();
            }
            let is_copying = |&node: &NodeId| {
                !self.survey.is_live(node, shard) && self.survey.has_majority(&hosts.present)
            };
            for node in hosts.arriving().filter(is_copying) {
                *copies.entry(node).or_default() += 1;
            }
        }
        copies.retain(|&node, _| next.last_move_to(node) == next.version);
        assert!(copies.values().all(|&count| count <= 2), "{copies:?}");
        self.roster = next;
        true
    }

    /// Lets the chosen groups reach the members that the roster wants, if they can.
    pub(super) fn follow(&mut self, mut is_chosen: impl FnMut() -> bool) {
        let shards: Vec<_> = self.survey.shards.keys().copied().filter(|_| is_chosen()).collect();
        for shard in shards {
            let old = self.group(shard).clone();
            let wanted = self.roster.wanted(shard, &old.voters);
            if !self.survey.has_majority(&wanted.voters)
                || wanted.voters.difference(&old.voters).any(|&it| !self.survey.responds(it))
            {
                continue;
            }
            for node in old.voters.union(&old.learners) {
                self.status(node.0).replicas.remove(&shard);
            }
            for node in &wanted.members {
                self.status(node.0).replicas.insert(shard);
            }
            let (learners, roster_version) =
                (&wanted.members - &wanted.voters, self.roster.version);
            *self.group(shard) =
                GroupReport { voters: wanted.voters, learners, roster_version, ..old };
        }
    }

    /// Runs until nothing changes, and returns the number of copies that this has taken.
    pub(super) fn settle(&mut self) -> usize {
        self.copies = 0;
        for _ in 0..20 + 5 * self.survey.shards.len() {
            self.follow(|| true);
            if !self.step() {
                return self.copies;
            }
        }
        panic!("the moves do not end: {:?}", self.roster.placement);
    }

    /// Checks that nothing moves, and that shards are spread and nodes balanced as far as possible.
    pub(super) fn assert_even(&self) {
        let Self { roster, survey, .. } = self;
        assert_eq!(plan(roster, survey), Plan::default(), "{:?} {survey:?}", roster.placement);
        assert_eq!(Roster::from_bytes(roster.to_bytes()).as_ref(), Ok(roster));
        assert!(roster.placement.leaving.is_empty(), "{:?} {survey:?}", roster.placement);
        let mut zones = BTreeMap::<_, Vec<usize>>::new();
        for (&node, count) in roster.nodes.keys().zip(self.counts()) {
            if survey.responds(node) {
                zones.entry(roster.zone(node)).or_default().push(count);
            }
        }
        for counts in zones.values() {
            assert!(counts.iter().max().unwrap() - counts.iter().min().unwrap() <= 1, "{zones:?}");
        }
        let replicas = roster.nodes.len().min(roster.placement.replicas as usize);
        for (&shard, hosts) in &roster.placement.shards {
            assert_eq!((&hosts.next, survey.check_settled(roster, shard)), (&None, Ok(())));
            assert!(shard == CATALOG || hosts.present.len() == replicas);
            let used = |zone| hosts.present.iter().filter(|it| roster.zone(**it) == zone).count();
            let most = zones.keys().copied().map(used).max().unwrap();
            for (&zone, nodes) in &zones {
                assert!(most <= used(zone) + 1 || used(zone) == nodes.len(), "{hosts:?}");
            }
        }
    }
}
