//! The check of a range. A transaction that scans also checks each key that it has found, so only new keys are left to detect.

use std::ops::Range;

use bytes::Bytes;

use crate::{
    codec::fields,
    document::node_key,
    element::{self, user_key},
    execute::is_present_document,
    hlc::HybridTime,
    record::{Record, Rule},
};

/// At most `count` of the keys in `start..end` have a value. They all have the hash tag of the check's key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyLimit {
    pub start: Bytes,
    pub end: Bytes,
    pub count: u32,
}

fields!(KeyLimit { start, end, count });

impl KeyLimit {
    pub fn contains(&self, key: &[u8]) -> bool {
        (&self.start[..]..&self.end[..]).contains(&key)
    }

    /// The first of these keys that is in the range. `from` returns them in order, beginning at a key.
    pub fn first_of<'a, T>(
        &self,
        from: impl FnOnce(&Bytes) -> Option<(&'a Bytes, T)>,
    ) -> Option<T> {
        from(&self.start).filter(|(key, _)| **key < self.end).map(|(_, found)| found)
    }

    /// The keys of the range's records.
    pub fn records(&self, rule: Rule) -> Range<Vec<u8>> {
        let bound =
            |key: &Bytes| if rule.is_typed() { element::lower_bound(key) } else { key.to_vec() };
        bound(&self.start)..bound(&self.end)
    }

    /// For plain values and documents. `first` returns the first record with a value in a range that is not empty. One
    /// record at a time keeps large values out of memory.
    ///
    /// # Errors
    /// Those of `first`.
    pub fn holds<E>(
        &self,
        rule: Rule,
        now: HybridTime,
        first: impl Fn(&[u8], &[u8]) -> Result<Option<(Bytes, Record)>, E>,
    ) -> Result<bool, E> {
        let (Range { mut start, end }, mut found) = (self.records(rule), 0);
        while found <= self.count
            && start < end
            && let Some((key, record)) = first(&start, &end)?
        {
            let has_value = if rule == Rule::Json {
                let document = user_key(rule, &key);
                start = element::prefix_end(&element::prefix(&document, &[]))
                    .unwrap_or_else(|| end.clone());
                let root = node_key(&document, &[]);
                first(&root, &[&root[..], &[0]].concat())?
                    .is_some_and(|(_, root)| is_present_document(&root, now))
            } else {
                start = [&key[..], &[0]].concat();
                record.live_at(now).next().is_some()
            };
            found += u32::from(has_value);
        }
        Ok(found <= self.count)
    }
}
