//! Waits for the release levels that a request needs.

use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use tombolo_core::RegionId;

use crate::shards::Shards;

/// Longer than links take to connect, and to send a heartbeat.
const LEVELS_WAIT: Duration = Duration::from_secs(10);

/// The end of a wait of at most `limit`, which leaves time for the rest of a request.
pub fn wait_end(limit: Duration, deadline: Instant) -> Instant {
    let now = Instant::now();
    now + limit.min(deadline.saturating_duration_since(now) / 2)
}

impl Shards {
    /// Waits a moment for all regions to report `level`, if this one has it. Returns the regions that are
    /// still not known to have it.
    ///
    /// A node has no report after its start or election. It has an outdated one of a region that has just
    /// finished an upgrade, or that had no roster yet.
    pub async fn await_written_level(&self, level: u32, deadline: Instant) -> Vec<RegionId> {
        let topology = self.topology();
        let regions = topology.regions_below(level);
        if regions.is_empty() {
            return regions;
        }
        let until = wait_end(LEVELS_WAIT, deadline);
        self.await_own_level(deadline).await;
        if level <= topology.levels.of(topology.region) {
            timeout_at(until, topology.levels.wait_for(&regions, level)).await.ok();
        }
        topology.regions_below(level)
    }

    /// Waits a moment for a new region's first roster, which has its level and its nodes.
    pub async fn await_own_level(&self, deadline: Instant) {
        timeout_at(wait_end(LEVELS_WAIT, deadline), self.wait_for_roster(1)).await.ok();
    }
}
