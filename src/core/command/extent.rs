//! How much one write may change.

use super::typed::ELEMENTS_MAX;
use crate::{codec::variants, document::NODES_MAX};

/// The limits of a write. All but the first need release level 3.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Extent {
    #[default]
    Normal,
    /// It deletes or replaces values that may have grown beyond the normal limits. If it only deletes one
    /// set, map or field, that may have any size ([`Rejection::Unfinished`](super::Rejection::Unfinished)).
    Large,
    /// It also puts documents and siblings as large as the concurrent writes of regions make them.
    Oversized,
}

variants!(Extent { 0 = Normal, 1 = Large, 2 = Oversized });

impl Extent {
    /// Maximum size of a large change, and of the siblings after an oversized write. Both must fit into a log
    /// entry of another region.
    pub const BYTES_MAX: usize = 12 << 20;
    /// Maximum number of siblings after an oversized write.
    pub const SIBLINGS_MAX: usize = 256;

    /// The number of elements that a write may change.
    pub const fn elements_max(self) -> usize {
        match self {
            Self::Normal => ELEMENTS_MAX,
            Self::Large | Self::Oversized => NODES_MAX,
        }
    }
}
