//! Follows the release level at which this region writes.

use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tombolo_core::MemberState;

use super::{NodesError, Placement};

/// Time between two comparisons of the levels.
const INTERVAL: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(5);

impl Placement {
    /// Passes on the level at which this region writes, and records it in the roster, until
    /// `shutdown` fires.
    pub async fn follow_levels(&self, write_at: impl Fn(u32), shutdown: CancellationToken) {
        let topology = self.shards.topology();
        let worker = self.shards.tasks().worker("levels").every(INTERVAL);
        let mut worker = worker.waking_on(topology.levels.subscribe()).until(shutdown);
        while let Some(pass) = worker.next_pass().await {
            let shared = topology.levels.shared();
            topology.established_peers().for_each(|peer| topology.levels.raise(peer, shared));
            let level = topology.written_level();
            write_at(level);
            let roster = self.shards.roster();
            if !self.shards.catalog_shard().is_leader() || roster.version == 0 {
                continue;
            }
            if roster.needs_lift() {
                pass.check("raise the release level", self.lift_roster().await);
            } else if roster.shared_level < level {
                pass.check("record the release level", self.record_shared_level().await);
            }
        }
    }

    /// Unlike the end of an upgrade, this needs only a majority of the nodes.
    async fn lift_roster(&self) -> Result<(), NodesError> {
        self.change_roster(Instant::now() + TIMEOUT, |roster| {
            Ok(((), roster.needs_lift().then(|| roster.renewed())))
        })
        .await
    }

    async fn record_shared_level(&self) -> Result<(), NodesError> {
        self.change_roster(Instant::now() + TIMEOUT, |roster| {
            let is_active = self.shards.catalog_shard().own_member().state == MemberState::Active;
            let knows_all_regions = is_active && self.shards.reload_catalog().is_ok();
            let next = roster.share_level(self.shards.topology().written_level());
            Ok(((), next.filter(|_| knows_all_regions)))
        })
        .await
    }
}
