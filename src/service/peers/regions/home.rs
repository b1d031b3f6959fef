//! Requests that need the home of a key.
//!
//! * `write`: sends a client's write to the home, and waits out a move.
//! * `uploads`: sends a large write once, however often its client repeats it.
//! * `read`: the frontiers that global reads wait for.
//!
//! Invariants:
//! * Only holders call each other, and a write that came from another region is never forwarded.
//! * The home answers only after it has recorded the caller's policy, or a newer one.
//! * A write is sent again only after an answer which says that it had no effect.
//!
//! Not here: which region is the home, and when it opens ([`tombolo_core::policy`]); how it executes
//! a forwarded write (`values::forwarded`).

mod read;
pub(super) mod uploads;
mod write;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use tokio::{sync::watch, time::Instant};
use tombolo_core::{
    NamespaceId, RegionId, VersionVector,
    policy::{Epoch, Recorded, Refusal, Stamp},
};
use tombolo_edge::{gateway::halfway_to, reason::Reason};
use tombolo_proto::internal::v1 as internal;
use tombolo_shard::Shard;
use tonic::Status;

pub use self::read::ReadKeys;
pub(crate) use self::read::confirm_if_asked;
pub use self::read::serve_frontier;
use super::{
    RegionCalls,
    splits::{require_unsealed, same_shard},
};

/// How long a request waits for a move to end. Longer than a move with healthy links.
const MOVE_TIMEOUT: Duration = Duration::from_secs(3);
/// The longest time between two attempts.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// Paces the attempts of a request while the regions disagree on a policy.
struct Attempts<'a> {
    shard: &'a Shard,
    changes: watch::Receiver<()>,
    until: Instant,
}

impl<'a> Attempts<'a> {
    fn new(shard: &'a Shard, deadline: Instant) -> Self {
        let until = halfway_to(deadline).min(Instant::now() + MOVE_TIMEOUT);
        Self { shard, changes: shard.store().watch_policies(), until }
    }

    /// Waits until the next attempt is due. Returns false if there is none.
    async fn next(&mut self) -> bool {
        let now = Instant::now();
        if self.until <= now {
            return false;
        }
        self.shard.group().expect_entries();
        let due = self.until.min(now + RETRY_PAUSE);
        // The channel closes when the replica stops.
        !matches!(tokio::time::timeout_at(due, self.changes.changed()).await, Ok(Err(_)))
    }
}

fn encode_call(shard: &Shard, recorded: &Recorded) -> internal::HomeCall {
    let Stamp { version, author, epoch } = recorded.stamp();
    internal::HomeCall {
        namespace: recorded.version().namespace.0,
        shard: shard.id().0.into(),
        version,
        author: author.0.into(),
        epoch: epoch.to_bits(),
    }
}

fn decode_frontier(frontier: Bytes) -> Option<VersionVector> {
    VersionVector::from_bytes(frontier).ok()
}

/// Whether a request may succeed once the regions agree on the policy and the shards, or have a leader. It
/// has had no effect.
fn is_temporary(status: &Status) -> bool {
    matches!(
        Reason::of(status),
        Some(Reason::HomeMoving | Reason::RegionUnreachable | Reason::SplitPending)
    )
}

/// A call that the home has accepted.
pub struct Accepted {
    pub shard: Shard,
    pub namespace: NamespaceId,
    /// The epoch that the caller has recorded.
    epoch: Epoch,
}

impl RegionCalls {
    /// Checks that this node leads the shard of a call, and that the caller is a holder.
    pub async fn accept_call(
        &self,
        caller: RegionId,
        call: Option<internal::HomeCall>,
        deadline: Instant,
    ) -> Result<Accepted, Status> {
        let invalid = || Reason::RequestInvalid.status("the call names no valid policy", &[]);
        let call = call.ok_or_else(invalid)?;
        let (shard, namespace) =
            (same_shard(&self.gateway, call.shard)?, NamespaceId(call.namespace));
        let author = RegionId(u16::try_from(call.author).map_err(|_| invalid())?);
        let stamp = Stamp { version: call.version, author, epoch: Epoch::from_bits(call.epoch) };
        let mut attempts = Attempts::new(&shard, deadline);
        loop {
            require_unsealed(&self.gateway, &shard)?;
            self.gateway.routing.require_leader(&shard)?;
            if shard.policies().stamp(namespace).covers(stamp) {
                break;
            }
            if !attempts.next().await {
                return Err(self.moving(&shard, namespace));
            }
        }
        self.policy_for(caller, &shard, namespace)?;
        Ok(Accepted { shard, namespace, epoch: stamp.epoch })
    }

    /// The recorded policy, if it lets this region send data to the caller.
    pub fn policy_for(
        &self,
        caller: RegionId,
        shard: &Shard,
        namespace: NamespaceId,
    ) -> Result<Arc<Recorded>, Status> {
        let recorded = shard.store().policy(namespace);
        if let Some(recorded) = recorded.filter(|it| it.may_send_to(caller)) {
            return Ok(recorded);
        }
        self.gateway.check_still_held(shard, namespace)?;
        let (caller, name) =
            (self.gateway.topology().region_name(caller), self.gateway.namespace_name(namespace));
        let text = format!("region `{caller}` is not among the holders of namespace `{name}`");
        Err(Reason::NotHolder.status(text, &[("namespace", name)]))
    }

    fn moving(&self, shard: &Shard, namespace: NamespaceId) -> Status {
        self.gateway.status(shard.policies().refused(namespace, Refusal::HomeMoving))
    }

    /// The error for a client whose request the home has refused, or has not received. A refusal of the
    /// home as a region must not look like one of this region.
    async fn home_error(
        &self,
        (shard, recorded): (&Shard, &Recorded),
        home: RegionId,
        status: Status,
        deadline: Instant,
    ) -> Status {
        let namespace = recorded.version().namespace;
        let (reason, advice) = match Reason::of(&status) {
            Some(Reason::NotHome | Reason::NotHolder) => (Reason::HomeMoving, "has another policy"),
            Some(
                Reason::RegionSeeding
                | Reason::RegionFenced
                | Reason::CountersWentBack
                | Reason::ShardRebuilding,
            ) => (Reason::RegionUnreachable, "does not serve it"),
            // Only in the same epoch: the end of an earlier lease does not mean isolation.
            Some(Reason::RegionUnreachable)
                if shard.is_leader()
                    && shard.policies().stamp(namespace).epoch == recorded.epoch() =>
            {
                let confirmed =
                    shard.leases().check_confirmed(recorded, halfway_to(deadline)).await;
                return confirmed.err().map_or(status, |it| {
                    self.gateway.status(shard.policies().refused(namespace, it))
                });
            }
            Some(_) | None => return status,
        };
        let (home, name) =
            (self.gateway.topology().region_name(home), self.gateway.namespace_name(namespace));
        let text = format!(
            "region `{home}` is the home of namespace `{name}`, but {advice}: {}",
            status.message()
        );
        reason.status(text, &[("namespace", name), ("region", home)])
    }
}
