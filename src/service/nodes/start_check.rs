//! Runs a node's start check ([`StartCheck`]). Only leaders hear the other regions, so a follower asks its
//! leader, and then applies all that the leader has. In a running region, that takes two round trips.

use std::{sync::Arc, time::Duration};

use futures::future::{join_all, select_all};
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;
use tombolo_core::NamespaceId;
use tombolo_shard::{Consistency, Shard, StartCheck};
use tonic::{Status, metadata::MetadataMap};

use crate::edge::{gateway::Gateway, reason::Reason};

/// Metadata of `ReadIndex`: the leader must refuse until it has heard the other regions.
const HEARD_PEERS: &str = "x-tombolo-heard-peers";
/// A shard without a leader, or a link that fails halfway, must not block the node.
const TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Runs the check, unless `shutdown` fires first.
pub async fn check_start(gateway: Arc<Gateway>, shutdown: CancellationToken) {
    let shards = gateway.shards();
    let check = async {
        let replicas: Vec<_> = shards.local_replicas().collect();
        select_all(replicas.iter().map(|it| Box::pin(it.group().catch_up()))).await;
        shards.set_start_check(StartCheck::Running);
        let deadline = Instant::now() + TIMEOUT;
        if timeout_at(deadline, check_replicas(&gateway, deadline)).await.is_err() {
            tracing::warn!("serving before all shards were compared with the other regions");
        }
    };
    let ended = shutdown.run_until_cancelled(check).await;
    shards.set_start_check(ended.map_or(StartCheck::Abandoned, |()| StartCheck::Done));
}

async fn check_replicas(gateway: &Gateway, deadline: Instant) {
    let shards = gateway.shards();
    let replicas: Vec<_> = shards.local_replicas().collect();
    join_all(replicas.iter().map(|it| wait_for_peers(gateway, it, deadline))).await;
    // `follow_catalog` reports errors.
    let _ = (shards.reload_catalog(), shards.reload_access_policy());
    while let Some(shard) = shards.local_replicas().find(|it| it.lacks_policies()) {
        shard.group().expect_entries();
        sleep(POLL_INTERVAL).await;
    }
}

/// Waits until this replica has what its leader has learned from the other regions.
async fn wait_for_peers(gateway: &Gateway, shard: &Shard, deadline: Instant) {
    let mut metadata = MetadataMap::new();
    metadata.insert(HEARD_PEERS, 1_u32.into());
    let latest = Consistency::Linearizable;
    let catch_up = || gateway.prepare_read(shard, NamespaceId::CATALOG, &latest, deadline);
    // A replica that is being rebuilt serves nothing.
    while shard.check_not_rebuilding().is_ok() {
        let is_done = match shard.leader() {
            _ if shard.is_leader() => catch_up().await.is_ok() && shard.has_heard_peers(),
            Some(leader) => {
                gateway.read_index_from(leader, shard, metadata.clone(), deadline).await.is_ok()
                    && catch_up().await.is_ok()
            }
            None => false,
        };
        if is_done {
            return;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// The leader's part. Does nothing for other calls of `ReadIndex`.
pub(super) fn check_heard_if_asked(metadata: &MetadataMap, shard: &Shard) -> Result<(), Status> {
    if metadata.contains_key(HEARD_PEERS) && !shard.has_heard_peers() {
        let text = "the leader has not heard from the other regions yet";
        return Err(Reason::NoLeader.status(text, &[("shard", shard.id().to_string())]));
    }
    Ok(())
}
