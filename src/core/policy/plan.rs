//! The changes of a policy that an operator may ask for.
//!
//! A version adds holders, removes holders, changes the homes or switches automatic failover off, and
//! only one of these. Other settings may change with any of them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::{
    Author, EpochKind, Failover, FailoverMode, HOMES_MAX, Homes, Labels, NamespacePolicy,
    OnIsolation, Progress, Settings, ShardProgress, Stage, Version, Writers,
};
use crate::{
    catalog::{Namespace, Region},
    id::RegionId,
    members::{Member, MemberState},
    record::Rule,
    split::ShardTree,
};

const PREFIX_BYTES_MAX: usize = 256;
const AUTO_HOLDERS_MIN: usize = 3;

/// The policy that an operator asks for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Wanted {
    pub settings: Settings,
    pub homes: Homes,
}

impl Wanted {
    /// What is in force.
    pub fn of(policy: &NamespacePolicy) -> Self {
        Self { settings: policy.version.settings.clone(), homes: policy.writers.homes.clone() }
    }
}

/// The consequences that an operator has accepted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Consent {
    /// Regions erase their data.
    pub erase: bool,
    /// Keys leave their home. Without it, an old file cannot undo a failover.
    pub move_home: bool,
    /// Queries of these indexes fail from then on.
    pub drop_indexes: bool,
}

/// The reason a policy is not changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PolicyError {
    /// Correct the request.
    #[error("{0}")]
    Invalid(String),
    /// Try again when these regions have finished an earlier change.
    #[error("{text}")]
    Busy { text: String, regions: BTreeSet<RegionId> },
}

fn invalid<T>(text: impl Into<String>) -> Result<T, PolicyError> {
    Err(PolicyError::Invalid(text.into()))
}

/// A namespace and its cluster, as the catalog has them.
#[derive(Clone, Copy, Debug)]
pub struct Planner<'a> {
    pub namespace: &'a Namespace,
    pub present: &'a NamespacePolicy,
    pub regions: &'a [Region],
    pub labels: &'a BTreeMap<RegionId, Labels>,
    pub progress: &'a BTreeMap<RegionId, Progress>,
    pub tree: ShardTree,
}

impl Planner<'_> {
    /// Version 1 of a namespace that is being created. Nothing is handed over, because it has no data.
    ///
    /// # Errors
    /// See [`PolicyError`].
    pub fn first_version(&self, wanted: &Wanted, author: Author) -> Result<Version, PolicyError> {
        self.check(wanted, &BTreeSet::new())?;
        let mut version = Version::initial(self.namespace);
        if !wanted.homes.is_any() {
            version.writers.epoch = version.writers.epoch.next(EpochKind::Planned, author.region);
            version.writers.homes = wanted.homes.clone();
        }
        let failover_switched = u64::from(wanted.settings.failover == FailoverMode::Auto);
        let settings = wanted.settings.clone();
        Ok(Version { number: 1, author, settings, failover_switched, ..version })
    }

    /// The versions that lead to `wanted`, in order; none if it is in force. Each must be finished
    /// before the next one.
    ///
    /// # Errors
    /// See [`PolicyError`].
    pub fn steps(&self, wanted: &Wanted, consent: Consent) -> Result<Vec<Wanted>, PolicyError> {
        let at = Wanted::of(self.present);
        self.check(wanted, &self.holders(&at.settings))?;
        self.check_consent(&at, wanted, consent)?;
        self.steps_from(at, wanted)
    }

    fn steps_from(&self, mut at: Wanted, wanted: &Wanted) -> Result<Vec<Wanted>, PolicyError> {
        let (held, will_hold) = (self.holders(&at.settings), self.holders(&wanted.settings));
        let is_auto = |it: &Wanted| it.settings.failover == FailoverMode::Auto;
        let (from, to) = (&at.settings, &wanted.settings);
        let keeps_quorum = from.regions == to.regions
            && from.isolation_after_ms == to.isolation_after_ms
            && from.on_isolation == to.on_isolation;
        if is_auto(&at) && is_auto(wanted) && !keeps_quorum {
            // Majorities of the old and the new holders need not overlap, so no failover may begin in
            // between. With a holder that is not active, it could not be switched on again.
            let absent =
                will_hold.into_iter().filter(|&it| self.member(it).state != MemberState::Active);
            self.busy(absent, "are active, or no longer in `regions`")?;
            at.settings.failover = FailoverMode::Manual;
            return Ok([vec![at.clone()], self.steps_from(at, wanted)?].concat());
        }
        let switches_on = !is_auto(&at) && is_auto(wanted);
        let mut steps = Vec::new();
        if is_auto(&at) && !is_auto(wanted) {
            at.settings.failover = FailoverMode::Manual;
            steps.push(at.clone());
            // Until every holder has recorded that, the home must keep its lease.
            if !keeps_quorum && held == will_hold && at.homes == wanted.homes {
                steps.push(wanted.clone());
            }
        }
        if !will_hold.is_subset(&held) {
            at.settings.require.retain(|name, it| wanted.settings.require.get(name) == Some(it));
            at.settings.require_encryption &= wanted.settings.require_encryption;
            at.settings.regions = wanted.settings.regions.as_ref().map(|_| &held | &will_hold);
            steps.push(at.clone());
        }
        if at.homes != wanted.homes {
            at.homes = wanted.homes.clone();
            steps.push(at.clone());
        }
        if !held.is_subset(&will_hold) {
            steps.push(wanted.clone());
        }
        match steps.last_mut() {
            Some(last) if switches_on => {
                *last = wanted.clone();
                last.settings.failover = FailoverMode::Manual;
                steps.push(wanted.clone());
            }
            Some(last) => *last = wanted.clone(),
            // Version 0 is replaced even by its own settings, so that the regions report progress.
            None if at != *wanted || self.present.version.number == 0 => steps.push(wanted.clone()),
            None => {}
        }
        Ok(steps)
    }

    /// The version for the first of the [`steps`](Self::steps).
    ///
    /// # Errors
    /// See [`PolicyError`].
    pub fn next_version(&self, step: &Wanted, author: Author) -> Result<Version, PolicyError> {
        let NamespacePolicy { version: present, writers } = self.present;
        let number = present.number + 1;
        let settings = step.settings.clone();
        let mut next =
            Version { number, author, settings, writers: writers.clone(), ..present.clone() };
        let (held, will_hold) = (self.holders(&present.settings), self.holders(&step.settings));
        let (from, to) = (&present.settings, &step.settings);
        let moves = step.homes != writers.homes;
        let ends_leases = from.isolation_after_ms != to.isolation_after_ms
            || from.on_isolation != to.on_isolation;
        let changes_quorum = ends_leases || held != will_hold;
        if moves || changes_quorum {
            self.check_switched()?;
        }
        // A home that waits for a majority must count the same holders and leases as its predecessor.
        if changes_quorum && writers.needs_majority {
            self.check_opened()?;
        }
        if !will_hold.is_subset(&held) {
            self.check_handed_over()?;
        }
        for &region in will_hold.difference(&held) {
            next.leavers.remove(&region);
            next.added.insert(region, number);
        }
        if !held.is_subset(&will_hold) {
            self.check_remaining(&will_hold)?;
        }
        for &region in held.difference(&will_hold) {
            next.added.remove(&region);
            next.leavers.insert(region, number);
        }
        self.appoint_heirs(&mut next, &(&held - &will_hold));
        if moves {
            self.check_opened()?;
            let homes = &step.homes.regions() - &writers.homes.regions();
            self.busy(homes.into_iter().filter(|&it| !self.is_holding(it)), "have all data")?;
            let previous = match writers.homes.is_any() {
                true => held.iter().chain(present.leavers.keys()).copied().collect(),
                false => writers.homes.regions(),
            };
            next.writers = Writers {
                epoch: writers.epoch.next(EpochKind::Planned, next.author.region),
                homes: step.homes.clone(),
                previous,
                needs_majority: from.failover == FailoverMode::Auto,
            };
        }
        if from.failover != to.failover {
            if to.failover == FailoverMode::Auto {
                self.check_settled(&will_hold)?;
            }
            next.failover_switched = number;
        }
        Ok(next)
    }

    /// The takeover of the keys of `from` by the author's region. `from` may be omitted if the namespace
    /// has one home. Returns `None` if the region is already the only home.
    ///
    /// # Errors
    /// [`PolicyError::Invalid`].
    pub fn fail_over(
        &self,
        from: Option<RegionId>,
        kind: EpochKind,
        author: Author,
    ) -> Result<Option<Failover>, PolicyError> {
        let (NamespacePolicy { version, writers }, to) = (self.present, author.region);
        let (homes, name) = (writers.homes.regions(), self.name(to));
        if !version.holds(to) {
            return invalid(format!(
                "region `{name}` does not hold the namespace; run this in one that does"
            ));
        }
        let from = match (from, homes.first()) {
            (_, None) => return invalid("the namespace has no home: every holder may write it"),
            (None, Some(&home)) if homes.len() == 1 => home,
            (None, Some(_)) => {
                let homes = self.names(&homes);
                return invalid(format!("the homes are {homes}; name the one to replace"));
            }
            (Some(from), _) if homes.contains(&from) => from,
            (Some(_), _) if homes == [to].into() => to,
            (Some(from), _) => return invalid(format!("region `{}` is no home", self.name(from))),
        };
        // A home that waits for its predecessor takes over from itself.
        if from == to && self.everywhere(to, |it| it.stamp.epoch == writers.epoch && it.is_open) {
            return Ok(None);
        }
        let moved = |(prefix, &home): (_, &RegionId)| {
            (Bytes::clone(prefix), if home == from { to } else { home })
        };
        let writers = Writers {
            epoch: writers.epoch.next(kind, to),
            homes: Homes(writers.homes.0.iter().map(moved).collect()),
            previous: BTreeSet::new(),
            needs_majority: kind == EpochKind::Automatic,
        };
        Ok(Some(Failover { namespace: version.namespace, from, writers, author }))
    }

    /// The regions that hold the namespace under these settings.
    pub fn holders(&self, settings: &Settings) -> BTreeSet<RegionId> {
        settings.holders(self.regions)
    }

    /// Whether a holder has confirmed that it has all data.
    pub fn is_holding(&self, region: RegionId) -> bool {
        let (version, member) = (&self.present.version, self.member(region));
        let Some(since) = version.held_since(region) else { return false };
        let is_holding =
            |it: &ShardProgress| it.stage == Stage::Holding && since <= it.stamp.version;
        let is_settled = |progress: &Progress| {
            version.number == 0 && progress.waiting(self.tree, member.incarnation).is_empty()
        };
        let is_first_holder = since == 0 && self.progress.get(&region).is_none_or(is_settled);
        member.state == MemberState::Active
            && (is_first_holder || self.everywhere(region, is_holding))
    }

    /// Checks a policy by itself, and against the cluster. `held` may stay holders, even if removed.
    fn check(&self, wanted: &Wanted, held: &BTreeSet<RegionId>) -> Result<(), PolicyError> {
        let Wanted { settings, homes } = wanted;
        settings.check().map_err(PolicyError::Invalid)?;
        settings.check_rule(self.namespace.rule).map_err(PolicyError::Invalid)?;
        let holders = self.holders(settings);
        for &region in &holders {
            let name = self.name(region);
            let known = self.regions.iter().find(|it| it.id == region);
            let is_gone = known.is_none_or(|it| it.member().state == MemberState::Removed);
            if is_gone && !held.contains(&region) {
                return invalid(format!("region `{name}` is not in the cluster"));
            }
            let has = |label: &String| self.labels.get(&region)?.get(label);
            if let Some((label, value)) = settings.require.iter().find(|it| has(it.0) != Some(it.1))
            {
                return invalid(format!(
                    "region `{name}` lacks the required label {label}={value}; set it with `tombolo \
                     ctl region label {name} {label}={value}`"
                ));
            }
        }
        self.check_homes(homes, &holders)?;
        let has_quorum = homes.regions().len() == 1
            && settings.regions.as_ref().is_some_and(|it| it.len() >= AUTO_HOLDERS_MIN)
            && settings.on_isolation == OnIsolation::ReadOnly;
        if settings.failover == FailoverMode::Auto && !has_quorum {
            return invalid(
                "automatic failover needs one home, a list of at least three `regions`, and \
                 `on_isolation = \"read_only\"`",
            );
        }
        Ok(())
    }

    fn check_homes(&self, homes: &Homes, holders: &BTreeSet<RegionId>) -> Result<(), PolicyError> {
        if homes.0.len() > HOMES_MAX {
            return invalid(format!("{} homes exceed the limit of {HOMES_MAX}", homes.0.len()));
        }
        if !homes.is_any() && !homes.0.contains_key(&b""[..]) {
            return invalid("`homes` needs the empty prefix \"\", for all other keys");
        }
        if homes.0.keys().any(|prefix| prefix.len() > PREFIX_BYTES_MAX) {
            return invalid(format!("a prefix in `homes` exceeds {PREFIX_BYTES_MAX} bytes"));
        }
        if !homes.is_any() && self.namespace.rule == Rule::Bounded {
            return invalid("a bounded counter has no home: every holder spends its own rights");
        }
        let present = self.present.writers.homes.regions();
        for home in homes.regions() {
            let name = self.name(home);
            if !holders.contains(&home) {
                return invalid(format!("the home `{name}` is not in `regions`"));
            }
            if self.member(home).state.is_excluded() && !present.contains(&home) {
                return invalid(format!("region `{name}` is fenced, and cannot become a home"));
            }
        }
        Ok(())
    }

    fn check_consent(&self, at: &Wanted, to: &Wanted, consent: Consent) -> Result<(), PolicyError> {
        let leavers = &self.holders(&at.settings) - &self.holders(&to.settings);
        if !leavers.is_empty() && !consent.erase {
            let leavers = self.names(&leavers);
            return invalid(format!(
                "this erases the namespace in {leavers}; confirm with --erase"
            ));
        }
        let dropped = at.settings.dropped_indexes(&to.settings).join("`, `");
        if !dropped.is_empty() && !consent.drop_indexes {
            return invalid(format!(
                "this drops or redefines the index `{dropped}`; confirm with --drop-indexes"
            ));
        }
        if !at.homes.is_any() && at.homes != to.homes && !consent.move_home {
            return invalid(format!(
                "this moves the home of keys, which is now {}; confirm with --move-home",
                self.names(&at.homes.regions())
            ));
        }
        Ok(())
    }

    /// A newcomer that copies from one holder could miss writes that a leaver has given to another.
    fn check_handed_over(&self) -> Result<(), PolicyError> {
        let is_done = |region: RegionId, since: u64| {
            let is_absent =
                |it: &ShardProgress| it.stage == Stage::Absent && since <= it.stamp.version;
            !self.is_present(region) || self.everywhere(region, is_absent)
        };
        let leavers = self.present.version.leavers.iter();
        let busy = leavers.filter(|&(&region, &since)| !is_done(region, since));
        self.busy(busy.map(|(&region, _)| region), "have handed over their data")
    }

    fn check_remaining(&self, holders: &BTreeSet<RegionId>) -> Result<(), PolicyError> {
        if holders.iter().any(|&region| self.is_holding(region)) {
            return Ok(());
        }
        self.busy(holders.iter().copied(), "have all data, or one of them has")
    }

    /// The cut of a home that has not opened lacks the writes of its predecessor.
    fn check_opened(&self) -> Result<(), PolicyError> {
        let NamespacePolicy { version, writers } = self.present;
        if writers.open_at_once() {
            return Ok(());
        }
        let is_open = |it: &ShardProgress| {
            it.stamp.epoch == writers.epoch && it.is_open && it.stage == Stage::Holding
        };
        let mut busy = self.holders(&version.settings);
        busy.retain(|&it| writers.homes.include(it) && self.is_present(it));
        busy.retain(|&it| !self.everywhere(it, is_open));
        self.busy(busy, "have finished the last move")
    }

    /// A holder that has not recorded the end of automatic failover may still begin an epoch. One that
    /// has not recorded its beginning may write without a lease, even if it is fenced.
    fn check_switched(&self) -> Result<(), PolicyError> {
        let version = &self.present.version;
        let since = version.failover_switched;
        let mut busy = self.holders(&version.settings);
        let is_on = version.settings.failover == FailoverMode::Auto;
        // No holder has recorded a version before the first one.
        busy.retain(|&it| since > u64::from(is_on) && version.held_since(it) < Some(since));
        busy.retain(|&it| is_on || self.is_present(it));
        busy.retain(|&it| !self.everywhere(it, |it| since <= it.stamp.version));
        let state = if is_on { "on" } else { "off" };
        self.busy(busy, &format!("have switched automatic failover {state}"))
    }

    /// Automatic failover counts the holders, so their number must be settled.
    fn check_settled(&self, holders: &BTreeSet<RegionId>) -> Result<(), PolicyError> {
        self.check_handed_over()?;
        self.busy(holders.iter().copied().filter(|&it| !self.is_holding(it)), "have all data")
    }

    pub(super) fn busy(
        &self,
        regions: impl IntoIterator<Item = RegionId>,
        until: &str,
    ) -> Result<(), PolicyError> {
        let regions: BTreeSet<_> = regions.into_iter().collect();
        if regions.is_empty() {
            return Ok(());
        }
        let text =
            format!("this change must wait until these regions {until}: {}", self.names(&regions));
        Err(PolicyError::Busy { text, regions })
    }

    /// Whether all shards of a region have published a state that satisfies a condition.
    pub(super) fn everywhere(
        &self,
        region: RegionId,
        condition: impl Fn(&ShardProgress) -> bool,
    ) -> bool {
        let Member { incarnation, state } = self.member(region);
        self.progress
            .get(&region)
            .filter(|_| state != MemberState::Regressed)
            .is_some_and(|it| it.all(self.tree, incarnation, condition))
    }

    /// Whether a region is in the cluster, and neither fenced nor removed.
    pub(super) fn is_present(&self, region: RegionId) -> bool {
        self.regions.iter().any(|it| it.id == region && !it.member().state.is_excluded())
    }

    pub(super) fn member(&self, region: RegionId) -> Member {
        self.regions.iter().find(|it| it.id == region).map(Region::member).unwrap_or_default()
    }

    pub(super) fn name(&self, region: RegionId) -> String {
        let known = self.regions.iter().find(|it| it.id == region);
        known.map_or_else(|| region.to_string(), |it| it.name.clone())
    }

    fn names(&self, regions: &BTreeSet<RegionId>) -> String {
        let names = regions.iter().map(|&region| format!("`{}`", self.name(region)));
        names.collect::<Vec<_>>().join(", ")
    }
}
