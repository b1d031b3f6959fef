//! Limits the large writes of clients in a shard's queue of commands.
//!
//! The queue keeps its order, so it must stay short for small writes and for the shard's own commands. The
//! other large writes wait here, in the order of their arrival. The pool of requests bounds their memory.

use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::{Instant, timeout_at},
};

/// Commands up to this size need no permit.
const SMALL_BYTES: usize = 16 << 10;
/// The size of the large writes that are queued or proposed.
const BYTES_MAX: usize = 4 << 20;
/// A larger command counts as this. So entries that cannot be committed never have all permits, and the
/// waiting writes learn that the leader is gone.
const COUNTED_BYTES_MAX: u32 = 1 << 20;

#[derive(Debug)]
pub(crate) struct LargeWriteLimiter(Semaphore);

/// Released when it is dropped.
pub(crate) struct Permit<'a> {
    _permit: Option<SemaphorePermit<'a>>,
}

impl Default for LargeWriteLimiter {
    fn default() -> Self {
        Self(Semaphore::new(BYTES_MAX))
    }
}

impl LargeWriteLimiter {
    /// The permit of a command of this size, unless it has to wait.
    pub(super) fn try_take(&self, bytes: usize) -> Option<Permit<'_>> {
        if bytes <= SMALL_BYTES {
            return Some(Permit { _permit: None });
        }
        Some(Permit { _permit: Some(self.0.try_acquire_many(counted(bytes)).ok()?) })
    }

    /// Waits for the permit of a large command.
    ///
    /// Cancellation safe: it only waits.
    pub(super) async fn wait(&self, bytes: usize, until: Instant) -> Option<Permit<'_>> {
        let _stage = tombolo_trace::enter(tombolo_trace::Stage::Admission);
        let permit = timeout_at(until, self.0.acquire_many(counted(bytes))).await.ok()?;
        Some(Permit { _permit: Some(permit.ok()?) })
    }
}

fn counted(bytes: usize) -> u32 {
    u32::try_from(bytes).unwrap_or(u32::MAX).min(COUNTED_BYTES_MAX)
}
