//! What has changed in a shard since a reader last looked. Only in memory.

use bytes::Bytes;
use tombolo_core::{
    NamespaceId,
    recent::{Cursor, Recent},
};

use crate::ShardStore;

/// A part of the view, so that a reader who sees a change there also finds it here.
#[derive(Debug, Default)]
pub(crate) struct Changed {
    pub(crate) policies: Recent<NamespaceId>,
    pub(crate) data: Recent<NamespaceId>,
    pub(crate) catalog_keys: Recent<Bytes>,
}

impl ShardStore {
    /// Returns the namespaces whose recorded policy has changed; `None` if any may have.
    pub fn changed_policies(&self, cursor: &mut Cursor) -> Option<Vec<NamespaceId>> {
        self.inner.view.read().changed.policies.since(cursor)
    }

    /// The same for the records, the frontier, the size and the closed incarnations.
    pub fn changed_data(&self, cursor: &mut Cursor) -> Option<Vec<NamespaceId>> {
        self.inner.view.read().changed.data.since(cursor)
    }

    /// The same for the keys of the catalog.
    pub fn changed_catalog_keys(&self, cursor: &mut Cursor) -> Option<Vec<Bytes>> {
        self.inner.view.read().changed.catalog_keys.since(cursor)
    }
}
