//! Reads the segments in order, checks every record, and tells a doubtful tail from damage.
//!
//! Each batch is written only after the previous one has been synced. So an invalid batch was synced if a valid
//! batch header (a checksum with this segment's salt, and its own offset) or a later segment follows it. That is
//! **damage**: its intact records are replayed, and the others leave holes (`holes`).
//!
//! **The last batch** is ambiguous. It may be torn, because the node stopped while it was written, or damaged after
//! its sync. It keeps its frames up to the first invalid one, and later entries that continue their log. Frames
//! that change nothing take the place of the others, so that it is valid again without moving an entry. If any of its
//! frames was valid, the groups that end before its summary are in doubt (`doubt`); without a summary, all groups are.

use std::{collections::BTreeMap, ops::Range};

use crate::{
    LogError, MAX_ENTRY_BYTES,
    frame::{self, BATCH_ALIGN, FLAG_CHECKPOINT, Frame, FrameError, HEADER_BYTES, Kind, Summary},
    group::describe,
    replay::{Context, GroupReplay},
    segment::{DATA_START, SegmentFile},
    window::Window,
};

/// No batch is longer.
const TAIL_BYTES_MAX: u64 = 2 * MAX_ENTRY_BYTES;

pub(crate) struct Scan {
    pub(crate) groups: BTreeMap<u64, GroupReplay>,
    context: Context,
    /// Older segments have been released, so the first batch has the state of all groups.
    needs_checkpoint: bool,
    /// Location of the last complete batch in the segment that was read last.
    pub(crate) last_batch: Range<u64>,
    pub(crate) damaged_places: u64,
}

/// What follows the last whole batch of a segment.
pub(crate) struct Tail {
    pub(crate) offset: u64,
    /// What must replace its valid frames: a batch with those that are kept, and zeros.
    pub(crate) bytes: Vec<u8>,
    /// Where the next batch belongs.
    pub(crate) next: u64,
}

impl Tail {
    pub(crate) fn none(offset: u64) -> Self {
        Self { offset, bytes: Vec::new(), next: offset }
    }
}

/// A batch that cannot be read: the offset and the reason.
enum InvalidBatch {
    Damaged(u64, String),
    Unsupported(u64, String),
}

impl InvalidBatch {
    fn of(offset: u64, error: FrameError) -> Self {
        match error {
            FrameError::Unknown { .. } => Self::Unsupported(offset, describe(error)),
            FrameError::Short | FrameError::Checksum => Self::Damaged(offset, describe(error)),
        }
    }
}

impl Scan {
    /// `groups` are those of the watermark, whose records may all be lost. A short segment counts as one of
    /// `usual_bytes`, so that it does not lower the limit on entries for the checkpoints before it.
    pub(crate) fn new<'a>(
        segments: impl Iterator<Item = &'a SegmentFile> + Clone,
        groups: impl Iterator<Item = u64>,
        usual_bytes: u64,
    ) -> Self {
        let bytes: u64 = segments.clone().map(|file| file.capacity.max(usual_bytes)).sum();
        let max_entries = bytes / HEADER_BYTES as u64;
        Self {
            groups: groups.map(|group| (group, GroupReplay::default())).collect(),
            context: Context { at_start: true, is_after_damage: false, max_entries },
            needs_checkpoint: segments.map(|file| file.seq).min() > Some(1),
            last_batch: 0..0,
            damaged_places: 0,
        }
    }

    /// Whether the state of the groups is in none of the segments.
    pub(crate) fn lacks_checkpoint(&self) -> bool {
        self.context.at_start && self.needs_checkpoint
    }

    /// Reads one segment.
    pub(crate) fn segment(
        &mut self,
        file: &SegmentFile,
        sealed_end: Option<u64>,
    ) -> Result<Tail, LogError> {
        let (mut window, limit) = (Window::new(file)?, sealed_end.unwrap_or(file.capacity));
        let mut offset = DATA_START;
        self.last_batch = offset..offset;
        while Some(offset) != sealed_end {
            match self.batch(&mut window, offset, limit)? {
                Ok(end) => self.last_batch = offset..end,
                Err(InvalidBatch::Unsupported(at, what)) => {
                    let what = format!("at offset {at}: {what}");
                    return Err(LogError::Unsupported { file: file.path.clone(), what });
                }
                Err(InvalidBatch::Damaged(at, reason)) => {
                    let later = window.find_batch_after(offset)?.filter(|it| *it < limit);
                    let Some(end) = later.or(sealed_end.filter(|it| offset < *it)) else {
                        return self.tail(&mut window, offset);
                    };
                    self.found_damage(file, at, &reason);
                    self.salvage(&mut window, offset..end)?;
                    self.last_batch = end..end;
                }
            }
            offset = self.last_batch.end;
        }
        Ok(Tail::none(offset))
    }

    pub(crate) fn found_damage(&mut self, file: &SegmentFile, offset: u64, reason: &str) {
        tracing::error!(file = %file.path.display(), offset, reason, "the Raft log is damaged");
        self.context.is_after_damage = true;
        self.damaged_places += 1;
    }

    /// Notes that records are lost here.
    pub(crate) fn expose(&mut self, summary: Option<&Summary>, was_synced: bool) {
        match summary {
            Some(summary) => summary.iter().for_each(|(group, last)| {
                self.groups.entry(*group).or_default().expose(Some(*last), was_synced);
            }),
            None => self.groups.values_mut().for_each(|group| group.expose(None, was_synced)),
        }
    }

    /// Returns the summary of `len` damaged bytes at `offset`, given their valid frames. There is none if they
    /// include a second batch, or the only checkpoint.
    fn summary(&self, frames: &[(usize, Frame<'_>)], offset: u64, len: u64) -> Option<Summary> {
        let [(0, header), (HEADER_BYTES, second), ..] = frames else { return None };
        let is_whole = header.kind == Kind::Batch && header.group == offset && len <= header.index;
        second.as_summary().filter(|_| is_whole && !self.lacks_checkpoint())
    }

    /// Replays the valid frames of damaged batches.
    fn salvage(&mut self, window: &mut Window<'_>, span: Range<u64>) -> Result<(), LogError> {
        let (file, len) = (window.file, span.end - span.start);
        let bytes = window.bytes(span.start, usize::try_from(len).unwrap_or(usize::MAX))?;
        let frames = frame::find_all(bytes, file.salt);
        let summary = self.summary(&frames, span.start, len);
        let mut expected = HEADER_BYTES;
        for (at, frame) in frames.iter().filter(|(_, frame)| frame.kind != Kind::Batch) {
            if expected != *at {
                self.expose(summary.as_ref(), true);
            }
            self.frame(frame, file, span.start + *at as u64)?;
            expected = at + frame.len();
        }
        if (expected + BATCH_ALIGN) as u64 <= len {
            self.expose(summary.as_ref(), true);
        }
        self.context.at_start = false;
        Ok(())
    }

    /// Replays what is safe to keep of the valid frames after the last whole batch.
    fn tail(&mut self, window: &mut Window<'_>, offset: u64) -> Result<Tail, LogError> {
        let (file, bytes_max) = (window.file, usize::try_from(TAIL_BYTES_MAX));
        let bytes = window.bytes(offset, bytes_max.unwrap_or(usize::MAX))?;
        let frames = frame::find_all(bytes, file.salt);
        let Some(end) = frames.last().map(|(at, frame)| at + frame.len()) else {
            return Ok(Tail::none(offset));
        };
        let summary = self.summary(&frames, offset, end as u64);
        let (mut batch, mut count, mut has_gap) = (vec![0; HEADER_BYTES], 0, false);
        // A segment's first batch must have the state of every group.
        for (at, frame) in frames.iter().filter(|_| offset != DATA_START) {
            let gap = at.checked_sub(batch.len()).filter(|it| *it == 0 || HEADER_BYTES <= *it);
            let Some(gap) = gap else { continue };
            has_gap |= gap > 0;
            let group = self.groups.entry(frame.group).or_default();
            let filler = Frame::optional(Kind::Committed, frame.group, group.state.committed);
            let bound = summary.as_ref().and_then(|it| it.get(&frame.group).copied());
            let is_safe =
                !has_gap || (frame.kind == Kind::Entry && group.is_next(frame.id(), bound));
            if is_safe && self.frame(frame, file, offset + *at as u64).is_ok() {
                if let Some(len) = gap.checked_sub(HEADER_BYTES) {
                    frame::encode(
                        &mut batch,
                        file.salt,
                        &Frame { payload: &vec![0; len], ..filler },
                    );
                }
                batch.extend_from_slice(&bytes[*at..at + frame.len()]);
                count += 1 + u64::from(gap > 0);
            }
        }
        self.expose(summary.as_ref(), false);
        self.needs_checkpoint = false;
        if count == 0 {
            batch.clear();
        } else {
            frame::finish_batch(&mut batch, file.salt, offset, count, false);
        }
        let next = offset + batch.len() as u64;
        batch.resize(batch.len().max(end), 0);
        Ok(Tail { offset, bytes: batch, next })
    }

    /// Checks the whole batch at `offset`, then replays it. Returns its end.
    fn batch(
        &mut self,
        window: &mut Window<'_>,
        offset: u64,
        limit: u64,
    ) -> Result<Result<u64, InvalidBatch>, LogError> {
        let file = window.file;
        let damaged = |at: u64, reason: &str| Ok(Err(InvalidBatch::Damaged(at, reason.to_owned())));
        let (len, count, checkpoint) =
            match frame::decode(window.bytes(offset, HEADER_BYTES)?, file.salt) {
                Ok(header) if header.kind == Kind::Batch && header.group == offset => {
                    (header.index, header.term, header.flags & FLAG_CHECKPOINT != 0)
                }
                Ok(_) => return damaged(offset, "a batch does not start with its header"),
                Err(error) => return Ok(Err(InvalidBatch::of(offset, error))),
            };
        let end = offset.saturating_add(len);
        let Ok(size) = usize::try_from(len) else { return damaged(offset, "a batch is too long") };
        if end > limit || size % BATCH_ALIGN != 0 || size < HEADER_BYTES {
            return damaged(offset, "a batch has an impossible length");
        }
        let bytes = window.bytes(offset, size)?;
        let mut frames = Vec::new();
        let mut at = HEADER_BYTES;
        while (frames.len() as u64) < count {
            let frame_offset = offset + at as u64;
            match frame::decode(bytes.get(at..).unwrap_or_default(), file.salt) {
                Ok(frame) => {
                    at += frame.len();
                    frames.push((frame_offset, frame));
                }
                Err(error) => return Ok(Err(InvalidBatch::of(frame_offset, error))),
            }
        }
        if bytes.len() != size || size - at >= BATCH_ALIGN {
            return damaged(offset + at as u64, "the end of a batch is missing");
        }
        if self.lacks_checkpoint() && !checkpoint {
            let reason =
                "the oldest segment does not start with the state of the groups".to_owned();
            return Err(LogError::Corrupt { file: file.path.clone(), offset, reason });
        }
        for (frame_offset, frame) in frames {
            self.frame(&frame, file, frame_offset)?;
        }
        self.context.at_start = false;
        Ok(Ok(end))
    }

    /// The frame's checksum matches, so an inconsistency is an error.
    fn frame(
        &mut self,
        frame: &Frame<'_>,
        file: &SegmentFile,
        offset: u64,
    ) -> Result<(), LogError> {
        let group = self.groups.entry(frame.group).or_default();
        group.apply(frame, (file.seq, offset), self.context).map_err(|reason| {
            let reason = format!("group {}: {reason}", frame.group);
            LogError::Corrupt { file: file.path.clone(), offset, reason }
        })
    }
}
