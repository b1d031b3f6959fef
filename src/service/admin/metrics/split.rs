//! Metrics of the region's split. Every node exports its own view.

use std::fmt;

use tombolo_metrics::{Collector, DescriptorEncoder, Exposition};

use crate::overview::OverviewApi;

/// Exports this region's figures of `GetSplit`.
pub struct SplitMetrics(pub OverviewApi);

impl fmt::Debug for SplitMetrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SplitMetrics").finish_non_exhaustive()
    }
}

impl Collector for SplitMetrics {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let (progress, mut out) = (self.0.split_progress(), Exposition(encoder));
        out.gauge(
            "tombolo_split_shards",
            "Shards with keys of users that the region has now",
            u64::from(progress.shard_count),
        )?;
        out.gauge(
            "tombolo_split_wanted_shards",
            "Shards that the region should have; more than it has during a split",
            u64::from(progress.wanted_count),
        )?;
        out.gauge(
            "tombolo_split_idle_seconds",
            "Time for which the region's split has made no progress; 0 if none is running",
            progress.idle_seconds,
        )
    }
}
