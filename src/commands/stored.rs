//! The records that `dump` reads from a region or from a data directory.

use crate::exit::Failure;
use bytes::Bytes;
use std::time::SystemTime;
use tombolo_core::element::Kind;
use tombolo_load::lines::{Expiry, Record};
use tombolo_stored::{Entry, ReadError};

/// A key with its values, or with one element of its typed value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StoredRecord {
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

impl From<ReadError> for Failure {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::NoNamespace(text) | ReadError::LacksShards(text) => Self::Usage(text),
            ReadError::Unreadable(text) => Self::Other(text),
        }
    }
}

impl StoredRecord {
    /// `None` for a key without values.
    pub(crate) fn of_entry(entry: Entry) -> Option<Self> {
        match entry {
            Entry::Values { key, values } => Self::of_values(key, values),
            Entry::Element { key, field, kind, value, expires_at } => {
                Some(Self::of_element(key, field, kind, value).expiring(expires_at))
            }
            Entry::Counter { key, field, sum, expires_at } => {
                Some(Self::of_counter(key, field, sum).expiring(expires_at))
            }
        }
    }

    /// Concurrent values with their expiry times, from the oldest. `None` if there are none.
    pub(crate) fn of_values(
        key: Bytes,
        mut values: Vec<(Bytes, Option<SystemTime>)>,
    ) -> Option<Self> {
        let (value, expires_at) = values.pop()?;
        let expiry = expires_at.map(Expiry::At);
        let record = Record { expiry, siblings: values, ..Record::new(key, value) };
        Some(Self { record, remark: None })
    }

    /// A member of a set, or all of a register, flag, maximum or minimum.
    pub(crate) fn of_element(key: Bytes, field: Vec<String>, kind: Kind, value: Bytes) -> Self {
        // Outside of maps, a region returns a maximum or minimum as plain bytes.
        let is_plain = field.is_empty() && matches!(kind, Kind::Max | Kind::Min);
        let record = Record { kind: (!is_plain).then_some(kind), field, ..Record::new(key, value) };
        Self { record, remark: None }
    }

    /// The same element with a deadline.
    #[must_use]
    pub(crate) fn expiring(mut self, time: Option<SystemTime>) -> Self {
        self.record.expiry = time.map(Expiry::At);
        self
    }

    pub(crate) fn of_counter(key: Bytes, field: Vec<String>, sum: i128) -> Self {
        let nearest = sum.clamp(i64::MIN.into(), i64::MAX.into());
        let counter = Self::of_element(key, field, Kind::Counter, nearest.to_string().into());
        Self { remark: (nearest != sum).then_some(Remark::Saturated), ..counter }
    }
}
