//! Operators' decisions on regions, and the writes that a region set aside for review when it
//! started over.
//!
//! Not here: which decisions are possible ([`tombolo_core::members`]), and how they are replicated
//! ([`tombolo_shard::catalog`]).

use bytes::Bytes;
use tombolo_core::{Content, MemberState, NamespaceId, Rule, element::user_key, members::Decision};
use tombolo_edge::{
    convert::{decode_dot, encode_dot},
    gateway::CallOptions,
    reason::Reason,
    status::catalog_error_status,
};
use tombolo_proto::v1 as pb;
use tombolo_shard::{ShardError, catalog::Region};
use tombolo_tasks::blocking;
use tonic::Status;

use super::{RegionApi, is_requested, repair::row_limit};

/// A node lists no more reviews when they have this many bytes.
const REVIEW_BYTES_MAX: usize = 512 << 10;

impl RegionApi {
    /// Writes a decision on a region into the catalog, on the leader of its shard.
    pub(crate) async fn decide_here(
        &self,
        name: &str,
        decision: &Decision,
        call: &CallOptions,
    ) -> Result<Option<pb::Region>, Status> {
        let guard = self.decision_lock.lock().await;
        let region = self.gateway.catalog().decide(name, decision, call.deadline).await;
        drop(guard);
        let region =
            region.map_err(|error| catalog_error_status(self.gateway.topology(), error))?;
        Ok(Some(self.encode_decided(&region)))
    }

    /// A region with the membership in its entry, which the shards may not have recorded yet.
    pub(super) fn encode_decided(&self, region: &Region) -> pb::Region {
        pb::Region {
            membership: encode_membership(region.member().state).into(),
            incarnation: region.member().incarnation,
            ..self.encode_region(region, &self.local_links())
        }
    }

    /// The writes set aside for review in the shards that this node leads.
    pub(crate) async fn local_reviews(
        &self,
        request: &pb::ListReviewsRequest,
    ) -> Result<pb::ListReviewsResponse, Status> {
        let limit = row_limit(request.limit);
        let (mut local, mut bytes) = (pb::ListReviewsResponse::default(), 0);
        for shard in self.led_shards() {
            // The catalog lacks the namespaces whose creation was abandoned.
            let store = shard.store().clone();
            let stored = blocking(move || store.namespaces()).await;
            let stored = stored.map_err(|it| self.gateway.status(ShardError::from(it)))?;
            let mut namespaces = Vec::from_iter(stored);
            namespaces.retain(|&id| {
                shard.has_namespace(id)
                    && is_requested(&request.namespace, &self.gateway.namespace_name(id))
            });
            // Those of the system first, then the others by name.
            namespaces.sort_by_cached_key(|&id| {
                (!id.is_system()).then(|| self.gateway.namespace_name(id))
            });
            for namespace in namespaces {
                let store = shard.store().clone();
                let stored = blocking(move || store.values_for_review(namespace, limit + 1)).await;
                let stored =
                    stored.map_err(|error| self.gateway.status(ShardError::from(error)))?;
                local.more |= limit < stored.len();
                for (key, sibling) in stored.into_iter().take(limit) {
                    if bytes > REVIEW_BYTES_MAX {
                        return Ok(pb::ListReviewsResponse { more: true, ..local });
                    }
                    let (mut data, mut added) = (Bytes::new(), None);
                    let is_delete = !sibling.content.is_present();
                    match sibling.content {
                        Content::Value { data: value, .. }
                        | Content::Root { data: value, .. }
                        | Content::Restated { data: value, .. } => data = value,
                        Content::Count { count, .. } => added = Some(count.total),
                        Content::CounterDeadline { .. } => continue,
                        Content::Tombstone
                        | Content::Removed
                        | Content::Expired { .. }
                        | Content::CounterTombstone { .. } => {}
                    }
                    bytes += key.len() + data.len();
                    local.reviews.push(pb::Review {
                        namespace: self.gateway.namespace_name(namespace),
                        key,
                        dot: Some(encode_dot(sibling.dot)),
                        hybrid_time: sibling.time.to_bits(),
                        is_delete,
                        data,
                        added,
                    });
                }
            }
        }
        Ok(local)
    }

    /// Deletes writes that were set aside for review, in the shards that this node leads.
    pub(crate) async fn dismiss(
        &self,
        namespace: NamespaceId,
        reviews: &[pb::Review],
        call: &CallOptions,
    ) -> Result<(), Status> {
        for shard in self.led_with(namespace) {
            let mut writes = Vec::new();
            for review in reviews {
                // The catalog may not know whether the key is that of an element. The other shard has no such write.
                let keys = [Rule::Lww, Rule::Map].map(|rule| user_key(rule, &review.key));
                let tree = self.gateway.topology().tree();
                if namespace.is_system() || keys.iter().any(|key| tree.contains(shard.id(), key)) {
                    let dot = review
                        .dot
                        .ok_or_else(|| Reason::RequestInvalid.status("a review has no dot", &[]))?;
                    writes.push((review.key.clone(), decode_dot(dot)?));
                }
            }
            let store = shard.store().clone();
            let first = blocking(move || store.values_for_review(namespace, 1)).await;
            let first = first.map_err(|error| self.gateway.status(ShardError::from(error)))?;
            // A shard without reviews is not purged again, so it must not get the keys of an erased namespace.
            if !writes.is_empty() && !first.is_empty() {
                let result = shard.remove_reviewed(namespace, writes, call.deadline).await;
                result.map_err(|error| match error {
                    // Without a leader hint, because the reviews may be in several shards.
                    ShardError::NotLeader { .. } | ShardError::Split { .. } => {
                        self.gateway.routing.no_leader(&shard)
                    }
                    error => self.gateway.status(error),
                })?;
            }
        }
        Ok(())
    }
}

pub(crate) const fn encode_membership(state: MemberState) -> pb::Membership {
    match state {
        MemberState::Joining => pb::Membership::Joining,
        MemberState::Recovering => pb::Membership::Recovering,
        MemberState::Active => pb::Membership::Active,
        MemberState::Regressed => pb::Membership::Regressed,
        MemberState::Fenced => pb::Membership::Fenced,
        MemberState::Removed => pb::Membership::Removed,
    }
}
