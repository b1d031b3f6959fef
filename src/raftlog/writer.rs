//! The writer thread, the only one that writes segments.
//!
//! Each round takes all queued jobs, encodes them into one buffer, writes it with one `pwrite`,
//! syncs once, and runs the callbacks in submission order, without holding a lock. It never waits
//! to fill a batch: jobs accumulate during the sync.
//!
//! Each buffer is one *batch* on disk. A batch never spans segments, and is written only after the
//! previous one has been synced, so a valid batch proves that everything before it was synced. The
//! first batch of a segment contains the state of every group, so older segments are needed only
//! for their entries.
//!
//! After a failed write or sync, nothing more is written, and every waiting callback gets the
//! error.

use std::{
    collections::{BTreeMap, VecDeque},
    io, mem,
    os::unix::fs::FileExt,
    panic::{AssertUnwindSafe, catch_unwind},
    path::Path,
    sync::Arc,
    time::Instant,
};

use tombolo_sabotage::Bug;

use crate::{
    cache::EvictionOrder,
    checkpoint::Pins,
    encryption::SegmentKey,
    evacuate::{self, Evacuation, LiveEntry},
    frame::{
        self, ANY_ENTRY, BATCH_ALIGN, Frame, HEADER_BYTES, Kind, STATE_BYTES, StateRecord, Summary,
    },
    group::{Callback, GroupCell},
    index::Slot,
    log::Shared,
    metrics::add,
    queue::{Job, Wake},
    renewal::take_spare_for,
    segment::{self, DATA_START, SegmentFile, SegmentHeader},
    types::{Entry, LogId},
    watermark::LoweredMark,
};

/// Size at which a batch is written although more jobs are waiting.
const BATCH_BYTES: usize = 4 * 1024 * 1024;
/// A larger buffer is released after a small batch.
const KEEP_BUFFER_BYTES: usize = 256 * 1024;
/// Amount of written data after which the watermark file is updated without delay.
const MARK_BYTES: u64 = 8 * 1024 * 1024;

/// Entries of one append in this batch. `slots[start..end]` are the locations of the indexes from
/// `first` on.
struct AppendedEntries {
    cell: Arc<GroupCell>,
    ticket: u32,
    first: u64,
    start: usize,
    end: usize,
}

/// Entries of a hole in this batch.
struct FilledEntries {
    cell: Arc<GroupCell>,
    entries: Vec<(LogId, Slot)>,
}

/// The changes to publish when the batch is durable.
#[derive(Default)]
struct Batch {
    frames: u64,
    checkpoint: bool,
    placed: Vec<AppendedEntries>,
    slots: Vec<Slot>,
    moved: Vec<(Arc<GroupCell>, u64, Slot, Slot)>,
    filled: Vec<FilledEntries>,
    done: VecDeque<Callback>,
    /// Groups whose watermark has changed.
    changed_groups: Vec<u64>,
    lower: Vec<(u64, LoweredMark)>,
    purges: Vec<(u64, u64)>,
    votes: bool,
    evacuated: Vec<u32>,
}

pub(crate) struct Writer {
    shared: Arc<Shared>,
    head: Arc<SegmentFile>,
    /// Offset of the next batch.
    offset: u64,
    buf: Vec<u8>,
    batch: Batch,
    jobs: VecDeque<Job>,
    /// The encoded summary of this round's jobs, for each of its batches.
    summary: Vec<u8>,
    states: BTreeMap<u64, StateRecord>,
    pins: Pins,
    eviction: EvictionOrder,
    evacuation: Option<Evacuation>,
    consider_evacuation: bool,
    /// Segments before this one are evacuated, however many live entries they have.
    erased_below: u32,
    unmarked_bytes: u64,
}

impl Writer {
    pub(crate) fn new(
        shared: Arc<Shared>,
        head: Arc<SegmentFile>,
        offset: u64,
        states: BTreeMap<u64, StateRecord>,
        pins: Pins,
    ) -> Self {
        Self {
            shared,
            head,
            offset,
            buf: Vec::new(),
            batch: Batch::default(),
            jobs: VecDeque::new(),
            summary: Vec::new(),
            states,
            pins,
            eviction: EvictionOrder::default(),
            evacuation: None,
            consider_evacuation: false,
            erased_below: 0,
            unmarked_bytes: 0,
        }
    }

    /// The main function of the thread.
    pub(crate) fn run(mut self) {
        // If a callback panics, the other groups still get an error.
        let result = catch_unwind(AssertUnwindSafe(|| self.write_until_closed()));
        let reason = match result {
            Ok(Ok(())) => return,
            Ok(Err(error)) => error.to_string(),
            Err(_) => "the writer thread panicked".to_owned(),
        };
        self.fail(reason);
    }

    fn write_until_closed(&mut self) -> io::Result<()> {
        // Segments may have become free just before the last shutdown.
        self.retire();
        loop {
            let queue = &self.shared.queue;
            let copying =
                self.evacuation.as_ref().is_some_and(|evacuation| !evacuation.completion_queued);
            match queue.take(&mut self.jobs, copying) {
                Wake::Work => {}
                Wake::Closed => return Ok(()),
                Wake::Failed(reason) => return Err(io::Error::other(reason)),
            }
            self.summarize();
            while let Some(job) = self.jobs.pop_front() {
                self.encode(job)?;
            }
            self.copy_live_entries()?;
            self.flush()?;
            if mem::take(&mut self.consider_evacuation) && self.evacuation.is_none() {
                self.evacuation =
                    evacuate::candidate(&self.shared, self.head.seq, self.erased_below, &self.pins);
            }
        }
    }

    fn summarize(&mut self) {
        let mut summary = Summary::new();
        for job in &self.jobs {
            let (group, id) = match job {
                Job::Append { cell, entries, .. } => (cell.id, entries.last().map(|it| it.id)),
                Job::Purge { group, upto } => {
                    let last = self.states.get(group).and_then(|state| state.last);
                    (*group, last.is_none_or(|it| it.index < upto.index).then_some(ANY_ENTRY))
                }
                Job::Truncate { group, .. } => (*group, Some(ANY_ENTRY)),
                _ => continue,
            };
            summary.extend(id.max(summary.get(&group).copied()).map(|id| (group, id)));
        }
        self.summary.clear();
        frame::encode_summary(&mut self.summary, summary);
    }

    fn encode(&mut self, job: Job) -> io::Result<()> {
        match job {
            Job::Append { cell, ticket, entries, done } => {
                let placed = entries.iter().try_for_each(|entry| self.append(&cell, ticket, entry));
                // Registered even after an error, so that the callback is called.
                self.batch.done.push_back(done);
                placed?;
            }
            Job::Fill { cell, entries, done } => {
                let placed = entries.iter().map(|it| Ok((it.id, self.copy(cell.id, it)?)));
                let placed = placed.collect::<io::Result<_>>();
                self.batch.done.push_back(done);
                self.batch.filled.push(FilledEntries { cell, entries: placed? });
            }
            Job::Vote { group, vote, done } => {
                let placed = self.put(&Frame::vote(group, vote));
                self.batch.done.push_back(done);
                placed?;
                let state = self.states.entry(group).or_default();
                if state.vote > Some(vote) {
                    self.batch.lower.push((group, LoweredMark::Vote(vote)));
                }
                state.vote = Some(vote);
                self.mark_changed(group);
                self.batch.votes = true;
            }
            Job::Committed { group, committed } => {
                self.put(&Frame::optional(Kind::Committed, group, committed))?;
                self.states.entry(group).or_default().committed = committed;
            }
            Job::Truncate { group, last, doubt } => {
                self.put(&Frame::optional(Kind::Truncate, group, last))?;
                let state = self.states.entry(group).or_default();
                state.truncate(last);
                self.batch.lower.push((group, LoweredMark::Last(state.mark().last)));
                self.batch.lower.extend(doubt.map(|it| (group, LoweredMark::Claim(it))));
                self.mark_changed(group);
            }
            Job::Purge { group, upto } => {
                self.put(&Frame::plain(Kind::Purge, group, upto))?;
                self.states.entry(group).or_default().purge(upto);
                self.mark_changed(group);
                self.batch.purges.push((group, upto.index));
            }
            Job::Evacuated { segment } => self.batch.evacuated.push(segment),
            Job::RetryEvacuation => self.consider_evacuation = true,
            Job::Erase { spare, capacity, started } => {
                self.leave_old_files(&spare, capacity)?;
                started.get_or_init(|| self.head.seq);
            }
        }
        Ok(())
    }

    /// Continues in `spare`, and makes sure that no earlier file is kept or used again.
    fn leave_old_files(&mut self, spare: &Path, mut capacity: u64) -> io::Result<()> {
        self.flush_with_checkpoint()?;
        self.erased_below = self.head.seq.saturating_add(1);
        self.shared.helper.discard_spares(self.erased_below);
        self.shared.metrics.writing(Some(Instant::now()));
        // A short segment may have no room for the states of very many groups.
        if capacity < DATA_START + (self.opening_bytes(true) + BATCH_ALIGN) as u64 {
            capacity = self.shared.config.segment_bytes;
            segment::create_spare(spare, capacity).map_err(io::Error::other)?;
        }
        self.continue_in(spare, capacity, self.shared.keyring.as_ref().map(SegmentKey::generate))?;
        self.flush_with_checkpoint()
    }

    /// Like [`flush`](Self::flush), but does not leave the segment empty.
    fn flush_with_checkpoint(&mut self) -> io::Result<()> {
        if self.offset == DATA_START && self.buf.is_empty() {
            self.start_batch();
        }
        self.flush()
    }

    fn append(&mut self, cell: &Arc<GroupCell>, ticket: u32, entry: &Entry) -> io::Result<()> {
        let slot = self.put(&entry_frame(Kind::Entry, cell.id, entry))?;
        self.states.entry(cell.id).or_default().append(entry.id);
        self.pins.add(self.head.seq, cell.id, entry.id.index);
        let batch = &mut self.batch;
        batch.slots.push(slot);
        let end = batch.slots.len();
        match batch.placed.last_mut() {
            Some(last) if last.ticket == ticket && Arc::ptr_eq(&last.cell, cell) => last.end = end,
            Some(_) | None => {
                let cell = Arc::clone(cell);
                batch.placed.push(AppendedEntries {
                    cell,
                    ticket,
                    first: entry.id.index,
                    start: end - 1,
                    end,
                });
            }
        }
        self.mark_changed(cell.id);
        Ok(())
    }

    /// Writes a copy of an entry that the log has, or had.
    fn copy(&mut self, group: u64, entry: &Entry) -> io::Result<Slot> {
        let slot = self.put(&entry_frame(Kind::Moved, group, entry))?;
        self.pins.add(self.head.seq, group, entry.id.index);
        Ok(slot)
    }

    fn mark_changed(&mut self, group: u64) {
        if self.batch.changed_groups.last() != Some(&group) {
            self.batch.changed_groups.push(group);
        }
    }

    /// Adds a frame to the batch. If there is no room, writes the batch and starts a segment first.
    fn put(&mut self, frame: &Frame<'_>) -> io::Result<Slot> {
        let len = frame::encoded_len(frame, self.head.cipher());
        if self.buf.len() >= BATCH_BYTES {
            self.flush()?;
        }
        let opening = self.opening_bytes(self.offset == DATA_START);
        let used = self.offset + self.buf.len().max(opening) as u64;
        if used + (len + BATCH_ALIGN) as u64 > self.head.capacity {
            self.flush()?;
            self.start_segment(len)?;
        }
        if self.buf.is_empty() {
            self.start_batch();
        }
        let offset = self.offset + self.buf.len() as u64;
        frame::encode_with(&mut self.buf, self.head.salt, frame, self.head.cipher());
        self.batch.frames += 1;
        let narrow = |number: u64| {
            u32::try_from(number).map_err(|_| io::Error::other("a segment exceeds 4 GiB"))
        };
        Ok(Slot { segment: self.head.seq, offset: narrow(offset)?, len: narrow(len as u64)? })
    }

    /// The most that [`start_batch`](Self::start_batch) writes.
    fn opening_bytes(&self, has_checkpoint: bool) -> usize {
        let states = if has_checkpoint { self.states.len() } else { 0 };
        2 * HEADER_BYTES + self.summary.len() + states * (HEADER_BYTES + STATE_BYTES)
    }

    fn start_batch(&mut self) {
        self.buf.resize(HEADER_BYTES, 0);
        if let Some((group, state)) = self.states.first_key_value() {
            let summary = Frame::summary(*group, state.committed, &self.summary);
            frame::encode(&mut self.buf, self.head.salt, &summary);
            self.batch.frames += 1;
        }
        if self.offset == DATA_START {
            self.batch.checkpoint = true;
            for (group, state) in &self.states {
                let payload = &state.encode();
                let frame = Frame { payload, ..Frame::optional(Kind::State, *group, None) };
                frame::encode(&mut self.buf, self.head.salt, &frame);
                self.batch.frames += 1;
            }
        }
    }

    /// Seals the current segment and starts the next one, with room for a frame of `frame_bytes`. The
    /// batch must have been written.
    fn start_segment(&mut self, frame_bytes: usize) -> io::Result<()> {
        self.shared.metrics.writing(Some(Instant::now()));
        let usual = self.shared.config.segment_bytes;
        let needed = self.opening_bytes(true) + frame_bytes + BATCH_ALIGN;
        let fits = DATA_START + needed as u64 <= usual;
        let capacity = if fits { usual } else { usual + frame_bytes as u64 };
        let key = self.shared.keyring.as_ref().map(SegmentKey::generate);
        let take = || fits.then(|| self.shared.helper.take_spare()).flatten();
        let spare = match take_spare_for(key.as_ref(), take).map_err(io::Error::other)? {
            Some(spare) => spare,
            None => {
                let path = self.shared.helper.spare_path(&self.shared);
                segment::create_spare(&path, capacity).map_err(io::Error::other)?;
                path
            }
        };
        self.continue_in(&spare, capacity, key)?;
        self.shared.helper.request_spare(false);
        Ok(())
    }

    /// Turns a spare of this size into the next segment.
    fn continue_in(
        &mut self,
        spare: &Path,
        capacity: u64,
        key: Option<SegmentKey>,
    ) -> io::Result<()> {
        let seq = self
            .head
            .seq
            .checked_add(1)
            .ok_or_else(|| io::Error::other("segment numbers are exhausted"))?;
        let header =
            SegmentHeader { seq, log_id: self.shared.log_id, capacity, prev_end: self.offset };
        let file =
            segment::activate(&self.shared.dir, spare, header, key).map_err(io::Error::other)?;
        self.head = Arc::new(file);
        self.offset = DATA_START;
        self.consider_evacuation = true;
        self.shared.segments.write().insert(seq, Arc::clone(&self.head));
        self.shared.watermark.record_head(seq);
        self.shared.metrics.writing(None);
        Ok(())
    }

    /// Writes and syncs the batch, then runs its callbacks and publishes its changes.
    fn flush(&mut self) -> io::Result<()> {
        if !self.buf.is_empty() {
            let Batch { frames, checkpoint, .. } = self.batch;
            frame::finish_batch(&mut self.buf, self.head.salt, self.offset, frames, checkpoint);
            let padded = self.buf.len();
            self.shared.metrics.writing(Some(Instant::now()));
            self.shared.wait_while_blocked();
            if !self.batch.lower.is_empty() {
                self.shared.watermark.lower(&self.batch.lower)?;
            }
            #[cfg(test)]
            self.shared.faults.before_write()?;
            self.head.file.write_all_at(&self.buf, self.offset)?;
            #[cfg(test)]
            self.shared.faults.before_sync()?;
            if !Bug::UnsyncedLog.is_on() {
                self.head.file.sync_data()?;
            }
            self.offset += padded as u64;
            self.before_callbacks()?;
            self.shared.metrics.synced();
            add(&self.shared.metrics.bytes, padded as u64);
        }
        while let Some(done) = self.batch.done.pop_front() {
            done(Ok(()));
        }
        if !self.buf.is_empty() {
            self.after_sync();
        }
        if !self.batch.evacuated.is_empty() {
            for segment in self.batch.evacuated.drain(..) {
                self.pins.release(segment);
                self.evacuation =
                    self.evacuation.take().filter(|evacuation| evacuation.file.seq != segment);
            }
            // The next segment may be retained by a few live entries, too.
            self.consider_evacuation = true;
            self.retire();
        }
        Ok(())
    }

    /// Publishes what the callbacks of a synced batch rely on.
    fn before_callbacks(&mut self) -> io::Result<()> {
        for FilledEntries { cell, entries } in self.batch.filled.drain(..) {
            cell.data.lock().index.fill(entries);
        }
        for group in &self.batch.changed_groups {
            if let Some(state) = self.states.get(group) {
                self.shared.watermark.record_group(*group, state.mark());
            }
        }
        if self.batch.votes {
            self.shared.watermark.raise()?;
        }
        Ok(())
    }

    /// Publishes the locations of the entries, and everything else that depends on the sync.
    fn after_sync(&mut self) {
        let batch = &mut self.batch;
        for placed in batch.placed.drain(..) {
            let mut data = placed.cell.data.lock();
            let slots = &batch.slots[placed.start..placed.end];
            for (index, slot) in (placed.first..).zip(slots) {
                data.index.relocate(index, Slot::pending(placed.ticket, slot.len), *slot);
            }
            let last = placed.first + (slots.len() as u64).saturating_sub(1);
            self.eviction.push(&placed.cell, &mut data.tail, last);
        }
        for (cell, index, from, to) in batch.moved.drain(..) {
            cell.data.lock().index.relocate(index, from, to);
        }
        self.eviction.evict(&self.shared.cache, || self.shared.cells());
        self.unmarked_bytes += self.buf.len() as u64;
        let now = self.unmarked_bytes >= MARK_BYTES;
        if now {
            self.unmarked_bytes = 0;
            self.shared.helper.note_log_busy();
        }
        if !batch.changed_groups.is_empty() {
            self.shared.helper.mark(now);
        }
        let purged = !batch.purges.is_empty();
        for (group, upto) in batch.purges.drain(..) {
            self.pins.purge(group, upto);
        }
        batch.slots.clear();
        batch.changed_groups.clear();
        batch.lower.clear();
        (batch.frames, batch.checkpoint, batch.votes) = (0, false, false);
        if self.buf.len() <= KEEP_BUFFER_BYTES {
            self.buf.shrink_to(KEEP_BUFFER_BYTES);
        }
        self.buf.clear();
        let is_half_full = self.offset > self.head.capacity / 2;
        if is_half_full || self.offset > self.shared.config.segment_bytes / 8 {
            self.shared.helper.request_spare(is_half_full);
        }
        if purged || self.consider_evacuation {
            self.retire();
        }
    }

    /// Releases the oldest segments without live entries. The checkpoint after them is durable,
    /// because this runs after a sync and never releases the current segment.
    fn retire(&mut self) {
        // An empty segment has no checkpoint yet.
        while self.offset > DATA_START {
            let oldest = self.shared.segments.read().keys().next().copied();
            let Some(oldest) =
                oldest.filter(|seq| *seq != self.head.seq && self.pins.is_free(*seq))
            else {
                return;
            };
            self.pins.release(oldest);
            if self.evacuation.as_ref().is_some_and(|evacuation| evacuation.file.seq == oldest) {
                (self.evacuation, self.consider_evacuation) = (None, true);
            }
            let file = self.shared.segments.write().remove(&oldest);
            if let Some(file) = file {
                self.shared.helper.retire(file);
            }
        }
    }

    fn copy_live_entries(&mut self) -> io::Result<()> {
        let Some(evacuation) =
            self.evacuation.as_mut().filter(|evacuation| !evacuation.completion_queued)
        else {
            return Ok(());
        };
        if evacuation.is_copied() {
            evacuation.completion_queued = true;
            let segment = evacuation.file.seq;
            // Fails only if the log is closing; then the segment is kept until the next start.
            if self.shared.queue.push(Job::Evacuated { segment }).is_err() {
                self.evacuation = None;
            }
            return Ok(());
        }
        let live = match evacuation.step(&self.shared) {
            Ok(live) => live,
            Err(error) => {
                tracing::error!(%error, "an old segment is damaged and cannot be released");
                *self.shared.evacuation_error.lock() = Some(error);
                self.evacuation = None;
                return Ok(());
            }
        };
        add(&self.shared.metrics.moved_entries, live.len() as u64);
        for LiveEntry { cell, from, entry } in live {
            let to = self.copy(cell.id, &entry)?;
            self.batch.moved.push((cell, entry.id.index, from, to));
        }
        Ok(())
    }

    fn fail(mut self, reason: String) {
        tracing::error!(%reason, "the raft log has failed; the process must stop");
        self.shared.queue.fail(reason.clone());
        let reason = self.shared.queue.failed().unwrap_or(reason);
        let jobs = mem::take(&mut self.jobs).into_iter().chain(self.shared.queue.drain());
        let waiting =
            mem::take(&mut self.batch.done).into_iter().chain(jobs.filter_map(Job::into_done));
        for done in waiting {
            let result = Err(io::Error::other(format!("the raft log has failed: {reason}")));
            // The other callbacks are called even if one panics.
            if catch_unwind(AssertUnwindSafe(|| done(result))).is_err() {
                tracing::error!("a callback panicked while handling the failure of the log");
            }
        }
        self.shared.report_failure(&reason);
    }
}

fn entry_frame(kind: Kind, group: u64, entry: &Entry) -> Frame<'_> {
    let LogId { term, node, index } = entry.id;
    Frame { kind, flags: entry.kind as u16, group, index, term, node, payload: &entry.payload }
}
