//! Segment files: header, creation and recycling.
//!
//! A segment is a file of fixed size, filled with zeros before its first use, so that syncing it
//! does not update the file size or allocate extents. The first 4 KiB contain the header, followed
//! by batches.
//!
//! ```text
//! magic 8 | version u32 | seq u32 | log_id u64 | salt u32 | key_crc u32 | capacity u64
//!     | prev_end u64 | crc u32 | key 72
//! ```
//!
//! A plain segment has version 1, and zeros for `key` and `key_crc`. An encrypted one has version 2, which
//! older releases refuse. `key_crc` distinguishes a damaged key from one that needs another keyring.
//!
//! `log_id` is a random number chosen once per log, which identifies segments of other logs. The
//! salt combines `log_id` with a bijection of `seq`, so that it is unique within a log. `prev_end`
//! seals the previous segment: it ends exactly there, and everything before that was synced.
//!
//! The header is synced before the file is renamed to `.log`, so an invalid header in a `.log` file
//! means damage. Its checksums can correct one flipped bit.

use std::{
    fs::{self, File, OpenOptions},
    io,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use tombolo_encryption::{DataKeyId, Keyring, RecordCipher};
use tombolo_files::sync_dir;

use crate::{
    LogError,
    encryption::SegmentKey,
    frame::{checksum, u32_at, u64_at},
};

/// Offset of the first batch.
pub(crate) const DATA_START: u64 = 4096;

const MAGIC: [u8; 8] = *b"TOMBOLOG";
const PLAIN_VERSION: u32 = 1;
const ENCRYPTED_VERSION: u32 = 2;
const KEY_START: usize = 52;
const KEY_END: usize = KEY_START + tombolo_encryption::HEADER_BYTES;
static ZEROS: [u8; 64 * 1024] = [0; 64 * 1024];

/// The content of the header page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SegmentHeader {
    pub(crate) seq: u32,
    pub(crate) log_id: u64,
    /// File size in bytes.
    pub(crate) capacity: u64,
    /// End offset of the previous segment; 0 for the first one.
    pub(crate) prev_end: u64,
}

/// An open segment.
#[derive(Debug)]
pub(crate) struct SegmentFile {
    pub(crate) seq: u32,
    pub(crate) path: PathBuf,
    pub(crate) file: File,
    pub(crate) salt: u32,
    /// File size in bytes.
    pub(crate) capacity: u64,
    pub(crate) key: Option<SegmentKey>,
}

impl SegmentFile {
    pub(crate) fn cipher(&self) -> Option<&RecordCipher> {
        self.key.as_ref().map(|key| &key.cipher)
    }

    pub(crate) fn data_key(&self) -> Option<DataKeyId> {
        self.key.as_ref().map(SegmentKey::data_key)
    }
}

impl SegmentHeader {
    pub(crate) fn salt(&self) -> u32 {
        // The finalizer of MurmurHash3 is a bijection, so every segment gets a different salt.
        let mut mixed = self.seq;
        mixed ^= mixed >> 16;
        mixed = mixed.wrapping_mul(0x85eb_ca6b);
        mixed ^= mixed >> 13;
        mixed = mixed.wrapping_mul(0xc2b2_ae35);
        mixed ^= mixed >> 16;
        mixed ^ u32_at(&self.log_id.to_le_bytes(), 0)
    }

    fn encode(&self, key: Option<&[u8]>) -> Vec<u8> {
        let version = if key.is_some() { ENCRYPTED_VERSION } else { PLAIN_VERSION };
        let mut out = Vec::with_capacity(4096);
        out.extend_from_slice(&MAGIC);
        out.extend_from_slice(&version.to_le_bytes());
        out.extend_from_slice(&self.seq.to_le_bytes());
        out.extend_from_slice(&self.log_id.to_le_bytes());
        out.extend_from_slice(&self.salt().to_le_bytes());
        out.extend_from_slice(&key.map_or(0, |key| checksum(0, key)).to_le_bytes());
        out.extend_from_slice(&self.capacity.to_le_bytes());
        out.extend_from_slice(&self.prev_end.to_le_bytes());
        let crc = checksum(0, &out);
        out.extend_from_slice(&crc.to_le_bytes());
        out.extend_from_slice(key.unwrap_or_default());
        out.resize(4096, 0);
        out
    }

    /// Decodes the start of a file. Also returns the stored key of an encrypted segment.
    pub(crate) fn decode<'a>(
        bytes: &'a [u8],
        path: &Path,
    ) -> Result<(Self, Option<&'a [u8]>), LogError> {
        let corrupt = |reason: &str| LogError::Corrupt {
            file: path.to_owned(),
            offset: 0,
            reason: reason.to_owned(),
        };
        if bytes.len() < KEY_START {
            return Err(corrupt(&format!("the file has only {} bytes", bytes.len())));
        }
        if bytes[0..8] != MAGIC {
            let reason = "it does not start with the magic number".to_owned();
            return Err(LogError::NotASegment { file: path.to_owned(), reason });
        }
        if checksum(0, &bytes[..48]) != u32_at(bytes, 48) {
            return Err(corrupt("the checksum of the segment header does not match"));
        }
        let key = match (u32_at(bytes, 8), bytes.get(KEY_START..KEY_END)) {
            (PLAIN_VERSION, _) => None,
            (ENCRYPTED_VERSION, Some(key)) if checksum(0, key) == u32_at(bytes, 28) => Some(key),
            (ENCRYPTED_VERSION, _) => {
                return Err(corrupt("the checksum of the segment's key does not match"));
            }
            (version, _) => {
                let what = format!("segment format {version}");
                return Err(LogError::Unsupported { file: path.to_owned(), what });
            }
        };
        let header = Self {
            seq: u32_at(bytes, 12),
            log_id: u64_at(bytes, 16),
            capacity: u64_at(bytes, 32),
            prev_end: u64_at(bytes, 40),
        };
        Ok((header, key))
    }
}

/// The path of segment `seq`, such as `00000042.log`.
pub(crate) fn path_of(dir: &Path, seq: u32) -> PathBuf {
    dir.join(format!("{seq:08}.log"))
}

/// Parses the file name of a segment; the inverse of [`path_of`].
pub(crate) fn seq_of(name: &str) -> Option<u32> {
    let digits = name.strip_suffix(".log")?;
    (digits.len() >= 8 && digits.bytes().all(|b| b.is_ascii_digit()))
        .then(|| digits.parse().ok())?
}

/// Parses the file name of a spare, such as `spare-00000007`.
pub(crate) fn spare_number_of(name: &str) -> Option<u64> {
    name.strip_prefix("spare-")?.parse().ok()
}

/// Reads the bytes for [`SegmentHeader::decode`].
pub(crate) fn read_header(file: &File) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; KEY_END];
    let read = read_up_to(file, &mut bytes, 0)?;
    bytes.truncate(read);
    Ok(bytes)
}

pub(crate) struct Opened {
    pub(crate) file: SegmentFile,
    pub(crate) header: SegmentHeader,
    /// The start of the file as it should be, if one of its bits is flipped.
    pub(crate) corrected: Option<Vec<u8>>,
}

/// Opens an existing segment. The file may be shorter than its capacity, which recovery corrects.
pub(crate) fn open(dir: &Path, seq: u32, keyring: Option<&Keyring>) -> Result<Opened, LogError> {
    let path = path_of(dir, seq);
    let file = OpenOptions::new()
        .read(true)
        .write(true)
        .open(&path)
        .map_err(LogError::io("open segment", &path))?;
    let mut bytes = read_header(&file).map_err(LogError::io("read segment", &path))?;
    let is_valid = |bytes: &[u8]| SegmentHeader::decode(bytes, &path).is_ok();
    let flip = |bytes: &mut [u8], bit: usize| bytes[bit / 8] ^= 1 << (bit % 8);
    let mut corrected = None;
    for bit in 0..if is_valid(&bytes) { 0 } else { 8 * bytes.len() } {
        flip(&mut bytes, bit);
        if is_valid(&bytes) {
            corrected = Some(bytes.clone());
            break;
        }
        flip(&mut bytes, bit);
    }
    let (header, stored_key) = SegmentHeader::decode(&bytes, &path)?;
    if header.seq != seq {
        let reason = format!("its header says that it is segment {}", header.seq);
        return Err(LogError::NotASegment { file: path, reason });
    }
    if !(DATA_START..=u64::from(u32::MAX)).contains(&header.capacity) {
        let reason = format!("its header names a capacity of {} bytes", header.capacity);
        return Err(LogError::NotASegment { file: path, reason });
    }
    let (salt, key) = (header.salt(), SegmentKey::open(stored_key, keyring, &path)?);
    let file = SegmentFile { seq, path, file, salt, capacity: header.capacity, key };
    Ok(Opened { file, header, corrected })
}

/// Creates a file of zeros, to be used as a segment later. It gets its name only after it is
/// synced.
pub(crate) fn create_spare(path: &Path, capacity: u64) -> Result<(), LogError> {
    create_spare_in_steps(path, capacity, capacity, |_| {})
}

/// Opens an empty file for reading and writing. An existing file loses its content.
pub(crate) fn create_file(path: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).write(true).create(true).truncate(true).open(path)
}

/// Like [`create_spare`], but syncs after every `step_bytes`. Between two steps, calls `pause` with
/// the time that the last one took.
pub(crate) fn create_spare_in_steps(
    path: &Path,
    capacity: u64,
    step_bytes: u64,
    mut pause: impl FnMut(Duration),
) -> Result<(), LogError> {
    let temporary = path.with_extension("tmp");
    let file = create_file(&temporary).map_err(LogError::io("create segment", &temporary))?;
    let mut fill = || {
        let mut offset = 0;
        loop {
            let (begun, end) = (Instant::now(), capacity.min(offset + step_bytes));
            fill_with_zeros(&file, offset, end)?;
            if end == capacity {
                return file.sync_all();
            }
            file.sync_data()?;
            pause(begun.elapsed());
            offset = end;
        }
    };
    fill()
        .and_then(|()| fs::rename(&temporary, path))
        .map_err(LogError::io("prepare segment", &temporary))
}

/// Makes a used spare equal to a new one. Writes only the parts that are not zeros yet, and syncs after
/// every `step_bytes` of them. Meanwhile, the file has a temporary name, so a crash does not leave a spare
/// whose header hides the rest.
pub(crate) fn wipe_spare(
    dir: &Path,
    path: &Path,
    capacity: u64,
    step_bytes: u64,
) -> io::Result<()> {
    let temporary = path.with_extension("tmp");
    fs::rename(path, &temporary)?;
    sync_dir(dir)?;
    let file = OpenOptions::new().read(true).write(true).open(&temporary)?;
    if file.metadata()?.len() != capacity {
        return Err(io::Error::other("the file does not have the size of a segment"));
    }
    let mut buf = vec![0; ZEROS.len()];
    let mut unsynced = 0;
    for offset in (0..capacity).step_by(ZEROS.len()) {
        let len = read_up_to(&file, &mut buf, offset)?;
        if buf[..len] != ZEROS[..len] {
            file.write_all_at(&ZEROS[..len], offset)?;
            unsynced += len as u64;
        }
        if step_bytes <= unsynced {
            file.sync_data()?;
            unsynced = 0;
        }
    }
    file.sync_data()?;
    fs::rename(&temporary, path)
}

/// Turns a spare file into the segment that `header` describes. Durable on return.
pub(crate) fn activate(
    dir: &Path,
    spare: &Path,
    header: SegmentHeader,
    key: Option<SegmentKey>,
) -> Result<SegmentFile, LogError> {
    let path = path_of(dir, header.seq);
    let file = OpenOptions::new()
        .read(true)
        .write(true)
        .open(spare)
        .map_err(LogError::io("open spare segment", spare))?;
    file.write_all_at(&header.encode(key.as_ref().map(SegmentKey::stored)), 0)
        .and_then(|()| file.sync_data())
        .and_then(|()| fs::rename(spare, &path))
        .and_then(|()| sync_dir(dir))
        .map_err(LogError::io("start segment", &path))?;
    let SegmentHeader { seq, capacity, .. } = header;
    Ok(SegmentFile { seq, path, file, salt: header.salt(), capacity, key })
}

/// Overwrites `from..to` with zeros, extending the file if necessary. Does not sync.
pub(crate) fn fill_with_zeros(file: &File, from: u64, to: u64) -> io::Result<()> {
    let mut offset = from;
    while offset < to {
        let len = usize::try_from(to - offset).unwrap_or(usize::MAX).min(ZEROS.len());
        file.write_all_at(&ZEROS[..len], offset)?;
        offset += len as u64;
    }
    Ok(())
}

/// Reads until `buf` is full or the file ends; returns the number of bytes read.
pub(crate) fn read_up_to(file: &File, buf: &mut [u8], offset: u64) -> io::Result<usize> {
    let mut read = 0;
    while read < buf.len() {
        match file.read_at(&mut buf[read..], offset + read as u64) {
            Ok(0) => break,
            Ok(n) => read += n,
            Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
            Err(e) => return Err(e),
        }
    }
    Ok(read)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_segment_of_a_log_has_a_different_salt() {
        let salts: BTreeSet<u32> = (0..50_000)
            .map(|seq| SegmentHeader { seq, log_id: 77, capacity: 0, prev_end: 0 }.salt())
            .collect();
        assert_eq!(salts.len(), 50_000);
    }

    #[test]
    fn file_names_round_trip() {
        let dir = Path::new("x");
        for seq in [1, 42, 99_999_999, u32::MAX] {
            let path = path_of(dir, seq);
            assert_eq!(seq_of(path.file_name().unwrap().to_str().unwrap()), Some(seq));
        }
        for name in ["watermark", "1.log", "0000000x.log", "00000001.log.tmp", "99999999999.log"] {
            assert_eq!(seq_of(name), None, "{name}");
        }
    }
}
