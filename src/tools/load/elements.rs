//! Remembers the elements of the sets and maps in an input, to tell which stored elements the input lacks.

use crate::lines::Record;
use bytes::Bytes;
use std::collections::{BTreeSet, HashSet};
use std::hash::BuildHasher;
use std::time::SystemTime;
use tombolo_core::element::Kind;

/// The keys of an input, and hashes of what it says about their elements.
#[derive(Default)]
pub struct Elements {
    pub keys: BTreeSet<Bytes>,
    facts: HashSet<u64>,
}

/// What an input says about a field. A set that is not in a map has the empty path.
#[derive(Hash)]
enum Fact<'a> {
    Exists,
    /// `None` for a map.
    Type(Option<&'static str>),
    Member(&'a [u8]),
}

/// Which of the stored elements that the input lacks are meant.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Surplus {
    All,
    /// Those in a field that has another type in the input.
    OtherTypes,
}

impl Elements {
    pub(super) fn add(&mut self, record: &Record, kind: Kind) {
        let Record { key, field, value, .. } = record;
        self.keys.insert(key.clone());
        if record.expires_at().is_some_and(|time| time <= SystemTime::now()) {
            return;
        }
        for (path, has_type) in types(field, kind) {
            self.facts.extend([Fact::Exists, has_type].map(|fact| self.hash(key, path, &fact)));
        }
        if kind == Kind::Set {
            self.facts.insert(self.hash(key, field, &Fact::Member(value)));
        }
    }

    fn hash(&self, key: &[u8], path: &[String], fact: &Fact<'_>) -> u64 {
        self.facts.hasher().hash_one((key, path, fact))
    }

    pub fn is_surplus(&self, stored: &Record, surplus: Surplus) -> bool {
        let Some(kind) = stored.kind else { return false };
        let says = |path: &[String], fact: Fact<'_>| {
            self.facts.contains(&self.hash(&stored.key, path, &fact))
        };
        match surplus {
            Surplus::All if kind == Kind::Set => !says(&stored.field, Fact::Member(&stored.value)),
            Surplus::All => !says(&stored.field, Fact::Type(Some(kind.name()))),
            Surplus::OtherTypes => types(&stored.field, kind)
                .any(|(path, has_type)| says(path, Fact::Exists) && !says(path, has_type)),
        }
    }
}

/// The field of an element and the maps above it, each with its type.
fn types(field: &[String], kind: Kind) -> impl Iterator<Item = (&[String], Fact<'static>)> {
    (0..=field.len()).map(move |depth| {
        (&field[..depth], Fact::Type((depth == field.len()).then(|| kind.name())))
    })
}
