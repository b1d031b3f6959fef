//! `HeadService`: tells another node when the feeds of this node's replicas have advanced.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures::{
    FutureExt as _, StreamExt as _,
    stream::{self, BoxStream, SelectAll},
};
use tokio::time::{Instant, sleep_until};
use tombolo_core::{Members, NamespaceId, ShardId, VersionVector};
use tombolo_proto::internal::v1::{self as pb, head_service_server::HeadService};
use tombolo_shard::Shard;
use tonic::{Request, Response, Status};

use super::{Shared, WatchApi};
use crate::wire::pack;

/// The shortest and the longest time between two messages.
const PAUSE_MIN: Duration = Duration::from_millis(2);
const PAUSE_MAX: Duration = Duration::from_millis(500);

#[tombolo_proto::handlers]
impl HeadService for WatchApi {
    type FollowHeadsStream = BoxStream<'static, Result<pb::FollowHeadsResponse, Status>>;

    async fn follow_heads(
        &self,
        request: Request<pb::FollowHeadsRequest>,
    ) -> Result<Response<Self::FollowHeadsStream>, Status> {
        let (_, extensions, message) = request.into_parts();
        let shared = &self.shared;
        shared.gateway.routing.check_identity(&extensions, message.identity)?;
        let changes = |namespace: NamespaceId| {
            let changes =
                stream::unfold(shared.hub.subscribe(namespace), move |mut it| async move {
                    it.changed().await.ok().map(|()| (namespace, it))
                });
            changes.boxed()
        };
        let changed: BTreeSet<_> = message.namespaces.into_iter().map(NamespaceId).collect();
        // Also children that this node does not know yet, so that they are reported as lost.
        let ids = message.shards.iter().filter_map(|&id| u16::try_from(id).ok()).map(ShardId);
        let announcer = Announcer {
            shared: Arc::clone(shared),
            shards: ids.collect(),
            changes: changed.iter().copied().map(changes).collect(),
            changed,
            announced: BTreeMap::new(),
            sent_at: None,
        };
        let messages =
            stream::unfold(announcer, |mut it| async move { Some((Ok(it.next().await), it)) });
        Ok(Response::new(messages.take_until(shared.shutdown.clone().cancelled_owned()).boxed()))
    }
}

/// The state of one stream.
struct Announcer {
    shared: Arc<Shared>,
    /// Without those that were reported as lost.
    shards: Vec<ShardId>,
    changes: SelectAll<BoxStream<'static, NamespaceId>>,
    /// The namespaces whose heads may differ from those announced.
    changed: BTreeSet<NamespaceId>,
    /// The members decide whether a waiting feed must start over.
    announced: BTreeMap<(ShardId, NamespaceId), (VersionVector, bool, Members)>,
    sent_at: Option<Instant>,
}

impl Announcer {
    async fn next(&mut self) -> pb::FollowHeadsResponse {
        loop {
            if let Some(sent_at) = self.sent_at {
                self.wait_for_changes(sent_at).await;
            }
            let message = self.collect();
            let is_due = self.sent_at.is_none_or(|it| PAUSE_MAX <= it.elapsed());
            if is_due || message != pb::FollowHeadsResponse::default() {
                self.sent_at = Some(Instant::now());
                return message;
            }
        }
    }

    async fn wait_for_changes(&mut self, sent_at: Instant) {
        sleep_until(sent_at + PAUSE_MIN).await;
        // Safe to drop: both branches only wait.
        tokio::select! {
            Some(namespace) = self.changes.next() => self.changed.insert(namespace),
            () = sleep_until(sent_at + PAUSE_MAX) => return,
        };
        while let Some(Some(namespace)) = self.changes.next().now_or_never()
            && self.changed.insert(namespace)
        {}
    }

    fn collect(&mut self) -> pb::FollowHeadsResponse {
        let mut message = pb::FollowHeadsResponse::default();
        for id in std::mem::take(&mut self.shards) {
            let shard = self.shared.gateway.shards().serving(id);
            match shard.and_then(|shard| self.changed_heads(&shard)) {
                Some(heads) => {
                    message.heads.extend(heads);
                    self.shards.push(id);
                }
                None => message.lost_shards.push(id.0.into()),
            }
        }
        self.changed.clear();
        message
    }

    /// `None` if the replica does not follow its shard.
    fn changed_heads(&mut self, shard: &Shard) -> Option<Vec<pb::ShardHead>> {
        let mut heads = Vec::new();
        for &namespace in &self.changed {
            // In this order, the head's index includes the members.
            let (members, head) = (shard.store().members(), shard.feed(namespace).head());
            let state = (head.frontier.clone(), head.is_served, members);
            if self.announced.get(&(shard.id(), namespace)) != Some(&state) {
                self.announced.insert((shard.id(), namespace), state);
                let (shard, namespace) = (shard.id().0.into(), namespace.0);
                heads.push(pb::ShardHead { shard, namespace, head: pack(&head) });
            }
        }
        let has_data = shard.check_not_rebuilding().and(shard.check_open()).is_ok();
        (has_data && !shard.is_leaderless()).then_some(heads)
    }
}
