//! The pause of clients' writes while a region hands its writes over, before it is fenced or removed.
//!
//! Only the leader's memory has the pause, and it ends by itself. So a region that is cut off meanwhile writes again.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use tombolo_core::{Members, NamespaceId};

use super::start_by;
use crate::{error::ShardError, shard::Shard};

/// When the pause ends.
#[derive(Debug, Default)]
pub(crate) struct WritePause(Mutex<Option<Instant>>);

impl Shard {
    /// Lets new writes and commits wait for this long, or until the region is excluded. Returns when the writes that
    /// were proposed before are applied.
    ///
    /// # Errors
    /// See [`ShardError`]. Safe to repeat.
    pub async fn pause_writes(&self, span: Duration, deadline: Instant) -> Result<(), ShardError> {
        *self.inner.state.write_pause.0.lock() = Some(Instant::now() + span);
        // It changes nothing, but passes the same queue as the writes.
        self.record_members(Members::new(), deadline).await
    }

    pub(crate) fn is_paused(&self, namespace: NamespaceId) -> bool {
        let end = *self.inner.state.write_pause.0.lock();
        end.is_some_and(|end| Instant::now() < end)
            && namespace != NamespaceId::CATALOG
            && self.check_active().is_ok()
    }

    pub(super) async fn wait_while_paused(
        &self,
        namespace: NamespaceId,
        deadline: Instant,
    ) -> Result<(), ShardError> {
        let until = start_by(deadline);
        while self.is_paused(namespace) {
            if until <= Instant::now() {
                return Err(ShardError::DeadlineExceeded { shard: self.id() });
            }
            self.pause(until).await;
        }
        Ok(())
    }
}
