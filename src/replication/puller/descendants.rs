//! Checks a shard for lost writes when the peer has already split it.
//!
//! The two regions then have no link for its keys. But until this region seals the shard, no descendant
//! anywhere can have more of this region's writes than the shard itself. Without this check, a region on
//! disk images from before a split would serve old data for as long as it takes to split again.

use futures::future::join_all;
use tokio::time::{Instant, sleep};
use tombolo_backoff::Backoff;
use tombolo_core::{Member, MemberState, ShardId};
use tombolo_proto::internal::v1::{self as pb, LinkSplitStage};
use tombolo_shard::PeerSplit;

use super::{PullError, Puller, broken, contact::Halves};
use crate::config::INGEST_TIMEOUT;

impl Puller {
    /// Like [`Self::request_stream`], and checks the descendants at the first contact, for which the start
    /// check waits.
    pub(super) async fn request_checked_stream(
        &self,
        address: &str,
        own: Member,
    ) -> Result<(Halves, pb::OpenResponse), PullError> {
        let requested = self.request_stream(address, own).await;
        if self.has_descendants_in(&requested, own)
            && !self.shard.trust().has_contact(self.peer.id)
            && Box::pin(self.check_descendants(own)).await?
            && self.shard.id() != self.shard.topology().catalog_shard()
        {
            self.shard.trust().record_contact(self.peer.id, Vec::new());
        }
        requested
    }

    /// Whether the peer has answered a request for a stream, and has descendants to check.
    pub(super) fn has_descendants_in<T>(&self, reply: &Result<T, PullError>, own: Member) -> bool {
        matches!(reply, Ok(_) | Err(PullError::Splitting(_))) && self.is_behind_peer(own)
    }

    fn is_behind_peer(&self, own: Member) -> bool {
        own.state == MemberState::Active
            && !self.shard.is_sealed()
            && self.shard.peers().splits.of(self.peer.id) == PeerSplit::Sealed
    }

    /// Repeats the check until this region seals the shard. A descendant may have had no leader at the first
    /// contact, or may get the lost writes later, from a third region.
    pub(super) async fn keep_checking_descendants(&self) {
        let mut backoff = Backoff::new(self.config.retry_min, self.config.retry_max);
        while !self.shard.is_sealed() {
            self.until_split_is_due().await;
            let checked = Box::pin(self.check_descendants(self.shard.own_member())).await;
            if let Err(PullError::Regressed(reason)) = checked {
                self.stop_writing(&reason).await;
            }
            sleep(backoff.next_pause()).await;
        }
    }

    /// Fails if the peer's descendants of the shard prove a regression. Returns whether all were compared.
    pub(super) async fn check_descendants(&self, own: Member) -> Result<bool, PullError> {
        let (shard, tree) = (&self.shard, self.shard.topology().tree());
        if !self.is_behind_peer(own) {
            return Ok(false);
        }
        let (mut sealed, mut is_complete) = (vec![shard.id()], true);
        while !sealed.is_empty() {
            let ids = Vec::from_iter(sealed.drain(..).filter_map(|id| tree.children(id)).flatten());
            let asked = Vec::from_iter(ids.iter().map(|&id| self.ask_descendant(id, own)));
            let answers = join_all(asked).await;
            for (id, answer) in ids.into_iter().zip(answers) {
                match answer {
                    Some(opened) if stage_of(&opened) == LinkSplitStage::Sealed => sealed.push(id),
                    Some(opened) => self.check_descendant(own, opened).await?,
                    None => is_complete = false,
                }
            }
        }
        Ok(is_complete)
    }

    async fn ask_descendant(&self, id: ShardId, own: Member) -> Option<pb::OpenResponse> {
        let mut search = self.leader_search();
        while let Some(address) = search.next() {
            let split =
                pb::LinkSplit { stage: LinkSplitStage::Absent.into(), ..Default::default() };
            let open =
                pb::Open { shard: id.0.into(), split: Some(split), ..self.first_message(own) };
            match self.call_peer(&address, open).await {
                Ok((_, opened)) if stage_of(&opened) != LinkSplitStage::Absent => {
                    return Some(opened);
                }
                // That node has not learned of the seal yet.
                Ok(_) => {}
                Err(error) => search.follow(error.leader_hint()),
            }
        }
        None
    }

    async fn check_descendant(
        &self,
        own: Member,
        opened: pb::OpenResponse,
    ) -> Result<(), PullError> {
        // Followers may have started the children already. If so, this applies the seal.
        let ready = self.shard.await_committed(Instant::now() + INGEST_TIMEOUT);
        ready.await.map_err(|error| broken(format!("not ready to compare: {error}")))?;
        let contact = self.read_contact(own, opened)?;
        match contact.regression() {
            Some(mismatch) if !contact.omits_users => Err(self.mismatch(&mismatch)),
            _ => Ok(()),
        }
    }
}

fn stage_of(opened: &pb::OpenResponse) -> LinkSplitStage {
    opened.split.as_ref().map_or(LinkSplitStage::Unspecified, pb::LinkSplit::stage)
}
