//! The reading half of a pass: which keys differ from what they should be, and which cannot be repaired.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message as _;
use tombolo_backup::Target;
use tombolo_core::stamp::Purpose;

use super::{
    Erased,
    commits::Fates,
    history::Data,
    plan::KnownPlans,
    replay::{Class, Repair, Replay},
    selection::{Author, Event, Item, Selection},
};
use crate::{
    Error, Progress,
    spool::{Key, Sorted, Spool},
};

/// Commits that share keys are reversed in one commit, up to so many keys.
const ATOMIC_KEYS_MAX: usize = 64;

/// Keys that stay as they are, although the plan selects writes of them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Left {
    pub keys: Vec<Bytes>,
    pub reason: String,
}

#[derive(Debug, Default)]
pub struct Findings {
    /// How many writes of keys the plan selects.
    pub authors: BTreeMap<Author, u64>,
    /// When the last of them was made, by the number of its region.
    pub(super) latest: BTreeMap<u32, u64>,
    /// The number of keys that need a write.
    pub keys: u64,
    pub left: Vec<Left>,
    /// The keys with a kept write that has seen a selected one, and may be computed from it.
    pub rewritten: Vec<Bytes>,
    /// The keys of each group of commits that is too large to be reversed atomically.
    pub large_groups: Vec<Vec<Bytes>>,
}

/// Repairs that are written together.
#[derive(Clone, prost::Message)]
struct Group {
    #[prost(message, repeated, tag = "1")]
    repairs: Vec<Repair>,
}

pub(super) struct Analysis {
    pub(super) findings: Findings,
    /// Some of the plan's keys are left only because the backup is not older than this.
    pub(super) needs_backup_before: Option<u64>,
    groups: Spool,
}

/// What the keys of a pass have in common.
struct Pass<'a> {
    data: &'a Data,
    plans: &'a KnownPlans,
    own: u64,
    selection: &'a Selection,
    fates: &'a Fates,
    erased: Erased<'a>,
}

/// The outcome of a key: nothing, a repair, or why it is left.
type Verdict = Result<Option<Repair>, &'static str>;

impl Analysis {
    pub(super) fn new(
        data: &mut Data,
        (plans, own): (&KnownPlans, u64),
        erased: Erased<'_>,
        target: &Target,
    ) -> Result<Self, Error> {
        let mut progress = Progress::new(target);
        let mut selection = Selection::new(data, (plans, own), &mut progress)?;
        let fates = Fates::decide(&mut selection, plans)?;
        let (mut sorted, authors) =
            (selection.histories.sorted()?, std::mem::take(&mut selection.authors));
        let findings =
            Findings { authors, latest: selection.latest.clone(), ..Findings::default() };
        let mut analysis = Self { findings, needs_backup_before: None, groups: Spool::new()? };
        let (pass, mut of_commits) =
            (Pass { data, plans, own, selection: &selection, fates: &fates, erased }, Vec::new());
        while let Some(key) = sorted.peek() {
            let (verdict, is_own) = analysis.judge(&pass, &key, &mut sorted)?;
            let key = Bytes::copy_from_slice(&key.1);
            match verdict.transpose() {
                Some(verdict) if fates.commits_of(&key).next().is_some() => {
                    of_commits.push((key, verdict, is_own))
                }
                Some(Ok(repair)) => analysis.add(vec![repair])?,
                Some(Err(reason)) if is_own => analysis.leave(vec![key], reason),
                Some(Err(_)) | None => {}
            }
            progress.show(|| format!("found {} keys to repair", analysis.findings.keys));
        }
        for group in connected(of_commits, &fates) {
            analysis.add_connected(group)?;
        }
        for (position, commit) in selection.commits.iter().enumerate() {
            let reason = match (plans.any_is_active(&[own]), fates.is_reversed(position)) {
                (true, _) if commit.is_divided => "their commit also has keys without the prefix",
                _ if !commit.plans.contains(&own) => continue,
                (true, false) if commit.is_whole() => {
                    "a later write that is kept builds on their commit"
                }
                (true, false) => "other parts of their commit are missing",
                (false, true) if !plans.any_is_active(&commit.plans) => {
                    "later writes build on the reversal of their commit, or of an earlier one"
                }
                _ => continue,
            };
            analysis.leave(commit.keys.clone(), reason);
        }
        Ok(analysis)
    }

    /// Also returns whether the plan that is run selects a write of the key.
    fn judge(
        &mut self,
        pass: &Pass<'_>,
        key: &Key,
        sorted: &mut Sorted,
    ) -> Result<(Verdict, bool), Error> {
        let Pass { data, plans, own, selection, fates, .. } = *pass;
        let mut replay = Replay::new(data.rule, key.1.clone(), (pass.erased)(&key.1));
        let (mut is_own, mut has_foreign_undo) = (false, false);
        let mut oldest = plans.earliest_after(data.begun, &key.1).unwrap_or(u64::MAX);
        while let Some(item) = sorted.next_of(key)? {
            let event = match item {
                Item::Record(key, record) => {
                    replay.begin_with(key, record);
                    continue;
                }
                Item::Event(event) => event,
            };
            let mut met = event.plans.clone();
            met.extend(event.commit.iter().flat_map(|&commit| &selection.commits[commit].plans));
            is_own |= met.contains(&own);
            if event.is_in_backup {
                // Its clock was ahead, or it belongs to an earlier plan.
                oldest = if met.contains(&own) {
                    oldest.min(data.from.saturating_sub(1))
                } else {
                    oldest
                };
                continue;
            }
            if let Purpose::Undo(plan) | Purpose::Redo(plan) = event.purpose {
                has_foreign_undo |= plans.step_of(event.purpose).is_none();
                met.push(plan);
            }
            oldest = met
                .iter()
                .filter_map(|&id| plans.filter(id))
                .fold(oldest, |oldest, filter| oldest.min(filter.since));
            replay.add(&event, class_of(&event, pass));
        }
        if has_foreign_undo {
            return Ok((
                Err("an undo whose plan is not in this place has written the key"),
                is_own,
            ));
        }
        if oldest < data.from {
            if is_own {
                self.needs_backup_before =
                    Some(self.needs_backup_before.map_or(oldest, |known| known.min(oldest)));
            }
            return Ok((
                Err(
                    "the oldest usable backup already has writes that this undo or an earlier one selects",
                ),
                is_own,
            ));
        }
        self.findings
            .rewritten
            .extend((is_own && replay.is_rewritten).then(|| Bytes::copy_from_slice(&key.1)));
        Ok((replay.finish(data.now, fates.lacks_mark(&key.1)), is_own))
    }

    fn add_connected(&mut self, group: Vec<OfCommit>) -> Result<(), Error> {
        let keys = Vec::from_iter(group.iter().map(|(key, ..)| key.clone()));
        let is_own = group.iter().any(|(.., is_own)| *is_own);
        match group.into_iter().map(|(_, verdict, _)| verdict).collect::<Result<Vec<_>, _>>() {
            Ok(repairs) if repairs.len() <= ATOMIC_KEYS_MAX => self.add(repairs)?,
            Ok(repairs) => {
                self.findings.large_groups.push(keys);
                repairs.into_iter().try_for_each(|repair| self.add(vec![repair]))?;
            }
            Err(reason) if is_own && keys.len() > 1 => {
                self.leave(keys, &format!("they share commits, and for one of them, {reason}"))
            }
            Err(reason) if is_own => self.leave(keys, reason),
            Err(_) => {}
        }
        Ok(())
    }

    fn add(&mut self, repairs: Vec<Repair>) -> Result<(), Error> {
        self.findings.keys += repairs.len() as u64;
        Ok(self.groups.push(&Group { repairs }.encode_to_vec())?)
    }

    fn leave(&mut self, keys: Vec<Bytes>, reason: &str) {
        self.findings.left.push(Left { keys, reason: reason.to_owned() });
    }

    pub(super) fn groups(
        &mut self,
    ) -> Result<impl Iterator<Item = Result<Vec<Repair>, Error>> + use<>, Error> {
        let decode =
            |item: Bytes| Group::decode(item).map_err(|error| Error::Damaged(error.to_string()));
        Ok(self.groups.items()?.map(move |item| Ok(decode(item?)?.repairs)))
    }
}

fn class_of(event: &Event, pass: &Pass<'_>) -> Class {
    match event.purpose {
        Purpose::Undo(_) | Purpose::Redo(_) => Class::Undo,
        Purpose::Upkeep if event.writes.iter().all(|write| write.0.sibling.content.is_expiry()) => {
            Class::Expiry
        }
        _ if pass.plans.any_is_active(&event.plans)
            || event.commit.is_some_and(|it| pass.fates.is_reversed(it)) =>
        {
            Class::Removed
        }
        _ => Class::Kept,
    }
}

/// A key of a selected commit that needs a write: its outcome, and whether it belongs to the plan that is run.
type OfCommit = (Bytes, Result<Repair, &'static str>, bool);

/// Groups the keys that commits connect.
fn connected(keys: Vec<OfCommit>, fates: &Fates) -> impl Iterator<Item = Vec<OfCommit>> {
    fn root(parents: &mut [usize], mut position: usize) -> usize {
        while parents[position] != position {
            parents[position] = parents[parents[position]];
            position = parents[position];
        }
        position
    }
    let (mut parents, mut firsts) = (Vec::from_iter(0..keys.len()), BTreeMap::new());
    for (position, (key, ..)) in keys.iter().enumerate() {
        for commit in fates.commits_of(key) {
            let (own, other) = (
                root(&mut parents, position),
                root(&mut parents, *firsts.entry(commit).or_insert(position)),
            );
            parents[own] = other;
        }
    }
    let mut groups = BTreeMap::<usize, Vec<OfCommit>>::new();
    for (position, key) in keys.into_iter().enumerate() {
        groups.entry(root(&mut parents, position)).or_default().push(key);
    }
    groups.into_values()
}
