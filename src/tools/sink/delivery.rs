//! Sends events in batches, one after the other, and advances the position behind them.
//!
//! A batch has what the feed has read while the previous one was sent, so nothing waits for a timer.

mod held;
mod sender;
mod shorten;
mod size;

use tokio::sync::mpsc;

pub(crate) use sender::Sender;

use crate::{
    Result,
    feed::Part,
    lease::Lease,
    monitor::Monitor,
    position::{Position, Topic},
    run::Stop,
};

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
            Box::pin(self.deliver(&mut part)).await?;
        }
    }

    /// Checks the receiver. An idle sink does not wait for it, because the lag of later writes would not show.
    async fn check(&mut self, is_idle: bool) -> Result<()> {
        while !self.sender.check().await? && !is_idle {}
        let topic = self.sender.topic();
        let identity = |it: Topic| (it.name, it.is_lost);
        let current = topic.clone().map(identity);
        let stored = std::mem::replace(&mut self.lease.position.lock().topic, topic);
        // After a crash, the sink must not take its own records for those of another.
        if stored.map(identity) != current {
            self.lease.save().await?;
        }
        Ok(())
    }

    async fn deliver(&mut self, part: &mut Part) -> Result<()> {
        self.monitor.update(|it| it.pending_since_ms = part.oldest_ms);
        self.check(part.events.is_empty()).await?;
        if part.misses_deletions {
            self.sender.note_flaw(Topic::MISSED_DELETIONS);
        }
        if !part.snapshot_keys.is_empty() {
            for (shard, key) in part.snapshot_keys.drain(..) {
                self.lease.position.lock().shard(shard).ahead.insert(key);
            }
            self.lease.save().await?;
        }
        self.sender.send(std::mem::take(&mut part.events)).await?;
        let shards_in_snapshot = part.position.shards_in_snapshot();
        let (skipped, topic) = (self.sender.skipped(), self.sender.topic());
        *self.lease.position.lock() =
            Position { skipped, topic, ..std::mem::take(&mut part.position) };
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
