//! The part of a copy's step that needs no lock: reading, decoding and routing the next pairs.

use std::ops::Range;

use super::{
    PrepareStep,
    route::{Route, RouteError, Router, Writes},
};
use crate::{
    StorageError, layout,
    pairs::{Key, Pairs},
};

/// Limits on a portion. The parent cannot write back while RocksDB takes one.
const BYTES_MAX: u64 = 512 << 10;
const PAIRS_MAX: usize = if cfg!(test) { 5 } else { 2048 };

/// The pairs that RocksDB had in a range of the parent's keys, at one moment.
pub(super) struct Portion {
    pub(super) keys: Range<Vec<u8>>,
    /// In the order of the keys.
    pub(super) routes: Vec<(Key, Route)>,
    pub(super) writes: Writes,
    pub(super) outcome: PrepareStep,
}

impl Portion {
    pub(super) fn read(
        pairs: &Pairs,
        router: &Router,
        start: Vec<u8>,
    ) -> Result<Self, StorageError> {
        let mut keys = start..layout::shard_end(router.parent);
        let (mut routes, mut writes, mut bytes) = (Vec::new(), Writes::new(router), 0);
        let mut cursor = pairs.iterate_written_back(keys.clone());
        cursor.seek_to_first();
        let outcome = loop {
            let Some((key, value)) = cursor.item() else { break PrepareStep::Prepared };
            if BYTES_MAX <= bytes || PAIRS_MAX <= routes.len() {
                break PrepareStep::Copied { bytes };
            }
            let route = match router.route(key, Some(value)) {
                Ok(route) => route,
                Err(RouteError::UnknownRule(namespace)) => {
                    break PrepareStep::UnknownRule(namespace);
                }
                Err(RouteError::Storage(error)) => return Err(error),
            };
            writes.set(route, key, Some(value));
            routes.push((Key::from_slice(key), route));
            bytes += (key.len() + value.len()) as u64;
            cursor.advance();
        };
        cursor.check()?;
        if let Some(next) = cursor.key() {
            keys.end = next.to_vec();
        }
        Ok(Self { keys, routes, writes, outcome })
    }
}
