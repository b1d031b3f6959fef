//! The trees and counts of unfinished children, which would otherwise need a scan after the seal.

use std::collections::BTreeMap;

use tombolo_core::{NamespaceId, merkle::Tree};

use super::route::Route;
use crate::{LedgerSize, blobs, ledger::StoredEntry, sizes::Sums};

/// What a pair adds to the figures of its namespace.
#[derive(Clone, Copy, Debug)]
pub(super) enum Item {
    Record { leaf: u16, digest: u64, bytes: u64 },
    Tombstone,
    OpenConflict,
    Conflict(StoredEntry),
    LateWrite { bytes: u64 },
}

/// The figures of one namespace in one child.
#[derive(Debug, Default)]
pub(super) struct Figures {
    pub(super) tree: Tree,
    pub(super) sums: Sums,
    pub(super) tombstones: u64,
    pub(super) open_conflicts: u64,
    pub(super) ledger: LedgerSize,
    pub(super) late_bytes: u64,
    /// The size of the blobs that were replaced or deleted after they had been copied.
    pub(super) removed_blob_bytes: u64,
}

/// The figures of both children.
#[derive(Debug, Default)]
pub(super) struct Census(pub(super) BTreeMap<NamespaceId, [Figures; 2]>);

impl Census {
    pub(super) fn add(&mut self, route: Route) {
        let Some((figures, item)) = self.figures(route) else { return };
        match item {
            Item::Record { leaf, digest, bytes } => {
                figures.tree.toggle(leaf, digest);
                figures.sums.count(None, Some(bytes));
            }
            Item::Tombstone => figures.tombstones += 1,
            Item::OpenConflict => figures.open_conflicts += 1,
            Item::Conflict(entry) => figures.ledger.add(entry),
            Item::LateWrite { bytes } => figures.late_bytes += bytes,
        }
    }

    /// Removes a pair that was added.
    pub(super) fn remove(&mut self, route: Route) {
        let Some((figures, item)) = self.figures(route) else { return };
        match item {
            Item::Record { leaf, digest, bytes } => {
                figures.tree.toggle(leaf, digest);
                figures.sums.count(Some(bytes), None);
                if blobs::VALUE_BYTES_MIN as u64 <= bytes {
                    figures.removed_blob_bytes += bytes;
                }
            }
            Item::Tombstone => figures.tombstones -= 1,
            Item::OpenConflict => figures.open_conflicts -= 1,
            Item::Conflict(entry) => figures.ledger.remove(entry),
            Item::LateWrite { bytes } => figures.late_bytes -= bytes,
        }
    }

    fn figures(&mut self, route: Route) -> Option<(&mut Figures, Item)> {
        let Route::One { side, namespace, item: Some(item) } = route else { return None };
        Some((&mut self.0.entry(namespace).or_default()[side], item))
    }
}
