//! The writes of clients, also those that another region has forwarded: decoded and validated on any
//! host of their shard, and executed by its leader. Other nodes check only the grants.
//!
//! Not here: the rules of a policy, and the proposal (`write`).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use futures::FutureExt as _;
use tokio::time::Instant;
use tombolo_core::{
    Content, NamespaceId, RequestId, Rule, ShardId, VersionVector,
    access::Verb,
    catalog::Namespace,
    command::{FailedCheck, Write, WriteResult},
    key::{BATCH_OPERATIONS_MAX, CHECKS_MAX, RANGES_MAX, check_key},
    lock::LockWrite,
    stamp::Purpose,
    token::SessionToken,
    witness::Witnesses,
};
use tombolo_edge::{
    access::{Allowed, KEYS},
    convert::{
        decode_expiration, decode_request_id, encode_dot, encode_revision, timestamp, write_dot,
    },
    gateway::{CallOptions, Histories},
    methods::{ForwardedRequest, Leader},
    reason::Reason,
    replicated::{AwaitedWrites, pending_status},
    status::{batch_too_large, key_error_status, quoted, with_token},
};
use tombolo_proto::v1 as pb;
use tombolo_shard::{Coverage, Revision, Shard, WriteOutcome};
use tonic::Status;

use super::{
    Scope, Values,
    lock::LockCommit,
    seen::deletions_of_seen,
    span::{Span, span_of},
    stamp::{purpose_of, stamp_of},
    typed::{MUTATIONS_MAX, encode_mutate_response, refusal_status},
    write::WriteKind,
};

/// A validated write, with the shard that executes it and the session that it belongs to.
pub(super) struct PreparedWrite {
    pub(super) namespace: Allowed,
    /// That of its first key.
    pub(super) shard: Shard,
    pub(super) span: Span,
    pub(super) write: Write,
    pub(super) session: SessionToken,
    /// Those of its contexts.
    witnesses: Vec<(ShardId, Witnesses)>,
    /// What the leaders of its parts have reported, once it is committed.
    pub(super) reported: OnceLock<Histories>,
    pub(super) ack_regions: u32,
    kind: WriteKind,
}

impl PreparedWrite {
    /// Its shard, its namespace and one key. All keys have the same home, or the write is refused.
    fn target(&self) -> (&Shard, NamespaceId, &[u8]) {
        (&self.shard, self.write.namespace, self.write.keys().next().unwrap_or_default())
    }
}

/// The keys of a write that is not decoded yet.
#[derive(Clone, Copy)]
enum Keys<'a> {
    One(&'a [u8]),
    Commit(&'a pb::CommitRequest),
}

impl Keys<'_> {
    /// Like [`check_grants`].
    fn check_grants(self, namespace: &Allowed) -> Result<(), Status> {
        match self {
            Self::One(key) => namespace.check_key(Verb::Write, key),
            Self::Commit(pb::CommitRequest { checks, writes, .. }) => {
                checks.iter().try_for_each(|it| namespace.check_key(Verb::Read, &it.key))?;
                writes.iter().try_for_each(|it| namespace.check_key(Verb::Write, &it.key))
            }
        }
    }
}

impl Values {
    pub(crate) fn put_value<'a>(
        &'a self,
        message: &'a pb::PutRequest,
        call: &'a CallOptions,
    ) -> impl Future<Output = Result<pb::PutResponse, Status>> + 'a {
        let execute = move |namespace: Allowed, shard| async move {
            let scope = Scope::new(&self.gateway, namespace.id);
            let expire = decode_expiration(message.expiration, scope.now)?;
            let value = message.value.as_ref();
            let mut write = Write::new(&namespace);
            write.extent = scope.decode_extent(write.rule, message.oversized);
            scope.add_put(&mut write, &message.key, value, expire, &message.context)?;
            let pb::PutRequest { request_id, session_token, ack_regions, .. } = message;
            let mut prepared =
                self.prepare((namespace, shard), write, *request_id, session_token, *ack_regions)?;
            self.name_client(&mut prepared.write, message.client_number);
            prepared.witnesses.extend(scope.witnesses_of(&message.key, &message.context));
            let local = || self.write_one(&prepared, call);
            self.regions.write_at_home(prepared.target(), call, message, local).await
        };
        self.begin(&message.namespace, Keys::One(&message.key), message, call, execute)
    }

    pub(crate) fn delete_key<'a>(
        &'a self,
        message: &'a pb::DeleteRequest,
        call: &'a CallOptions,
    ) -> impl Future<Output = Result<pb::DeleteResponse, Status>> + 'a {
        let execute = move |namespace: Allowed, shard| async move {
            let scope = Scope::new(&self.gateway, namespace.id);
            let mut write = Write::new(&namespace);
            add_deletion(&mut write, &scope, &message.key, &message.context)?;
            let pb::DeleteRequest { request_id, session_token, ack_regions, .. } = message;
            let mut prepared =
                self.prepare((namespace, shard), write, *request_id, session_token, *ack_regions)?;
            self.name_client(&mut prepared.write, message.client_number);
            prepared.witnesses.extend(scope.witnesses_of(&message.key, &message.context));
            let local = || async { self.write_one(&prepared, call).await.map(delete_response) };
            self.regions.write_at_home(prepared.target(), call, message, local).await
        };
        self.begin(&message.namespace, Keys::One(&message.key), message, call, execute)
    }

    pub(crate) fn mutate_value<'a>(
        &'a self,
        message: &'a pb::MutateRequest,
        call: &'a CallOptions,
    ) -> impl Future<Output = Result<pb::MutateResponse, Status>> + 'a {
        let execute = move |namespace: Allowed, shard| async move {
            let scope = Scope::new(&self.gateway, namespace.id);
            let (key, operations) = (&message.key, &message.operations);
            let mutations =
                scope.decode_mutations(namespace.rule, key, operations, &message.context)?;
            let write = Write { mutations, ..Write::new(&namespace) };
            let pb::MutateRequest { request_id, session_token, ack_regions, .. } = message;
            let mut prepared =
                self.prepare((namespace, shard), write, *request_id, session_token, *ack_regions)?;
            self.name_client(&mut prepared.write, message.client_number);
            prepared.witnesses.extend(scope.witnesses_of(&message.key, &message.context));
            let local = || async {
                let (results, revision) = self.write_unchecked(&prepared, call).await?;
                if results.is_empty() {
                    let text = "the request id was used for another kind of request";
                    return Err(Reason::RequestIdInvalid.status(text, &[]));
                }
                Ok(pb::MutateResponse {
                    session_token: self.token_after(&prepared, &results),
                    revision: Some(encode_revision(revision)),
                    ..encode_mutate_response(&scope, key, operations, &results)
                })
            };
            self.regions.write_at_home(prepared.target(), call, message, local).await
        };
        self.begin(&message.namespace, Keys::One(&message.key), message, call, execute)
    }

    pub(crate) fn commit_batch<'a>(
        &'a self,
        message: &'a pb::CommitRequest,
        call: &'a CallOptions,
    ) -> impl Future<Output = Result<pb::CommitResponse, Status>> + 'a {
        let execute = move |namespace, shard| self.commit_in(namespace, shard, message, call);
        self.begin(&message.namespace, Keys::Commit(message), message, call, execute)
    }

    async fn commit_in(
        &self,
        namespace: Allowed,
        shard: Shard,
        message: &pb::CommitRequest,
        call: &CallOptions,
    ) -> Result<pb::CommitResponse, Status> {
        let scope = Scope::new(&self.gateway, namespace.id);
        let mut write = Write::new(&namespace);
        let is_single = message.checks.len() + message.writes.len() == 1;
        let named = |status, key: &[u8]| if is_single { status } else { about_key(&status, key) };
        write.extent = scope.decode_extent(write.rule, message.oversized);
        for check in &message.checks {
            let decoded = scope.decode_check(write.rule, check);
            write.checks.push(decoded.map_err(|status| named(status, &check.key))?);
        }
        for message in &message.writes {
            add_write(&mut write, &scope, message).map_err(|status| named(status, &message.key))?;
        }
        let pb::CommitRequest { request_id, session_token, ack_regions, .. } = message;
        let mut prepared =
            self.prepare((namespace, shard), write, *request_id, session_token, *ack_regions)?;
        prepared.witnesses.extend(
            contexts_of(message).filter_map(|(key, context)| scope.witnesses_of(key, context)),
        );
        let is_in_place = is_in_place(message, prepared.write.rule)?;
        let (purpose, mut client) = (purpose_of(message, &prepared.namespace)?, 0);
        if is_in_place {
            prepared.kind = WriteKind::InPlace;
            client = prepared.write.request.take().map_or(0, |id| id.client);
        }
        prepared.write.stamp = stamp_of(&prepared.namespace, purpose, client);
        self.name_client(&mut prepared.write, message.client_number);
        prepared.span = span_of(&prepared.write, &prepared.shard, is_in_place)?;
        if let Some(lock) = LockWrite::of(&prepared.write)
            && session_token.is_empty()
            && *ack_regions == 0
        {
            let PreparedWrite { namespace, shard, write, .. } = &prepared;
            let commit = LockCommit { values: self, namespace, shard, write, lock, call };
            return Box::pin(commit.run(message)).await;
        }
        if let Some(key) = repeated_key(&message.writes) {
            return Err(Reason::RequestInvalid
                .status(format!("the commit writes key {} twice", quoted(key)), &[]));
        }
        let commit = || async {
            let (outcome, revision) = self.write_prepared(&prepared, call).await?;
            let response = match outcome {
                Ok(results) => self.encode_committed(&prepared, &message.writes, &results),
                Err(failed) if prepared.span == Span::Divided => {
                    self.read_checked(&prepared, &failed, call.deadline).boxed().await?
                }
                Err(failed) => {
                    let PreparedWrite { namespace, shard, write, session, .. } = &prepared;
                    let with_key =
                        |it: FailedCheck| Some((write.checks.get(it.check)?.key.clone(), it));
                    let failed = Vec::from_iter(failed.into_iter().filter_map(with_key));
                    Box::pin(self.encode_not_committed((namespace, shard), session, failed)).await?
                }
            };
            Ok(pb::CommitResponse { revision: Some(encode_revision(revision)), ..response })
        };
        let local = || async {
            match &message.attempt {
                Some(attempt) => Box::pin(self.in_turn(&prepared, attempt, call, commit)).await,
                None => commit().await,
            }
        };
        let on_leader = || async {
            let target = prepared.target();
            let response =
                self.regions.write_here_or_at_home(target, call, message, &local).await?;
            if prepared.span == Span::Divided && response.committed {
                self.await_parts_from_home(&prepared, &response, call.deadline).boxed().await?;
            }
            Ok(response)
        };
        self.gateway.routing.forward(&prepared.shard, call, message, on_leader).await
    }

    /// The beginning of every write. Runs `execute` with this node's replica of the shard, or else forwards
    /// the write to a host. Begins again if the shard splits.
    fn begin<'a, M, F>(
        &'a self,
        namespace: &'a str,
        keys: Keys<'a>,
        message: &'a M,
        call: &'a CallOptions,
        execute: impl Copy + 'a + Fn(Allowed, Shard) -> F,
    ) -> impl Future<Output = Result<M::Reply, Status>> + 'a
    where
        M: ForwardedRequest<Target = Leader>,
        F: Future<Output = Result<M::Reply, Status>> + 'a,
    {
        let (key, verbs) = match keys {
            Keys::One(key) => (key, &[Verb::Write][..]),
            Keys::Commit(commit) => (first_key(commit).unwrap_or_default(), KEYS),
        };
        let attempt = move |id: ShardId, shard: Option<Shard>| async move {
            if let Keys::One(key) = keys {
                check_key(key).map_err(key_error_status)?;
            }
            let namespace = self.gateway.namespace(namespace, verbs, call).await?;
            if let Keys::Commit(commit) = keys {
                call.caller.count_batch(operation_count(commit)?);
            }
            let Some(shard) = shard else {
                // The host checks the grants again, but it may not have access control yet.
                let granted = keys.check_grants(&namespace);
                tombolo_trace::set_target(&namespace.name, Some(id.0));
                self.gateway.require_granted(namespace.id, granted, call).await?;
                return self.gateway.routing.forward_to_host(id, call, message).await;
            };
            self.gateway.require_held(&shard, namespace.id, call.deadline).await?;
            execute(namespace, shard).await
        };
        self.gateway.routing.on_shard_of(key, call, attempt)
    }

    fn prepare(
        &self,
        (namespace, shard): (Allowed, Shard),
        mut write: Write,
        request_id: Option<pb::RequestId>,
        session_token: &Bytes,
        ack_regions: u32,
    ) -> Result<PreparedWrite, Status> {
        check_grants(&namespace, &write)?;
        if write.keys().next().is_none() {
            return Err(Reason::RequestInvalid.status("the commit is empty", &[]));
        }
        let span = Span::Within(shard.id());
        tombolo_trace::set_target(&namespace.name, Some(shard.id().0));
        self.gateway.check_holders((&shard, namespace.id), "ack_regions", ack_regions)?;
        write.request = decode_request_id(request_id)?;
        write.stamp = stamp_of(&namespace, Purpose::Request, 0);
        super::large::extend(&mut write, &shard);
        let session = self.gateway.session(session_token)?;
        Ok(PreparedWrite {
            namespace,
            shard,
            span,
            write,
            session,
            witnesses: Vec::new(),
            reported: OnceLock::new(),
            ack_regions,
            kind: WriteKind::Plain,
        })
    }

    /// Executes a write if this node leads the shard. Returns its results or its failed checks.
    async fn write_prepared(
        &self,
        prepared: &PreparedWrite,
        call: &CallOptions,
    ) -> Result<(Result<Vec<WriteResult>, Vec<FailedCheck>>, Revision), Status> {
        let PreparedWrite { namespace, shard, write, session, span, .. } = prepared;
        let is_divided = *span == Span::Divided;
        if !is_divided && *span != Span::Within(shard.id()) {
            Box::pin(self.require_repeated(shard, write, call.deadline)).await?;
        }
        let keys_max = self.gateway.limits().idempotency_keys;
        if write.request.is_some_and(RequestId::is_of_key)
            && keys_max <= shard.kept_results().of_keys()
            && shard.is_leader()
            && Box::pin(self.may_refuse(shard, write, call.deadline)).await?
        {
            let text =
                format!("shard {} remembers {keys_max} idempotency keys, the limit", shard.id());
            return Err(
                Reason::TooManyIdempotencyKeys.status(text, &[("max", keys_max.to_string())])
            );
        }
        if !prepared.witnesses.is_empty() || session.witnesses_in(write.namespace).next().is_some()
        {
            Box::pin(self.check_history(prepared, call.deadline)).await?;
        }
        if let Some(seen) = &session.seen(shard.topology().tree(), write.namespace, shard.id()) {
            // Only the leader waits, because it may already have applied these writes. Other nodes
            // must return here: they could become the leader before they propose the write.
            self.gateway.routing.require_leader(shard)?;
            let caught_up = shard.wait_applied(write.namespace, seen, call.deadline).await;
            if let Err(status) = caught_up.map_err(|error| self.gateway.status(error)) {
                self.gateway.check_still_held(shard, write.namespace)?;
                return Err(self.gateway.with_valid_token(status, session, call.deadline).await);
            }
            // The wait may have been long.
            check_grants(&self.gateway.renew(namespace)?, write)?;
        }
        let deletes_seen = deletions_of_seen(write).next().is_some();
        let reply = if is_divided {
            self.write_in_parts(prepared, call.deadline).boxed().await?
        } else if deletes_seen && prepared.kind == WriteKind::Plain {
            Box::pin(self.delete_seen(shard, namespace, write, call.deadline)).await?
        } else {
            self.write(shard, namespace, write, prepared.kind, call.deadline).await?
        };
        let outcome = match reply.outcome {
            WriteOutcome::Written(results) => {
                if prepared.ack_regions > 0 {
                    // On the heap, so that the future of other writes stays small.
                    Box::pin(self.wait_for_regions(prepared, &results, call)).await?;
                }
                let mut results = result_per_operation(results, write.written_keys().count());
                for (result, key) in results.iter_mut().zip(write.written_keys()) {
                    // A counter's sum is its value.
                    result.sum = result.sum.filter(|_| namespace.allows(Verb::Read, key));
                }
                Ok(results)
            }
            WriteOutcome::ChecksFailed(failed) => Err(failed),
            WriteOutcome::MutationRejected(refused) => {
                let status = refusal_status(write.rule, &write.mutations, refused);
                return Err(match write.mutations.get(refused.mutation) {
                    Some(it) if write.keys().any(|key| it.key != key) => {
                        about_key(&status, &it.key)
                    }
                    Some(_) | None => status,
                });
            }
        };
        Ok((outcome, reply.revision))
    }

    /// Fails if the session or a context of a write belongs to a lost history.
    async fn check_history(
        &self,
        prepared: &PreparedWrite,
        deadline: Instant,
    ) -> Result<(), Status> {
        let PreparedWrite { namespace, shard, write, session, witnesses, .. } = prepared;
        self.gateway.routing.require_leader(shard)?;
        let tree = self.gateway.topology().tree();
        let shards = write.keys().map(|key| tree.last_shard_of(key));
        let of_session = shards.map(|id| (id, session.witnesses(tree, namespace.id, id)));
        let all = Vec::from_iter(
            of_session.filter(|(_, of)| !of.is_empty()).chain(witnesses.iter().cloned()),
        );
        if let Err(status) = self.gateway.check_witnesses(namespace.id, &all, deadline).await {
            return Err(self.gateway.with_valid_token(status, session, deadline).await);
        }
        // The wait may have been long.
        check_grants(&self.gateway.renew(namespace)?, write)
    }

    /// Executes a write that has no checks.
    async fn write_unchecked(
        &self,
        prepared: &PreparedWrite,
        call: &CallOptions,
    ) -> Result<(Vec<WriteResult>, Revision), Status> {
        let (outcome, revision) = self.write_prepared(prepared, call).await?;
        let impossible = |_| Reason::Internal.status("a write without checks failed a check", &[]);
        Ok((outcome.map_err(impossible)?, revision))
    }

    /// Executes a put or a deletion. Their responses have the same fields.
    async fn write_one(
        &self,
        prepared: &PreparedWrite,
        call: &CallOptions,
    ) -> Result<pb::PutResponse, Status> {
        let (results, revision) = self.write_unchecked(prepared, call).await?;
        let (Some(written), Some(key)) = (results.first(), prepared.write.written_keys().next())
        else {
            return Err(Reason::RequestIdInvalid
                .status("the request id was used for a commit without writes", &[]));
        };
        Ok(pb::PutResponse {
            context: Scope::new(&self.gateway, prepared.namespace.id)
                .encode_context(key, &written.context),
            session_token: self.token_after(prepared, &results),
            conflict: written.conflict,
            dot: Some(encode_dot(written.dot)),
            write_time: Some(timestamp(written.time)),
            hybrid_time: written.time.to_bits(),
            revision: Some(encode_revision(revision)),
        })
    }

    /// The response to a commit that was applied, with one result for each of its writes.
    pub(super) fn encode_committed(
        &self,
        prepared: &PreparedWrite,
        writes: &[pb::Write],
        results: &[WriteResult],
    ) -> pb::CommitResponse {
        let scope = Scope {
            reported: prepared.reported.get(),
            ..Scope::new(&self.gateway, prepared.namespace.id)
        };
        // All mutations of a key are one write. Its result is that of the last mutation.
        let mut by_key: BTreeMap<&Bytes, pb::WriteResult> = BTreeMap::new();
        for (written, key) in results.iter().zip(prepared.write.written_keys()) {
            let previous = by_key.get(key);
            let result = pb::WriteResult {
                context: scope.encode_context(key, &written.context),
                conflict: written.conflict || previous.is_some_and(|it| it.conflict),
                dot: Some(encode_dot(written.dot)),
                hybrid_time: written.time.to_bits(),
                write_time: Some(timestamp(written.time)),
                sum: written.sum.or(previous.and_then(|it| it.sum)),
            };
            by_key.insert(key, result);
        }
        let result_of = |write: &pb::Write| by_key.remove(&write.key).unwrap_or_default();
        pb::CommitResponse {
            committed: true,
            session_token: self.token_after(prepared, results),
            results: writes.iter().map(result_of).collect(),
            ..Default::default()
        }
    }

    /// The response to a commit whose checks failed, with the current values of their keys.
    pub(super) async fn encode_not_committed(
        &self,
        (namespace, shard): (&Namespace, &Shard),
        session: &SessionToken,
        failed: Vec<(Bytes, FailedCheck)>,
    ) -> Result<pb::CommitResponse, Status> {
        let scope = Scope::new(&self.gateway, namespace.id);
        let mut seen = VersionVector::new();
        let mut failed_checks = Vec::with_capacity(failed.len());
        for (key, failed) in &failed {
            if let Some(record) = &failed.actual {
                seen.join(record.context());
            }
            let (versions, context) = scope.encode_versions(key, failed.actual.as_ref(), false);
            // Typed values are not shown. A deletion with their context would remove unseen values.
            let context = if namespace.rule.is_typed() { Bytes::new() } else { context };
            let check = u32::try_from(failed.check).unwrap_or(u32::MAX);
            failed_checks.push(pb::FailedCheck { check, versions, context });
        }
        let session_token = self.gateway.token(session.clone(), namespace, shard.id(), &seen);
        let response = pb::CommitResponse { failed_checks, session_token, ..Default::default() };
        if namespace.rule != Rule::Json {
            return Ok(response);
        }
        let keys = Vec::from_iter(failed.into_iter().map(|(key, _)| key));
        self.with_checked_documents((shard, namespace.id), keys, response).await
    }

    /// Waits until `ack_regions` other regions have applied a write. If an earlier write made this
    /// one unnecessary, such as a higher maximum, waits for that one.
    async fn wait_for_regions(
        &self,
        prepared: &PreparedWrite,
        results: &[WriteResult],
        call: &CallOptions,
    ) -> Result<(), Status> {
        let count = prepared.ack_regions as usize;
        let dots = results.iter().map(|written| written.dot);
        let Some(dot) = write_dot(dots, self.gateway.topology().region) else { return Ok(()) };
        // The write is committed. On "not leader", the node that forwarded it would send it again.
        let call = &CallOptions { no_forward: false, ..call.clone() };
        let metadata = [("dot", dot.to_string())];
        let awaited = match prepared.span {
            Span::Within(span) => self.await_written(prepared, span, results, call).await,
            Span::Divided => self.await_parts(prepared, results, call).boxed().await,
        };
        let status = match awaited {
            // The wait was in one epoch, but a repeated request has the result of an earlier one.
            Ok((_, true)) => {
                let text = "the write is committed, but its home has changed since, and the new one may \
                            have opened without it; see `tombolo ctl namespace late-writes`";
                Reason::AckRegionsPending.status(text, &metadata)
            }
            Ok((coverage, _)) if count <= coverage.applied.len() => return Ok(()),
            Ok((coverage, _)) => {
                let (topology, reason) = (self.gateway.topology(), Reason::AckRegionsPending);
                pending_status(topology, reason, &coverage, count, &metadata)
            }
            // This node is stopping. The client retries at another node.
            Err(status)
                if (prepared.write.request.is_some() || prepared.kind == WriteKind::InPlace)
                    && Reason::of(&status) == Some(Reason::ReplicaFailed) =>
            {
                return Err(status);
            }
            Err(status) => {
                let cause = status.message();
                let text = format!("the write is committed; its replication is unknown: {cause}");
                Reason::AckRegionsPending.status(text, &metadata)
            }
        };
        Err(with_token(&status, "session_token", &self.token_after(prepared, results)))
    }

    /// Waits in the shard that has executed a write, or wherever its keys have gone. Also returns whether the write may
    /// be late.
    async fn await_written(
        &self,
        prepared: &PreparedWrite,
        span: ShardId,
        results: &[WriteResult],
        call: &CallOptions,
    ) -> Result<(Coverage, bool), Status> {
        let (gateway, count) = (&self.gateway, prepared.ack_regions as usize);
        let awaited = &AwaitedWrites {
            namespace: Arc::clone(&prepared.namespace),
            shard: prepared.shard.clone(),
            needed: results.iter().map(|it| (it.dot.actor, it.dot.seq)).collect(),
        };
        let AwaitedWrites { namespace, shard, needed } = awaited;
        let has_policy = || shard.policy(namespace.id).is_some();
        let (key, merges) = (prepared.target().2, prepared.write.merges());
        let judged = |coverage, judge: &Shard| {
            (coverage, judge.policies().may_be_late((namespace.id, key), merges, needed))
        };
        if span == shard.id() {
            match gateway.await_shard(awaited, count, call).await {
                Err(_) if gateway.routing.has_split(shard.id()) => {}
                Err(_) if gateway.routing.has_moved(shard) && !has_policy() => {}
                coverage => return Ok(judged(coverage?, shard)),
            }
        }
        let mut session = SessionToken::default();
        session.observe(namespace.id, span, needed);
        let coverage = gateway.await_session(namespace, &session, count, call).await;
        if !has_policy() {
            return Ok(judged(coverage?, shard));
        }
        let child = gateway.routing.successor(key, call.deadline).await;
        let child = child.ok_or_else(|| gateway.routing.no_leader(shard))?;
        Ok(judged(coverage?, &child))
    }

    /// The session token after a write.
    fn token_after(&self, prepared: &PreparedWrite, results: &[WriteResult]) -> Bytes {
        let PreparedWrite { namespace, span, write, session, .. } = prepared;
        let mut session = session.clone();
        match *span {
            Span::Within(id) => {
                results.iter().for_each(|it| session.observe(namespace.id, id, &it.context))
            }
            Span::Divided => write.written_keys().zip(results).for_each(|(key, it)| {
                session.observe(namespace.id, self.gateway.topology().shard_of(key), &it.context);
            }),
        }
        let inherited = inherited_history(prepared, results);
        if let Some(histories) = inherited.as_ref().or(prepared.reported.get()) {
            self.gateway.witness_session(&mut session, Some((namespace.id, histories)));
        }
        self.gateway.session_token(session)
    }
}

/// For a request that is repeated after a split: the history of the ancestor that has executed it, up to its results.
fn inherited_history(prepared: &PreparedWrite, results: &[WriteResult]) -> Option<Histories> {
    let PreparedWrite { namespace, shard, span, .. } = prepared;
    let ancestor = match *span {
        Span::Within(id) if id != shard.id() => id,
        Span::Within(_) | Span::Divided => return None,
    };
    let mut history = shard.store().with_history(namespace.id, |history| history.cloned());
    // The later writes of a child are not those of its sibling.
    history.frontier = VersionVector::new();
    results.iter().for_each(|result| history.frontier.join(&result.context));
    Some([(ancestor, history)].into())
}

/// The keys of a commit's checks and writes, with their contexts.
fn contexts_of(commit: &pb::CommitRequest) -> impl Iterator<Item = (&Bytes, &Bytes)> {
    let checked = commit.checks.iter().filter_map(|check| match &check.condition {
        Some(pb::check::Condition::ContextCurrent(context)) => Some((&check.key, context)),
        Some(_) | None => None,
    });
    checked.chain(commit.writes.iter().map(|write| (&write.key, &write.context)))
}

/// The key by which a commit is routed. Of several shards, only one with a written key is sure to
/// have the request's result.
fn first_key(commit: &pb::CommitRequest) -> Option<&[u8]> {
    let written = commit.writes.first().map(|write| &write.key[..]);
    written.or_else(|| commit.checks.first().map(|check| &check.key[..]))
}

/// The number of a commit's checks and writes, if it is within the limits.
fn operation_count(commit: &pb::CommitRequest) -> Result<usize, Status> {
    let (checks, writes) = (commit.checks.len(), commit.writes.len());
    // Every replica counts these keys while it applies the commit.
    let (ranges, counted) =
        commit.checks.iter().fold((0, 0), |(ranges, keys), check| match &check.condition {
            Some(pb::check::Condition::KeysAtMost(it)) => (ranges + 1, keys + it.count as usize),
            _ => (ranges, keys),
        });
    if RANGES_MAX < ranges || CHECKS_MAX < counted {
        let text = format!(
            "the commit checks {ranges} ranges with {counted} keys; the limits are {RANGES_MAX} and {CHECKS_MAX}"
        );
        let max = if RANGES_MAX < ranges { RANGES_MAX } else { CHECKS_MAX };
        return Err(Reason::BatchTooLarge.status(text, &[("max", max.to_string())]));
    }
    match checks + writes {
        0 => Err(Reason::RequestInvalid.status("the commit is empty", &[])),
        _ if BATCH_OPERATIONS_MAX < writes => Err(batch_too_large("writes", writes)),
        _ if CHECKS_MAX < checks => {
            let text = format!("the request has {checks} checks; the limit is {CHECKS_MAX}");
            Err(Reason::BatchTooLarge.status(text, &[("max", CHECKS_MAX.to_string())]))
        }
        count => Ok(count),
    }
}

/// Says which of a request's keys an error is about.
fn about_key(status: &Status, key: &[u8]) -> Status {
    let (key, text) = (quoted(key), status.message());
    let text = if text.contains(&key) { text.to_owned() } else { format!("key {key}: {text}") };
    Status::with_details(status.code(), text, Bytes::copy_from_slice(status.details()))
}

/// Checks that the caller may execute a write.
pub(super) fn check_grants(namespace: &Allowed, write: &Write) -> Result<(), Status> {
    // Failed checks return values.
    write.checks.iter().try_for_each(|it| namespace.check_key(Verb::Read, &it.key))?;
    write.written_keys().try_for_each(|key| namespace.check_key(Verb::Write, key))
}

/// Returns one result for each of `count` operations. If another region executed the request, the
/// number of results may differ, and it is unknown which belongs to which operation. Then all
/// operations get the last result.
fn result_per_operation(results: Vec<WriteResult>, count: usize) -> Vec<WriteResult> {
    match results.last() {
        Some(last) if results.len() != count => vec![last.clone(); count],
        Some(_) | None => results,
    }
}

/// Whether the writes of a commit take the place of the values that they replace.
fn is_in_place(commit: &pb::CommitRequest, rule: Rule) -> Result<bool, Status> {
    let is_in_place = |check: &pb::Check| {
        matches!(check.condition, Some(pb::check::Condition::ReplacesInPlace(_)))
    };
    if !commit.checks.iter().any(is_in_place) {
        return Ok(false);
    }
    let checked: BTreeSet<_> = commit.checks.iter().map(|check| &check.key).collect();
    let written: BTreeSet<_> = commit.writes.iter().map(|write| &write.key).collect();
    if rule != Rule::Lww || checked != written || !commit.checks.iter().all(is_in_place) {
        let text = "`replaces_in_place` needs the rule `lww`, such a check for each write, and no \
                    other check";
        return Err(Reason::RequestInvalid.status(text, &[]));
    }
    Ok(true)
}

fn repeated_key(writes: &[pb::Write]) -> Option<&Bytes> {
    let mut keys = BTreeSet::new();
    writes.iter().map(|write| &write.key).find(|key| !keys.insert(*key))
}

/// Adds a write of a commit.
fn add_write(write: &mut Write, scope: &Scope<'_>, message: &pb::Write) -> Result<(), Status> {
    use pb::{put_request, write};
    let pb::Write { key, context, .. } = message;
    let expiration = message.expiration.map(|expiration| match expiration {
        write::Expiration::ExpireTime(time) => put_request::Expiration::ExpireTime(time),
        write::Expiration::Ttl(ttl) => put_request::Expiration::Ttl(ttl),
    });
    match &message.action {
        Some(write::Action::Put(value)) => {
            let expire = decode_expiration(expiration, scope.now)?;
            scope.add_put(write, key, Some(value), expire, context)?;
        }
        Some(write::Action::Delete(_) | write::Action::Mutate(_)) if expiration.is_some() => {
            let text = "only a put can have a time to live; typed operations have their own";
            return Err(Reason::TtlInvalid.status(text, &[]));
        }
        Some(write::Action::Delete(pb::Remove {})) => add_deletion(write, scope, key, context)?,
        Some(write::Action::Mutate(pb::Mutation { operations })) => {
            let mutations = scope.decode_committed(write, key, operations, context)?;
            write.mutations.extend(mutations);
        }
        None => {
            let text = "a write has no action; give `put`, `delete` or `mutate`";
            return Err(Reason::RequestInvalid.status(text, &[]));
        }
    }
    if write.mutations.len() > MUTATIONS_MAX {
        return Err(Reason::BatchTooLarge.status(
            format!("more than {MUTATIONS_MAX} typed operations (one per set element)"),
            &[("max", MUTATIONS_MAX.to_string())],
        ));
    }
    Ok(())
}

fn add_deletion(
    write: &mut Write,
    scope: &Scope<'_>,
    key: &Bytes,
    context: &Bytes,
) -> Result<(), Status> {
    if write.rule.is_typed() {
        write.mutations.push(scope.decode_deletion(key, context)?);
    } else {
        write.operations.push(scope.decode_operation(key, Content::Tombstone, context)?);
    }
    Ok(())
}

pub(super) fn delete_response(put: pb::PutResponse) -> pb::DeleteResponse {
    pb::DeleteResponse {
        context: put.context,
        session_token: put.session_token,
        conflict: put.conflict,
        dot: put.dot,
        write_time: put.write_time,
        hybrid_time: put.hybrid_time,
        revision: put.revision,
    }
}
