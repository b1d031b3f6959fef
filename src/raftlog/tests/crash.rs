//! Recovery after crashes and damage: the directory is copied while the log runs, damaged, and
//! opened.

use std::{fs, path::Path, sync::mpsc};

use crate::common::*;
use tempfile::TempDir;
use tombolo_raftlog::{LogError, RaftLog, Vote};

in_both_modes! {
    a_torn_tail_is_truncated_to_its_last_whole_entry,
    a_partially_written_batch_keeps_the_entries_before_the_first_missing_one,
    a_header_with_more_than_one_flipped_bit_is_an_error,
    acknowledged_entries_survive_a_crash_during_segment_rotation,
    old_frames_in_a_recycled_segment_are_ignored,
    a_log_without_its_newest_segment_is_an_error,
    a_log_that_has_lost_its_end_without_a_trace_is_an_error,
    a_lost_vote_is_taken_from_the_watermark,
    a_log_with_a_lost_entry_fails_permanently,
    a_truncated_log_can_be_reopened,
    a_damaged_or_missing_watermark_is_an_error,
}

const VOTE: Vote = Vote { term: 3, node: 7, committed: true };

/// Five synced batches in one segment, none of them covered by the watermark.
fn five_batches(mode: Mode) -> (TempDir, Vec<u8>) {
    let dir = mode.dir();
    let log = open(dir.path());
    let mark = watermark(dir.path());
    let (one, two) = (log.group(1), log.group(2));
    append(&one, entries(1, 0..3, 20));
    append(&two, entries(1, 1..3, 5));
    append(&one, entries(2, 3..4, 33));
    append(&one, entries(2, 4..6, 10));
    append(&two, entries(2, 3..6, 21));
    let copy = image(dir.path(), Some(&mark));
    let bytes = fs::read(segment(copy.path(), 1)).unwrap();
    assert_eq!(batches(&bytes).len(), 5);
    (copy, bytes)
}

/// Opens a copy of the directory with these bytes as its only segment.
fn with_segment(dir: &Path, bytes: &[u8]) -> (TempDir, Result<RaftLog, LogError>) {
    let copy = image(dir, None);
    fs::write(segment(copy.path(), 1), bytes).unwrap();
    let opened = try_open(copy.path(), config()).map(|(log, _)| log);
    (copy, opened)
}

/// The number of entries of the batch at `offset` that end before `end`.
fn whole_entries(bytes: &[u8], offset: usize, end: usize) -> u64 {
    let after = |at: &usize| {
        Some(
            at + FRAME_HEADER + u32::from_le_bytes(bytes[*at..at + 4].try_into().unwrap()) as usize,
        )
    };
    let ends = std::iter::successors(after(&offset), after).skip(2);
    ends.take_while(|it| *it <= end).count() as u64
}

fn last_indexes(log: &RaftLog) -> (Option<u64>, Option<u64>) {
    let last = |group| log.group(group).state().last.map(|id| id.index);
    (last(1), last(2))
}

fn a_torn_tail_is_truncated_to_its_last_whole_entry(mode: Mode) {
    let (dir, bytes) = five_batches(mode);
    let batches = batches(&bytes);
    for (whole, (offset, len)) in batches.iter().enumerate().skip(3) {
        for cut in mode.share(*offset..offset + len) {
            // Zeros in the place of zeros change nothing.
            let changed = (cut..offset + len).find(|at| bytes[*at] != 0).unwrap_or(offset + len);
            let zeroed: Vec<u8> =
                bytes[..cut].iter().copied().chain(vec![0; bytes.len() - cut]).collect();
            for (torn, end) in [(&zeroed[..], changed), (&bytes[..cut], cut)] {
                let (copy, opened) = with_segment(dir.path(), torn);
                let log = opened.unwrap();
                let kept = whole_entries(&bytes, *offset, end);
                let (one, two) = if whole == 3 { (3 + kept, 2) } else { (5, 2 + kept) };
                assert_eq!(last_indexes(&log), (Some(one), Some(two)), "cut at {cut}");
                if cut % 8 != 0 {
                    continue;
                }
                // The log continues where it was truncated, and the result survives a restart.
                let next = log.group(1).state().last.unwrap().index + 1;
                append(&log.group(1), entries(9, next..next + 2, 30));
                log.close();
                let log = open(copy.path());
                let read = log.group(1).read(0..u64::MAX, usize::MAX).unwrap();
                assert_eq!(read[read.len() - 2..], entries(9, next..next + 2, 30));
                assert_eq!(
                    fs::metadata(segment(copy.path(), 1)).unwrap().len(),
                    config().segment_bytes
                );
            }
        }
    }
}

fn a_partially_written_batch_keeps_the_entries_before_the_first_missing_one(mode: Mode) {
    let (dir, bytes) = five_batches(mode);
    let (offset, len) = batches(&bytes)[4];
    for hole in mode.share(offset..offset + len - 8) {
        let mut torn = bytes.clone();
        if torn[hole..hole + 8].iter().all(|byte| *byte == 0) {
            continue;
        }
        torn[hole..hole + 8].fill(0);
        let (_copy, opened) = with_segment(dir.path(), &torn);
        let changed = (hole..hole + 8).filter(|at| bytes[*at] != 0);
        // The header is not needed. The summary is, because these entries have a new leader.
        let first = changed.filter(|at| offset + FRAME_HEADER <= *at).min();
        let kept = whole_entries(&bytes, offset, first.unwrap_or(offset + len));
        assert_eq!(last_indexes(&opened.unwrap()), (Some(5), Some(2 + kept)), "hole at {hole}");
    }
}

fn a_header_with_more_than_one_flipped_bit_is_an_error(mode: Mode) {
    let (dir, bytes) = five_batches(mode);
    for at in 0..mode.segment_header() {
        let mut bad = bytes.clone();
        bad[at] ^= 3;
        let (_copy, opened) = with_segment(dir.path(), &bad);
        match opened {
            Err(LogError::NotASegment { .. }) if at < 8 => {}
            Err(LogError::Corrupt { offset: 0, .. }) if at >= 8 => {}
            other => panic!("byte {at}: {:?}", other.err()),
        }
    }
}

fn acknowledged_entries_survive_a_crash_during_segment_rotation(mode: Mode) {
    let dir = mode.dir();
    let log = open(dir.path());
    let group = log.group(1);
    for index in 0..120 {
        append(&group, entries(1, index..index + 1, 3000));
        if index % 10 == 9 {
            group.purge(id(1, index - 5)).unwrap();
        }
        let copy = image(dir.path(), None);
        let reopened = open(copy.path());
        assert_eq!(reopened.group(1).state().last, Some(id(1, index)));
        assert!(all(&reopened.group(1)).len() >= 5.min(usize::try_from(index).unwrap()));
    }
    assert!(log.metrics().recycled_segments > 2);
}

fn old_frames_in_a_recycled_segment_are_ignored(mode: Mode) {
    let dir = mode.dir();
    let log = open(dir.path());
    let group = log.group(1);
    // A new segment may also be a file of zeros, depending on which spare is ready first.
    let mut newest = segments(dir.path()).pop();
    let begins_recycled_segment = |&index: &u64| {
        // All entries have the same size, so that old frames are exactly where new ones will be.
        append(&group, entries(1, index..index + 1, 1000));
        let previous = std::mem::replace(&mut newest, segments(dir.path()).pop());
        let bytes = fs::read(newest.as_ref().unwrap()).unwrap();
        let is_found = previous != newest && bytes[bytes.len() / 2..].iter().any(|byte| *byte != 0);
        if !is_found {
            group.purge(id(1, index)).unwrap();
        }
        is_found
    };
    let next = (0..10_000).find(begins_recycled_segment).expect("a segment is recycled");
    let copy = image(dir.path(), None);
    let (reopened, recovery) = try_open(copy.path(), config()).unwrap();
    assert_eq!(all(&reopened.group(1)), entries(1, next..next + 1, 1000));
    assert_eq!(recovery.entries, 1);
}

fn a_log_without_its_newest_segment_is_an_error(mode: Mode) {
    let dir = mode.dir();
    let log = open(dir.path());
    append(&log.group(1), entries(1, 0..10, 100));
    append(&log.group(2), entries(1, 0..200, 1000));
    log.close();
    for path in segments(dir.path()).into_iter().rev() {
        fs::remove_file(path).unwrap();
        assert!(matches!(open_error(dir.path()), LogError::MissingSegment { .. }));
    }
}

fn a_log_that_has_lost_its_end_without_a_trace_is_an_error(mode: Mode) {
    let dir = mode.dir();
    let log = open(dir.path());
    append(&log.group(3), entries(1, 0..2, 10));
    append(&log.group(3), entries(1, 2..4, 10));
    log.close();
    let bytes = fs::read(segment(dir.path(), 1)).unwrap();
    let (_copy, opened) = with_segment(dir.path(), &bytes[..batches(&bytes)[1].0]);
    let error = opened.err().unwrap();
    assert!(error.to_string().contains("new node id"), "{error}");
    match error {
        LogError::BehindWatermark { group: 3, watermark, found } => {
            assert_eq!((watermark.last, found.last), (Some(id(1, 3)), Some(id(1, 1))));
        }
        error => panic!("{error}"),
    }
}

fn a_lost_vote_is_taken_from_the_watermark(mode: Mode) {
    let dir = mode.dir();
    let log = open(dir.path());
    let (mark, (done, wait)) = (watermark(dir.path()), done());
    log.group(3).save_vote(VOTE, done).unwrap();
    assert!(wait.recv().unwrap());
    let bytes = fs::read(segment(dir.path(), 1)).unwrap();
    let (copy, opened) = with_segment(dir.path(), &bytes[..DATA_START + 60]);
    assert_eq!(opened.unwrap().group(3).state().vote, Some(VOTE));
    // The log has it again, too.
    let copy = image(copy.path(), Some(&mark));
    assert_eq!(open(copy.path()).group(3).state().vote, Some(VOTE));
}

fn a_log_with_a_lost_entry_fails_permanently(mode: Mode) {
    let dir = mode.dir();
    let log = open(dir.path());
    append(&log.group(3), entries(1, 0..4, 10));
    let (failed, reason) = mpsc::channel();
    log.on_failure(Box::new(move |reason| failed.send(reason.to_owned()).unwrap()));
    log.group(3).report_lost(id(1, 9));
    let reason = reason.recv().unwrap();
    assert!(reason.contains("must not vote again"), "{reason}");
    assert!(log.group(3).append(entries(1, 4..5, 10), ignore()).is_err());
    log.close();
    match open_error(dir.path()) {
        LogError::BehindWatermark { group: 3, watermark, found } => {
            assert_eq!((watermark.last, found.last), (Some(id(1, 9)), Some(id(1, 3))));
        }
        other => panic!("{other}"),
    }
}

fn a_truncated_log_can_be_reopened(mode: Mode) {
    for crash in [false, true] {
        let dir = mode.dir();
        let log = open(dir.path());
        let group = log.group(1);
        append(&group, entries(1, 0..10, 10));
        log.close();
        let log = open(dir.path());
        let group = log.group(1);
        group.truncate_after(Some(id(1, 4))).unwrap();
        sync(&log);
        let copy = crash.then(|| image(dir.path(), None));
        log.close();
        let reopened = open(copy.as_ref().map_or(dir.path(), TempDir::path));
        assert_eq!(reopened.group(1).state().last, Some(id(1, 4)));
        // The log grows past the first mark again, with different entries at the same indexes.
        append(&reopened.group(1), entries(2, 5..20, 10));
        let again = image(copy.as_ref().map_or(dir.path(), TempDir::path), None);
        assert_eq!(all(&open(again.path()).group(1))[5..], entries(2, 5..20, 10));
    }
}

fn a_damaged_or_missing_watermark_is_an_error(mode: Mode) {
    let dir = mode.dir();
    let log = open(dir.path());
    append(&log.group(1), entries(1, 0..2, 10));
    log.close();
    let copy = image(dir.path(), Some(&[0; 600_000]));
    assert!(matches!(open_error(copy.path()), LogError::WatermarkUnreadable { .. }));
    fs::remove_file(copy.path().join("watermark")).unwrap();
    assert!(matches!(open_error(copy.path()), LogError::WatermarkMissing { .. }));
}
