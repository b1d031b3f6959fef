//! An ordered map that does not allocate for one entry. Most requests concern one key.

use std::{borrow::Borrow, collections::BTreeMap, fmt, ops::Bound};

/// A `BTreeMap` whose least entry is stored inline.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct SmallMap<K, V> {
    /// `None` only if the map is empty.
    first: Option<(K, V)>,
    rest: BTreeMap<K, V>,
}

impl<K, V> Default for SmallMap<K, V> {
    fn default() -> Self {
        Self { first: None, rest: BTreeMap::new() }
    }
}

impl<K: Ord, V> SmallMap<K, V> {
    pub(crate) fn len(&self) -> usize {
        usize::from(self.first.is_some()) + self.rest.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.first.is_none()
    }

    pub(crate) fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        let (first, value) = self.first.as_ref()?;
        if first.borrow() == key { Some(value) } else { self.rest.get(key) }
    }

    /// Returns the value that the key had before.
    pub(crate) fn insert(&mut self, key: K, value: V) -> Option<V> {
        match &mut self.first {
            Some((first, held)) if *first == key => Some(std::mem::replace(held, value)),
            Some((first, _)) if *first < key => self.rest.insert(key, value),
            _ => {
                let (second, value) = self.first.replace((key, value))?;
                self.rest.insert(second, value)
            }
        }
    }

    /// The value of a key, which is added if it is absent.
    pub(crate) fn get_or_default(&mut self, key: K) -> &mut V
    where
        V: Default,
    {
        if let Some((second, value)) = self.first.take_if(|(first, _)| key < *first) {
            self.rest.insert(second, value);
        }
        if self.first.as_ref().is_some_and(|(first, _)| *first < key) {
            return self.rest.entry(key).or_default();
        }
        &mut self.first.get_or_insert_with(|| (key, V::default())).1
    }

    pub(crate) fn retain(&mut self, keep: impl Fn(&K) -> bool) {
        self.rest.retain(|key, _| keep(key));
        if self.first.as_ref().is_some_and(|(first, _)| !keep(first)) {
            self.first = self.rest.pop_first();
        }
    }

    /// The entries, in order of their keys.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        self.first.iter().map(|(key, value)| (key, value)).chain(&self.rest)
    }

    /// The entries whose keys are at least `from`, in order.
    pub(crate) fn iter_from<Q: Ord + ?Sized>(&self, from: &Q) -> impl Iterator<Item = (&K, &V)>
    where
        K: Borrow<Q>,
    {
        let first = self.first.as_ref().filter(|(first, _)| from <= first.borrow());
        let rest = self.rest.range::<Q, _>((Bound::Included(from), Bound::Unbounded));
        first.map(|(key, value)| (key, value)).into_iter().chain(rest)
    }

    /// Removes the entries, and passes them on in order of their keys. An iterator would copy each several times.
    pub(crate) fn drain(&mut self, mut receive: impl FnMut(K, V)) {
        if let Some((key, value)) = self.first.take() {
            receive(key, value);
        }
        if !self.rest.is_empty() {
            std::mem::take(&mut self.rest).into_iter().for_each(|(key, value)| receive(key, value));
        }
    }
}

impl<K: Ord + fmt::Debug, V: fmt::Debug> fmt::Debug for SmallMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn it_behaves_like_a_btree_map(
            steps in prop::collection::vec((0u8..3, 0u8..5, 0u32..99), 0..20),
        ) {
            let (mut map, mut model) = (SmallMap::default(), BTreeMap::new());
            for (step, key, value) in steps {
                match step {
                    0 => prop_assert_eq!(map.insert(key, value), model.insert(key, value)),
                    1 => {
                        *map.get_or_default(key) += value;
                        *model.entry(key).or_default() += value;
                    }
                    _ => {
                        map.retain(|it| *it != key);
                        model.remove(&key);
                    }
                }
                prop_assert!(map.iter().eq(&model));
                prop_assert_eq!((map.len(), map.is_empty()), (model.len(), model.is_empty()));
                for key in 0..5 {
                    prop_assert_eq!(map.get(&key), model.get(&key));
                    prop_assert!(map.iter_from(&key).eq(model.range(key..)));
                }
            }
            let mut drained = Vec::new();
            map.drain(|key, value| drained.push((key, value)));
            prop_assert!(map.is_empty() && drained.into_iter().eq(model));
        }
    }
}
