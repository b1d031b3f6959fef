//! A rate with a queue, as in a router. It drops what does not fit, so that TCP slows down.

use crate::tun::ETHERNET_MTU;
use std::num::NonZeroU64;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

/// The queue always has room for TCP's first ten packets.
const QUEUE_BYTES_MIN: usize = 10 * ETHERNET_MTU as usize;

/// Clones share the rate and the queue.
#[derive(Clone, Debug)]
pub struct Bottleneck {
    bits_per_second: NonZeroU64,
    queue: Duration,
    /// When it has sent all that it has queued.
    free_at: Arc<Mutex<Instant>>,
}

impl Bottleneck {
    /// `queue` is the size of the queue, as the time that the link needs to send it.
    #[must_use]
    pub fn new(bits_per_second: NonZeroU64, queue: Duration) -> Self {
        Self { bits_per_second, queue, free_at: Arc::new(Mutex::new(Instant::now())) }
    }

    /// Returns the time until a packet has left the queue; `None` if the queue is full.
    pub(crate) fn enqueue(&self, bytes: usize, now: Instant) -> Option<Duration> {
        let mut free_at = self.free_at.lock().unwrap_or_else(PoisonError::into_inner);
        let waiting = free_at.saturating_duration_since(now);
        if waiting >= self.queue.max(self.time_for(QUEUE_BYTES_MIN)) {
            return None;
        }
        *free_at = now + waiting + self.time_for(bytes);
        Some(*free_at - now)
    }

    fn time_for(&self, bytes: usize) -> Duration {
        Duration::from_nanos(bytes as u64 * 8_000_000_000 / self.bits_per_second)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clones_share_a_queue_that_drains_at_the_rate_and_drops_when_it_is_full() {
        let ms = Duration::from_millis;
        let one = Bottleneck::new(NonZeroU64::new(8_000_000).unwrap(), ms(100));
        let (other, now) = (one.clone(), Instant::now());

        assert_eq!(one.enqueue(60_000, now), Some(ms(60)));
        assert_eq!(other.enqueue(60_000, now), Some(ms(120)));
        assert_eq!(one.enqueue(1000, now), None);
        assert_eq!(one.enqueue(1000, now + ms(30)), Some(ms(91)));
        assert_eq!(one.enqueue(1000, now + ms(500)), Some(ms(1)));
    }
}
