//! Bounds the changes that a node has received from other regions and not applied yet.
//!
//! A source bounds the unacknowledged bytes of each stream. But a node has many streams, and after
//! a long partition all of them are full at once. So while a node buffers too much, its links stop
//! reading, and their sources pause.
//!
//! Buffered changes may depend on changes that another link has not read yet. So a link without
//! buffered changes always reads, and a paused link still reads a message from time to time.

use std::{sync::Arc, time::Duration};

use tokio::{sync::watch, time::Instant};

/// Links pause while the node buffers this much.
const BUFFERED_BYTES_MAX: usize = 64 << 20;
/// A paused link reads one message after this time.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Shared by all links of a node.
#[derive(Debug, Default)]
pub(crate) struct ReceiveBudget {
    buffered_bytes: watch::Sender<usize>,
}

impl ReceiveBudget {
    pub(crate) fn buffered_bytes(&self) -> usize {
        *self.buffered_bytes.borrow()
    }

    /// The empty share of a new link.
    pub(crate) fn share(self: &Arc<Self>) -> Share {
        Share { budget: Arc::clone(self), bytes: 0, last_read_at: Instant::now() }
    }
}

/// The bytes that one link buffers; dropping it releases them.
#[derive(Debug)]
pub(crate) struct Share {
    budget: Arc<ReceiveBudget>,
    bytes: usize,
    last_read_at: Instant,
}

impl Share {
    pub(crate) fn set_bytes(&mut self, bytes: usize) {
        let before = std::mem::replace(&mut self.bytes, bytes);
        self.budget.buffered_bytes.send_if_modified(|buffered| {
            let was_full = *buffered >= BUFFERED_BYTES_MAX;
            *buffered = *buffered - before + bytes;
            // Only paused links wait for a notification.
            was_full && *buffered < BUFFERED_BYTES_MAX
        });
    }

    /// Records that the link has read a message.
    pub(crate) fn record_read(&mut self) {
        self.last_read_at = Instant::now();
    }

    /// Waits until the link may read the next message.
    ///
    /// Cancellation safe: it changes nothing.
    pub(crate) async fn wait_for_room(&self) {
        let mut buffered = self.budget.buffered_bytes.subscribe();
        let has_room =
            buffered.wait_for(|buffered| *buffered < BUFFERED_BYTES_MAX || self.bytes == 0);
        // After the timeout, the link reads even without room.
        let _ = tokio::time::timeout_at(self.last_read_at + PAUSE_MAX, has_room).await;
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.set_bytes(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn may_read(share: &Share) -> bool {
        tokio::time::timeout(Duration::from_millis(1), share.wait_for_room()).await.is_ok()
    }

    #[tokio::test(start_paused = true)]
    async fn all_links_pause_until_there_is_room() {
        let budget = Arc::new(ReceiveBudget::default());
        let (mut first, mut second) = (budget.share(), budget.share());
        first.set_bytes(BUFFERED_BYTES_MAX - 1);
        assert!(may_read(&first).await && may_read(&second).await);
        second.set_bytes(1);
        assert!(!may_read(&first).await && !may_read(&second).await);
        assert!(may_read(&budget.share()).await, "it may have the causes of the others' changes");
        let (started_at, room) = (Instant::now(), first.wait_for_room());
        tokio::join!(room, async {
            tokio::task::yield_now().await;
            drop(second);
        });
        assert!(started_at.elapsed() < PAUSE_MAX, "woken, not timed out");
        assert_eq!(budget.buffered_bytes(), BUFFERED_BYTES_MAX - 1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_paused_link_still_reads_one_message_per_interval() {
        let budget = Arc::new(ReceiveBudget::default());
        let mut share = budget.share();
        share.set_bytes(2 * BUFFERED_BYTES_MAX);
        let started_at = Instant::now();
        share.wait_for_room().await;
        assert_eq!(started_at.elapsed(), PAUSE_MAX);
        share.record_read();
        assert!(!may_read(&share).await, "only one message");
    }
}
