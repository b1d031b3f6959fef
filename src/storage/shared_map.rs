//! An ordered map whose copies share their entries, so that a copy with a few changes is cheap.

use std::{borrow::Borrow, ops::RangeFrom};

use immutable_chunkmap::map::Map;

/// A change copies about this many entries.
const CHUNK_ENTRIES: usize = 32;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SharedMap<K: Clone + Ord, V: Clone>(Map<K, V, CHUNK_ENTRIES>);

impl<K: Clone + Ord, V: Clone> Default for SharedMap<K, V> {
    fn default() -> Self {
        Self(Map::new())
    }
}

impl<K: Clone + Ord, V: Clone> SharedMap<K, V> {
    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        self.0.get(key)
    }

    pub fn contains_key(&self, key: &K) -> bool {
        self.0.get(key).is_some()
    }

    /// Inserts or removes an entry.
    pub fn set(&mut self, key: K, value: Option<V>) {
        match value {
            Some(value) => self.0 = self.0.insert(key, value).0,
            None if self.contains_key(&key) => self.0 = self.0.remove(&key).0,
            None => {}
        }
    }

    pub fn count(&self) -> usize {
        self.0.len()
    }

    pub fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        (&self.0).into_iter()
    }

    pub fn keys(&self) -> impl Iterator<Item = &K> {
        self.iter().map(|(key, _)| key)
    }

    pub fn values(&self) -> impl Iterator<Item = &V> {
        self.iter().map(|(_, value)| value)
    }

    pub fn last_key(&self) -> Option<&K> {
        (&self.0).into_iter().next_back().map(|(key, _)| key)
    }

    pub fn keys_in(&self, range: RangeFrom<K>) -> impl Iterator<Item = &K> {
        self.0.range::<K, _>(range).map(|(key, _)| key)
    }
}
