//! Turns a complete copy into shards. The work does not depend on the number of keys.

use rocksdb::WriteBatch;
use tombolo_core::{
    ShardId,
    annex::{AnnexEntry, AnnexKey},
    merkle::Tree,
};

use super::{Mirror, census::Census};
use crate::{
    Area, StorageError,
    apply::Tally,
    layout::{Keys, Meta},
    requests::Marks,
    seal::StoredSeal,
    shard::{Counts, Shard, encode_membership, encode_meta},
    sizes::Sizes,
    tree,
};

/// What a new child would otherwise have to scan its data for, when it is first opened.
#[derive(Debug, Default)]
pub(crate) struct Inherited {
    pub(crate) counts: Counts,
    pub(crate) sizes: Sizes,
    pub(crate) tally: Tally,
}

/// Adds trees and metadata to the children, unless their copy was abandoned meanwhile.
pub(super) fn complete(parent: &Shard, seal: &StoredSeal) -> Result<(), StorageError> {
    // After the deletion, the catalog's shard may forget clients whose results the children have.
    let marks = {
        let applying = parent.applying.lock();
        parent.seal().filter(|it| !it.has_deleted_user_data).map(|_| applying.marks.clone())
    };
    let mut slot = parent.pairs.lock_mirror();
    let Some(mirror) = slot.as_mut().filter(|it| it.is_complete()) else { return Ok(()) };
    compare_roots(parent, &mirror.census);
    let mut children = Vec::new();
    let mut batch = WriteBatch::default();
    for (side, target) in mirror.targets.into_iter().enumerate() {
        let Some(child) = target else { continue };
        let mut keys = Keys::new(child);
        put_metadata(&mut batch, &mut keys, seal);
        batch.put(keys.meta(Meta::Position), encode_meta(&mirror.router.positions[side]));
        for (&namespace, figures) in &mirror.census.0 {
            let put = |key, value| batch.put(keys.tree(key), value);
            tree::encode_whole(namespace, &figures[side].tree, seal.applied.index, put);
        }
        put_late_indexes(&mut batch, parent, mirror, (side, child))?;
        children.push((child, marks.clone().map(|it| inherit(parent, &mirror.census, side, it))));
    }
    parent.engine.db.finish_copies(parent.id, batch, children)?;
    *slot = None;
    Ok(())
}

fn put_metadata(batch: &mut WriteBatch, keys: &mut Keys, seal: &StoredSeal) {
    batch.put(keys.meta(Meta::Applied), encode_meta(&seal.applied));
    if let Some((position, membership)) = &seal.membership {
        batch.put(keys.meta(Meta::Membership), encode_membership(*position, membership));
    }
    batch.put(keys.meta(Meta::Members), encode_meta(&seal.sealed.members));
    for (&namespace, recorded) in &seal.sealed.policies {
        batch.put(keys.meta(Meta::Policy(namespace)), encode_meta(recorded));
    }
}

/// Subtracts the late writes of the other child from the copied indexes.
fn put_late_indexes(
    batch: &mut WriteBatch,
    parent: &Shard,
    mirror: &Mirror,
    (side, child): (usize, ShardId),
) -> Result<(), StorageError> {
    let (pairs, mut keys) = (parent.engine.buffers.of(child), Keys::new(child));
    for (&namespace, figures) in &mirror.census.0 {
        let (key, foreign_bytes) =
            (keys.annex(namespace, AnnexKey::LateIndex), figures[1 - side].late_bytes);
        if foreign_bytes > 0
            && let Some(value) = pairs.get(key)?
            && let AnnexEntry::LateIndex(mut index) =
                mirror.router.decode("annex", &value, AnnexEntry::from_bytes)?
        {
            index.bytes = index.bytes.saturating_sub(foreign_bytes);
            batch.put(key, AnnexEntry::LateIndex(index).to_bytes());
        }
    }
    Ok(())
}

fn inherit(parent: &Shard, census: &Census, side: usize, marks: Marks) -> Inherited {
    let (mut inherited, view) = (Inherited::default(), parent.view.read());
    let Inherited { counts, sizes, tally } = &mut inherited;
    counts.marks = marks;
    for (&namespace, figures) in &census.0 {
        let figures = &figures[side];
        let unless_zero = |count| (count > 0).then_some((namespace, count));
        counts.tombstones.extend(unless_zero(figures.tombstones));
        counts.open_conflicts.extend(unless_zero(figures.open_conflicts));
        counts.ledgers.extend((figures.ledger.entries > 0).then_some((namespace, figures.ledger)));
        sizes.inherit(namespace, figures.sums, &view.sizes);
        tally.count_removed(Area::Records(namespace), figures.removed_blob_bytes);
        tally.removed_blobs.extend(unless_zero(figures.removed_blob_bytes));
    }
    inherited
}

/// The children's trees are computed from the records, so no later scrub would find this damage.
fn compare_roots(parent: &Shard, census: &Census) {
    let view = parent.view.read();
    for (namespace, [first, second]) in &census.0 {
        let root = view.trees.get(namespace).map(Tree::root);
        if root.is_some_and(|root| root != first.tree.root() ^ second.tree.root()) {
            tracing::error!(
                shard = %parent.id,
                %namespace,
                "the records of a shard that has split did not match its Merkle tree: rebuild this node"
            );
        }
    }
}
