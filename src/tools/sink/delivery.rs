//! Sends events in batches, one after the other, and advances the position behind them.
//!
//! A batch has what the feed has read while the previous one was sent, so nothing waits for a timer.

mod held;
mod sender;
mod shorten;
mod size;

use tokio::sync::mpsc;

pub(crate) use sender::Sender;

use crate::{Result, feed::Part, lease::Lease, monitor::Monitor, position::Position, run::Stop};

/// The size of a batch; a single event may be larger.
pub(crate) const BATCH_BYTES: usize = 1 << 20;
/// Ends a batch of a snapshot, whose keys are stored with the position.
pub(crate) const AHEAD_BYTES: usize = 32 << 10;

pub(crate) struct Delivery<'a> {
    pub(crate) sender: Sender<'a>,
    pub(crate) lease: &'a Lease<'a>,
    pub(crate) monitor: &'a Monitor,
}

impl Delivery<'_> {
    /// Delivers until `stop` resolves.
    pub(crate) async fn run(
        mut self,
        mut parts: mpsc::Receiver<Part>,
        mut stop: Stop,
    ) -> Result<()> {
        loop {
            let mut part = tokio::select! {
                biased;
                () = &mut stop => return Ok(()),
                Some(part) = parts.recv() => part,
            };
            while part.events.len() < self.sender.batch_size()
                && !part.is_full()
                && let Ok(next) = parts.try_recv()
            {
                part.append(next);
            }
            Box::pin(self.deliver(part)).await?;
        }
    }

    async fn deliver(&mut self, part: Part) -> Result<()> {
        self.monitor.update(|it| it.pending_since_ms = part.oldest_ms);
        if !part.snapshot_keys.is_empty() {
            for (shard, key) in part.snapshot_keys {
                self.lease.position.lock().shard(shard).ahead.insert(key);
            }
            self.lease.save().await?;
        }
        self.sender.send(part.events).await?;
        let shards_in_snapshot = part.position.shards_in_snapshot();
        *self.lease.position.lock() = Position { skipped: self.sender.skipped(), ..part.position };
        self.monitor.update(|it| {
            if part.oldest_ms.is_some() {
                it.report.lag_ms = it.lag_ms();
            } else if part.is_idle {
                it.report.lag_ms = 0;
            }
            (it.pending_since_ms, it.shards_in_snapshot) = (None, shards_in_snapshot);
        });
        if part.completes_snapshot {
            self.lease.save().await?;
            if shards_in_snapshot == 0 {
                self.monitor.log("the snapshot is delivered".to_owned());
            }
        }
        Ok(())
    }
}
