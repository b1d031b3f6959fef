//! Reads the records of a dump from a region.

use crate::exit::Failure;
use crate::read_level::{AtLevel as _, ReadLevel};
use crate::stored::{Remark, StoredRecord};
use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};
use std::time::SystemTime;
use tombolo_client::proto::{DataType, KeyResult, Value, Version, value};
use tombolo_client::{Dot, Keyspace};
use tombolo_core::element::Kind;

pub(crate) type Records = BoxStream<'static, Result<StoredRecord, Failure>>;

/// The records with this key prefix, from the key `start` on.
pub(crate) fn read(
    keys: &Keyspace,
    prefix: Bytes,
    start: Bytes,
    consistency: ReadLevel,
) -> Records {
    let pages =
        keys.scan().prefix(prefix).range(start..).at_level(Some(consistency)).stream_pages();
    let records = |page| records_of(page).map(|all| stream::iter(all.into_iter().map(Ok)));
    pages.map(move |page| records(page?)).try_flatten().boxed()
}

fn records_of(
    KeyResult { key, mut versions, .. }: KeyResult,
) -> Result<Vec<StoredRecord>, Failure> {
    // Ties are broken by dot, so that every region has the same order.
    versions.sort_by_key(|version| (version.hybrid_time, version.dot.map(Dot::from)));
    let (mut values, mut elements) = (Vec::new(), Vec::new());
    for Version { value, expire_time, .. } in versions {
        let expires_at = expire_time.and_then(|it| SystemTime::try_from(it).ok());
        match value.unwrap_or_default() {
            Value { kind: Some(value::Kind::Data(data)), .. } => {
                values.push((data, expires_at));
            }
            value => {
                add_elements(&key, &[], (value, expires_at), DataType::Unspecified, &mut elements)?
            }
        }
    }
    // The order within a page differs from that of the pages if a field has several types.
    elements.sort_by_cached_key(|element| element.record.position());
    elements.extend(StoredRecord::of_values(key, values));
    Ok(elements)
}

fn add_elements(
    key: &Bytes,
    field: &[String],
    (value, expires_at): (Value, Option<SystemTime>),
    data_type: DataType,
    elements: &mut Vec<StoredRecord>,
) -> Result<(), Failure> {
    let element = |kind, value| {
        StoredRecord::of_element(key.clone(), field.to_vec(), kind, value).expiring(expires_at)
    };
    match value.kind {
        Some(value::Kind::Data(data)) => elements.push(match data_type {
            DataType::Register => element(Kind::Register, data),
            DataType::Max => element(Kind::Max, data),
            DataType::Min => element(Kind::Min, data),
            DataType::Unspecified => {
                StoredRecord { remark: Some(Remark::UnknownType), ..element(Kind::Register, data) }
            }
        }),
        Some(value::Kind::Counter(sum)) => {
            let counter = StoredRecord::of_counter(key.clone(), field.to_vec(), sum.into());
            let remark = value.saturated.then_some(Remark::Saturated);
            elements.push(StoredRecord { remark, ..counter }.expiring(expires_at));
        }
        Some(value::Kind::Set(set)) => {
            let mut times = set.expire_times.into_iter().map(|it| SystemTime::try_from(it).ok());
            for member in set.elements {
                let expires_at = times.next().flatten().filter(|&it| it != SystemTime::UNIX_EPOCH);
                elements.push(element(Kind::Set, member).expiring(expires_at));
            }
        }
        Some(value::Kind::Flag(on)) => elements.push(element(Kind::Flag, on.to_string().into())),
        Some(value::Kind::Map(map)) => {
            for inner in map.fields {
                let (data_type, path) = (inner.data_type(), [field, &[inner.name]].concat());
                let expires_at = inner.expire_time.and_then(|it| SystemTime::try_from(it).ok());
                let value = (inner.value.unwrap_or_default(), expires_at);
                add_elements(key, &path, value, data_type, elements)?;
            }
        }
        None => {
            let key = key.escape_ascii();
            return Err(Failure::Other(format!("key \"{key}\" has a value of an unknown type")));
        }
    }
    Ok(())
}
