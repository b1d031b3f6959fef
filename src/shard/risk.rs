//! Writes that exist only in this region.

mod age;

use std::time::Duration;

use parking_lot::Mutex;
use tombolo_core::{
    Actor, Change, Dot, MemberState, NamespaceId, RegionId, Rule, VersionVector, erasure::Erased,
    policy::Stage, split::owns,
};

pub(crate) use self::age::LagChecks;
use crate::{error::ShardError, shard::Shard};

/// The writes of one namespace in one shard that no other holder has acknowledged.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AtRisk {
    pub count: u64,
    /// The oldest changes with such writes that are still in the change log, all of one
    /// incarnation. The first one may begin with replicated writes. They have only this shard's keys.
    pub changes: Vec<Change>,
    /// Another region has acknowledged all writes of that incarnation up to this sequence number.
    pub replicated_seq: u64,
    /// Regions that have not contacted this leader since it was elected.
    pub silent: Vec<RegionId>,
}

/// The amount of the writes at risk. The size covers those that are still in the change log.
#[derive(Clone, Copy, Debug, Default)]
pub struct RiskSize {
    pub writes: u64,
    pub bytes: u64,
    /// Of the oldest one.
    pub age: Duration,
}

/// The writes at risk of one incarnation.
struct Unconfirmed {
    actor: Actor,
    replicated_seq: u64,
    count: u64,
}

const READ_BYTES_MAX: usize = 1 << 20;
/// Beyond this many reads, a child also counts the writes of its parent that belong to the other child.
const CHILD_READS_MAX: usize = 16;

/// The writes of one shard that no other region has acknowledged.
#[derive(Clone, Copy)]
pub struct WritesAtRisk<'a> {
    shard: &'a Shard,
    lag_checks: &'a Mutex<LagChecks>,
}

impl Shard {
    pub fn risk(&self) -> WritesAtRisk<'_> {
        WritesAtRisk { shard: self, lag_checks: &self.inner.state.lag_checks }
    }
}

impl WritesAtRisk<'_> {
    /// The writes that would be lost if this region were lost now. Only meaningful on the leader.
    /// Blocks on the disk. `rule` is that of the namespace, if it is known.
    ///
    /// # Errors
    /// If the change log cannot be read.
    pub fn list(self, namespace: NamespaceId, rule: Option<Rule>) -> Result<AtRisk, ShardError> {
        let (acknowledged, silent) = self.acknowledged_by_any(namespace);
        let replicated_seq = acknowledged.get(self.shard.actor());
        let mut risk = AtRisk { replicated_seq, silent, ..AtRisk::default() };
        for unconfirmed in self.unconfirmed(namespace) {
            let (changes, foreign) = self.read_unconfirmed(namespace, rule, &unconfirmed)?;
            risk.count += unconfirmed.count - foreign;
            if risk.changes.is_empty() {
                (risk.changes, risk.replicated_seq) = (changes, unconfirmed.replicated_seq);
            }
        }
        Ok(risk)
    }

    /// The oldest of these changes, and the number of writes that belong to other shards: a child has the
    /// whole log of its parent.
    fn read_unconfirmed(
        self,
        namespace: NamespaceId,
        rule: Option<Rule>,
        &Unconfirmed { actor, replicated_seq, count }: &Unconfirmed,
    ) -> Result<(Vec<Change>, u64), ShardError> {
        let (store, position) = (self.shard.store(), self.shard.store().position());
        let counted = replicated_seq + 1..=replicated_seq + count;
        let mut from_seq = replicated_seq.max(store.trimmed(namespace).get(actor)) + 1;
        let (mut oldest, mut foreign) = (Vec::new(), 0);
        for _ in 0..position.map_or(1, |_| CHILD_READS_MAX) {
            let from = Dot { actor, seq: from_seq };
            let stored =
                store.changes_without(Some(Erased::Keys), namespace, from, READ_BYTES_MAX)?;
            let mut changes: Vec<_> = stored.into_iter().map(|stored| stored.decoded).collect();
            let Some(last) = changes.last().map(Change::last) else { break };
            from_seq = last.seq + 1;
            for change in &mut changes {
                change.deltas.retain(|delta| !delta.is_erased());
                let others = change
                    .deltas
                    .extract_if(.., |it| rule.is_some_and(|rule| !owns(position, rule, &it.key)));
                foreign += others.filter(|it| counted.contains(&it.sibling.dot.seq)).count() as u64;
            }
            if oldest.is_empty() {
                oldest.extend(changes.into_iter().filter(|it| !it.deltas.is_empty()));
            }
        }
        Ok((oldest, foreign))
    }

    /// As [`list`](Self::list), without the writes themselves. Takes a few seeks if there are
    /// any. Each child of a shard counts half of the writes from before its seal.
    ///
    /// # Errors
    /// If the change log cannot be read.
    pub fn size(self, namespace: NamespaceId) -> Result<RiskSize, ShardError> {
        let (store, mut size) = (self.shard.store(), RiskSize::default());
        for Unconfirmed { actor, replicated_seq, count } in self.unconfirmed(namespace) {
            let from_seq = replicated_seq + 1;
            let writes =
                self.shard.write_range(namespace, actor, replicated_seq, replicated_seq + count);
            size.writes += writes.share(self.shard.topology().tree());
            size.bytes += store.log_bytes_from(namespace, actor, from_seq)?;
            size.age = size.age.max(self.age_of(namespace, Dot { actor, seq: from_seq })?);
        }
        Ok(size)
    }

    /// Whether this replica's writes of a namespace can be at risk: others copy from it, or did so
    /// until this region was excluded.
    pub fn can_be_at_risk(self, namespace: NamespaceId) -> bool {
        if !self.shard.has_namespace(namespace) {
            return false;
        }
        let stage = self.shard.policies().stage_of(namespace);
        stage.is_source()
            || (stage == Stage::Suspended && self.shard.own_member().state.is_excluded())
    }

    /// The last write of the current incarnation that another holder has acknowledged, and the
    /// holders that are silent.
    pub fn replicated_seq(self, namespace: NamespaceId) -> (u64, Vec<RegionId>) {
        let (acknowledged, silent) = self.acknowledged_by_any(namespace);
        (acknowledged.get(self.shard.actor()), silent)
    }

    /// The number of writes of fenced and removed regions that this region has, and no other holder has acknowledged.
    pub fn inherited(self, namespace: NamespaceId) -> u64 {
        let (acknowledged, _) = self.acknowledged_by_any(namespace);
        let members = self.shard.store().members();
        let is_inherited = |actor: Actor| {
            actor.region != self.shard.topology().region
                && members.get(actor.region).state.is_excluded()
        };
        let frontier = self.shard.frontier(namespace);
        let inherited = frontier.iter().filter(|&(actor, _)| is_inherited(actor));
        inherited.map(|(actor, seq)| seq.saturating_sub(acknowledged.get(actor))).sum()
    }

    /// The incarnations of this region that have writes at risk, the oldest first.
    fn unconfirmed(self, namespace: NamespaceId) -> Vec<Unconfirmed> {
        let (current, (acknowledged, silent)) =
            (self.shard.actor(), self.acknowledged_by_any(namespace));
        let counts_earlier = match self.shard.own_member().state {
            // The decision ends the incarnation, whose last writes stay here.
            MemberState::Fenced | MemberState::Removed => true,
            // All of its data comes from other regions.
            MemberState::Joining => false,
            // It may have copied them from a silent holder.
            MemberState::Recovering | MemberState::Active | MemberState::Regressed => {
                silent.is_empty()
            }
        };
        // Writes from before a restore of the cluster are in the backup.
        let counts = |actor: Actor| {
            actor == current || (counts_earlier && actor.is_of_same_restore(current))
        };
        let frontier = self.shard.frontier(namespace);
        let own = frontier.iter().filter(|&(actor, _)| counts(actor)).map(|(actor, seq)| {
            let replicated_seq = acknowledged.get(actor);
            Unconfirmed { actor, replicated_seq, count: seq.saturating_sub(replicated_seq) }
        });
        own.filter(|it| it.count > 0).collect()
    }

    /// The events that at least one other holder has acknowledged, and the holders that are silent.
    ///
    /// A shard stores acknowledgements only every `storage.cleanup_interval`. So a new leader lacks the
    /// latest ones until it hears from the holders.
    fn acknowledged_by_any(self, namespace: NamespaceId) -> (VersionVector, Vec<RegionId>) {
        let (mut by_any, mut silent) = (VersionVector::new(), Vec::new());
        let peers = self.shard.topology().peers();
        for peer in peers.iter().filter(|peer| self.shard.holders().include(namespace, peer.id)) {
            let (actor, counts) =
                (self.shard.actor_of(peer.id), peer.member().state != MemberState::Regressed);
            if counts && let Some(confirmed) = self.shard.peer_regions().confirmed(namespace, actor)
            {
                by_any.join(&confirmed);
            }
            if !counts || self.shard.peers().acknowledged(namespace, actor).is_none() {
                silent.push(peer.id);
            }
        }
        (by_any, silent)
    }
}
