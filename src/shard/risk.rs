//! Writes that exist only in this region.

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

const READ_BYTES_MAX: usize = 1 << 20;

impl Shard {
    /// The writes that would be lost if this region were lost now. Only meaningful on the leader.
    /// Blocks on the disk.
    ///
    /// # Errors
    /// If the change log cannot be read.
    pub fn at_risk(&self, namespace: NamespaceId) -> Result<AtRisk, ShardError> {
        let actor = self.actor();
        let (mut replicated_seq, mut silent) = (0, Vec::new());
        let peers = self.topology().peers();
        for peer in peers.iter().filter(|peer| self.is_holder(namespace, peer.id)) {
            match self.peers().acknowledged(namespace, self.actor_of(peer.id)) {
                Some(acknowledged) => replicated_seq = replicated_seq.max(acknowledged.get(actor)),
                None => silent.push(peer.id),
            }
        }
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
}
