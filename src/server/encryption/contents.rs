//! Checks that the files of a data directory agree with its keyring, or with the lack of one. Otherwise
//! intact files would be taken for damaged ones.

use std::{
    fs::{self, File},
    io::{self, Read as _},
    path::{Path, PathBuf},
};

use anyhow::Context;
use tombolo_encryption::{FileKey, HEADER_BYTES, KeyError, Keyring, SmallFile};

use crate::{assignment, ballast, migrate, refusal::refuse};

/// A file that every data store has, and its start without encryption.
const STORE_FILE: &str = "data/db/CURRENT";
const PLAIN_STORE: &[u8] = b"MANIFEST-";
/// What a directory may have and still count as empty, apart from hidden files.
const WITHOUT_DATA: [&str; 5] =
    ["lost+found", "keyring.new", migrate::FIRST_LEVEL_FILE, assignment::ID_FILE, ballast::FILE];

/// For a directory without a keyring.
pub(super) fn check_not_encrypted(dir: &Path) -> Result<(), KeyError> {
    headers(dir).next().map_or(Ok(()), |_| Err(KeyError::LostKeyring { dir: dir.to_owned() }))
}

pub(super) fn check_keyring(dir: &Path, keyring: &Keyring) -> anyhow::Result<()> {
    let (name, [first, second]) = (dir.display(), Keyring::FILES);
    if start_of(&dir.join(STORE_FILE)).is_some_and(|it| it.starts_with(PLAIN_STORE)) {
        refuse!(
            "{name} has a keyring, but its data store is not encrypted: move the files {first} and \
             {second} away, and start without a master key"
        );
    }
    // A single file may be damaged.
    let (own, foreign): (Vec<_>, Vec<_>) =
        headers(dir).partition(|header| FileKey::from_header(keyring, header).is_ok());
    if own.len() < foreign.len() {
        refuse!(
            "the keyring in {name} is that of another directory, or older than the data: put the \
             right files {first} and {second} back, or replace the node as after the loss of its disk"
        );
    }
    Ok(())
}

pub(super) fn check_empty(dir: &Path) -> anyhow::Result<()> {
    let name = dir.display();
    if let Some(file) = any_file(dir).with_context(|| format!("cannot list {name}"))? {
        refuse!(
            "only an empty data directory can become encrypted, and {name} has the unencrypted file \
             {}: to start as before, remove storage.key_file or storage.key_command; to encrypt the \
             data, let a new node with a key and an empty directory join the region (--join), and \
             then remove this one",
            file.display()
        );
    }
    Ok(())
}

/// Empty directories do not count: they may lead to other disks.
fn any_file(dir: &Path) -> io::Result<Option<PathBuf>> {
    if !dir.try_exists()? {
        return Ok(None);
    }
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if name.starts_with('.') || WITHOUT_DATA.contains(&&*name) {
            continue;
        }
        let found = if path.is_dir() { any_file(&path)? } else { Some(path) };
        if found.is_some() {
            return Ok(found);
        }
    }
    Ok(None)
}

/// The headers of the encrypted files that have fixed names.
fn headers(dir: &Path) -> impl Iterator<Item = Vec<u8>> {
    let names = SmallFile::ALL.map(SmallFile::name).into_iter().chain([STORE_FILE]);
    let starts = names.filter_map(move |name| start_of(&dir.join(name)));
    starts.filter(|start| FileKey::data_key_in(start).is_some())
}

fn start_of(file: &Path) -> Option<Vec<u8>> {
    let mut start = Vec::new();
    File::open(file).ok()?.take(HEADER_BYTES as u64).read_to_end(&mut start).ok()?;
    Some(start)
}
