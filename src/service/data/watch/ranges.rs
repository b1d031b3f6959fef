//! Finds the ranges that may contain a key.
//!
//! All keys of a range begin with the common prefix of its two ends, its *stem*. So only the prefixes of the key need
//! be looked up.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use tombolo_core::feed::Filter;

/// Numbers of ranges, by the length of their stem and then by the stem.
#[derive(Default)]
pub(super) struct Ranges(BTreeMap<usize, BTreeMap<Bytes, BTreeSet<u64>>>);

pub(super) fn common_prefix(key: &Bytes, other: &[u8]) -> Bytes {
    key.slice(..key.iter().zip(other).take_while(|(a, b)| a == b).count())
}

pub(super) fn stem(filter: &Filter) -> Bytes {
    common_prefix(&filter.start, filter.end.as_deref().unwrap_or_default())
}

impl Ranges {
    pub(super) fn insert(&mut self, number: u64, filter: &Filter) {
        let stem = stem(filter);
        self.0.entry(stem.len()).or_default().entry(stem).or_default().insert(number);
    }

    pub(super) fn remove(&mut self, number: u64, filter: &Filter) {
        let stem = stem(filter);
        let Some(stems) = self.0.get_mut(&stem.len()) else { return };
        if stems.get_mut(&stem).is_some_and(|numbers| numbers.remove(&number) && numbers.is_empty())
        {
            stems.remove(&stem);
        }
        if stems.is_empty() {
            self.0.remove(&stem.len());
        }
    }

    /// Has all ranges that contain the key, and some of their neighbors.
    pub(super) fn around<'a>(&'a self, key: &'a [u8]) -> impl Iterator<Item = u64> + 'a {
        let found =
            self.0.range(..=key.len()).filter_map(|(&length, stems)| stems.get(&key[..length]));
        found.flatten().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_finds_every_range_that_contains_it() {
        let keys =
            ["", "a", "aa", "ab", "aba", "abb", "b", "ba"].map(|key| Bytes::from(key.as_bytes()));
        let ends = || keys.iter().cloned().map(Some).chain([None]);
        let range = |start: &Bytes, end| Filter { start: start.clone(), end, ..Filter::default() };
        let filters =
            Vec::from_iter(keys.iter().flat_map(|start| ends().map(|end| range(start, end))));
        let mut ranges = Ranges::default();
        (0..).zip(&filters).for_each(|(number, filter)| ranges.insert(number, filter));
        for key in &keys {
            let found = BTreeSet::from_iter(ranges.around(key));
            assert!(
                (0..)
                    .zip(&filters)
                    .all(|(number, it)| found.contains(&number) || !it.includes_key(key))
            );
            assert!(found.len() < filters.len());
        }
        (0..).zip(&filters).for_each(|(number, filter)| ranges.remove(number, filter));
        assert!(ranges.0.is_empty());
    }
}
