//! Reads the records of a run on several threads, once they turn out to be on disk.
//!
//! Nearly every command reads the record that it replaces, and commands are executed in turn. So a shard
//! could otherwise apply only one write for each round trip to the disk.
//!
//! This only fills the caches. The run reads each record again, so timing cannot change its results.

use std::{
    cell::Cell,
    sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
    thread,
    time::{Duration, Instant},
};

use bytes::Bytes;
use tombolo_core::{
    Actor, Command, NamespaceId, decode_batch,
    element::{Element, Kind, Part},
    typed::{Action, Mutation},
};

use super::{ApplyEntry, ApplyPayload, Run, tally::live_bytes};
use crate::{engine::BLOCK_BYTES, in_memory, layout::Keys, shard::Shard};

/// The additional threads of all shards together.
pub(crate) const READERS_MAX: usize = 32;
/// Those of one run.
const RUN_READERS_MAX: usize = 15;
/// A thread costs as much CPU time as a few reads.
const KEYS_PER_READER: usize = 6;
/// More might leave the caches before the run needs it.
const BYTES_MAX: u64 = 32 << 20;
/// A read from memory is several times faster.
const SLOW_READ: Duration = Duration::from_micros(150);
/// A busy processor also makes some reads slow, but fewer than this fraction (1/n).
const SLOW_PART: u32 = 16;

type RecordKey = (NamespaceId, Bytes);

/// How many of a run's reads were slow.
#[derive(Clone, Copy, Default)]
struct Reads {
    all: u32,
    slow: u32,
}

/// Decides when a run reads ahead, which it does once at most.
pub(super) struct Trigger(Cell<Option<Reads>>);

impl Trigger {
    pub(super) fn new() -> Self {
        Self(Cell::new((!in_memory::is_active()).then(Reads::default)))
    }

    /// Counts a read. Returns whether to read ahead now.
    fn is_due_after(&self, time: Duration) -> bool {
        let Some(Reads { all, slow }) = self.0.get() else { return false };
        let (all, slow) = (all + 1, slow + u32::from(SLOW_READ <= time));
        let is_due = 2 <= slow && all <= slow * SLOW_PART;
        self.0.set((!is_due).then_some(Reads { all, slow }));
        is_due
    }
}

impl Run<'_> {
    /// Calls `read`, which reads a stored record or a few neighbours. Then reads ahead, if that is due.
    pub(super) fn reading_ahead<T>(&self, read: impl FnOnce() -> T) -> T {
        let begun = self.trigger.0.get().map(|_| Instant::now());
        let found = read();
        if begun.is_some_and(|it| self.trigger.is_due_after(it.elapsed())) {
            let is_changed = |(namespace, key): &RecordKey| {
                self.overlay.records.get(namespace).is_some_and(|it| it.contains_key(key))
            };
            let mut keys = keys_of_entries(self.entries);
            keys.retain(|it| !is_changed(it));
            read_all(self.shard, &keys);
        }
        found
    }
}

/// An entry that cannot be decoded fails when it is executed. Commands after a seal are refused.
fn keys_of_entries(entries: &[ApplyEntry]) -> Vec<RecordKey> {
    let batches = entries.iter().filter_map(|entry| match &entry.payload {
        ApplyPayload::Commands(commands) => decode_batch(commands.clone()).ok(),
        ApplyPayload::Blank | ApplyPayload::Membership(_) => None,
    });
    let commands = batches.flat_map(|it| it.commands);
    let executed = commands.take_while(|it| !matches!(it, Command::Seal(_)));
    executed.flat_map(|it| keys_of_command(&it)).collect()
}

/// The records that a command is likely to read.
fn keys_of_command(command: &Command) -> Vec<RecordKey> {
    let (namespace, keys): (NamespaceId, Vec<Bytes>) = match command {
        Command::Write(write) if write.rule.is_typed() => {
            (write.namespace, write.mutations.iter().map(|it| key_of(it, write.actor)).collect())
        }
        Command::Write(it) => (it.namespace, it.keys().map(Bytes::copy_from_slice).collect()),
        Command::Ingest(ingest) => {
            let deltas = ingest.changes.iter().flat_map(|it| &it.deltas);
            (ingest.namespace, deltas.map(|it| it.key.clone()).collect())
        }
        Command::Merge(it) => (it.namespace, it.diffs.iter().map(|it| it.key.clone()).collect()),
        Command::Stage(it) => (it.namespace, it.diffs.iter().map(|it| it.key.clone()).collect()),
        Command::Expire(it) => (it.namespace, it.values.iter().map(|it| it.0.clone()).collect()),
        Command::Collect(it) => (it.namespace, it.keys.clone()),
        _ => return Vec::new(),
    };
    keys.into_iter().map(|key| (namespace, key)).collect()
}

/// The element that a mutation changes, or the root of a document.
fn key_of(mutation: &Mutation, actor: Actor) -> Bytes {
    let part = match (&mutation.action, mutation.action.kind()) {
        (Action::Insert(member) | Action::Remove(member), _) => Part::Member(member.clone()),
        (_, Some(Kind::Counter)) => Part::Share(actor),
        (_, kind) => Part::Whole(kind.unwrap_or(Kind::Register)),
    };
    Element { key: mutation.key.clone(), path: mutation.path.clone(), part }.to_key()
}

/// Does nothing unless it gets a second thread. Errors are left to the run.
fn read_all(shard: &Shard, keys: &[RecordKey]) {
    let (next, bytes) = (AtomicUsize::new(0), AtomicU64::new(0));
    let read = || {
        let mut store_keys = Keys::new(shard.id);
        while bytes.load(Relaxed) < BYTES_MAX
            && let Some((namespace, key)) = keys.get(next.fetch_add(1, Relaxed))
            && let Ok(record) = shard.read_record(&mut store_keys, *namespace, key)
        {
            bytes.fetch_add(live_bytes(key, record.as_ref()).max(BLOCK_BYTES as u64), Relaxed);
        }
    };
    let wanted = (keys.len() / KEYS_PER_READER).min(RUN_READERS_MAX);
    let permits =
        Vec::from_iter((0..wanted).map_while(|_| shard.engine.readers.try_acquire().ok()));
    thread::scope(|scope| {
        let spawn = |_| thread::Builder::new().name("read-ahead".into()).spawn_scoped(scope, read);
        if permits.iter().map(spawn).take_while(Result::is_ok).count() > 0 {
            read();
        }
    });
}

#[cfg(test)]
mod tests;
