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
use tombolo_edge::{gateway::Gateway, reason::Reason};
use tombolo_proto::v1::{self as pb, watch_event::Body};
use tombolo_shard::FeedBatch;
use tonic::Status;

use super::{EndReason, Watcher, encode::encode_reset};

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
        while let Some(event) = self.splits.next(&map, &self.feeds, self.continues) {
            self.take_step(event, pb::Reset { reason: pb::ResetReason::Split.into() }).await?;
        }
        Ok(map)
    }

    /// If a batch is a reset below an inherited shard, sends the reset of that shard instead, and returns true.
    pub(super) async fn reset_inherited(
        &mut self,
        index: usize,
        batch: &FeedBatch,
    ) -> Result<bool, EndReason> {
        let Some(reason) = batch.reset else { return Ok(false) };
        let tree = self.shared.gateway.topology().tree();
        let Some(ancestor) = self.splits.inherited_above(tree, self.feeds[index].id) else {
            return Ok(false);
        };
        self.take_step(SplitEvent::InheritedReset(ancestor), encode_reset(reason)).await?;
        self.shared.metrics.watch_resets.inc();
        Ok(true)
    }

    /// Takes back a batch whose shard has split. If a part of it was sent, a checkpoint shows that no token covers
    /// that part, as after a broken connection.
    pub(super) async fn abandon_batch(&mut self) -> Result<(), EndReason> {
        if self.unsent.is_none() {
            return Ok(());
        }
        self.rewind();
        self.shards_waiting += 1;
        self.send_checkpoint().await
    }

    async fn take_step(&mut self, event: SplitEvent, reset: pb::Reset) -> Result<(), EndReason> {
        // First, so that the last token of a stream covers no unsent event.
        self.wait_for_client().await?;
        self.unsent = None;
        self.splits.advance(self.shared.gateway.topology().tree(), event, &mut self.feeds);
        for feed in &mut self.feeds {
            if let Some(head) = self.later_heads.remove(&feed.id) {
                feed.begin_after(&head);
                feed.observe(&head);
            }
        }
        let (shard, body) = match event {
            SplitEvent::Continued { .. } => return Ok(()),
            SplitEvent::ParentReset { parent: shard, .. }
            | SplitEvent::InheritedReset(shard)
            | SplitEvent::ChildReset(shard) => (shard, Body::Reset(reset)),
            SplitEvent::ParentDone(shard) => {
                let left = self.splits.shards_left(&self.feeds);
                let shards_left = u32::try_from(left).unwrap_or(u32::MAX);
                (shard, Body::SnapshotDone(pb::SnapshotDone { shards_left }))
            }
        };
        let events = vec![pb::WatchEvent { shard: shard.0.into(), body: Some(body) }];
        self.send_now(pb::WatchResponse { resume_token: self.resume_token(), events })
    }
}
