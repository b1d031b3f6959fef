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
    retention::{Growth, TtlViolation},
    typed::{Action, can_expire},
};
use tombolo_edge::{convert::decode_expiration, reason::Reason};
use tombolo_proto::v1::{operation, put_request};
use tombolo_shard::{Quota, QuotaObstacle, Shard};
use tonic::Status;

use super::Values;

/// What the limits of a namespace need to know about the commit that a write is a part of. The default is for a write in
/// one shard.
#[derive(Clone, Copy, Default)]
pub(super) struct WholeCommit {
    /// When the times to live of all parts begin.
    pub(super) now: Option<HybridTime>,
    /// Whether the quotas do not judge this part.
    pub(super) skips_quota: bool,
    /// Whether another part has taken effect, so that a refusal would leave the commit incomplete.
    pub(super) has_effect: bool,
    /// What the other parts add.
    pub(super) others: Growth,
}

/// Whether a write under this policy must pass [`Values::retain`].
pub(super) fn needs_retention(policy: Option<&Recorded>) -> bool {
    policy.is_some_and(|recorded| recorded.version().settings.retention != Retention::default())
}

impl Values {
    /// Checks a client's write against the limits of its namespace. Returns the write to execute in its
    /// place, if the namespace sets deadlines. Only for the leader.
    ///
    /// Cancellation safe: it only reads.
    pub(super) async fn retain(
        &self,
        shard: &Shard,
        namespace: &Namespace,
        policy: Option<&Recorded>,
        write: &Write,
        whole: WholeCommit,
        deadline: Instant,
    ) -> Result<Option<Box<Write>>, Status> {
        let Some(recorded) = policy.filter(|it| it.version().number > 0) else {
            return Ok(None);
        };
        let retention = recorded.version().settings.retention;
        let mut retained = retention.implied_ttl_ms().map(|_| Box::new(write.clone()));
        let now = whole.now.unwrap_or_else(|| self.gateway.shards().clock().now());
        let violation = retained.as_mut().and_then(|it| retention.set_deadlines(it, now));
        let obstacle = || async move {
            let found = self.gateway.shards().quota_obstacle(
                shard,
                namespace,
                retention,
                write,
                whole.others,
                deadline,
            );
            found.await.map_err(|error| self.gateway.status(error))
        };
        let is_unlimited = whole.skips_quota || !retention.has_quota();
        if violation.is_none() && (is_unlimited || obstacle().await?.is_none()) {
            return Ok(retained);
        }
        if !self.may_refuse(shard, write, deadline).await? {
            return Ok(retained);
        }
        if let Some(violation) = violation {
            return Err(violation_status(namespace, retention, violation));
        }
        // Again, because a new leader may only now have applied what the write replaces.
        match obstacle().await? {
            None => Ok(retained),
            Some(QuotaObstacle::Exceeded(quota)) => {
                self.gateway.shards().count_quota_refusal(namespace.id, quota.kind);
                Err(self.quota_status(namespace, quota))
            }
            Some(QuotaObstacle::Uncounted) => {
                let name = &namespace.name;
                let text = format!(
                    "namespace `{name}` may be near its quota, and this node is still counting its data; \
                     try again soon"
                );
                Err(Reason::Overloaded.status(text, &[]))
            }
        }
    }

    /// Gives the write that settles a conflict a deadline that its namespace allows. It is never
    /// refused: the caller cannot choose a deadline, and settling must work above a quota.
    pub(super) fn retain_settlement(&self, policy: &Recorded, write: &Write) -> Box<Write> {
        let mut retained = Box::new(write.clone());
        let retention = policy.version().settings.retention;
        retention.set_deadlines(&mut retained, self.gateway.shards().clock().now());
        retained
    }

    fn quota_status(&self, namespace: &Namespace, Quota { kind, limit, used }: Quota) -> Status {
        let (name, unit, region) =
            (&namespace.name, kind.name(), self.gateway.topology().local_name());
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
    if expiration.is_none() && *action == Action::Touch {
        return Err(Reason::TtlInvalid.status("`counter_touch` needs `ttl` or `expire_time`", &[]));
    }
    let expiration = expiration.map(|expiration| match expiration {
        operation::Expiration::ExpireTime(time) => put_request::Expiration::ExpireTime(time),
        operation::Expiration::Ttl(ttl) => put_request::Expiration::Ttl(ttl),
    });
    decode_expiration(expiration, now)
}

/// The status of a time to live for something that cannot have one.
fn cannot_expire(rule: Rule, what: &str) -> Status {
    let text = format!("under the rule `{}`, {what} cannot have a time to live", rule.name());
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
