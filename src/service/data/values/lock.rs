//! Executes the commits of locks ([`tombolo_core::lock`]).
//!
//! Their checks would depend on the wall clock. So the leader reads the key and decides, and then writes on
//! the condition that the key has not changed. Such a write has no request id: the value identifies a
//! repetition.
//!
//! Invariants:
//! * A lock is granted or renewed within one epoch.
//! * The region of a regional lock applies each write before it replies, so it refuses a second holder even
//!   if a new home lacks the first. A global lock relies on a [`majority`] instead.
//! * A fencing number is computed while its acquisition is the last write of the key: by the region of a
//!   regional lock, whichever is its home, and by the home of a global one.

use std::sync::Arc;

use bytes::Bytes;
use tombolo_core::{
    Dot, HybridTime, Record, VersionVector,
    catalog::Namespace,
    command::{Check, Condition, Write, WriteResult},
    level,
    lock::{LockAction, LockWrite, Majority, fencing, majority},
    policy::{Epoch, Refusal},
    token::SessionToken,
};
use tombolo_edge::{
    convert::{encode_dot, encode_revision, timestamp},
    gateway::{CallOptions, Gateway, halfway_to},
    reason::Reason,
    replicated::AwaitedWrites,
};
use tombolo_peers::regions::fencing::{next_global, next_regional};
use tombolo_proto::v1 as pb;
use tombolo_shard::{Consistency, Revision, Shard, WriteOutcome};
use tonic::Status;

use super::{Scope, Values, write::WriteKind};

/// A validated commit of a lock.
pub(super) struct LockCommit<'a> {
    pub(super) values: &'a Values,
    pub(super) namespace: &'a Arc<Namespace>,
    pub(super) shard: &'a Shard,
    pub(super) write: &'a Write,
    pub(super) lock: LockWrite<'a>,
    pub(super) call: &'a CallOptions,
}

impl LockCommit<'_> {
    /// Executes it on any node.
    pub(super) async fn run(
        self,
        message: &pb::CommitRequest,
    ) -> Result<pb::CommitResponse, Status> {
        self.check_scope()?;
        let (epoch, target) = (self.epoch(), (self.shard, self.namespace.id, &self.lock.key[..]));
        let (regions, call) = (&self.values.regions, self.call);
        let on_leader = || async {
            self.gateway().routing.require_leader(self.shard)?;
            let write = regions.write_at_home(target, call, message, || self.write_here(epoch));
            let mut response = Box::pin(write).await?;
            // The client would renew the lock itself, and take that dot for its fencing number.
            if self.is_refused_by_own_value(&response) {
                let mut renewal = pb::CommitRequest { request_id: None, ..message.clone() };
                let condition = Some(pb::check::Condition::DataEquals(self.lock.value.clone()));
                renewal.checks = vec![pb::Check { key: self.lock.key.clone(), condition }];
                let write =
                    regions.write_at_home(target, call, &renewal, || self.write_here(epoch));
                response = Box::pin(write).await?;
            }
            Box::pin(self.with_fencing_number(response)).await
        };
        let response = self.gateway().routing.forward(self.shard, call, message, on_leader).await?;
        self.check_epoch(epoch)?;
        if self.is_refused_by_own_value(&response) {
            return Err(Reason::OutcomeUnknown.status("the lock was not confirmed in time", &[]));
        }
        Ok(response)
    }

    /// Refuses a lock that would have a holder in each region, unless its client wants that.
    fn check_scope(&self) -> Result<(), Status> {
        if self.lock.action != LockAction::Take || self.lock.names_scope() {
            return Ok(());
        }
        let topology = self.gateway().topology();
        // Until the upgrade is finished, the answer would depend on the node.
        if topology.written_level() < level::SIXTH {
            return Ok(());
        }
        let policy = topology.policies.in_force(self.namespace);
        if policy.version.settings.holders(&topology.regions()).len() < 2 {
            return Ok(());
        }
        let name = &self.namespace.name;
        let text = format!(
            "several regions hold namespace `{name}`, so a lock must be global or regional: `global` allows one \
             holder in all regions, and `regional` one in each region"
        );
        Err(Reason::RequestInvalid.status(text, &[("namespace", name.clone())]))
    }

    /// Whether an acquisition has met an earlier attempt, as after a stall.
    fn is_refused_by_own_value(&self, response: &pb::CommitResponse) -> bool {
        let first = response.failed_checks.first().and_then(|it| it.versions.first());
        let kind = first.and_then(|it| it.value.as_ref()?.kind.as_ref());
        self.lock.action == LockAction::Take
            && matches!(kind, Some(pb::value::Kind::Data(data)) if data == self.lock.value)
    }

    async fn write_here(&self, epoch: Epoch) -> Result<pb::CommitResponse, Status> {
        let Self { values, namespace, shard, lock, call, .. } = *self;
        // A repetition follows another write of the key. The read fails at the deadline.
        loop {
            self.gateway().routing.require_leader(shard)?;
            let latest = Consistency::Linearizable;
            let read =
                self.gateway().prepare_read(shard, namespace.id, &latest, call.deadline).await?;
            let key = std::slice::from_ref(lock.key);
            let finished = shard
                .commits()
                .wait_for_writers((namespace.id, namespace.rule), key, call.deadline)
                .await;
            finished
                .and_then(|()| shard.check_active())
                .map_err(|error| self.gateway().status(error))?;
            let policy =
                values.held_policy(shard, shard.policy(namespace.id), call.deadline).await?;
            let verdict = policy.map_or(Ok(()), |it| it.check_write([&lock.key[..]]));
            // Before the record is read, which then has what a former home has granted.
            let needed = if verdict.is_ok() { self.majority().await?.needed } else { 0 };
            let record = self.record().await?;
            let is_holder = lock.is_holder(&record);
            let is_refused = !is_holder && self.is_refused(&record, verdict.is_ok()).await?;
            // In another epoch, `run` discards the response.
            if is_refused || self.check_epoch(epoch).is_err() {
                return Ok(self.not_committed(&record, Some(encode_revision(read))));
            }
            if lock.action != LockAction::Release {
                verdict.map_err(|refusal| self.refused(refusal))?;
            }
            if lock.action == LockAction::Take && !is_holder {
                self.check_not_recovered()?;
            }
            let write = self.write_after(&record);
            let reply =
                values.write(shard, namespace, &write, WriteKind::Plain, call.deadline).await?;
            if let WriteOutcome::Written(results) = &reply.outcome
                && let Some(written) = results.first()
            {
                // A repeated release has not replaced the record of the next holder.
                if is_holder || lock.action == LockAction::Take {
                    shard.forget_lock(namespace.id, &record);
                }
                return self.conclude(written, needed, reply.revision).await;
            }
            if lock.action == LockAction::Release && write == *self.write {
                return Ok(self.not_committed(&record, Some(encode_revision(reply.revision))));
            }
        }
    }

    /// Fails while a lock that a forced recovery has lost may still be held.
    fn check_not_recovered(&self) -> Result<(), Status> {
        let resume_ms = self.shard.topology().fence.current().locks_resume_ms;
        let left_ms = resume_ms.saturating_sub(self.shard.clock().wall_us() / 1000);
        if left_ms == 0 {
            return Ok(());
        }
        let text = format!(
            "after a forced recovery, no lock can be taken for another {} s",
            left_ms.div_ceil(1000)
        );
        Err(Reason::Overloaded.status(text, &[]))
    }

    /// Whether this region refuses the commit of a client that is not the holder in this record.
    async fn is_refused(&self, record: &Record, is_home: bool) -> Result<bool, Status> {
        let Self { namespace, shard, write, lock, call, .. } = *self;
        // Only the home and the lock's own region have every confirmed write.
        if !is_home && (lock.is_global() || call.is_from_region) {
            return Ok(false);
        }
        let is_locked = shard.is_locked(namespace.id, record);
        match (lock.action, write.request) {
            (LockAction::Renew, _) => Ok(is_locked || is_home),
            (LockAction::Release, Some(request)) if is_locked => {
                let first = shard.request_result(request).await;
                Ok(first.map_err(|error| self.gateway().status(error))?.is_none())
            }
            (LockAction::Take | LockAction::Release, _) => Ok(is_locked),
        }
    }

    /// The write that replaces exactly this record.
    fn write_after(&self, record: &Record) -> Write {
        let now = self.shard.clock().now();
        let passes = self.write.checks.iter().all(|it| it.condition.holds(Some(record), now));
        // Only its request id tells a repeated release from that of a lost lock.
        if self.lock.action == LockAction::Release && (passes || !self.lock.is_holder(record)) {
            return self.write.clone();
        }
        let condition = Condition::ContextCurrent(record.context().clone());
        let checks = vec![Check { key: self.lock.key.clone(), condition }];
        Write { checks, request: None, ..self.write.clone() }
    }

    /// The other regions that must apply the write.
    async fn majority(&self) -> Result<Majority, Status> {
        let Self { namespace, shard, lock, .. } = *self;
        if !lock.is_global() {
            return Ok(Majority::default());
        }
        let needed = || {
            let needed =
                shard.holders().with_standing(namespace.id, |standing, _| majority(standing));
            needed.unwrap_or_else(|| Some(Majority::default())).ok_or_else(|| self.no_majority())
        };
        // In a new epoch, its tombstone would win against a later holder that has not arrived yet.
        if lock.action == LockAction::Release {
            return needed().map(|_| Majority::default());
        }
        let name = &namespace.name;
        if shard.policy(namespace.id).is_none_or(|it| it.policy.writers.homes.is_any()) {
            let listed = self.gateway().topology().policies.of(namespace.id);
            if listed.is_some_and(|it| !it.policy.writers.homes.is_any()) {
                return Err(self.refused(Refusal::HomeMoving));
            }
            let text = format!(
                "a global lock needs a namespace with a home, but every holder may write `{name}`; set \
                 `writes` in its policy"
            );
            return Err(Reason::RequestInvalid.status(text, &[("namespace", name.clone())]));
        }
        needed()
    }

    /// The response after a write, once `needed` other regions have it.
    async fn conclude(
        &self,
        written: &WriteResult,
        needed: usize,
        revision: Revision,
    ) -> Result<pb::CommitResponse, Status> {
        let Self { namespace, shard, lock, call, .. } = *self;
        if lock.action != LockAction::Release {
            let record = self.record().await?;
            if !(shard.is_locked(namespace.id, &record) && lock.is_holder(&record)) {
                return Ok(self.not_committed(&record, Some(encode_revision(revision))));
            }
        }
        if needed > 0 {
            let awaited = AwaitedWrites {
                namespace: Arc::clone(namespace),
                shard: shard.clone(),
                needed: [(written.dot.actor, written.dot.seq)].into_iter().collect(),
            };
            // Leaves the client time to look for a new home.
            let call = CallOptions {
                no_forward: false,
                deadline: halfway_to(call.deadline),
                ..call.clone()
            };
            if self.gateway().await_shard(&awaited, needed, &call).await?.applied.len() < needed {
                return Err(self.no_majority());
            }
        }
        let result = pb::WriteResult {
            context: Scope::new(self.gateway(), namespace.id)
                .encode_context(lock.key, &written.context),
            dot: Some(encode_dot(written.dot)),
            hybrid_time: written.time.to_bits(),
            write_time: Some(timestamp(written.time)),
            ..Default::default()
        };
        Ok(pb::CommitResponse {
            committed: true,
            results: vec![result],
            session_token: self.token(&written.context),
            revision: Some(encode_revision(revision)),
            ..Default::default()
        })
    }

    /// Replaces the dot of an acquisition with its fencing number, if that is up to this region.
    async fn with_fencing_number(
        &self,
        mut response: pb::CommitResponse,
    ) -> Result<pb::CommitResponse, Status> {
        let Self { lock, call, .. } = *self;
        if lock.action == LockAction::Take
            && (lock.is_global() || !call.is_from_region)
            && let [pb::WriteResult { dot: Some(dot), hybrid_time, .. }] = &mut response.results[..]
            && dot.region != 0
        {
            *dot = encode_dot(self.fencing_number(HybridTime::from_bits(*hybrid_time)).await?);
            let record = self.record().await?;
            if !lock.is_holder(&record) {
                return Ok(self.not_committed(&record, response.revision));
            }
        }
        Ok(response)
    }

    /// The next fencing number, as the dot from which the client computes it.
    async fn fencing_number(&self, written: HybridTime) -> Result<Dot, Status> {
        let Self { values, shard, lock, call, .. } = *self;
        // Either may be of a clock that is ahead, and the counter would stay there.
        let time = written.min(shard.clock().now());
        let number = if lock.is_global() {
            let majority = self.majority().await?;
            let next =
                next_global(&values.regions, (shard, &majority), time, call.deadline).await?;
            next.ok_or_else(|| self.no_majority())?
        } else {
            let next = next_regional(self.gateway(), shard, time, call.deadline).await?;
            next.saturating_add(fencing::regional_offset(&shard.store().members()))
        };
        let text = "the fencing numbers of regional locks exceed 63 bits; use a global lock";
        fencing::to_dot(number).ok_or_else(|| Reason::RequestInvalid.status(text, &[]))
    }

    fn not_committed(&self, record: &Record, revision: Option<pb::Revision>) -> pb::CommitResponse {
        // Also shows a holder whose value has expired by the wall clock.
        let scope =
            Scope { now: HybridTime::ZERO, ..Scope::new(self.gateway(), self.namespace.id) };
        let (versions, context) = scope.encode_versions(self.lock.key, Some(record), false);
        pb::CommitResponse {
            failed_checks: vec![pb::FailedCheck { check: 0, versions, context }],
            session_token: self.token(record.context()),
            revision,
            ..Default::default()
        }
    }

    /// The token of a new session that has seen these writes.
    fn token(&self, seen: &VersionVector) -> Bytes {
        self.gateway().token(SessionToken::default(), self.namespace, self.shard.id(), seen)
    }

    async fn record(&self) -> Result<Record, Status> {
        let record = self.shard.record(self.namespace.id, self.lock.key).await;
        Ok(record.map_err(|error| self.gateway().status(error))?.unwrap_or_default())
    }

    fn epoch(&self) -> Epoch {
        self.shard.policies().stamp(self.namespace.id).epoch
    }

    /// Makes the client repeat the commit if the homes have changed.
    fn check_epoch(&self, epoch: Epoch) -> Result<(), Status> {
        let is_valid = self.lock.action == LockAction::Release || self.epoch() == epoch;
        if is_valid { Ok(()) } else { Err(self.refused(Refusal::HomeMoving)) }
    }

    fn no_majority(&self) -> Status {
        let (name, region) = (&self.namespace.name, self.gateway().topology().local_name());
        let text = format!(
            "a global lock needs a majority of the holders of namespace `{name}`, which its home `{region}` \
             does not reach; repair the links, or fence the regions that are lost"
        );
        Reason::RegionIsolated.status(text, &[("namespace", name.clone()), ("region", region)])
    }

    fn refused(&self, refusal: Refusal) -> Status {
        self.gateway().status(self.shard.policies().refused(self.namespace.id, refusal))
    }

    fn gateway(&self) -> &Gateway {
        self.values.gateway()
    }
}
