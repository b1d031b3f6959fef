//! Limits the rate of transfers: links, repairs and snapshots.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// How far [`RateLimiter::pace`] lets a transfer get ahead, so that reading its next part does not lower the rate.
const BURST: Duration = Duration::from_millis(50);

/// Shared by the transfers that have one limit. Each call names the limit, because it may change.
#[derive(Debug)]
pub struct RateLimiter {
    debt: Mutex<Debt>,
}

/// The bytes transferred in excess of the limit.
#[derive(Debug)]
struct Debt {
    bytes: f64,
    updated_at: Instant,
}

impl Default for RateLimiter {
    fn default() -> Self {
        Self { debt: Mutex::new(Debt { bytes: 0.0, updated_at: Instant::now() }) }
    }
}

impl RateLimiter {
    /// How long to pause before the next transfer, if at all. A limit of 0 means unlimited, and clears
    /// the debt.
    pub fn delay(&self, bytes_per_second: u64) -> Option<Duration> {
        let mut debt = self.debt.lock();
        debt.pay_down(bytes_per_second);
        let seconds = debt.bytes / to_f64(bytes_per_second);
        (debt.bytes > 0.0).then(|| Duration::from_secs_f64(seconds.min(86_400.0)))
    }

    /// Records that `bytes` were transferred.
    pub fn record(&self, bytes: u64, bytes_per_second: u64) {
        let mut debt = self.debt.lock();
        debt.pay_down(bytes_per_second);
        if bytes_per_second > 0 {
            debt.bytes += to_f64(bytes);
        }
    }

    /// Records `bytes`, and waits for as long as they take, after those of earlier callers.
    pub async fn pace(&self, bytes: u64, bytes_per_second: u64) {
        self.record(bytes, bytes_per_second);
        if let Some(pause) = self.delay(bytes_per_second).and_then(|it| it.checked_sub(BURST)) {
            tokio::time::sleep(pause).await;
        }
    }
}

impl Debt {
    fn pay_down(&mut self, bytes_per_second: u64) {
        let now = Instant::now();
        let allowed = to_f64(bytes_per_second) * (now - self.updated_at).as_secs_f64();
        self.bytes = if bytes_per_second > 0 { (self.bytes - allowed).max(0.0) } else { 0.0 };
        self.updated_at = now;
    }
}

#[expect(clippy::cast_precision_loss, reason = "a delay needs no exact figure")]
fn to_f64(bytes: u64) -> f64 {
    bytes as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn bytes_above_the_limit_cause_a_delay_and_idle_time_earns_no_credit() {
        let limiter = RateLimiter::default();
        limiter.record(1 << 30, 0);
        assert_eq!(limiter.delay(0), None);
        tokio::time::advance(Duration::from_secs(9)).await;
        limiter.record(500, 1000);
        limiter.record(500, 1000);
        assert_eq!(limiter.delay(1000), Some(Duration::from_secs(1)));
        tokio::time::advance(Duration::from_millis(600)).await;
        assert_eq!(limiter.delay(1000), Some(Duration::from_millis(400)));
    }

    #[tokio::test(start_paused = true)]
    async fn transfers_take_turns_and_cannot_save_up_time() {
        let limiter = RateLimiter::default();
        tokio::time::sleep(Duration::from_secs(60)).await;
        let begun = Instant::now();
        let transfer = async || {
            for _ in 0..10 {
                limiter.pace(500, 1000).await;
            }
            (begun.elapsed() + BURST).as_millis()
        };
        assert_eq!(tokio::join!(transfer(), transfer()), (9500, 10_000));
    }

    #[tokio::test(start_paused = true)]
    async fn a_changed_limit_applies_immediately() {
        let limiter = RateLimiter::default();
        limiter.record(100_000, 10);
        assert_eq!(limiter.delay(10), Some(Duration::from_secs(10_000)));
        assert_eq!(limiter.delay(100_000), Some(Duration::from_secs(1)));
        assert_eq!(limiter.delay(0), None);
        assert_eq!(limiter.delay(10), None, "an unlimited link clears the debt");
    }
}
