//! Turns a complete copy into shards. The work does not depend on the number of keys.

use std::collections::BTreeMap;

use bytes::Bytes;
use rocksdb::WriteBatch;
use tombolo_core::{
    ShardId,
    annex::{AnnexEntry, AnnexKey},
};

use super::{Mirror, census::Census};
use crate::{
    Area, Finding, StorageError,
    apply::Tally,
    layout::{Keys, Kind, Meta, PREFIX_BYTES},
    requests::Marks,
    seal::StoredSeal,
    shard::{Counts, Shard, decode_meta, encode_membership, encode_meta},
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
    let finding = pass_on_damage(parent, &mut mirror.census);
    let mut children = Vec::new();
    let mut batch = WriteBatch::default();
    for (side, target) in mirror.targets.into_iter().enumerate() {
        let Some(child) = target else { continue };
        let mut keys = Keys::new(child);
        put_metadata(&mut batch, &mut keys, seal);
        if let Some((key, value)) = finding.as_ref().map(|it| it.to_pair(child)) {
            batch.put(key, value);
        }
        batch.put(keys.meta(Meta::Position), encode_meta(&mirror.router.positions[side]));
        for (&namespace, figures) in &mirror.census.0 {
            let put = |key, value| batch.put(keys.tree(key), value);
            tree::encode_whole(namespace, &figures[side].tree, seal.applied.index, put);
        }
        put_ancestors(&mut batch, parent, child)?;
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

/// Takes the parent's frontiers from the copy, because the catalog's shard may have deleted its own.
fn put_ancestors(
    batch: &mut WriteBatch,
    parent: &Shard,
    child: ShardId,
) -> Result<(), StorageError> {
    let (copy, mut keys) = (parent.engine.buffers.of(child), Keys::new(child));
    let (mut pairs, mut frontiers) =
        (copy.iterate(keys.kind_range(Kind::Meta), false), BTreeMap::new());
    pairs.seek_to_first();
    while let Some((key, value)) = pairs.item() {
        if let Some(Meta::Frontier(namespace)) = Meta::from_rest(&key[PREFIX_BYTES..]) {
            frontiers
                .insert(namespace, decode_meta(child, "frontier", Bytes::copy_from_slice(value))?);
        }
        pairs.advance();
    }
    pairs.check()?;
    let mut ancestors = parent.view.read().ancestors.clone();
    ancestors.insert(0, frontiers);
    batch.put(keys.meta(Meta::Ancestors), encode_meta(&ancestors));
    Ok(())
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

/// The children's trees are computed from the records, and would hide damage to these from every scrub. So
/// they get the leaves' differences from the parent's tree. Both do, because a leaf has keys of both.
/// Returns the finding with which they begin.
fn pass_on_damage(parent: &Shard, census: &mut Census) -> Option<Finding> {
    let (view, mut finding) = (parent.view.read(), parent.finding.borrow().clone());
    for (&namespace, expected) in view.trees.iter().filter(|(id, _)| !id.is_system()) {
        let found = census.0.get(&namespace).map_or(0, |it| it[0].tree.root() ^ it[1].tree.root());
        if found == expected.root() {
            continue;
        }
        let [first, second] = census.0.entry(namespace).or_default();
        for leaf in 0..=u16::MAX {
            let difference = expected.leaf(leaf) ^ first.tree.leaf(leaf) ^ second.tree.leaf(leaf);
            first.tree.toggle(leaf, difference);
            second.tree.toggle(leaf, difference);
        }
        let problem = "a split found records that do not match the tree";
        finding.get_or_insert(Finding::of(&StorageError::mismatch(parent.id, namespace, problem)));
    }
    finding
}
