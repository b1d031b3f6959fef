//! The progress of a partially received snapshot, so that a transfer survives a restart.
//!
//! The progress file is next to the table files. It is updated atomically, after each table file is
//! complete. If it cannot be decoded, or does not match the table files, the transfer starts over.

use std::{
    fs,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use tombolo_core::{
    DecodeError,
    codec::{Reader, Writer},
};

use crate::{SnapshotTotals, StorageError, files::Files};

const PROGRESS_VERSION: u8 = 1;
const NAME: &str = "progress";

/// The durable part of a received snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Progress {
    /// Totals of the chunks in complete files. `chunks` is also the number of the next chunk.
    pub(crate) totals: SnapshotTotals,
    /// Sizes of the complete files in bytes, in order.
    pub(crate) files: Vec<u64>,
    /// The start of the next file's part of the key range; empty before the first file.
    pub(crate) part_start: Bytes,
    /// The last received key; empty before the first.
    pub(crate) last_key: Bytes,
    /// The encoded applied position, if it has been received.
    pub(crate) applied: Option<Bytes>,
    /// The encoded membership, if it has been received.
    pub(crate) membership: Option<Bytes>,
    /// The encoded seal, if one has been received.
    pub(crate) seal: Option<Bytes>,
}

impl Progress {
    pub(crate) fn file_path(dir: &Path, number: usize) -> PathBuf {
        dir.join(format!("{number:06}.sst"))
    }

    /// Loads the progress in `dir`, if the transfer can continue from it.
    pub(crate) fn load(files: &Files, dir: &Path) -> Option<Self> {
        let bytes = files.read(&dir.join(NAME)).ok()?;
        let progress = Self::from_bytes(Bytes::from(bytes)).ok()?;
        let is_complete = progress.files.iter().enumerate().all(|(number, &size)| {
            fs::metadata(Self::file_path(dir, number)).is_ok_and(|file| file.len() == size)
        });
        is_complete.then_some(progress)
    }

    /// Replaces the progress file.
    pub(crate) fn store(&self, files: &Files, dir: &Path) -> Result<(), StorageError> {
        files.replace(&dir.join(NAME), &self.to_bytes())
    }

    fn to_bytes(&self) -> Bytes {
        let mut writer = Writer::with_capacity(256);
        writer.u8(PROGRESS_VERSION);
        self.totals.encode(&mut writer);
        writer.count(self.files.len());
        for &size in &self.files {
            writer.varint(size);
        }
        writer.bytes(&self.part_start);
        writer.bytes(&self.last_key);
        for value in [&self.applied, &self.membership] {
            writer.u8(u8::from(value.is_some()));
            writer.bytes(value.as_deref().unwrap_or_default());
        }
        if let Some(seal) = &self.seal {
            writer.bytes(seal);
        }
        let crc = crc32fast::hash(writer.as_slice());
        writer.fixed32(crc);
        writer.finish()
    }

    fn from_bytes(bytes: Bytes) -> Result<Self, DecodeError> {
        let what = "snapshot progress";
        let end = bytes.len().checked_sub(4).ok_or(DecodeError::Truncated { what })?;
        let crc = Reader::new(what, bytes.slice(end..)).fixed32()?;
        let body = bytes.slice(..end);
        if crc32fast::hash(&body) != crc {
            return Err(DecodeError::Checksum { what });
        }
        let mut reader = Reader::new(what, body);
        reader.version(PROGRESS_VERSION)?;
        let totals = SnapshotTotals::decode(&mut reader)?;
        let count = reader.count(1)?;
        let files = (0..count).map(|_| reader.varint()).collect::<Result<_, _>>()?;
        let part_start = reader.bytes()?;
        let last_key = reader.bytes()?;
        let mut values = [None, None];
        for value in &mut values {
            let is_present = reader.u8()? == 1;
            let bytes = reader.bytes()?;
            *value = is_present.then_some(bytes);
        }
        let seal = (reader.remaining() > 0).then(|| reader.bytes()).transpose()?;
        reader.finish()?;
        let [applied, membership] = values;
        Ok(Self { totals, files, part_start, last_key, applied, membership, seal })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_round_trips_and_is_ignored_if_damaged() {
        let (dir, files) = (tempfile::tempdir().unwrap(), Files::default());
        let progress = Progress {
            totals: SnapshotTotals { chunks: 3, pairs: 9, bytes: 400, crc: 7 },
            files: vec![],
            part_start: Bytes::from_static(b"abc"),
            last_key: Bytes::from_static(b"abb"),
            applied: Some(Bytes::from_static(b"x")),
            membership: None,
            seal: Some(Bytes::from_static(b"s")),
        };
        progress.store(&files, dir.path()).unwrap();
        assert_eq!(Progress::load(&files, dir.path()), Some(progress.clone()));

        let mut bytes = progress.to_bytes().to_vec();
        bytes[3] ^= 1;
        fs::write(dir.path().join(NAME), bytes).unwrap();
        assert_eq!(Progress::load(&files, dir.path()), None);

        let missing = Progress { files: vec![10], ..progress };
        missing.store(&files, dir.path()).unwrap();
        assert_eq!(Progress::load(&files, dir.path()), None);
    }
}
