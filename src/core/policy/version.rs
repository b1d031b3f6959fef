//! Versions and failovers, and the policy that results from the newest of each.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use super::{Epoch, Settings, Writers};
use crate::{
    catalog::Namespace,
    codec::fields,
    hlc::HybridTime,
    id::{Actor, NamespaceId, RegionId, RequestId},
};

/// Who made a version or a failover, and why.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Author {
    /// The region that wrote the entry.
    pub region: RegionId,
    /// Empty without access control.
    pub user: String,
    pub time: HybridTime,
    pub comment: String,
    /// A repeated request returns the same entry.
    pub request: Option<RequestId>,
}

impl Author {
    /// The author of version 0.
    pub const NONE: Self = Self {
        region: RegionId(0),
        user: String::new(),
        time: HybridTime::ZERO,
        comment: String::new(),
        request: None,
    };
}

/// One period in which a region holds a namespace. It owns rights of bounded counters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Account {
    pub actor: Actor,
    /// The version since which the region holds the namespace.
    pub since: u64,
}

/// One version of a namespace's policy. It is complete by itself, because shards may skip versions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Version {
    pub namespace: NamespaceId,
    /// When the namespace was created. A region that was fenced may have used the number for another.
    pub created: HybridTime,
    /// From 1; 0 stands for a namespace without a policy.
    pub number: u64,
    pub author: Author,
    pub settings: Settings,
    /// The version that added each holder. The others have held the namespace from the start.
    pub added: BTreeMap<RegionId, u64>,
    /// The version that removed each former holder.
    pub leavers: BTreeMap<RegionId, u64>,
    /// The writers when this version was made. A failover may have replaced them.
    pub writers: Writers,
    /// The last version that switched automatic failover on or off; 0 if none did.
    pub failover_switched: u64,
    /// The heir of each ended account.
    pub heirs: BTreeMap<Account, Account>,
}

impl Version {
    /// Version 0.
    pub fn initial(namespace: &Namespace) -> Self {
        Self {
            namespace: namespace.id,
            created: namespace.created,
            number: 0,
            author: Author::NONE,
            settings: Settings { hold_ms: namespace.hold_ms, ..Settings::default() },
            added: BTreeMap::new(),
            leavers: BTreeMap::new(),
            writers: Writers::default(),
            failover_switched: 0,
            heirs: BTreeMap::new(),
        }
    }

    /// Whether a region is a holder: the one verdict on where the namespace may be.
    pub fn holds(&self, region: RegionId) -> bool {
        self.settings.regions.as_ref().is_none_or(|regions| regions.contains(&region))
    }

    /// Whether all nodes of a region must encrypt their files.
    pub fn needs_encryption_in(&self, region: RegionId) -> bool {
        self.settings.require_encryption && self.holds(region)
    }

    /// The version since which a region is a holder; 0 if from the start.
    pub fn held_since(&self, region: RegionId) -> Option<u64> {
        self.holds(region).then(|| self.added.get(&region).copied().unwrap_or(0))
    }

    /// The holders among these regions.
    pub fn holders(&self, regions: impl IntoIterator<Item = RegionId>) -> BTreeSet<RegionId> {
        regions.into_iter().filter(|&region| self.holds(region)).collect()
    }
}

/// A region's takeover of another's keys. That region writes it, so it needs no other.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failover {
    pub namespace: NamespaceId,
    /// The former home.
    pub from: RegionId,
    pub writers: Writers,
    pub author: Author,
}

/// The policy in force: the newest version, with the writers of the highest epoch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NamespacePolicy {
    pub version: Version,
    pub writers: Writers,
}

impl NamespacePolicy {
    pub fn new(version: Version, failover: Option<&Failover>) -> Self {
        let later = failover.map(|it| &it.writers).filter(|it| version.writers.epoch < it.epoch);
        let writers = later.unwrap_or(&version.writers).clone();
        Self { version, writers }
    }

    /// The behavior without a policy.
    pub fn initial(namespace: &Namespace) -> Self {
        Self::new(Version::initial(namespace), None)
    }

    /// The policy of a namespace that no region holds: it is deleted, or its version cannot be read.
    pub fn nowhere(namespace: NamespaceId) -> Self {
        let mut policy =
            Self::initial(&Namespace { id: namespace, ..Namespace::default_namespace() });
        policy.version.settings.regions = Some(BTreeSet::new());
        policy
    }

    pub const fn stamp(&self) -> Stamp {
        let Version { number, author, .. } = &self.version;
        Stamp { version: *number, author: author.region, epoch: self.writers.epoch }
    }

    /// The newer version of the two policies, with the higher epoch.
    pub fn join(&self, other: &Self) -> Self {
        let is_newer = self.stamp().order() < other.stamp().order();
        let is_higher = self.writers.epoch < other.writers.epoch;
        Self {
            version: if is_newer { &other.version } else { &self.version }.clone(),
            writers: if is_higher { &other.writers } else { &self.writers }.clone(),
        }
    }
}

/// Identifies a [`NamespacePolicy`]. Versions and epochs advance independently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stamp {
    pub version: u64,
    /// Orders versions with the same number, which a change of the catalog's home can cause.
    pub author: RegionId,
    pub epoch: Epoch,
}

impl Stamp {
    /// The stamp of a namespace without a policy.
    pub const ZERO: Self = Self { version: 0, author: RegionId(0), epoch: Epoch::ZERO };

    /// Whether neither the version nor the epoch of `other` is newer.
    pub fn covers(self, other: Self) -> bool {
        other.order() <= self.order() && other.epoch <= self.epoch
    }

    const fn order(self) -> (u64, RegionId) {
        (self.version, self.author)
    }
}

impl fmt::Display for Stamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}-{}", self.version, self.author, self.epoch)
    }
}

fields!(Author { region, user, time, comment, request });
fields!(Account { actor, since });
fields!(Version {
    namespace,
    created,
    number,
    author,
    settings,
    added,
    leavers,
    writers,
    failover_switched,
    heirs,
});
fields!(Failover { namespace, from, writers, author });
fields!(NamespacePolicy { version, writers });
fields!(Stamp { version, author, epoch });
