//! The complete record of a history: every write, version and epoch, and the operator's decisions.

use std::collections::BTreeMap;

use tombolo_core::{
    Dot, Members, RegionId, Rule, VersionVector,
    policy::{Epoch, Version},
    record::Delta,
};

use crate::invariant::{Event, survivors};

#[derive(Clone, Debug)]
pub(super) struct Write {
    /// With the epoch that its origin had recorded.
    pub(super) delta: Delta,
    /// Everything that its origin had applied before.
    pub(super) seen: VersionVector,
    pub(super) version: u64,
    /// Whether its client was told that a majority of the holders has it.
    pub(super) is_acknowledged: bool,
    /// What it adds to the sum of a counter.
    pub(super) amount: i64,
}

/// What the beginning of an epoch promises. Each promises less than the previous one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Promise {
    /// The earlier writers have stopped, and the new ones have all their writes.
    AllWrites,
    /// They have stopped, and the new ones have the writes that a majority has acknowledged.
    Acknowledged,
    Nothing,
}

#[derive(Debug, Default)]
pub(super) struct Oracle {
    pub(super) writes: BTreeMap<Dot, Write>,
    /// The versions from 1 on.
    pub(super) versions: Vec<Version>,
    /// The epoch that each one replaced.
    pub(super) epochs: BTreeMap<Epoch, (Epoch, Promise)>,
    pub(super) is_deleted: bool,
    /// The operator's decisions.
    pub(super) members: Members,
    /// The writes that no fence excuses from surviving.
    pub(super) safe: VersionVector,
    /// The writes that only fenced regions had at some time.
    pub(super) endangered: Vec<Dot>,
}

impl Oracle {
    /// Whether the newest version lists a region.
    pub(super) fn is_listed(&self, region: RegionId) -> bool {
        self.versions.last().is_none_or(|version| lists(version, region))
    }

    /// Whether the version of a write, or a later one, lists a region.
    pub(super) fn may_reach(&self, dot: Dot, region: RegionId) -> bool {
        let since = self.writes.get(&dot).map_or(0, |write| write.version);
        since == 0 || self.versions.iter().any(|it| since <= it.number && lists(it, region))
    }

    /// The weakest promise on the way from one epoch to another, and whether each step on it is under
    /// automatic failover. The way leads through their last common epoch.
    pub(super) fn promise(&self, mut one: Epoch, mut other: Epoch) -> (Promise, bool) {
        let (mut weakest, mut is_automatic) = (Promise::AllWrites, true);
        while one != other {
            let later = if one < other { &mut other } else { &mut one };
            let Some(&(replaced, promise)) = self.epochs.get(later) else { break };
            *later = replaced;
            weakest = weakest.max(promise);
            is_automatic &= promise == Promise::Acknowledged;
        }
        (weakest, is_automatic)
    }

    /// The values of a key that a region with this frontier must have.
    pub(super) fn values(&self, key: &[u8], frontier: &VersionVector, rule: Rule) -> Vec<Dot> {
        let applied = self.applied(frontier).filter(|write| write.delta.key == key);
        let events = applied.map(|it| Event { delta: &it.delta, seen: &it.seen, is_expiry: false });
        survivors(events, rule)
    }

    pub(super) fn applied(&self, frontier: &VersionVector) -> impl Iterator<Item = &Write> {
        self.writes.iter().filter(|(dot, _)| frontier.covers(**dot)).map(|(_, write)| write)
    }
}

fn lists(version: &Version, region: RegionId) -> bool {
    version.settings.regions.as_ref().is_none_or(|regions| regions.contains(&region))
}
