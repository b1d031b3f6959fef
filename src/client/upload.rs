//! Large requests, whose progress the client cannot see, because buffers on the way take them at once.
//!
//! They have a connection of their own, so that neither pings nor small calls wait behind them. While
//! the node answers pings, they get the time that the slowest supported link needs.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

/// 128 kbit/s. On a slower link, only later attempts have enough time.
const BYTES_PER_MILLISECOND_MIN: u64 = 16;

/// The size of a region's large requests in flight. They share the client's link.
#[derive(Debug, Default)]
pub(crate) struct Uploads(Arc<AtomicUsize>);

/// A large request in flight.
pub(crate) struct Upload {
    all: Arc<AtomicUsize>,
    bytes: usize,
}

impl Uploads {
    pub(crate) fn start(&self, bytes: usize) -> Upload {
        self.0.fetch_add(bytes, Ordering::Relaxed);
        Upload { all: self.0.clone(), bytes }
    }
}

impl Upload {
    /// The time that this request and the others in flight may need to arrive.
    pub(crate) fn allowance(&self) -> Duration {
        Duration::from_millis(self.all.load(Ordering::Relaxed) as u64 / BYTES_PER_MILLISECOND_MIN)
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        self.all.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}
