//! The numbers of namespaces.
//!
//! The catalog's home assigns them in ascending order, from the last of several ranges. It begins a new
//! range whenever its counter may be outdated: a fenced home, a lost disk or an abandoned history may have
//! continued the old one. Numbers between ranges were never assigned, so their data is not that of a
//! deleted namespace.
//!
//! Earlier releases know only the first range. They serve the namespaces of the others.

use std::ops::Range;

use bytes::Bytes;

use super::NEXT_ID_KEY;
use crate::id::NamespaceId;

const PREFIX: &str = "{catalog}/numbers/";
/// The numbers that are left to a home that continues the previous range.
const GAP_MIN: u32 = 1 << 16;
/// A new range begins at a random place in this fraction of the remaining numbers.
const SPREAD_DIVISOR: u32 = 1 << 10;

/// Consecutive numbers that were assigned.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct NumberRange {
    pub first: u32,
    /// The first number that is still free.
    pub next: u32,
}

impl NumberRange {
    const INITIAL: Self =
        Self { first: NamespaceId::FIRST_ASSIGNED.0, next: NamespaceId::FIRST_ASSIGNED.0 };

    /// The next number, and the range with it. `None` if all numbers are used.
    pub fn assign(self) -> Option<(NamespaceId, Self)> {
        Some((NamespaceId(self.next), Self { next: self.next.checked_add(1)?, ..self }))
    }

    pub fn catalog_key(self) -> Bytes {
        if self.is_initial() {
            return Bytes::from_static(NEXT_ID_KEY);
        }
        format!("{PREFIX}{:010}", self.first).into()
    }

    /// The keys of the first range, and those of the others.
    pub fn catalog_keys() -> [Range<Bytes>; 2] {
        [
            Bytes::from_static(NEXT_ID_KEY)..[NEXT_ID_KEY, &[0]].concat().into(),
            Bytes::from_static(PREFIX.as_bytes())..Bytes::from_static(b"{catalog}/numbers0"),
        ]
    }

    /// Decimal text: `NEXT` for the first range, and `FIRST..NEXT` for the others.
    pub fn to_bytes(self) -> Bytes {
        let Self { first, next } = self;
        if self.is_initial() { next.to_string() } else { format!("{first}..{next}") }.into()
    }

    /// Decodes the output of [`to_bytes`](Self::to_bytes).
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let text = std::str::from_utf8(bytes).ok()?;
        let range = match text.split_once("..") {
            Some((first, next)) => Self { first: first.parse().ok()?, next: next.parse().ok()? },
            None => Self { next: text.parse().ok()?, ..Self::INITIAL },
        };
        (Self::INITIAL.first..=range.next).contains(&range.first).then_some(range)
    }

    const fn is_initial(self) -> bool {
        self.first == Self::INITIAL.first
    }
}

/// All ranges in one version of the catalog.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Numbering(pub Vec<NumberRange>);

impl Numbering {
    /// Decodes the values of [`NumberRange::catalog_keys`]; `None` if one is damaged.
    pub fn from_values(values: &[Bytes]) -> Option<Self> {
        values.iter().map(|it| NumberRange::from_bytes(it)).collect::<Option<_>>().map(Self)
    }

    /// The range from which the next number comes.
    pub fn current(&self) -> NumberRange {
        self.0.iter().copied().max().unwrap_or(NumberRange::INITIAL)
    }

    /// An empty range far above the others. Its place is random, because two copies of one disk image have
    /// nothing else that tells them apart. `None` if all numbers are used.
    pub fn new_range(&self, random: u32) -> Option<NumberRange> {
        let lowest = self.current().next.checked_add(GAP_MIN)?;
        let first = lowest + random.checked_rem((u32::MAX - lowest) / SPREAD_DIVISOR)?;
        Some(NumberRange { first, next: first })
    }

    /// The numbers of all present and deleted namespaces.
    pub fn assigned(&self) -> impl Iterator<Item = NamespaceId> {
        self.0.iter().flat_map(|it| it.first..it.next).map(NamespaceId)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_forms_do_not_change_and_gaps_are_not_assigned() {
        let values = ["18", "70000..70001"].map(Bytes::from);
        let numbering = Numbering::from_values(&values).unwrap();
        assert_eq!(Vec::from_iter(numbering.assigned().map(|id| id.0)), [16, 17, 70_000]);
        for ((range, value), keys) in
            numbering.0.iter().zip(values).zip(NumberRange::catalog_keys())
        {
            assert_eq!(range.to_bytes(), value);
            assert!(keys.contains(&range.catalog_key()));
        }
        for damaged in ["", "15", "0..20", "30..20", "20..", "4294967296"] {
            assert_eq!(Numbering::from_values(&[damaged.into()]), None, "{damaged}");
        }
    }

    #[test]
    fn thousands_of_ranges_ascend_before_the_numbers_are_used_up() {
        let (mut numbering, mut count) = (Numbering::default(), 0);
        while let Some(range) = numbering.new_range(u32::MAX) {
            assert!(numbering.current().next + GAP_MIN <= range.first);
            (numbering, count) = (Numbering(vec![range]), count + 1);
        }
        assert!(count > 5_000, "{count}");
    }
}
