//! `GetConflictStats`: adds up the ledgers of all shards.

use std::collections::BTreeMap;

use futures::future::join_all;
use tokio::time::Instant;
use tombolo_core::{HybridTime, NamespaceId, RegionId, access::Verb, catalog::Namespace};
use tombolo_edge::{
    ask::{Question, ask_leaves},
    convert::timestamp,
    gateway::{CallOptions, Gateway},
};
use tombolo_proto::v1 as pb;
use tombolo_shard::{Shard, ShardError};
use tombolo_tasks::blocking;
use tonic::Status;

use super::{ConflictApi, Unreachable, encode_cause, removed::removed_time};
use crate::values::ledger::prepare_list;

/// Counts the entries of the ledger, in one namespace or in all those of users.
#[derive(Clone, prost::Message)]
pub struct CountLedger {
    #[prost(uint32, optional, tag = "1")]
    namespace: Option<u32>,
}

#[derive(Clone, prost::Message)]
pub struct LedgerCounts {
    #[prost(message, repeated, tag = "1")]
    tallies: Vec<Tally>,
    #[prost(uint64, optional, tag = "2")]
    removed_time: Option<u64>,
    #[prost(bool, tag = "3")]
    is_stale: bool,
}

/// Totals of the entries with the same namespace, winning region, losing region and cause.
#[derive(Clone, Copy, prost::Message)]
struct Tally {
    #[prost(uint32, tag = "1")]
    namespace: u32,
    #[prost(uint32, tag = "2")]
    winner: u32,
    #[prost(uint32, tag = "3")]
    loser: u32,
    #[prost(int32, tag = "4")]
    cause: i32,
    #[prost(uint64, tag = "5")]
    count: u64,
    #[prost(uint64, tag = "6")]
    reviewed: u64,
    #[prost(uint64, tag = "7")]
    bytes: u64,
    #[prost(uint64, tag = "8")]
    oldest: u64,
    #[prost(uint64, tag = "9")]
    newest: u64,
}

#[derive(Default)]
struct Tallies(BTreeMap<(u32, u32, u32, i32), Tally>);

impl Tallies {
    fn add(&mut self, other: Tally) {
        let add = |total: &mut Tally| {
            total.count += other.count;
            total.reviewed += other.reviewed;
            total.bytes += other.bytes;
            total.oldest = total.oldest.min(other.oldest);
            total.newest = total.newest.max(other.newest);
        };
        let group = (other.namespace, other.winner, other.loser, other.cause);
        self.0.entry(group).and_modify(add).or_insert(other);
    }
}

impl Question for CountLedger {
    const NAME: &'static str = "count ledger";
    type Answer = LedgerCounts;
    type Context = Gateway;

    fn includes_catalog(&self) -> bool {
        self.namespace.is_some_and(|it| NamespaceId(it).is_system())
    }

    async fn answer(
        &self,
        gateway: &Gateway,
        shard: &Shard,
        deadline: Instant,
    ) -> Result<LedgerCounts, Status> {
        let (requested, shard) = (self.namespace.map(NamespaceId), shard.clone());
        let namespace = requested.unwrap_or(NamespaceId::CATALOG);
        let is_stale = prepare_list(gateway, &shard, namespace, deadline).await?;
        let counts = blocking(move || count(&shard, requested)).await;
        Ok(LedgerCounts { is_stale, ..counts.map_err(|error| gateway.status(error))? })
    }
}

fn count(shard: &Shard, requested: Option<NamespaceId>) -> Result<LedgerCounts, ShardError> {
    let mut tallies = Tallies::default();
    let is_counted = |id: &NamespaceId| requested.map_or(!id.is_system(), |it| it == *id);
    let namespaces =
        shard.store().ledger_sizes().into_keys().filter(|&id| shard.policies().holds(id));
    for namespace in namespaces.filter(is_counted) {
        shard.store().each_conflict(namespace, HybridTime::ZERO, None, |position, head| {
            tallies.add(Tally {
                namespace: namespace.0,
                winner: head.winner.actor.region.0.into(),
                loser: head.loser.actor.region.0.into(),
                cause: encode_cause(head.cause).into(),
                count: 1,
                reviewed: head.review.is_some().into(),
                bytes: head.bytes,
                oldest: position.recorded_at.to_bits(),
                newest: position.recorded_at.to_bits(),
            });
            true
        })?;
    }
    let removed_time = removed_time(shard, requested)?.map(HybridTime::to_bits);
    requested.map_or(Ok(()), |id| shard.policies().check_still_held(id))?;
    Ok(LedgerCounts { tallies: tallies.0.into_values().collect(), removed_time, is_stale: false })
}

impl ConflictApi {
    pub(super) async fn stats(
        &self,
        name: &str,
        call: &CallOptions,
    ) -> Result<pb::GetConflictStatsResponse, Status> {
        let namespaces: Vec<_> = if name.is_empty() {
            call.caller.check(Verb::Admin)?;
            // Those of the system are asked for apart, because they stay in a shard that has split.
            Namespace::system().into_iter().map(|it| Some(it.id.0)).chain([None]).collect()
        } else {
            vec![Some(self.gateway.whole_namespace(name, Verb::Read, call).await?.id.0)]
        };
        let ask = |namespace: Option<u32>| async move {
            let shards =
                self.gateway.routing.shards_of(namespace.map_or(NamespaceId::DEFAULT, NamespaceId));
            ask_leaves(&self.gateway, shards, &CountLedger { namespace }, call.deadline).await
        };
        let (mut unreachable, mut tallies) = (Unreachable::default(), Tallies::default());
        let mut counts = Vec::new();
        for answers in join_all(namespaces.into_iter().map(ask)).await {
            counts.extend(unreachable.accept(answers, |it| it.is_stale)?);
        }
        counts.iter().flat_map(|it| &it.tallies).for_each(|tally| tallies.add(*tally));
        let time = |bits| timestamp(HybridTime::from_bits(bits));
        let region = |number: u32| {
            self.gateway.topology().region_name(RegionId(number.try_into().unwrap_or(u16::MAX)))
        };
        let row = |tally: Tally| pb::ConflictStats {
            namespace: self.gateway.namespace_name(NamespaceId(tally.namespace)),
            winner_region: region(tally.winner),
            loser_region: region(tally.loser),
            cause: tally.cause,
            count: tally.count,
            reviewed_count: tally.reviewed,
            bytes: tally.bytes,
            oldest_time: Some(time(tally.oldest)),
            newest_time: Some(time(tally.newest)),
        };
        Ok(pb::GetConflictStatsResponse {
            stats: tallies.0.into_values().map(row).collect(),
            unreachable: unreachable.names(),
            removed_time: counts.iter().filter_map(|it| it.removed_time).max().map(time),
        })
    }
}
