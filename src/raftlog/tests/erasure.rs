//! An erasure writes about as much as the log has.

use std::{fs, os::unix::fs::MetadataExt as _, path::Path};

use tombolo_raftlog::{Config, Entry, RaftLog};

use crate::common::*;

const SECRET: &[u8] = b"a value that must leave the disk";
const SEGMENT_BYTES: u64 = 2 << 20;

in_both_modes! {
    a_quiet_log_continues_in_a_short_segment_and_then_in_its_wiped_old_one,
}

fn large() -> Config {
    Config { segment_bytes: SEGMENT_BYTES, ..config() }
}

fn erase(log: &RaftLog) {
    let erasure = log.group(1).erase_purged().unwrap();
    wait_until(|| erasure.finish().unwrap());
}

fn newest_segment(dir: &Path) -> fs::Metadata {
    fs::metadata(segments(dir).last().unwrap()).unwrap()
}

fn a_quiet_log_continues_in_a_short_segment_and_then_in_its_wiped_old_one(mode: Mode) {
    let dir = mode.dir();
    let log = try_open(dir.path(), large()).unwrap().0;
    // While it is open, no other file gets its inode.
    let first = fs::File::open(segment(dir.path(), 1)).unwrap();
    append(&log.group(2), entries(1, 0..10, 900));

    for index in 0..2 {
        append(&log.group(1), vec![Entry { payload: SECRET.into(), ..entry(1, index, 0) }]);
        log.group(1).purge(id(1, index)).unwrap();
        erase(&log);

        assert!(files_with(dir.path(), keyring_in(dir.path()).as_ref(), SECRET).is_empty());
        assert_eq!(segments(dir.path()).len(), 1);
        assert!(newest_segment(dir.path()).len() < SEGMENT_BYTES / 10);
        let mut spares = files(dir.path());
        spares.retain(|name, _| name.starts_with("spare"));
        assert_eq!(spares.len(), 1);
        assert!(spares.values().flatten().all(|&byte| byte == 0));
        let copy = image(dir.path(), None);
        let (recovered, recovery) = try_open(copy.path(), large()).unwrap();
        assert_eq!(recovery.damaged_places, 0);
        assert_eq!(all(&recovered.group(2)), entries(1, 0..10, 900));
    }

    append(&log.group(2), entries(1, 10..300, 900));
    assert_eq!(newest_segment(dir.path()).ino(), first.metadata().unwrap().ino());
    log.close();
    assert_eq!(all(&try_open(dir.path(), large()).unwrap().0.group(2)), entries(1, 0..300, 900));
}

#[test]
fn a_busy_log_continues_in_a_whole_segment() {
    let dir = tempfile::tempdir().unwrap();
    let log = RaftLog::open(dir.path(), large()).unwrap().0;
    append(&log.group(1), entries(1, 0..90, 100_000));
    log.group(1).purge(id(1, 89)).unwrap();
    sync(&log);

    erase(&log);

    assert_eq!(newest_segment(dir.path()).len(), SEGMENT_BYTES);
}

#[test]
fn the_states_of_many_groups_survive_although_they_do_not_fit_a_short_segment() {
    let dir = tempfile::tempdir().unwrap();
    let log = RaftLog::open(dir.path(), large()).unwrap().0;
    for group in 1..=1500 {
        log.group(group).purge(id(1, 5)).unwrap();
    }

    erase(&log);

    log.close();
    let (log, recovery) = RaftLog::open(dir.path(), large()).unwrap();
    assert_eq!((recovery.damaged_places, recovery.torn_tail_bytes), (0, 0));
    assert_eq!(log.group(1500).state().purged, Some(id(1, 5)));
}
