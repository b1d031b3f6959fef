//! Fetches the reports for which a split waits, sooner than the regular probes do, and acts on them.

use std::{sync::Arc, time::Duration};

use tombolo_control::Control;

use super::Nodes;

const INTERVAL: Duration = Duration::from_millis(150);

/// Never returns. Cancellation safe.
pub async fn finish_splits(nodes: Arc<Nodes>) {
    let Control { shards, splits, .. } = nodes.gateway().control();
    let mut worker = shards.tasks().worker("splits").waking_on(shards.watch_located_nodes());
    while let Some(mut pass) = worker.next_pass().await {
        let is_splitting = shards.roster().is_splitting();
        if is_splitting {
            let awaited = splits.awaited_nodes();
            nodes.refresh(|node| awaited.contains(&node)).await;
            pass.check("replace a shard by its children", splits.replace_parents().await);
        }
        let allowed = pass.check("allow the seals of a split", splits.allow_seals().await);
        if is_splitting || allowed.is_none() {
            pass.pause_for(INTERVAL);
        }
    }
}
