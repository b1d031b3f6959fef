//! Backups, as in `tombolo backup`: restored in a region that lost its data, or as a new cluster.
//!
//! Every backup is kept, so a history can restore one whose writes the cluster has given up.

use std::collections::BTreeMap;

use tombolo_core::{
    Actor, Command, HybridTime, Member, MemberState, Members, RegionId, ShardState, VersionVector,
    command::{Advance, Fold, Stage, StartOver},
    execute,
    members::{Decision, Handshake, Histories, RESTORED_INCARNATION_MIN},
    repair::RecordDiff,
    split::Position,
};

use crate::{
    link::Link,
    mutant::Mutant,
    oracle::Finding,
    region::{Data, NAMESPACE, Region},
};

use super::World;

/// The source of imported data.
const SOURCE: Actor = Actor { region: RegionId(u16::MAX), incarnation: 1 };
/// The incarnation in which a region with peers imports. No decision uses it.
const IMPORT_INCARNATION: u32 = 2;

impl World {
    /// Adds a backup of a region.
    pub(super) fn export(&mut self, at: usize) {
        let Some(region) = self.regions.get(at) else { return };
        if region.is_active() && self.participates(region) && region.data.is_folded() {
            self.backups.push(region.data.clone());
        }
    }

    /// The backup that `back` others follow; the oldest if there are fewer.
    fn backup(&self, back: u8) -> Option<&Data> {
        self.backups.iter().rev().nth(usize::from(back)).or(self.backups.first())
    }

    /// A region loses its data, restores a backup of any region or none, and is recovered.
    pub(super) fn import(&mut self, at: usize, back: Option<u8>) -> Result<(), Finding> {
        let Some(region) = self.regions.get(at) else { return Ok(()) };
        let local = Actor { region: region.id, incarnation: IMPORT_INCARNATION };
        self.commit_all()?;
        let Some(peer) = self.first_peer(at).filter(|_| self.may_recover(at)) else {
            return Ok(());
        };
        // The empty region splits as far as its peer, and refuses a backup with more shards.
        let peer = &self.regions[peer].data;
        let backup =
            back.and_then(|back| self.backup(back)).filter(|it| it.shard() <= peer.shard());
        let data = self.imported(backup, local, peer.memory.position);
        self.counts.coarser_backups +=
            u64::from(backup.is_some_and(|it| it.shard() < peer.shard()));
        self.counts.imports += 1;
        self.recover_with(at, data)
    }

    /// The data of a region that has imported a backup as `local`.
    fn imported(&self, backup: Option<&Data>, local: Actor, position: Option<Position>) -> Data {
        let skips_deletions = self.has_bug(Mutant::SkipDeletionsInTree);
        let mut data = Data { skips_deletions, ..Data::default() };
        data.memory.position = position;
        let start = StartOver { local, known: BTreeMap::new(), members: Members::new() };
        let Ok(_) = execute(&mut data, &Command::StartOver(start));
        let Some(backup) = backup else { return data };
        let (namespace, source, time) = (NAMESPACE, SOURCE, HybridTime::MAX);
        let nothing = VersionVector::new();
        let records = backup.memory.records_in(namespace);
        let diffs = records.map(|(key, it)| RecordDiff::new(key.clone(), it, &nothing)).collect();
        let ledger = backup.memory.ledger.values().cloned().collect();
        let mut stage =
            Stage { namespace, local, source, time, outdated_keys: Vec::new(), diffs, ledger };
        stage.retain_owned(position, self.rule);
        let advance = Advance {
            forgotten: tombolo_core::codec::Added(None),
            namespace,
            rule: self.rule,
            local,
            source,
            time,
            since: nothing,
            source_frontier: backup.frontier(),
            branches: backup.branches(namespace),
        };
        let fold = Fold { namespace, keys: u32::MAX, bytes: u32::MAX };
        for command in [Command::Stage(stage), Command::Advance(advance), Command::Fold(fold)] {
            let Ok(_) = execute(&mut data, &command);
        }
        data
    }

    /// The active region with which a region that is recovered opens its first link.
    fn first_peer(&self, at: usize) -> Option<usize> {
        let is_peer = |it: &Region| it.is_active() && self.participates(it);
        (0..self.regions.len()).find(|&other| other != at && is_peer(&self.regions[other]))
    }

    /// Whether a region may lose its data now.
    pub(super) fn may_recover(&self, at: usize) -> bool {
        let region = &self.regions[at];
        let has_peer = self.first_peer(at).is_some();
        region.is_active() && self.participates(region) && has_peer && self.has_room_to_join()
    }

    /// Replaces the data of a region, and recovers it in a new incarnation.
    pub(super) fn recover_with(&mut self, at: usize, data: Data) -> Result<(), Finding> {
        let decision = self.member_after(at, &Decision::Recover);
        let (Some(member), Some(peer)) = (decision, self.first_peer(at)) else { return Ok(()) };
        let (id, before) = (self.regions[at].id, self.regions[at].data.frontier());
        let mut kept = self.frontiers_of(&self.contributors(), Some(at));
        self.regions[at].data = data;
        self.lose_leader(at);
        let is_coarser = self.regions[at].data.shard() < self.regions[peer].data.shard();
        self.counts.coarser_copies += u64::from(is_coarser);
        self.record_decision(id, member);
        if !(is_coarser && self.has_bug(Mutant::RecoverBeforeSplit)) {
            self.split_alike(at, peer)?;
            self.drop_abandoned(at, peer, member)?;
        }
        let frontier = self.regions[at].data.frontier();
        self.counts.rescued += self.oracle.unique(&frontier, &kept).len() as u64;
        kept.push(frontier);
        self.counts.lost += self.oracle.unique(&before, &kept).len() as u64;
        self.oracle.lose(&before, &kept);
        self.begin_incarnation(at)
    }

    /// The first handshake of a region that is recovered as `member`: it starts over if it has writes
    /// that the cluster has given up.
    fn drop_abandoned(&mut self, at: usize, peer: usize, member: Member) -> Result<(), Finding> {
        let (own, theirs) = (&self.regions[at].data, &self.regions[peer].data);
        let histories = Histories {
            frontier: own.frontier(),
            branches: own.branches(NAMESPACE),
            peer_frontier: theirs.frontier(),
            peer_branches: theirs.branches(NAMESPACE),
            peer_closed: theirs.closed(NAMESPACE),
            acknowledged: VersionVector::new(),
        };
        let handshake = Handshake {
            histories: [(NAMESPACE, histories)].into(),
            ..self.handshake(at, peer, self.decided.clone())
        };
        if self.has_bug(Mutant::KeepAbandonedWrites) || handshake.abandoned_write(member).is_none()
        {
            return Ok(());
        }
        let Ok(start) = handshake.start_over(member.incarnation) else { return Ok(()) };
        self.counts.abandoned += 1;
        self.trace(|| "           the region has abandoned writes, and starts over".to_owned());
        let before = self.regions[at].data.clone();
        let Ok(_) = execute(&mut self.regions[at].data, &Command::StartOver(start));
        self.check_reviewed(at, &before)
    }

    /// All regions are lost, and one restores a backup. The others can join it with new numbers.
    pub(super) fn restore_cluster(&mut self, at: usize, back: u8) -> Result<(), Finding> {
        let (Some(region), Some(backup)) = (self.regions.get(at), self.backup(back)) else {
            return Ok(());
        };
        let restores = u32::try_from(self.counts.cluster_restores + 1).unwrap_or(1);
        let local = Actor { region: region.id, incarnation: restores * RESTORED_INCARNATION_MIN };
        let data = self.imported(Some(backup), local, backup.memory.position);
        self.counts.cluster_restores += 1;
        self.oracle.keep_only(&data.frontier());
        let mut ids = self.ids();
        let last = ids.iter().map(|id| id.0).max().unwrap_or_default();
        for (id, number) in ids.iter_mut().zip(last + 1..).filter(|(id, _)| **id != local.region) {
            *id = RegionId(number);
        }
        for (region, &id) in self.regions.iter_mut().zip(&ids) {
            *region = Region::new(id, false, ids.iter().copied());
            region.data.skips_deletions = data.skips_deletions;
            region.data.level = data.level;
        }
        self.links.values_mut().for_each(|link| *link = Link::default());
        self.clients.clear();
        self.checked.fill(VersionVector::new());
        (self.decisions, self.decided, self.ended) = (Vec::new(), Members::new(), Vec::new());
        (self.regions[at].exists, self.regions[at].data) = (true, data);
        self.lose_leader(at);
        let active = Member { incarnation: local.incarnation, state: MemberState::Active };
        self.record_decision(local.region, active);
        self.begin_incarnation(at)
    }
}
