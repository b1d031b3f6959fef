//! Seeding of single namespaces: an active region copies one that a policy has given it, and compares
//! the data of an earlier incarnation with a holder's. This runs beside the stream from each peer.
//!
//! Invariants:
//! * The first copy is from a holder that has all data, and has recorded the same policy. If all holders
//!   have lost their data, it is from a leaver.
//! * A region that is no holder any more learns only frontiers, and sends nothing of its data.
//!
//! Not here: the steps that need no contact with a holder (`tombolo_shard::policy`).

use std::{collections::BTreeMap, sync::Arc, time::SystemTime};

use parking_lot::Mutex;
use tokio::time::Instant;
use tombolo_backoff::Backoff;
use tombolo_core::{
    Actor, Members, NamespaceId,
    members::CopySources,
    policy::{Account, Recorded, Stage, Stamp, Standing, Step},
};

use crate::{
    config::INGEST_TIMEOUT,
    puller::{PullError, Puller},
    repair::{policy_rate, receiver::RepairError},
    status::LinkPhase,
};

/// One stay in the stage `Seeding`: the account, and the number of earlier erasures.
type Stay = (Option<Account>, u32);

/// The regions from which one shard has copied each namespace with a policy. Shared by its pullers.
#[derive(Clone, Debug, Default)]
pub(crate) struct Copies(Arc<Mutex<BTreeMap<NamespaceId, (Stay, CopySources)>>>);

impl Copies {
    fn of(&self, recorded: &Recorded) -> CopySources {
        let copies = self.0.lock();
        let found = copies.get(&recorded.version().namespace).filter(|it| it.0 == stay(recorded));
        found.map(|(_, sources)| sources.clone()).unwrap_or_default()
    }

    fn add(&self, recorded: &Recorded, source: Actor, members: Members) {
        let mut sources = self.of(recorded);
        sources.add(source, members);
        self.0.lock().insert(recorded.version().namespace, (stay(recorded), sources));
    }

    fn forget(&self, namespace: NamespaceId) {
        self.0.lock().remove(&namespace);
    }
}

fn stay(recorded: &Recorded) -> Stay {
    (recorded.account(), recorded.erasures)
}

/// What a link does next for a namespace that is being seeded.
enum Need {
    /// Copy from the peer. A leaver may only add to the copy of a holder, if there is one.
    Copy {
        accepts_leaver: bool,
    },
    /// Wait for other links, or for the peer.
    Wait,
    Hold(Box<Recorded>),
}

impl Puller {
    /// Seeds namespaces from the peer, as policies require. Returns only if the replica has stopped.
    ///
    /// Cancellation safe: a repair resumes, and every step can be repeated.
    pub(crate) async fn seed_namespaces(&self, address: &str, source: Actor) -> PullError {
        // A namespace with a rate must not delay the others.
        tokio::select! {
            error = Box::pin(self.seed_in_turn(address, source, false)) => error,
            error = Box::pin(self.seed_in_turn(address, source, true)) => error,
        }
    }

    /// Seeds the namespaces with a rate, or those without, one after the other.
    async fn seed_in_turn(&self, address: &str, source: Actor, with_rate: bool) -> PullError {
        let mut recorded = self.shard.store().watch_policies();
        let mut listed = self.shard.topology().policies.subscribe();
        let mut backoff = Backoff::new(self.config.retry_min, self.config.retry_max);
        loop {
            recorded.mark_unchanged();
            listed.mark_unchanged();
            let pause = backoff.next_pause();
            for id in self.shard.store().policies_with_duties().into_keys() {
                let Some(policy) = self.awaits_data(id) else { continue };
                if with_rate != (policy_rate(&self.shard, id) != 0) {
                    continue;
                }
                self.statuses.update(self.key(id), |status| status.phase = LinkPhase::Seeding);
                let result = match policy.stage {
                    Stage::Returning => self.compare_returning(address, source, id).await,
                    _ => self.seed_held(address, source, &policy).await,
                };
                if self.awaits_data(id).is_some() {
                    self.statuses.update_existing(self.key(id), |status| {
                        status.last_error = result.err().map(|error| error.to_string());
                        let retry = SystemTime::now().checked_add(pause);
                        status.next_retry = retry.filter(|_| status.last_error.is_some());
                    });
                }
            }
            // Cancellation safe: every branch only waits.
            let changed = tokio::select! {
                changed = recorded.changed() => changed,
                changed = listed.changed() => changed,
                () = tokio::time::sleep(pause) => continue,
            };
            if changed.is_err() {
                return PullError::Stopped;
            }
            backoff.reset();
        }
    }

    /// The policy of a namespace whose next step may need a contact with the peer.
    pub(crate) fn awaits_data(&self, id: NamespaceId) -> Option<Arc<Recorded>> {
        let recorded = self.shard.store().policy(id).filter(|_| !self.awaits_split(id));
        recorded.filter(|recorded| match recorded.stage {
            Stage::Seeding => self.shard.holders().counted(id).contains(&self.peer.id),
            Stage::Returning => recorded.version().holds(self.peer.id),
            Stage::Absent | Stage::Holding | Stage::Leaving | Stage::Suspended => false,
        })
    }

    async fn seed_held(
        &self,
        address: &str,
        source: Actor,
        recorded: &Recorded,
    ) -> Result<(), PullError> {
        let id = recorded.version().namespace;
        let need = || self.shard.holders().with_standing(id, |standing, _| self.need(standing));
        if let Some(Need::Copy { accepts_leaver }) = need()
            && let Some(namespace) = self.namespace(id)
        {
            match self.copy(address, source, namespace, accepts_leaver).await {
                Ok(Some(members)) => self.copies.add(recorded, source, members),
                Ok(None) => {}
                Err(error) => {
                    if !matches!(error, RepairError::Withheld(_)) {
                        let (shard, peer) = (self.shard.id(), &self.peer.name);
                        tracing::warn!(%shard, %peer, namespace = %id, %error, "seeding failed, will retry");
                    }
                    return Err(error.into());
                }
            }
        }
        if let Some(Need::Hold(recorded)) = need()
            && self
                .shard
                .policies()
                .take_step(&recorded, Step::Hold, Instant::now() + INGEST_TIMEOUT)
                .await?
        {
            self.copies.forget(id);
        }
        Ok(())
    }

    fn need(&self, standing: &Standing<'_>) -> Need {
        let (recorded, members, peer) = (standing.recorded, standing.members, self.peer.id);
        let (copied, own) = (self.copies.of(recorded), members.get(recorded.local.region));
        let sources = standing.sources();
        if recorded.stage != Stage::Seeding {
            Need::Wait
        } else if copied.is_empty() && standing.starts_from_leaver(peer) {
            Need::Copy { accepts_leaver: true }
        } else if copied.is_empty() || recorded.lacks_own_writes(standing.frontier) {
            let is_source = sources.contains(&peer) && recorded.version().holds(peer);
            if is_source { Need::Copy { accepts_leaver: false } } else { Need::Wait }
        } else if copied.is_enough(own, members, sources.iter().copied()) {
            Need::Hold(Box::new(recorded.clone()))
        } else if sources.contains(&peer) && !copied.is_enough(own, members, [peer]) {
            Need::Copy { accepts_leaver: true }
        } else {
            Need::Wait
        }
    }

    /// Keeps or resets the data of an earlier incarnation, if the peer is a holder with all data.
    async fn compare_returning(
        &self,
        address: &str,
        source: Actor,
        id: NamespaceId,
    ) -> Result<(), PullError> {
        // The policy is read first: the data is frozen while it stays the same, which the step checks.
        let Some(recorded) = self.shard.store().policy(id) else { return Ok(()) };
        let contact = self.contact(address).await?;
        if contact.omits_users {
            return Ok(());
        }
        let is_complete = match contact.policies.get(&id) {
            Some(theirs) => theirs.is_holding && theirs.stamp == recorded.stamp(),
            // Without a policy, every active region has all data.
            None => recorded.stamp() == Stamp::ZERO,
        };
        if recorded.stage != Stage::Returning || contact.handshake.peer != source || !is_complete {
            return Ok(());
        }
        let handshake = contact.handshake_on(|other| other == id);
        let incarnation = recorded.local.incarnation;
        let was_intact = self.shard.was_intact(incarnation).await?;
        let has_abandoned = handshake.has_abandoned_write_before(incarnation, was_intact);
        let may_keep = recorded.is_recovered && recorded.is_holder() && !has_abandoned;
        let shared =
            || handshake.histories.get(&id).map(|it| it.shared_writes()).unwrap_or_default();
        let step = if may_keep { Step::Keep } else { Step::Reset(shared()) };
        self.copies.forget(id);
        self.shard.policies().take_step(&recorded, step, Instant::now() + INGEST_TIMEOUT).await?;
        Ok(())
    }
}
