//! What all holders of a namespace have applied, so that this shard need not keep it for them.

use std::collections::BTreeSet;

use tombolo_core::{Actor, Members, NamespaceId, RegionId, VersionVector, stability};

use crate::{Holders, error::ShardError};

const TOMBSTONES_CONSIDERED: usize = 1000;

impl Holders<'_> {
    /// The incarnations that can be closed, and the members that were considered. Only meaningful
    /// on the leader.
    pub fn closable(self, namespace: NamespaceId) -> (Vec<Actor>, Members) {
        let (local, members) = self.shard.inner.store.frontier_and_members(namespace);
        let closable = self.under_one_policy(namespace, || {
            let counted = self.counted(namespace);
            self.shard.peers().reports(namespace).closed(counted, &members, &local)
        });
        let mut closable = closable.unwrap_or_default();
        let closed = self.shard.inner.store.closed(namespace);
        closable.retain(|incarnation| !closed.contains(incarnation));
        (closable, members)
    }

    /// The events of a namespace that every holder has acknowledged. Empty until all of them have
    /// contacted this leader.
    pub fn acknowledged_by_all(self, namespace: NamespaceId) -> VersionVector {
        let (local, members) = self.shard.inner.store.frontier_and_members(namespace);
        let required = self.required(namespace, &members, &local);
        self.shard.peers().stable(namespace, &local, required)
    }

    /// The frontier whose tombstones can be dropped, because every event that can still arrive has
    /// seen it; and the members that were considered. Only meaningful on the leader.
    pub fn collectable(self, namespace: NamespaceId) -> (VersionVector, Members) {
        let (local, members) = self.shard.inner.store.frontier_and_members(namespace);
        let stable = self.under_one_policy(namespace, || {
            let required = self.required(namespace, &members, &local);
            let mut reports = self.shard.peers().reports(namespace);
            let reported = required.into_iter().map(|region| reports.effective(region, &local));
            stability::collectable(&local, reported)
        });
        (stable.unwrap_or_default(), members)
    }

    /// The regions that prevent the collection of a namespace's tombstones, because they have not
    /// reported them as applied. Considers only the first tombstones. Only meaningful on the
    /// leader.
    ///
    /// # Errors
    /// If the data cannot be read.
    pub fn tombstone_blockers(
        self,
        namespace: NamespaceId,
    ) -> Result<BTreeSet<RegionId>, ShardError> {
        let (local, members) = self.shard.inner.store.frontier_and_members(namespace);
        let found = self.shard.inner.store.tombstones(namespace, &[], TOMBSTONES_CONSIDERED)?;
        let required = self.required(namespace, &members, &local);
        let mut reports = self.shard.peers().reports(namespace);
        let blocks = |region: &Actor| {
            let reported = reports.effective(*region, &local);
            found.iter().any(|(_, record)| !reported.covers_all(record.context()))
        };
        Ok(required.into_iter().filter(blocks).map(|region| region.region).collect())
    }
}
