//! Commits whose keys are in several shards ([`tombolo_core::commit`]). The leader of the first key's shard coordinates
//! them, so they reach their home like other writes.
//!
//! * `sender`: carries the steps to the shards' leaders, and remembers why they failed.
//! * `leader`: what those leaders are asked.
//! * `cleanup`: finishes the parts of lost coordinators, and drops old verdicts.
//!
//! Invariant: an error that lets a node repeat the request is returned only if nothing was written.

mod cleanup;
pub mod leader;
mod sender;

use std::collections::{BTreeMap, BTreeSet};

use futures::future::try_join_all;
use tokio::time::Instant;
use tombolo_core::{
    RequestId, ShardId, VersionVector,
    command::{Answer, FailedCheck, Write, WriteResult},
    commit::{Reply, coordinate},
    document::Refusal,
    key::BATCH_OPERATIONS_MAX,
    policy,
    split::ShardMap,
    token::SessionToken,
    typed::MutationError,
};
use tombolo_edge::{ask::ask_leaves, gateway::CallOptions};
use tombolo_proto::v1 as pb;
use tombolo_shard::{Coverage, WriteOutcome, WriteReply};
use tonic::Status;

pub use self::cleanup::clean_up_commits;
use self::{
    leader::{CatchUp, MayBeLate, ReadChecked},
    sender::Sender,
};
use super::{
    Values,
    documents::ATTEMPTS_MAX,
    kv::{PreparedWrite, check_grants},
    seen::limit_deletions,
};

impl Values {
    /// Executes a write if this node leads the shard of its first key. It has a result for each operation, and its failed
    /// checks lack their records.
    pub(super) async fn write_in_parts(
        &self,
        prepared: &PreparedWrite,
        deadline: Instant,
    ) -> Result<WriteReply, Status> {
        let PreparedWrite { namespace, shard, write, session, .. } = prepared;
        self.gateway.routing.require_leader(shard)?;
        let policy = shard.policy(write.namespace);
        // A part sees only the homes of its own keys.
        if policy.as_ref().is_some_and(|it| it.check_commit(write).is_err()) {
            self.may_refuse(shard, write, deadline).await?;
        }
        let write = &limit_deletions(write);
        let id = write.request.unwrap_or_else(|| RequestId { client: rand::random(), number: 0 });
        let sender = &Sender::new(self, Some(session), deadline);
        let begin = move || async move {
            let begun = sender.begin(shard, write).await?;
            // The waits may have been long.
            let granted = self.gateway.renew(namespace).and_then(|it| check_grants(&it, write));
            sender.checked(granted).map(|()| begun)
        };
        // A patch is checked against the schema again if its document has changed meanwhile.
        let mut attempts =
            if self.schema_of(policy.as_deref()).is_some() { ATTEMPTS_MAX } else { 1 };
        let outcome = loop {
            attempts -= 1;
            break match coordinate(sender, write, id, begin).await {
                Reply::Committed(results) => {
                    let map = self.gateway.topology().splits.map();
                    WriteOutcome::Written(result_of_each(write, &results, &map))
                }
                Reply::Failed(Answer::MutationRejected(it))
                    if it.error == MutationError::Document(Refusal::Stale) && 0 < attempts =>
                {
                    continue;
                }
                Reply::Failed(Answer::MutationRejected(it)) => WriteOutcome::MutationRejected(it),
                Reply::Failed(Answer::ChecksFailed(checks)) => {
                    let failed =
                        checks.into_iter().map(|check| FailedCheck { check, actual: None });
                    WriteOutcome::ChecksFailed(failed.collect())
                }
                Reply::Refused => return Err(sender.refusal()),
                Reply::Unknown | Reply::Failed(Answer::Written { .. }) => {
                    let status = sender.failure();
                    return Err(self.gateway.with_valid_token(status, session, deadline).await);
                }
            };
        };
        prepared.reported.get_or_init(|| sender.take_histories());
        Ok(WriteReply { outcome, revision: sender.revision().unwrap_or(shard.applied_revision()) })
    }

    /// The response to such a write if its checks have failed, with the present values of their keys.
    pub(super) async fn read_checked(
        &self,
        PreparedWrite { write, session, .. }: &PreparedWrite,
        failed: &[FailedCheck],
        deadline: Instant,
    ) -> Result<pb::CommitResponse, Status> {
        let key_of = |it: &FailedCheck| {
            Some((it.check.try_into().ok()?, write.checks.get(it.check)?.key.clone()))
        };
        let question = ReadChecked {
            namespace: write.namespace.0,
            keys: failed.iter().filter_map(key_of).take(BATCH_OPERATIONS_MAX).collect(),
        };
        let shards = BTreeSet::from_iter(
            question.keys.values().map(|it| self.gateway.topology().shard_of(it)),
        );
        let answers = ask_leaves(self, shards, &question, deadline).await.all();
        let (mut session, mut failed_checks) = (session.clone(), Vec::new());
        for answer in answers.map_err(sender::for_client)?.into_values() {
            session.join(&self.gateway.session(&answer.session_token)?);
            failed_checks.extend(answer.failed_checks);
        }
        failed_checks.sort_by_key(|it| it.check);
        let session_token = self.gateway.session_token(session);
        Ok(pb::CommitResponse { failed_checks, session_token, ..Default::default() })
    }

    /// Waits for `ack_regions`. Also returns whether a home that has opened since may lack a part.
    pub(super) async fn await_parts(
        &self,
        prepared: &PreparedWrite,
        results: &[WriteResult],
        call: &CallOptions,
    ) -> Result<(Coverage, bool), Status> {
        let PreparedWrite { namespace, shard, write, ack_regions, .. } = prepared;
        let mut written = SessionToken::default();
        for (key, WriteResult { dot, .. }) in write.written_keys().zip(results) {
            let event = VersionVector::from_iter([(dot.actor, dot.seq)]);
            written.observe(write.namespace, shard.topology().shard_of(key), &event);
        }
        let count = *ack_regions as usize;
        let coverage = self.gateway.await_session(namespace, &written, count, call).await?;
        let has_homes =
            shard.policy(write.namespace).is_some_and(|it| !it.policy.writers.homes.is_any());
        let mut is_late = false;
        if has_homes && count <= coverage.applied.len() {
            let ask = |(_, id, events): (_, ShardId, &VersionVector)| {
                let question = MayBeLate {
                    namespace: write.namespace.0,
                    key: write.written_keys().next().cloned().unwrap_or_default(),
                    merges: write.merges(),
                    events: events.to_bytes(),
                };
                async move { ask_leaves(self, [id], &question, call.deadline).await.all() }
            };
            let answers = try_join_all(Vec::from_iter(written.iter().map(ask))).await?;
            is_late = answers.iter().flat_map(BTreeMap::values).any(|&it| it);
        }
        Ok((coverage, is_late))
    }

    /// If the home has executed such a write, waits until this region has all its parts, so that a linearizable read
    /// here sees them.
    pub(super) async fn await_parts_from_home(
        &self,
        PreparedWrite { shard, write, .. }: &PreparedWrite,
        response: &pb::CommitResponse,
        deadline: Instant,
    ) -> Result<(), Status> {
        let verdict = shard.policy(write.namespace).map(|it| it.check_commit(write));
        let Some(Err(policy::Refusal::NotHome(home))) = verdict else { return Ok(()) };
        let (topology, session) =
            (self.gateway.topology(), self.gateway.session(&response.session_token)?);
        let keys =
            BTreeMap::from_iter(write.written_keys().map(|it| (topology.shard_of(it), it.clone())));
        let wait = |(id, key)| {
            let needed =
                session.seen(topology.tree(), write.namespace, id).unwrap_or_default().to_bytes();
            let question = CatchUp { namespace: write.namespace.0, needed, home_of: key };
            async move { ask_leaves(self, [id], &question, deadline).await.all() }
        };
        let arrived = try_join_all(Vec::from_iter(keys.into_iter().map(wait))).await;
        arrived.map(drop).or_else(|_| self.regions.still_at_home(home, response))
    }
}

/// The result of each operation and mutation, from those of the parts by their hashes.
///
/// A shard may have executed its part before it split, so the results belong to the keys of an ancestor. If they fit
/// none, another region has executed the part, and each key gets the last one.
fn result_of_each(
    write: &Write,
    parts: &BTreeMap<u64, Vec<WriteResult>>,
    map: &ShardMap,
) -> Vec<WriteResult> {
    let (tree, shards) =
        (map.tree(), Vec::from_iter(write.written_keys().map(|it| map.shard_of(it))));
    let mut found = vec![None; shards.len()];
    for leaf in BTreeSet::from_iter(shards.iter().copied()) {
        let candidates = Vec::from_iter(tree.lineage(leaf).flat_map(|id| {
            let within =
                parts.iter().filter(move |it| tree.is_within(map.shard_of_hash(*it.0), id));
            within.map(move |(_, results)| (id, results))
        }));
        let positions =
            |id| Vec::from_iter((0..shards.len()).filter(|&it| tree.is_within(shards[it], id)));
        let last = candidates.iter().find_map(|(_, results)| results.last());
        positions(leaf).into_iter().for_each(|it| found[it] = last);
        if let Some(&(id, results)) =
            candidates.iter().find(|(id, it)| positions(*id).len() == it.len())
        {
            let own = positions(id).into_iter().zip(results).filter(|it| shards[it.0] == leaf);
            own.for_each(|(position, result)| found[position] = Some(result));
        }
    }
    found.into_iter().flatten().cloned().collect()
}
