//! Access control: reads the policy that this node has applied, and changes its entries.
//!
//! Any region may change entries. Concurrent changes merge into the more restrictive entry
//! ([`tombolo_core::access`]), so neither needs the other regions.
//!
//! Not here: which changes an administrator may make (`tombolo-service`).

use std::sync::Arc;

use tokio::time::Instant;
use tombolo_core::{
    Content, DecodeError, HybridTime, NamespaceId, Record, VersionVector,
    access::AccessPolicy,
    catalog::{Entry, Namespace, access_bytes, access_key, access_keys, merged},
    command::{Check, Condition, Operation, Write, WriteOutcome},
};

use super::view::read_records;
use crate::{error::ShardError, read::Consistency, shard::Shard, shards::Shards};

/// Limit on attempts to change an entry while others change it.
const ATTEMPTS: usize = 8;

/// The reason an entry was not changed.
#[derive(Debug, thiserror::Error)]
pub enum AccessError {
    /// See [`ShardError`].
    #[error(transparent)]
    Shard(#[from] ShardError),
    /// Choose another name.
    #[error("{0} already exists")]
    Exists(String),
    /// Check the name.
    #[error("there is no {0}")]
    NotFound(String),
    /// Correct the request.
    #[error("{0}")]
    Invalid(String),
    /// Upgrade this node.
    #[error("a node with a newer version has written the entry: {0}")]
    Unreadable(#[from] DecodeError),
    /// Try again later.
    #[error("the entry is being changed by many requests at once")]
    Overloaded,
}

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

fn versions_of<T: Entry>(record: &Record, now: HybridTime) -> Result<Option<T>, DecodeError> {
    merged(record.live_at(now).map(|(_, data)| data.clone()))
}

impl Shards {
    /// The policy with all changes that this region has acknowledged. Runs on the leader of the
    /// catalog's shard; on other nodes it fails with [`ShardError::NotLeader`].
    ///
    /// # Errors
    /// See [`ShardError`].
    pub async fn latest_access_policy(
        &self,
        deadline: Instant,
    ) -> Result<Arc<AccessPolicy>, ShardError> {
        let (shard, consistency) = (self.catalog_shard(), Consistency::Linearizable);
        shard.prepare_read(NamespaceId::ACCESS, &consistency, deadline).await?;
        self.reload_access_policy()?;
        Ok(self.catalog().access_policy())
    }

    /// Replaces an entry by the result of `change`, which gets the current one, and can rely on the
    /// current [`access_policy`](super::Catalog::access_policy). Runs on the leader, like
    /// [`latest_access_policy`](Self::latest_access_policy).
    ///
    /// # Errors
    /// See [`AccessError`]. `change` can return every error.
    pub async fn change_access<T: Entry>(
        &self,
        id: &T::Id,
        deadline: Instant,
        change: impl Fn(Option<T>) -> Result<T, AccessError>,
    ) -> Result<T, AccessError> {
        let (shard, key) = (self.catalog_shard(), access_key::<T>(id));
        for _ in 0..ATTEMPTS {
            self.latest_access_policy(deadline).await?;
            let record = shard.record(NamespaceId::ACCESS, &key).await?.unwrap_or_default();
            let entry = change(versions_of(&record, shard.clock().now())?)?;
            let context: VersionVector = record.context().clone();
            let condition = Condition::ContextCurrent(context.clone());
            let content = Content::value(access_bytes(&entry));
            let write = Write {
                checks: vec![Check { key: key.clone(), condition }],
                operations: vec![Operation { key: key.clone(), content, context: Some(context) }],
                ..Write::new(&Namespace::access())
            };
            if let WriteOutcome::Written(_) = shard.write(&write, deadline).await?.outcome {
                self.reload_access_policy()?;
                return Ok(entry);
            }
        }
        Err(AccessError::Overloaded)
    }
}
