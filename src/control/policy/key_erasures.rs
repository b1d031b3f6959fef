//! Publishes this region's progress with the erasures of keys, and makes the daily ones.
//!
//! Not here: the nodes' reports (`tombolo-upkeep`).

use std::{slice, time::Duration};

use tokio::time::Instant;
use tombolo_core::MemberState;
use tombolo_shard::{DirtyNamespaces, ShardError, catalog::NamespaceErasures};
use tombolo_upkeep::Purges;

use super::{PolicyRollout, reconcile::PROPOSAL_TIMEOUT};

const INTERVAL: Duration = Duration::from_millis(500);
/// The time between two searches for namespaces that need their daily erasure.
const DAILY_INTERVAL: Duration = Duration::from_secs(60);

impl PolicyRollout {
    /// Never returns.
    pub(super) async fn follow_key_erasures(&self) {
        let (mut dirty, mut daily_at) =
            (DirtyNamespaces::default(), Instant::now() + DAILY_INTERVAL);
        let mut worker = self.shards.tasks().worker("erasure progress").every(INTERVAL);
        while let Some(pass) = worker.next_pass().await {
            let published = self.publish_key_progress(&mut dirty).await;
            pass.check("publish the progress of erasures", published);
            if daily_at <= Instant::now() {
                daily_at = Instant::now() + DAILY_INTERVAL;
                let recorded = self.catalog.record_daily_erasures(PROPOSAL_TIMEOUT).await;
                pass.check("erase expired values", recorded);
            }
        }
    }

    async fn publish_key_progress(&self, dirty: &mut DirtyNamespaces) -> Result<(), ShardError> {
        let (topology, catalog) = (self.shards.topology(), self.shards.catalog_shard());
        let mut due = dirty.due(slice::from_ref(catalog));
        let (view, namespaces) = (topology.policies.current(), self.shards.catalog().current());
        let is_publisher = catalog.is_leader() && catalog.own_member().state == MemberState::Active;
        due.retain(|&id| {
            let is_unfinished = |it: &NamespaceErasures| {
                !it.marks_of(catalog.actor()).finished.covers_all(&it.made)
            };
            is_publisher
                && view.key_erasures.get(&id).is_some_and(|it| is_unfinished(it))
                && namespaces.with_id(id).is_some()
                && catalog.holders().include(id, topology.region)
        });
        dirty.settle_except(|id| due.contains(&id));
        self.purges.want_key_reports(&due);
        let mut entries = Vec::new();
        for (id, listed) in due.into_iter().filter_map(|id| Some((id, view.key_erasures.get(&id)?)))
        {
            let progress = self.purges.key_progress(id, listed);
            if listed.progress.get(&topology.region) != Some(&progress) {
                entries.push((progress.catalog_key(), progress.to_bytes()));
            }
        }
        for entries in entries.chunks(Purges::ERASURES_PER_PROBE) {
            self.catalog.put_entries(entries.to_vec(), Instant::now() + PROPOSAL_TIMEOUT).await?;
            self.shards.reload_catalog()?;
        }
        Ok(())
    }
}
