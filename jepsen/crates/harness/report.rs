//! The report of a run, as text and as JSON.

use crate::nemesis::Injection;
use crate::plan::{NetworkKind, Plan};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt::Write;
use tombolo_jepsen_check::{Op, Outcome, Report, Verdict};

/// The context of an error that aborts a run because the server, not the harness, has failed. It
/// makes the run invalid.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Violation(pub(crate) &'static str);

impl std::fmt::Display for Violation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.0)
    }
}

/// The number of a region's operations, by outcome.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Tally {
    pub(crate) ok: u64,
    pub(crate) fail: u64,
    pub(crate) info: u64,
}

/// The complete report of a run.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct RunReport {
    pub(crate) plan: Plan,
    pub(crate) verdict: Verdict,
    /// The reasons why the run is not valid, the most severe first.
    pub(crate) reasons: Vec<String>,
    /// What has happened too rarely in a generated history. Most of a batch must have nothing here.
    #[serde(default)]
    pub(crate) shortages: Vec<String>,
    pub(crate) check: Report,
    /// What happened to the cluster before the clients started.
    #[serde(default)]
    pub(crate) past: Vec<String>,
    pub(crate) injections: Vec<Injection>,
    /// Milliseconds from the end of the faults until all nodes had the same data; `None` after a
    /// timeout.
    pub(crate) converged_ms: Option<u64>,
    /// The result of `ctl verify` for each pair of regions.
    pub(crate) verified: Vec<(String, bool, String)>,
    /// Operations by region.
    pub(crate) tallies: BTreeMap<String, Tally>,
    pub(crate) network: BTreeMap<String, f64>,
    /// The longest time for which this process was not scheduled.
    pub(crate) starved_ms: u64,
    /// In virtual time, the number and the hash of all events.
    #[serde(default)]
    pub(crate) trace: Option<String>,
}

impl RunReport {
    /// Worsens the verdict, and adds the reason.
    pub(crate) fn worsen(&mut self, verdict: Verdict, reason: impl Into<String>) {
        self.verdict = self.verdict.max(verdict);
        let reason = format!("{}: {}", verdict_name(verdict), reason.into());
        if verdict == Verdict::Invalid {
            self.reasons.insert(0, reason);
        } else {
            self.reasons.push(reason);
        }
    }

    /// Notes that something has happened too rarely for a verdict. A generated history is short, and its
    /// faults may stop a region for most of it, so it is judged with its batch.
    pub(crate) fn add_shortage(&mut self, reason: String) {
        match self.plan.script {
            Some(_) => self.shortages.push(reason),
            None => self.worsen(Verdict::Unknown, reason),
        }
    }

    /// Returns the verdict that the suite uses. A run with an injected error is valid if the
    /// checkers detected the error.
    pub(crate) fn accepted(&self) -> Verdict {
        match self.plan.sabotage {
            None => self.verdict,
            Some(sabotage) if self.check.counts.contains_key(&sabotage.finding()) => Verdict::Valid,
            // A checker that did not detect the error cannot be trusted.
            Some(_) => Verdict::Unknown,
        }
    }

    /// Formats the report in one line.
    pub(crate) fn summary(&self) -> String {
        let sum = |count: fn(&Tally) -> u64| -> u64 { self.tallies.values().map(count).sum() };
        let proven = self.injections.iter().filter(|it| it.proven).count();
        let convergence =
            self.converged_ms.map_or("not converged".into(), |ms| format!("converged in {ms} ms"));
        let detection = match (self.plan.sabotage, self.accepted()) {
            (None, _) => "",
            (Some(_), Verdict::Valid) => " (the injected error was detected, as required)",
            (Some(_), Verdict::Unknown | Verdict::Invalid) => {
                " (THE INJECTED ERROR WAS NOT DETECTED)"
            }
        };
        format!(
            "{:7}  {:34}{detection}  {} ok, {} failed, {} indeterminate; \
             {proven} of {} faults proven; {convergence}",
            verdict_name(self.verdict),
            self.plan.name(),
            sum(|tally| tally.ok),
            sum(|tally| tally.fail),
            sum(|tally| tally.info),
            self.injections.len(),
        )
    }

    /// Formats the complete report.
    pub(crate) fn text(&self) -> String {
        let mut text = self.summary();
        text.push('\n');
        // Writing to a string cannot fail.
        let mut line = |message: std::fmt::Arguments<'_>| {
            text.write_fmt(format_args!("  {message}\n")).ok();
        };
        if self.plan.network == NetworkKind::LoopbackProxy {
            line(format_args!("network: loopback proxy; no faults within regions"));
        }
        for reason in self.reasons.iter().chain(&self.shortages) {
            line(format_args!("{reason}"));
        }
        for finding in &self.check.findings {
            line(format_args!("{:?}: {}", finding.kind, finding.text));
        }
        for event in &self.past {
            line(format_args!("{event}"));
        }
        for injection in &self.injections {
            let Injection { description, begun_ms, ended_ms, evidence, proven, .. } = injection;
            let result = if *proven { "proven" } else { "NOT PROVEN" };
            let evidence = evidence.join("; ");
            line(format_args!("{begun_ms} to {ended_ms} ms: {description}: {result}: {evidence}"));
        }
        for (region, tally) in &self.tallies {
            let Tally { ok, fail, info } = tally;
            line(format_args!("{region}: {ok} ok, {fail} failed, {info} indeterminate"));
        }
        for (name, value) in self.check.statistics.iter().chain(&self.network) {
            line(format_args!("{name}: {value}"));
        }
        for (pair, equal, message) in &self.verified {
            let verdict = if *equal { "equal" } else { "NOT EQUAL" };
            line(format_args!("ctl verify {pair}: {verdict} ({message})"));
        }
        match &self.trace {
            Some(trace) => line(format_args!("virtual time: {trace}")),
            None => line(format_args!("longest pause of this process: {} ms", self.starved_ms)),
        }
        text
    }
}

pub(crate) fn verdict_name(verdict: Verdict) -> &'static str {
    match verdict {
        Verdict::Valid => "valid",
        Verdict::Unknown => "UNKNOWN",
        Verdict::Invalid => "INVALID",
    }
}

/// Counts operations by region and outcome, without the final reads.
pub(crate) fn tally(ops: &[Op]) -> BTreeMap<String, Tally> {
    let mut tallies: BTreeMap<String, Tally> = BTreeMap::new();
    for op in ops.iter().filter(|op| op.f != "final") {
        let region = op.details.region.clone().unwrap_or_default();
        let tally = tallies.entry(region).or_default();
        match (op.outcome, &op.details.actual) {
            // A failed compare-and-set that returned the current value was served.
            (Outcome::Ok, _) | (Outcome::Fail, Some(_)) => tally.ok += 1,
            (Outcome::Fail, None) => tally.fail += 1,
            (Outcome::Info, _) => tally.info += 1,
        }
    }
    tallies
}
