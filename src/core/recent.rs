//! Remembers which keys of a collection have changed, so that its readers need not look at the others.

use std::{collections::BTreeMap, sync::Arc};

/// A reader that lags behind by more keys is told to read everything.
const KEYS_MAX: usize = 1 << 14;

/// The keys that have changed recently. After a change of unknown keys, replace it with a new one.
#[derive(Debug)]
pub struct Recent<K> {
    /// Tells the cursors of this one from those of others.
    identity: Arc<()>,
    /// The number of each key's last change, and the reverse.
    numbers: BTreeMap<K, u64>,
    keys: BTreeMap<u64, K>,
    next: u64,
    /// Changes with lower numbers are forgotten.
    first: u64,
}

/// How far a reader has followed the changes. A new one has read nothing.
#[derive(Clone, Debug, Default)]
pub struct Cursor(Option<(Arc<()>, u64)>);

impl<K> Default for Recent<K> {
    fn default() -> Self {
        let (identity, numbers, keys) = Default::default();
        Self { identity, numbers, keys, next: 0, first: 0 }
    }
}

impl<K: Clone + Ord> Recent<K> {
    /// The keys that have changed since the last call with this cursor, each once. `None` if any may have.
    pub fn since(&self, cursor: &mut Cursor) -> Option<Vec<K>> {
        let (identity, from) = cursor.0.replace((Arc::clone(&self.identity), self.next))?;
        let is_known = Arc::ptr_eq(&identity, &self.identity) && self.first <= from;
        is_known.then(|| self.keys.range(from..).map(|(_, key)| key.clone()).collect())
    }

    pub fn note(&mut self, key: K) {
        if let Some(earlier) = self.numbers.insert(key.clone(), self.next) {
            self.keys.remove(&earlier);
        }
        self.keys.insert(self.next, key);
        self.next += 1;
        if KEYS_MAX < self.keys.len()
            && let Some((number, oldest)) = self.keys.pop_first()
        {
            self.numbers.remove(&oldest);
            self.first = number + 1;
        }
    }
}

impl<K: Clone + Ord> Extend<K> for Recent<K> {
    fn extend<I: IntoIterator<Item = K>>(&mut self, keys: I) {
        keys.into_iter().for_each(|key| self.note(key));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reader_gets_each_changed_key_once_or_is_told_to_read_everything() {
        let (mut recent, mut cursor) = (Recent::default(), Cursor::default());
        assert_eq!(recent.since(&mut cursor), None, "it has read nothing yet");
        recent.extend([7, 8, 7]);
        assert_eq!(recent.since(&mut cursor), Some(vec![8, 7]));
        assert_eq!(recent.since(&mut cursor), Some(vec![]));
        recent.extend(0..KEYS_MAX);
        assert_eq!(recent.since(&mut cursor), Some(Vec::from_iter(0..KEYS_MAX)));
        recent.extend(0..=KEYS_MAX);
        assert_eq!(recent.since(&mut cursor), None, "it lags too far behind");
        assert_eq!(Recent::<usize>::default().since(&mut cursor), None, "all was replaced");
    }
}
