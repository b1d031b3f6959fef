//! What an encrypted log hides, and how it refuses the wrong keys.

use std::fs;

use tombolo_raftlog::{Entry, LogError, MAX_ENTRY_BYTES, RaftLog, decrypt_segment};

use crate::common::*;

const MARKER: &[u8] = b"a value that only the key reveals";

in_both_modes! {
    payloads_are_readable_only_in_a_plain_log,
    entries_of_every_size_fit_at_the_end_of_a_segment,
}

fn payloads_are_readable_only_in_a_plain_log(mode: Mode) {
    let dir = mode.dir();
    let (group, keyring) = (open(dir.path()).group(1), keyring_in(dir.path()));
    let is_found = |keyring| !files_with(dir.path(), keyring, MARKER).is_empty();
    append(&group, vec![Entry { payload: MARKER.into(), ..entry(1, 0, 0) }]);
    assert_eq!((is_found(None), is_found(keyring.as_ref())), (mode == Mode::Plain, true));

    // This moves the entry.
    let erasure = group.erase_purged().unwrap();
    wait_until(|| erasure.finish().unwrap());
    assert_eq!((is_found(None), is_found(keyring.as_ref())), (mode == Mode::Plain, true));
}

fn entries_of_every_size_fit_at_the_end_of_a_segment(mode: Mode) {
    let dir = mode.dir();
    let log = open(dir.path());
    let sizes = [0, 1].into_iter().chain((61_160..61_230).step_by(5));
    let written: Vec<_> = (0..).zip(sizes).map(|(index, size)| entry(1, index, size)).collect();
    append(&log.group(1), written.clone());
    assert_eq!(log.group(1).max_entry_bytes(), config().segment_bytes / 4);
    log.close();
    assert!(all(&open(dir.path()).group(1)) == written);
}

/// The leader may not be encrypted.
#[test]
fn the_largest_entry_can_be_encrypted() {
    let dir = Mode::Encrypted.dir();
    let payload = vec![7; usize::try_from(MAX_ENTRY_BYTES).unwrap()].into();
    let written = vec![Entry { payload, ..entry(1, 0, 0) }];
    append(&open(dir.path()).group(1), written.clone());
    assert!(all(&open(dir.path()).group(1)) == written);
}

#[test]
fn a_missing_needless_or_foreign_keyring_is_named_and_changes_nothing() {
    let refusal = |mode: Mode, keyring| {
        let dir = mode.dir();
        append(&open(dir.path()).group(1), entries(1, 0..100, 1000));
        fs::write(dir.path().join("spare-00000099.tmp"), b"a start removes this").unwrap();
        let before = files(dir.path());
        let error = RaftLog::open_with_keyring(dir.path(), config(), keyring).unwrap_err();
        assert!(files(dir.path()) == before, "{error}");
        assert_eq!(all(&open(dir.path()).group(1)), entries(1, 0..100, 1000));
        error
    };
    let foreign = keyring_in(Mode::Encrypted.dir().path());
    assert!(matches!(refusal(Mode::Encrypted, None), LogError::Encrypted { .. }));
    assert!(matches!(refusal(Mode::Plain, foreign.clone()), LogError::NotEncrypted { .. }));
    assert!(matches!(refusal(Mode::Encrypted, foreign), LogError::WrongKeyring { .. }));
}

#[test]
fn an_entry_that_is_written_again_after_a_torn_tail_has_another_ciphertext() {
    let dir = Mode::Encrypted.dir();
    open(dir.path()).close();
    let ciphertext = || {
        let copy = image(dir.path(), None);
        append(&open(copy.path()).group(1), entries(1, 0..1, 32));
        fs::read(segment(copy.path(), 1)).unwrap()[DATA_START + 2 * FRAME_HEADER..][..32].to_vec()
    };
    assert_ne!(ciphertext(), ciphertext());
}

#[test]
fn a_changed_entry_with_a_matching_checksum_is_not_returned() {
    let dir = Mode::Encrypted.dir();
    append(&open(dir.path()).group(1), entries(1, 1..2, 10));
    let path = segment(dir.path(), 1);
    let good = fs::read(&path).unwrap();
    let salt = u32::from_le_bytes(good[24..28].try_into().unwrap());
    // The entry's kind, its ciphertext, its tag and its nonce.
    for at in [10, 44, 54, 70] {
        let mut bad = good.clone();
        let frame = &mut bad[DATA_START + FRAME_HEADER..][..FRAME_HEADER + 38];
        frame[at] ^= 1;
        let mut crc = crc32fast::Hasher::new_with_initial(salt ^ 38);
        crc.update(&frame[8..]);
        frame[4..8].copy_from_slice(&crc.finalize().to_le_bytes());
        fs::write(&path, bad).unwrap();
        let error = open(dir.path()).group(1).read(1..2, 100).unwrap_err();
        assert!(error.to_string().contains("cannot be decrypted"), "byte {at}: {error}");
    }
}

#[test]
fn a_search_decrypts_the_entries_behind_a_damaged_one() {
    let dir = Mode::Encrypted.dir();
    append(&open(dir.path()).group(1), entries(1, 0..2, 33));
    let keyring = keyring_in(dir.path()).unwrap();
    let mut bytes = fs::read(segment(dir.path(), 1)).unwrap();
    bytes[DATA_START..][..2 * FRAME_HEADER].fill(0);
    assert_eq!(decrypt_segment(&keyring, &bytes), Some(entry(1, 1, 33).payload.to_vec()));
    for len in 0..Mode::Encrypted.segment_header() {
        assert_eq!(decrypt_segment(&keyring, &bytes[..len]), None);
    }
}
