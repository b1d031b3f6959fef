//! Puts at a fixed rate from this process, for measurements in windows. Unlike runs of the load generator,
//! windows need no warm-up, and several together have exact percentiles.
//!
//! Invariants:
//! * A put's latency counts from the time at which it was due.
//! * A failed put counts with the timeout as its latency, so that failing never looks fast.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};
use tonic::Code;

use crate::run::{Load, OPEN_LOOP_CLIENTS};
use crate::sender::{Sender, TIMEOUT};
use crate::servers::Servers;
use crate::statistics::percentile;

/// What has happened to the puts of some time.
#[derive(Debug, Default)]
pub(crate) struct Record {
    pub(crate) latencies: Vec<Duration>,
    /// By gRPC code.
    pub(crate) failures: BTreeMap<String, u64>,
    /// How late the thread that starts the puts has woken for each. No database can make up for that.
    pub(crate) lateness: Vec<Duration>,
}

impl Record {
    pub(crate) fn failed(&self) -> u64 {
        self.failures.values().sum()
    }
}

/// The median, the p99 and the maximum of times in any order, in microseconds.
pub(crate) fn percentiles<'a>(times: impl IntoIterator<Item = &'a Duration>) -> [u64; 3] {
    let mut all = Vec::from_iter(times.into_iter().copied());
    all.sort_unstable();
    [50, 99, 100].map(|percent| percentile(&all, percent))
}

#[derive(Debug)]
pub(crate) struct OpenLoop {
    sender: Arc<Sender>,
    load: Load,
    clients: Semaphore,
    record: Mutex<Record>,
}

impl OpenLoop {
    /// Uses the target, the keys and the size of values of `load`.
    ///
    /// # Errors
    /// As [`Sender::connect`].
    pub(crate) async fn connect(servers: &Servers, load: Load) -> anyhow::Result<Arc<Self>> {
        let sender = Arc::new(Sender::connect(servers, load.target).await?);
        let clients = Semaphore::new(OPEN_LOOP_CLIENTS as usize);
        Ok(Arc::new(Self { sender, load, clients, record: Mutex::default() }))
    }

    /// Another loop through the same client, in which no put waits for an earlier one.
    pub(crate) fn flood(&self) -> Arc<Self> {
        let (sender, clients) = (Arc::clone(&self.sender), Semaphore::new(Semaphore::MAX_PERMITS));
        Arc::new(Self { sender, load: self.load, clients, record: Mutex::default() })
    }

    /// Overwrites `rate` random keys a second for some time, and waits for the replies.
    ///
    /// # Errors
    /// If no thread can be started.
    pub(crate) async fn send(self: &Arc<Self>, rate: u32, length: Duration) -> anyhow::Result<()> {
        let (this, runtime, (done, puts)) =
            (Arc::clone(self), Handle::current(), oneshot::channel());
        // The runtime's timers have a resolution of a millisecond.
        std::thread::Builder::new().spawn(move || {
            let (start, mut puts) = (Instant::now(), JoinSet::new());
            let times = (0..).map(|number| Duration::from_secs(number) / rate);
            for time in times.take_while(|time| *time < length && !done.is_closed()) {
                let due = start + time;
                std::thread::sleep(due.saturating_duration_since(Instant::now()));
                this.record().lateness.push(due.elapsed());
                puts.spawn_on(Arc::clone(&this).put(due), &runtime);
                while puts.try_join_next().is_some() {}
            }
            // If the caller has gone, this ends the puts.
            done.send(puts).ok();
        })?;
        puts.await?.join_all().await;
        Ok(())
    }

    async fn put(self: Arc<Self>, due: Instant) {
        let put = async {
            let _client = self.clients.acquire().await;
            let key = tombolo_bench::key(rand::random_range(0..self.load.keys));
            let mut value = vec![0_u8; self.load.value_bytes as usize];
            rand::fill(&mut value[..]);
            self.sender.put(Bytes::copy_from_slice(&key), value.into()).await
        };
        let outcome = timeout_at(due + TIMEOUT, put).await.unwrap_or(Err(Code::DeadlineExceeded));
        let mut record = self.record();
        record.latencies.push(if outcome.is_ok() { due.elapsed() } else { TIMEOUT });
        if let Err(code) = outcome {
            *record.failures.entry(format!("{code:?}")).or_default() += 1;
        }
    }

    /// The puts that have ended since the last call.
    pub(crate) fn take(&self) -> Record {
        std::mem::take(&mut *self.record())
    }

    fn record(&self) -> MutexGuard<'_, Record> {
        self.record.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_p99_of_windows_is_that_of_all_their_puts() {
        let calm = vec![Duration::from_micros(10); 980];
        let stalled = Vec::from_iter((1..=20).rev().map(Duration::from_millis));

        assert_eq!(percentiles(stalled.iter().chain(&calm)), [10, 10_000, 20_000]);
    }
}
