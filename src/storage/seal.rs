//! The seal of a shard that splits, and the position of a child.
//!
//! Invariants:
//! * If the view has a seal, so has RocksDB: its run bypasses the write-back buffer.
//! * A reader checks for a seal after it has read or pinned the data, so it never takes the deleted user
//!   data of the catalog's shard for absent keys.

use std::sync::{Arc, atomic::Ordering};

use bytes::Bytes;
use tokio::sync::watch;
use tombolo_core::{
    Actor, DecodeError, NamespaceId,
    codec::{Codec, Reader, Writer},
    split::{self, Sealed},
};

use crate::{Position, ShardStore, StorageError, shard::Shard};

/// A seal, and the state of the Raft group at its entry.
#[derive(Clone, Debug)]
pub(crate) struct StoredSeal {
    pub(crate) sealed: Arc<Sealed>,
    pub(crate) applied: Position,
    pub(crate) membership: Option<(Position, Bytes)>,
    /// Only the catalog's shard does that. Other parents are dropped.
    pub(crate) has_deleted_user_data: bool,
}

impl Codec for StoredSeal {
    const BYTES_MIN: usize = Position::BYTES_MIN;

    fn encode(&self, writer: &mut Writer) {
        Sealed::encode(&self.sealed, writer);
        self.applied.encode(writer);
        self.membership.encode(writer);
        self.has_deleted_user_data.encode(writer);
    }

    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self {
            sealed: Arc::new(Sealed::decode(reader)?),
            applied: Codec::decode(reader)?,
            membership: Codec::decode(reader)?,
            has_deleted_user_data: Codec::decode(reader)?,
        })
    }
}

impl Shard {
    pub(crate) fn seal(&self) -> Option<Arc<StoredSeal>> {
        self.view.read().seal.clone()
    }

    /// Whether readers must use the children. Those of a read-only store may have none.
    pub(crate) fn is_sealed_for(&self, namespace: NamespaceId) -> bool {
        self.is_sealed.load(Ordering::SeqCst) && !namespace.is_system() && !self.engine.is_read_only
    }

    pub(crate) fn check_unsealed(&self, namespace: NamespaceId) -> Result<(), StorageError> {
        if self.is_sealed_for(namespace) {
            return Err(StorageError::Sealed { shard: self.id });
        }
        Ok(())
    }

    /// Shows the seal of the view to readers and watchers.
    pub(crate) fn publish_seal(&self) {
        let sealed = self.seal().map(|it| Arc::clone(&it.sealed));
        self.is_sealed.store(sealed.is_some(), Ordering::SeqCst);
        self.sealed.send_replace(sealed);
    }
}

impl ShardStore {
    /// Returns the seal, once the shard has applied it.
    pub fn sealed(&self) -> Option<Arc<Sealed>> {
        // Every request asks, and should not contend for the view.
        if !self.inner.is_sealed.load(Ordering::SeqCst) {
            return None;
        }
        self.inner.view.read().seal.as_ref().map(|it| Arc::clone(&it.sealed))
    }

    /// Watches the seal. Also changes with a snapshot, and when the user data is deleted.
    pub fn watch_sealed(&self) -> watch::Receiver<Option<Arc<Sealed>>> {
        self.inner.sealed.subscribe()
    }

    /// Returns the position of the seal's entry, and the membership at that entry.
    pub fn sealed_at(&self) -> Option<(Position, Option<(Position, Bytes)>)> {
        self.inner.seal().map(|it| (it.applied, it.membership.clone()))
    }

    /// Whether this is the catalog's shard, and its children have replaced it. The store has a drop mark
    /// for the shard from then until the data is purged.
    pub fn has_deleted_user_data(&self) -> bool {
        self.inner.seal().is_some_and(|it| it.has_deleted_user_data)
    }

    /// Returns an actor's last sequence number at the seal of each ancestor, the parent first.
    pub fn seqs_at_seals(&self, namespace: NamespaceId, actor: Actor) -> Vec<u64> {
        let view = self.inner.view.read();
        view.ancestors.iter().map(|all| all.get(&namespace).map_or(0, |it| it.get(actor))).collect()
    }

    /// Returns the keys of a child; `None` in a founding shard.
    pub fn position(&self) -> Option<split::Position> {
        self.inner.view.read().position
    }
}
