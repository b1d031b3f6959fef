//! Reads a watcher's batches within the memory for replies.

use std::pin::pin;

use tombolo_core::Rule;
use tombolo_memory::Reservation;
use tombolo_shard::{FeedBatch, Previous};

use super::{EndReason, Watcher};
use crate::edge::memory::{Reserved, record_bytes, sibling_bytes};

impl Watcher {
    /// Reads the next batch of a shard. One without room is dropped, and read again later.
    pub(super) async fn reserve_batch(
        &mut self,
        index: usize,
    ) -> Result<Reserved<FeedBatch>, EndReason> {
        let mut memory = self.shared.gateway.memory().replies.charge(0);
        loop {
            // A wait may have been long.
            self.check()?;
            let batch = self.read_batch(index).await?;
            let bytes = self.bytes_of(&batch);
            if memory.try_grow_to(bytes) {
                return Ok((batch, memory));
            }
            drop((batch, memory));
            self.rewind();
            memory = self.wait_for_memory(bytes).await?;
        }
    }

    fn bytes_of(&self, batch: &FeedBatch) -> usize {
        let previous =
            batch.events.iter().flat_map(|it| &it.previous).filter_map(|(_, it)| match it {
                Previous::Known(sibling) => Some(sibling),
                Previous::Unknown | Previous::TooLarge => None,
            });
        let written = batch.events.iter().map(|it| &it.delta.sibling).chain(previous);
        let stored = batch.records.iter().map(|(_, record)| record_bytes(record));
        let bytes: usize = written.map(sibling_bytes).chain(stored).sum();
        // A small write may belong to a large document, which is read later.
        let has_document = self.namespace.rule == Rule::Json && 0 < bytes;
        bytes + if has_document { self.shared.gateway.limits().max_value_bytes } else { 0 }
    }

    /// Sends checkpoints meanwhile, so that the client does not take the stream for dead.
    async fn wait_for_memory(&mut self, bytes: usize) -> Result<Reservation, EndReason> {
        let pool = self.shared.gateway.memory().replies.clone();
        let mut reserved = pin!(pool.reserve(bytes));
        // A checkpoint otherwise says that the watcher has caught up.
        self.shards_waiting += 1;
        loop {
            // Safe to drop: all branches only wait. Nothing else may wait, since the pool has a queue.
            tokio::select! {
                biased;
                memory = &mut reserved => {
                    self.shards_waiting -= 1;
                    return Ok(memory);
                }
                () = self.shared.shutdown.cancelled() => return Err(EndReason::Draining),
                () = self.responses.closed() => return Err(EndReason::ClientDisconnected),
                () = tokio::time::sleep(self.checkpoint_interval) => {}
            }
            if 0 < self.responses.capacity() {
                self.send_now(self.checkpoint())?;
            }
        }
    }
}
