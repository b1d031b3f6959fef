//! A key of RocksDB in memory.

use std::{borrow::Borrow, ops::Deref, sync::Arc};

const INLINE_BYTES: usize = 46;

/// Most need no allocation, and no clone does: the buffer's map clones two keys at each level of
/// each insertion. Compares and hashes as its bytes.
#[derive(Clone, Debug)]
pub(crate) enum Key {
    Inline { length: u8, bytes: [u8; INLINE_BYTES] },
    Shared(Arc<[u8]>),
}

impl Key {
    pub(crate) fn from_slice(key: &[u8]) -> Self {
        let mut bytes = [0; INLINE_BYTES];
        match (bytes.get_mut(..key.len()), u8::try_from(key.len())) {
            (Some(used), Ok(length)) => {
                used.copy_from_slice(key);
                Self::Inline { length, bytes }
            }
            _ => Self::Shared(key.into()),
        }
    }
}

impl Deref for Key {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match self {
            Self::Inline { length, bytes } => &bytes[..usize::from(*length)],
            Self::Shared(bytes) => bytes,
        }
    }
}

impl AsRef<[u8]> for Key {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl Borrow<[u8]> for Key {
    #[inline]
    fn borrow(&self) -> &[u8] {
        self
    }
}

impl PartialEq for Key {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

impl Eq for Key {}

impl PartialOrd for Key {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Key {
    #[inline]
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (**self).cmp(other)
    }
}

impl std::hash::Hash for Key {
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        (**self).hash(state);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn keys_of_any_length_compare_and_hash_as_their_bytes() {
        let lengths = [0, 1, INLINE_BYTES, INLINE_BYTES + 1, 256, 4096];
        let all: Vec<Vec<u8>> = lengths.iter().flat_map(|&n| [vec![0; n], vec![7; n]]).collect();
        let set: HashSet<Key> = all.iter().map(|key| Key::from_slice(key)).collect();
        for a in &all {
            assert!(set.contains(&a[..]));
            for b in &all {
                assert_eq!(Key::from_slice(a).cmp(&Key::from_slice(b)), a.cmp(b));
            }
        }
    }
}
