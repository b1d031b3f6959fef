//! The parts of commits that a shard had prepared when its region lost its past or began again.
//!
//! Not here: the rule ([`tombolo_core::commit::LostWrites`]).

use tombolo_core::{
    commit::{Step, Verdict},
    members::Handshake,
};
use tombolo_sabotage::Bug;

use crate::{Commits, error::ShardError};

impl Commits<'_> {
    /// See [`tombolo_core::commit::LostWrites::compare`].
    pub fn look_for_lost_writes(self, handshake: &Handshake, peer_serves: bool) {
        self.shard.inner.state.lost_writes.lock().compare(handshake, peer_serves);
    }

    /// Makes a `Finish` drop its part, if that may have taken effect before. Fails while this is unknown.
    pub(crate) fn prevent_second_finish(self, step: &mut Step) -> Result<(), ShardError> {
        let Step::Finish { attempt, verdict: verdict @ Verdict::Committed(_), .. } = step else {
            return Ok(());
        };
        let (parts, member) = (self.shard.store().parts(), self.shard.recorded_member());
        let left_over = parts.get(*attempt).filter(|prepared| prepared.is_left_over(member));
        let Some(prepared) = left_over.filter(|_| !Bug::FinishOldParts.is_on()) else {
            return Ok(());
        };
        let (namespace, members) = (prepared.part.write.namespace, self.shard.store().members());
        let (region, others) =
            (self.shard.topology().region, self.shard.holders().known_regions(&members));
        let has_lost =
            self.shard.inner.state.lost_writes.lock().exist_in(namespace, region, &members, others);
        if has_lost.ok_or(ShardError::NotActive { shard: self.shard.id(), member })? {
            tracing::warn!(
                shard = %self.shard.id(),
                %namespace,
                request = ?prepared.part.request.id,
                "dropping a part of a commit from before the recovery: it may have taken effect already; \
                 if not, `tombolo ctl region incomplete-commits` lists the commit"
            );
            *verdict = Verdict::Aborted;
        }
        Ok(())
    }
}
