//! A region's copy of the catalog.

use std::{collections::BTreeMap, rc::Rc};

use tombolo_core::{
    Dot, Member, Members, RegionId, VersionVector,
    policy::{Failover, NamespacePolicy, Progress, Version},
};

#[derive(Debug)]
pub(super) enum Entry {
    Member(RegionId, Member),
    Version(Box<Version>),
    Failover(Failover),
    Progress(Progress),
    Deletion,
}

/// An entry, with its number among all entries of the history.
#[derive(Debug)]
pub(super) struct Written {
    pub(super) number: usize,
    pub(super) dot: Dot,
    pub(super) entry: Entry,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Catalog {
    /// The entries in the order of their arrival, which is causal.
    log: Vec<Rc<Written>>,
    /// Whether the log has the entry with this number.
    has: Vec<bool>,
    pub(super) frontier: VersionVector,
    pub(super) is_deleted: bool,
    pub(super) members: Members,
    /// The newest version, with the writers of the highest epoch.
    pub(super) policy: Option<NamespacePolicy>,
    pub(super) progress: BTreeMap<RegionId, Progress>,
    progress_numbers: BTreeMap<RegionId, usize>,
}

impl Catalog {
    /// The entries of another catalog that this one lacks.
    pub(super) fn lacking(&self, other: &Self) -> Vec<Rc<Written>> {
        other.log.iter().filter(|it| self.has.get(it.number) != Some(&true)).cloned().collect()
    }

    /// Every entry with progress, also those that were replaced.
    pub(super) fn all_progress(&self) -> impl Iterator<Item = &Progress> {
        self.log
            .iter()
            .filter_map(|it| if let Entry::Progress(it) = &it.entry { Some(it) } else { None })
    }

    pub(super) fn apply(&mut self, written: Rc<Written>) {
        let number = written.number;
        self.has.resize(self.has.len().max(number + 1), false);
        self.has[number] = true;
        self.frontier.add(written.dot);
        match &written.entry {
            Entry::Deletion => self.is_deleted = true,
            &Entry::Member(region, member) => drop(self.members.record(region, member)),
            Entry::Version(version) => {
                self.join(NamespacePolicy::new(Version::clone(version), None))
            }
            Entry::Failover(failover) => {
                if let Some(version) = self.policy.as_ref().map(|it| it.version.clone()) {
                    self.join(NamespacePolicy::new(version, Some(failover)));
                }
            }
            Entry::Progress(progress) => {
                let latest = self.progress_numbers.entry(progress.region).or_default();
                if *latest <= number {
                    *latest = number;
                    self.progress.insert(progress.region, progress.clone());
                }
            }
        }
        self.log.push(written);
    }

    fn join(&mut self, policy: NamespacePolicy) {
        self.policy = Some(self.policy.as_ref().map(|it| it.join(&policy)).unwrap_or(policy));
    }
}
