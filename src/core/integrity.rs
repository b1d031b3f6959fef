//! What a shard remembers about a namespace in order to tell lost data from deleted data.
//!
//! Not here: how damage is found (`tombolo-storage`), and the rules that use these facts ([`crate::repair`]).

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    codec::{fields, variants},
    id::{Actor, NamespaceId},
    merkle::leaf_of,
    vector::VersionVector,
};

/// A namespace gets it with its first write at release level 4, and loses it with its data.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Integrity {
    /// Covers every applied write that the context of its record may not show: the contexts that collection has
    /// removed, the writes that repairs have skipped, and all writes before level 4.
    pub forgotten: VersionVector,
    /// What other regions had acknowledged some seconds ago.
    pub confirmed: BTreeMap<Actor, VersionVector>,
    pub loss: Option<Loss>,
}

impl Integrity {
    /// For a namespace with this frontier that has none yet.
    pub fn initial(frontier: VersionVector) -> Self {
        Self { forgotten: frontier, ..Self::default() }
    }
}

/// Records that no replica of the region has any more.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Loss {
    /// The leaves of the Merkle tree that had them; empty if that is unknown.
    pub leaves: BTreeSet<u16>,
    /// At first, the writes that another region must have to make up for the loss. After the comparison, those
    /// that it had: they may replace a lost record, so the loss ends only when this region has them, too.
    pub frontier: VersionVector,
    pub is_compared: bool,
}

impl Loss {
    /// Whether the record of this key may be missing or wrong.
    pub fn affects(&self, key: &[u8]) -> bool {
        self.has_leaf(leaf_of(key))
    }

    pub fn has_leaf(&self, leaf: u16) -> bool {
        self.leaves.is_empty() || self.leaves.contains(&leaf)
    }

    pub fn overlaps(&self, other: &Self) -> bool {
        self.leaves.is_empty() || self.leaves.iter().any(|&leaf| other.has_leaf(leaf))
    }
}

/// The command that changes an [`Integrity`]. Safe to repeat.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangeIntegrity {
    pub namespace: NamespaceId,
    /// The region that executes the command. It has no effect in another incarnation.
    pub local: Actor,
    pub change: IntegrityChange,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum IntegrityChange {
    /// Replaces [`Integrity::confirmed`].
    Confirm(BTreeMap<Actor, VersionVector>),
    /// This region has regained what a region with this frontier had, if its loss is still the same.
    Compared(Loss, VersionVector),
    /// An operator gives the lost records up.
    AcceptLoss,
}

fields!(Integrity { forgotten, confirmed, loss });
fields!(Loss { leaves, frontier, is_compared });
fields!(ChangeIntegrity { namespace, local, change });
variants!(IntegrityChange { 0 = Confirm(it), 1 = Compared(loss, frontier), 2 = AcceptLoss });
