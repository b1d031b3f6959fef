//! Checks undos, their cancellations, erasures, and restores of a time.
//!
//! Every write has a number, and a read shows the numbers of the writes that make up each key. The times of the history
//! decide whether a read must, may or must not have a write. A register has the last write that counts.
//!
//! Wrong clocks blur three things by the sum of their errors: the order of writes in different regions, the time of an
//! erasure, and that of a restore. They excuse no bad write, no torn commit, and no loss of a write that was made after
//! its region knew an erasure.

use crate::report::{FindingKind, Report};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use tombolo_jepsen_history::History;

/// The statistics that count what was checked: undos of a job that a read had seen, restores, erasures of damaged
/// keys, erasures of a person, and undos that have repaired a key with a twin.
pub const UNDO_STATISTICS: [&str; 5] =
    ["checked_undos", "checked_restores", "checked_erasures", "checked_people", "checked_rules"];
/// Times are rounded to milliseconds.
const ROUNDING_MS: u64 = 2;

/// By key, the number of a register's write, or those of a counter's additions.
pub type Contents = BTreeMap<String, BTreeSet<u64>>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Table {
    Registers,
    Counters,
}

/// What has become of the writes of a bad job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Phase {
    Kept,
    /// An undo or a cancellation has begun, and has not reported success.
    Changing,
    Removed,
}

/// Which state a read shows.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum View {
    /// That of a region, in a linearizable read.
    Region { name: String, begun_ms: u64 },
    /// That of a region, after all clients have stopped and all regions are equal.
    Final(String),
    /// That of all regions at a time, without what was erased before the restore began.
    Restored { at_ms: u64, begun_ms: u64 },
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum UndoEvent {
    /// One commit. Only a bad write has a job.
    Sent {
        number: u64,
        table: Table,
        keys: Vec<String>,
        region: String,
        is_deletion: bool,
        job: Option<u64>,
    },
    Acknowledged(u64),
    Rejected(u64),
    Job(u64, Phase),
    /// An undo or its cancellation has left a commit with these keys.
    Left(Vec<String>),
    /// The same, because the times of their writes contradict each other about an erasure.
    LeftForClocks(Vec<String>),
    /// Erasures do not overlap, and no key of one table has a prefix of the other.
    Erasing {
        prefix: String,
        region: String,
    },
    ErasureBegun,
    ErasureFinished,
    /// A clock is wrong by so many milliseconds.
    WrongClock(u64),
    /// From now on, the change log may lack what the archive needs, for this reason.
    MayHaveGap(String),
    /// The harness has checked something itself, and counts it in this statistic.
    Count(String),
    UndoRefused(String),
    RestoreRefused(String),
    Read {
        table: Table,
        view: View,
        contents: Contents,
    },
}

impl UndoEvent {
    /// Its name in the history.
    pub const NAME: &str = "archive";
}

#[derive(Debug)]
struct Write {
    table: Table,
    keys: Vec<String>,
    region: String,
    is_deletion: bool,
    job: Option<u64>,
    sent_ms: u64,
    acknowledged_ms: Option<u64>,
    is_rejected: bool,
}

#[derive(Debug)]
struct Erasure {
    prefix: String,
    region: String,
    sent_ms: u64,
    begun_ms: Option<u64>,
    finished_ms: Option<u64>,
}

/// Whether a write counts in a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Duty {
    Must,
    May,
    Never(FindingKind, &'static str),
}

#[derive(Debug, Default)]
struct Checker {
    writes: BTreeMap<u64, Write>,
    /// By job, since when it is in each phase.
    phases: BTreeMap<u64, Vec<(u64, Phase)>>,
    erasures: Vec<Erasure>,
    /// By table, a time whose acknowledged writes every region has, because an undo has waited for them.
    settled_ms: BTreeMap<Table, u64>,
    clock_error_ms: u64,
    /// When a clock first went wrong. Earlier writes have true times.
    wrong_since_ms: Option<u64>,
    may_have_gap: bool,
    /// The jobs whose writes a read has shown, and those of them that a later read had to lack.
    seen: BTreeSet<u64>,
    undone: BTreeSet<u64>,
    /// The erasures that a read had to respect.
    respected: BTreeSet<usize>,
}

/// A read, with the times between which its state has existed.
struct Read<'a> {
    table: Table,
    view: &'a View,
    contents: &'a Contents,
    from_ms: u64,
    until_ms: u64,
}

/// Adds the findings about the [`UndoEvent`]s of a history, if it has any.
pub fn check_undos(history: &History, report: &mut Report) {
    let mut checker = Checker::default();
    for event in history.events.iter().filter(|event| event.f == UndoEvent::NAME) {
        match UndoEvent::deserialize(&event.value) {
            Ok(parsed) => checker.apply(parsed, event.time / 1_000_000, report),
            Err(error) => report.add_finding(FindingKind::Incomplete, error.to_string()),
        }
    }
    if !checker.writes.is_empty() {
        let [undos, _, erasures, ..] = UNDO_STATISTICS;
        report.add_statistic(undos, checker.undone.len() as u64);
        report.add_statistic(erasures, checker.respected.len() as u64);
    }
}

impl Checker {
    fn apply(&mut self, event: UndoEvent, ms: u64, report: &mut Report) {
        match event {
            UndoEvent::Sent { number, table, keys, region, is_deletion, job } => {
                let write = Write {
                    table,
                    keys,
                    region,
                    is_deletion,
                    job,
                    sent_ms: ms,
                    acknowledged_ms: None,
                    is_rejected: false,
                };
                self.writes.insert(number, write);
            }
            UndoEvent::Acknowledged(number) => {
                self.writes.entry(number).and_modify(|write| write.acknowledged_ms = Some(ms));
            }
            UndoEvent::Rejected(number) => {
                self.writes.entry(number).and_modify(|write| write.is_rejected = true);
            }
            UndoEvent::Job(job, phase) => {
                let phases = self.phases.entry(job).or_default();
                if let Some(&(begun_ms, Phase::Changing)) = phases.last() {
                    let write = self.writes.values().find(|write| write.job == Some(job));
                    self.settled_ms.extend(write.map(|write| (write.table, begun_ms)));
                }
                phases.push((ms, phase));
                if phase == Phase::Kept {
                    report.count("cancelled_undos");
                }
            }
            UndoEvent::LeftForClocks(keys) if self.may_have_misdated_erasure(&keys) => {
                report.count("keys_left_for_clocks");
            }
            // No write builds on a commit of additions.
            UndoEvent::Left(keys) | UndoEvent::LeftForClocks(keys) => {
                report.add_finding(
                    FindingKind::NeedlessRefusal,
                    format!("an undo has left {keys:?}"),
                );
            }
            UndoEvent::Erasing { prefix, region } => {
                let (begun_ms, finished_ms) = (None, None);
                self.erasures.push(Erasure { prefix, region, sent_ms: ms, begun_ms, finished_ms });
            }
            UndoEvent::ErasureBegun => {
                self.erasures.last_mut().into_iter().for_each(|it| it.begun_ms = Some(ms));
            }
            UndoEvent::ErasureFinished => {
                self.erasures.last_mut().into_iter().for_each(|it| it.finished_ms = Some(ms));
            }
            UndoEvent::WrongClock(error_ms) => {
                self.clock_error_ms += error_ms;
                self.wrong_since_ms.get_or_insert(ms);
            }
            UndoEvent::MayHaveGap(_) => self.may_have_gap = true,
            UndoEvent::Count(statistic) => report.count(&statistic),
            UndoEvent::UndoRefused(text) => self.refuse("refused_undos", &text, ms, report),
            UndoEvent::RestoreRefused(text) => self.refuse("refused_restores", &text, ms, report),
            UndoEvent::Read { table, view, contents } => {
                let (from_ms, until_ms) = match view {
                    View::Region { begun_ms, .. } => (begun_ms, ms),
                    View::Final(_) => (ms, ms),
                    View::Restored { at_ms, .. } => {
                        (at_ms.saturating_sub(self.blur_ms()), at_ms + self.blur_ms())
                    }
                };
                let read = Read { table, view: &view, contents: &contents, from_ms, until_ms };
                self.check(&read, ms, report);
                self.note_coverage(&read, report);
            }
        }
    }

    fn may_have_misdated_erasure(&self, keys: &[String]) -> bool {
        let is_erased =
            |key: &String| self.erasures.iter().any(|erasure| key.starts_with(&*erasure.prefix));
        let is_register = |write: &Write| write.table == Table::Registers && write.keys == keys;
        self.clock_error_ms > 0
            && self.writes.values().any(is_register)
            && keys.iter().all(is_erased)
    }

    fn refuse(&self, statistic: &str, text: &str, ms: u64, report: &mut Report) {
        report.count(statistic);
        if !self.may_have_gap {
            report.add_finding(FindingKind::NeedlessRefusal, format!("at {ms} ms: {text}"));
        }
    }

    fn blur_ms(&self) -> u64 {
        self.clock_error_ms + ROUNDING_MS
    }

    /// Whether a write is older than what a region was asked to do at a time.
    fn precedes(&self, write: &Write, region: &str, sent_ms: u64) -> bool {
        let blur_ms = if write.region == region { 0 } else { self.blur_ms() };
        write.acknowledged_ms.is_some_and(|ms| ms + blur_ms < sent_ms)
    }

    fn phase(&self, job: Option<u64>, read: &Read<'_>) -> Phase {
        let mut phases = job.and_then(|job| self.phases.get(&job)).into_iter().flatten();
        match phases.rfind(|(ms, _)| *ms <= read.until_ms) {
            None => Phase::Kept,
            Some(&(ms, phase)) if ms <= read.from_ms => phase,
            Some(_) => Phase::Changing,
        }
    }

    /// Without regard to erasures and to later writes.
    fn duty(&self, write: &Write, read: &Read<'_>) -> Duty {
        let visible_ms = match read.view {
            View::Region { name, .. } if *name != write.region => {
                self.settled_ms.get(&read.table).map_or(0, |&ms| ms.min(read.from_ms))
            }
            View::Restored { at_ms, .. } => {
                let exact_ms = self.wrong_since_ms.unwrap_or(0);
                read.from_ms.max(exact_ms.min(at_ms.saturating_sub(ROUNDING_MS)))
            }
            _ => read.from_ms,
        };
        match self.phase(write.job, read) {
            _ if write.is_rejected => Duty::Never(FindingKind::ThinAir, "was rejected"),
            _ if read.until_ms < write.sent_ms => Duty::Never(FindingKind::ThinAir, "is later"),
            Phase::Removed => Duty::Never(FindingKind::NotUndone, "was undone"),
            Phase::Kept if write.acknowledged_ms.is_some_and(|ms| ms < visible_ms) => Duty::Must,
            Phase::Kept | Phase::Changing => Duty::May,
        }
    }

    fn is_erased(&self, erasure: &Erasure, key: &str, write: &Write, read: &Read<'_>) -> bool {
        let begun_ms =
            if let View::Restored { begun_ms, .. } = *read.view { begun_ms } else { read.from_ms };
        key.starts_with(&erasure.prefix)
            && self.precedes(write, &erasure.region, erasure.sent_ms)
            && erasure.finished_ms.is_some_and(|ms| ms <= begun_ms)
            && (write.region == erasure.region
                || !self.shares_total(erasure, key, write, |other| self.may_follow(other, erasure)))
    }

    /// Whether a write may have taken effect after the erasure has deleted its key.
    fn may_follow(&self, write: &Write, erasure: &Erasure) -> bool {
        !write.is_rejected && !self.precedes(write, &erasure.region, erasure.sent_ms)
    }

    /// Until a region hears of an erasure, its additions to a counter form one total, which is erased or kept whole.
    /// Returns whether this write may be in such a total with one for which `is_other` holds.
    fn shares_total(
        &self,
        erasure: &Erasure,
        key: &str,
        write: &Write,
        is_other: impl Fn(&Write) -> bool,
    ) -> bool {
        let is_in_total = |part: &Write| {
            part.region == write.region
                && part.keys.iter().any(|other| other == key)
                && erasure.finished_ms.is_none_or(|ms| part.sent_ms <= ms)
        };
        write.table == Table::Counters
            && is_in_total(write)
            && self.writes.values().any(|other| is_in_total(other) && is_other(other))
    }

    fn may_be_erased(&self, key: &str, write: &Write) -> bool {
        self.erasures.iter().any(|erasure| {
            let is_early = |write: &Write| {
                let blur_ms = if write.region == erasure.region { 0 } else { self.blur_ms() };
                erasure.begun_ms.is_none_or(|ms| write.sent_ms <= ms + blur_ms)
                    && erasure.finished_ms.is_none_or(|ms| write.sent_ms <= ms)
            };
            // The contacted region begins a new total, whose first addition may be one from during the call.
            let taints = |other: &Write| {
                is_early(other)
                    && (other.region != erasure.region || self.may_follow(other, erasure))
            };
            key.starts_with(&erasure.prefix)
                && (is_early(write) || self.shares_total(erasure, key, write, taints))
        })
    }

    fn check(&self, read: &Read<'_>, ms: u64, report: &mut Report) {
        let mut keys = BTreeMap::from_iter(read.contents.keys().map(|key| (key, BTreeMap::new())));
        for (&number, write) in self.writes.iter().filter(|(_, it)| it.table == read.table) {
            for key in &write.keys {
                keys.entry(key).or_default().insert(number, (write, self.duty(write, read)));
            }
        }
        let nothing = BTreeSet::new();
        let found_in = |key: &String| read.contents.get(key).unwrap_or(&nothing);
        for (key, writes) in keys {
            let mut add = |kind, text: String| {
                report.add_finding(kind, format!("{key} in {:?}, at {ms} ms: {text}", read.view));
            };
            for number in found_in(key) {
                let Some(&(write, duty)) = writes.get(number) else {
                    add(FindingKind::ThinAir, format!("it never had write {number}"));
                    continue;
                };
                if let Duty::Never(kind, why) = duty {
                    add(kind, format!("write {number} {why}"));
                }
                if self.erasures.iter().any(|erasure| self.is_erased(erasure, key, write, read)) {
                    add(FindingKind::Resurrection, format!("write {number} was erased"));
                }
                // An undo reverses a commit atomically, so it tears none either.
                let lacks = |other: &&String| {
                    !found_in(other).contains(number) && !self.may_be_erased(other, write)
                };
                if let (View::Restored { .. } | View::Final(_), Some(other)) =
                    (read.view, write.keys.iter().find(lacks))
                {
                    add(FindingKind::TornCommit, format!("{other} lacks write {number}"));
                }
            }
            if let Some(number) = self.lost_write(key, found_in(key), &writes, read) {
                let text = format!("write {number} is lost; the key has {:?}", found_in(key));
                add(FindingKind::LostAdd, text);
            }
        }
    }

    fn lost_write(
        &self,
        key: &str,
        found: &BTreeSet<u64>,
        writes: &BTreeMap<u64, (&Write, Duty)>,
        read: &Read<'_>,
    ) -> Option<u64> {
        let mut due = writes.iter().filter(|(_, (_, duty))| *duty == Duty::Must);
        if read.table == Table::Counters {
            let lost =
                due.find(|(it, (write, _))| !found.contains(it) && !self.may_be_erased(key, write));
            return lost.map(|(&number, _)| number);
        }
        // An unfinished undo may hide a good write.
        if writes.values().any(|(write, _)| self.phase(write.job, read) == Phase::Changing) {
            return None;
        }
        let is_replaced = |write: &Write| {
            due.clone().any(|(_, (later, _))| self.precedes(write, &later.region, later.sent_ms))
        };
        let explains = |number: &u64, write: &Write, duty: Duty| match found.is_empty() {
            true if matches!(duty, Duty::Never(..)) => false,
            true => write.is_deletion || self.may_be_erased(key, write),
            false => found.contains(number),
        };
        let is_explained = writes
            .iter()
            .any(|(it, &(write, duty))| explains(it, write, duty) && !is_replaced(write));
        due.next_back().filter(|_| !is_explained).map(|(&number, _)| number)
    }

    fn note_coverage(&mut self, read: &Read<'_>, report: &mut Report) {
        let (mut has_duty, writes) = (false, self.writes.iter());
        for (number, write) in writes.filter(|(_, write)| write.table == read.table) {
            has_duty |= self.duty(write, read) == Duty::Must;
            if read.contents.values().any(|found| found.contains(number)) {
                self.seen.extend(write.job);
            }
            if self.phase(write.job, read) == Phase::Removed {
                self.undone.extend(write.job.filter(|job| self.seen.contains(job)));
            }
            for (position, erasure) in self.erasures.iter().enumerate() {
                if write.keys.iter().any(|key| self.is_erased(erasure, key, write, read)) {
                    self.respected.insert(position);
                }
            }
        }
        if has_duty && matches!(read.view, View::Restored { .. }) {
            report.count(UNDO_STATISTICS[1]);
        }
    }
}

#[cfg(test)]
mod tests;
