//! An open file. Offsets and sizes are those of its content, without the header.

use std::{
    fs::{File, Metadata},
    io::{self, ErrorKind},
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};

use parking_lot::{Mutex, RwLock};
use tombolo_encryption::{DataKeyId, FileKey, HEADER_BYTES, StreamCipher};

use crate::{hints, manifest};

const HEADER: u64 = HEADER_BYTES as u64;
/// Bounds the memory in which an append is encrypted.
const APPEND_BYTES: usize = 256 << 10;

pub(crate) struct OpenFile {
    /// The name by which it was first opened.
    pub(crate) path: PathBuf,
    is_manifest: bool,
    /// A rewrite replaces it. Never locked during I/O.
    pub(crate) stored: RwLock<Arc<Stored>>,
    /// Locked during an append or a sync.
    pub(crate) writing: Mutex<Writing>,
}

/// The file on disk.
pub(crate) struct Stored {
    pub(crate) file: File,
    /// `None` if the header is incomplete or damaged. The content then reads as zeros.
    key: Option<(DataKeyId, StreamCipher)>,
}

#[derive(Default)]
pub(crate) struct Writing {
    size: u64,
    /// The errno of a failed append. A part of it may be on disk, so no other data may take its offsets.
    failure: Option<i32>,
    /// The directory in which a rewrite has replaced the file. Until it is synced, a crash could bring back
    /// the old file, which lacks the later appends.
    pub(crate) unsynced_dir: Option<File>,
}

/// A crash can leave a file that is shorter than its header. It is empty.
pub(crate) fn content_bytes(file: &Metadata) -> u64 {
    file.len().saturating_sub(HEADER)
}

pub(crate) fn name_starts_with(path: &Path, prefix: &str) -> bool {
    path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(prefix.as_bytes()))
}

/// Fills the buffer unless the file ends, and returns the filled part. `position` counts the header.
pub(crate) fn fill<'a>(
    file: &File,
    position: u64,
    buffer: &'a mut [u8],
) -> io::Result<&'a mut [u8]> {
    let mut count = 0;
    while count < buffer.len() {
        match file.read_at(&mut buffer[count..], position + count as u64) {
            Ok(0) => break,
            Ok(more) => count += more,
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(&mut buffer[..count])
}

impl OpenFile {
    pub(crate) fn new(path: &Path, file: File, key: Option<&FileKey>) -> Arc<Self> {
        hints::expect_random_reads(&file);
        let key = key.map(|key| (key.data_key(), key.stream_cipher()));
        Arc::new(Self {
            path: path.to_owned(),
            is_manifest: name_starts_with(path, "MANIFEST-"),
            stored: RwLock::new(Arc::new(Stored { file, key })),
            writing: Mutex::default(),
        })
    }

    pub(crate) fn stored(&self) -> Arc<Stored> {
        Arc::clone(&self.stored.read())
    }

    pub(crate) fn data_key(&self) -> Option<DataKeyId> {
        self.stored.read().key.as_ref().map(|(id, _)| *id)
    }

    pub(crate) fn size(&self) -> io::Result<u64> {
        Ok(content_bytes(&self.stored().file.metadata()?))
    }

    /// Fills the buffer unless the file ends, and returns the number of bytes.
    pub(crate) fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let stored = self.stored();
        if let (true, Some((_, cipher))) = (self.is_manifest, &stored.key) {
            return read_manifest(&stored.file, cipher, offset, buffer);
        }
        let found = fill(&stored.file, offset.saturating_add(HEADER), buffer)?;
        match &stored.key {
            Some((_, cipher)) => cipher.apply(offset, found),
            None => found.fill(0),
        }
        Ok(found.len())
    }

    pub(crate) fn append(&self, data: &[u8]) -> io::Result<()> {
        let mut writing = self.writing.lock();
        if let Some(errno) = writing.failure {
            return Err(io::Error::from_raw_os_error(errno));
        }
        let stored = self.stored();
        let (_, cipher) = stored.key.as_ref().ok_or(ErrorKind::InvalidInput)?;
        for mut part in data.chunks(APPEND_BYTES).map(<[u8]>::to_vec) {
            cipher.apply(writing.size, &mut part);
            if let Err(error) = stored.file.write_all_at(&part, HEADER + writing.size) {
                writing.failure = Some(error.raw_os_error().unwrap_or(libc::EIO));
                return Err(error);
            }
            writing.size += part.len() as u64;
        }
        Ok(())
    }

    pub(crate) fn sync(&self) -> io::Result<()> {
        let mut writing = self.writing.lock();
        if let Some(dir) = &writing.unsynced_dir {
            dir.sync_all()?;
            writing.unsynced_dir = None;
        }
        self.stored().file.sync_data()
    }

    pub(crate) fn start_read(&self, offset: u64, length: u64) {
        hints::start_read(&self.stored().file, offset.saturating_add(HEADER), length);
    }

    pub(crate) fn start_sync(&self, offset: u64, length: u64) -> io::Result<()> {
        hints::start_sync(&self.stored().file, offset.saturating_add(HEADER), length)
    }
}

/// Reads the whole blocks around the range.
fn read_manifest(
    file: &File,
    cipher: &StreamCipher,
    offset: u64,
    buffer: &mut [u8],
) -> io::Result<usize> {
    const BLOCK: usize = manifest::BLOCK_BYTES;
    let start = offset - offset % BLOCK as u64;
    let skipped = usize::try_from(offset - start).map_err(io::Error::other)?;
    let mut blocks = vec![0; (skipped + buffer.len()).next_multiple_of(BLOCK)];
    let blocks = fill(file, HEADER + start, &mut blocks)?;
    for (block, offset) in blocks.chunks_mut(BLOCK).zip((start..).step_by(BLOCK)) {
        manifest::decrypt_block(cipher, offset, block);
    }
    io::Read::read(&mut blocks.get(skipped..).unwrap_or_default(), buffer)
}
