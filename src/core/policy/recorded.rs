//! What one shard's log has recorded of a policy, and what the shard may therefore do.
//!
//! ```text
//! Absent ─> Seeding ─> Holding ─> Leaving ─> Absent
//! any stage ─(a new incarnation)─> Suspended ─> Returning ─> Seeding, Holding or Absent
//! ```
//!
//! Not here: the transitions ([`mod@crate::execute`]), and when they are due ([`super::Standing`]).

use std::collections::BTreeSet;

use super::{Account, Epoch, NamespacePolicy, Stamp, Version};
use crate::{
    codec::{fields, variants},
    command::Write,
    id::{Actor, RegionId},
    vector::VersionVector,
};

/// A shard's relation to a namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    /// It has no data.
    Absent,
    /// It copies the data from a holder, and serves nobody.
    Seeding,
    /// It serves clients and other holders.
    Holding,
    /// Its data is frozen until every holder has all of it.
    Leaving,
    /// Its data is frozen until the shard has the catalog's policy: it has not recorded one yet, or
    /// the region has begun a new incarnation.
    Suspended,
    /// Its data is from an earlier incarnation, and is frozen until it was compared with a holder's.
    /// It may be the only copy.
    Returning,
}

impl Stage {
    /// The name in output and logs.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Absent => "absent",
            Self::Seeding => "seeding",
            Self::Holding => "holding",
            Self::Leaving => "leaving",
            Self::Suspended => "suspended",
            Self::Returning => "returning",
        }
    }

    /// Whether holders may pull and repair from a shard in this stage.
    pub const fn is_source(self) -> bool {
        matches!(self, Self::Holding | Self::Leaving)
    }

    /// Whether a repair may add data to a shard in this stage.
    pub const fn takes_repairs(self) -> bool {
        matches!(self, Self::Seeding | Self::Holding)
    }
}

/// A transition that a shard's leader proposes. It has no effect in another stage than the one named.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// From `Seeding` or `Returning` to `Holding`: the copy is complete, or there is no other.
    Hold,
    /// From `Leaving` to `Absent`: every holder has all of the data.
    Erase,
    /// From `Returning` to `Seeding` or `Absent`. Keeps for review what a holder with this frontier
    /// lacks, and erases all data.
    Reset(VersionVector),
    /// From `Returning` to `Seeding`, with the data: a holder has not given up any of it.
    Keep,
    /// In `Holding`: accepts writes in the recorded epoch.
    Open,
    /// In `Holding`: uses the rights of an ended account.
    Inherit(Account),
    /// In `Suspended`: the cluster has no such namespace. Keeps all data for review, and forgets the policy.
    Disown,
}

/// The reason a region does not serve a client. Nothing was written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    NotHolder,
    /// It is a holder, but does not have all data yet.
    Seeding,
    /// The keys have this home.
    NotHome(RegionId),
    /// The keys of one write have different homes.
    SeveralHomes,
    /// It may lack writes of the previous epoch.
    HomeMoving,
    /// A majority of the holders has not confirmed it in time.
    Isolated,
}

/// A policy as one shard has recorded it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recorded {
    pub policy: NamespacePolicy,
    /// This region, in the incarnation to which the stage belongs.
    pub local: Actor,
    pub stage: Stage,
    /// In `Suspended`, `Returning` and `Seeding`: whether the region is recovered, so that it keeps its
    /// data if it can.
    pub is_recovered: bool,
    /// In `Suspended`: whether the shard had all data in its earlier incarnation, even if that is none.
    pub was_complete: bool,
    /// The frontier when the shard last stopped holding, or recorded a new epoch. In an epoch that needs
    /// a majority, also when it began to hold.
    pub cut: VersionVector,
    /// Whether the shard has all writes that it must have before it accepts any in this epoch.
    pub is_open: bool,
    /// The epoch of this region's last failover, and the frontier when it opened. Writes of earlier
    /// epochs beyond it are late.
    pub takeover: Option<(Epoch, VersionVector)>,
    /// The ended accounts whose rights this region uses.
    pub inherited: BTreeSet<Account>,
    /// How often the shard has erased data and become absent. Each time, its nodes purge their files.
    pub erasures: u32,
    /// How many writes this incarnation had handed over when it last erased. See
    /// [`lacks_own_writes`](Self::lacks_own_writes).
    pub handed_over: u64,
    /// Whether the namespace is deleted.
    pub is_deleted: bool,
}

impl Recorded {
    /// A policy in a stage, without any history.
    pub fn new(policy: NamespacePolicy, local: Actor, stage: Stage) -> Self {
        Self {
            is_open: policy.writers.open_at_once(),
            policy,
            local,
            stage,
            is_recovered: false,
            was_complete: false,
            cut: VersionVector::new(),
            takeover: None,
            inherited: BTreeSet::new(),
            erasures: 0,
            handed_over: 0,
            is_deleted: false,
        }
    }

    /// A policy in the catalog's shard after its seal. That shard has no data to copy or to hand over, so
    /// its stage says only whether the policy lists the region.
    pub fn without_data(policy: NamespacePolicy, local: Actor) -> Self {
        let stage = if policy.version.holds(local.region) { Stage::Holding } else { Stage::Absent };
        Self::new(policy, local, stage)
    }

    pub const fn version(&self) -> &Version {
        &self.policy.version
    }

    pub const fn stamp(&self) -> Stamp {
        self.policy.stamp()
    }

    pub const fn epoch(&self) -> Epoch {
        self.policy.writers.epoch
    }

    /// Whether the policy lists this region.
    pub fn is_holder(&self) -> bool {
        self.version().holds(self.local.region)
    }

    /// This region's account, if it is a holder.
    pub fn account(&self) -> Option<Account> {
        let since = self.version().held_since(self.local.region)?;
        Some(Account { actor: self.local, since })
    }

    /// Whether data of the namespace may be sent to a region. Must be asked after the data was read.
    pub fn may_send_to(&self, region: RegionId) -> bool {
        self.stage.is_source() && self.version().holds(region)
    }

    /// Whether a region may have data that this one should copy.
    pub fn may_copy_from(&self, region: RegionId) -> bool {
        let version = self.version();
        self.stage.takes_repairs()
            && (version.holds(region) || version.leavers.contains_key(&region))
    }

    /// Whether a copy with this frontier lacks writes that the region made before it erased. It must
    /// then copy again, because its next write would reuse a dot. If they are lost with a fenced region,
    /// it needs a new incarnation.
    pub fn lacks_own_writes(&self, frontier: &VersionVector) -> bool {
        frontier.get(self.local) < self.handed_over
    }

    /// Checks that clients may read here.
    ///
    /// # Errors
    /// [`Refusal::NotHolder`] or [`Refusal::Seeding`].
    pub fn check_read(&self) -> Result<(), Refusal> {
        match self.stage {
            Stage::Holding => Ok(()),
            _ if self.is_holder() => Err(Refusal::Seeding),
            _ => Err(Refusal::NotHolder),
        }
    }

    /// Checks that clients may write these keys here, in one write. Does not consider isolation.
    ///
    /// # Errors
    /// See [`Refusal`].
    pub fn check_write<'a>(&self, keys: impl IntoIterator<Item = &'a [u8]>) -> Result<(), Refusal> {
        self.check_homes(keys.into_iter().filter_map(|key| self.policy.writers.homes.of(key)))
    }

    /// As [`Self::check_write`], for the keys and ranges of a commit.
    ///
    /// # Errors
    /// See [`Refusal`].
    pub fn check_commit(&self, write: &Write) -> Result<(), Refusal> {
        let homes = &self.policy.writers.homes;
        let of_ranges = write.ranges().flat_map(|range| homes.within(range));
        self.check_homes(write.keys().filter_map(|key| homes.of(key)).chain(of_ranges))
    }

    fn check_homes(&self, mut homes: impl Iterator<Item = RegionId>) -> Result<(), Refusal> {
        self.check_read()?;
        let home = homes.next();
        match home {
            Some(home) if homes.any(|other| other != home) => Err(Refusal::SeveralHomes),
            Some(home) if home != self.local.region => Err(Refusal::NotHome(home)),
            _ if !self.is_open => Err(Refusal::HomeMoving),
            _ => Ok(()),
        }
    }
}

variants!(Stage {
    0 = Absent,
    1 = Seeding,
    2 = Holding,
    3 = Leaving,
    4 = Suspended,
    5 = Returning,
});
variants!(Step {
    0 = Hold,
    1 = Erase,
    2 = Reset(known),
    3 = Keep,
    4 = Open,
    5 = Inherit(account),
    6 = Disown,
});
fields!(Recorded {
    policy,
    local,
    stage,
    is_recovered,
    was_complete,
    cut,
    is_open,
    takeover,
    inherited,
    erasures,
    handed_over,
    is_deleted,
});
