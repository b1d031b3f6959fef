//! Compares the sets and maps that an input names with those that the namespace has.
//!
//! Invariant: `--replace` removes an element only after all records are written, so a load that fails leaves no
//! value empty. The exception is a field that has another type in the input, which could not be written otherwise.

use crate::dump::region;
use crate::exit::Failure;
use crate::lines::{Record, name_key};
use crate::read_level::ReadLevel;
use bytes::Bytes;
use futures::TryStreamExt;
use std::collections::{BTreeSet, HashSet};
use std::hash::BuildHasher;
use std::time::SystemTime;
use tombolo_client::{Consistency, FailedWrite, Keyspace, Operations};
use tombolo_core::element::Kind;

/// After so many elements of other keys, a scan starts again at the next key of the input.
const SKIPPED_MAX: usize = 1000;

/// The keys of an input, and hashes of what it says about their elements.
#[derive(Default)]
pub(super) struct Elements {
    keys: BTreeSet<Bytes>,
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
pub(super) enum Surplus {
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

    fn is_surplus(&self, stored: &Record, surplus: Surplus) -> bool {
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

    /// Fails if a key has an element that the input lacks.
    pub(super) async fn refuse_surplus(&self, keys: &Keyspace) -> Result<(), Failure> {
        let Some(stored) = self.scan(keys, Surplus::All).next().await? else { return Ok(()) };
        Err(Failure::Unsafe(format!(
            "nothing was written: {} has elements that the input lacks; --replace removes them, and \
             --merge keeps them",
            name_key(&stored.key)
        )))
    }

    pub(super) async fn remove(&self, keys: &Keyspace, surplus: Surplus) -> Result<(), Failure> {
        let failure = |FailedWrite { key, error, .. }| Failure::Client {
            place: format!("removing an element of {}", name_key(&key)),
            error,
        };
        let mut writer = keys.bulk_writer();
        let mut scan = self.scan(keys, surplus);
        while let Some(Record { key, field, kind, value, .. }) = scan.next().await? {
            let at_field = Operations::new().field(field);
            let removal =
                if kind == Some(Kind::Set) { at_field.remove(value) } else { at_field.delete() };
            writer.mutate(key, removal).await.map_err(failure)?;
        }
        writer.flush().await.map_err(failure)
    }

    fn scan<'a>(&'a self, keys: &'a Keyspace, surplus: Surplus) -> SurplusScan<'a> {
        let stored = self.read_from(keys, &Bytes::new());
        SurplusScan { input: self, keys, surplus, stored }
    }

    /// The stored elements from the input's next key on. `None` if it has no further key.
    fn read_from(&self, keys: &Keyspace, start: &Bytes) -> Option<region::Records> {
        let first = self.keys.range::<Bytes, _>(start..).next()?;
        // The user may have the right to read only a prefix.
        let shared = first.iter().zip(self.keys.last()?).take_while(|(one, other)| one == other);
        Some(region::read(
            keys,
            first.slice(..shared.count()),
            first.clone(),
            ReadLevel::Regional(Consistency::Linearizable),
        ))
    }
}

struct SurplusScan<'a> {
    input: &'a Elements,
    keys: &'a Keyspace,
    surplus: Surplus,
    stored: Option<region::Records>,
}

impl SurplusScan<'_> {
    async fn next(&mut self) -> Result<Option<Record>, Failure> {
        let mut skipped = 0;
        while let Some(stored) = &mut self.stored
            && let Some(element) = stored.try_next().await?
        {
            let record = element.record;
            if self.input.keys.contains(&record.key) {
                if self.input.is_surplus(&record, self.surplus) {
                    return Ok(Some(record));
                }
                skipped = 0;
            } else if skipped == SKIPPED_MAX {
                self.stored = self.input.read_from(self.keys, &record.key);
                skipped = 0;
            } else {
                skipped += 1;
            }
        }
        Ok(None)
    }
}

/// The field of an element and the maps above it, each with its type.
fn types(field: &[String], kind: Kind) -> impl Iterator<Item = (&[String], Fact<'static>)> {
    (0..=field.len()).map(move |depth| {
        (&field[..depth], Fact::Type((depth == field.len()).then(|| kind.name())))
    })
}
