//! A problem with a master key is never damage: damaged data is set aside, and fetched again.

use std::{io, path::PathBuf};

use crate::MasterKeyId;

/// Why a keyring cannot be opened or changed. No message contains a key.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    #[error("cannot use the key in {origin}: {detail}")]
    Invalid { origin: String, detail: String },
    #[error("the key command failed: {0}")]
    Command(io::Error),
    #[error("the data directory {} is encrypted, and needs the master key {needed}", dir.display())]
    Missing { dir: PathBuf, needed: MasterKeyId },
    #[error(
        "the key in {origin} does not belong to this data directory: {} needs the master key {needed}, not {given}",
        dir.display()
    )]
    Wrong { origin: String, dir: PathBuf, needed: MasterKeyId, given: MasterKeyId },
    #[error(
        "both copies of the keyring in {} are damaged or missing, and the encrypted files cannot be \
         read without one: put the file `keyring` back, or replace the node as after the loss of its disk",
        dir.display()
    )]
    LostKeyring { dir: PathBuf },
    #[error("a newer release has written the keyring in {}", dir.display())]
    NewerFormat { dir: PathBuf },
    #[error("cannot access {}: {error}", path.display())]
    Io { path: PathBuf, error: io::Error },
}

/// Bytes that the directory's keys cannot decrypt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the encrypted data is damaged, or belongs to another data directory")]
pub struct Damaged;

impl From<Damaged> for io::Error {
    fn from(error: Damaged) -> Self {
        Self::new(io::ErrorKind::InvalidData, error)
    }
}
