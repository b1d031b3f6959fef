//! Replacing the files that have an older data key.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::ErrorKind,
    os::unix::fs::{FileExt as _, MetadataExt as _},
    path::Path,
};

use tempfile::TempDir;
use tombolo_encryption::{KeyError, KeyUse, Keyring};
use tombolo_raftlog::{Entry, LogError, RaftLog};

use crate::common::*;

fn start(dir: &Path) -> (RaftLog, Keyring) {
    let keyring = keyring_in(dir).unwrap();
    (RaftLog::open_with_keyring(dir, uncached(), Some(keyring.clone())).unwrap().0, keyring)
}

fn live() -> Vec<Entry> {
    entries(1, 60..100, 4000)
}

/// A log whose segments and recycled spares have data key 1, while 2 is active.
fn outdated() -> (TempDir, RaftLog, Keyring) {
    let dir = Mode::Encrypted.dir();
    let log = open(dir.path());
    append(&log.group(1), entries(1, 0..100, 4000));
    log.group(1).purge(id(1, 59)).unwrap();
    log.close();
    let (log, keyring) = start(dir.path());
    keyring.add_data_key().unwrap();
    (dir, log, keyring)
}

/// Opens the segments and spares that are not just zeros.
fn used_files(dir: &Path) -> Vec<File> {
    let used = files(dir).into_iter().filter(|(_, bytes)| bytes.starts_with(b"TOMBOLOG"));
    used.map(|(name, _)| File::open(dir.join(name)).unwrap()).collect()
}

fn are_deleted(files: &[File]) -> bool {
    files.iter().all(|file| file.metadata().unwrap().nlink() == 0)
}

/// Completes the renewal, and reads the log again without the older keys.
fn finish(dir: &Path, log: &RaftLog, keyring: &Keyring) -> Vec<Entry> {
    wait_until(|| renewal_step(log, keyring));
    assert_eq!(Vec::from_iter(log.key_use().unwrap().into_keys()), [keyring.active_key()]);
    log.close();
    all(&open(dir).group(1))
}

fn restart_and_finish(dir: &Path) -> Vec<Entry> {
    let (log, keyring) = start(dir);
    finish(dir, &log, &keyring)
}

fn flip_bit(path: &Path, at: usize) {
    let byte = fs::read(path).unwrap()[at] ^ 1;
    File::options().write(true).open(path).unwrap().write_all_at(&[byte], at as u64).unwrap();
}

#[test]
fn an_idle_log_replaces_its_segments_and_spares_once() {
    let (dir, log, keyring) = outdated();
    let old = used_files(dir.path());
    assert!(segments(dir.path()).len() < old.len(), "some are spares");
    let files = old.len() as u64;
    let expected = KeyUse { files, bytes: files * config().segment_bytes };
    assert_eq!(Vec::from_iter(log.key_use().unwrap()), [(1, expected)]);

    assert_eq!(finish(dir.path(), &log, &keyring), live());

    assert!(are_deleted(&old));
    assert_eq!(log.metrics().moved_entries, 40);
    assert!(open(dir.path()).renew(has_room).unwrap());
}

#[test]
fn an_empty_log_is_renewed_and_a_plain_one_needs_nothing() {
    let dir = Mode::Encrypted.dir();
    open(dir.path()).close();
    keyring_in(dir.path()).unwrap().add_data_key().unwrap();
    assert!(restart_and_finish(dir.path()).is_empty());

    let dir = Mode::Plain.dir();
    let log = open(dir.path());
    assert!(log.renew(has_room).unwrap() && log.key_use().unwrap().is_empty());
}

#[test]
fn a_renewal_needs_disk_space_only_to_begin() {
    let (dir, log, _) = outdated();
    let (before, is_full) = (files(dir.path()), |_| Err(ErrorKind::StorageFull.into()));
    assert!(matches!(log.renew(is_full), Err(LogError::Io { .. })));
    assert!(files(dir.path()) == before);
    assert!(!log.renew(has_room).unwrap());
    wait_until(|| log.renew(is_full).unwrap());
}

#[test]
fn a_busy_log_recycles_no_file_of_an_older_key() {
    let (dir, log, _) = outdated();
    let old = used_files(dir.path());
    append(&log.group(1), entries(1, 100..160, 4000));
    log.group(1).purge(id(1, 159)).unwrap();
    log.close();
    assert!(are_deleted(&old));
}

#[test]
fn a_key_that_is_added_during_a_renewal_replaces_both_older_ones() {
    let (dir, log, keyring) = outdated();
    assert!(!log.renew(has_room).unwrap());
    sync(&log);
    assert_eq!(keyring.add_data_key().unwrap(), 3);
    assert_eq!(finish(dir.path(), &log, &keyring), live());
}

#[test]
fn a_kill_after_each_round_of_the_writer_loses_nothing() {
    let (dir, log, keyring) = outdated();
    let (mut pause, mut kills) = (Pause::after_next_sync(&log), 0);
    wait_until(|| {
        pause.wait();
        let is_done = renewal_step(&log, &keyring);
        assert_eq!(restart_and_finish(image(dir.path(), None).path()), live());
        (pause, kills) = (Pause::after_next_sync(&log), kills + 1);
        is_done
    });
    assert!(kills > 6, "{kills} kills for three segments");
}

#[test]
fn a_kill_while_the_first_new_segment_is_started_loses_nothing() {
    let (dir, log, keyring) = outdated();
    let before = image(dir.path(), None);
    finish(dir.path(), &log, &keyring);
    let (first, mut bytes) = files(dir.path()).pop_first().unwrap();
    bytes[DATA_START..].fill(0);
    for name in ["spare-00000099.tmp", "spare-00000099", &first] {
        let copy = image(before.path(), None);
        fs::write(copy.path().join(name), &bytes).unwrap();
        assert_eq!(restart_and_finish(copy.path()), live(), "{name}");
    }
}

#[test]
fn a_kill_before_the_old_spares_are_deleted_does_not_leave_them() {
    let (dir, log, _) = outdated();
    let (old, last) = (used_files(dir.path()), segments(dir.path()).pop().unwrap());
    assert!(!log.renew(has_room).unwrap());
    wait_until(|| !last.exists());
    log.close();
    assert!(!are_deleted(&old));
    assert_eq!(restart_and_finish(dir.path()), live());
    assert!(are_deleted(&old));
}

#[test]
fn a_segment_whose_header_is_damaged_while_it_is_open_keeps_its_key_until_it_is_replaced() {
    let (dir, log, keyring) = outdated();
    for path in segments(dir.path()) {
        flip_bit(&path, 60);
    }
    assert!(keyring.remove_unused(|| Ok::<_, KeyError>(BTreeSet::new())).unwrap().is_empty());
    assert_eq!(finish(dir.path(), &log, &keyring), live());
}

#[test]
fn a_segment_whose_header_becomes_zeros_while_it_is_open_is_replaced() {
    let dir = Mode::Encrypted.dir();
    let (log, keyring) = start(dir.path());
    append(&log.group(1), entries(1, 0..3, 100));
    let file = File::options().write(true).open(segment(dir.path(), 1)).unwrap();
    file.write_all_at(&[0; DATA_START], 0).unwrap();
    keyring.add_data_key().unwrap();

    assert!(!log.renew(has_room).unwrap());
    assert_eq!(finish(dir.path(), &log, &keyring), entries(1, 0..3, 100));
}

#[test]
fn a_damaged_entry_is_reported_until_it_is_purged() {
    let (dir, log, keyring) = outdated();
    flip_bit(&segments(dir.path())[1], DATA_START + 1000);
    for _ in 0..2 {
        wait_until(|| matches!(log.renew(has_room), Err(LogError::Corrupt { .. })));
    }
    assert!(log.key_use().unwrap().contains_key(&1));

    log.group(1).purge(id(1, 95)).unwrap();

    wait_until(|| matches!(log.renew(has_room), Ok(true)));
    assert_eq!(finish(dir.path(), &log, &keyring), entries(1, 96..100, 4000));
}
