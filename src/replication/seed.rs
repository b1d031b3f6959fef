//! Seeding: the initial copy of all data to a region that joins, returns or is recovered.
//!
//! Each shard copies the data by repair, in one or more passes. An interrupted pass resumes without
//! copying anything twice. At its end, both Merkle trees must be equal as of the source's snapshot.
//! After a long pass, another one copies the writes since then. Then the shard accepts writes, and
//! its links stream.
//!
//! Invariants:
//! * The catalog's shard is seeded first, because it lists the namespaces and the regions.
//! * A namespace with a policy is not part of this. It is copied afterwards, if the region holds it
//!   (`namespaces`).
//!
//! Not here: the regions from which a shard must copy ([`tombolo_core::members::CopySources`]).

mod namespaces;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::{StreamExt as _, stream::FuturesUnordered};
use parking_lot::Mutex;
use tokio::time::Instant;
use tombolo_core::{
    Actor, Member, MemberState, Members, NamespaceId, RegionId,
    catalog::Namespace,
    level,
    members::{CopySources, joins_beside},
    policy::{NamespacePolicy, Stamp},
};

pub(crate) use self::namespaces::Copies;
use crate::{
    config::{INGEST_TIMEOUT, SEEDS_MAX},
    puller::{Contact, PullError, Puller, broken},
    repair::receiver::{Outcome, Purpose, RepairError},
    status::LinkPhase,
};

/// The time between two checks whether more data must be copied.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The time between two handshakes of a shard that waits.
const DECISIONS_INTERVAL: Duration = Duration::from_secs(2);
/// A pass that took longer is followed by another one.
const LAST_PASS_TIME_MAX: Duration = Duration::from_secs(5);
/// After this many passes, the stream delivers the rest.
const PASSES_MAX: u32 = 5;

/// The regions from which one shard has copied each namespace. Shared by the shard's pullers.
#[derive(Clone, Debug, Default)]
pub(crate) struct SeedSources(Arc<Mutex<BTreeMap<NamespaceId, CopySources>>>);

impl SeedSources {
    fn add(&self, namespace: NamespaceId, source: Actor, members: Members) {
        self.0.lock().entry(namespace).or_default().add(source, members);
    }

    /// Whether none of these namespaces needs more data from `others`.
    fn is_complete(
        &self,
        mut namespaces: impl Iterator<Item = NamespaceId>,
        own: Member,
        members: &Members,
        others: &[RegionId],
    ) -> bool {
        let sources = self.0.lock();
        namespaces.all(|id| {
            let copied = sources.get(&id);
            copied.is_some_and(|copied| copied.is_enough(own, members, others.iter().copied()))
        })
    }
}

impl Puller {
    /// Copies from the peer until this shard needs nothing more from it.
    pub(crate) async fn seed(&self, address: &str, contact: &Contact) -> Result<(), PullError> {
        let (source, mut asked_at) = (contact.handshake.peer, Instant::now());
        loop {
            let own = self.shard.own_member();
            if !own.state.is_joining() {
                return Err(broken("seeding is complete: the link reopens"));
            }
            if self.setting().paused {
                return Err(PullError::Paused);
            }
            let (system, users) = self.namespaces().into_values().partition(|it| it.id.is_system());
            let lacks_policy = self.seed_each(address, contact, own, system, 1).await?
                | self.seed_each(address, contact, own, users, SEEDS_MAX).await?;
            if lacks_policy && self.shard.id() == self.shard.topology().catalog_shard() {
                // The catalog may have been copied before it had the policy.
                self.seed_namespace(address, source, Arc::new(Namespace::catalog())).await?;
            }
            self.finish_seeding(own).await?;
            tokio::time::sleep(CHECK_INTERVAL).await;
            // A region that this one waits for may have been fenced, or have begun to join.
            if DECISIONS_INTERVAL <= asked_at.elapsed() {
                self.follow_decisions(address).await?;
                if self.catalog_awaits_encryption() {
                    // An operator may have changed the policy, and only a copy brings that here.
                    self.seed_namespace(address, source, Arc::new(Namespace::catalog())).await?;
                }
                asked_at = Instant::now();
            }
        }
    }

    /// Copies those of the namespaces that still need it, `at_once` at a time. Returns whether one has a policy that
    /// this shard lacks.
    async fn seed_each(
        &self,
        address: &str,
        contact: &Contact,
        own: Member,
        namespaces: Vec<Arc<Namespace>>,
        at_once: usize,
    ) -> Result<bool, PullError> {
        let seed = async |namespace: Arc<Namespace>| {
            let (id, members) = (namespace.id, self.shard.store().members());
            let is_complete =
                self.seed_sources.is_complete(std::iter::once(id), own, &members, &[self.peer.id]);
            let is_locked = self.shard.store().parts().any_in(id).is_some();
            if is_complete || is_locked || self.shard.policy(id).is_some() {
                return Ok::<_, PullError>(false);
            }
            if contact.policies.get(&id).is_some_and(|it| it.stamp != Stamp::ZERO) {
                return Ok(true);
            }
            let source = contact.handshake.peer;
            Ok(!self.seed_namespace(address, source, Arc::clone(&namespace)).await?
                && !self.postpone_if_frozen(address, &namespace).await?)
        };
        let (mut waiting, mut running, mut lacks_policy) =
            (namespaces.into_iter(), FuturesUnordered::new(), false);
        loop {
            for namespace in waiting.by_ref().take(at_once - running.len()) {
                running.push(seed(namespace));
            }
            let Some(seeded) = running.next().await else { return Ok(lacks_policy) };
            lacks_policy |= seeded?;
        }
    }

    /// Records version 0 for a namespace that the peer's own recovery has frozen under that version. The peer waits
    /// for a copy from this region, so this region must become active first. Returns whether it is frozen.
    async fn postpone_if_frozen(
        &self,
        address: &str,
        namespace: &Namespace,
    ) -> Result<bool, PullError> {
        let topology = self.shard.topology();
        if topology.levels.of(topology.region) < level::PROGRESS_WITHOUT_POLICY {
            return Ok(false);
        }
        let contact = self.contact(address).await?;
        let is_frozen = contact.policies.get(&namespace.id).is_some_and(|theirs| {
            theirs.stamp == Stamp::ZERO && !theirs.is_holding && theirs.created == namespace.created
        });
        // Recording drops the pages of an unfinished copy, so no copy may be running.
        if is_frozen && let Some(_lock) = self.repair_locks().try_lock(namespace.id) {
            let deadline = Instant::now() + INGEST_TIMEOUT;
            let initial = NamespacePolicy::initial(namespace);
            self.shard.policies().record_policy(initial, false, deadline).await?;
        }
        Ok(is_frozen)
    }

    /// Whether this is the catalog's shard, and a policy requires encryption that the region lacks.
    fn catalog_awaits_encryption(&self) -> bool {
        let topology = self.shard.topology();
        let policies = topology.policies.current();
        self.shard.id() == topology.catalog_shard()
            && policies.namespaces.keys().any(|&id| topology.lacks_encryption_for(id))
    }

    /// Returns false if the peer withholds the namespace because of a policy.
    async fn seed_namespace(
        &self,
        address: &str,
        source: Actor,
        namespace: Arc<Namespace>,
    ) -> Result<bool, PullError> {
        let id = namespace.id;
        if !self.repair_locks().is_locked(id) {
            self.set_phase(id, LinkPhase::Seeding);
        }
        match self.copy(address, source, namespace, false).await {
            Ok(Some(members)) => self.seed_sources.add(id, source, members),
            Ok(None) => {}
            Err(RepairError::Withheld(_)) => return Ok(false),
            Err(error) => return Err(error.into()),
        }
        Ok(true)
    }

    /// Copies a namespace from the peer, and returns the members that the peer had recorded; `None` if
    /// the shard is copying from another one.
    async fn copy(
        &self,
        address: &str,
        source: Actor,
        namespace: Arc<Namespace>,
        accepts_leaver: bool,
    ) -> Result<Option<Members>, RepairError> {
        let (id, own) = (namespace.id, self.shard.own_member());
        let Some(lock) = self.repair_locks().try_lock(id) else { return Ok(None) };
        let slots = self.repair_slots.of(&self.shard, id);
        let Some(_slot) = slots.acquire(Purpose::Seed).await else { return Ok(None) };
        let mut source_members = Members::new();
        for _ in 0..PASSES_MAX {
            let started_at = Instant::now();
            let mut repair = self.repair(address, source, Arc::clone(&namespace));
            repair.accepts_leaver = accepts_leaver;
            let outcome = repair.run(Purpose::Seed, &lock).await;
            let progress = self.statuses.take_repair(self.key(id));
            let outcome = outcome?;
            tracing::info!(
                shard = %self.shard.id(),
                peer = %self.peer.name,
                namespace = %namespace.name,
                ?outcome,
                records = progress.as_ref().map_or(0, |it| it.records),
                exchanged_bytes = progress.as_ref().map_or(0, |it| it.exchanged_bytes),
                seconds = started_at.elapsed().as_secs_f64(),
                "finished a seeding pass"
            );
            let is_verified =
                matches!(outcome, Outcome::Equal(_) | Outcome::CaughtUp { is_verified: true, .. });
            if let Outcome::Equal(members) | Outcome::CaughtUp { members, .. } = outcome {
                source_members = members;
            }
            let is_short = started_at.elapsed() < LAST_PASS_TIME_MAX;
            // In a later incarnation, the other sources provide the writes since a short pass.
            if (is_verified || own.incarnation > 1) && is_short {
                break;
            }
        }
        self.statuses.update(self.key(id), |status| {
            status.repairs_done += 1;
            status.seedings_done += 1;
        });
        Ok(Some(source_members))
    }

    /// Activates the shard, so that it accepts writes, once it has all data that it needs.
    async fn finish_seeding(&self, own: Member) -> Result<(), PullError> {
        let topology = self.shard.topology();
        let members = self.shard.store().members();
        let active = Member { state: MemberState::Active, ..own };
        let is_catalog = self.shard.id() == topology.catalog_shard();
        if !is_catalog && self.control.shards.catalog_shard().own_member() != active {
            return Ok(());
        }
        let is_complete = |others: &[RegionId]| {
            let namespaces =
                self.namespaces().into_keys().filter(|&id| self.shard.policy(id).is_none());
            self.seed_sources.is_complete(namespaces, own, &members, others)
        };
        // Parts of commits are left over until the handshakes of this loop have decided on them.
        if !is_complete(&[self.peer.id]) || self.shard.store().has_parts() {
            return Ok(());
        }
        // The catalog, which lists the regions, has just been copied.
        self.control.shards.reload_catalog()?;
        let others: Vec<RegionId> = topology.peers().iter().map(|region| region.id).collect();
        let decided = topology.decided().iter().filter(|(id, _)| *id != topology.region).collect();
        // This shard may not have recorded all earlier decisions yet.
        if !members.covers(&decided) {
            return Ok(());
        }
        if !is_complete(&others) {
            let mut established = others;
            established.retain(|&it| !joins_beside(&members, members.actor(it)));
            if is_complete(&established) {
                self.statuses.set_awaits_only_joining(self.shard.id(), own);
            }
            return Ok(());
        }
        // An active shard that records its first policy takes itself for a holder with all data.
        let policies = topology.policies.current();
        if policies.namespaces.keys().any(|&id| self.shard.store().policy(id).is_none()) {
            return Ok(());
        }
        let deadline = Instant::now() + INGEST_TIMEOUT;
        Ok(self.shard.set_member(topology.region, active, deadline).await?)
    }
}
