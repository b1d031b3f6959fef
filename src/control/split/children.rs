//! Builds and starts the children of a sealed replica.

use tombolo_consensus::{Consensus, FirstMembers};
use tombolo_core::ShardId;
use tombolo_shard::{Shard, Shards, StartCheck};
use tombolo_tasks::blocking;

use super::wait::Wait;

/// The children of one shard on this node.
pub(super) struct Children<'a> {
    pub(super) shards: &'a Shards,
    pub(super) consensus: &'a Consensus,
    pub(super) ids: [ShardId; 2],
}

impl Children<'_> {
    /// Those of which this node has neither data nor Raft state.
    pub(super) fn unbuilt(&self) -> Vec<ShardId> {
        let stored = self.shards.catalog_shard().store().store().stored_shards();
        let is_new = |id: &ShardId| !stored.contains(id) && !self.consensus.has_state(*id);
        self.ids.into_iter().filter(is_new).collect()
    }

    /// Their first members, if this node should have the children.
    pub(super) fn members(&self, parent: &Shard) -> Result<Option<FirstMembers>, Wait> {
        let members =
            FirstMembers::of(parent.store()).map_err(|it| Wait::Failed(it.to_string()))?;
        let (own, roster) = (self.shards.topology().node, self.shards.roster());
        let is_host = self.ids.iter().any(|&id| roster.hosts(id).contains(&own));
        Ok((is_host || members.voters.contains(&own)).then_some(members))
    }

    pub(super) async fn build(&self, parent: &Shard, members: FirstMembers) -> Result<(), Wait> {
        let (store, ids) = (parent.store().clone(), self.unbuilt());
        blocking(move || store.build_children(&ids, Some(members.stored))).await?;
        tombolo_log::info!(shard = %parent.id(), "built the children of a shard");
        Ok(())
    }

    /// Opens those that were built, and have never run. The supervisor opens the others.
    pub(super) async fn start(&self, parent: &Shard) -> Result<(), Wait> {
        let stored = parent.store().store().stored_shards();
        let is_new = |id: &ShardId| stored.contains(id) && !self.consensus.has_state(*id);
        let mut result = Ok(());
        for group in
            self.consensus.open_together(self.ids.into_iter().filter(is_new).collect()).await
        {
            let child = match group {
                Ok(group) => self.shards.add(group),
                Err(error) => {
                    result = Err(Wait::Failed(error.to_string()));
                    continue;
                }
            };
            // Another check would hold up writes until the other regions have the child, too.
            if parent.trust().is_trusted() {
                self.shards.set_start_check(&child, StartCheck::Done);
            }
            if parent.is_leader() {
                child.group().campaign_when_open();
            }
            tombolo_log::info!(shard = %child.id(), parent = %parent.id(), "started a child");
        }
        result
    }
}
