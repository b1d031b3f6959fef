//! Why an index leaves out a key.
//!
//! In [`EntryFormat::Sixth`](super::EntryFormat::Sixth), such a key has one entry that says why, and that no query selects. So
//! splits, erasures and scrubs need to know nothing about the numbers of these keys.

use std::ops::Range;

use bytes::Bytes;

use crate::element::{lower_bound, take_part};

/// No other term begins with this: a field does not begin with 0, and in a scope, 1 or 0xff follows each 0.
const OMITTED: [u8; 2] = [0, 2];

/// The numbers are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum OmissionCause {
    NoTag = 1,
    NotJson = 2,
    Missing = 3,
    Object = 4,
    /// The field lacks `each`.
    Array = 5,
    /// The field has `each`, and is an array without a scalar.
    NoElements = 6,
    /// Unlike the others, this key may match a query, which therefore fails.
    TooLarge = 7,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Omission {
    pub cause: OmissionCause,
    /// The position of the field in its definition; 0 if the cause is not in a field.
    pub field: u8,
}

impl Omission {
    pub(super) const fn term(self) -> [u8; 4] {
        [OMITTED[0], OMITTED[1], self.cause as u8, self.field]
    }

    /// The entries of all omissions.
    pub fn all_entries() -> Range<Bytes> {
        lower_bound(&OMITTED).into()..lower_bound(&[OMITTED[0], OMITTED[1] + 1]).into()
    }

    /// The end of the entries of this omission.
    pub fn entries_end(self) -> Bytes {
        lower_bound(&Self { field: self.field.saturating_add(1), ..self }.term()).into()
    }

    pub fn of_entry(entry: &[u8]) -> Option<Self> {
        use OmissionCause::{Array, Missing, NoElements, NoTag, NotJson, Object, TooLarge};
        let (term, _) = take_part(entry)?;
        let &[number, field] = term.strip_prefix(&OMITTED[..])? else { return None };
        let causes = [NoTag, NotJson, Missing, Object, Array, NoElements, TooLarge];
        let cause = causes.into_iter().find(|&cause| cause as u8 == number)?;
        Some(Self { cause, field })
    }
}
