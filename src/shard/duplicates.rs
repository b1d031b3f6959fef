//! Stores the results of requests that a repair receives, and reverses the duplicated additions that no
//! change has reversed on its arrival.
//!
//! Not here: the rules ([`tombolo_core::command::Trail`]), and how long results are kept (`collect`).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::Ordering,
    time::Duration,
};

use bytes::Bytes;
use tokio::time::Instant;
use tombolo_core::{
    Command, NamespaceId, RequestId,
    catalog::Namespace,
    command::{ChangeResults, ResultsChange, Reverse},
    merkle::position_of,
};
use tombolo_storage::{ShardStore, StorageError};
use tombolo_tasks::blocking;

use crate::{catalog::Namespaces, error::ShardError, shard::Shard};

/// A command takes no further request once it has this many additions.
const ADDITIONS_PER_COMMAND: usize = 128;
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(30);

/// The requests of one command, and the share of each of their additions.
#[derive(Default)]
struct Due {
    requests: Vec<RequestId>,
    shares: Vec<u64>,
}

impl Shard {
    /// # Errors
    /// See [`ShardError`]. Safe to repeat.
    pub async fn change_results(
        &self,
        namespace: &Namespace,
        change: ResultsChange,
    ) -> Result<(), ShardError> {
        let (&Namespace { id: namespace, rule, .. }, deadline) =
            (namespace, Instant::now() + PROPOSAL_TIMEOUT);
        let time = match change {
            ResultsChange::Keep(_) => {
                self.check_headroom()?;
                self.clock().now()
            }
            ResultsChange::Reverse(_) => {
                self.require_trusted(deadline).await?;
                self.next_timestamp(deadline).await?
            }
        };
        let command = ChangeResults { namespace, rule, local: self.actor(), time, change };
        // After an erasure, not even the Raft log may have the command.
        if self.stage_of(namespace).takes_repairs() {
            self.propose(&Command::ChangeResults(Box::new(command)), deadline).await?;
        }
        Ok(())
    }

    /// Makes the next cleanup search for additions to reverse.
    pub fn expect_duplicates(&self) {
        self.inner.expects_duplicates.store(true, Ordering::Release);
    }

    /// Makes that search, if it is due. The cleanup of results finds what it leaves.
    pub(crate) async fn reverse_duplicates(&self, catalog: &Namespaces) -> Result<(), ShardError> {
        if !self.inner.expects_duplicates.swap(false, Ordering::AcqRel) || self.is_sealed() {
            return Ok(());
        }
        let store = self.store().clone();
        for (id, commands) in blocking(move || find_due(&store)).await? {
            let Some(namespace) = catalog.with_id(id).filter(|_| self.holds(id)) else { continue };
            for Due { requests, shares } in commands {
                let store = self.store().clone();
                let Some(shares) = blocking(move || find_keys(&store, id, shares)).await? else {
                    self.expect_duplicates();
                    break;
                };
                let (stable, members) = self.collectable(id);
                let reverse =
                    Reverse { requests, shares, stable: stable.get(self.actor()), members };
                self.change_results(namespace, ResultsChange::Reverse(reverse)).await?;
            }
        }
        Ok(())
    }
}

fn find_due(store: &ShardStore) -> Result<BTreeMap<NamespaceId, Vec<Due>>, StorageError> {
    let (frontiers, mut found) = (store.frontiers(), BTreeMap::<_, Vec<Due>>::new());
    store.each_request_result(|request, result| {
        if let Some(trail) = result.trail.as_ref().filter(|trail| !trail.duplicates.is_empty())
            && let Some(frontier) = frontiers.get(&trail.namespace)
            && (result.winner(frontier).is_some()
                || !result.orphans(frontier, &store.closed(trail.namespace)).is_empty())
        {
            let commands = found.entry(trail.namespace).or_default();
            let mut due =
                commands.pop_if(|it| it.shares.len() < ADDITIONS_PER_COMMAND).unwrap_or_default();
            due.requests.push(request);
            due.shares.extend(trail.additions.iter().map(|it| it.share));
            commands.push(due);
        }
        true
    })?;
    Ok(found)
}

/// The keys at these positions of the Merkle tree; `None` while a repair is folded in.
fn find_keys(
    store: &ShardStore,
    namespace: NamespaceId,
    positions: Vec<u64>,
) -> Result<Option<Vec<Bytes>>, StorageError> {
    let (snapshot, mut keys) = (store.namespace_snapshot(namespace), Vec::new());
    if !snapshot.is_exact() {
        return Ok(None);
    }
    for position in BTreeSet::from_iter(positions) {
        let [high, low, ..] = position.to_be_bytes();
        let in_leaf =
            snapshot.leaf(u16::from_be_bytes([high, low]))?.into_iter().map(|(key, _)| key);
        keys.extend(in_leaf.filter(|key| position_of(key) == position));
    }
    Ok(Some(keys))
}
