//! Helpers for the tests of the log: small segments, waiting for durability, and copies of a
//! directory as a crash would leave it.

use std::{
    collections::BTreeMap,
    fs, io,
    ops::Range,
    path::{Path, PathBuf},
    sync::mpsc,
    thread,
    time::Duration,
};

use bytes::Bytes;
use tempfile::TempDir;
use tombolo_encryption::{HEADER_BYTES, KeyError, Keyring, MasterKeys, TRAILER_BYTES};
use tombolo_raftlog::{
    Callback, Config, Entry, EntryKind, Group, LogError, LogId, RaftLog, Recovery, decrypt_segment,
};

/// Offset of the first batch of a segment.
pub(crate) const DATA_START: usize = 4096;
pub(crate) const FRAME_HEADER: usize = 44;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    Plain,
    Encrypted,
}

impl Mode {
    /// A directory for a new log. If it has a keyring, the functions here use it.
    pub(crate) fn dir(self) -> TempDir {
        let dir = tempfile::tempdir().unwrap();
        if self == Self::Encrypted {
            Keyring::create(dir.path(), &master_keys()).unwrap();
        }
        dir
    }

    /// The modes divide a sweep over bytes between them. Each gets every alignment.
    pub(crate) fn share(self, offsets: Range<usize>) -> impl Iterator<Item = usize> {
        offsets.filter(move |offset| offset.is_multiple_of(3) == (self == Self::Encrypted))
    }

    pub(crate) fn segment_header(self) -> usize {
        52 + if self == Self::Encrypted { HEADER_BYTES } else { 0 }
    }

    pub(crate) fn entry_overhead(self) -> usize {
        FRAME_HEADER + if self == Self::Encrypted { TRAILER_BYTES } else { 0 }
    }
}

/// Makes two tests of each function that takes a [`Mode`].
macro_rules! in_both_modes {
    ($($test:ident,)*) => {
        $(mod $test {
            use $crate::common::Mode;

            #[test]
            fn plain() {
                super::$test(Mode::Plain);
            }

            #[test]
            fn encrypted() {
                super::$test(Mode::Encrypted);
            }
        })*
    };
}
pub(crate) use in_both_modes;

fn master_keys() -> MasterKeys {
    MasterKeys::parse("5a".repeat(32).as_bytes(), "the test").unwrap()
}

pub(crate) fn keyring_in(dir: &Path) -> Option<Keyring> {
    dir.join(Keyring::FILES[0]).exists().then(|| Keyring::open(dir, &master_keys()).unwrap())
}

pub(crate) fn config() -> Config {
    Config { segment_bytes: 64 * 1024, cache_bytes: 1 << 20, spare_segments: 2 }
}

/// Evicts entries as soon as they are durable.
pub(crate) fn uncached() -> Config {
    Config { cache_bytes: 0, ..config() }
}

pub(crate) fn try_open(dir: &Path, config: Config) -> Result<(RaftLog, Recovery), LogError> {
    RaftLog::open_with_keyring(dir, config, keyring_in(dir))
}

pub(crate) fn open(dir: &Path) -> RaftLog {
    try_open(dir, config()).unwrap().0
}

pub(crate) fn open_error(dir: &Path) -> LogError {
    match try_open(dir, config()) {
        Ok((_, recovery)) => panic!("opened: {recovery:?}"),
        Err(error) => error,
    }
}

pub(crate) fn id(term: u64, index: u64) -> LogId {
    LogId { term, node: 7, index }
}

pub(crate) fn entry(term: u64, index: u64, len: usize) -> Entry {
    let seed = term.wrapping_mul(31).wrapping_add(index);
    let payload: Vec<u8> = (0..len as u64).map(|i| (seed.wrapping_add(i) % 251) as u8).collect();
    let kind = if index.is_multiple_of(7) { EntryKind::Membership } else { EntryKind::Normal };
    Entry { id: id(term, index), kind, payload: Bytes::from(payload) }
}

pub(crate) fn entries(term: u64, range: Range<u64>, len: usize) -> Vec<Entry> {
    range.map(|index| entry(term, index, len)).collect()
}

/// A callback, and a receiver for its result.
pub(crate) fn done() -> (Callback, mpsc::Receiver<bool>) {
    let (sender, receiver) = mpsc::channel();
    (Box::new(move |result| sender.send(result.is_ok()).unwrap_or(())), receiver)
}

pub(crate) fn ignore() -> Callback {
    Box::new(|_| {})
}

pub(crate) fn append(group: &Group, entries: Vec<Entry>) {
    let (done, wait) = done();
    group.append(entries, done).unwrap();
    assert!(wait.recv().unwrap());
}

/// Waits until everything submitted so far is durable.
pub(crate) fn sync(log: &RaftLog) {
    Pause::after_next_sync(log).wait();
}

/// Stops the writer thread, until this is dropped.
pub(crate) struct Pause {
    synced: mpsc::Receiver<bool>,
    _resume: mpsc::Sender<()>,
}

impl Pause {
    pub(crate) fn after_next_sync(log: &RaftLog) -> Self {
        let ((done, synced), (resume, resumed)) = (done(), mpsc::channel());
        let pause: Callback = Box::new(move |result| {
            done(result);
            resumed.recv().unwrap_or(());
        });
        let vote = tombolo_raftlog::Vote { term: 1, node: 1, committed: false };
        log.group(u64::MAX).save_vote(vote, pause).unwrap();
        Self { synced, _resume: resume }
    }

    /// Waits until the writer has stopped.
    pub(crate) fn wait(&self) {
        assert!(self.synced.recv().unwrap());
    }
}

pub(crate) fn has_room(_bytes: u64) -> io::Result<()> {
    Ok(())
}

/// Takes a step, and removes the unused data keys. Returns whether only the active one is left.
pub(crate) fn renewal_step(log: &RaftLog, keyring: &Keyring) -> bool {
    let is_renewed = log.renew(has_room).unwrap();
    let find_used = || Ok::<_, KeyError>(log.key_use().unwrap().into_keys().collect());
    keyring.remove_unused(find_used).unwrap();
    is_renewed && keyring.data_keys().len() == 1
}

pub(crate) fn all(group: &Group) -> Vec<Entry> {
    let state = group.state();
    let Some(last) = state.last else { return Vec::new() };
    let mut next = match state.purged {
        Some(purged) => purged.index + 1,
        None => (0..2).find(|index| group.log_id(*index).is_some()).unwrap_or(0),
    };
    let mut out = Vec::new();
    while next <= last.index {
        let read = group.read(next..last.index + 1, 10_000).unwrap();
        assert!(!read.is_empty());
        next += read.len() as u64;
        out.extend(read);
    }
    out
}

pub(crate) fn segment(dir: &Path, seq: u32) -> PathBuf {
    dir.join(format!("{seq:08}.log"))
}

pub(crate) fn segments(dir: &Path) -> Vec<PathBuf> {
    let mut found: Vec<PathBuf> = fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "log"))
        .collect();
    found.sort();
    found
}

/// The contents of the files, by name, except for those that vanish meanwhile.
pub(crate) fn files(dir: &Path) -> BTreeMap<String, Vec<u8>> {
    let read = |file: fs::DirEntry| {
        Some((file.file_name().into_string().unwrap(), fs::read(file.path()).ok()?))
    };
    fs::read_dir(dir).unwrap().map(Result::unwrap).filter_map(read).collect()
}

/// The names of the files that have the marker, after decrypting them if there is a keyring.
pub(crate) fn files_with(dir: &Path, keyring: Option<&Keyring>, marker: &[u8]) -> Vec<String> {
    let name_if_found = |(name, bytes): (String, Vec<u8>)| {
        let bytes = keyring.and_then(|it| decrypt_segment(it, &bytes)).unwrap_or(bytes);
        bytes.windows(marker.len()).any(|it| it == marker).then_some(name)
    };
    files(dir).into_iter().filter_map(name_if_found).collect()
}

#[track_caller]
pub(crate) fn wait_until(mut condition: impl FnMut() -> bool) {
    for _ in 0..12_000 {
        if condition() {
            return;
        }
        thread::sleep(Duration::from_millis(5));
    }
    panic!("the condition was not met within a minute");
}

/// The current watermark, for an image taken later: as if the file had not been updated since.
pub(crate) fn watermark(dir: &Path) -> Vec<u8> {
    fs::read(dir.join("watermark")).unwrap()
}

/// Copies the directory, as a crash at this moment would leave it. Repeats the copy if files were
/// created or removed meanwhile, because it would not correspond to any single moment.
pub(crate) fn image(dir: &Path, watermark: Option<&[u8]>) -> TempDir {
    loop {
        let before = (segments(dir), self::watermark(dir));
        let copy = tempfile::tempdir().unwrap();
        let copied = before
            .0
            .iter()
            .all(|path| fs::copy(path, copy.path().join(path.file_name().unwrap())).is_ok());
        let mark = watermark.unwrap_or(&before.1);
        fs::write(copy.path().join("watermark"), mark).unwrap();
        if copied && before == (segments(dir), self::watermark(dir)) {
            let name = Keyring::FILES[0];
            if dir.join(name).exists() {
                fs::copy(dir.join(name), copy.path().join(name)).unwrap();
            }
            return copy;
        }
    }
}

/// Offsets and lengths of the batches of a segment, found by following their headers.
pub(crate) fn batches(bytes: &[u8]) -> Vec<(usize, usize)> {
    let mut out = Vec::new();
    let mut offset = DATA_START;
    while bytes.len() >= offset + FRAME_HEADER && bytes[offset + 8] == 1 {
        let number =
            |at: usize| u64::from_le_bytes(bytes[offset + at..offset + at + 8].try_into().unwrap());
        if number(12) != offset as u64 {
            break;
        }
        let len = usize::try_from(number(20)).unwrap();
        out.push((offset, len));
        offset += len;
    }
    out
}
