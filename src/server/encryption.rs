//! A node's part in encryption at rest.
//!
//! `start` checks the master key against the `contents` of the data directory. While the node runs, `keys`
//! follows the master key and reports the status, and `renewal` replaces older data keys.
//!
//! Invariants:
//! * Nothing is written to a directory before its master key is checked.
//! * The keyring is the first file of an encrypted directory, and changes only under the directory's lock.
//!
//! Not here: ciphers and formats (`tombolo_encryption`).

mod contents;
mod keys;
mod renewal;
mod start;

pub use self::start::KeyProblem;
pub(crate) use self::{
    keys::NodeKeys,
    renewal::Renewal,
    start::{CheckedKey, DirectoryKeys},
};
