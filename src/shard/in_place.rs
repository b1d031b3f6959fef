//! Writes under `lww` that take the place of the value that they replace.
//!
//! A write gets the later of its leader's time and the time just after its key's value. These writes
//! have no time of their own, so a concurrent write of another region wins against them exactly if it
//! wins against that value. Replicas execute them like any other write.

use std::collections::BTreeMap;

use tokio::time::Instant;
use tombolo_core::{Actor, HybridTime, NamespaceId, command::Write};
use tombolo_storage::StorageError;
use tombolo_tasks::blocking;

use crate::{error::ShardError, shard::Shard, write::WriteReply};

/// Most marks of a namespace. Above it, every second one is dropped.
const MARKS_MAX: usize = 1024;
const MARK_INTERVAL_MS: u64 = 250;

/// When this node proposed writes in place, because their timestamps do not tell. A mark says that
/// the writes from its sequence number on were made at its time or later.
#[derive(Clone, Debug, Default)]
pub(crate) struct Marks(BTreeMap<(NamespaceId, Actor), Vec<(u64, HybridTime)>>);

impl Marks {
    fn add(&mut self, log: (NamespaceId, Actor), seq: u64, now: HybridTime) {
        let marks = self.0.entry(log).or_default();
        let age_ms = |time: HybridTime| now.physical_ms().abs_diff(time.physical_ms());
        if marks.last().is_some_and(|&(_, time)| age_ms(time) < MARK_INTERVAL_MS) {
            return;
        }
        if marks.len() >= MARKS_MAX {
            *marks = marks.iter().copied().step_by(2).collect();
        }
        marks.push((seq, now));
    }

    fn time_of(&self, log: (NamespaceId, Actor), seq: u64) -> Option<HybridTime> {
        let mark = self.0.get(&log)?.iter().rev().find(|(first, _)| *first <= seq)?;
        Some(mark.1)
    }
}

impl Shard {
    /// Like [`write`](Self::write), but each operation takes the place of the value that it replaces.
    /// The write must check the dot of each of these values, and have no request id, because the
    /// result of a request is kept according to its time.
    ///
    /// # Errors
    /// As [`write`](Self::write).
    pub async fn write_in_place(
        &self,
        write: &Write,
        deadline: Instant,
    ) -> Result<WriteReply, ShardError> {
        let (store, checked, now) = (self.store().clone(), write.clone(), self.clock().now());
        // Without a time, the checks would take an expired value for a live one.
        let has_expired = blocking(move || {
            for check in &checked.checks {
                let record = store.record(checked.namespace, &check.key)?;
                let holds_at = |time| check.condition.holds(record.as_ref(), time);
                if holds_at(HybridTime::ZERO) && !holds_at(now) {
                    return Ok(true);
                }
            }
            Ok::<_, StorageError>(false)
        });
        let time = if has_expired.await? { now } else { HybridTime::ZERO };
        self.mark_in_place(write.namespace);
        let mut stamped = write.clone();
        stamped.stamp.get_or_insert_default().made = self.next_timestamp(deadline).await?;
        self.write_at(&stamped, Some(time), deadline).await
    }

    /// Notes that the next writes may have earlier timestamps than the present time.
    pub fn mark_in_place(&self, namespace: NamespaceId) {
        let (actor, now) = (self.actor(), self.clock().now());
        let next_seq = self.frontier(namespace).get(actor) + 1;
        self.inner.state.in_place.lock().add((namespace, actor), next_seq, now);
    }

    /// When this region made its write with this sequence number and timestamp, as far as this node
    /// knows. That is later than the timestamp if it was a write in place.
    pub fn made_at(&self, namespace: NamespaceId, seq: u64, timestamp: HybridTime) -> HybridTime {
        let log = (namespace, self.actor());
        let marked = self.inner.state.in_place.lock().time_of(log, seq);
        marked.map_or(timestamp, |time| time.max(timestamp))
    }
}
