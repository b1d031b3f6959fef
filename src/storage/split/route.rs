//! Which children inherit a pair of their parent.

use std::ops::Range;

use bytes::Bytes;
use rocksdb::WriteBatch;
use tombolo_core::{
    DecodeError, NamespaceId, Record, ShardId,
    annex::{AnnexEntry, AnnexKey},
    ledger::{LedgerEntry, LedgerHead},
    merkle,
    split::{Position, ShardTree, owns},
};

use super::{Rules, census::Item};
use crate::{
    StorageError,
    layout::{self, Keys, Kind, Meta, PREFIX_BYTES},
    ledger::StoredEntry,
    sizes::data_bytes,
};

/// Where a pair goes.
#[derive(Clone, Copy, Debug)]
pub(super) enum Route {
    Nowhere,
    Both,
    /// To the first child (0) or the second (1), which counts it as `item`.
    One {
        side: usize,
        namespace: NamespaceId,
        item: Option<Item>,
    },
}

impl Route {
    pub(super) const fn sides(self) -> Range<usize> {
        match self {
            Self::Nowhere => 0..0,
            Self::Both => 0..2,
            Self::One { side, .. } => side..side + 1,
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub(super) enum RouteError {
    #[error("the rule of namespace {0} is not known")]
    UnknownRule(NamespaceId),
    #[error(transparent)]
    Storage(#[from] StorageError),
}

#[derive(Clone, Debug)]
pub(super) struct Router {
    pub(super) parent: ShardId,
    pub(super) children: [ShardId; 2],
    pub(super) positions: [Position; 2],
    pub(super) rules: Rules,
}

impl Router {
    pub(super) fn new(
        tree: ShardTree,
        parent: ShardId,
        rules: &Rules,
    ) -> Result<Self, StorageError> {
        let router = tree.children(parent).and_then(|children| {
            let positions = [tree.position(children[0])?, tree.position(children[1])?];
            Some(Self { parent, children, positions, rules: rules.clone() })
        });
        router.ok_or(StorageError::UnknownShard { shard: parent })
    }

    /// Routes a pair, or without a value the deletion of a key.
    pub(super) fn route(&self, key: &[u8], value: Option<&[u8]>) -> Result<Route, RouteError> {
        let malformed = || StorageError::key(self.parent, "pair of a shard that splits");
        let both_if = |is_inherited| Ok(if is_inherited { Route::Both } else { Route::Nowhere });
        let kind = Kind::of(key).ok_or_else(malformed)?;
        let stored_key = match kind {
            Kind::Meta => {
                return both_if(is_copied(
                    Meta::from_rest(&key[PREFIX_BYTES..]).ok_or_else(malformed)?,
                ));
            }
            Kind::Dedup | Kind::DedupBlock | Kind::Part | Kind::Verdict => return Ok(Route::Both),
            Kind::Tree | Kind::Staged | Kind::StagedLeaf => return Ok(Route::Nowhere),
            _ if is_of_system(key) => {
                let mut keys = Keys::new(self.parent);
                let is_key = |&annex: &AnnexKey| key == keys.annex(NamespaceId::CATALOG, annex);
                return both_if(AnnexKey::OF_SHARD.iter().any(is_key));
            }
            Kind::Change => return Ok(Route::Both),
            Kind::Ledger | Kind::LedgerByTime | Kind::Annex => {
                return value
                    .map_or(Ok(Route::Both), |value| self.route_by_value(kind, key, value));
            }
            Kind::Index => {
                let (namespace, (_, entry)) = layout::key_namespace(key)
                    .zip(layout::parse_entry(key))
                    .ok_or_else(malformed)?;
                let side = usize::from(!self.positions[0].contains(&entry.key));
                return Ok(Route::One { side, namespace, item: None });
            }
            Kind::Record | Kind::Tombstone | Kind::Outline => layout::user_key(key),
            Kind::Hash => layout::hashed_key(key),
            Kind::Expiry => layout::parse_expiry(key).map(|(_, key)| key),
            Kind::Review => layout::review_key(key),
            Kind::OpenConflict => layout::parse_open_conflict(key).map(|(_, key)| key),
        };
        let stored_key = stored_key.ok_or_else(malformed)?;
        let item = match (kind, value) {
            (Kind::Record, Some(value)) => {
                let record = self.decode("record", value, Record::from_bytes)?;
                let (leaf, digest) =
                    (merkle::leaf_of(stored_key), merkle::digest(stored_key, &record));
                Some(Item::Record { leaf, digest, bytes: data_bytes(stored_key, &record) })
            }
            (Kind::Tombstone, Some(_)) => Some(Item::Tombstone),
            (Kind::OpenConflict, Some(_)) => Some(Item::OpenConflict),
            _ => None,
        };
        self.route_to_owner(key, &Bytes::copy_from_slice(stored_key), item)
    }

    /// For the kinds whose keys do not show the user's.
    fn route_by_value(&self, kind: Kind, key: &[u8], value: &[u8]) -> Result<Route, RouteError> {
        if kind == Kind::Ledger {
            let entry = self.decode("ledger entry", value, LedgerEntry::from_bytes)?;
            self.route_to_owner(key, &entry.key, None)
        } else if kind == Kind::LedgerByTime {
            let head = self.decode("head of a ledger entry", value, LedgerHead::from_bytes)?;
            let (_, position) = layout::parse_ledger_by_time(key)
                .ok_or_else(|| StorageError::key(self.parent, "ledger"))?;
            self.route_to_owner(
                key,
                &head.key,
                Some(Item::Conflict(StoredEntry::of(position, &head))),
            )
        } else if let AnnexEntry::LateWrite(write) =
            self.decode("annex", value, AnnexEntry::from_bytes)?
        {
            self.route_to_owner(key, &write.key, Some(Item::LateWrite { bytes: write.bytes() }))
        } else {
            Ok(Route::Both)
        }
    }

    fn route_to_owner(
        &self,
        key: &[u8],
        stored_key: &Bytes,
        item: Option<Item>,
    ) -> Result<Route, RouteError> {
        let namespace = layout::key_namespace(key)
            .ok_or_else(|| StorageError::key(self.parent, "namespace"))?;
        let &rule = self.rules.get(&namespace).ok_or(RouteError::UnknownRule(namespace))?;
        let side = usize::from(!owns(Some(self.positions[0]), rule, stored_key));
        Ok(Route::One { side, namespace, item })
    }

    pub(super) fn decode<T>(
        &self,
        what: &str,
        value: &[u8],
        decode: impl FnOnce(Bytes) -> Result<T, DecodeError>,
    ) -> Result<T, StorageError> {
        decode(Bytes::copy_from_slice(value))
            .map_err(|it| StorageError::value(self.parent, what, &it))
    }
}

fn is_of_system(key: &[u8]) -> bool {
    layout::key_namespace(key).is_some_and(NamespaceId::is_system)
}

/// Children get the other fields from the seal, or not at all.
fn is_copied(meta: Meta) -> bool {
    match meta {
        Meta::Frontier(id)
        | Meta::Trimmed(id)
        | Meta::Branches(id)
        | Meta::Closed(id)
        | Meta::Indexes(id)
        | Meta::Integrity(id) => !id.is_system(),
        Meta::Links | Meta::Packed | Meta::Commits => true,
        Meta::Applied
        | Meta::Membership
        | Meta::Staging(_)
        | Meta::Members
        | Meta::Roster
        | Meta::Policy(_)
        | Meta::Seal
        | Meta::Position
        | Meta::Ancestors => false,
    }
}

/// Whether a pair with this key may have an [`Item`].
pub(super) fn is_counted(key: &[u8]) -> bool {
    matches!(
        Kind::of(key),
        Some(
            Kind::Record | Kind::Tombstone | Kind::OpenConflict | Kind::LedgerByTime | Kind::Annex
        )
    )
}

/// Whether a deleted range is a dropped index, or a part of a change log that the children inherit.
pub(super) fn is_trim(range: &Range<Vec<u8>>) -> bool {
    matches!(Kind::of(&range.start), Some(Kind::Change | Kind::Index))
        && !is_of_system(&range.start)
}

/// Whether a deleted range has other pairs that the children inherit.
pub(super) fn is_erasure(range: &Range<Vec<u8>>) -> bool {
    !matches!(
        Kind::of(&range.start),
        Some(Kind::Change | Kind::Index | Kind::Tree | Kind::Staged | Kind::StagedLeaf)
    )
}

/// Writes for the children. Each has its own batch, because RocksDB is fastest with sorted keys.
pub(super) struct Writes {
    children: [ShardId; 2],
    pub(super) batches: [WriteBatch; 2],
    key: Vec<u8>,
}

impl Writes {
    pub(super) fn new(router: &Router) -> Self {
        Self { children: router.children, batches: Default::default(), key: Vec::new() }
    }

    /// Writes or deletes a key of the parent.
    pub(super) fn set(&mut self, route: Route, key: &[u8], value: Option<&[u8]>) {
        key.clone_into(&mut self.key);
        for side in route.sides() {
            layout::set_shard(&mut self.key, self.children[side]);
            match value {
                Some(value) => self.batches[side].put(&self.key, value),
                None => self.batches[side].delete(&self.key),
            }
        }
    }

    /// Deletes a range of the parent's keys in both children.
    pub(super) fn delete_range(&mut self, Range { mut start, mut end }: Range<Vec<u8>>) {
        for (batch, child) in self.batches.iter_mut().zip(self.children) {
            layout::set_shard(&mut start, child);
            layout::set_shard(&mut end, child);
            batch.delete_range(&start, &end);
        }
    }
}
