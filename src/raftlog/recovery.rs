//! Recovery: rebuilds the state in memory from the segments.
//!
//! `scan` reads the segments. Their state is then compared with the watermark:
//!
//! - A group gets the higher of its two votes.
//! - A log that ends before its mark is in doubt if damage explains that, and is rejected otherwise.
//! - A missing segment leaves holes, because each segment starts with the state of every group. But
//!   nothing says what the newest one had, so a log without it is rejected.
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
    frame::StateRecord,
    group::GroupData,
    index::Slot,
    renewal::take_spare_for,
    replay::GroupReplay,
    scan::{Scan, Tail},
    segment::{self, DATA_START, Opened, SegmentFile, SegmentHeader},
    types::{LogId, Mark},
    watermark::{Content, Marks, Watermark},
};

/// The result of a recovery, for the operator's log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Recovery {
    pub segments: u64,
    pub groups: u64,
    pub entries: u64,
    /// The size of the last batch's valid part, if it was torn or damaged.
    pub torn_tail_bytes: u64,
    /// The places where synced data is damaged or missing.
    pub damaged_places: u64,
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
    let (scan, tail) = scan(dir, config, &opened, &marks)?;
    let mut marks = compare(&scan.groups, &marks)?;

    // All checks have passed. Files may change from here on.
    for path in listing.leftovers.iter().chain(&listing.spares) {
        fs::remove_file(path).map_err(LogError::io("delete", path))?;
    }
    for Opened { file, corrected, .. } in &opened {
        if let Some(header) = corrected {
            let written = file.file.write_all_at(header, 0).and_then(|()| file.file.sync_data());
            written.map_err(LogError::io("write", &file.path))?;
        }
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
        (opened[0].header.log_id, opened.into_iter().map(|it| it.file).collect())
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
    let tail_bytes = tail.bytes.len() as u64;
    make_durable(dir, &head, &(scan.last_batch.start..tail.offset + tail_bytes))?;
    let states = scan.groups.iter().map(|(group, it)| (*group, it.state)).collect();
    let (groups, pins) = into_memory(scan.groups, &marks);
    // A tail that had durable entries was not torn, and holes without damage come from a lost segment.
    let has_lost = (tail_bytes > 0 && marks.doubts.values().any(|it| it.floor.is_some()))
        || groups.values().any(|data| data.index.missing_from(0).is_some());
    let damaged_places = scan.damaged_places.max(u64::from(has_lost));
    marks.head = head.seq;
    watermark.start(marks);
    if damaged_places > 0 || tail_bytes > 0 {
        watermark.store_start()?;
        let written = head.file.write_all_at(&tail.bytes, tail.offset);
        written.and_then(|()| head.file.sync_data()).map_err(LogError::io("write", &head.path))?;
    }
    let report = Recovery {
        segments: segments.len() as u64,
        groups: groups.len() as u64,
        entries: groups.values().map(|data| data.index.next() - data.index.first()).sum(),
        torn_tail_bytes: tail_bytes,
        damaged_places,
        took: start.elapsed(),
    };
    let next_spare = listing.next_spare;
    Ok(RecoveredLog {
        log_id,
        head,
        offset: tail.next,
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
) -> Result<Vec<Opened>, LogError> {
    let mut opened: Vec<Opened> = Vec::with_capacity(seqs.len());
    for seq in seqs {
        let next = segment::open(dir, *seq, keyring)?;
        if opened.last().is_some_and(|last| last.header.log_id != next.header.log_id) {
            let reason = "it belongs to another log than the segment before it".to_owned();
            return Err(LogError::NotASegment { file: next.file.path, reason });
        }
        opened.push(next);
    }
    Ok(opened)
}

/// Reads all segments. Also returns the doubtful tail of the newest one.
fn scan(
    dir: &Path,
    config: &Config,
    opened: &[Opened],
    marks: &Marks,
) -> Result<(Scan, Tail), LogError> {
    let files = opened.iter().map(|opened| &opened.file);
    let mut scan = Scan::new(files, marks.groups.keys().copied(), config.segment_bytes);
    let mut tail = Tail::none(DATA_START);
    for (position, Opened { file, corrected, .. }) in opened.iter().enumerate() {
        if corrected.is_some() {
            scan.found_damage(file, 0, "a bit of the header is flipped");
        }
        let next = opened.get(position + 1).map(|it| it.header);
        let sealed_end = next.filter(|it| it.seq - 1 == file.seq).map(|it| it.prev_end);
        tail = scan.segment(file, sealed_end)?;
        if next.is_some() && sealed_end.is_none() {
            scan.found_damage(file, tail.next, "the next segment is missing");
            scan.expose(None, true);
        }
    }
    if let Some(oldest) = opened.first().filter(|_| scan.lacks_checkpoint()) {
        let file = segment::path_of(dir, oldest.file.seq - 1);
        let reason = "the oldest one that exists is empty".to_owned();
        return Err(LogError::MissingSegment { file, reason });
    }
    Ok((scan, tail))
}

/// Returns the marks and claims with which the log starts.
fn compare(groups: &BTreeMap<u64, GroupReplay>, stored: &Marks) -> Result<Marks, LogError> {
    let mut marks = Marks::default();
    for (&group, replayed) in groups {
        let (watermark, found) =
            (stored.groups.get(&group).copied().unwrap_or_default(), replayed.state.mark());
        let doubt = replayed.doubt(watermark, stored.doubts.get(&group).copied());
        let doubt = doubt.map_err(|()| LogError::BehindWatermark { group, watermark, found })?;
        marks.doubts.extend(doubt.map(|it| (group, it)));
        marks.groups.insert(group, Mark { vote: found.vote.max(watermark.vote), ..found });
    }
    Ok(marks)
}

fn into_memory(
    replayed: BTreeMap<u64, GroupReplay>,
    marks: &Marks,
) -> (BTreeMap<u64, GroupData>, Pins) {
    let (mut groups, mut pins) = (BTreeMap::new(), Pins::default());
    for (group, GroupReplay { state, slots, .. }) in replayed {
        let vote = marks.groups.get(&group).and_then(|mark| mark.vote);
        let StateRecord { first, purged, last, committed, .. } = state;
        let mut data = GroupData { purged, vote, committed, ..GroupData::default() };
        data.index.reset(first);
        for (index, found) in (first..).zip(slots) {
            if let Some((id, slot)) = found {
                pins.add(slot.segment, group, id.index);
                data.index.push(id, slot);
            } else if let Some(last) = last {
                data.index.push(LogId { index, ..last }, Slot::MISSING);
            }
        }
        if let Some(purged) = purged {
            pins.purge(group, purged.index);
        }
        groups.insert(group, data);
    }
    (groups, pins)
}
