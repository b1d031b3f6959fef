//! Sends events in batches, one after the other, and advances the position behind them.
//!
//! A batch has what the feed has read while the previous one was sent, so nothing waits for a timer.

use tokio::{sync::mpsc, time::sleep};

use crate::{
    BACKOFF, Error, Receiver, Result,
    event::Event,
    feed::Part,
    lease::Lease,
    monitor::Monitor,
    receiver::{Failure, fitting},
    run::Stop,
};

/// The size of a batch; a single event may be larger.
pub(crate) const BATCH_BYTES: usize = 1 << 20;
/// Ends a batch of a snapshot, whose keys are stored with the position.
pub(crate) const AHEAD_BYTES: usize = 32 << 10;

pub(crate) struct Delivery<'a> {
    pub(crate) receiver: &'a mut Receiver,
    pub(crate) lease: &'a Lease<'a>,
    pub(crate) monitor: &'a Monitor,
    /// The maximum number of events in a batch.
    pub(crate) size: usize,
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
            while part.events.len() < self.size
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
        self.send(&part.events).await?;
        let shards_in_snapshot = part.position.shards_in_snapshot();
        *self.lease.position.lock() = part.position;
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

    /// Names the keys only in the log, because the error is stored in another namespace.
    fn log_refused(&self, batch: &[Event]) {
        let keys: Vec<_> = batch.iter().map(|event| String::from_utf8_lossy(&event.key)).collect();
        let line = format!("the receiver has refused the events of {}", keys.join(", "));
        self.monitor.log(tombolo_text::printable(&line).into());
    }

    /// Retries each batch until the receiver acknowledges or refuses it.
    async fn send(&mut self, mut events: &[Event]) -> Result<()> {
        let (mut backoff, mut size) = (BACKOFF, self.size);
        while !events.is_empty() {
            let (batch, rest) =
                events.split_at(fitting(events, Event::bytes, BATCH_BYTES).min(size));
            match self.receiver.send(batch).await {
                Ok(()) => {
                    let mut has_failed = false;
                    self.monitor.update(|it| {
                        it.report.delivered += batch.len() as u64;
                        has_failed = it.report.error.take().is_some();
                    });
                    if has_failed {
                        self.monitor.log("delivery works again".to_owned());
                    }
                    (events, backoff) = (rest, BACKOFF);
                }
                Err(Failure::TooLarge) => match batch {
                    [event] => {
                        self.log_refused(batch);
                        return Err(Error::Refused(format!(
                            "event {} of {} bytes is too large for {}; raise the receiver's limit",
                            event.id,
                            event.bytes(),
                            self.receiver
                        )));
                    }
                    _ => size = batch.len() / 2,
                },
                Err(Failure::Permanent(cause)) => {
                    self.log_refused(batch);
                    return Err(Error::Refused(format!("{}: {cause}", self.receiver)));
                }
                Err(Failure::Transient { cause, retry_after }) => {
                    let pause = backoff.next_pause() + retry_after.unwrap_or_default();
                    self.monitor
                        .log(format!("delivery failed: {cause}; next attempt in {pause:.1?}"));
                    self.monitor.update(|it| {
                        it.failures += 1;
                        it.report.error = Some(cause);
                    });
                    sleep(pause).await;
                }
            }
        }
        Ok(())
    }
}
