//! Reads a watcher's batches within the memory for replies.

use tombolo_core::Rule;
use tombolo_edge::memory::{Reserved, record_bytes, sibling_bytes};
use tombolo_shard::{Event, FeedBatch, Previous};

use super::{EndReason, Watcher, source::Read};

impl Watcher {
    /// Reads the next batch of a shard. One without room is dropped, and read again later.
    pub(super) async fn reserve_batch(
        &mut self,
        index: usize,
    ) -> Result<Reserved<FeedBatch>, EndReason> {
        let pool = self.shared.gateway.memory().replies.clone();
        let (mut memory, mut reserved) = (pool.charge(0), 0);
        loop {
            // A wait may have been long.
            self.check()?;
            reserved = match self.read_batch(index, reserved).await? {
                Read::Batch(batch) => {
                    let bytes = self.bytes_of(&batch);
                    if memory.try_grow_to(bytes) {
                        if self.reads(self.feeds[index].id) {
                            self.feeds[index].sit_down(&self.member);
                        }
                        return Ok((*batch, memory));
                    }
                    self.rewind();
                    bytes.max(reserved)
                }
                Read::TooLarge(bytes) => bytes,
            };
            // A watcher that waits with reservations could deadlock the pool, so it drops its queues, too.
            drop(memory);
            self.leave_seats();
            memory = self.wait_with_checkpoints(pool.reserve(reserved)).await?;
        }
    }

    fn bytes_of(&self, batch: &FeedBatch) -> usize {
        let stored = batch.records.iter().map(|(_, record)| record_bytes(record));
        let bytes: usize = batch.events.iter().map(event_bytes).chain(stored).sum();
        // A small write may belong to a large document, which is read later.
        let has_document = self.namespace.rule == Rule::Json && 0 < bytes;
        bytes + if has_document { self.shared.gateway.limits().max_value_bytes } else { 0 }
    }
}

pub(super) fn event_bytes(event: &Event) -> usize {
    let previous = event.previous.iter().filter_map(|(_, previous)| match previous {
        Previous::Known(sibling) => Some(sibling),
        Previous::Unknown | Previous::TooLarge => None,
    });
    previous.chain([&event.delta.sibling]).map(sibling_bytes).sum()
}
