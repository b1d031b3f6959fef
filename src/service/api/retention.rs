//! Applies a namespace's time to live and quotas to the writes of clients.
//!
//! Only the leader in the writing region does so. Replication, repair, imports and expiry do not pass
//! through here.
//!
//! Not here: the rules ([`tombolo_core::retention`]), and the usage of quotas (`tombolo-shard`).

use std::time::Duration;

use tokio::time::Instant;
use tombolo_core::{
    HybridTime, Rule,
    catalog::Namespace,
    command::Write,
    policy::{Recorded, Retention},
    retention::TtlViolation,
    typed::{Action, can_expire},
};
use tombolo_proto::v1::{operation, put_request};
use tombolo_shard::{Consistency, Quota, Shard, ShardError};
use tonic::Status;

use crate::{
    api::convert::decode_expiration,
    edge::{gateway::Gateway, reason::Reason},
};

/// Whether a write must pass [`Gateway::retain`].
pub(crate) fn needs_retention(shard: &Shard, write: &Write) -> bool {
    let has_limits =
        |recorded: &Recorded| recorded.version().settings.retention != Retention::default();
    has_expiring_elements(write) || shard.policy(write.namespace).is_some_and(|it| has_limits(&it))
}

fn has_expiring_elements(write: &Write) -> bool {
    write.mutations.iter().any(|mutation| mutation.expire.is_some())
}

impl Gateway {
    /// Checks a client's write against the limits of its namespace. Returns the write to execute in its
    /// place, if the namespace sets deadlines.
    ///
    /// Cancellation safe: it only reads.
    pub(crate) async fn retain(
        &self,
        shard: &Shard,
        namespace: &Namespace,
        write: &Write,
        deadline: Instant,
    ) -> Result<Option<Box<Write>>, Status> {
        let refused = |refusal| self.status(shard.refused(namespace.id, refusal));
        let recorded = shard.settled_policy(namespace.id, deadline).await;
        recorded.as_ref().map_or(Ok(()), |it| it.check_read()).map_err(refused)?;
        if !shard.is_leader() {
            let (shard, leader) = (shard.id(), shard.leader());
            return Err(self.status(ShardError::NotLeader { shard, leader }));
        }
        // Release level 1 has no expiring elements. A policy keeps a namespace from such regions, also
        // future ones, and from programs that would restore its backups at that level.
        let Some(recorded) = recorded.filter(|it| it.version().number > 0) else {
            return if has_expiring_elements(write) {
                Err(needs_policy(namespace))
            } else {
                Ok(None)
            };
        };
        let retention = recorded.version().settings.retention;
        let mut retained = retention.implied_ttl_ms().map(|_| Box::new(write.clone()));
        let now = self.shards().clock().now();
        let violation = retained.as_mut().and_then(|it| retention.set_deadlines(it, now));
        let exceeded_quota = || async move {
            let exceeded = self.shards().exceeded_quota(shard, (namespace, retention), write).await;
            exceeded.map_err(|error| self.status(error))
        };
        if violation.is_none() && (!retention.has_quota() || exceeded_quota().await?.is_none()) {
            return Ok(retained);
        }
        if self.is_repeated(shard, write, deadline).await? {
            return Ok(retained);
        }
        // The home decides, with its own version of the policy and its own usage.
        recorded.check_write(write.keys()).map_err(refused)?;
        if let Some(violation) = violation {
            return Err(violation_status(namespace, retention, violation));
        }
        // Again, because a new leader may only now have applied what the write replaces.
        let Some(quota) = exceeded_quota().await? else { return Ok(retained) };
        self.shards().count_quota_refusal(namespace.id, quota.kind);
        Err(self.quota_status(namespace, quota))
    }

    /// Gives the write that settles a conflict a deadline that its namespace allows. It is never
    /// refused: the caller cannot choose a deadline, and settling must work above a quota.
    pub(crate) fn retain_settlement(&self, shard: &Shard, mut write: Write) -> Write {
        if let Some(recorded) = shard.policy(write.namespace) {
            let retention = recorded.version().settings.retention;
            retention.set_deadlines(&mut write, self.shards().clock().now());
        }
        write
    }

    /// Whether the shard has a result of the write's request. Such a write must not be refused, because
    /// a refusal says that the request had no effect. Only for the leader.
    ///
    /// Cancellation safe: it only reads.
    pub(crate) async fn is_repeated(
        &self,
        shard: &Shard,
        write: &Write,
        deadline: Instant,
    ) -> Result<bool, Status> {
        let Some(request) = write.request else { return Ok(false) };
        let to_status = |error| self.status(error);
        // A new leader may not have applied the first attempt yet.
        let ready = shard.prepare_read(write.namespace, &Consistency::Linearizable, deadline).await;
        ready.map_err(to_status)?;
        Ok(shard.request_result(request).await.map_err(to_status)?.is_some())
    }

    fn quota_status(&self, namespace: &Namespace, Quota { kind, limit, used }: Quota) -> Status {
        let (name, unit, region) = (&namespace.name, kind.name(), self.topology().local_name());
        let text = format!(
            "the write would exceed the quota of {limit} {unit} of namespace `{name}`, which has {used} \
             in region `{region}`; delete keys, or raise the quota"
        );
        let metadata = [
            ("quota", unit.to_owned()),
            ("limit", limit.to_string()),
            ("used", used.to_string()),
            ("region", region),
        ];
        Reason::QuotaExceeded.status(text, &metadata)
    }
}

/// Decodes the deadline of a typed operation.
pub(crate) fn decode_deadline(
    rule: Rule,
    action: &Action,
    expiration: Option<operation::Expiration>,
    now: HybridTime,
) -> Result<Option<HybridTime>, Status> {
    if expiration.is_some() && !can_expire(rule, action) {
        return Err(cannot_expire(rule, &format!("`{}`", action.name())));
    }
    let expiration = expiration.map(|expiration| match expiration {
        operation::Expiration::ExpireTime(time) => put_request::Expiration::ExpireTime(time),
        operation::Expiration::Ttl(ttl) => put_request::Expiration::Ttl(ttl),
    });
    decode_expiration(expiration, now)
}

/// The status of a time to live for something that cannot have one.
pub(crate) fn cannot_expire(rule: Rule, what: &str) -> Status {
    let text = format!("under the rule `{}`, {what} cannot have a time to live", rule.name());
    Reason::TtlNotAllowed.status(text, &[("rule", rule.name().to_owned())])
}

fn needs_policy(Namespace { name, rule, .. }: &Namespace) -> Status {
    let text = format!(
        "typed values expire only in a namespace with a policy; give `{name}` one, as with `tombolo ctl \
         namespace update {name} --regions all`"
    );
    Reason::TtlNotAllowed.status(text, &[("rule", rule.name().to_owned())])
}

fn violation_status(
    namespace: &Namespace,
    retention: Retention,
    violation: TtlViolation,
) -> Status {
    let Namespace { name, rule, .. } = namespace;
    match violation {
        TtlViolation::TooLong => {
            let limit = Duration::from_millis(retention.max_ttl_ms);
            let text =
                format!("the time to live exceeds {limit:?}, the `max_ttl` of namespace `{name}`");
            Reason::TtlNotAllowed.status(text, &[("max_ttl_ms", retention.max_ttl_ms.to_string())])
        }
        TtlViolation::CannotExpire(kind) => {
            let text = format!(
                "the policy of namespace `{name}` gives every value a time to live, which a field of \
                 type `{}` cannot have",
                kind.name()
            );
            Reason::TtlNotAllowed.status(text, &[("rule", rule.name().to_owned())])
        }
    }
}
