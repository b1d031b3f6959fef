//! Joins the small pairs that each run appends to a change log or a tree, when they are written
//! back. The cost of RocksDB depends more on the number of keys than on their size.
//!
//! The result has the key of the last pair. So a reader that still has the separate pairs in its
//! copy of the buffer sees only those, whether RocksDB has the joined one or not.

use bytes::Bytes;

use super::Key;
use crate::{
    changes,
    layout::{self, Kind},
    tree,
};

/// Appends a value to the one before it. Returns false, and changes nothing, if they stay apart.
type Join = fn(&mut Vec<u8>, &[u8]) -> bool;

/// Calls `set` with the pairs that RocksDB gets for sorted ones; without a value, to delete a key.
pub(crate) fn each_joined<'a>(
    pairs: impl Iterator<Item = (&'a Key, &'a Option<Bytes>)>,
    mut set: impl FnMut(&Key, Option<&[u8]>),
) {
    let (mut pairs, mut joined) = (pairs.peekable(), Vec::new());
    while let Some((mut key, value)) = pairs.next() {
        let Some(value) = value else {
            set(key, None);
            continue;
        };
        let Some((series, join)) = series_of(key, value) else {
            set(key, Some(value));
            continue;
        };
        joined.clear();
        joined.extend_from_slice(value);
        while let Some((next, _)) = pairs.next_if(|(next, value)| {
            next.starts_with(series) && value.as_ref().is_some_and(|value| join(&mut joined, value))
        }) {
            key = next;
        }
        set(key, Some(&joined));
    }
}

/// Returns the prefix of the keys that a pair can be joined with, and how.
fn series_of<'a>(key: &'a [u8], value: &[u8]) -> Option<(&'a [u8], Join)> {
    let join: Join = if layout::is_kind(key, Kind::Change) && changes::is_chunk(value) {
        changes::join_chunks
    } else if layout::is_tree_changes(key) {
        tree::join_changes
    } else {
        return None;
    };
    // Both kinds of keys end with a number.
    Some((key.split_last_chunk::<8>()?.0, join))
}
