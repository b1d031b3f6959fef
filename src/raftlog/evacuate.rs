//! Frees an old segment that only a few live entries prevent from being recycled.
//!
//! Segments are recycled oldest first, so a group that purges late can retain all segments since
//! its oldest entry. If the segments hold mostly dead data, the writer copies the live entries of
//! the oldest one to the head of the log, a bounded amount per batch, between regular jobs.
//!
//! A group's memory is ahead of the disk: an entry that is already removed there is not copied,
//! although the record of its removal may still be queued. So the segment is released only when a
//! job queued *after* the last copy is durable, which makes all such records durable, too.

use std::{ops::RangeInclusive, sync::Arc};

use crate::{
    LogError,
    checkpoint::Pins,
    group::{EntryOnDisk, GroupCell, read_run},
    index::Slot,
    log::Shared,
    segment::SegmentFile,
    types::Entry,
};

/// Approximate number of bytes copied per batch.
const STEP_BYTES: u64 = 256 * 1024;
/// Maximum number of indexes examined per step while the group is locked.
const STEP_INDEXES: u64 = 8192;

/// The progress of copying one segment's live entries.
pub(crate) struct Evacuation {
    pub(crate) file: Arc<SegmentFile>,
    /// Index ranges still to examine, by group.
    todo: Vec<(u64, RangeInclusive<u64>)>,
    /// [`Job::Evacuated`](crate::queue::Job) has been queued.
    pub(crate) completion_queued: bool,
}

/// A live entry to copy, with its current location.
pub(crate) struct LiveEntry {
    pub(crate) cell: Arc<GroupCell>,
    pub(crate) from: Slot,
    pub(crate) entry: Entry,
}

/// Returns the oldest segment if the log is much larger than its live entries, or if the segment is
/// before `erased_below`.
pub(crate) fn candidate(
    shared: &Shared,
    head: u32,
    erased_below: u32,
    pins: &Pins,
) -> Option<Evacuation> {
    let (oldest, sealed) = {
        let segments = shared.segments.read();
        let oldest = segments.values().next().filter(|oldest| oldest.seq != head).cloned()?;
        (oldest, segments.len() as u64 - 1)
    };
    let live: u64 = shared.cells().iter().map(|cell| cell.data.lock().index.bytes_from(0)).sum();
    let segment_bytes = shared.config.segment_bytes;
    let bytes_max = live.saturating_mul(2).saturating_add(4 * segment_bytes);
    if erased_below <= oldest.seq && sealed * segment_bytes <= bytes_max {
        return None;
    }
    let todo = pins.live(oldest.seq).collect();
    Some(Evacuation { file: oldest, todo, completion_queued: false })
}

impl Evacuation {
    pub(crate) fn is_copied(&self) -> bool {
        self.todo.is_empty()
    }

    /// Reads the next live entries. Fails if the segment is damaged.
    pub(crate) fn step(&mut self, shared: &Shared) -> Result<Vec<LiveEntry>, LogError> {
        let mut live = Vec::new();
        let mut bytes = 0;
        while bytes < STEP_BYTES {
            let Some((group, span)) = self.todo.pop() else { break };
            let Some(cell) = shared.cell(group) else { continue };
            let mut located = Vec::new();
            let end = {
                let data = cell.data.lock();
                let mut index = (*span.start()).max(data.index.first());
                let stop = span
                    .end()
                    .saturating_add(1)
                    .min(data.index.next())
                    .min(index.saturating_add(STEP_INDEXES));
                while index < stop && bytes < STEP_BYTES {
                    if let (Some(slot), Some(id)) = (data.index.get(index), data.index.id(index))
                        && slot.segment == self.file.seq
                    {
                        bytes += u64::from(slot.len);
                        located.push(EntryOnDisk { id, slot, file: Arc::clone(&self.file) });
                    }
                    index += 1;
                }
                (index < data.index.next()).then_some(index)
            };
            if let Some(index) = end
                && index <= *span.end()
            {
                self.todo.push((group, index..=*span.end()));
            }
            for location in &located {
                let mut entries = Vec::with_capacity(1);
                read_run(group, std::slice::from_ref(location), &mut entries)?;
                let cell = &cell;
                live.extend(entries.into_iter().map(|entry| LiveEntry {
                    cell: Arc::clone(cell),
                    from: location.slot,
                    entry,
                }));
            }
            if located.is_empty() && end.is_some() {
                // A long range without live entries: yield to the regular jobs.
                break;
            }
        }
        Ok(live)
    }
}
