//! Reverses the duplicated additions that no change has reversed on its arrival.
//!
//! Not here: the rules ([`tombolo_core::command::Trail`]), and how long results are kept (`requests`).

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use tombolo_core::{
    NamespaceId, RequestId,
    command::{ResultsChange, Reverse},
    merkle::position_of,
};
use tombolo_shard::{Shard, ShardError, catalog::Namespaces};
use tombolo_storage::{ShardStore, StorageError};
use tombolo_tasks::blocking;

/// A command takes no further request once it has this many additions.
const ADDITIONS_PER_COMMAND: usize = 128;

/// The requests of one command, and the share of each of their additions.
#[derive(Default)]
struct Due {
    requests: Vec<RequestId>,
    shares: Vec<u64>,
}

/// Searches for them, if the shard expects any. The cleanup of results finds what this leaves.
pub(super) async fn reverse(shard: &Shard, catalog: &Namespaces) -> Result<(), ShardError> {
    if !shard.take_expected_duplicates() || shard.is_sealed() {
        return Ok(());
    }
    let store = shard.store().clone();
    for (id, commands) in blocking(move || find_due(&store)).await? {
        let Some(namespace) = catalog.with_id(id).filter(|_| shard.policies().holds(id)) else {
            continue;
        };
        for Due { requests, shares } in commands {
            let store = shard.store().clone();
            let Some(shares) = blocking(move || find_keys(&store, id, shares)).await? else {
                shard.expect_duplicates();
                break;
            };
            let (stable, members) = shard.holders().collectable(id);
            let reverse = Reverse { requests, shares, stable: stable.get(shard.actor()), members };
            shard.change_results(namespace, ResultsChange::Reverse(reverse)).await?;
        }
    }
    Ok(())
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
