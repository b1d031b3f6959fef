//! The handshake with a peer that is not pulled, because it is fenced or its link is paused.
//!
//! The fence or the pause may be that of an old disk image, and must not hide its age. No data moves.

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tombolo_backoff::Backoff;
use tombolo_core::MemberState;

use super::{PullError, Puller, broken};
use crate::config::{CONNECT_TIMEOUT, INGEST_TIMEOUT};

impl Puller {
    /// Runs until this node has compared the shard with the peer once, or `shutdown` fires. It keeps
    /// asking a fenced peer, because this region may not hear of its return from any other.
    pub(crate) async fn compare_if_not_pulled(self, shutdown: CancellationToken) {
        let (shard, peer) = (&self.shard, self.peer.id);
        let is_fenced = shard.store().members().get(peer).state == MemberState::Fenced;
        let compare = async {
            let mut backoff = Backoff::new(self.config.retry_min, self.config.retry_max);
            let mut is_unanswered = false;
            while is_unanswered || !shard.trust().has_contact(peer) || is_fenced {
                is_unanswered = false;
                if is_fenced || self.setting().paused {
                    is_unanswered = !self.compare_with_any_node().await;
                    // A fenced region is usually gone, so the start check waits for one attempt only.
                    if is_fenced || !is_unanswered {
                        shard.trust().record_contact(peer, Vec::new());
                    }
                }
                tokio::time::sleep(backoff.next_pause()).await;
            }
        };
        // Cancellation safe: every proposal can be repeated.
        Box::pin(shutdown.run_until_cancelled(compare)).await;
    }

    async fn compare_with_any_node(&self) -> bool {
        let mut search = self.leader_search();
        while let Some(address) = search.next() {
            let Err(error) = self.compare_with(&address).await else { return true };
            if let PullError::Regressed(reason) = &error {
                self.stop_writing(reason).await;
            }
            search.follow(error.leader_hint());
        }
        false
    }

    async fn compare_with(&self, address: &str) -> Result<(), PullError> {
        self.shard.await_committed(Instant::now() + CONNECT_TIMEOUT).await?;
        let own = self.shard.own_member();
        let requested = self.request_stream(address, own).await;
        let mut descendants = Ok(());
        // Also after the first contact, which may have been an unanswered attempt.
        if self.has_descendants_in(&requested, own) {
            let is_complete = Box::pin(self.check_descendants(own)).await?;
            descendants = is_complete.then_some(()).ok_or_else(|| broken("a child is silent"));
            if self.shard.id() != self.shard.topology().catalog_shard() {
                return descendants;
            }
        }
        let (_, opened) = requested?;
        let contact = self.read_contact(own, opened)?;
        if let Some(lost) = contact.regression() {
            return Err(self.mismatch(&lost));
        }
        if self.shard.store().members().get(self.peer.id).state != MemberState::Active
            && let Ok(Some(others)) = contact.handshake.missing_members()
        {
            self.shard.record_members(others, Instant::now() + INGEST_TIMEOUT).await?;
        }
        descendants
    }
}
