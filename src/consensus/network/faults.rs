//! Fault injection for tests: partitions this node from chosen peers, in both directions, delays
//! its answers, and suspends or breaks snapshot transfers.
//!
//! It acts at the edge of the network layer, so that everything above behaves as in a real
//! partition: requests fail, streams break, and responses in flight are lost. Without a partition,
//! it costs one atomic load per message. Without the feature `testing`, nothing can inject a fault.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::RwLock;
use tokio::sync::Semaphore;
use tonic::Status;

/// The injected faults.
#[derive(Debug, Default)]
pub(crate) struct Faults {
    has_partition: AtomicBool,
    partitioned: RwLock<BTreeSet<u64>>,
    /// The answers to appends that may be delivered, for each peer whose answers are delayed.
    delayed: RwLock<BTreeMap<u64, Arc<Semaphore>>>,
    /// The delay of each answer to a heartbeat or to a question for votes, in milliseconds.
    confirmation_millis: AtomicU64,
    /// Number of chunks until a transfer breaks; 0 for never.
    chunks_left: AtomicU64,
    chunks_sent: AtomicU64,
    /// Number of chunks after which transfers are suspended; 0 for never.
    last_chunk: AtomicU64,
    /// Whether snapshot transfers are suspended.
    suspended: AtomicBool,
}

impl Faults {
    /// Replaces the set of partitioned peers.
    #[cfg(feature = "testing")]
    pub(crate) fn partition(&self, peers: BTreeSet<u64>) {
        let has_partition = !peers.is_empty();
        *self.partitioned.write() = peers;
        self.has_partition.store(has_partition, Ordering::Release);
    }

    pub(crate) fn is_partitioned(&self, peer: u64) -> bool {
        self.has_partition.load(Ordering::Acquire) && self.partitioned.read().contains(&peer)
    }

    /// Fails for messages from or to a partitioned peer.
    pub(crate) fn check(&self, peer: u64) -> Result<(), Status> {
        if self.is_partitioned(peer) {
            return Err(Status::unavailable("partitioned"));
        }
        Ok(())
    }

    /// Delays the answers to appends that this peer sends from now on, until they are released.
    #[cfg(feature = "testing")]
    pub(crate) fn delay_answers(&self, peer: u64) {
        self.delayed.write().insert(peer, Arc::new(Semaphore::new(0)));
    }

    /// Delivers the oldest delayed answer to a peer.
    #[cfg(feature = "testing")]
    pub(crate) fn release_answer(&self, peer: u64) {
        if let Some(released) = self.delayed.read().get(&peer) {
            released.add_permits(1);
        }
    }

    /// Returns the permits to answer a peer whose answers are delayed.
    pub(crate) fn delay_of(&self, peer: u64) -> Option<Arc<Semaphore>> {
        self.delayed.read().get(&peer).cloned()
    }

    /// Delays each answer to a heartbeat or to a question for votes.
    #[cfg(feature = "testing")]
    pub(crate) fn delay_confirmations(&self, delay: Duration) {
        self.confirmation_millis.store(crate::config::millis(delay), Ordering::Relaxed);
    }

    /// Waits for that delay.
    pub(crate) fn wait_to_confirm(&self) -> impl Future<Output = ()> + use<> {
        let millis = self.confirmation_millis.load(Ordering::Relaxed);
        async move {
            if 0 < millis {
                tokio::time::sleep(Duration::from_millis(millis)).await;
            }
        }
    }

    /// Breaks a snapshot transfer, once, after this many chunks.
    #[cfg(feature = "testing")]
    pub(crate) fn break_transfer_after(&self, chunks: u64) {
        self.chunks_left.store(chunks, Ordering::Release);
    }

    /// Suspends or resumes snapshot transfers.
    pub(crate) fn suspend_transfers(&self, suspended: bool) {
        self.suspended.store(suspended, Ordering::Release);
    }

    /// Suspends snapshot transfers as soon as this many chunks have been sent since the start.
    #[cfg(feature = "testing")]
    pub(crate) fn suspend_transfers_after(&self, chunks: u64) {
        self.last_chunk.store(chunks, Ordering::Release);
    }

    /// Waits while transfers are suspended.
    pub(crate) async fn wait_to_transfer(&self) {
        while self.suspended.load(Ordering::Acquire) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Counts a chunk. Returns false if the transfer must break here.
    pub(crate) fn count_chunk(&self) -> bool {
        let sent = self.chunks_sent.fetch_add(1, Ordering::Relaxed) + 1;
        if sent == self.last_chunk.load(Ordering::Acquire) {
            self.suspend_transfers(true);
        }
        let left = self.chunks_left.load(Ordering::Acquire);
        if 0 < left {
            self.chunks_left.store(left - 1, Ordering::Release);
        }
        left != 1
    }

    #[cfg(feature = "testing")]
    pub(crate) fn chunks_sent(&self) -> u64 {
        self.chunks_sent.load(Ordering::Relaxed)
    }
}
