//! Removes the data of deleted namespaces. Each region does this alone, without writes that the others
//! would have to acknowledge.
//!
//! One command erases a namespace in a shard, and refuses its data from then on. Each node then purges
//! its files (`purge`).

use std::collections::BTreeSet;

use tombolo_core::{Command, MemberState, NamespaceId, Rule, command::EraseDeleted, policy};
use tombolo_shard::ShardError;
use tombolo_tasks::blocking;

use super::Cleaner;

impl Cleaner {
    pub(super) async fn deleted_among(
        &self,
        mut unknown: BTreeSet<NamespaceId>,
    ) -> Result<BTreeSet<NamespaceId>, ShardError> {
        let (cached, catalog) = (self.shards.catalog().current(), self.shards.catalog_shard());
        unknown.retain(|&id| NamespaceId::FIRST_ASSIGNED <= id && cached.with_id(id).is_none());
        // While a region starts over, its catalog and this shard may be of different histories.
        let member = self.shard.own_member();
        if unknown.is_empty()
            || member.state != MemberState::Active
            || member != catalog.own_member()
        {
            return Ok(BTreeSet::new());
        }
        Ok(&unknown & &self.shards.deleted_namespaces().await?)
    }

    pub(super) async fn remove_deleted_namespaces(&self) -> Result<(), ShardError> {
        if !self.may_have_deleted() {
            return Ok(());
        }
        // The next pass searches again.
        self.erase_deleted().await.inspect_err(|_| self.dirty.lock().add_all())
    }

    /// Whether the search is due, which reads all namespaces of the shard.
    fn may_have_deleted(&self) -> bool {
        // The search would find nothing yet, and must stay due.
        if self.shard.own_member() != self.shards.catalog_shard().own_member() {
            return false;
        }
        let (store, mut due) = (self.shard.store(), self.due());
        let (catalog, view) =
            (self.shards.catalog().current(), self.shard.topology().policies.current());
        due.retain(|&id| NamespaceId::FIRST_ASSIGNED <= id && catalog.with_id(id).is_none());
        due.retain(|&id| !store.policy(id).is_some_and(|it| is_erased(&it)));
        let mut dirty = self.dirty.lock();
        dirty.settle_except(|id| {
            due.contains(&id)
                && (view.deleted.contains_key(&id)
                    || store.policy(id).is_some()
                    || !store.frontier(id).is_empty())
        });
        dirty.take_restart() || !due.is_empty()
    }

    async fn erase_deleted(&self) -> Result<(), ShardError> {
        let (shard, store) = (&self.shard, self.shard.store().clone());
        let mut stored = blocking(move || store.namespaces()).await?;
        // A proof needs every shard. Even one without data may have keys in its Raft log.
        stored.extend(shard.topology().policies.current().deleted.keys());
        // Starting over drops data, but leaves it in the files.
        if shard.actor().incarnation > 1 {
            stored.extend(self.shards.deleted_namespaces().await?);
        }
        stored.retain(|&id| !shard.store().policy(id).is_some_and(|it| is_erased(&it)));
        let (local, deleted) = (shard.actor(), self.deleted_among(stored).await?);
        let keys = |&namespace: &NamespaceId| {
            shard.store().size(namespace, Rule::Siblings).map_or(0, |size| size.keys)
        };
        let records: u64 = deleted.iter().map(keys).sum();
        self.progress.set_backlog(records);
        let erase = |&namespace| Command::EraseDeleted(EraseDeleted { namespace, local });
        self.propose(deleted.iter().map(erase).collect()).await?;
        self.progress.count_removed(records);
        self.progress.set_backlog(0);
        for namespace in deleted {
            tombolo_log::info!(shard = %shard.id(), %namespace, "erased a deleted namespace");
        }
        Ok(())
    }
}

fn is_erased(recorded: &policy::Recorded) -> bool {
    recorded.is_deleted && recorded.stage == policy::Stage::Absent
}
