//! Finds out whether this region has all parts of commits over several shards, for the cleanup and for operators.
//!
//! A shard has its part if it has the request's result. A part that changes nothing does not reach other regions, and a
//! result may be gone. So a shard also has its part if it has applied all that the same shard has in the commit's
//! origin, and the part is not prepared there.
//!
//! Not here: when results are dropped (`tombolo-upkeep`), and the list (`tombolo_admin::region`).

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use futures::future::{BoxFuture, join_all, try_join_all};
use tokio::time::Instant;
use tombolo_core::{
    Actor, Member, MemberState, NamespaceId, RequestId, ShardId, VersionVector,
    command::{Answer, RequestResult},
    commit::Step,
    request::RequestKey,
};
use tombolo_edge::{
    ask::{Question, ask_shard, decode, encode},
    gateway::{Gateway, RetrySafety, halfway_to},
    hosts::Route,
    reason::Reason,
};
use tombolo_proto::internal::v1 as internal;
use tombolo_shard::{AppliedPart, Shard};
use tombolo_upkeep::Confirmer;
use tonic::{Request, Status};

use super::{HolderClient, RegionCalls, splits::same_shard};

/// How long the cleanup waits for other shards.
const TIMEOUT: Duration = Duration::from_secs(10);
/// How long a shard waits for the origin's answer, and for the changes that are on their way.
const ORIGIN_TIMEOUT: Duration = Duration::from_secs(1);
/// The steps that are proposed at once. They leave room for clients in the shard's queue.
const STEPS_MAX: usize = 512;

/// The namespace of a commit, and its [`AppliedPart::executor`].
type Source = (NamespaceId, Actor);

/// What the other shards of a commit have answered.
#[derive(Clone, Debug, Default)]
pub struct Survey {
    /// A shard has confirmed the commit, so those without a result have dropped it.
    is_confirmed: bool,
    /// The shards that have their part, and have not confirmed it.
    pub present: Vec<ShardId>,
    pub missing: Vec<ShardId>,
}

impl Survey {
    pub const fn is_incomplete(&self) -> bool {
        !self.is_confirmed && !self.missing.is_empty()
    }
}

impl RegionCalls {
    /// One survey for each part. Adds the shards that do not answer to `silent`, and does not ask those again.
    pub async fn survey(
        &self,
        parts: &[AppliedPart],
        silent: &mut BTreeSet<ShardId>,
        deadline: Instant,
    ) -> Vec<Survey> {
        let mut asked = BTreeMap::<ShardId, Vec<usize>>::new();
        for (index, part) in parts.iter().enumerate() {
            for &id in part.others.difference(silent) {
                asked.entry(id).or_default().push(index);
            }
        }
        let ask = |(id, indexes): (ShardId, Vec<usize>)| async move {
            let wanted = indexes.iter().map(|&it| &parts[it]);
            let wanted = Vec::from_iter(
                wanted.map(|it| (it.request, it.executor.map(|actor| (it.namespace, actor)))),
            );
            let question = FindParts { wanted: encode(&wanted) };
            let answer = ask_shard(self, id, &question, deadline).await;
            let found = answer.and_then(|it| decode::<Vec<Option<bool>>>(&it)).ok();
            (id, found.filter(|it| it.len() == indexes.len()), indexes)
        };
        let survey =
            |it: &AppliedPart| Survey { is_confirmed: it.is_confirmed, ..Survey::default() };
        let mut surveys = Vec::from_iter(parts.iter().map(survey));
        for (id, found, indexes) in join_all(Vec::from_iter(asked.into_iter().map(ask))).await {
            silent.extend(found.is_none().then_some(id));
            for (index, found) in indexes.into_iter().zip(found.into_iter().flatten()) {
                match found {
                    Some(true) => surveys[index].is_confirmed = true,
                    Some(false) => surveys[index].present.push(id),
                    None => surveys[index].missing.push(id),
                }
            }
        }
        surveys
    }

    async fn confirm_others(
        &self,
        shard: &Shard,
        parts: &[AppliedPart],
        silent: &mut BTreeSet<ShardId>,
    ) -> BTreeSet<RequestId> {
        let surveys = self.survey(parts, silent, Instant::now() + TIMEOUT).await;
        let whole = parts.iter().zip(surveys);
        let whole = Vec::from_iter(
            whole.filter(|(part, it)| !it.is_incomplete() && part.others.is_disjoint(silent)),
        );
        // Without other regions, only a forced recovery loses a part. Its list may then have some whole commits.
        let is_alone = self.gateway.topology().others().is_empty();
        let mut told = BTreeMap::<ShardId, Vec<(NamespaceId, RequestId)>>::new();
        for (part, survey) in &whole {
            if !(is_alone && is_own_commit(shard, part)) {
                for &id in &survey.present {
                    told.entry(id).or_default().push((part.namespace, part.request.id));
                }
            }
        }
        let deadline = Instant::now() + TIMEOUT;
        let tell = |(id, requests): (ShardId, Vec<(NamespaceId, RequestId)>)| async move {
            let question = ConfirmParts::new(&requests);
            ask_shard(&*self.gateway, id, &question, deadline).await.is_err().then_some(id)
        };
        let failed = join_all(Vec::from_iter(told.into_iter().map(tell))).await;
        silent.extend(failed.into_iter().flatten());
        let confirmed = whole.into_iter().filter(|(part, _)| part.others.is_disjoint(silent));
        confirmed.map(|(part, _)| part.request.id).collect()
    }

    /// The requests that are prepared in the origin's shard, once this one has applied all other parts.
    async fn catch_up_with_origin(
        &self,
        shard: &Shard,
        (namespace, origin): Source,
        deadline: Instant,
    ) -> Option<BTreeSet<RequestId>> {
        if origin.region == self.gateway.topology().region {
            return is_unbroken_origin(shard, origin).then(|| prepared_in(shard));
        }
        if shard.store().members().get(origin.region) != active(origin) {
            return None;
        }
        let message = internal::ReadFinishedRequest {
            shard: shard.id().0.into(),
            namespace: namespace.0,
            incarnation: origin.incarnation,
        };
        let send = async |mut client: HolderClient, request| client.read_finished(request).await;
        let target = (origin.region, shard.id());
        let reply = self.call_region(target, &message, RetrySafety::ReadOnly, deadline, send);
        let reply = reply.await.ok()?;
        let frontier = VersionVector::from_bytes(reply.frontier).ok()?;
        shard.wait_applied(namespace, &frontier, deadline).await.ok()?;
        decode(&reply.prepared).ok()
    }
}

impl Confirmer for RegionCalls {
    fn confirm<'a>(
        &'a self,
        shard: &'a Shard,
        parts: &'a [AppliedPart],
        silent: &'a mut BTreeSet<ShardId>,
    ) -> BoxFuture<'a, BTreeSet<RequestId>> {
        Box::pin(self.confirm_others(shard, parts, silent))
    }
}

/// Whether this region has executed all parts of a commit, and has lost no writes since.
pub fn is_own_commit(shard: &Shard, part: &AppliedPart) -> bool {
    part.executor.is_some_and(|it| is_unbroken_origin(shard, it))
}

fn is_unbroken_origin(shard: &Shard, origin: Actor) -> bool {
    origin.region == shard.topology().region && shard.own_member() == active(origin)
}

const fn active(origin: Actor) -> Member {
    Member { incarnation: origin.incarnation, state: MemberState::Active }
}

fn prepared_in(shard: &Shard) -> BTreeSet<RequestId> {
    shard.store().parts().iter().map(|(_, it)| it.part.request.id).collect()
}

/// Implements `HolderService.ReadFinished`.
pub async fn serve(
    gateway: &Gateway,
    caller: Actor,
    request: Request<internal::ReadFinishedRequest>,
) -> Result<internal::ReadFinishedResponse, Status> {
    let (deadline, message) = (gateway.call_options(&request).deadline, request.into_inner());
    let (shard, namespace) = (&same_shard(gateway, message.shard)?, NamespaceId(message.namespace));
    gateway.routing.require_leader(shard)?;
    shard.trust().require_trusted(deadline).await.map_err(|error| gateway.status(error))?;
    gateway.read_latest(shard, NamespaceId::DEFAULT, deadline).await?;
    // In this order, so that a part which finishes meanwhile is in one of them.
    let (prepared, frontier) = (prepared_in(shard), shard.frontier(namespace));
    let origin = Actor { incarnation: message.incarnation, ..shard.actor() };
    if !is_unbroken_origin(shard, origin)
        || !shard.policies().holds(namespace)
        || !shard.holders().include(namespace, caller.region)
    {
        let text =
            "one of the two regions does not hold the namespace, or this one has lost writes";
        return Err(Reason::NotHolder.status(text, &[]));
    }
    Ok(internal::ReadFinishedResponse {
        frontier: frontier.to_bytes(),
        prepared: encode(&prepared),
    })
}

/// Asks for each of an encoded list of requests and their `Source`s: has the shard its part, and if so, is it
/// confirmed?
#[derive(Clone, prost::Message)]
pub struct FindParts {
    #[prost(bytes = "bytes", tag = "1")]
    wanted: Bytes,
}

impl Question for FindParts {
    const NAME: &'static str = "find parts";
    const ROUTE: Route = Route::Leader;
    type Answer = Bytes;
    type Context = RegionCalls;

    async fn answer(
        &self,
        regions: &RegionCalls,
        shard: &Shard,
        deadline: Instant,
    ) -> Result<Bytes, Status> {
        let gateway = &*regions.gateway;
        let wanted: Vec<(RequestKey, Option<Source>)> = decode(&self.wanted)?;
        gateway.read_latest(shard, NamespaceId::DEFAULT, deadline).await?;
        let results = shard.request_results(wanted.iter().map(|(it, _)| it.id).collect()).await;
        let results = results.map_err(|error| gateway.status(error))?;
        let (mut found, mut sources) = (Vec::new(), BTreeSet::new());
        for (&(request, source), result) in wanted.iter().zip(results) {
            let result = result.filter(|it| {
                it.fingerprint == request.fingerprint && matches!(it.answer, Answer::Written { .. })
            });
            sources.extend(source.filter(|_| result.is_none()));
            found.push(result.map(|it| it.spread().is_some_and(|it| it.is_confirmed)));
        }
        let deadline = halfway_to(deadline).min(Instant::now() + ORIGIN_TIMEOUT);
        let catch_up = |source: Source| async move {
            Some((source, regions.catch_up_with_origin(shard, source, deadline).await?))
        };
        let prepared = join_all(Vec::from_iter(sources.into_iter().map(catch_up))).await;
        let prepared = BTreeMap::from_iter(prepared.into_iter().flatten());
        for ((request, source), found) in wanted.iter().zip(&mut found) {
            if source.and_then(|it| prepared.get(&it)).is_some_and(|it| !it.contains(&request.id)) {
                found.get_or_insert(false);
            }
        }
        Ok(encode(&found))
    }
}

/// Confirms the results of an encoded list of namespaces and requests, as far as the shard has them.
#[derive(Clone, prost::Message)]
pub struct ConfirmParts {
    #[prost(bytes = "bytes", tag = "1")]
    requests: Bytes,
}

impl ConfirmParts {
    pub fn new(requests: &[(NamespaceId, RequestId)]) -> Self {
        Self { requests: encode(&requests.to_vec()) }
    }
}

impl Question for ConfirmParts {
    const NAME: &'static str = "confirm parts";
    const ROUTE: Route = Route::Leader;
    type Answer = ();
    type Context = Gateway;

    async fn answer(
        &self,
        gateway: &Gateway,
        shard: &Shard,
        deadline: Instant,
    ) -> Result<(), Status> {
        let requests: Vec<(NamespaceId, RequestId)> = decode(&self.requests)?;
        gateway.read_latest(shard, NamespaceId::DEFAULT, deadline).await?;
        let results = shard.request_results(requests.iter().map(|&(_, id)| id).collect()).await;
        let results = results.map_err(|error| gateway.status(error))?;
        let mut unconfirmed = Vec::new();
        for ((namespace, id), result) in requests.into_iter().zip(results) {
            let is_due = |result: RequestResult| {
                result.spread().is_some_and(|it| !it.is_confirmed)
                    && result.trail.is_some_and(|it| it.namespace == namespace)
            };
            unconfirmed.extend(result.is_some_and(is_due).then_some(id));
        }
        for ids in unconfirmed.chunks(STEPS_MAX) {
            let steps =
                ids.iter().map(|&id| shard.commits().step(Step::Confirm(id), false, deadline));
            let steps = Vec::from_iter(steps);
            try_join_all(steps).await.map_err(|error| gateway.status(error))?;
        }
        Ok(())
    }
}
