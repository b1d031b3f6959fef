//! This node's part of the responses of `RegionService` about repair: differences, tombstones and
//! writes at risk in the shards that it leads.

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use tokio::time::Instant;
use tombolo_core::{
    NamespaceId, RegionId, access::Verb, catalog::Namespace, integrity::IntegrityChange,
};
use tombolo_edge::{
    convert::{encode_dot, to_u32},
    gateway::CallOptions,
    reason::Reason,
};
use tombolo_proto::v1 as pb;
use tombolo_replication::{DifferenceCause, KeyDifference};
use tombolo_shard::{AtRisk, Consistency, Shard, ShardError};
use tombolo_storage::Summary;
use tombolo_tasks::blocking;
use tonic::Status;

use super::RegionApi;

/// The number of rows to return: 100 by default, and at most 10,000.
pub(crate) fn row_limit(limit: u32) -> usize {
    match usize::try_from(limit) {
        Ok(0) | Err(_) => 100,
        Ok(limit) => limit.min(10_000),
    }
}

impl RegionApi {
    pub(crate) fn led_shards(&self) -> impl Iterator<Item = Shard> {
        self.gateway.shards().led().filter(|shard| !shard.is_retired())
    }

    /// Those that have not passed a namespace on to their children.
    pub(super) fn led_with(&self, namespace: NamespaceId) -> impl Iterator<Item = Shard> {
        self.gateway.shards().led().filter(move |shard| shard.has_namespace(namespace))
    }

    /// Removes the summaries that would mislead a caller who counts shards. Returns why they are missing.
    pub(super) fn omit_splitting(
        &self,
        request: &pb::SummarizeNamespaceRequest,
        rows: &mut Vec<pb::ShardSummary>,
    ) -> Vec<String> {
        let (topology, catalog) =
            (self.gateway.topology(), self.gateway.topology().catalog_shard());
        if Namespace::system().into_iter().any(|it| it.name == request.namespace) {
            // Its empty children must not stand in for the catalog's shard.
            if topology.splits.is_decided()
                && rows.iter().all(|it| it.shard != u32::from(catalog.0))
            {
                rows.clear();
            }
            return Vec::new();
        }
        let is_omitted = |row: &mut pb::ShardSummary| {
            let id = topology.shard_numbered(row.shard.into());
            !request.includes_splitting && id.is_some_and(|id| topology.splits.must_split(id))
        };
        rows.extract_if(.., is_omitted)
            .map(|row| format!("shard {}: it is being split", row.shard))
            .collect()
    }

    /// The id of another region.
    pub(crate) fn peer_id(&self, name: &str) -> Result<RegionId, Status> {
        let others = self.gateway.topology().others();
        let region = others.into_iter().find(|region| region.name == name);
        region.map(|region| region.id).ok_or_else(|| {
            Reason::RegionNotFound
                .status(format!("there is no other region `{name}`"), &[("region", name.into())])
        })
    }

    pub(crate) async fn local_tombstones(&self) -> Result<Vec<pb::Tombstones>, Status> {
        let topology = self.gateway.topology();
        let mut rows = Vec::new();
        for shard in self.led_shards() {
            let mut counts = shard.store().tombstone_counts();
            counts.retain(|&namespace, _| shard.policies().stage_of(namespace).is_source());
            for (namespace, count) in counts {
                let replica = shard.clone();
                let blockers =
                    blocking(move || replica.holders().tombstone_blockers(namespace)).await;
                if !shard.has_namespace(namespace) {
                    continue;
                }
                let blockers = blockers.map_err(|error| self.gateway.status(error))?;
                rows.push(pb::Tombstones {
                    namespace: self.gateway.namespace_name(namespace),
                    shard: u32::from(shard.id().0),
                    node_id: topology.node.0,
                    count,
                    waits_for_regions: blockers
                        .into_iter()
                        .map(|region| topology.region_name(region))
                        .collect(),
                });
            }
        }
        Ok(rows)
    }

    pub(crate) async fn local_summaries(
        &self,
        request: &pb::SummarizeNamespaceRequest,
        call: &CallOptions,
    ) -> Result<Vec<pb::ShardSummary>, Status> {
        let namespace = self.gateway.whole_namespace(&request.namespace, Verb::Read, call).await?;
        self.gateway.require_source(namespace.id, call.deadline).await?;
        let led: Vec<_> = self.led_with(namespace.id).collect();
        let summaries = join_all(led.iter().map(|shard| async {
            let id = request.reading_id;
            let reading = id != 0 && !shard.has_read(namespace.id, id).await;
            // Without a linearizable read, a deposed leader could return stale data.
            let consistency = Consistency::Linearizable;
            self.gateway.prepare_read(shard, namespace.id, &consistency, call.deadline).await?;
            let Summary { frontier, root, is_exact } = shard.store().summary(namespace.id);
            if !shard.policies().stage_of(namespace.id).is_source() {
                self.gateway.check_still_held(shard, namespace.id)?;
            }
            Ok(pb::ShardSummary {
                shard: u32::from(shard.id().0),
                node_id: self.gateway.topology().node.0,
                frontier: frontier.to_bytes(),
                root,
                repairing: !is_exact,
                reading,
                incomplete: shard.store().incomplete_namespaces().contains(&namespace.id),
            })
        }));
        let summaries = summaries.await.into_iter().zip(&led);
        summaries.filter(|(_, shard)| shard.has_namespace(namespace.id)).map(|(it, _)| it).collect()
    }

    /// Gives up the lost records of a namespace, and returns the shards that had any.
    pub(super) async fn accept_local_loss(
        &self,
        name: &str,
        call: &CallOptions,
    ) -> Result<Vec<u32>, Status> {
        let (gateway, mut accepted) = (&self.gateway, Vec::new());
        let namespace = match Namespace::system().into_iter().find(|it| it.name == name) {
            Some(system) => system.id,
            None => gateway.namespace(name, &[Verb::Operate], call).await?.id,
        };
        for shard in self
            .led_with(namespace)
            .filter(|it| it.store().incomplete_namespaces().contains(&namespace))
        {
            let changed = shard.change_integrity(namespace, IntegrityChange::AcceptLoss).await;
            changed.map_err(|error| gateway.status(error))?;
            accepted.push(shard.id().0.into());
        }
        Ok(accepted)
    }

    /// Requests repairs on the links from `peer`, and returns their number.
    pub(crate) fn request_repairs(&self, peer: RegionId, namespace: Option<&Namespace>) -> u32 {
        let mut count = 0;
        for (key, _) in self.statuses.all() {
            if key.peer == peer && namespace.is_none_or(|it| it.id == key.namespace) {
                self.statuses.request_repair(key);
                count += 1;
            }
        }
        count
    }

    /// The differences from `peer`, and the shards that could not be compared. Keys beyond `limit` are
    /// examined only for `time`.
    pub(crate) async fn local_differences(
        &self,
        peer: RegionId,
        namespace: &Arc<Namespace>,
        limit: usize,
        time: Duration,
    ) -> pb::ListDifferencesResponse {
        let mut local = pb::ListDifferencesResponse::default();
        let (start, led) = (Instant::now(), Vec::from_iter(self.led_with(namespace.id)));
        let share = time / to_u32(led.len()).max(1);
        for (count, shard) in (1_u32..).zip(led) {
            let until = start + share * count;
            let differences =
                self.comparer.differences(&shard, peer, namespace, limit, until).await;
            if !shard.policies().stage_of(namespace.id).is_source()
                && let Err(refusal) = self.gateway.check_still_held(&shard, namespace.id)
            {
                local.unreachable.push(format!("shard {}: {}", shard.id(), refusal.message()));
                continue;
            }
            match differences {
                Ok(differences) => local.shards.push(pb::ShardDifferences {
                    shard: u32::from(shard.id().0),
                    same_point: differences.same_point,
                    cause: differences.cause().map_or(0, encode_cause),
                    in_flight_keys: differences.in_flight_keys,
                    keys: differences.keys.into_iter().map(encode_key_difference).collect(),
                    more: differences.more,
                }),
                Err(error) => local.unreachable.push(format!("shard {}: {error}", shard.id())),
            }
        }
        local
    }

    pub(crate) async fn local_at_risk(&self, limit: usize) -> Result<Vec<pb::AtRisk>, Status> {
        let mut rows = Vec::new();
        for shard in self.led_shards() {
            for namespace in shard.store().frontiers().into_keys() {
                let replica = shard.clone();
                let rule =
                    self.gateway.shards().catalog().current().with_id(namespace).map(|it| it.rule);
                let risk = blocking(move || replica.risk().list(namespace, rule)).await;
                if !shard.risk().can_be_at_risk(namespace) {
                    continue;
                }
                let risk = risk.map_err(|error: ShardError| self.gateway.status(error))?;
                if risk.count > 0 {
                    rows.push(self.encode_at_risk(&shard, namespace, risk, limit));
                }
            }
        }
        Ok(rows)
    }

    fn encode_at_risk(
        &self,
        shard: &Shard,
        namespace: NamespaceId,
        risk: AtRisk,
        limit: usize,
    ) -> pb::AtRisk {
        let topology = self.gateway.topology();
        let deltas = risk.changes.into_iter().flat_map(|change| change.deltas);
        let at_risk = deltas.filter(|delta| delta.sibling.dot.seq > risk.replicated_seq);
        let write = |delta: tombolo_core::record::Delta| pb::AtRiskWrite {
            key: delta.key,
            dot: Some(encode_dot(delta.sibling.dot)),
            hybrid_time: delta.sibling.time.to_bits(),
            is_delete: !delta.sibling.content.is_present(),
        };
        pb::AtRisk {
            namespace: self.gateway.namespace_name(namespace),
            shard: u32::from(shard.id().0),
            node_id: topology.node.0,
            count: risk.count,
            writes: at_risk.take(limit).map(write).collect(),
            unheard_regions: risk.silent.into_iter().map(|it| topology.region_name(it)).collect(),
        }
    }
}

fn encode_key_difference(difference: KeyDifference) -> pb::KeyDifference {
    pb::KeyDifference {
        key: difference.key,
        cause: encode_cause(difference.cause),
        here: difference.here.into_iter().map(encode_dot).collect(),
        there: difference.there.into_iter().map(encode_dot).collect(),
    }
}

fn encode_cause(cause: DifferenceCause) -> i32 {
    i32::from(match cause {
        DifferenceCause::InFlight => pb::DifferenceCause::InFlight,
        DifferenceCause::Undecided => pb::DifferenceCause::Undecided,
        DifferenceCause::Damage => pb::DifferenceCause::Damage,
    })
}
