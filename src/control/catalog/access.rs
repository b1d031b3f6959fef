//! Changes users, roles and tokens, which are in the catalog's shard.
//!
//! Any region may change entries. Concurrent changes merge into the more restrictive entry
//! ([`tombolo_core::access`]), so neither needs the other regions.
//!
//! Not here: which changes an administrator may make (`tombolo-service`).

use std::{collections::BTreeMap, sync::Arc};

use tokio::time::Instant;
use tombolo_core::{
    Content, DecodeError, NamespaceId, VersionVector,
    access::AccessPolicy,
    catalog::{Entry, Namespace, access_bytes, access_key},
    command::{Check, Condition, Operation, Write, WriteOutcome},
};
use tombolo_shard::{
    Consistency, ShardError,
    catalog::{ProtectedNode, versions_of},
};

use super::CatalogWriter;

/// Runs of a node's process whose heads of the audit log are kept.
const RUNS_MAX: usize = 64;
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
    /// A token needs a user. A name in `access.admins` is not a user yet.
    #[error("there is no user `{0}`; create it with `tombolo ctl access user create`")]
    NoOwner(String),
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

impl CatalogWriter {
    /// The policy with all changes that this region has acknowledged. Runs on the leader of the
    /// catalog's shard; on other nodes it fails with [`ShardError::NotLeader`].
    ///
    /// # Errors
    /// See [`ShardError`].
    pub async fn latest_access_policy(
        &self,
        deadline: Instant,
    ) -> Result<Arc<AccessPolicy>, ShardError> {
        let (shard, consistency) = (self.shards.catalog_shard(), Consistency::Linearizable);
        shard.prepare_read(NamespaceId::ACCESS, &consistency, deadline).await?;
        self.shards.reload_access_policy()?;
        Ok(self.shards.catalog().access_policy())
    }

    /// Replaces an entry by the result of `change`, which gets the current one, and can rely on the
    /// current [`access_policy`](tombolo_shard::catalog::Catalog::access_policy). Runs on the leader, like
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
        let (shard, key) = (self.shards.catalog_shard(), access_key::<T>(id));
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
                self.shards.reload_access_policy()?;
                return Ok(entry);
            }
        }
        Err(AccessError::Overloaded)
    }

    /// Records that a node has access control, and the head of its audit log. `run` is the start of
    /// its process. Runs on the leader, like [`latest_access_policy`](Self::latest_access_policy).
    ///
    /// # Errors
    /// See [`AccessError`].
    pub async fn record_protected(
        &self,
        name: &str,
        run: u64,
        head: Option<&str>,
        deadline: Instant,
    ) -> Result<(), AccessError> {
        let record = |present: Option<ProtectedNode>| {
            let new = || ProtectedNode { name: name.to_owned(), heads: BTreeMap::new() };
            let mut node = present.unwrap_or_else(new);
            node.heads.extend(head.map(|head| (run, head.to_owned())));
            while RUNS_MAX < node.heads.len() {
                node.heads.pop_first();
            }
            Ok(node)
        };
        self.change_access(name, deadline, record).await.map(drop)
    }
}
