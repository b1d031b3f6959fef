//! Writes that exist only in this region.

use std::time::Duration;

use tombolo_core::{Change, NamespaceId, RegionId};

use crate::{error::ShardError, shard::Shard};

/// The writes of one namespace in one shard that no other holder has acknowledged.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AtRisk {
    pub count: u64,
    /// The oldest changes with such writes that are still in the change log. The first one may
    /// begin with replicated writes.
    pub changes: Vec<Change>,
    /// Another region has acknowledged all writes up to this sequence number.
    pub replicated_seq: u64,
    /// Regions that have not contacted this leader since it was elected.
    pub silent: Vec<RegionId>,
}

/// The amount of the writes at risk. Size and age cover those that are still in the change log.
#[derive(Clone, Copy, Debug, Default)]
pub struct RiskSize {
    pub writes: u64,
    pub bytes: u64,
    /// Of the oldest one.
    pub age: Duration,
}

const READ_BYTES_MAX: usize = 1 << 20;

impl Shard {
    /// The writes that would be lost if this region were lost now. Only meaningful on the leader.
    /// Blocks on the disk.
    ///
    /// # Errors
    /// If the change log cannot be read.
    pub fn at_risk(&self, namespace: NamespaceId) -> Result<AtRisk, ShardError> {
        let actor = self.actor();
        let (replicated_seq, silent) = self.replicated_seq(namespace);
        let count = self.frontier(namespace).get(actor).saturating_sub(replicated_seq);
        let mut changes = Vec::new();
        if count > 0 {
            let store = self.store();
            let from_seq = replicated_seq.max(store.trimmed(namespace).get(actor)) + 1;
            let stored = store.changes(namespace, actor, from_seq, READ_BYTES_MAX)?;
            changes.extend(stored.into_iter().map(|stored| stored.decoded));
        }
        Ok(AtRisk { count, changes, replicated_seq, silent })
    }

    /// As [`at_risk`](Self::at_risk), without the writes themselves. Takes a few seeks if there are
    /// any.
    ///
    /// # Errors
    /// If the change log cannot be read.
    pub fn risk_size(&self, namespace: NamespaceId) -> Result<RiskSize, ShardError> {
        let (actor, (replicated_seq, _)) = (self.actor(), self.replicated_seq(namespace));
        let writes = self.frontier(namespace).get(actor).saturating_sub(replicated_seq);
        if writes == 0 {
            return Ok(RiskSize::default());
        }
        let (store, from_seq) = (self.store(), replicated_seq + 1);
        let oldest = store.oldest_change_time(namespace, actor, from_seq)?;
        let age_ms = oldest.map_or(0, |time| {
            let made_at = self.made_at(namespace, from_seq, time);
            self.clock().now().physical_ms().saturating_sub(made_at.physical_ms())
        });
        let bytes = store.log_bytes_from(namespace, actor, from_seq)?;
        Ok(RiskSize { writes, bytes, age: Duration::from_millis(age_ms) })
    }

    /// The last write that another holder has acknowledged, and the holders that are silent.
    pub fn replicated_seq(&self, namespace: NamespaceId) -> (u64, Vec<RegionId>) {
        let actor = self.actor();
        let (mut replicated_seq, mut silent) = (0, Vec::new());
        let peers = self.topology().peers();
        for peer in peers.iter().filter(|peer| self.is_holder(namespace, peer.id)) {
            match self.peers().acknowledged(namespace, self.actor_of(peer.id)) {
                Some(acknowledged) => replicated_seq = replicated_seq.max(acknowledged.get(actor)),
                None => silent.push(peer.id),
            }
        }
        (replicated_seq, silent)
    }
}
