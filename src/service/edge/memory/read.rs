//! The memory of a read, whose size is known only afterwards.
//!
//! A read reserves memory value by value. If there is none, it drops all that it has, waits for twice as
//! much, and begins again.

use std::{convert::Infallible, iter, sync::Arc};

use parking_lot::Mutex;
use tokio::time::Instant;
use tombolo_core::{Record, record::Sibling};
use tombolo_memory::{COPIES, Pool, Reservation};
use tonic::Status;

use super::{Reserved, reserve_until};

/// Counts the values of one attempt. The default counts nothing.
#[derive(Clone, Default)]
pub struct ReadMemory(Option<Arc<Mutex<Attempt>>>);

struct Attempt {
    memory: Reservation,
    needed: usize,
    is_incomplete: bool,
}

impl ReadMemory {
    /// Repeats `read` until all its values have had room.
    pub async fn run<T, F>(
        replies: &Pool,
        deadline: Instant,
        read: impl Fn(Self) -> F,
    ) -> Result<Reserved<T>, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let attempt = |memory| Attempt { memory, needed: 0, is_incomplete: false };
        let shared = Arc::new(Mutex::new(attempt(replies.charge(0))));
        loop {
            let needed = {
                let reply = read(Self(Some(Arc::clone(&shared)))).await;
                let ended = std::mem::replace(&mut *shared.lock(), attempt(replies.charge(0)));
                if !ended.is_incomplete {
                    return Ok((reply?, ended.memory));
                }
                drop(reply);
                ended.needed
            };
            // On the heap, so that the future of every read stays small.
            let memory = Box::pin(reserve_until(replies, 2 * needed, deadline)).await?;
            shared.lock().memory = memory;
        }
    }

    pub(crate) const fn is_counting(&self) -> bool {
        self.0.is_some()
    }

    /// Counts a message of this size. Returns false if it has no room; [`Self::run`] then discards the
    /// result, also an error.
    pub fn count(&self, bytes: usize) -> bool {
        let Ok(counted) = self.collect(iter::once(Ok::<_, Infallible>(((), bytes))));
        !counted.is_empty()
    }

    /// Collects values, each of which comes with its size. Returns none if they have no room; [`Self::run`]
    /// then discards the reply.
    pub fn collect<T, E>(
        &self,
        values: impl Iterator<Item = Result<(T, usize), E>>,
    ) -> Result<Vec<T>, E> {
        let Some(attempt) = &self.0 else { return values.map(|value| Ok(value?.0)).collect() };
        let mut attempt = attempt.lock();
        let (mut collected, mut needed) = (Vec::new(), attempt.needed);
        for value in values {
            let (value, bytes) = value?;
            needed += COPIES * bytes;
            if attempt.is_incomplete || !attempt.memory.try_grow_to(needed) {
                (attempt.is_incomplete, collected) = (true, Vec::new());
                break;
            }
            collected.push(value);
        }
        // Not after an error: a read that misses the cache fails, and is repeated on another thread.
        attempt.needed = needed;
        Ok(collected)
    }
}

/// Approximate memory of a record.
pub fn record_bytes(record: &Record) -> usize {
    record.siblings().iter().map(sibling_bytes).sum()
}

pub fn sibling_bytes(sibling: &Sibling) -> usize {
    size_of::<Sibling>() + sibling.content.data().map_or(0, |data| data.len())
}
