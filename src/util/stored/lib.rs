//! The interface through which `tombolo dump` reads data directories.
//!
//! The server implements it (`src/server/stored.rs`), and the commands use it. So neither depends on
//! the other, and the commands do not contain the storage engine.

use std::{path::Path, time::SystemTime};

use bytes::Bytes;
use tombolo_core::{ShardId, element::Kind};
use tombolo_encryption::Keyring;

/// Opens a namespace in a data directory that no running node uses. `shards`: those to read; all if
/// it is empty. Blocking.
pub type OpenStored = fn(
    dir: &Path,
    keyring: Option<Keyring>,
    namespace: &str,
    shards: &[ShardId],
) -> Result<Box<dyn StoredNamespace>, ReadError>;

/// Entries in the order of their keys and elements. Blocking; ends after the first error.
pub type Entries = Box<dyn Iterator<Item = Result<Entry, ReadError>>>;

/// A namespace in a data directory.
pub trait StoredNamespace: Send {
    /// Why the entries may be incomplete or wrong, for the user; empty if they are not.
    fn gaps(&self) -> &[String];

    /// The entries with this key prefix, from the key `start` on.
    fn entries(self: Box<Self>, prefix: Bytes, start: Bytes) -> Entries;
}

/// A key with its values, or with one element of its typed value. `field` is the path in a map.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Entry {
    /// Concurrent values with their expiry times, from the oldest. None if all are deleted.
    Values { key: Bytes, values: Vec<(Bytes, Option<SystemTime>)> },
    /// A member of a set, or all of a register, flag, maximum or minimum.
    Element {
        key: Bytes,
        field: Vec<String>,
        kind: Kind,
        value: Bytes,
        expires_at: Option<SystemTime>,
    },
    /// The sum of all shares of a counter.
    Counter { key: Bytes, field: Vec<String>, sum: i128, expires_at: Option<SystemTime> },
}

/// Why a namespace cannot be read, with a message for the user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReadError {
    /// The directory has no namespace of this name.
    NoNamespace(String),
    /// The directory lacks some of the shards to read.
    LacksShards(String),
    /// The directory is missing, in use or damaged.
    Unreadable(String),
}
