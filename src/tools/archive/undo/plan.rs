//! Which writes an undo selects.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tombolo_core::{Change, split::ShardTree, stamp::Purpose};

use super::misdated::Misdated;
use crate::log::Entry;

/// As a place stores it.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Plan {
    /// Of the region in which it was made.
    pub founding_id: u64,
    pub namespace: String,
    pub namespace_id: u32,
    pub filter: Filter,
    /// Gives each preview an id of its own.
    pub(super) nonce: u64,
}

impl Plan {
    pub(super) const fn scope(&self) -> (u64, u32) {
        (self.founding_id, self.namespace_id)
    }
}

/// A write must meet all conditions. An empty list is no condition.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Filter {
    /// Both in milliseconds since the Unix epoch, and inclusive.
    pub since: u64,
    pub until: Option<u64>,
    /// Replaces `until` for the regions whose clocks were ahead at the preview, by their numbers.
    pub ahead: BTreeMap<u32, u64>,
    /// The writes that count as being in the window, whatever their stamps are.
    pub misdated: Vec<Misdated>,
    pub prefix: Vec<u8>,
    pub users: Vec<String>,
    pub clients: Vec<u64>,
    /// The numbers of regions.
    pub origins: Vec<u32>,
    /// Whether the keys of a commit are judged separately.
    pub by_key: bool,
}

/// That of a change without a stamp is guessed.
pub(super) fn purpose_of(change: &Change) -> Purpose {
    let is_expiry = || change.deltas.iter().all(|delta| delta.sibling.content.is_expiry());
    change.stamp.as_ref().map_or_else(
        || if is_expiry() { Purpose::Upkeep } else { Purpose::Request },
        |stamp| stamp.purpose,
    )
}

impl Filter {
    /// Excludes the writes after a preview. `latest` has the time of the last selected write of each region.
    pub(super) fn end_at(&mut self, now: u64, latest: &BTreeMap<u32, u64>) {
        let until = self.until.unwrap_or(now).min(now);
        self.until = Some(until);
        self.ahead = latest
            .iter()
            .filter(|&(_, &time)| until < time)
            .map(|(&region, &time)| (region, time))
            .collect();
    }

    /// Whether a change meets all conditions except the prefix.
    pub(super) fn matches(&self, entry: &Entry, tree: ShardTree) -> bool {
        let change = &entry.change;
        let user = change.stamp.as_ref().map(|stamp| &stamp.user[..]);
        let until = self.ahead.get(&change.actor.region.0.into()).copied().or(self.until);
        ((self.since..=until.unwrap_or(u64::MAX)).contains(&change.made().physical_ms())
            || self.misdated.iter().any(|range| range.has(entry, tree)))
            && matches!(purpose_of(change), Purpose::Request | Purpose::Batch)
            && (self.users.is_empty()
                || self.users.iter().any(|name| Some(name.as_bytes()) == user))
            && (self.clients.is_empty()
                || change.client().is_some_and(|client| self.clients.contains(&client)))
            && (self.origins.is_empty() || self.origins.contains(&change.actor.region.0.into()))
    }
}

/// The plans of a namespace that were ever applied.
#[derive(Clone, Debug, Default)]
pub(super) struct KnownPlans {
    filters: BTreeMap<u64, Filter>,
    /// In their order, each with its plan, and whether it applies or cancels that.
    steps: Vec<(u64, bool)>,
    /// When the last step of a plan has ended, if it has.
    ends: BTreeMap<u64, Option<u64>>,
}

impl KnownPlans {
    /// Adds a step, unless it was taken before.
    pub(super) fn add(&mut self, id: u64, filter: Filter, is_applied: bool) {
        self.filters.insert(id, filter);
        if !self.steps.contains(&(id, is_applied)) {
            self.steps.push((id, is_applied));
            self.ends.remove(&id);
        }
    }

    pub(super) fn set_end(&mut self, id: u64, ended: Option<u64>) {
        self.ends.insert(id, ended);
    }

    /// The earliest start of the plans for a key whose result a backup that began at this time may lack. They may select the key's
    /// value in that backup, although they have written nothing since.
    pub(super) fn earliest_after(&self, begun: u64, key: &[u8]) -> Option<u64> {
        let may_lack =
            |id: &u64| self.ends.get(id).copied().flatten().is_none_or(|ended| begun <= ended);
        self.filters
            .iter()
            .filter(|(id, filter)| may_lack(id) && key.starts_with(&filter.prefix))
            .map(|(_, filter)| filter.since)
            .min()
    }

    pub(super) fn filter(&self, id: u64) -> Option<&Filter> {
        self.filters.get(&id)
    }

    pub(super) fn steps(&self) -> usize {
        self.steps.len()
    }

    pub(super) fn step(&self, step: usize) -> (u64, bool) {
        self.steps[step]
    }

    /// A pass writes the result of all steps, so its writes name the last one.
    pub(super) fn purpose(&self) -> Purpose {
        self.steps.last().map_or(Purpose::Request, |&(id, is_applied)| {
            if is_applied { Purpose::Undo(id) } else { Purpose::Redo(id) }
        })
    }

    pub(super) fn step_of(&self, purpose: Purpose) -> Option<usize> {
        let (Purpose::Undo(id) | Purpose::Redo(id)) = purpose else { return None };
        self.steps.iter().position(|&step| step == (id, matches!(purpose, Purpose::Undo(_))))
    }

    pub(super) fn any_is_active(&self, ids: &[u64]) -> bool {
        self.any_is_active_after(ids, usize::MAX)
    }

    pub(super) fn any_is_active_after(&self, ids: &[u64], step: usize) -> bool {
        let taken = &self.steps[..self.steps.len().min(step.saturating_add(1))];
        ids.iter().any(|&id| taken.contains(&(id, true)) && !taken.contains(&(id, false)))
    }

    pub(super) fn matching(&self, entry: &Entry, tree: ShardTree) -> Vec<(u64, &Filter)> {
        self.filters
            .iter()
            .filter(|(_, filter)| filter.matches(entry, tree))
            .map(|(&id, filter)| (id, filter))
            .collect()
    }
}
