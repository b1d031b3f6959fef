//! Replaces the files that have an older data key.
//!
//! A renewal is an erasure: new segments get the active data key, and the live entries move there. The
//! headers of the files say whether one is needed, so it begins again after a restart.
//!
//! Invariant: a file is recycled only under the same data key. So its header also tells the data key of
//! what remains from earlier uses.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

use tombolo_encryption::{DataKeyId, FileKey, KeyUse};

use crate::{
    LogErasure, LogError, RaftLog,
    encryption::SegmentKey,
    queue::Job,
    segment::{self, SegmentHeader},
};

/// The room that a renewal needs: for the copy of one segment, which may span two, and for a spare.
const EXTRA_SEGMENTS: u64 = 3;
/// How often the directory is listed if files keep being renamed or deleted.
const LIST_ATTEMPTS: usize = 100;

impl RaftLog {
    /// Takes one step towards a log whose files all have the active data key, and returns whether they
    /// do. Blocks while it creates one segment or deletes the spares; the log's threads do the rest.
    ///
    /// Copying begins only if `check_space` allows the bytes that it needs: a full disk fails the log.
    /// Can be repeated after an error, such as a full disk or a damaged entry that is not purged yet.
    pub fn renew(&self, check_space: impl FnOnce(u64) -> io::Result<()>) -> Result<bool, LogError> {
        let shared = &self.inner.shared;
        let Some(keyring) = &shared.keyring else { return Ok(true) };
        let mut renewal = self.inner.renewal.lock();
        if let Some(erasure) = &*renewal
            && !erasure.finish()?
        {
            let Some(error) = shared.evacuation_error.lock().take() else { return Ok(false) };
            shared.queue.push(Job::RetryEvacuation)?;
            return Err(error);
        }
        *renewal = None;
        let active = keyring.active_key();
        // A segment whose header has become zeros looks like a new spare, but keeps its data key.
        let oldest = shared.segments.read().values().next().and_then(|it| it.data_key());
        if oldest == Some(active) && survey(&shared.dir)?.iter().all(|it| it.has_only(active)) {
            return Ok(true);
        }
        check_space(EXTRA_SEGMENTS * shared.config.segment_bytes)
            .map_err(LogError::io("copy the segments in", &shared.dir))?;
        *renewal = Some(LogErasure::begin(shared, shared.config.segment_bytes)?);
        Ok(false)
    }

    /// Counts the segments and spares of each data key. Blocks on disk I/O.
    ///
    /// A segment that a crash could bring back, or whose header was damaged since the start, is not
    /// counted. It is still open, so the keyring does not remove its key.
    pub fn key_use(&self) -> Result<BTreeMap<DataKeyId, KeyUse>, LogError> {
        let mut used = BTreeMap::<DataKeyId, KeyUse>::new();
        for content in survey(&self.inner.shared.dir)? {
            if let Content::Encrypted { data_key, bytes } = content {
                *used.entry(data_key).or_default() += KeyUse { files: 1, bytes };
            }
        }
        Ok(used)
    }
}

/// Takes spares until one can become a segment with this key, and deletes the others.
pub(crate) fn take_spare_for(
    key: Option<&SegmentKey>,
    mut take: impl FnMut() -> Option<PathBuf>,
) -> Result<Option<PathBuf>, LogError> {
    let Some(key) = key else { return Ok(take()) };
    while let Some(spare) = take() {
        if has_only_key(&spare, key.data_key()) {
            return Ok(Some(spare));
        }
        fs::remove_file(&spare).map_err(LogError::io("delete", &spare))?;
    }
    Ok(None)
}

/// Whether a spare has nothing but zeros, or data under this key.
pub(crate) fn has_only_key(spare: &Path, key: DataKeyId) -> bool {
    Content::of(spare).is_ok_and(|content| content.has_only(key))
}

/// What a segment or spare contains, according to its header.
enum Content {
    Zeros,
    Encrypted { data_key: DataKeyId, bytes: u64 },
    PlainOrDamaged,
}

impl Content {
    fn of(path: &Path) -> io::Result<Self> {
        let file = File::open(path)?;
        let header = segment::read_header(&file)?;
        let stored = SegmentHeader::decode(&header, path).ok().and_then(|(_, stored)| stored);
        Ok(match stored.and_then(FileKey::data_key_in) {
            Some(data_key) => Self::Encrypted { data_key, bytes: file.metadata()?.len() },
            None if header.iter().all(|byte| *byte == 0) => Self::Zeros,
            None => Self::PlainOrDamaged,
        })
    }

    fn has_only(&self, wanted: DataKeyId) -> bool {
        match self {
            Self::Zeros => true,
            Self::Encrypted { data_key, .. } => *data_key == wanted,
            Self::PlainOrDamaged => false,
        }
    }
}

/// Reads the headers of all segments and spares.
fn survey(dir: &Path) -> Result<Vec<Content>, LogError> {
    let mut attempts = 1;
    loop {
        match read_headers(dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound && attempts < LIST_ATTEMPTS => {
                attempts += 1;
            }
            result => return result.map_err(LogError::io("read the segments in", dir)),
        }
    }
}

fn read_headers(dir: &Path) -> io::Result<Vec<Content>> {
    let is_wanted =
        |name: &str| segment::seq_of(name).is_some() || segment::spare_number_of(name).is_some();
    let mut contents = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_name().to_str().is_some_and(is_wanted) {
            contents.push(Content::of(&entry.path())?);
        }
    }
    Ok(contents)
}
