//! Decides how long a node keeps the copies of its old data.
//!
//! The data store makes a copy when the region starts over, in case all other regions are lost
//! before this one has their data. So a copy is removed once this region has all data again and
//! another region is active, or earlier if the disk is nearly full.

use tombolo_core::{Member, MemberState};
use tombolo_shard::Shards;
use tombolo_storage::{KeptCopy, StorageError};

/// Removes copies that are no longer needed, or all if the disk is nearly full. Logs the copies
/// that it keeps if `logs_kept`. Blocks.
///
/// # Errors
/// If a copy cannot be read or removed.
pub(crate) fn remove_unneeded(shards: &Shards, logs_kept: bool) -> Result<(), StorageError> {
    let store = shards.catalog_shard().store().store();
    for copy in store.copies()? {
        let (path, incarnation) = (copy.dir.display(), copy.incarnation);
        let free_bytes = store.disk_free_bytes()?;
        let members = shards.ids().map(|id| shards.member_in(id));
        let incomplete_shards =
            members.filter(|member| !member.is_some_and(|it| has_all_data(it, &copy))).count();
        if incomplete_shards == 0 && is_another_active(shards) {
            store.remove_copy(&copy)?;
            tracing::info!(
                copy = %path,
                incarnation,
                "the region has all data again: removed the copy of this node's old data"
            );
        } else if free_bytes < shards.headroom().reserve_bytes() {
            store.remove_copy(&copy)?;
            tracing::warn!(
                copy = %path,
                incarnation,
                free_bytes,
                "the disk is nearly full: removed the copy of this node's old data; keep the \
                 other regions running until this one is active again"
            );
        } else if logs_kept {
            tracing::info!(
                copy = %path,
                incarnation,
                own_bytes = copy.reclaimable_bytes()?,
                incomplete_shards,
                "keeping the copy of this node's old data until the region has all data again \
                 and another region is active"
            );
        }
    }
    Ok(())
}

/// Whether another region has the data of this one, or soon will.
fn is_another_active(shards: &Shards) -> bool {
    let peers = shards.topology().peers();
    peers.iter().any(|peer| peer.member().state == MemberState::Active)
}

/// Whether a shard has the data of all other regions again, in the incarnation that followed the
/// copy or a later one.
fn has_all_data(Member { incarnation, state }: Member, copy: &KeptCopy) -> bool {
    copy.incarnation <= incarnation && state == MemberState::Active
}
