//! The rate limit that all snapshots of a node share.

use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::Instant;

/// How much unused time counts, so that reading a chunk does not lower the rate.
const BURST: Duration = Duration::from_millis(50);

pub(crate) struct RateLimit {
    bytes_per_second: u64,
    /// The end of the time that the bytes so far have taken. Its lock lets transfers take turns.
    used_until: Mutex<Instant>,
}

impl RateLimit {
    pub(crate) fn new(bytes_per_second: u64) -> Self {
        Self { bytes_per_second, used_until: Mutex::new(Instant::now()) }
    }

    /// Waits for as long as `bytes` take, after those of earlier callers.
    pub(crate) async fn wait(&self, bytes: u64) {
        let time = tombolo_tasks::time_at_rate(bytes, self.bytes_per_second);
        let mut used_until = self.used_until.lock().await;
        let end = *used_until + used_until.elapsed().saturating_sub(BURST) + time;
        tokio::time::sleep_until(end).await;
        *used_until = end;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn transfers_take_turns_and_cannot_save_up_time() {
        let limit = RateLimit::new(1000);
        tokio::time::sleep(Duration::from_secs(60)).await;
        let begun = Instant::now();
        let transfer = async || {
            for _ in 0..10 {
                limit.wait(500).await;
            }
            (begun.elapsed() + BURST).as_millis()
        };
        assert_eq!(tokio::join!(transfer(), transfer()), (9500, 10_000));
    }
}
