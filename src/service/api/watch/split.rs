//! Leads a watcher from the shards that have split to their children.
//!
//! Not here: the order of the events (`tombolo_core::feed`).

use std::sync::Arc;

use tokio::time::Instant;
use tombolo_core::{
    ShardId,
    feed::{Cursor, SplitEvent},
    split::ShardMap,
};
use tombolo_proto::v1::{self as pb, watch_event::Body};
use tonic::Status;

use super::{EndReason, Watcher};
use crate::edge::{gateway::Gateway, reason::Reason};

/// Fails if a token would wait forever, because the cluster was restored with fewer shards. In any other
/// cluster, the region may just not have heard of the split.
pub(super) async fn check_reachable(
    gateway: &Gateway,
    cursors: &[(ShardId, Cursor)],
    deadline: Instant,
) -> Result<(), Status> {
    let (shards, tree) = (gateway.shards(), gateway.topology().tree());
    let count = cursors.last().and_then(|&(id, _)| tree.position(id)).map_or(0, |it| it.count);
    let is_restored = || shards.catalog_shard().store().members().restored().is_some();
    if count <= shards.wanted_count() || !is_restored() {
        return Ok(());
    }
    gateway.refresh_catalog(deadline).await?;
    let wanted = shards.wanted_count();
    if count <= wanted {
        return Ok(());
    }
    let text = format!("the token has {count} shards, but the restored cluster has {wanted}");
    Err(Reason::ResumeTokenInvalid.status(text, &[]))
}

impl Watcher {
    pub(super) fn shard_map(&self) -> Arc<ShardMap> {
        self.shared.gateway.topology().splits.map()
    }

    /// Sends the events that are due. Returns a map in which no shard of the watcher has split.
    pub(super) async fn send_split_events(&mut self) -> Result<Arc<ShardMap>, EndReason> {
        let map = self.shard_map();
        while let Some(event) = self.splits.next(&map, &self.feeds) {
            // First, so that the last token of a stream covers no unsent event.
            self.wait_for_client().await?;
            self.splits.advance(event, &mut self.feeds);
            for feed in &mut self.feeds {
                if let Some(head) = self.later_heads.remove(&feed.id) {
                    feed.observe(&head);
                }
            }
            let events = vec![self.encode_split_event(event)];
            self.send_now(pb::WatchResponse { resume_token: self.resume_token(), events })?;
        }
        Ok(map)
    }

    fn encode_split_event(&self, event: SplitEvent) -> pb::WatchEvent {
        let (shard, body) = match event {
            SplitEvent::ParentReset { parent: shard, .. } | SplitEvent::ChildReset(shard) => {
                (shard, Body::Reset(pb::Reset { reason: pb::ResetReason::Split.into() }))
            }
            SplitEvent::ParentDone(shard) => {
                let left = self.splits.shards_left(&self.feeds);
                let shards_left = u32::try_from(left).unwrap_or(u32::MAX);
                (shard, Body::SnapshotDone(pb::SnapshotDone { shards_left }))
            }
        };
        pb::WatchEvent { shard: shard.0.into(), body: Some(body) }
    }
}
