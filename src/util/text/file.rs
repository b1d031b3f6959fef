//! Reads whole files, up to a limit.

use std::{
    fs::File,
    io::{self, Read},
    path::Path,
};

use bytesize::ByteSize;

use crate::encoding::decode;

/// Maximum size of a file with settings, tokens, keys or certificates.
pub const SMALL_FILE_BYTES_MAX: u64 = 4 << 20;

/// Why a file cannot be read. The message is meant to follow the file's name.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("it is larger than the limit of {} ({limit} bytes)", ByteSize(*limit))]
    TooLarge { limit: u64 },
    #[error("line {line} is not UTF-8; save the file as UTF-8")]
    NotText { line: usize },
    #[error("it is UTF-32, or UTF-16 without a byte order mark; save the file as UTF-8")]
    OtherEncoding,
}

impl ReadError {
    /// Whether the file does not exist.
    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::Io(error) if error.kind() == io::ErrorKind::NotFound)
    }
}

/// Returns the bytes of `input` unchanged, if there are at most `limit`.
pub fn read_from(input: impl Read, limit: u64) -> Result<Vec<u8>, ReadError> {
    let mut bytes = Vec::new();
    let count = input.take(limit.saturating_add(1)).read_to_end(&mut bytes)?;
    if limit < count as u64 { Err(ReadError::TooLarge { limit }) } else { Ok(bytes) }
}

/// Like [`read_from`], for a file.
pub fn read(path: impl AsRef<Path>, limit: u64) -> Result<Vec<u8>, ReadError> {
    read_from(File::open(path)?, limit)
}

/// Returns the text of `input` as [`decode`] does, if it has at most `limit` bytes.
pub fn read_text_from(input: impl Read, limit: u64) -> Result<String, ReadError> {
    decode(&read_from(input, limit)?)
}

/// Like [`read_text_from`], for a file.
pub fn read_text(path: impl AsRef<Path>, limit: u64) -> Result<String, ReadError> {
    read_text_from(File::open(path)?, limit)
}

/// Returns the text of a file with certificates or keys in PEM format.
///
/// Files that were concatenated have a byte order mark in the middle, which would hide the block after
/// it. The text between blocks has no meaning, so it need not be UTF-8.
pub fn read_pem(path: impl AsRef<Path>) -> Result<String, ReadError> {
    let bytes = read(path, SMALL_FILE_BYTES_MAX)?;
    let text = match decode(&bytes) {
        Err(ReadError::NotText { .. }) => decode(String::from_utf8_lossy(&bytes).as_bytes()),
        result => result,
    };
    Ok(text?.replace('\u{feff}', ""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endless_input_is_refused_with_the_limit() {
        let error = read_from(io::repeat(b'a'), 2048).unwrap_err().to_string();
        assert_eq!(error, "it is larger than the limit of 2.0 KiB (2048 bytes)");
        assert_eq!(read_from(&b"ab"[..], 2).unwrap(), b"ab");
        assert!(read("/no/such/file", 1).unwrap_err().is_not_found());
    }
}
