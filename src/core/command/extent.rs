//! How much one write may change.

use super::typed::ELEMENTS_MAX;
use crate::{codec::variants, document::NODES_MAX};

/// The limits of a write. All but the first need release level 3, and have the size that a change of documents,
/// or the siblings of a key, may reach. The leader chooses it so that every change fits into a log entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Extent {
    #[default]
    Normal,
    /// It deletes or replaces values that may have grown beyond the normal limits. If it only deletes one
    /// set, map or field, that may have any size ([`Rejection::Unfinished`](super::Rejection::Unfinished)).
    Large(usize),
    /// It also writes documents and siblings as large as the concurrent writes of regions make them.
    Oversized(usize),
}

variants!(Extent { 0 = Normal, 1 = Large(bytes), 2 = Oversized(bytes) });

impl Extent {
    /// Maximum number of siblings after an oversized write.
    pub const SIBLINGS_MAX: usize = 256;

    /// The number of elements that a write may change.
    pub const fn elements_max(self) -> usize {
        match self {
            Self::Normal => ELEMENTS_MAX,
            Self::Large(_) | Self::Oversized(_) => NODES_MAX,
        }
    }
}
