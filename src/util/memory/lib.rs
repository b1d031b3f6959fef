//! Bounds the memory of requests and replies in flight.
//!
//! Work that needs much memory has a [`Reservation`] in a [`Pool`]. A [`Reply`] keeps one until its
//! client has taken the data.
//!
//! Invariants:
//! * A reservation is granted while the *others* leave room. So work of any size can run, and a pool
//!   exceeds its capacity by about one reservation.
//! * Work waits for memory only while it has none, so waiters cannot block each other.
//! * Small amounts are not counted, and never wait.
//!
//! Not here: what each request reserves (`tombolo-service`), and the sizes of pools and caches
//! (`tombolo-server`).

mod pool;
mod reply;
#[cfg(test)]
mod tests;

use std::time::Duration;

pub use pool::{Pool, Reservation};
pub use reply::Reply;

/// How often a node has a message at once: as values, encoded, and as JSON or in the Raft log.
pub const COPIES: usize = 3;

/// The pools of a node. They are separate, so that readers cannot block writers.
#[derive(Clone, Debug)]
pub struct Pools {
    pub requests: Pool,
    pub replies: Pool,
    /// The replies to forwarded reads, until they have room in `replies`. With one pool, two nodes could
    /// each wait for the memory that the other has reserved for its reply.
    pub forwarded: Pool,
}

/// The time in which a client must transfer the first `bytes` of a message, while others need memory.
const fn transfer_time(bytes: usize) -> Duration {
    const GRACE_SECONDS: u64 = 3;
    const BYTES_PER_SECOND_MIN: u64 = 1 << 20;
    Duration::from_secs(GRACE_SECONDS + bytes as u64 / BYTES_PER_SECOND_MIN)
}
