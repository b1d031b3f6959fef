//! Seals a shard, and deletes the user data of the catalog's shard when its children replace it.
//!
//! An entry with a seal is a run of its own. So the namespaces that the seal must name do not depend on how
//! a replica groups entries.

use std::sync::Arc;

use tombolo_core::{execute::Erasure, roster::Roster, split::Sealed};

use super::Run;
use crate::{Area, StorageError, in_memory, layout::Kind, seal::StoredSeal};

impl Run<'_> {
    /// Prepares for an entry with a seal. Returns false if the run must end before it.
    pub(super) fn isolate(&mut self, offset: usize) -> Result<bool, StorageError> {
        if in_memory::is_active() {
            return Err(StorageError::WouldBlock);
        }
        self.entries = &self.entries[..offset.max(1)];
        if offset == 0 {
            self.stored_namespaces = self.shard.namespaces_with(&Kind::PRIMARY)?;
        }
        Ok(offset == 0)
    }

    pub(super) fn record_seal(&mut self, sealed: Sealed) {
        let membership = self.shard.view.read().membership.clone();
        let (sealed, applied) = (Arc::new(sealed), self.entries[0].position);
        self.change_seal(StoredSeal { sealed, applied, membership, has_deleted_user_data: false });
    }

    pub(super) fn delete_user_data_if_replaced(
        &mut self,
        roster: &Roster,
    ) -> Result<(), StorageError> {
        let is_due =
            |it: &&StoredSeal| !it.has_deleted_user_data && roster.has_replaced(self.shard.id);
        let Some(seal) = self.seal.as_deref().filter(is_due).cloned() else { return Ok(()) };
        let mut namespaces =
            self.shard.namespaces_with(&[&Kind::DATA[..], &[Kind::Review]].concat())?;
        namespaces.extend(self.overlay.namespaces());
        for namespace in namespaces.into_iter().filter(|it| !it.is_system()) {
            self.try_erase(namespace, Erasure::WithReviews)?;
        }
        for (attempt, _) in Arc::clone(&self.commits.parts).iter() {
            self.commits.remove_part(attempt);
        }
        self.batch.delete_range(self.keys.kind_range(Kind::Verdict));
        // The purge that the mark causes also frees the space.
        self.tally.removed.remove(&Area::Shard);
        self.batch.has_drop_mark = true;
        self.change_seal(StoredSeal { has_deleted_user_data: true, ..seal });
        Ok(())
    }

    fn change_seal(&mut self, seal: StoredSeal) {
        (self.seal, self.has_changed_seal) = (Some(Arc::new(seal)), true);
        self.batch.is_unbuffered = true;
    }
}
