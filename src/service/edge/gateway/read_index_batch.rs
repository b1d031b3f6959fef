//! Lets the concurrent readers of a follower share one call for a read index.
//!
//! Readers that arrive while a call is in flight share the *next* one, because the current one may have begun
//! before a write that they must see. Any of them drives that call, and it ends with the last of them.
//!
//! Invariant: a call is sent after all of its readers have arrived.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::{
    FutureExt as _,
    future::{BoxFuture, Shared, WeakShared},
};
use parking_lot::Mutex;
use tombolo_core::{NodeId, ShardId};

/// How long a call waits for the one before it. So a distant leader, or a stuck call, adds no more latency.
const PATIENCE: Duration = Duration::from_millis(2);

/// The newest call to each leader of each shard.
pub(super) struct ReadIndexBatches<T>(Mutex<BTreeMap<(ShardId, NodeId), Batch<T>>>);

struct Batch<T> {
    is_sent: Arc<AtomicBool>,
    answer: WeakShared<BoxFuture<'static, T>>,
}

impl<T: Clone + Send + Sync + 'static> ReadIndexBatches<T> {
    pub(super) fn new() -> Self {
        Self(Mutex::default())
    }

    /// The answer to a call that is sent after now: `call`, or that of another reader.
    pub(super) fn join(
        &self,
        leader: (ShardId, NodeId),
        call: impl Future<Output = T> + Send + 'static,
    ) -> Shared<BoxFuture<'static, T>> {
        let mut batches = self.0.lock();
        let last = batches.get(&leader).and_then(|it| Some((it.answer.upgrade()?, &it.is_sent)));
        let previous = match last {
            Some((answer, is_sent)) if !is_sent.load(Ordering::SeqCst) => return answer,
            last => last.map(|(answer, _)| answer),
        };
        let is_sent = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&is_sent);
        let batch = async move {
            if let Some(previous) = previous {
                let _ = tokio::time::timeout(PATIENCE, previous).await;
            }
            flag.store(true, Ordering::SeqCst);
            call.await
        };
        let answer = batch.boxed().shared();
        batches.extend(answer.downgrade().map(|answer| (leader, Batch { is_sent, answer })));
        answer
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use tokio::sync::oneshot;

    use super::*;

    const LEADER: (ShardId, NodeId) = (ShardId(0), NodeId(1));

    #[tokio::test(start_paused = true)]
    async fn readers_that_arrive_during_a_call_share_the_next_one() {
        let (batches, (reply, replied)) = (ReadIndexBatches::new(), oneshot::channel());
        let mut first = batches.join(LEADER, async { replied.await.unwrap() });
        assert_eq!((&mut first).now_or_never(), None);

        let mut second = batches.join(LEADER, ready(2));
        assert_eq!((&mut second).now_or_never(), None);
        let third = batches.join(LEADER, ready(3));
        drop(second);
        assert_eq!(batches.join((ShardId(1), NodeId(1)), ready(4)).await, 4);
        reply.send(1).unwrap();

        assert_eq!((third.await, first.await), (2, 1));
        assert_eq!(batches.join(LEADER, ready(5)).await, 5);
    }

    #[tokio::test(start_paused = true)]
    async fn a_stuck_call_does_not_stop_the_next_one() {
        let batches = ReadIndexBatches::new();
        let mut stuck = batches.join(LEADER, pending());
        assert_eq!((&mut stuck).now_or_never(), None);

        let next = tokio::time::timeout(2 * PATIENCE, batches.join(LEADER, ready(2)));
        assert_eq!(next.await, Ok(2));
    }
}
