//! One Raft group's view of the shared log.
//!
//! Every operation changes the group's memory under its lock, queues a record while holding the
//! lock, and returns without disk I/O. Only `read` does I/O, for entries that are no longer cached,
//! and without the lock. Lock order: group before queue, group before segment list. The writer
//! holds one lock at a time.

use std::{fmt, io, ops::Range, sync::Arc, time::Duration};

use bytes::{Buf as _, BytesMut};
use parking_lot::Mutex;
use tombolo_sabotage::Bug;

use crate::{
    LogError,
    cache::{Cache, Tail, evict_placed},
    frame::{self, FrameError, HEADER_BYTES},
    index::{Index, Slot},
    log::{Inner, MAX_ENTRY_BYTES},
    queue::Job,
    segment::{SegmentFile, read_up_to},
    types::{Entry, EntryKind, GroupState, LogId, Mark, Vote},
};

/// Called once on the writer thread: with `Ok` after the sync that covers the job, with `Err` if
/// the log fails. It must not block, because it delays all groups. Dropped without a call if the
/// submission is rejected.
pub type Callback = Box<dyn FnOnce(io::Result<()>) + Send>;

/// Frames at most this far apart in a segment are read together.
const READ_GAP_BYTES: u32 = 4096;
/// Maximum size of one read from a segment, unless a single entry is larger.
const READ_SPAN_BYTES: u32 = 1024 * 1024;

/// The in-memory state of one group.
#[derive(Debug, Default)]
pub(crate) struct GroupData {
    pub(crate) purged: Option<LogId>,
    pub(crate) vote: Option<Vote>,
    pub(crate) committed: Option<LogId>,
    pub(crate) index: Index,
    pub(crate) tail: Tail,
    pub(crate) ticket: u32,
}

#[derive(Debug)]
pub(crate) struct GroupCell {
    pub(crate) id: u64,
    /// The log has too many groups: this one rejects every operation.
    pub(crate) over_limit: bool,
    pub(crate) data: Mutex<GroupData>,
}

/// A handle of one group's log. Cheap to clone.
#[derive(Clone)]
pub struct Group {
    pub(crate) inner: Arc<Inner>,
    pub(crate) cell: Arc<GroupCell>,
}

impl fmt::Debug for Group {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Group").field("id", &self.cell.id).finish_non_exhaustive()
    }
}

impl GroupData {
    pub(crate) fn last(&self) -> Option<LogId> {
        self.index.last().or(self.purged)
    }

    pub(crate) fn id(&self, index: u64) -> Option<LogId> {
        self.index.id(index).or(self.purged.filter(|purged| purged.index == index))
    }

    /// The first index at or after `from` whose entry is not on disk yet, or the next index.
    pub(crate) fn first_pending(&self, from: u64) -> u64 {
        // Entries are written in order, so those not written yet are a suffix.
        let (mut low, mut high) = (from.max(self.index.first()), self.index.next());
        while low < high {
            let middle = low + (high - low) / 2;
            match self.index.get(middle) {
                Some(slot) if !slot.is_pending() => low = middle + 1,
                Some(_) | None => high = middle,
            }
        }
        high
    }

    /// Whether the next entry may have this index. A new group starts at 0 or 1.
    fn accepts(&self, index: u64) -> bool {
        let fresh = self.purged.is_none() && self.index.is_empty();
        index == self.index.next() || (fresh && index <= 1)
    }

    fn purge(&mut self, cache: &Cache, upto: LogId) {
        self.purged = Some(upto);
        self.index.purge(upto.index.saturating_add(1));
        self.tail.purge(cache, upto.index.saturating_add(1));
    }
}

impl Group {
    pub fn id(&self) -> u64 {
        self.cell.id
    }

    /// Returns the group's state, including changes that are not durable yet.
    pub fn state(&self) -> GroupState {
        let data = self.cell.data.lock();
        GroupState {
            purged: data.purged,
            last: data.last(),
            vote: data.vote,
            committed: data.committed,
        }
    }

    /// Returns an entry up to which the log is durable. It may be older than the last one.
    pub fn durable(&self) -> Option<LogId> {
        self.inner.shared.watermark.last(self.id())
    }

    /// Reports that an entry acknowledged as durable is missing: the disk was restored from an
    /// older copy, or lost synced data. The log fails, and cannot be opened again.
    pub fn report_lost(&self, lost: LogId) {
        let (state, watermark) = (self.state(), &self.inner.shared.watermark);
        let found = Mark { last: state.last, vote: state.vote };
        if let Err(error) = watermark.record_lost(self.id(), lost) {
            tracing::error!(%error, "cannot record the lost entry in the watermark");
        }
        let watermark = Mark { last: Some(lost), ..found };
        let error = LogError::BehindWatermark { group: self.id(), watermark, found };
        self.inner.shared.queue.fail(error.to_string());
    }

    /// How long the current write has been in progress, for any group; zero if there is none.
    pub fn write_age(&self) -> Duration {
        self.inner.shared.metrics.write_age()
    }

    /// The maximum size of an entry that this node should create, including its frame: a quarter of
    /// a segment, and at most [`MAX_ENTRY_BYTES`]. The log also takes larger ones, because the leader
    /// may have larger segments. Encryption does not lower this limit.
    pub fn max_entry_bytes(&self) -> u64 {
        self.inner.shared.max_entry_bytes
    }

    /// Appends entries. They are readable when this returns. `done` is called when they are
    /// durable, in submission order across all groups.
    ///
    /// A group's first entry has index 0 or 1. Fails without any change if the entries leave a gap,
    /// if one exceeds [`MAX_ENTRY_BYTES`], or if the log has failed or is
    /// closed.
    pub fn append(&self, entries: Vec<Entry>, done: Callback) -> Result<(), LogError> {
        self.check_open()?;
        let shared = &self.inner.shared;
        let mut data = self.cell.data.lock();
        if let Some(first) = entries.first()
            && !data.accepts(first.id.index)
        {
            let expected = data.index.next();
            return Err(LogError::Gap { group: self.cell.id, expected, found: first.id.index });
        }
        for (position, entry) in entries.iter().enumerate() {
            let expected = entries[0].id.index.saturating_add(position as u64);
            if entry.id.index != expected || expected == u64::MAX {
                return Err(LogError::Gap { group: self.cell.id, expected, found: entry.id.index });
            }
            let bytes = entry.payload.len() as u64;
            if bytes > MAX_ENTRY_BYTES {
                return Err(LogError::TooLarge {
                    group: self.cell.id,
                    index: expected,
                    bytes,
                    max_bytes: MAX_ENTRY_BYTES,
                });
            }
        }
        if let Some(first) = entries.first()
            && data.index.is_empty()
        {
            data.index.reset(first.id.index);
        }
        data.ticket = data.ticket.wrapping_add(1);
        let ticket = data.ticket;
        for entry in &entries {
            let len =
                u32::try_from(entry.payload.len() + shared.entry_overhead).unwrap_or(u32::MAX);
            data.index.push(entry.id, Slot::pending(ticket, len));
            data.tail.push(&shared.cache, entry.clone());
        }
        // Holding the lock keeps the order on disk the same as in memory.
        shared.queue.push(Job::Append { cell: Arc::clone(&self.cell), ticket, entries, done })
    }

    /// Saves a vote. `done` is called when the vote, and everything submitted before, is durable. The
    /// watermark has a copy of the vote by then.
    pub fn save_vote(&self, vote: Vote, done: Callback) -> Result<(), LogError> {
        self.check_open()?;
        let mut data = self.cell.data.lock();
        self.inner.shared.queue.push(Job::Vote { group: self.cell.id, vote, done })?;
        data.vote = Some(vote);
        Ok(())
    }

    /// Saves the commit position, with the next sync that happens anyway. Ignored if the log has
    /// failed or is closed, because the position only speeds up the next start.
    pub fn save_committed(&self, committed: Option<LogId>) {
        if self.cell.over_limit {
            return;
        }
        let mut data = self.cell.data.lock();
        if data.committed != committed
            && self
                .inner
                .shared
                .queue
                .push(Job::Committed { group: self.cell.id, committed })
                .is_ok()
        {
            data.committed = committed;
        }
    }

    /// Removes all entries after `last`, or all entries if `None`. Durable with the next sync, and
    /// always before entries appended later.
    pub fn truncate_after(&self, last: Option<LogId>) -> Result<(), LogError> {
        self.check_open()?;
        let shared = &self.inner.shared;
        let mut data = self.cell.data.lock();
        let group = self.cell.id;
        let next = match (last, data.purged) {
            (None, Some(purged)) => {
                return Err(LogError::Purged { group, index: data.index.first(), purged });
            }
            (None, None) => data.index.first(),
            (Some(last), purged) => match data.id(last.index) {
                Some(found) if found == last => last.index + 1,
                Some(found) => return Err(LogError::IdMismatch { group, wanted: last, found }),
                None => match purged {
                    Some(purged) if last.index < purged.index => {
                        return Err(LogError::Purged { group, index: last.index, purged });
                    }
                    Some(_) | None => {
                        return Err(LogError::Missing {
                            group,
                            index: last.index,
                            next: data.index.next(),
                        });
                    }
                },
            },
        };
        if next >= data.index.next() {
            return Ok(());
        }
        if !Bug::UnwrittenTruncation.is_on() {
            shared.queue.push(Job::Truncate { group, last, doubt: None })?;
        }
        data.index.truncate(next);
        if !Bug::StaleCache.is_on() {
            data.tail.truncate(&shared.cache, next);
        }
        Ok(())
    }

    /// Removes all entries up to and including `upto`. If `upto` is beyond the newest entry, the
    /// log becomes empty and continues after `upto`. Durable with the next sync.
    pub fn purge(&self, upto: LogId) -> Result<(), LogError> {
        self.check_open()?;
        let shared = &self.inner.shared;
        let mut data = self.cell.data.lock();
        if data.purged.is_some_and(|purged| purged.index >= upto.index) {
            return Ok(());
        }
        shared.queue.push(Job::Purge { group: self.cell.id, upto })?;
        data.purge(&shared.cache, upto);
        Ok(())
    }

    /// Frees the memory of the entries up to `last`, because they will hardly be read again.
    pub fn uncache(&self, last: u64) {
        evict_placed(&self.cell, &self.inner.shared.cache, last);
    }

    /// Reads consecutive entries, starting at `range.start`, until the end of the range or of the
    /// log, a hole, or about `max_bytes` of payload; at least one entry if there is any. Returns
    /// nothing if the range is empty or starts right after the newest entry. Fails if the start has
    /// been purged or lies beyond that.
    ///
    /// Blocks on I/O for entries that are no longer cached. These share one buffer.
    pub fn read(&self, range: Range<u64>, max_bytes: usize) -> Result<Vec<Entry>, LogError> {
        let group = self.cell.id;
        if range.is_empty() {
            return Ok(Vec::new());
        }
        let mut on_disk = Vec::new();
        let mut in_memory = Vec::new();
        {
            let data = self.cell.data.lock();
            if range.start < data.index.first() {
                return Err(match data.purged {
                    Some(purged) => LogError::Purged { group, index: range.start, purged },
                    None => {
                        LogError::Missing { group, index: range.start, next: data.index.first() }
                    }
                });
            }
            if range.start > data.index.next() {
                return Err(LogError::Missing {
                    group,
                    index: range.start,
                    next: data.index.next(),
                });
            }
            let mut bytes = 0_usize;
            let mut file: Option<Arc<SegmentFile>> = None;
            for index in range.start..range.end.min(data.index.next()) {
                let (Some(slot), Some(id)) = (data.index.get(index), data.index.id(index)) else {
                    break;
                };
                let len = usize::try_from(slot.len).unwrap_or(usize::MAX);
                bytes = bytes.saturating_add(len.saturating_sub(self.inner.shared.entry_overhead));
                if bytes > max_bytes && index > range.start {
                    break;
                }
                if let Some(entry) = data.tail.get(index) {
                    in_memory.push(entry.clone());
                    continue;
                }
                // Taken under the lock: a segment is not recycled while a slot refers to it, and
                // the open file prevents that later.
                if file.as_ref().is_none_or(|file| file.seq != slot.segment) {
                    file = self.inner.shared.segments.read().get(&slot.segment).cloned();
                }
                let Some(file) = &file else {
                    return Err(LogError::Missing { group, index, next: data.index.next() });
                };
                on_disk.push(EntryOnDisk { id, slot, file: Arc::clone(file) });
            }
        }
        if on_disk.is_empty() {
            return Ok(in_memory);
        }
        let mut entries = Vec::with_capacity(on_disk.len() + in_memory.len());
        let mut remaining = on_disk.as_slice();
        while !remaining.is_empty() {
            let (run, next) = remaining.split_at(run_len(remaining));
            read_run(group, run, &mut entries)?;
            remaining = next;
        }
        entries.append(&mut in_memory);
        Ok(entries)
    }

    /// Returns the id of an entry, or of the purged one. No I/O.
    pub fn log_id(&self, index: u64) -> Option<LogId> {
        self.cell.data.lock().id(index)
    }

    /// The size in the log of all entries after `index`.
    pub fn bytes_after(&self, index: u64) -> u64 {
        self.cell.data.lock().index.bytes_from(index.saturating_add(1))
    }

    fn check_open(&self) -> Result<(), LogError> {
        if self.cell.over_limit {
            let max = self.inner.max_groups;
            return Err(LogError::TooManyGroups { group: self.cell.id, max });
        }
        self.inner.shared.queue.check_open()
    }
}

/// An entry to be read from a segment.
pub(crate) struct EntryOnDisk {
    pub(crate) id: LogId,
    pub(crate) slot: Slot,
    pub(crate) file: Arc<SegmentFile>,
}

/// The number of leading entries that are close enough to be read together.
fn run_len(entries: &[EntryOnDisk]) -> usize {
    let Some(first) = entries.first() else { return 0 };
    let mut end = first.slot.offset + first.slot.len;
    let mut len = 1;
    for next in &entries[1..] {
        let gap = next.slot.offset.checked_sub(end);
        let close =
            next.slot.segment == first.slot.segment && gap.is_some_and(|gap| gap <= READ_GAP_BYTES);
        let next_end = next.slot.offset.saturating_add(next.slot.len);
        if !close || next_end - first.slot.offset > READ_SPAN_BYTES {
            break;
        }
        end = next_end;
        len += 1;
    }
    len
}

/// Reads nearby entries of one segment, whose offsets ascend, with one read, and verifies each.
pub(crate) fn read_run(
    group: u64,
    run: &[EntryOnDisk],
    entries: &mut Vec<Entry>,
) -> Result<(), LogError> {
    let (Some(first), Some(last)) = (run.first(), run.last()) else { return Ok(()) };
    let file = &first.file;
    let start = first.slot.offset;
    let span = (last.slot.offset + last.slot.len).saturating_sub(start);
    let mut buf = BytesMut::zeroed(span as usize);
    read_up_to(&file.file, &mut buf, u64::from(start))
        .map_err(LogError::io("read segment", &file.path))?;
    let mut position = start;
    for EntryOnDisk { id, slot, .. } in run {
        buf.advance((slot.offset - position) as usize);
        position = slot.offset + slot.len;
        let corrupt = |reason: String| LogError::Corrupt {
            file: file.path.clone(),
            offset: u64::from(slot.offset),
            reason,
        };
        let bytes = buf.split_to(slot.len as usize);
        entries.push(decode_entry(bytes, file, group, *id).map_err(corrupt)?);
    }
    Ok(())
}

/// Verifies and decrypts the frame of the expected entry.
fn decode_entry(
    mut bytes: BytesMut,
    file: &SegmentFile,
    group: u64,
    id: LogId,
) -> Result<Entry, String> {
    let frame = frame::decode(&bytes, file.salt).map_err(describe)?;
    let is_expected = frame.kind.is_entry()
        && frame.group == group
        && frame.id() == id
        && frame.payload.len() + HEADER_BYTES == bytes.len();
    let Some(kind) = EntryKind::from_code(frame.flags).filter(|_| is_expected) else {
        return Err(format!("expected entry {id} of group {group}, but found another record"));
    };
    if let Some(cipher) = file.cipher() {
        let changed = |_| format!("entry {id} of group {group} cannot be decrypted");
        let len = frame::decrypt(&mut bytes, cipher).map_err(changed)?.len();
        bytes.truncate(HEADER_BYTES + len);
    }
    bytes.advance(HEADER_BYTES);
    Ok(Entry { id, kind, payload: bytes.freeze() })
}

pub(crate) fn describe(error: FrameError) -> String {
    match error {
        FrameError::Short => "a record is incomplete".to_owned(),
        FrameError::Checksum => "the checksum of a record does not match".to_owned(),
        FrameError::Unknown { kind, version } => {
            format!("record kind {kind} version {version} is unknown")
        }
    }
}
