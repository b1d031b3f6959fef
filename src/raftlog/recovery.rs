//! Recovery: rebuilds the state in memory from the segments.
//!
//! All segments are read in order, and every record is checked:
//!
//! - **A sealed segment** (any but the last) must end where the header of the next one says, and
//!   all of it was synced. Damage before that point is corruption.
//! - **The last segment** may end in a torn batch, which was being written when the node stopped.
//!   It was never acknowledged, and is truncated as a whole, even if parts of it are intact: pages
//!   can reach the disk in any order. Each batch is written only after the previous one has been
//!   synced. So if a valid batch header (a checksum with this segment's salt, and its own offset)
//!   follows the damage, the damaged bytes had been synced, and this is corruption.
//! - **The last batch** is ambiguous: if it is damaged after its sync, it looks like a torn one.
//!   The watermark decides: a log that ends before it, or has an older vote, is rejected.
//! - **A missing segment** leaves a gap in the numbers, a newest segment older than the
//!   watermark's, or a live entry that is in no segment: each segment starts with the state of
//!   every group.
//!
//! Nothing on disk is changed until all checks have passed.
//!
//! Data that was read may exist only in the page cache: after a failed sync, Linux marks the pages
//! as clean, and another sync does nothing. This can affect only the last batch, since nothing is
//! written after a failure. It is therefore written and synced again before its entries are
//! reported.

use std::{
    collections::BTreeMap,
    fs::{self, File, OpenOptions, TryLockError},
    ops::Range,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use tombolo_encryption::Keyring;

use crate::{
    Config, LogError,
    checkpoint::Pins,
    encryption::SegmentKey,
    frame::{
        self, BATCH_ALIGN, FLAG_CHECKPOINT, Frame, FrameError, HEADER_BYTES, Kind, StateRecord,
    },
    group::{GroupData, describe},
    renewal::take_spare_for,
    replay::GroupReplay,
    segment::{self, DATA_START, SegmentFile, SegmentHeader},
    watermark::{Content, Marks, Watermark},
    window::Window,
};

/// The result of a recovery, for the operator's log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Recovery {
    pub segments: u64,
    pub groups: u64,
    pub entries: u64,
    /// Size of the torn batch that was truncated.
    pub torn_tail_bytes: u64,
    pub took: Duration,
}

pub(crate) struct RecoveredLog {
    pub(crate) log_id: u64,
    pub(crate) head: Arc<SegmentFile>,
    /// Offset of the next batch.
    pub(crate) offset: u64,
    pub(crate) segments: BTreeMap<u32, Arc<SegmentFile>>,
    pub(crate) groups: BTreeMap<u64, GroupData>,
    pub(crate) states: BTreeMap<u64, StateRecord>,
    pub(crate) pins: Pins,
    pub(crate) watermark: Watermark,
    pub(crate) spares: Vec<PathBuf>,
    pub(crate) next_spare: u64,
    pub(crate) report: Recovery,
}

/// Creates the directory if it is missing, and locks it.
pub(crate) fn lock_dir(dir: &Path) -> Result<File, LogError> {
    fs::create_dir_all(dir).map_err(LogError::io("create directory", dir))?;
    let path = dir.join("lock");
    let file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(false)
        .open(&path)
        .map_err(LogError::io("open lock file", &path))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(LogError::Locked { dir: dir.to_owned() }),
        Err(TryLockError::Error(source)) => Err(LogError::Io { action: "lock", path, source }),
    }
}

#[derive(Default)]
struct Listing {
    /// Ascending.
    segments: Vec<u32>,
    spares: Vec<PathBuf>,
    next_spare: u64,
    leftovers: Vec<PathBuf>,
}

pub(crate) fn recover(
    dir: &Path,
    config: &Config,
    keyring: Option<&Keyring>,
) -> Result<RecoveredLog, LogError> {
    let start = Instant::now();
    let mut listing = list(dir, config.segment_bytes)?;
    let watermark = if Watermark::path_in(dir).exists() {
        Watermark::open(dir)?
    } else if let Some(first) = listing.segments.first() {
        tracing::error!(segment = first, "segments without a watermark file");
        return Err(LogError::WatermarkMissing { file: Watermark::path_in(dir) });
    } else {
        let created = Watermark::create(dir)?;
        // This has used up the temporary file of an attempt that was interrupted.
        listing = list(dir, config.segment_bytes)?;
        created
    };
    let Content { identity: _, marks } = watermark.content();
    let newest = listing.segments.last().copied().unwrap_or(0);
    if newest < marks.head {
        let reason = "it is the newest one recorded in the watermark file".to_owned();
        return Err(LogError::MissingSegment { file: segment::path_of(dir, marks.head), reason });
    }
    let mut spares =
        listing.spares.split_off(listing.spares.len().saturating_sub(config.spare_segments));
    let opened = open_segments(dir, &listing.segments, keyring)?;
    let mut replay = Replay::new(&opened);
    let (mut offset, mut torn) = (DATA_START, 0);
    for (position, (file, _)) in opened.iter().enumerate() {
        let sealed_end = opened.get(position + 1).map(|(_, next)| next.prev_end);
        (offset, torn) = replay.segment(file, sealed_end)?;
    }
    let states = replay.finish(dir, &marks)?;

    // All checks have passed. Files may change from here on.
    for path in listing.leftovers.iter().chain(&listing.spares) {
        fs::remove_file(path).map_err(LogError::io("delete", path))?;
    }
    let (log_id, segments) = if opened.is_empty() {
        let path = dir.join(format!("spare-{:08}", listing.next_spare));
        listing.next_spare += 1;
        let key = keyring.map(SegmentKey::generate);
        let spare = match take_spare_for(key.as_ref(), || spares.pop())? {
            Some(spare) => spare,
            None => segment::create_spare(&path, config.segment_bytes).map(|()| path)?,
        };
        let log_id = rand::random();
        let header = SegmentHeader { seq: 1, log_id, capacity: config.segment_bytes, prev_end: 0 };
        (log_id, vec![segment::activate(dir, &spare, header, key)?])
    } else {
        (opened[0].1.log_id, opened.into_iter().map(|(file, _)| file).collect())
    };
    let segments: BTreeMap<u32, Arc<SegmentFile>> =
        segments.into_iter().map(|file| (file.seq, Arc::new(file))).collect();
    let Some(head) = segments.values().next_back().cloned() else {
        // Unreachable: if the list was empty, a segment has been created above.
        return Err(LogError::MissingSegment {
            file: segment::path_of(dir, 1),
            reason: "none exists".to_owned(),
        });
    };
    make_durable(dir, &head, &replay.last_batch)?;
    let (groups, pins) = replay.into_memory();
    watermark.start(Marks {
        head: head.seq,
        groups: states.iter().map(|(group, state)| (*group, state.mark())).collect(),
    });
    let report = Recovery {
        segments: segments.len() as u64,
        groups: groups.len() as u64,
        entries: groups.values().map(|data| data.index.next() - data.index.first()).sum(),
        torn_tail_bytes: torn,
        took: start.elapsed(),
    };
    let next_spare = listing.next_spare;
    Ok(RecoveredLog {
        log_id,
        head,
        offset,
        segments,
        groups,
        states,
        pins,
        watermark,
        spares,
        next_spare,
        report,
    })
}

/// Rewrites the last batch of the newest segment, extends a truncated file to its full size, and
/// syncs.
fn make_durable(dir: &Path, head: &SegmentFile, last: &Range<u64>) -> Result<(), LogError> {
    let sync = || {
        let mut batch = vec![0; usize::try_from(last.end - last.start).unwrap_or(usize::MAX)];
        // The file may end within the padding of the batch.
        segment::read_up_to(&head.file, &mut batch, last.start)?;
        head.file.write_all_at(&batch, last.start)?;
        let len = head.file.metadata()?.len();
        segment::fill_with_zeros(&head.file, len, head.capacity)?;
        head.file.sync_all()?;
        tombolo_files::sync_dir(dir)
    };
    sync().map_err(LogError::io("sync", &head.path))
}

fn list(dir: &Path, segment_bytes: u64) -> Result<Listing, LogError> {
    let mut listing = Listing::default();
    let failed = || LogError::io("list", dir);
    for entry in fs::read_dir(dir).map_err(failed())? {
        let entry = entry.map_err(failed())?;
        let name = entry.file_name();
        let Some(name) = name.to_str() else { continue };
        if let Some(seq) = segment::seq_of(name) {
            listing.segments.push(seq);
        } else if name.ends_with(".tmp") {
            listing.leftovers.push(entry.path());
        } else if let Some(number) = segment::spare_number_of(name) {
            listing.next_spare = listing.next_spare.max(number.saturating_add(1));
            let usable = entry.metadata().map_err(failed())?.len() == segment_bytes;
            if usable { &mut listing.spares } else { &mut listing.leftovers }.push(entry.path());
        }
    }
    listing.segments.sort_unstable();
    listing.spares.sort_unstable();
    Ok(listing)
}

fn open_segments(
    dir: &Path,
    seqs: &[u32],
    keyring: Option<&Keyring>,
) -> Result<Vec<(SegmentFile, SegmentHeader)>, LogError> {
    let mut opened: Vec<(SegmentFile, SegmentHeader)> = Vec::with_capacity(seqs.len());
    for seq in seqs {
        if let Some((last, last_header)) = opened.last() {
            let missing = last.seq + 1;
            if *seq != missing {
                let reason = format!("there are segments {} and {seq}", last.seq);
                return Err(LogError::MissingSegment {
                    file: segment::path_of(dir, missing),
                    reason,
                });
            }
            let (file, header) = segment::open(dir, *seq, keyring)?;
            if header.log_id != last_header.log_id {
                let reason = "it belongs to another log than the segment before it".to_owned();
                return Err(LogError::NotASegment { file: file.path, reason });
            }
            opened.push((file, header));
        } else {
            opened.push(segment::open(dir, *seq, keyring)?);
        }
    }
    Ok(opened)
}

struct Replay {
    groups: BTreeMap<u64, GroupReplay>,
    /// No checkpoint or record has been read yet.
    at_start: bool,
    oldest: u32,
    oldest_path: PathBuf,
    /// Upper bound of the number of entries in the files.
    max_entries: u64,
    /// Location of the last complete batch in the segment that was read last.
    last_batch: Range<u64>,
}

/// A batch that cannot be read: the offset and the reason.
enum InvalidBatch {
    Damaged(u64, String),
    Unsupported(u64, String),
}

impl Replay {
    fn new(opened: &[(SegmentFile, SegmentHeader)]) -> Self {
        let bytes: u64 = opened.iter().map(|(file, _)| file.capacity).sum();
        Self {
            groups: BTreeMap::new(),
            at_start: true,
            oldest: opened.first().map_or(1, |(file, _)| file.seq),
            oldest_path: opened.first().map(|(file, _)| file.path.clone()).unwrap_or_default(),
            max_entries: bytes / HEADER_BYTES as u64,
            last_batch: 0..0,
        }
    }

    /// Reads one segment. Returns its end, and the size of the torn batch there.
    fn segment(
        &mut self,
        file: &SegmentFile,
        sealed_end: Option<u64>,
    ) -> Result<(u64, u64), LogError> {
        let mut window = Window::new(file)?;
        let mut offset = DATA_START;
        self.last_batch = offset..offset;
        let limit = sealed_end.unwrap_or(file.capacity);
        loop {
            if Some(offset) == sealed_end {
                return Ok((offset, 0));
            }
            match self.batch(&mut window, offset, limit)? {
                Ok(end) => {
                    self.last_batch = offset..end;
                    offset = end;
                }
                Err(InvalidBatch::Unsupported(at, what)) => {
                    return Err(LogError::Unsupported {
                        file: file.path.clone(),
                        what: format!("at offset {at}: {what}"),
                    });
                }
                Err(InvalidBatch::Damaged(at, reason)) => {
                    let corrupt =
                        |reason| LogError::Corrupt { file: file.path.clone(), offset: at, reason };
                    if sealed_end.is_some() {
                        return Err(corrupt(format!("{reason}, and later segments exist")));
                    }
                    if let Some(later) = window.find_batch_after(offset)? {
                        return Err(corrupt(format!(
                            "{reason}, but a later batch at offset {later} is intact"
                        )));
                    }
                    let torn = window.batch_at(offset)?.map_or(0, |header| header.index);
                    if torn > 0 {
                        let file = file.path.display();
                        tracing::info!(%file, offset, torn, "truncated a torn batch");
                    }
                    return Ok((offset, torn));
                }
            }
        }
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
                Err(error @ FrameError::Unknown { .. }) => {
                    return Ok(Err(InvalidBatch::Unsupported(offset, describe(error))));
                }
                Err(error) => return Ok(Err(InvalidBatch::Damaged(offset, describe(error)))),
            };
        let end = offset.saturating_add(len);
        let Ok(size) = usize::try_from(len) else { return damaged(offset, "a batch is too long") };
        if end > limit || size % BATCH_ALIGN != 0 {
            return damaged(offset, "a batch runs past the end of its segment");
        }
        let bytes = window.bytes(offset, size)?;
        let mut frames = Vec::new();
        let mut at = HEADER_BYTES;
        while (frames.len() as u64) < count {
            let frame_offset = offset + at as u64;
            match frame::decode(bytes.get(at..).unwrap_or_default(), file.salt) {
                Ok(frame) => {
                    at += HEADER_BYTES + frame.payload.len();
                    frames.push((frame_offset, frame));
                }
                Err(error @ FrameError::Unknown { .. }) => {
                    return Ok(Err(InvalidBatch::Unsupported(frame_offset, describe(error))));
                }
                Err(error) => return Ok(Err(InvalidBatch::Damaged(frame_offset, describe(error)))),
            }
        }
        let padding = bytes.get(at..).unwrap_or_default();
        if bytes.len() != size
            || padding.len() >= BATCH_ALIGN
            || padding.iter().any(|byte| *byte != 0)
        {
            return damaged(offset + at as u64, "the end of a batch is damaged");
        }
        // The checksums match, so any inconsistency from here on is corruption.
        let corrupt =
            |offset, reason| LogError::Corrupt { file: file.path.clone(), offset, reason };
        if self.at_start && self.oldest > 1 && !checkpoint {
            return Err(corrupt(
                offset,
                "the oldest segment does not start with the state of the groups".to_owned(),
            ));
        }
        for (frame_offset, frame) in frames {
            self.frame(&frame, file.seq, frame_offset)
                .map_err(|reason| corrupt(frame_offset, reason))?;
        }
        self.at_start = false;
        Ok(Ok(end))
    }

    fn frame(&mut self, frame: &Frame<'_>, segment: u32, frame_offset: u64) -> Result<(), String> {
        let is_first = self.at_start;
        let max_entries = self.max_entries;
        let known = self.groups.contains_key(&frame.group);
        let group = self.groups.entry(frame.group).or_default();
        let result = match frame.kind {
            Kind::Batch => Err("a batch header inside a batch".to_owned()),
            Kind::Entry => group.append(frame, segment, frame_offset),
            Kind::Moved => group.moved(frame, segment, frame_offset),
            Kind::Vote => {
                group.state.vote = Some(frame.as_vote());
                Ok(())
            }
            Kind::Committed => {
                group.state.committed = frame.optional_id();
                Ok(())
            }
            Kind::Truncate => group.truncate(frame.optional_id()),
            Kind::Purge => {
                group.purge(frame.id());
                Ok(())
            }
            Kind::State => match StateRecord::decode(frame.payload) {
                None => Err("the state of a group is malformed".to_owned()),
                Some(record) if is_first => group.start(&record, max_entries),
                Some(record) if known && group.state == record => Ok(()),
                Some(_) => {
                    Err("the state of the group does not follow from the records before it"
                        .to_owned())
                }
            },
        };
        result.map_err(|reason| format!("group {}: {reason}", frame.group))
    }

    /// The checks that need the whole log.
    fn finish(&self, dir: &Path, marks: &Marks) -> Result<BTreeMap<u64, StateRecord>, LogError> {
        if self.at_start && self.oldest > 1 {
            let reason = "the oldest one that exists is empty".to_owned();
            return Err(LogError::MissingSegment {
                file: segment::path_of(dir, self.oldest - 1),
                reason,
            });
        }
        for (group, replayed) in &self.groups {
            if let Some(missing) = replayed.slots.iter().position(Option::is_none) {
                let index = replayed.state.first + missing as u64;
                return Err(LogError::MissingEntry {
                    group: *group,
                    index,
                    oldest: self.oldest_path.clone(),
                });
            }
        }
        for (group, mark) in &marks.groups {
            let found = self.groups.get(group);
            let now = found.map(|replayed| replayed.state.mark()).unwrap_or_default();
            let same = mark.last.is_none_or(|last| found.is_some_and(|found| found.covers(last)));
            if !same || mark.vote > now.vote {
                return Err(LogError::BehindWatermark {
                    group: *group,
                    watermark: *mark,
                    found: now,
                });
            }
        }
        Ok(self.groups.iter().map(|(group, replayed)| (*group, replayed.state)).collect())
    }

    fn into_memory(self) -> (BTreeMap<u64, GroupData>, Pins) {
        let mut pins = Pins::default();
        let mut groups = BTreeMap::new();
        for (group, GroupReplay { state, slots }) in self.groups {
            let mut data = GroupData {
                purged: state.purged,
                vote: state.vote,
                committed: state.committed,
                ..GroupData::default()
            };
            data.index.reset(state.first);
            for (id, slot) in slots.into_iter().flatten() {
                pins.add(slot.segment, group, id.index);
                data.index.push(id, slot);
            }
            if let Some(purged) = state.purged {
                pins.purge(group, purged.index);
            }
            groups.insert(group, data);
        }
        (groups, pins)
    }
}
