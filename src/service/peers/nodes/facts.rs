//! Makes the calls to other nodes for `tombolo-control`: the facts of shards, and the progress of policies.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::time::Instant;
use tombolo_control::{OtherNodes, ShardFacts};
use tombolo_core::{NamespaceId, RegionId, ShardId, catalog::NEXT_ID_KEY};
use tombolo_edge::{
    ask::{Question, ask_shard, ask_shards},
    gateway::Gateway,
    hosts::Route,
    reason::Reason,
};
use tombolo_shard::Shard;
use tonic::Status;

use super::Nodes;

/// Asks for [`ShardFacts`].
#[derive(Clone, prost::Message)]
pub struct Facts {}

impl Question for Facts {
    const NAME: &'static str = "facts";
    const INCLUDES_CATALOG: bool = true;
    const ROUTE: Route = Route::LeaderFirst;
    type Answer = Bytes;
    type Context = Gateway;

    async fn answer(&self, _: &Gateway, shard: &Shard, _: Instant) -> Result<Bytes, Status> {
        Ok(ShardFacts::of(shard).to_bytes())
    }
}

/// Gives the catalog's leader the progress of the shards that the caller leads.
#[derive(Clone, prost::Message)]
pub struct ReportProgress {
    #[prost(bytes = "bytes", tag = "1")]
    reports: Bytes,
}

impl Question for ReportProgress {
    const NAME: &'static str = "report-progress";
    const INCLUDES_CATALOG: bool = true;
    const ROUTE: Route = Route::Leader;
    type Answer = ();
    type Context = Gateway;

    async fn answer(&self, gateway: &Gateway, _: &Shard, _: Instant) -> Result<(), Status> {
        let received = gateway.control().policies.receive_progress(self.reports.clone());
        received.map_err(|error| Reason::RequestInvalid.status(error.to_string(), &[]))
    }
}

/// Asks for [`tombolo_shard::lease::Leases::answering_holders`].
#[derive(Clone, prost::Message)]
pub struct AnsweringHolders {
    #[prost(uint32, tag = "1")]
    namespace: u32,
}

#[derive(Clone, prost::Message)]
pub struct Regions {
    #[prost(uint32, repeated, tag = "1")]
    numbers: Vec<u32>,
}

impl Question for AnsweringHolders {
    const NAME: &'static str = "answering-holders";
    const ROUTE: Route = Route::Leader;
    type Answer = Regions;
    type Context = Gateway;

    async fn answer(
        &self,
        _: &Gateway,
        shard: &Shard,
        deadline: Instant,
    ) -> Result<Regions, Status> {
        let regions = shard.leases().answering_holders(NamespaceId(self.namespace), deadline).await;
        Ok(Regions { numbers: regions.iter().map(|it| it.0.into()).collect() })
    }
}

impl OtherNodes for Nodes {
    fn ask_facts(
        &self,
        shards: Vec<ShardId>,
        deadline: Instant,
    ) -> BoxFuture<'_, BTreeMap<ShardId, ShardFacts>> {
        Box::pin(async move {
            let answers = ask_shards(&*self.gateway, shards, &Facts {}, deadline).await;
            let decode = |(id, bytes)| Some((id, ShardFacts::from_bytes(bytes).ok()?));
            answers.answered.into_iter().filter_map(decode).collect()
        })
    }

    fn ask_answering_holders(
        &self,
        namespace: NamespaceId,
        deadline: Instant,
    ) -> BoxFuture<'_, BTreeSet<RegionId>> {
        Box::pin(async move {
            let (gateway, question) =
                (&*self.gateway, &AnsweringHolders { namespace: namespace.0 });
            let ask =
                || ask_shard(gateway, gateway.topology().shard_of(NEXT_ID_KEY), question, deadline);
            let regions = gateway.routing.across_splits(ask).await.unwrap_or_default().numbers;
            regions.into_iter().filter_map(|it| u16::try_from(it).ok().map(RegionId)).collect()
        })
    }

    fn send_progress(&self, reports: Bytes, deadline: Instant) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let (catalog, report) =
                (self.gateway.topology().catalog_shard(), ReportProgress { reports });
            if let Err(status) = ask_shard(&*self.gateway, catalog, &report, deadline).await {
                tombolo_log::debug!(%status, "cannot report the progress of policies yet");
            }
        })
    }
}
