//! The periods in which a region is the catalog's home, as the catalog stores them.
//!
//! Only the region itself writes its entries. Versions that do not know these keys ignore them.
//!
//! Not here: when a tenure begins and ends ([`super::Succession`]).

use std::ops::Range;

use bytes::Bytes;

use crate::{
    codec::{Codec, DecodeError, Reader, Writer, fields},
    id::{Actor, RegionId},
    token::{TokenKey, is_policy_signature, sign_policy},
};

const KIND: &str = "tenure";
const VERSION: u8 = 1;

/// A region's claim to be the catalog's home.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tenure {
    /// One more than that of the latest tenure that the region knew.
    pub term: u32,
    pub home: Actor,
    /// Whether an operator's command has chosen the region. It then overrides `catalog.home`.
    pub is_chosen: bool,
    /// Whether the region has received all changes of its predecessors, so that it could make its own.
    pub is_open: bool,
    /// Whether it opened without a predecessor that was fenced, and may have continued alone.
    pub is_forced: bool,
    /// Whether the region has seen a later claim.
    pub is_ended: bool,
}

fields!(Tenure { term, home, is_chosen, is_open, is_forced, is_ended });

impl Tenure {
    /// Of concurrent claims, the higher one wins.
    pub const fn rank(&self) -> (u32, RegionId) {
        (self.term, self.home.region)
    }

    pub fn catalog_key((term, region): (u32, RegionId)) -> Bytes {
        format!("{{catalog}}/home/{term:010}/{:05}", region.0).into()
    }

    /// The range of the keys of all tenures, in order of their ranks.
    pub const fn catalog_keys() -> Range<Bytes> {
        Bytes::from_static(b"{catalog}/home/")..Bytes::from_static(b"{catalog}/home0")
    }

    /// The encoding, with its format version and its signature.
    pub fn to_entry(&self, key: &TokenKey) -> Bytes {
        let signature = sign_policy(key, KIND, &self.content());
        Writer::versioned(VERSION, &(*self, signature))
    }

    /// Decodes the output of [`to_entry`](Self::to_entry). Also returns whether it is authenticated with
    /// `key`.
    ///
    /// # Errors
    /// If the bytes are not a valid encoding, or of a newer version.
    pub fn from_entry(key: &TokenKey, bytes: Bytes) -> Result<(Self, bool), DecodeError> {
        let (tenure, signature) = Reader::read_all(KIND, VERSION, bytes, <(Self, Bytes)>::decode)?;
        Ok((tenure, is_policy_signature(key, KIND, &tenure.content(), &signature)))
    }

    fn content(&self) -> Bytes {
        Writer::exact(|writer| self.encode(writer))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_form_does_not_change_and_is_authenticated() {
        let tenure = Tenure {
            term: 7,
            home: Actor { region: RegionId(2), incarnation: 3 },
            is_chosen: true,
            is_open: true,
            is_forced: false,
            is_ended: true,
        };
        let (key, other) = (TokenKey::without_secret("a"), TokenKey::without_secret("b"));
        let entry = tenure.to_entry(&key);
        assert_eq!(entry[..8], [1, 7, 2, 3, 1, 1, 0, 1]);
        assert_eq!(Tenure::catalog_key(tenure.rank()), "{catalog}/home/0000000007/00002");
        assert!((0..entry.len()).all(|end| Tenure::from_entry(&key, entry.slice(..end)).is_err()));
        assert_eq!(Tenure::from_entry(&key, entry.clone()), Ok((tenure, true)));
        assert_eq!(Tenure::from_entry(&other, entry), Ok((tenure, false)));
    }
}
