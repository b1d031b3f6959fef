//! The summary of a list of runs, in Markdown. It is rewritten after each run, so that it is up to
//! date if the list is interrupted.

use crate::generator::Overlaps;
use crate::plan::Plan;
use crate::report::{RunReport, verdict_name};
use anyhow::Context;
use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tombolo_jepsen_check::Verdict;

const FILE: &str = "summary.md";
/// Maximum number of reasons per run. The report of each run has all.
const REASONS_MAX: usize = 3;

/// The runs so far.
#[derive(Debug)]
pub(crate) struct Summary {
    path: PathBuf,
    rows: Vec<Row>,
    pub(crate) overlaps: Overlaps,
}

#[derive(Debug)]
struct Row {
    verdict: Verdict,
    name: String,
    duration: Duration,
    reasons: Vec<String>,
}

impl Summary {
    pub(crate) fn new(dir: &Path) -> Self {
        Self { path: dir.join(FILE), rows: Vec::new(), overlaps: Overlaps::default() }
    }

    /// Adds a completed run.
    pub(crate) fn add(&mut self, report: &RunReport, duration: Duration) -> anyhow::Result<()> {
        self.overlaps.add(report);
        let findings = report.check.findings.iter();
        let findings = findings.map(|finding| format!("{:?}: {}", finding.kind, finding.text));
        let reasons = match report.accepted() {
            Verdict::Valid => Vec::new(),
            Verdict::Unknown | Verdict::Invalid => {
                findings.chain(report.reasons.iter().cloned()).take(REASONS_MAX).collect()
            }
        };
        self.push(report.accepted(), &report.plan, duration, reasons)
    }

    /// Adds a run that was skipped or aborted.
    pub(crate) fn add_unknown(
        &mut self,
        plan: &Plan,
        duration: Duration,
        reason: String,
    ) -> anyhow::Result<()> {
        self.push(Verdict::Unknown, plan, duration, vec![reason])
    }

    fn push(
        &mut self,
        verdict: Verdict,
        plan: &Plan,
        duration: Duration,
        reasons: Vec<String>,
    ) -> anyhow::Result<()> {
        self.rows.push(Row { verdict, name: plan.name(), duration, reasons });
        std::fs::write(&self.path, self.text()).with_context(|| self.path.display().to_string())
    }

    pub(crate) fn count(&self) -> usize {
        self.rows.len()
    }

    /// Returns the worst verdict of all runs.
    pub(crate) fn worst(&self) -> Verdict {
        self.rows.iter().map(|row| row.verdict).max().unwrap_or(Verdict::Unknown)
    }

    /// Formats the summary, with the worst runs first.
    fn text(&self) -> String {
        let valid = self.rows.iter().filter(|row| row.verdict == Verdict::Valid).count();
        let mut text = format!("# {valid} of {} runs are valid\n\n", self.rows.len());
        text.push_str("| verdict | run | seconds | reasons |\n|---|---|---:|---|\n");
        let mut rows: Vec<&Row> = self.rows.iter().collect();
        rows.sort_by_key(|row| std::cmp::Reverse(row.verdict));
        for Row { verdict, name, duration, reasons } in rows {
            let (verdict, secs) = (verdict_name(*verdict), duration.as_secs());
            let reasons = reasons.join("<br>").replace('|', "\\|").replace('\n', " ");
            // Writing to a string cannot fail.
            writeln!(text, "| {verdict} | {name} | {secs} | {reasons} |").ok();
        }
        format!("{text}\n{}", self.overlaps)
    }
}
