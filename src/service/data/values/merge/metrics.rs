//! Metrics of merge functions.

use std::fmt;

use tombolo_merge::Output;
use tombolo_metrics::{Collector, Counter, DescriptorEncoder, Exposition, Family, Gauge};
use tombolo_proto::v1::{self as pb, MergeErrorReason};

use crate::values::Values;

const MERGED: &str = "merged";

/// The metrics of one node since its start. Clones share them.
#[derive(Clone, Debug)]
pub struct MergeMetrics {
    calls: Family<[(&'static str, &'static str); 1], Counter>,
    pub(super) settled: Counter,
    pub(super) failing: Gauge,
}

impl Default for MergeMetrics {
    fn default() -> Self {
        let calls = Family::default();
        let reasons = (1..).map_while(|number| MergeErrorReason::try_from(number).ok());
        for outcome in reasons.map(label).chain([MERGED]) {
            // Creates the series, so that the first failure is visible as an increase.
            drop(calls.get_or_create(&[("outcome", outcome)]));
        }
        Self { calls, settled: Counter::default(), failing: Gauge::default() }
    }
}

/// The name of a reason in metrics and logs.
pub(super) const fn label(reason: MergeErrorReason) -> &'static str {
    match reason {
        MergeErrorReason::Declined => "declined",
        MergeErrorReason::OutOfFuel => "out_of_fuel",
        MergeErrorReason::OutOfMemory => "out_of_memory",
        MergeErrorReason::Trap => "trap",
        MergeErrorReason::InvalidResult => "invalid_result",
        MergeErrorReason::SchemaViolation => "schema_violation",
        MergeErrorReason::Unavailable | MergeErrorReason::Unspecified => "unavailable",
    }
}

impl MergeMetrics {
    /// The metrics of the functions that run through `values`.
    pub fn of(values: &Values) -> Self {
        values.merges.metrics().clone()
    }

    pub(super) fn count_call(&self, result: &Result<Output, pb::MergeError>) {
        let outcome = result.as_ref().map_or_else(|error| label(error.reason()), |_| MERGED);
        self.calls.get_or_create(&[("outcome", outcome)]).inc();
    }
}

impl Collector for MergeMetrics {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut out = Exposition(encoder);
        out.metric(
            "tombolo_merge_calls_total",
            "Calls of merge functions for reads and settlements, by outcome",
            &self.calls,
        )?;
        out.metric(
            "tombolo_merge_settled_total",
            "Conflicts that this node has settled with a merge function",
            &self.settled,
        )?;
        out.metric(
            "tombolo_merge_failing_conflicts",
            "Overdue conflicts that this node cannot settle, because their merge function fails",
            &self.failing,
        )
    }
}
