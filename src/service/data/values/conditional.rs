//! Executes a put, deletion or mutation with `If-Match` or `If-None-Match` as a commit with checks.
//! Leaders and homes of every release obey those, whereas they would ignore a new field.
//!
//! All checks of a commit must hold, so a list of tags takes several commits. The request is still
//! atomic, because the context of a value that has been replaced never becomes current again.

use bytes::Bytes;
use tombolo_core::{Rule, access::Verb, key::check_key};
use tombolo_edge::{gateway::CallOptions, reason::Reason, status::key_error_status};
use tombolo_net::{Conditions, Tag, Tags};
use tombolo_proto::v1::{self as pb, check::Condition, put_request, write};
use tonic::Status;

use super::{Scope, Values, kv::delete_response};

/// The commit with the only write of a request. The three requests have these fields in common.
macro_rules! commit_of {
    ($message:ident, $action:expr, $expiration:expr) => {
        pb::CommitRequest {
            namespace: $message.namespace,
            writes: vec![pb::Write {
                key: $message.key,
                context: $message.context,
                action: Some($action),
                expiration: $expiration,
            }],
            request_id: $message.request_id,
            client_number: $message.client_number,
            session_token: $message.session_token,
            ack_regions: $message.ack_regions,
            ..Default::default()
        }
    };
}

/// The conditions of a request on its key.
struct Checks {
    key: Bytes,
    /// All conditions of one must hold, if there are any.
    alternatives: Vec<Vec<Condition>>,
    must_be_absent: bool,
    /// None of these may be the context of a value.
    excluded: Vec<Bytes>,
}

impl Values {
    pub(crate) async fn put_if(
        &self,
        mut message: pb::PutRequest,
        conditions: Conditions,
        call: &CallOptions,
    ) -> Result<pb::PutResponse, Status> {
        let target = (&*message.namespace, &message.key, &mut message.context);
        let checks = self.checks_of(conditions, target, call).await?;
        let expiration = message.expiration.map(|expiration| match expiration {
            put_request::Expiration::ExpireTime(time) => write::Expiration::ExpireTime(time),
            put_request::Expiration::Ttl(ttl) => write::Expiration::Ttl(ttl),
        });
        let action = write::Action::Put(message.value.unwrap_or_default());
        let commit = commit_of!(message, action, expiration);
        self.commit_if(pb::CommitRequest { oversized: message.oversized, ..commit }, checks, call)
            .await
            .map(put_response)
    }

    pub(crate) async fn delete_if(
        &self,
        mut message: pb::DeleteRequest,
        conditions: Conditions,
        call: &CallOptions,
    ) -> Result<pb::DeleteResponse, Status> {
        let target = (&*message.namespace, &message.key, &mut message.context);
        let checks = self.checks_of(conditions, target, call).await?;
        let commit = commit_of!(message, write::Action::Delete(pb::Remove {}), None);
        self.commit_if(commit, checks, call).await.map(put_response).map(delete_response)
    }

    pub(crate) async fn mutate_if(
        &self,
        mut message: pb::MutateRequest,
        conditions: Conditions,
        call: &CallOptions,
    ) -> Result<pb::MutateResponse, Status> {
        let target = (&*message.namespace, &message.key, &mut message.context);
        let checks = self.checks_of(conditions, target, call).await?;
        // A commit does not tell the result of each operation.
        if message.operations.len() > 1 {
            let text = "a conditional mutation takes one operation; use `:commit` for several";
            return Err(Reason::RequestInvalid.status(text, &[]));
        }
        let action = write::Action::Mutate(pb::Mutation { operations: message.operations });
        self.commit_if(commit_of!(message, action, None), checks, call).await.map(mutate_response)
    }

    /// Under `siblings`, a single tag in `If-Match` also becomes the context of the write, which has
    /// seen the values that it replaces.
    async fn checks_of(
        &self,
        Conditions { if_match, if_none_match }: Conditions,
        (namespace, key, context): (&str, &Bytes, &mut Bytes),
        call: &CallOptions,
    ) -> Result<Checks, Status> {
        check_key(key).map_err(key_error_status)?;
        let namespace = self.gateway.namespace(namespace, &[Verb::Write], call).await?;
        namespace.check_key(Verb::Write, key)?;
        let scope = Scope::new(&self.gateway, namespace.id);
        if matches!(if_match, Some(Tags::List(_))) && !context.is_empty() {
            let text = "the header if-match cannot be combined with `context`";
            return Err(Reason::RequestInvalid.status(text, &[]));
        }
        if let Some(Tags::List(tags)) = &if_match
            && let [tag] = &tags[..]
            && namespace.rule == Rule::Siblings
        {
            *context = tag.context.clone().into();
        }
        // Other tags match nothing.
        let of_key = |tag: Tag| {
            Some(Bytes::from(tag.context)).filter(|it| scope.require_context(key, it).is_ok())
        };
        let alternatives = match if_match {
            None => Vec::new(),
            Some(Tags::Any) => vec![vec![Condition::Present(pb::Present {})]],
            Some(Tags::List(tags)) => {
                let conditions = |tag: Tag| match tag.is_absent {
                    true => of_key(tag).map(|_| vec![Condition::Absent(pb::Absent {})]),
                    false => of_key(tag).map(|context| has_value_of(context).into()),
                };
                let strong: Vec<_> =
                    tags.into_iter().filter(|tag| !tag.is_weak).filter_map(conditions).collect();
                if strong.is_empty() {
                    return Err(failed(
                        "If-Match has no strong ETag of this key; if a proxy has added `W/`, remove that",
                    ));
                }
                strong
            }
        };
        let (must_be_absent, excluded) = match if_none_match {
            None => (false, Vec::new()),
            Some(Tags::Any) => (true, Vec::new()),
            Some(Tags::List(tags)) => (false, tags.into_iter().filter_map(of_key).collect()),
        };
        Ok(Checks { key: key.clone(), alternatives, must_be_absent, excluded })
    }

    /// Returns the response of the commit that was applied.
    async fn commit_if(
        &self,
        mut commit: pb::CommitRequest,
        Checks { key, alternatives, must_be_absent, excluded }: Checks,
        call: &CallOptions,
    ) -> Result<pb::CommitResponse, Status> {
        let check = |condition| pb::Check { key: key.clone(), condition: Some(condition) };
        let mut ids = ids_from(commit.request_id);
        for context in excluded {
            let (checks, request_id) = (has_value_of(context).map(check).into(), ids.next());
            let probe =
                pb::CommitRequest { checks, request_id, writes: Vec::new(), ..commit.clone() };
            if Box::pin(self.commit_batch(&probe, call)).await?.committed {
                return Err(failed("the key has an ETag that If-None-Match lists"));
            }
        }
        let absent = must_be_absent.then_some(Condition::Absent(pb::Absent {}));
        for index in 0..alternatives.len().max(1) {
            let conditions = alternatives.get(index).into_iter().flatten().chain(&absent).cloned();
            (commit.checks, commit.request_id) = (conditions.map(check).collect(), ids.next());
            let response = Box::pin(self.commit_batch(&commit, call)).await?;
            if response.committed {
                return Ok(response);
            }
        }
        Err(failed(match (alternatives.first().and_then(|it| it.last()), must_be_absent) {
            (None, _) => "the key exists",
            (Some(_), true) => "the key does not satisfy both If-Match and If-None-Match",
            (Some(Condition::Present(_)), false) => "the key is absent",
            (Some(_), false) => "the key has changed since the read that If-Match names",
        }))
    }
}

/// The ids of a request's commits, beginning with its own. A repeated request gets the same ones, in
/// all versions, and so the stored result of each commit.
fn ids_from(id: Option<pb::RequestId>) -> impl Iterator<Item = pb::RequestId> {
    /// Far from the distances between the clients that people or nodes choose.
    const STEP: u64 = 0x9e37_79b9_7f4a_7c15;
    std::iter::successors(id, |id| {
        Some(pb::RequestId { client: id.client.wrapping_add(STEP).max(1), number: id.number })
    })
}

/// The key has the value that a reply with this context showed, and that has not expired.
fn has_value_of(context: Bytes) -> [Condition; 2] {
    [Condition::Present(pb::Present {}), Condition::ContextCurrent(context)]
}

fn failed(text: &str) -> Status {
    Reason::ConditionFailed.status(text, &[])
}

fn put_response(mut commit: pb::CommitResponse) -> pb::PutResponse {
    let pb::WriteResult { context, conflict, dot, hybrid_time, write_time, .. } =
        commit.results.pop().unwrap_or_default();
    let pb::CommitResponse { session_token, revision, .. } = commit;
    pb::PutResponse { context, session_token, conflict, dot, write_time, hybrid_time, revision }
}

fn mutate_response(mut commit: pb::CommitResponse) -> pb::MutateResponse {
    let pb::WriteResult { context, conflict, dot, hybrid_time, write_time, sum } =
        commit.results.pop().unwrap_or_default();
    let counter =
        |sum| pb::Value { kind: Some(pb::value::Kind::Counter(sum)), ..Default::default() };
    pb::MutateResponse {
        value: sum.map(counter),
        results: vec![pb::OperationResult { dot, sum, conflict }],
        session_token: commit.session_token,
        revision: commit.revision,
        context,
        dot,
        write_time,
        hybrid_time,
    }
}
