//! Wall clock faults: jumps and drift.

use super::{Effect, FaultInjector, POLL_INTERVAL};
use serde_json::json;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Jumps in milliseconds. With an offset of more than `clock.max_offset`, which is 500 ms, a leader
/// rejects writes.
pub(crate) const JUMPS_MS: [i64; 4] = [3_600_000, -3_600_000, 300, -300];
/// Drift in microseconds per second. The clock exceeds `clock.max_offset` after three seconds.
const DRIFTS_PPM: [i64; 2] = [200_000, -200_000];

impl FaultInjector {
    /// Sets the clock of a node ahead or back, and finally corrects it.
    pub(super) async fn jump_clock(
        &self,
        region: &str,
        round: usize,
        duration: Duration,
        effect: &mut Effect,
    ) -> anyhow::Result<String> {
        let (node, _) = self.victim(region).await?;
        let ahead_ms = JUMPS_MS[round % JUMPS_MS.len()];
        self.recorder.record_fault("clock-jump", json!([node, ahead_ms]));
        self.cluster.clock(&node)?.jump(ahead_ms)?;
        self.observe_offset(&node, ahead_ms, duration, effect).await?;
        self.cluster.clock(&node)?.jump(0)?;
        Ok(format!("set the clock of {node} {ahead_ms} ms ahead"))
    }

    /// Makes the clock of a node drift, and finally corrects it.
    pub(super) async fn drift_clock(
        &self,
        region: &str,
        round: usize,
        duration: Duration,
        effect: &mut Effect,
    ) -> anyhow::Result<String> {
        let (node, _) = self.victim(region).await?;
        let ppm = DRIFTS_PPM[round % DRIFTS_PPM.len()];
        self.recorder.record_fault("clock-drift", json!([node, ppm]));
        self.cluster.clock(&node)?.drift(ppm)?;
        let seconds = i64::try_from(duration.as_secs())?;
        self.observe_offset(&node, ppm / 1000 * seconds, duration, effect).await?;
        self.cluster.clock(&node)?.drift(0)?;
        Ok(format!("make the clock of {node} gain {} ms per second", ppm / 1000))
    }

    /// Polls the clock offset that a node reports. After `duration`, it must be about `ahead_ms`.
    async fn observe_offset(
        &self,
        node: &str,
        ahead_ms: i64,
        duration: Duration,
        effect: &mut Effect,
    ) -> anyhow::Result<()> {
        let started = Instant::now();
        let node_id = self.cluster.node_id(node);
        let series = format!("tombolo_clock_offset_seconds{{peer_node=\"{node_id}\"}}");
        let mut reported_ms = 0.0;
        while started.elapsed() < duration {
            sleep(POLL_INTERVAL).await;
            reported_ms = 1000.0 * self.cluster.metric(node, &series).await.unwrap_or(0.0);
        }
        #[expect(clippy::cast_precision_loss, reason = "offsets are small")]
        let expected_ms = ahead_ms as f64;
        let is_close = (reported_ms - expected_ms).abs() < expected_ms.abs() / 3.0;
        effect.add(is_close, format!("{node} reports a clock offset of {reported_ms:.0} ms"));
        Ok(())
    }
}
