//! Tells a connection that is slow from one that is dead, by the bytes that it moves.

use std::{
    io,
    pin::{Pin, pin},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use tokio::time::{Instant, Sleep};

/// Pings and heartbeats stay below this many bytes per second.
const BUSY_RATE: f64 = 200.0;
/// Other calls may keep a connection busy forever, so a time limit grows at most by this factor.
const EXTENSIONS_MAX: u32 = 20;

/// Counts the bytes that an accepted connection, or those of a channel, have read and written. Clones share the count.
#[derive(Clone, Debug, Default)]
pub struct Motion(Arc<AtomicU64>);

/// A time limit that is extended while the channel is busy, because the awaited message may be queued behind others.
#[derive(Debug)]
pub struct Allowance {
    motion: Motion,
    /// The count at the last extension.
    bytes: u64,
    extensions: u32,
}

impl Motion {
    pub(crate) fn count(&self, bytes: usize) {
        self.0.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// That of the connection on which a request has arrived.
    pub fn of(extensions: &tonic::Extensions) -> Self {
        extensions.get::<crate::Caller>().map(|caller| caller.motion.clone()).unwrap_or_default()
    }

    pub fn allowance(&self) -> Allowance {
        Allowance { motion: self.clone(), bytes: self.0.load(Ordering::Relaxed), extensions: 0 }
    }

    /// Runs `work` with [`Allowance`]; `None` if the time is over.
    pub async fn timeout<T>(&self, limit: Duration, work: impl Future<Output = T>) -> Option<T> {
        let (mut work, mut allowance) = (pin!(work), self.allowance());
        loop {
            match tokio::time::timeout(limit, &mut work).await {
                Err(_) if allowance.extend(limit) => {}
                result => return result.ok(),
            }
        }
    }
}

impl Allowance {
    /// Whether to wait for another `limit`, after one has passed.
    pub fn extend(&mut self, limit: Duration) -> bool {
        let before = std::mem::replace(&mut self.bytes, self.motion.0.load(Ordering::Relaxed));
        self.extensions += 1;
        self.extensions < EXTENSIONS_MAX
            && (self.bytes - before) as f64 >= BUSY_RATE * limit.as_secs_f64()
    }
}

/// Ends a connection that moves no bytes. The timeout of a ping cannot do that, because the ping waits behind an upload.
pub(crate) struct Silence {
    motion: Motion,
    limit: Duration,
    moved_at: Instant,
    sleep: Pin<Box<Sleep>>,
    /// Whether the last write found the socket's buffer full.
    is_blocked: bool,
}

impl Silence {
    pub(crate) fn new(motion: Motion, limit: Duration) -> Self {
        let sleep = Box::pin(tokio::time::sleep(limit));
        Self { motion, limit, moved_at: Instant::now(), sleep, is_blocked: false }
    }

    pub(crate) fn record_read(&mut self, bytes: usize) {
        self.motion.count(bytes);
        self.moved_at = Instant::now();
    }

    /// A write shows that the peer is there only if it had to make room first.
    pub(crate) fn record_write(&mut self, written: &Poll<io::Result<usize>>) {
        let was_blocked = std::mem::replace(&mut self.is_blocked, written.is_pending());
        if let Poll::Ready(Ok(bytes)) = written {
            self.motion.count(*bytes);
            self.moved_at = if was_blocked { Instant::now() } else { self.moved_at };
        }
    }

    /// Ready when the connection has been silent for too long.
    pub(crate) fn poll_end(&mut self, context: &mut Context<'_>) -> Poll<io::Error> {
        while self.sleep.as_mut().poll(context).is_ready() {
            let end = self.moved_at + self.limit;
            if end <= Instant::now() {
                let text = format!("the peer has sent nothing for {:?}", self.limit);
                return Poll::Ready(io::Error::new(io::ErrorKind::TimedOut, text));
            }
            self.sleep.as_mut().reset(end);
        }
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, poll_fn};

    use super::*;

    const LIMIT: Duration = Duration::from_secs(10);

    #[tokio::test(start_paused = true)]
    async fn a_time_limit_grows_only_while_the_channel_is_busy() {
        for (bytes_per_second, limits) in [(100, 1), (1000, EXTENSIONS_MAX)] {
            let (motion, start) = (Motion::default(), Instant::now());
            let traffic = async {
                loop {
                    motion.count(bytes_per_second);
                    tokio::time::sleep(Duration::from_secs(1)).await;
                }
            };
            tokio::select! {
                biased;
                result = motion.timeout(LIMIT, pending::<()>()) => assert_eq!(result, None),
                () = traffic => {}
            }
            assert_eq!(start.elapsed(), LIMIT * limits);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_reads_and_writes_that_had_to_wait_keep_a_connection() {
        let (mut silence, start) = (Silence::new(Motion::default(), LIMIT), Instant::now());
        tokio::time::advance(LIMIT / 2).await;
        silence.record_read(1);
        tokio::time::advance(LIMIT / 2).await;
        silence.record_write(&Poll::Pending);
        silence.record_write(&Poll::Ready(Ok(1)));
        tokio::time::advance(LIMIT / 2).await;
        silence.record_write(&Poll::Ready(Ok(1)));
        poll_fn(|context| silence.poll_end(context)).await;
        assert_eq!(start.elapsed(), LIMIT * 2);
    }
}
