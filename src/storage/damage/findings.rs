//! Findings: damage to a shard that RocksDB's checksums cannot reveal, such as a missing record.
//!
//! Whatever finds some calls [`Shard::report`]. The finding stays, also across restarts, until the data is replaced
//! or mended (`mend`). The store itself keeps working; `tombolo-consensus` takes the replica out of service.
//!
//! Not here: damaged files (`damage`).

use std::{
    sync::atomic::Ordering,
    time::{Duration, Instant},
};

use tokio::sync::watch;
use tombolo_core::{Actor, NamespaceId, ShardId, VersionVector, integrity::Integrity};

use crate::{
    ShardStore, StorageError, Store, database::Database, layout::STORE_FINDING_PREFIX,
    pairs::Pinned, shard::Shard,
};

/// Why the data of a replica cannot be trusted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// It has no keys or values.
    pub text: String,
    /// Whether only other replicas show the damage, so that agreeing with its own trees proves nothing.
    pub is_outvoted: bool,
}

impl Finding {
    pub(crate) fn of(error: &StorageError) -> Self {
        let text = match error {
            StorageError::Apply { source, .. } => return Self::of(source),
            StorageError::Corrupt { location, detail, .. } => format!("{location}: {detail}"),
            other => other.to_string(),
        };
        Self { text, is_outvoted: false }
    }

    /// Its key and value in the store.
    pub(crate) fn to_pair(&self, shard: ShardId) -> (Vec<u8>, Vec<u8>) {
        (finding_key(shard), [&[u8::from(self.is_outvoted)], self.text.as_bytes()].concat())
    }
}

fn finding_key(shard: ShardId) -> Vec<u8> {
    [STORE_FINDING_PREFIX, &shard.0.to_be_bytes()].concat()
}

impl Database {
    #[expect(clippy::disallowed_methods, reason = "the key belongs to no shard")]
    pub(crate) fn stored_finding(&self, shard: ShardId) -> Option<Finding> {
        let value = self.get_pinned(finding_key(shard)).ok()??;
        let (&flag, text) = value.split_first()?;
        Some(Finding { text: String::from_utf8_lossy(text).into_owned(), is_outvoted: flag != 0 })
    }

    pub(crate) fn note_damage(&self, shard: Option<ShardId>, text: &str) {
        *self.last_damage.lock() = Some((Instant::now(), shard, text.to_owned()));
    }
}

impl Shard {
    /// Opens a finding, unless one is open that says as much. Does not block.
    pub(crate) fn report(&self, finding: Finding) {
        self.report_if(finding, || true);
    }

    /// No finding can end between the call of `is_current` and the report.
    fn report_if(&self, finding: Finding, is_current: impl FnOnce() -> bool) {
        self.finding.send_if_modified(|open| {
            let is_new = open.as_ref().is_none_or(|it| finding.is_outvoted && !it.is_outvoted)
                && is_current();
            if is_new {
                tombolo_log::error!(shard = %self.id, problem = finding.text, "found damaged data");
                self.engine.db.note_damage(Some(self.id), &finding.text);
                *open = Some(finding);
            }
            is_new
        });
    }

    /// Makes a finding of an error that shows damage. A damaged file stops the node instead.
    pub(crate) fn suspect(&self, error: StorageError) -> StorageError {
        self.suspect_if(error, || true)
    }

    /// The same for a pinned state, which keeps its damage when the shard is healed.
    pub(crate) fn suspect_in(&self, pinned: &Pinned<'_>, error: StorageError) -> StorageError {
        self.suspect_if(error, || pinned.is_of_present_data())
    }

    /// The same, if the data that was read `is_current`. A healing cannot come between that check and the report.
    pub(crate) fn suspect_if(
        &self,
        error: StorageError,
        is_current: impl FnOnce() -> bool,
    ) -> StorageError {
        if error.is_corruption() && self.engine.db.damage.borrow().is_none() {
            self.report_if(Finding::of(&error), is_current);
        }
        error
    }

    /// Opens a finding if the loaded trees are not those that the last run has left.
    pub(crate) fn check_trees(&self) {
        if !self.view.read().has_whole_trees() {
            let text =
                "parts of the Merkle trees are missing, as after the loss of a file".to_owned();
            self.report(Finding { text, is_outvoted: false });
        }
    }

    /// Follows data that was replaced or mended. The end of a finding becomes durable after the data.
    pub(crate) fn end_finding(&self) -> Result<(), StorageError> {
        self.pairs.replacements.fetch_add(1, Ordering::SeqCst);
        self.checkpoints.send_modify(Vec::clear);
        *self.pinned_scrub.lock() = None;
        let db = &self.engine.db;
        if db.stored_finding(self.id).is_some() {
            self.pairs.write_back()?;
            let deleted = db.delete_opt(finding_key(self.id), &db.write_options);
            deleted.map_err(|error| db.error(None, &error))?;
        }
        self.finding.send_replace(None);
        Ok(())
    }

    /// Fails if the region has lost the record of this key, or without a key any record. The system's
    /// namespaces stay readable, because regaining a record needs them. So does a read-only store, for a rescue.
    pub(crate) fn check_not_lost(
        &self,
        namespace: NamespaceId,
        key: Option<&[u8]>,
    ) -> Result<(), StorageError> {
        let view = self.view.read();
        let loss = view.integrity.get(&namespace).and_then(|it| it.loss.as_ref());
        let is_exempt = || namespace.is_system() || self.engine.is_read_only;
        if loss.is_some_and(|it| !is_exempt() && key.is_none_or(|key| it.affects(key))) {
            return Err(StorageError::RecordsLost { shard: self.id });
        }
        Ok(())
    }
}

impl ShardStore {
    /// Returns the open finding.
    pub fn finding(&self) -> Option<Finding> {
        self.inner.finding.borrow().clone()
    }

    pub fn has_finding(&self) -> bool {
        self.inner.finding.borrow().is_some()
    }

    pub fn watch_finding(&self) -> watch::Receiver<Option<Finding>> {
        self.inner.finding.subscribe()
    }

    /// Opens a finding. Does not block.
    pub fn report(&self, finding: Finding) {
        self.inner.report(finding);
    }

    /// Makes the open finding durable.
    ///
    /// # Errors
    /// If the store cannot be written.
    pub fn save_finding(&self) -> Result<(), StorageError> {
        let (_applying, db) = (self.inner.applying.lock(), &self.inner.engine.db);
        let unsaved = self.finding().filter(|it| Some(it) != db.stored_finding(self.id()).as_ref());
        let Some((key, value)) = unsaved.map(|it| it.to_pair(self.id())) else { return Ok(()) };
        db.put_opt(key, value, &db.write_options).map_err(|error| db.error(None, &error))?;
        self.store().flush()
    }

    /// Returns the integrity of a namespace.
    pub fn integrity(&self, namespace: NamespaceId) -> Integrity {
        self.inner.view.read().integrity_of(namespace)
    }

    /// Returns what the log has recorded of a region's acknowledgements.
    pub fn confirmed(&self, namespace: NamespaceId, region: Actor) -> Option<VersionVector> {
        self.inner.view.read().integrity.get(&namespace)?.confirmed.get(&region).cloned()
    }

    /// Returns the namespaces of which the region has lost records in this shard.
    pub fn incomplete_namespaces(&self) -> Vec<NamespaceId> {
        let view = self.inner.view.read();
        view.integrity.iter().filter(|(_, it)| it.loss.is_some()).map(|(id, _)| *id).collect()
    }
}

impl Store {
    /// Notes damage to the node's other files, for [`last_damage`](Self::last_damage).
    pub fn note_damage(&self, text: &str) {
        self.engine.db.note_damage(None, text);
    }

    /// Returns the last damage that this process has found: its age, its shard, and a text.
    pub fn last_damage(&self) -> Option<(Duration, Option<ShardId>, String)> {
        let last = self.engine.db.last_damage.lock().clone();
        last.map(|(at, shard, text)| (at.elapsed(), shard, text))
    }
}
