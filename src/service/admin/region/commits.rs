//! The list of the commits over several shards of which this region has only some parts.
//!
//! Each shard searches its unconfirmed results, and asks the other shards of these commits. So the list depends on no
//! earlier work, and changes nothing.

use std::{cmp::Reverse, collections::BTreeSet};

use bytes::Bytes;
use prost::Message as _;
use tokio::time::Instant;
use tombolo_core::{
    Actor, HybridTime, NamespaceId, ShardId, access::Verb, command::RequestResult,
    element::user_key, policy::Stage,
};
use tombolo_edge::{
    ask::{Question, ask_all_shards, decode, encode},
    convert::{decode_region, decode_request_id, timestamp},
    gateway::{CallOptions, Gateway, halfway_to},
    hosts::Route,
    reason::Reason,
};
use tombolo_peers::regions::{
    RegionCalls,
    commits::{ConfirmParts, Survey, is_own_commit},
};
use tombolo_proto::v1 as pb;
use tombolo_shard::{AppliedPart, Shard, ShardError};
use tombolo_tasks::blocking;
use tonic::Status;

use super::{RegionApi, repair::row_limit};

/// A list ends with the commit that exceeds this size.
const LIST_BYTES_MAX: usize = 1 << 20;

impl RegionApi {
    pub(super) async fn incomplete_commits(
        &self,
        message: &pb::ListIncompleteCommitsRequest,
        call: &CallOptions,
    ) -> Result<pb::ListIncompleteCommitsResponse, Status> {
        let pb::ListIncompleteCommitsRequest { namespace: name, origin_region, limit } = message;
        self.check_namespace(name, call).await?;
        self.require_source(name, call).await?;
        let origin = match origin_region.as_str() {
            "" => None,
            name => Some(decode_region(self.gateway.topology(), name)?.0.into()),
        };
        let namespace = self.gateway.shards().catalog().current().named(name).map(|it| it.id.0);
        let mut all = pb::ListIncompleteCommitsResponse::default();
        // The system's namespaces have no such commits, and those of a deleted one do not matter.
        if namespace.is_none() && !name.is_empty() {
            return Ok(all);
        }
        let question = ListIncomplete { namespace, origin, limit: *limit, actors: None };
        let answers = ask_all_shards(&*self.calls, &question, call.deadline).await;
        let mut silent = BTreeSet::from_iter(answers.failed.into_keys().map(|it| u32::from(it.0)));
        let (mut forgotten, mut recovered) = (None, None);
        for answer in answers.answered.into_values() {
            all.commits.extend(answer.commits);
            all.more |= answer.more;
            silent.extend(answer.silent);
            forgotten = forgotten.max(answer.forgotten);
            recovered = recovered.max(answer.recovered);
        }
        all.more |= merge(&mut all.commits, row_limit(*limit));
        all.unreachable = silent.into_iter().map(|id| format!("shard {id}")).collect();
        all.over_budget_time = forgotten.map(|it| timestamp(HybridTime::from_bits(it)));
        all.recovery_time = recovered.map(|it| timestamp(HybridTime::from_bits(it)));
        Ok(all)
    }

    pub(super) async fn dismiss_commits(
        &self,
        message: &pb::DismissIncompleteCommitsRequest,
        call: &CallOptions,
    ) -> Result<pb::DismissIncompleteCommitsResponse, Status> {
        let namespace = self.gateway.whole_namespace(&message.namespace, Verb::Write, call).await?;
        let ids_max = row_limit(u32::MAX);
        if ids_max < message.request_ids.len() {
            let text = format!("a request can dismiss at most {ids_max} commits");
            return Err(Reason::RequestInvalid.status(text, &[]));
        }
        let mut requests = Vec::new();
        for &id in &message.request_ids {
            requests.extend(decode_request_id(Some(id))?.map(|id| (namespace.id, id)));
        }
        let question = ConfirmParts::new(&requests);
        let failed = ask_all_shards(&*self.gateway, &question, call.deadline).await.failed;
        let unreachable = failed.into_keys().map(|id| format!("shard {id}")).collect();
        Ok(pb::DismissIncompleteCommitsResponse { unreachable })
    }
}

/// The names of the regions in which these actors have executed incomplete commits; `None` if a shard is silent.
pub(crate) async fn origins_of_incomplete(
    regions: &RegionCalls,
    actors: &BTreeSet<Actor>,
    deadline: Instant,
) -> Option<BTreeSet<String>> {
    let question =
        ListIncomplete { limit: u32::MAX, actors: Some(encode(actors)), ..Default::default() };
    let answers = ask_all_shards(regions, &question, deadline).await.all().ok()?;
    let is_known = answers.values().all(|answer| answer.silent.is_empty());
    let commits = answers.into_values().flat_map(|answer| answer.commits);
    is_known.then(|| commits.map(|commit| commit.origin_region).collect())
}

/// Joins the rows that several shards have of one commit, and keeps the newest. Returns whether it has removed any.
fn merge(commits: &mut Vec<pb::IncompleteCommit>, limit: usize) -> bool {
    let id_of = |it: &pb::IncompleteCommit| it.request_id.map(|it| (it.client, it.number));
    commits.sort_by_key(id_of);
    commits.dedup_by(|row, kept| {
        let is_same = id_of(row) == id_of(kept) && row.namespace == kept.namespace;
        if is_same {
            kept.keys.append(&mut row.keys);
        }
        is_same
    });
    commits.sort_by_key(|it| Reverse(it.commit_time.map(|it| (it.seconds, it.nanos))));
    let (count, mut bytes) = (commits.len(), 0);
    commits.truncate(limit);
    commits.retain_mut(|commit| {
        commit.keys.sort_unstable();
        commit.keys.dedup();
        let fits = bytes < LIST_BYTES_MAX;
        bytes += commit.encoded_len();
        fits
    });
    commits.len() < count
}

/// Asks for the incomplete commits of which a shard has a part.
#[derive(Clone, prost::Message)]
pub struct ListIncomplete {
    #[prost(uint32, optional, tag = "1")]
    namespace: Option<u32>,
    /// The number of a region.
    #[prost(uint32, optional, tag = "2")]
    origin: Option<u32>,
    #[prost(uint32, tag = "3")]
    limit: u32,
    /// An encoded set of the only actors whose commits are wanted.
    #[prost(bytes = "bytes", optional, tag = "4")]
    actors: Option<Bytes>,
}

#[derive(Clone, prost::Message)]
pub struct Incomplete {
    #[prost(message, repeated, tag = "1")]
    commits: Vec<pb::IncompleteCommit>,
    #[prost(bool, tag = "2")]
    more: bool,
    /// The other shards that it could not ask.
    #[prost(uint32, repeated, tag = "3")]
    silent: Vec<u32>,
    /// The latest [`Shard::commits_forgotten`].
    #[prost(fixed64, optional, tag = "4")]
    forgotten: Option<u64>,
    /// See [`tombolo_shard::Shards::recovered_by`].
    #[prost(fixed64, optional, tag = "5")]
    recovered: Option<u64>,
}

impl Question for ListIncomplete {
    const NAME: &'static str = "incomplete commits";
    const ROUTE: Route = Route::Leader;
    type Answer = Incomplete;
    type Context = RegionCalls;

    async fn answer(
        &self,
        regions: &RegionCalls,
        shard: &Shard,
        deadline: Instant,
    ) -> Result<Incomplete, Status> {
        regions.gateway().read_latest(shard, NamespaceId::DEFAULT, deadline).await?;
        self.search(regions, shard, deadline).await.map_err(|it| regions.gateway().status(it))
    }
}

impl ListIncomplete {
    async fn search(
        &self,
        regions: &RegionCalls,
        shard: &Shard,
        deadline: Instant,
    ) -> Result<Incomplete, ShardError> {
        let (gateway, limit) = (&**regions.gateway(), row_limit(self.limit));
        let mut namespaces =
            BTreeSet::from_iter(gateway.shards().catalog().current().iter().map(|it| it.id));
        namespaces.retain(|&id| {
            self.namespace.is_none_or(|it| it == id.0)
                && shard.policies().stage_of(id) != Stage::Absent
        });
        let is_candidate = self.candidates(namespaces.clone());
        let mut search = shard.store().search_requests(move |_, result| is_candidate(result));
        let (mut answer, mut silent) = (Incomplete::default(), BTreeSet::new());
        while !search.is_done() {
            if deadline <= Instant::now() {
                return Err(ShardError::DeadlineExceeded { shard: shard.id() });
            }
            let found;
            (found, search) =
                blocking(move || search.step(AppliedPart::BATCH).map(|it| (it.items, search)))
                    .await?;
            let mut parts = gateway.shards().applied_parts(shard, found).await?;
            parts.retain(|it| !is_own_commit(shard, it));
            let surveys = regions.survey(&parts, &mut silent, halfway_to(deadline)).await;
            let mut incomplete = Vec::from_iter(parts.into_iter().zip(surveys));
            incomplete.retain(|(_, survey)| survey.is_incomplete());
            // Another shard may have confirmed this one's result meanwhile, and then dropped its own.
            let ids = incomplete.iter().map(|(part, _)| part.request.id).collect();
            let again = gateway.shards().applied_parts(shard, ids).await?;
            let again = again.iter().filter(|it| !it.is_confirmed);
            let unconfirmed = BTreeSet::from_iter(again.map(|it| it.request.id));
            for (part, survey) in incomplete {
                if unconfirmed.contains(&part.request.id) {
                    answer.commits.push(encode_commit(gateway, shard, &part, survey).await?);
                }
            }
            answer.more |= merge(&mut answer.commits, limit);
        }
        // Afterwards, because a note precedes the removal.
        for id in namespaces {
            let owned = shard.clone();
            let time = blocking(move || owned.commits_forgotten(id)).await?;
            answer.forgotten = answer.forgotten.max(time.map(HybridTime::to_bits));
        }
        shard.check_open()?;
        answer.recovered = gateway.shards().recovered_by(shard).await?.map(HybridTime::to_bits);
        Ok(Incomplete { silent: numbers(silent), ..answer })
    }

    /// Tells the results whose commits may be incomplete.
    fn candidates(
        &self,
        namespaces: BTreeSet<NamespaceId>,
    ) -> impl Fn(&RequestResult) -> bool + Send + use<> {
        let origin = self.origin;
        let actors: Option<BTreeSet<Actor>> = self.actors.as_ref().and_then(|set| decode(set).ok());
        move |result| {
            result.spread().is_some_and(|it| !it.is_confirmed)
                && result.trail.as_ref().is_some_and(|it| namespaces.contains(&it.namespace))
                && result.executions().next().is_some_and(|first| {
                    origin.is_none_or(|it| it == u32::from(first.actor.region.0))
                        && actors.as_ref().is_none_or(|actors| actors.contains(&first.actor))
                })
        }
    }
}

async fn encode_commit(
    gateway: &Gateway,
    shard: &Shard,
    part: &AppliedPart,
    Survey { present, missing, .. }: Survey,
) -> Result<pb::IncompleteCommit, ShardError> {
    let AppliedPart { request, namespace, first, time, .. } = *part;
    let writes = shard.read(move |store| store.logged_writes(namespace, first, 1)).await?;
    let rule = gateway.shards().catalog().current().with_id(namespace).map(|it| it.rule);
    let writes = writes.iter().filter(|write| !write.is_erased());
    let keys: Vec<Bytes> = writes.filter_map(|it| Some(user_key(rule?, &it.key))).collect();
    Ok(pb::IncompleteCommit {
        namespace: gateway.namespace_name(namespace),
        request_id: Some(pb::RequestId { client: request.id.client, number: request.id.number }),
        origin_region: gateway.topology().region_name(first.actor.region),
        commit_time: Some(timestamp(time)),
        shards: numbers(present.into_iter().chain([shard.id()]).collect()),
        missing_shards: numbers(missing.into_iter().collect()),
        keys,
    })
}

fn numbers(shards: BTreeSet<ShardId>) -> Vec<u32> {
    shards.into_iter().map(|id| id.0.into()).collect()
}
