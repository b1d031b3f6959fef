//! Gives a value a new time to live: reads it, and commits it again if the key still holds it. If the key has
//! changed meanwhile, it starts over with what the key holds then, unless a concurrent touch has done the
//! work. A counter has an operation for this.
//!
//! The node that the client has called does this with an ordinary read and commit. So leaders and homes of earlier
//! releases can execute it, and the rules of a policy apply as to any write.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use tombolo_backoff::Backoff;
use tombolo_core::{NamespaceId, Rule, access::Verb, key::check_key};
use tombolo_edge::{
    access::Allowed,
    convert::{decode_expiration, timestamp_ms},
    gateway::CallOptions,
    memory::{Reserved, admit_write},
    reason::Reason,
    status::key_error_status,
};
use tombolo_proto::v1::{
    self as pb, check::Condition, operation, put_request, read_consistency::Level, write,
};
use tonic::Status;

use super::Values;

const PAUSE_MIN: Duration = Duration::from_millis(2);
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// How far the clock that has set a deadline may be ahead of this node's.
const CLOCK_SKEW_MS: u64 = 1000;

/// The checks and the write of a commit.
type Rewrite = (Vec<Condition>, pb::Write);

impl Values {
    /// `read` serves a `Get` in the name of the caller.
    pub(crate) async fn touch<F>(
        &self,
        mut message: pb::TouchRequest,
        call: &CallOptions,
        read: impl Fn(pb::GetRequest) -> F,
    ) -> Result<pb::TouchResponse, Status>
    where
        F: Future<Output = Result<Reserved<pb::GetResponse>, Status>>,
    {
        let (namespace, ttl) = self.check_touch(&message, call).await?;
        if namespace.rule == Rule::Counter {
            let write = mutation(operation::Action::CounterTouch(pb::Touch {}), ttl);
            let present = vec![Condition::Present(pb::Present {})];
            return self.commit_touch(&message, (present, write), call).await;
        }
        let earliest_ms = self.expiry_ms(ttl)?;
        let (mut pauses, mut may_share) = (Backoff::new(PAUSE_MIN, PAUSE_MAX), false);
        loop {
            let begun = Instant::now();
            let (mut found, memory) = read(self.read_for_touch(namespace.id, &message)).await?;
            message.session_token = found.session_token;
            let version_count = u32::try_from(found.versions.len()).unwrap_or(u32::MAX);
            let Some(version) = found.versions.pop().filter(|_| version_count == 1) else {
                let session_token = message.session_token;
                return Ok(pb::TouchResponse {
                    version_count,
                    session_token,
                    ..Default::default()
                });
            };
            let fresh = earliest_ms..=self.expiry_ms(ttl)? + CLOCK_SKEW_MS;
            let expires_ms = version.expire_time.and_then(timestamp_ms);
            if may_share && expires_ms.is_some_and(|it| fresh.contains(&it)) {
                return Ok(pb::TouchResponse {
                    touched: true,
                    version_count,
                    dot: version.dot,
                    session_token: message.session_token,
                });
            }
            let rewrite = rewrite(namespace.rule, version, found.context, ttl);
            let response = self.commit_touch(&message, rewrite, call).await?;
            if response.touched {
                return Ok(response);
            }
            drop(memory);
            // Concurrent touches fail each other's checks, so one write serves them all. It may not have
            // waited for other regions.
            may_share = message.ack_regions == 0;
            let pause = pauses.next_pause();
            // An attempt that the deadline ends would have an unknown outcome.
            if call.time_left() <= pause + 2 * begun.elapsed() {
                let text = "the key was written again during every attempt until the deadline";
                return Err(Reason::KeyBusy.status(text, &[]));
            }
            tokio::time::sleep(pause).await;
        }
    }

    /// When a value would expire that is written now, in milliseconds since 1970.
    fn expiry_ms(&self, ttl: prost_types::Duration) -> Result<u64, Status> {
        let now = self.gateway.shards().clock().now();
        let expiry = decode_expiration(Some(put_request::Expiration::Ttl(ttl)), now)?;
        Ok(expiry.unwrap_or(now).physical_ms())
    }

    /// Refuses what is wrong with a request whatever its key holds.
    async fn check_touch(
        &self,
        message: &pb::TouchRequest,
        call: &CallOptions,
    ) -> Result<(Allowed, prost_types::Duration), Status> {
        let gateway = &self.gateway;
        check_key(&message.key).map_err(key_error_status)?;
        let namespace = gateway.namespace(&message.namespace, &[Verb::Write], call).await?;
        gateway.require_held_here(namespace.id, call).await?;
        namespace.check_key(Verb::Write, &message.key)?;
        namespace.check_key(Verb::Read, &message.key)?;

        let ttl = message.ttl.ok_or_else(|| Reason::TtlInvalid.status("`ttl` is missing", &[]))?;
        self.expiry_ms(ttl)?;
        let any_shard = gateway.shards().catalog_shard();
        gateway.check_holders((any_shard, namespace.id), "ack_regions", message.ack_regions)?;

        let rule = namespace.rule.name();
        let is_alone = || gateway.other_holders(any_shard, namespace.id).is_empty();
        let (reason, text) = match namespace.rule {
            Rule::Lww | Rule::Counter => return Ok((namespace, ttl)),
            Rule::Siblings | Rule::Json if message.force || is_alone() => {
                return Ok((namespace, ttl));
            }
            Rule::Siblings | Rule::Json => (
                Reason::TouchMayRevive,
                "a touch would revive a value that another region replaces or deletes concurrently; \
                 set `force` if that is acceptable",
            ),
            Rule::Bounded | Rule::Set | Rule::Map | Rule::Flag | Rule::Max | Rule::Min => {
                (Reason::TypeMismatch, "values cannot be touched")
            }
        };
        Err(reason.status(format!("under `{rule}`, {text}"), &[("rule", rule.to_owned())]))
    }

    /// A read of what the region holds that will check the commit.
    fn read_for_touch(&self, namespace: NamespaceId, message: &pb::TouchRequest) -> pb::GetRequest {
        let topology = self.gateway.topology();
        let listed = topology.policies.of(namespace);
        let level = match listed.and_then(|it| it.policy.writers.homes.of(&message.key)) {
            Some(home) if home != topology.region => Level::Global(pb::Global {}),
            Some(_) | None => Level::Linearizable(pb::Linearizable {}),
        };
        pb::GetRequest {
            namespace: message.namespace.clone(),
            key: message.key.clone(),
            consistency: Some(pb::ReadConsistency { level: Some(level) }),
            session_token: message.session_token.clone(),
            ..Default::default()
        }
    }

    /// If a check fails, the response is that for an absent key.
    async fn commit_touch(
        &self,
        message: &pb::TouchRequest,
        (conditions, write): Rewrite,
        call: &CallOptions,
    ) -> Result<pb::TouchResponse, Status> {
        let check = |condition| pb::Check { key: message.key.clone(), condition: Some(condition) };
        let commit = pb::CommitRequest {
            namespace: message.namespace.clone(),
            checks: conditions.into_iter().map(check).collect(),
            writes: vec![pb::Write { key: message.key.clone(), ..write }],
            // Lets this node send it again after an election. A write in place, as under `lww`, drops the
            // id: if its first attempt was applied, the repeat fails its check.
            request_id: Some(pb::RequestId { client: rand::random::<u64>().max(1), number: 1 }),
            session_token: message.session_token.clone(),
            ack_regions: message.ack_regions,
            ..Default::default()
        };
        let _memory = admit_write(self.gateway.memory(), &commit)?;
        let response = Box::pin(self.commit_batch(&commit, call)).await?;
        Ok(pb::TouchResponse {
            touched: response.committed,
            version_count: response.committed.into(),
            dot: response.results.first().and_then(|result| result.dot),
            session_token: response.session_token,
        })
    }
}

/// Writes the only version of a key again, unless the key has changed since the read that returned `context`.
fn rewrite(
    rule: Rule,
    version: pb::Version,
    context: Bytes,
    ttl: prost_types::Duration,
) -> Rewrite {
    let (dot, value) = (version.dot.unwrap_or_default(), version.value.unwrap_or_default());
    if rule == Rule::Json {
        // These patches change nothing, and need not carry an object's fields.
        let patch = match value.kind {
            Some(pb::value::Kind::Data(text)) if !text.starts_with(b"{") => text,
            Some(_) | None => Bytes::from_static(b"{}"),
        };
        // A document keeps its context when it expires.
        let unchanged =
            vec![Condition::Present(pb::Present {}), Condition::ContextCurrent(context)];
        return (unchanged, mutation(operation::Action::MergePatch(patch), ttl));
    }
    let unchanged =
        if rule == Rule::Lww { Condition::ReplacesInPlace(dot) } else { Condition::DotEquals(dot) };
    let (action, expiration) = (Some(write::Action::Put(value)), Some(write::Expiration::Ttl(ttl)));
    (vec![unchanged], pb::Write { action, expiration, ..Default::default() })
}

fn mutation(action: operation::Action, ttl: prost_types::Duration) -> pb::Write {
    let (action, expiration) = (Some(action), Some(operation::Expiration::Ttl(ttl)));
    let operations = vec![pb::Operation { action, expiration, ..Default::default() }];
    let action = Some(write::Action::Mutate(pb::Mutation { operations }));
    pb::Write { action, ..Default::default() }
}
