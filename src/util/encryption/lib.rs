//! The keys and ciphers of an encrypted data directory.
//!
//! The operator's *master key* (`master`) encrypts the directory's *data keys* (`keyring`). Each file has a
//! random *file key*, which a data key encrypts in the file's own header (`file_key`). So files can be
//! renamed and linked, and a new master key rewrites only the keyring.
//!
//! All cryptography is that of aws-lc-rs (`cipher`).

mod cipher;
mod error;
mod file_key;
mod keyring;
mod master;
mod small_files;
mod source;

pub use crate::{
    cipher::{RecordCipher, StreamCipher, TRAILER_BYTES},
    error::{Damaged, KeyError},
    file_key::{FileKey, HEADER_BYTES},
    keyring::{DataKeyId, DataKeyInfo, KeyUse, Keyring},
    master::{MasterKeyId, MasterKeys},
    small_files::{SmallFile, SmallFiles},
    source::{KeySource, forbid_core_dumps},
};

#[cfg(test)]
mod tests;
