//! Searches the files of nodes for texts, to show where data is and where it is not.
//!
//! Files may disappear meanwhile. Any other I/O error fails the search. Compression hides a text that
//! repeats a part of itself, so use random ones.

use std::io;
use std::path::{Path, PathBuf};

use tombolo_encryption::{FileKey, HEADER_BYTES, Keyring};
use tombolo_files::if_found;

use crate::key_file::KeyFile;
use crate::layout::Layout;

const ZEROS: [u8; 4096] = [0; 4096];

/// Whether a file of a region has a text, also after decrypting it.
pub(crate) fn region_has(layout: &Layout, region: &str, text: &str) -> io::Result<bool> {
    for node in layout.nodes_of(region) {
        let keyring = keyring_of(&node.data_dir())?;
        if !files_with(&node.directory, keyring.as_ref(), &[text])?.is_empty() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The keyring of a data directory whose key is [beside](KeyFile::beside) it; `None` if it is not
/// encrypted.
pub fn keyring_of(data_dir: &Path) -> io::Result<Option<Keyring>> {
    let needed = Keyring::needed_master_key(data_dir).map_err(io::Error::other)?;
    needed.map(|_| KeyFile::beside(data_dir).open_keyring(data_dir)).transpose()
}

/// The files below a directory whose [`contents`] have any of the texts.
pub fn files_with(
    dir: &Path,
    keyring: Option<&Keyring>,
    texts: &[&str],
) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for path in files_below(dir)? {
        let bytes = contents(&path, keyring)?;
        if texts.iter().any(|text| memchr::memmem::find(&bytes, text.as_bytes()).is_some()) {
            found.push(path);
        }
    }
    Ok(found)
}

pub fn files_below(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in if_found(std::fs::read_dir(dir))?.into_iter().flatten() {
        let Some(path) = if_found(entry)?.map(|it| it.path()) else { continue };
        if path.is_dir() {
            found.extend(files_below(&path)?);
        } else {
            found.push(path);
        }
    }
    Ok(found)
}

/// The bytes of a file, followed by what the keyring decrypts of them.
pub fn contents(path: &Path, keyring: Option<&Keyring>) -> io::Result<Vec<u8>> {
    let file = if_found(std::fs::read(path))?.unwrap_or_default();
    let decrypted = keyring.and_then(|keyring| decrypt(keyring, &file));
    // Most of a log segment is zeros, and skipping them is faster than searching them.
    let blocks = file.chunks(ZEROS.len()).filter(|block| *block != ZEROS);
    Ok(Vec::from_iter(blocks.chain(decrypted.as_deref())).concat())
}

fn decrypt(keyring: &Keyring, file: &[u8]) -> Option<Vec<u8>> {
    tombolo_raftlog::decrypt_segment(keyring, file)
        .or_else(|| FileKey::decrypt_file(keyring, file).ok())
        .or_else(|| decrypt_store_file(keyring, file))
}

fn decrypt_store_file(keyring: &Keyring, file: &[u8]) -> Option<Vec<u8>> {
    let cipher = FileKey::from_header(keyring, file).ok()?.stream_cipher();
    let mut content = file[HEADER_BYTES..].to_vec();
    cipher.apply(0, &mut content);
    Some(content)
}
