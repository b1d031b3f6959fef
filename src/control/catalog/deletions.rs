//! Asks the regions to prove that they have erased a deleted namespace.

use std::cmp::Reverse;

use tombolo_core::{
    catalog::{Deletion, PolicyEntry},
    command::Operation,
};

use super::{CatalogWriter, delete, put};

/// The number of complete proofs that a deletion leaves in the catalog. Incomplete ones always stay.
const PROOFS_MAX: usize = 32;
/// The most proofs that one deletion removes.
const REMOVALS_MAX: usize = 4;

impl CatalogWriter {
    /// The writes that ask for the proofs of a namespace's deletion, and remove the oldest complete ones.
    pub(super) fn request_proofs(&self, name: &str) -> Vec<Operation> {
        let topology = self.shards.topology();
        let id = self.shards.catalog().current().named(name).map(|namespace| namespace.id);
        let Some(namespace) = id else { return Vec::new() };
        let view = topology.policies.current();
        let mut proven: Vec<_> =
            view.deleted.values().filter(|it| it.is_proven(topology)).collect();
        proven.sort_by_key(|it| Reverse(it.deletion.time));
        let old = proven.into_iter().skip(PROOFS_MAX).rev().take(REMOVALS_MAX);
        let keys = old.flat_map(|it| {
            it.progress.values().map(PolicyEntry::catalog_key).chain([it.deletion.catalog_key()])
        });
        let new = Deletion { namespace, name: name.to_owned(), time: self.shards.clock().now() };
        keys.map(delete).chain([put(new.catalog_key(), new.to_bytes())]).collect()
    }
}
