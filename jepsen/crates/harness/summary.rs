//! The summary of a list of runs, in Markdown. It is rewritten after each run, so that it is up to
//! date if the list is interrupted.

use crate::generator::Overlaps;
use crate::plan::{Plan, Workload, cli_name};
use crate::report::{RunReport, verdict_name};
use anyhow::Context;
use clap::ValueEnum;
use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tombolo_jepsen_check::{Report, UNDO_STATISTICS, Verdict};

const FILE: &str = "summary.md";
/// Maximum number of reasons per run. The report of each run has all.
const REASONS_MAX: usize = 3;
/// From this many runs of a workload on, most must have had enough operations.
const JUDGED_FROM: usize = 10;

/// The runs so far.
#[derive(Debug)]
pub(crate) struct Summary {
    path: PathBuf,
    rows: Vec<Row>,
    overlaps: Overlaps,
    /// The runs with a continuous backup, and how many of them have each of [`UNDO_STATISTICS`].
    followed: usize,
    checked: [usize; UNDO_STATISTICS.len()],
}

#[derive(Debug)]
struct Row {
    verdict: Verdict,
    name: String,
    workload: Workload,
    has_shortage: bool,
    duration: Duration,
    reasons: Vec<String>,
}

impl Summary {
    pub(crate) fn new(dir: &Path) -> Self {
        let (rows, overlaps, followed, checked) = Default::default();
        Self { path: dir.join(FILE), rows, overlaps, followed, checked }
    }

    /// Adds a completed run.
    pub(crate) fn add(&mut self, report: &RunReport, duration: Duration) -> anyhow::Result<()> {
        self.overlaps.add(report);
        if report.plan.is_followed() {
            self.add_followed(&report.check);
        }
        let findings = report.check.findings.iter();
        let findings = findings.map(|finding| format!("{:?}: {}", finding.kind, finding.text));
        let reasons = match report.accepted() {
            Verdict::Valid => Vec::new(),
            Verdict::Unknown | Verdict::Invalid => {
                findings.chain(report.reasons.iter().cloned()).take(REASONS_MAX).collect()
            }
        };
        self.push(report.accepted(), &report.plan, duration, reasons, !report.shortages.is_empty())
    }

    fn add_followed(&mut self, check: &Report) {
        self.followed += 1;
        for (runs, name) in self.checked.iter_mut().zip(UNDO_STATISTICS) {
            *runs += usize::from(check.statistics.get(name).is_some_and(|&count| count > 0.0));
        }
    }

    /// Adds a run that was skipped or aborted.
    pub(crate) fn add_unknown(
        &mut self,
        plan: &Plan,
        duration: Duration,
        reason: String,
    ) -> anyhow::Result<()> {
        self.push(Verdict::Unknown, plan, duration, vec![reason], false)
    }

    fn push(
        &mut self,
        verdict: Verdict,
        plan: &Plan,
        duration: Duration,
        reasons: Vec<String>,
        has_shortage: bool,
    ) -> anyhow::Result<()> {
        let (name, workload) = (plan.name(), plan.workload);
        self.rows.push(Row { verdict, name, workload, has_shortage, duration, reasons });
        std::fs::write(&self.path, self.text()).with_context(|| self.path.display().to_string())
    }

    pub(crate) fn count(&self) -> usize {
        self.rows.len()
    }

    /// Returns the worst verdict of all runs.
    pub(crate) fn worst(&self) -> Verdict {
        let shortages = self.shortages().map(|_| Verdict::Unknown);
        self.rows.iter().map(|row| row.verdict).chain(shortages).max().unwrap_or(Verdict::Unknown)
    }

    /// Names the workloads that had too few operations in most of their runs, and what most runs have not checked.
    fn shortages(&self) -> impl Iterator<Item = String> {
        let unchecked = UNDO_STATISTICS.into_iter().zip(self.checked);
        let unchecked = unchecked
            .filter(|&(_, runs)| self.followed >= JUDGED_FROM && 2 * runs <= self.followed)
            .map(|(name, _)| format!("UNKNOWN: too few runs have {name}\n"));
        unchecked.chain(Workload::value_variants().iter().filter_map(|&workload| {
            let rows = self.rows.iter().filter(|it| it.workload == workload);
            let (all, short) = (rows.clone().count(), rows.filter(|it| it.has_shortage).count());
            let name = cli_name(workload);
            (all >= JUDGED_FROM && 2 * short > all).then(|| {
                format!("UNKNOWN: {short} of {all} runs of {name} had too few operations\n")
            })
        }))
    }

    /// What the runs have not covered.
    pub(crate) fn gaps(&self) -> String {
        let (all, [undos, restores, erasures, people, rules]) = (self.followed, self.checked);
        let checked = (all > 0).then(|| {
            format!("of {all} runs, {undos} have checked an undo, {rules} an undo with twins, {restores} a restore, \
                 {erasures} an erasure of damaged keys, and {people} that of a person\n")
        });
        format!(
            "{}{}{}",
            self.overlaps,
            checked.unwrap_or_default(),
            String::from_iter(self.shortages())
        )
    }

    /// Formats the summary, with the worst runs first.
    fn text(&self) -> String {
        let valid = self.rows.iter().filter(|row| row.verdict == Verdict::Valid).count();
        let mut text = format!("# {valid} of {} runs are valid\n\n", self.rows.len());
        text.push_str("| verdict | run | seconds | reasons |\n|---|---|---:|---|\n");
        let mut rows: Vec<&Row> = self.rows.iter().collect();
        rows.sort_by_key(|row| std::cmp::Reverse(row.verdict));
        for Row { verdict, name, duration, reasons, .. } in rows {
            let (verdict, secs) = (verdict_name(*verdict), duration.as_secs());
            let reasons = reasons.join("<br>").replace('|', "\\|").replace('\n', " ");
            // Writing to a string cannot fail.
            writeln!(text, "| {verdict} | {name} | {secs} | {reasons} |").ok();
        }
        format!("{text}\n{}", self.gaps())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_is_unknown_unless_most_runs_have_checked_an_undo() {
        let directory = tempfile::tempdir().unwrap();
        let batch = |undone: usize| {
            let mut summary = Summary::new(directory.path());
            for run in 0..10 {
                let mut check = Report::default();
                UNDO_STATISTICS.iter().for_each(|name| check.add_statistic(name, 1));
                check.add_statistic(UNDO_STATISTICS[0], u64::from(run < undone));
                summary.add_followed(&check);
            }
            summary.push(Verdict::Valid, &Plan::example(), Duration::ZERO, vec![], false).unwrap();
            summary.worst()
        };
        assert_eq!((batch(5), batch(6)), (Verdict::Unknown, Verdict::Valid));
    }

    #[test]
    fn a_batch_is_unknown_if_most_runs_of_a_workload_had_too_few_operations() {
        let directory = tempfile::tempdir().unwrap();
        let batch = |short: usize, all: usize| {
            let mut summary = Summary::new(directory.path());
            for run in 0..all + 20 {
                let workload = if run < all { Workload::Stock } else { Workload::Sessions };
                let plan = Plan { workload, ..Plan::example() };
                summary.push(Verdict::Valid, &plan, Duration::ZERO, vec![], run < short).unwrap();
            }
            (summary.worst(), summary.gaps())
        };
        assert_eq!(batch(9, 9), (Verdict::Valid, String::new()));
        assert_eq!(batch(5, 10), (Verdict::Valid, String::new()));
        let said = "UNKNOWN: 6 of 10 runs of stock had too few operations\n";
        assert_eq!(batch(6, 10), (Verdict::Unknown, said.to_owned()));
    }
}
