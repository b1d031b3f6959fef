//! Removes the data of deleted namespaces. Each region does this alone, without writes that the others
//! would have to acknowledge.
//!
//! One command erases a namespace in a shard, and refuses its data from then on. Each node then purges
//! its files (`tombolo-control`).

use std::collections::BTreeSet;

use bytes::Bytes;
use tombolo_core::{
    Command, HybridTime, MemberState, NamespaceId, Rule,
    catalog::{Namespace, NumberRange, Numbering},
    command::EraseDeleted,
    policy,
};
use tombolo_storage::{ScanRange, ShardStore, StorageError};
use tombolo_tasks::blocking;

use super::Cleaner;
use crate::{error::ShardError, shards::Shards};

impl Shards {
    /// The namespaces that this node's catalog knows to be deleted.
    ///
    /// # Errors
    /// If the catalog cannot be read.
    pub async fn deleted_namespaces(&self) -> Result<BTreeSet<NamespaceId>, ShardError> {
        let store = self.catalog_shard().store().clone();
        // A lost entry of the catalog looks like a deletion.
        let is_whole = || {
            let lost = self.catalog_shard().store().incomplete_namespaces();
            self.catalog_shard().has_data() && !lost.contains(&NamespaceId::CATALOG)
        };
        let deleted = blocking(move || deleted_in(&store)).await?;
        Ok(if is_whole() { deleted } else { BTreeSet::new() })
    }
}

impl Cleaner {
    /// The namespaces with data in this shard that are known to be deleted.
    pub(super) async fn deleted_namespaces(&self) -> Result<BTreeSet<NamespaceId>, ShardError> {
        self.deleted_among(self.shard.store().frontiers().into_keys().collect()).await
    }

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
            tracing::info!(shard = %shard.id(), %namespace, "erased a deleted namespace");
        }
        Ok(())
    }
}

fn is_erased(recorded: &policy::Recorded) -> bool {
    recorded.is_deleted && recorded.stage == policy::Stage::Absent
}

/// The namespaces that the catalog has assigned, and no longer lists.
///
/// A namespace that is merely unknown may be new: its data can arrive before its entry. But the
/// entry and the next number are written in one commit, and are read here at one moment.
fn deleted_in(catalog: &ShardStore) -> Result<BTreeSet<NamespaceId>, StorageError> {
    let pinned = catalog.pin_records(NamespaceId::CATALOG)?;
    let values = |start: Bytes, end: Bytes| {
        let mut range = ScanRange { start, end: Some(end), reverse: false };
        let mut values: Vec<Bytes> = Vec::new();
        loop {
            let page = pinned.scan(&range, usize::MAX, usize::MAX)?;
            let live = page.records.iter().flat_map(|(_, record)| record.live_at(HybridTime::ZERO));
            values.extend(live.map(|(_, data)| data.clone()));
            match page.next {
                Some(next) => range.start = next,
                None => return Ok::<_, StorageError>(values),
            }
        }
    };
    let mut candidates = BTreeSet::new();
    for keys in NumberRange::catalog_keys() {
        let numbering = Numbering::from_values(&values(keys.start, keys.end)?);
        candidates.extend(numbering.unwrap_or_default().assigned());
    }
    let keys = Namespace::catalog_keys();
    for entry in values(keys.start, keys.end)? {
        // An entry that cannot be read may be that of any namespace.
        let Ok(namespace) = Namespace::from_bytes(entry) else { return Ok(BTreeSet::new()) };
        candidates.remove(&namespace.id);
    }
    Ok(candidates)
}

#[cfg(test)]
mod tests {
    use tombolo_core::{
        Actor, Content, RegionId,
        catalog::NEXT_ID_KEY,
        command::{Operation, Write},
        encode_batch, level,
    };
    use tombolo_storage::{ApplyEntry, ApplyPayload, Position};

    use super::*;
    use crate::read::tests::open;

    fn put(catalog: &ShardStore, key: Bytes, value: impl Into<Bytes>) {
        let operations = vec![Operation { key, content: Content::value(value), context: None }];
        let actor = Actor { region: RegionId(1), incarnation: 1 };
        let write = Write { operations, actor, ..Write::new(&Namespace::catalog()) };
        let batch = encode_batch(level::NEWEST, 1, &[Command::Write(write).to_bytes()]);
        let index = catalog.applied().map_or(0, |applied| applied.index) + 1;
        let position = Position { term: 1, node: 1, index };
        catalog.apply(&[ApplyEntry { position, payload: ApplyPayload::Commands(batch) }]).unwrap();
    }

    #[test]
    fn a_namespace_is_deleted_only_if_the_catalog_has_assigned_it_and_lacks_it() {
        let dir = tempfile::tempdir().unwrap();
        let (_store, catalog) = open(dir.path());
        let deleted = || -> Vec<u32> {
            let found = deleted_in(&catalog).unwrap();
            found.into_iter().map(|id| id.0).collect()
        };
        assert!(deleted().is_empty(), "the catalog has not arrived");
        let listed = Namespace { id: NamespaceId(17), ..Namespace::default_namespace() };
        put(&catalog, Namespace::catalog_key("listed"), listed.to_bytes());
        put(&catalog, Bytes::from_static(NEXT_ID_KEY), "19");
        assert_eq!(deleted(), [16, 18]);
        put(&catalog, Namespace::catalog_key("unreadable"), "?");
        assert!(deleted().is_empty());
    }
}
