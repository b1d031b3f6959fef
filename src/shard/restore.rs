//! A shard in which a backup is restored: whether that is complete, and which writes of the former
//! cluster are lost.
//!
//! Not here: the import of the data (`tombolo-service`).

mod policy;

use std::time::Duration;

use tokio::{sync::MutexGuard, time::Instant};
use tombolo_core::{
    Actor, Member, MemberState, NamespaceId, RegionId, Rule, VersionVector, annex::AnnexChange,
    command::LinkSetting,
};

use crate::{error::ShardError, shard::Shard};

/// No region has this number. In place of a rate, the settings of the link from it have the incarnation
/// whose restore is incomplete. They survive the start of that incarnation, and every release stores
/// and replicates them, so the mark needs no release level. In the catalog's shard, `paused` says that the
/// restore [is overtaken](Restore::overtake).
const BACKUP: RegionId = RegionId(0);
/// A node that has had contact with its region within this time knows the regions that have written.
const CONTACT_AGE_MAX: Duration = Duration::from_secs(1);

/// The restore of a backup in one shard. Its progress is in the shard's log.
#[derive(Clone, Copy)]
pub struct Restore<'a> {
    shard: &'a Shard,
    imports: &'a ImportLock,
}

/// See [`Restore::lock_imports`].
#[derive(Default)]
pub(crate) struct ImportLock(tokio::sync::Mutex<()>);

impl Shard {
    pub fn restore(&self) -> Restore<'_> {
        Restore { shard: self, imports: &self.inner.state.imports }
    }
}

impl<'a> Restore<'a> {
    /// Records that the data of an incarnation will be incomplete until
    /// [`finish`](Self::finish). Must precede the start of that incarnation.
    ///
    /// # Errors
    /// See [`ShardError`]. Safe to repeat.
    pub async fn announce(self, incarnation: u32, deadline: Instant) -> Result<(), ShardError> {
        let mark = LinkSetting { paused: false, bytes_per_second: incarnation.into() };
        self.shard.set_link(BACKUP, mark, deadline).await
    }

    /// Stores the rule of an imported namespace. A region that has others gets the catalog only when it is recovered,
    /// and may have to split before.
    ///
    /// # Errors
    /// See [`ShardError`]. Safe to repeat.
    pub async fn note_rule(
        self,
        namespace: NamespaceId,
        rule: Rule,
        deadline: Instant,
    ) -> Result<(), ShardError> {
        if self.shard.topology().peers().is_empty() {
            return Ok(());
        }
        self.shard.change_annex(namespace, AnnexChange::NoteRule(rule), deadline).await
    }

    /// Records that the shard has all data of the backup. Without other regions, it then accepts writes.
    ///
    /// # Errors
    /// See [`ShardError`]. Safe to repeat.
    pub async fn finish(self, local: Actor, deadline: Instant) -> Result<(), ShardError> {
        if !self.is_running() {
            return Ok(());
        }
        if self.shard.topology().peers().is_empty() {
            let active = Member { incarnation: local.incarnation, state: MemberState::Active };
            return self.shard.set_member(local.region, active, deadline).await;
        }
        self.shard.set_link(BACKUP, LinkSetting::default(), deadline).await
    }

    /// In the catalog's shard: ends the restore of the whole region, because other regions have decided on its next
    /// incarnation. That begins only after the splits that the restore would hold up. It discards what is partly imported.
    ///
    /// # Errors
    /// See [`ShardError`]. Safe to repeat.
    pub async fn overtake(self, deadline: Instant) -> Result<(), ShardError> {
        let mark = self.shard.store().link(BACKUP);
        if mark.paused || self.shard.own_member().state != MemberState::Joining {
            return Ok(());
        }
        self.shard.set_link(BACKUP, LinkSetting { paused: true, ..mark }, deadline).await
    }

    /// See [`overtake`](Self::overtake). A decision that the catalog's shard has recorded counts, too, because shards that
    /// other regions have split no longer hear of it.
    pub fn is_overtaken(self) -> bool {
        self.shard.store().link(BACKUP).paused
            || !matches!(self.shard.own_member().state, MemberState::Joining | MemberState::Active)
    }

    /// Held on the leader while imported data becomes visible, and while a recovery decides whether to
    /// keep the data. Otherwise, a recovery could keep data that it has not checked. Also held while a
    /// restore begins and while the shard is sealed, which exclude each other.
    ///
    /// Cancellation safe: it only waits.
    pub async fn lock_imports(self) -> MutexGuard<'a, ()> {
        self.imports.0.lock().await
    }

    /// Whether a restore has begun, and has neither finished nor been overtaken by a decision of other
    /// regions.
    pub fn is_running(self) -> bool {
        let own = self.shard.own_member();
        own.state == MemberState::Joining
            && self.shard.store().link(BACKUP).bytes_per_second == u64::from(own.incarnation)
    }

    /// The part of `needed` that still exists in some region; `None` if nothing was lost.
    pub fn surviving_part(
        self,
        namespace: NamespaceId,
        needed: &VersionVector,
    ) -> Option<VersionVector> {
        let unclosed = self.shard.store().surviving_part(namespace, needed);
        let (frontier, members) = self.shard.store().frontier_and_members(namespace);
        let is_complete = || self.shard.own_member().state == MemberState::Active;
        let Some(restored) = members.restored().filter(|_| is_complete()) else { return unclosed };
        // Every region has all writes of the former cluster that were in the backup.
        let is_former = |actor: Actor| {
            if actor.region == restored.region {
                return !actor.is_of_same_restore(restored);
            }
            members.recorded(actor.region).is_none() && self.is_former_region(actor.region)
        };
        let existing = |(actor, seq): (Actor, u64)| {
            let applied = frontier.get(actor);
            (actor, if applied < seq && is_former(actor) { applied } else { seq })
        };
        let existing = unclosed.as_ref().unwrap_or(needed).iter().map(existing).collect();
        (existing != *needed).then_some(existing)
    }

    /// Whether a region belongs only to the cluster of the backup. An unknown region could also be a new
    /// one, unless this region is the one that adds them, or the backup has provided writes of it.
    fn is_former_region(self, region: RegionId) -> bool {
        let topology = self.shard.topology();
        let would_know = || {
            topology.is_catalog_home()
                && self.shard.group().not_ready_reason(CONTACT_AGE_MAX).is_none()
        };
        topology.region(region).is_none() && (would_know() || self.has_writes_of(region))
    }

    /// Whether this replica has applied a write of a region, in any namespace.
    fn has_writes_of(self, region: RegionId) -> bool {
        let frontiers = self.shard.store().frontiers();
        frontiers.values().any(|it| it.iter().any(|(actor, _)| actor.region == region))
    }
}
