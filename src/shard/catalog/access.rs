//! Reads the users, roles and tokens that this node has applied.

use tombolo_core::{
    DecodeError, HybridTime, NamespaceId, Record,
    access::AccessPolicy,
    catalog::{Entry, access_keys, merged},
};

use super::view::read_records;
use crate::{error::ShardError, shard::Shard};

/// Reads the policy from this node's replica.
pub(super) fn read_access_policy(
    shard: &Shard,
    now: HybridTime,
) -> Result<AccessPolicy, ShardError> {
    let (users, roles) = (read_entries(shard, now)?, read_entries(shard, now)?);
    Ok(AccessPolicy::new(users, roles, read_entries(shard, now)?))
}

/// Entries that cannot be read are omitted, with all of their versions: they grant nothing.
pub(super) fn read_entries<T: Entry>(shard: &Shard, now: HybridTime) -> Result<Vec<T>, ShardError> {
    let records = read_records(shard, NamespaceId::ACCESS, access_keys::<T>())?;
    let entry = |(key, record): (bytes::Bytes, Record)| match versions_of(&record, now) {
        Ok(entry) => entry,
        Err(error) => {
            tracing::error!(?key, %error, "ignored an invalid entry of access control");
            None
        }
    };
    Ok(records.into_iter().filter_map(entry).collect())
}

/// The entry in a record, with its concurrent versions merged.
pub fn versions_of<T: Entry>(record: &Record, now: HybridTime) -> Result<Option<T>, DecodeError> {
    merged(record.live_at(now).map(|(_, data)| data.clone()))
}
