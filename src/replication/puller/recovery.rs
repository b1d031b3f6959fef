//! Prepares a region for a further loss that precedes or interrupts its recovery.

use tokio::time::Instant;
use tombolo_core::{ShardId, members::Handshake};

use super::{Contact, PullError, Puller, broken};

impl Puller {
    /// Keeps the incarnation in which the peer knows this region. On an old disk image, the region needs it
    /// to recover itself if the peer is lost, too.
    pub(super) fn remember_incarnation(&self, handshake: &Handshake) {
        if let Some(member) = handshake.authenticated.recorded(handshake.region)
            && !member.state.is_joining()
            && let Err(error) = self.shard.topology().fence.record_incarnation(member.incarnation)
        {
            tracing::warn!(%error, "cannot record this region's incarnation");
        }
    }

    /// Lets no recovery cut short a restore of data that no other region can complete, unless it cannot
    /// continue anyway.
    pub(super) fn check_restore_can_end(&self, incarnation: u32) -> Result<(), PullError> {
        if self.shard.trust().newest_member().incarnation < incarnation
            && self.shard.restore().imports_only_copy()
            && !self.control.shards.catalog_shard().restore().is_overtaken()
        {
            return Err(broken(
                "the recovery of this region begins when its restore has ended, because no other region \
                 holds some of its namespaces; if the restore was interrupted, repeat `tombolo backup \
                 restore`, or start the region with empty data directories",
            ));
        }
        Ok(())
    }

    /// [`check_split_finished`](Self::check_split_finished) before a new incarnation. Only that would end an
    /// interrupted restore, for which the split waits in turn.
    pub(super) async fn check_split_before_incarnation(
        &self,
        contact: &Contact,
        deadline: Instant,
    ) -> Result<(), PullError> {
        let finished = self.check_split_finished(contact);
        if finished.is_err() && self.shard.id() == self.shard.topology().catalog_shard() {
            self.shard.restore().overtake(deadline).await?;
        }
        finished
    }

    /// Lets no shard be the first to begin an incarnation while another shard has no leader. A forced recovery
    /// of that shard would have to end the incarnation, and so give up the writes that only this region has.
    pub(super) fn check_all_shards_can_begin(&self, incarnation: u32) -> Result<(), PullError> {
        if self.shard.trust().newest_member().incarnation >= incarnation {
            return Ok(());
        }
        let shards = &self.control.shards;
        let is_leaderless = |&id: &ShardId| match shards.serving(id) {
            // A learner still hears a leader that has lost its majority.
            Some(shard) => shard.is_leaderless() || self.control.placement.is_mostly_silent(id),
            None => self.control.placement.working_leader(id).is_none(),
        };
        let Some(id) = shards.ids().find(is_leaderless) else { return Ok(()) };
        Err(broken(format!(
            "the recovery of this region begins when shard {id} has a leader; if most of its nodes are \
             lost, run `tombolo ctl shards recover`"
        )))
    }
}
