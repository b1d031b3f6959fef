//! Removes the stored results of requests to erased namespaces. They have sums of counters, and hashes of
//! keys and values.
//!
//! Results are ordered by request, so finding them takes too long for the command that erases.

use std::{collections::BTreeSet, time::Duration};

use tokio::time::Instant;
use tombolo_core::{Command, NamespaceId, policy::Stage};
use tombolo_shard::Shard;
use tombolo_storage::{Quota, StorageError};
use tombolo_tasks::blocking;

/// What one command removes.
const STEP: Quota = Quota { items: 4096, bytes: 1 << 20 };
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns whether the replica has no such results left. Only a leader can remove them.
pub(super) async fn remove(
    shard: &Shard,
    erased: BTreeSet<NamespaceId>,
) -> Result<bool, StorageError> {
    // The region may become a holder again meanwhile.
    let replica = shard.clone();
    let is_erased =
        move |id| erased.contains(&id) && replica.policies().stage_of(id) == Stage::Absent;
    let mut search = shard.store().search_requests(move |_, result| {
        result.trail.as_ref().is_some_and(|it| is_erased(it.namespace))
    });
    while !search.is_done() {
        let found;
        (found, search) = blocking(move || search.step(STEP).map(|it| (it.items, search))).await?;
        if found.is_empty() {
            continue;
        }
        let (removal, deadline) =
            (Command::RemoveRequestResults(found), Instant::now() + PROPOSAL_TIMEOUT);
        if !shard.is_leader() || shard.propose(&removal, deadline).await.is_err() {
            return Ok(false);
        }
    }
    Ok(true)
}
