//! Restores dropped values, and resolves open conflicts.
//!
//! A settlement is an ordinary write with the context that its caller has read. It fails if the key has
//! changed since, so that no unseen value is overwritten. After the write, the leader marks the entry of
//! the ledger that it settles.

mod field;

use bytes::Bytes;
use tombolo_core::{
    Content, Dot, NamespaceId, RequestId, Rule, ShardId, VersionVector,
    access::Verb,
    command::{Answer, Check, Condition, Operation, Write, WriteResult},
    element::user_key,
    ledger::{LedgerPosition, ReviewOutcome},
    token::SessionToken,
};
use tombolo_edge::{
    access::{Allowed, KEYS},
    convert::{decode_dot, decode_request_id, encode_dot, encode_revision, timestamp},
    gateway::{CallOptions, halfway_to},
    reason::Reason,
};
use tombolo_proto::v1::{self as pb, resolve_conflict_request::Choice};
use tombolo_shard::{Shard, ShardError, WriteOutcome};
use tonic::Status;

use super::{
    Scope, Values,
    ledger::{Found, encode_review},
    typed::refusal_status,
    write::WriteKind,
};

/// The key that a settlement writes.
struct Settlement {
    namespace: Allowed,
    shard: Shard,
    key: Bytes,
    /// The context that the caller has read.
    context: VersionVector,
    request: Option<RequestId>,
}

impl Settlement {
    fn target(&self) -> (&Shard, NamespaceId, &[u8]) {
        (&self.shard, self.namespace.id, &self.key)
    }

    /// The write of `content` in place of the values that the caller has read.
    fn replacement(&self, content: Content) -> Write {
        let Self { namespace, key, context, request, .. } = self;
        let condition = Condition::ContextCurrent(context.clone());
        Write {
            request: *request,
            checks: vec![Check { key: key.clone(), condition }],
            operations: vec![Operation {
                key: key.clone(),
                content,
                context: Some(context.clone()),
            }],
            ..Write::new(namespace)
        }
    }
}

impl Values {
    pub(crate) async fn restore_conflict(
        &self,
        message: &pb::RestoreConflictRequest,
        call: &CallOptions,
    ) -> Result<pb::RestoreConflictResponse, Status> {
        self.gateway.routing.across_splits(|| self.restore_once(message, call)).await
    }

    async fn restore_once(
        &self,
        message: &pb::RestoreConflictRequest,
        call: &CallOptions,
    ) -> Result<pb::RestoreConflictResponse, Status> {
        let namespace = self.settled_namespace(&message.namespace, call).await?;
        let found = self.find_conflict(&namespace, &message.id, call).await?;
        self.gateway.routing.check_named_shard(call)?;
        let (shard, entry) = match found {
            Found::Here(shard, entry) => (shard, entry),
            Found::Elsewhere(shard, key) => {
                namespace.check_key(Verb::Write, &key)?;
                return self.gateway.routing.forward_to_host(shard, call, message).await;
            }
        };
        let (scope, key) =
            (Scope::new(&self.gateway, namespace.id), user_key(namespace.rule, &entry.key));
        namespace.check_key(Verb::Write, &key)?;
        let context = scope.require_context(&key, &message.context)?;
        let request = decode_request_id(message.request_id)?;
        let settlement = Settlement { namespace, shard, key, context, request };
        let witnesses = Vec::from_iter(scope.witnesses_of(&settlement.key, &message.context));
        let local = || async {
            self.gateway
                .check_witnesses(settlement.namespace.id, &witnesses, call.deadline)
                .await?;
            let content = self.unexpired(&entry.loser.content, &settlement).await?;
            let write = match settlement.namespace.rule.is_typed() {
                true => field::assignment(&settlement, &entry.key, &content)?,
                false => settlement.replacement(content),
            };
            self.settle(&settlement, &write, call).await.map(restore_response)
        };
        let target = settlement.target();
        let mut response = self.regions.write_at_home(target, call, message, local).await?;
        let settled = (entry.position(settlement.namespace.id), ReviewOutcome::Restored);
        self.mark_settled(&settlement, settled, &mut response.review, call).await;
        Ok(response)
    }

    pub(crate) async fn resolve_conflict(
        &self,
        message: &pb::ResolveConflictRequest,
        call: &CallOptions,
    ) -> Result<pb::ResolveConflictResponse, Status> {
        let attempt = |id, shard| self.resolve_in((id, shard), message, call);
        self.gateway.routing.on_shard_of(&message.key, call, attempt).await
    }

    async fn resolve_in(
        &self,
        (id, shard): (ShardId, Option<Shard>),
        message: &pb::ResolveConflictRequest,
        call: &CallOptions,
    ) -> Result<pb::ResolveConflictResponse, Status> {
        let namespace = self.settled_namespace(&message.namespace, call).await?;
        let scope = Scope::new(&self.gateway, namespace.id);
        if namespace.rule.is_typed() {
            let text = match namespace.rule {
                Rule::Json => "documents have no open conflicts; put or patch the document instead",
                _ => "maps have no open conflicts; change them with Mutate",
            };
            let rule = namespace.rule.name().to_owned();
            return Err(Reason::TypeMismatch.status(text, &[("rule", rule)]));
        }
        let key = scope.decode_key(&message.key)?;
        // A choice by dot depends on the current values.
        KEYS.iter().try_for_each(|verb| namespace.check_key(*verb, &key))?;
        let context = scope.require_context(&key, &message.context)?;
        let request = decode_request_id(message.request_id)?;
        let choice = message.choice.as_ref().ok_or_else(|| {
            let text = "the choice is missing: give a dot, a value, or delete";
            Reason::RequestInvalid.status(text, &[])
        })?;
        let Some(shard) = shard else {
            return self.gateway.routing.forward_to_host(id, call, message).await;
        };
        let settlement = Settlement { namespace, shard, key, context, request };
        let merged = self.merged_entry(&settlement, &message.conflict_id, call).await?;
        let witnesses = Vec::from_iter(scope.witnesses_of(&settlement.key, &message.context));
        let local = || async {
            self.gateway
                .check_witnesses(settlement.namespace.id, &witnesses, call.deadline)
                .await?;
            let content = self.chosen_content(&settlement, choice, call).await?;
            self.settle(&settlement, &settlement.replacement(content), call).await
        };
        let target = settlement.target();
        let mut response = self.regions.write_at_home(target, call, message, local).await?;
        if let Some(entry) = merged {
            let settled = (entry, ReviewOutcome::Merged);
            self.mark_settled(&settlement, settled, &mut response.review, call).await;
        }
        Ok(response)
    }

    /// The entry of the ledger that a resolution names, if any.
    async fn merged_entry(
        &self,
        settlement: &Settlement,
        id: &str,
        call: &CallOptions,
    ) -> Result<Option<LedgerPosition>, Status> {
        if id.is_empty() {
            return Ok(None);
        }
        match self.find_conflict(&settlement.namespace, id, call).await {
            Ok(Found::Here(_, entry)) if entry.key == settlement.key => {
                Ok(Some(entry.position(settlement.namespace.id)))
            }
            // The shard has just moved or split.
            Ok(Found::Elsewhere(shard, key)) if key == settlement.key => {
                self.gateway.routing.check_user_data(&settlement.shard)?;
                Err(self.gateway.routing.not_leader(shard))
            }
            Ok(_) => {
                let text = format!("conflict {id} belongs to another key");
                Err(Reason::RequestInvalid.status(text, &[("id", id.to_owned())]))
            }
            // The caller has the entry, which the home's ledger may lack.
            Err(_) if call.is_from_region => Ok(None),
            Err(status) => Err(status),
        }
    }

    /// Marks the entry that a write has settled, and puts the mark into the response. A failure is not
    /// an error, because the write stands. Other nodes than the leader have the leader's response.
    async fn mark_settled(
        &self,
        settlement: &Settlement,
        (entry, outcome): (LedgerPosition, ReviewOutcome),
        review: &mut Option<pb::ConflictReview>,
        call: &CallOptions,
    ) {
        let Settlement { namespace, shard, key, .. } = settlement;
        // Of a forwarded write, only the caller's region has seen the conflict.
        if shard.is_leader() && !call.is_from_region {
            // The response must arrive in time, even if the mark does not.
            let deadline = halfway_to(call.deadline);
            let (entry, outcome) = ((namespace.id, entry), Some(outcome));
            let mut marked = self.mark_conflict(shard, entry, outcome, deadline).await;
            // The parent's leader is normally the first one of its children.
            if marked.as_ref().is_err_and(|it| self.gateway.routing.learn_split(it))
                && let Some(child) = self.gateway.routing.successor(key, deadline).await
                && child.wait_for_leader(deadline).await.is_ok()
            {
                marked = self.mark_conflict(&child, entry, outcome, deadline).await;
            }
            *review = marked.ok().and_then(|head| head.review).map(encode_review);
        }
    }

    /// The namespace of a settlement. Refuses the rules that drop no value which could be written again.
    async fn settled_namespace(&self, name: &str, call: &CallOptions) -> Result<Allowed, Status> {
        let namespace = self.gateway.namespace_or_system(name, &[Verb::Write], call).await?;
        if namespace.id.is_system() {
            let text = format!("conflicts of `{name}` are read-only");
            return Err(Reason::NamespaceReserved.status(text, &[]));
        }
        if namespace.rule.is_typed() && !matches!(namespace.rule, Rule::Json | Rule::Map) {
            let text = "typed values cannot be restored or resolved; change them with Mutate";
            let rule = namespace.rule.name().to_owned();
            return Err(Reason::TypeMismatch.status(text, &[("rule", rule)]));
        }
        self.gateway.require_held_here(namespace.id, call).await?;
        Ok(namespace)
    }

    async fn settle(
        &self,
        Settlement { namespace, shard, key, .. }: &Settlement,
        write: &Write,
        call: &CallOptions,
    ) -> Result<pb::ResolveConflictResponse, Status> {
        let stamp = super::stamp::stamp_of(namespace, tombolo_core::stamp::Purpose::Request, 0);
        let write = &Write { stamp, ..write.clone() };
        let reply =
            self.write(shard, namespace, write, WriteKind::Settlement, call.deadline).await?;
        let results = match reply.outcome {
            WriteOutcome::Written(results) => results,
            WriteOutcome::ChecksFailed(_) => return Err(key_changed()),
            WriteOutcome::MutationRejected(rejected) => {
                return Err(refusal_status(write.rule, &write.mutations, rejected));
            }
        };
        let Some(WriteResult { dot, time, context, .. }) = results.into_iter().next() else {
            return Err(Reason::RequestIdInvalid
                .status("the request id was used for a commit without writes", &[]));
        };
        let session = SessionToken::default();
        Ok(pb::ResolveConflictResponse {
            dot: Some(encode_dot(dot)),
            context: Scope::new(&self.gateway, namespace.id).encode_context(key, &context),
            session_token: self.gateway.token(session, namespace, shard.id(), &context),
            write_time: Some(timestamp(time)),
            hybrid_time: time.to_bits(),
            revision: Some(encode_revision(reply.revision)),
            review: None,
        })
    }

    /// Returns a value that is written again, unless it has expired.
    async fn unexpired(
        &self,
        content: &Content,
        settlement: &Settlement,
    ) -> Result<Content, Status> {
        let now = self.gateway.shards().clock().now();
        if let Content::Value { expire: Some(expire), .. } = content
            && *expire <= now
        {
            // A retry gets the outcome of the first attempt, which came before the expiration.
            let first = match settlement.request {
                Some(id) => settlement.shard.request_result(id).await,
                None => Ok(None),
            };
            if first.map_err(|error| self.gateway.status(error))?.is_none() {
                return Err(Reason::ConflictExpired.status(
                    "the value has expired; put it again with a new time to live",
                    &[("expired_ms", expire.physical_ms().to_string())],
                ));
            }
        }
        Ok(content.clone())
    }

    /// The content that a resolution writes. It depends on the current values of the key, so only
    /// the leader of the shard can determine it.
    async fn chosen_content(
        &self,
        settlement: &Settlement,
        choice: &Choice,
        call: &CallOptions,
    ) -> Result<Content, Status> {
        let Settlement { namespace, shard, key, context, request } = settlement;
        let scope = Scope::new(&self.gateway, namespace.id);
        let dot = match choice {
            Choice::Delete(pb::Remove {}) => return Ok(Content::Tombstone),
            Choice::Value(value) => {
                let put =
                    scope.decode_put(namespace.rule, key, Some(value), None, &Bytes::new())?;
                return Ok(put.content);
            }
            Choice::Dot(dot) => decode_dot(*dot)?,
        };
        let to_status = |error: ShardError| self.gateway.status(error);
        // Returns "not leader" on other nodes, and the caller forwards the request.
        self.gateway.read_latest(shard, namespace.id, call.deadline).await?;
        let record = shard.record(namespace.id, key).await.map_err(to_status)?.unwrap_or_default();
        self.gateway.check_still_held(shard, namespace.id)?;
        let sibling = |dot: Dot| record.siblings().iter().find(|sibling| sibling.dot == dot);
        if let Some(chosen) = sibling(dot) {
            return self.unexpired(&chosen.content, settlement).await;
        }
        // A retry writes what the first attempt wrote.
        if let Some(id) = *request
            && let Some(first) = shard.request_result(id).await.map_err(to_status)?
            && let Answer::Written { results, .. } = first.answer
            && let Some(written) = results.first().and_then(|result| sibling(result.dot))
        {
            return Ok(written.content.clone());
        }
        if context.covers_all(record.context()) {
            let text = format!("the key has no version with dot {dot}");
            return Err(Reason::RequestInvalid.status(text, &[("dot", dot.to_string())]));
        }
        Err(key_changed())
    }
}

fn key_changed() -> Status {
    let text = "the key has changed since its context was read; read it again";
    Reason::ConflictMoved.status(text, &[])
}

fn restore_response(resolved: pb::ResolveConflictResponse) -> pb::RestoreConflictResponse {
    pb::RestoreConflictResponse {
        dot: resolved.dot,
        context: resolved.context,
        session_token: resolved.session_token,
        write_time: resolved.write_time,
        hybrid_time: resolved.hybrid_time,
        revision: resolved.revision,
        review: resolved.review,
    }
}
