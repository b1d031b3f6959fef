//! The interface through which `dump` reads data directories.
//!
//! This crate does not contain the storage engine. A program that does provides
//! [`crate::Io::open_stored`].

use crate::exit::Failure;
use crate::lines::{Expiry, Record};
use bytes::Bytes;
use std::path::Path;
use std::time::SystemTime;
use tombolo_core::element::Kind;

/// Opens a namespace in a data directory that no running node uses. Blocking.
pub type OpenStored = fn(dir: &Path, namespace: &str) -> Result<Box<dyn StoredNamespace>, Failure>;

/// Records in the order of their keys and elements. Blocking; ends after the first failure.
pub type StoredRecords = Box<dyn Iterator<Item = Result<StoredRecord, Failure>>>;

/// A namespace in a data directory.
pub trait StoredNamespace: Send {
    /// The records with this key prefix, from the key `start` on.
    fn records(self: Box<Self>, prefix: Bytes, start: Bytes) -> StoredRecords;
}

/// A key with its values, or with one element of its typed value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredRecord {
    pub(crate) record: Record,
    pub(crate) remark: Option<Remark>,
}

/// How a record differs from what the namespace holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Remark {
    /// The sum of the counter exceeds 64 bits.
    Saturated,
    /// The register may be a maximum or a minimum.
    UnknownType,
}

impl StoredRecord {
    /// Concurrent values with their expiry times, from the oldest. `None` if there are none.
    pub fn of_values(key: Bytes, mut values: Vec<(Bytes, Option<SystemTime>)>) -> Option<Self> {
        let (value, expires_at) = values.pop()?;
        let expiry = expires_at.map(Expiry::At);
        let record = Record { expiry, siblings: values, ..Record::new(key, value) };
        Some(Self { record, remark: None })
    }

    /// A member of a set, or all of a register, flag, maximum or minimum.
    pub fn of_element(key: Bytes, field: Vec<String>, kind: Kind, value: Bytes) -> Self {
        // Outside of maps, a region returns a maximum or minimum as plain bytes.
        let is_plain = field.is_empty() && matches!(kind, Kind::Max | Kind::Min);
        let record = Record { kind: (!is_plain).then_some(kind), field, ..Record::new(key, value) };
        Self { record, remark: None }
    }

    /// The same element with a deadline.
    #[must_use]
    pub fn expiring(mut self, time: Option<SystemTime>) -> Self {
        self.record.expiry = time.map(Expiry::At);
        self
    }

    pub fn of_counter(key: Bytes, field: Vec<String>, sum: i128) -> Self {
        let nearest = sum.clamp(i64::MIN.into(), i64::MAX.into());
        let counter = Self::of_element(key, field, Kind::Counter, nearest.to_string().into());
        Self { remark: (nearest != sum).then_some(Remark::Saturated), ..counter }
    }
}
