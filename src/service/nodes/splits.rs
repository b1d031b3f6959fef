//! Fetches the reports for which a split waits, sooner than the regular probes do, and acts on them.

use std::time::Duration;

use tombolo_control::Control;

use super::Nodes;

const INTERVAL: Duration = Duration::from_millis(150);

/// Runs as long as the node. Cancellation safe.
pub(super) async fn run(nodes: &Nodes) {
    let Control { shards, splits, .. } = nodes.gateway().control();
    let mut rosters = shards.watch_located_nodes();
    while rosters.wait_for(|roster| roster.is_splitting()).await.is_ok() {
        let awaited = splits.awaited_nodes();
        nodes.refresh(|node| awaited.contains(&node)).await;
        if let Err(error) = splits.replace_parents().await {
            tracing::debug!(%error, "cannot replace a shard by its children yet");
        }
        tokio::time::sleep(INTERVAL).await;
    }
}
