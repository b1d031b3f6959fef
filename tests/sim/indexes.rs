//! Secondary indexes. Each region builds, drops and builds them again, and changes their entries as the storage does.
//!
//! The commands between two checks of a region are one run.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    sync::Arc,
};

use bytes::Bytes;
use tombolo_core::{
    Command, Record, Rule, execute,
    index::{
        ChangeIndexes, Changed, Definition, Entry, EntryChange, Field, IndexChange, Indexes,
        Records, StepLimits, update,
    },
};

use crate::{
    invariant::Invariant,
    oracle::Finding,
    region::{Data, NAMESPACE},
};

/// An index is dropped once in so many runs.
const RUNS_PER_DROP: u64 = 40;

/// What the storage has written at the end of the last run.
#[derive(Clone, Debug, Default)]
pub struct Stored {
    /// Without tombstones.
    records: BTreeMap<Bytes, Record>,
    indexes: Option<Arc<Indexes>>,
    entries: BTreeSet<(u64, Bytes)>,
    runs: u64,
}

impl Records for Stored {
    type Error = Infallible;

    fn get(&self, key: &[u8]) -> Result<Option<Record>, Infallible> {
        Ok(self.records.get(key).cloned())
    }

    fn each(
        &self,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut dyn FnMut(Bytes, Record) -> bool,
    ) -> Result<(), Infallible> {
        let within = |(key, _): &(&Bytes, _)| from <= *key && to.is_none_or(|to| *key < to);
        self.records.iter().filter(within).all(|(key, record)| visit(key.clone(), record.clone()));
        Ok(())
    }
}

impl Stored {
    /// The part that a split gives to a child.
    #[must_use]
    pub fn of_child(&self, child: &Data, rule: Rule) -> Self {
        let mut part = self.clone();
        part.records.retain(|key, _| child.owns_record(rule, key));
        part.entries.retain(|(_, it)| Entry::at_start_of(it).is_some_and(|it| child.owns(&it.key)));
        part
    }

    fn next_changes(&self, rule: Rule) -> Vec<IndexChange> {
        let index = |paths: &[&str]| {
            let field = |path: &&str| Field { path: (*path).to_owned(), ..Field::default() };
            Definition { fields: paths.iter().map(field).collect(), ..Definition::default() }
        };
        let mut wanted = vec![index(&[""])];
        if rule == Rule::Json {
            wanted.extend([index(&["/a"]), index(&["/a/x", "/b"]), index(&["/a/y/z"])]);
        }
        if self.runs.is_multiple_of(RUNS_PER_DROP) {
            wanted.pop();
        } else if let Some(indexes) = &self.indexes
            && indexes.builds.len() == wanted.len()
        {
            let Ok(steps) = indexes.next_steps(self, StepLimits { keys: 1, bytes: usize::MAX }, 0);
            return steps.into_iter().map(IndexChange::Advance).collect();
        }
        vec![IndexChange::Define(rule, wanted)]
    }
}

/// Takes a step of a build, ends the run, and returns the number of entries that it has removed.
///
/// # Errors
/// If the entries are not those of the records.
pub fn end_run(data: &mut Data, rule: Rule, keeps_old_entries: bool) -> Result<u64, Finding> {
    if !matches!(rule, Rule::Lww | Rule::Siblings | Rule::Json) {
        return Ok(0);
    }
    data.stored.runs += 1;
    for change in data.stored.next_changes(rule) {
        let change = ChangeIndexes { namespace: NAMESPACE, change };
        let Ok(_) = execute(data, &Command::ChangeIndexes(Box::new(change)));
    }
    let Data { memory, stored, .. } = data;
    let live = memory.records_in(NAMESPACE).filter(|(_, record)| !record.is_dead());
    let records = BTreeMap::from_iter(live.map(|(key, record)| (key.clone(), record.clone())));
    let keys = BTreeSet::from_iter(stored.records.keys().chain(records.keys()));
    let changed = keys.into_iter().filter(|key| stored.records.get(*key) != records.get(*key));
    let changed = changed.map(|key| Changed {
        key,
        had_value: stored.records.contains_key(key),
        record: records.get(key),
    });
    let (indexes, mut entries, mut removed) =
        (memory.indexes.get(&NAMESPACE).cloned(), stored.entries.clone(), 0);
    let around = (stored.indexes.as_deref(), indexes.as_deref());
    let Ok(_) = update(stored, changed, around, |id, change| match change {
        EntryChange::Drop => entries.retain(|(other, _)| *other != id),
        EntryChange::Add(entry) => drop(entries.insert((id, entry))),
        EntryChange::Remove(_) if keeps_old_entries => {}
        EntryChange::Remove(entry) => removed += u64::from(entries.remove(&(id, entry))),
    });
    *stored = Stored { records, indexes, entries, runs: stored.runs };
    let exact = memory.index_entries().into_iter().map(|(_, id, entry)| (id, entry)).collect();
    match stored.entries.symmetric_difference(&exact).next() {
        Some((_, entry)) => Err((Invariant::IndexExact, format!("wrong about {entry:?}"))),
        None => Ok(removed),
    }
}
