//! What the ledger no longer has.

use tombolo_core::{
    HybridTime, NamespaceId,
    annex::{AnnexEntry, AnnexKey},
};
use tombolo_shard::{Shard, ShardError};

/// When the newest conflict was recorded that a shard has removed from the ledger of a namespace, or of any.
pub(super) fn removed_time(
    shard: &Shard,
    namespace: Option<NamespaceId>,
) -> Result<Option<HybridTime>, ShardError> {
    let (store, mut newest) = (shard.store(), None);
    for id in store.frontiers().into_keys().filter(|&id| namespace.is_none_or(|it| it == id)) {
        if let Some(AnnexEntry::LedgerPruned(time)) = store.annex(id, AnnexKey::LedgerPruned)? {
            newest = newest.max(Some(time));
        }
    }
    Ok(newest)
}
