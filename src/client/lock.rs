//! Locks that hold within one region, as leases with fencing numbers.
//!
//! A lock is the key `NAME@REGION`, so that the writes of other regions never replace it. Its value
//! identifies one acquisition, and expires unless the holder renews it. Every write is a commit that
//! checks the key.
//!
//! Invariants:
//! * The holder counts its lease from before it sends a write, and gives up with a third of it left.
//!   So it stops before the region's clock lets another one in.
//! * The fencing number consists of the dot of the acquisition. A key's writes in one region have
//!   increasing dots, whichever node leads, and whether or not the key was deleted in between.

use crate::error::{Error, Result};
use crate::keyspace::Keyspace;
use crate::types::{Consistency, Dot, IntoBytes};
use bytes::Bytes;
use futures::future::BoxFuture;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until};

const TTL_DEFAULT: Duration = Duration::from_secs(30);
const TTL_MIN: Duration = Duration::from_secs(1);
const TTL_MAX: Duration = Duration::from_secs(24 * 3600);
/// The mean time between two reads of a lock that another one holds.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The pause after a failed renewal.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The low bits of a fencing number are the sequence number; the incarnation is above them.
const SEQ_BITS: u32 = 48;

/// An attempt to get a lock that runs when awaited: see [`Keyspace::lock`].
///
/// Cancel safety: after an error, or if the future is dropped, the lock may remain taken for its time
/// to live.
#[derive(Clone, Debug)]
#[must_use = "does nothing unless awaited"]
pub struct AcquireLock {
    keys: Keyspace,
    name: Bytes,
    holder: String,
    ttl: Duration,
    /// `None` to wait without a limit.
    wait: Option<Duration>,
}

/// A lock that is renewed in the background. If it is dropped instead of
/// [`release`](Self::release)d, it remains taken until it expires.
#[derive(Debug)]
#[must_use = "the lock is not renewed after it is dropped"]
pub struct Lock {
    lease: Lease,
    fencing_number: u64,
    state: watch::Receiver<State>,
    renewal: JoinHandle<()>,
}

/// The key of a lock, and its value during one acquisition.
#[derive(Clone, Debug)]
struct Lease {
    keys: Keyspace,
    key: Bytes,
    value: Bytes,
    ttl: Duration,
}

#[derive(Clone, Debug)]
enum State {
    HeldUntil(Instant),
    Lost(Error),
}

impl Keyspace {
    /// Takes a lock, and by default waits for as long as another one holds it. The lock excludes
    /// only clients of the same region and namespace, whose rule must be `lww` or `siblings`. Needs
    /// grants to read and write the keys that begin with `name`. Fails if the client's endpoints answer
    /// for different regions. A client of several regions takes the lock in the first one, which must
    /// hold the namespace, and never fails over.
    ///
    /// A process can pause for longer than its lock lasts. So pass the
    /// [`fencing_number`](Lock::fencing_number) to the protected resource, and let it refuse numbers
    /// below the highest that it has seen.
    ///
    /// ```no_run
    /// # async fn write_report(_: u64) {}
    /// # async fn example(keys: tombolo_client::Keyspace) -> tombolo_client::Result<()> {
    /// let lock = keys.lock("report").await?;
    /// tokio::select! {
    ///     () = write_report(lock.fencing_number()) => {}
    ///     error = lock.lost() => return Err(error),
    /// }
    /// lock.release().await?;
    /// # Ok(()) }
    /// ```
    pub fn lock(&self, name: impl IntoBytes) -> AcquireLock {
        let holder = format!("process {}", std::process::id());
        // A session would only make renewals wait for other regions.
        let keys = self.client.namespace(self.name());
        AcquireLock { keys, name: name.into_bytes(), holder, ttl: TTL_DEFAULT, wait: None }
    }
}

impl AcquireLock {
    /// How long the lock outlasts a holder that has crashed: one second to one day. The holder renews
    /// it after a sixth of this time, and has lost it after two thirds. Default 30 s.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = ttl;
        self
    }

    /// Fails with the reason `LOCK_HELD` if another one still holds the lock after this time, which
    /// may be zero.
    pub fn wait(mut self, wait: Duration) -> Self {
        self.wait = Some(wait);
        self
    }

    /// Describes the holder to those who wait. Default: the process id.
    pub fn holder(mut self, holder: impl Into<String>) -> Self {
        self.holder = holder.into();
        self
    }

    async fn run(self) -> Result<Lock> {
        let Self { mut keys, name, holder, ttl, wait } = self;
        if name.is_empty() {
            return Err(Error::invalid("the name of the lock is empty"));
        }
        if !(TTL_MIN..=TTL_MAX).contains(&ttl) {
            return Err(Error::invalid("the time to live of a lock is one second to one day"));
        }
        if let Some(regions) = keys.client.inner.regions.clone() {
            let until = Instant::now() + keys.client.deadline(None);
            keys = Box::pin(regions.for_locks(keys.name(), until)).await?.namespace(keys.name());
        }
        // Otherwise, clients with the same configuration could take the locks of different regions.
        let regions = Vec::from_iter(Box::pin(keys.client.inner.router.regions_of_seeds()).await);
        if regions.len() > 1 {
            return Err(Error::invalid(format!(
                "the endpoints of a lock must belong to one region, but answer for {}",
                regions.join(" and ")
            )));
        }
        let until = wait.and_then(|wait| Instant::now().checked_add(wait));
        let region = keys.client.cluster().await?.region;
        let key = Bytes::from([&name[..], &b"@"[..], region.as_bytes()].concat());
        let value = format!("{holder} ({:032x})", rand::random::<u128>()).into();
        let lease = Lease { keys, key, value, ttl };
        loop {
            // Reads cost less than commits that fail.
            let got = lease.keys.get(&lease.key).consistency(Consistency::Linearizable).await?;
            let mut holders = got.versions;
            if holders.is_empty() {
                let sent = Instant::now();
                let commit = lease.keys.commit().check_absent(&lease.key);
                let outcome = commit.put_for(&lease.key, &lease.value, ttl).await?;
                if let Some(written) = outcome.results.first() {
                    return lease.hold(written.dot, sent).await;
                }
                holders = outcome.failed.into_iter().flat_map(|check| check.versions).collect();
            }
            let now = Instant::now();
            if until.is_some_and(|until| until <= now) {
                let value =
                    holders.first().map_or(&[][..], |it| &it.value[..it.value.len().min(200)]);
                let holder = String::from_utf8_lossy(value);
                let text = format!("the lock is held by {}", tombolo_text::printable(&holder));
                return Err(Error::refused("LOCK_HELD", text));
            }
            let next = now + POLL_INTERVAL.mul_f64(rand::random_range(0.5..1.5));
            sleep_until(until.map_or(next, |until| until.min(next))).await;
        }
    }
}

impl IntoFuture for AcquireLock {
    type Output = Result<Lock>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

impl Lease {
    /// Starts to renew a lock whose acquisition was sent at `sent`.
    async fn hold(self, dot: Dot, mut sent: Instant) -> Result<Lock> {
        let fencing_number = fencing_number(dot)?;
        // The acquisition was slow, as during an election.
        if sent.elapsed() > self.ttl / 3 {
            sent = Instant::now();
            if !self.renew().await? || self.held_until(sent) <= Instant::now() {
                return Err(lost("it expired before the region confirmed it"));
            }
        }
        let (sender, state) = watch::channel(State::HeldUntil(self.held_until(sent)));
        let lease = self.clone();
        let renewal = tokio::spawn(async move {
            let error = lease.renew_until_lost(sent, &sender).await;
            sender.send_replace(State::Lost(error));
        });
        Ok(Lock { lease: self, fencing_number, state, renewal })
    }

    fn held_until(&self, sent: Instant) -> Instant {
        sent + self.ttl * 2 / 3
    }

    /// Returns whether the key still had this lease's value.
    async fn renew(&self) -> Result<bool> {
        let commit = self.keys.commit().check_value(&self.key, &self.value);
        Ok(commit.put_for(&self.key, &self.value, self.ttl).await?.committed)
    }

    async fn renew_until_lost(&self, mut sent: Instant, state: &watch::Sender<State>) -> Error {
        loop {
            let (until, mut cause) = (self.held_until(sent), "no answer".to_owned());
            sleep_until(sent + self.ttl / 6).await;
            let attempts = async {
                loop {
                    let sent = Instant::now();
                    match self.renew().await {
                        Ok(is_held) => return is_held.then_some(sent),
                        Err(error) => cause = error.to_string(),
                    }
                    sleep(RETRY_PAUSE).await;
                }
            };
            sent = match tokio::time::timeout_at(until, attempts).await {
                // After `until`, the holder may have been told that the lock is lost.
                Ok(Some(sent)) if Instant::now() < until => sent,
                Ok(None) => return lost("its key has expired, or was deleted or replaced"),
                Ok(Some(_)) | Err(_) => {
                    return lost(&format!("it was not renewed in time: {cause}"));
                }
            };
            state.send_replace(State::HeldUntil(self.held_until(sent)));
        }
    }
}

impl Lock {
    /// A number that is higher than that of every earlier holder of this lock in this region, and
    /// below 2^63. `docs/develop/lock.md` describes what a restore does to it.
    pub fn fencing_number(&self) -> u64 {
        self.fencing_number
    }

    /// Whether the last renewal succeeded, and is recent enough.
    pub fn is_held(&self) -> bool {
        matches!(*self.state.borrow(), State::HeldUntil(until) if Instant::now() < until)
    }

    /// Waits until the lock is lost, and returns an error with the reason `LOCK_LOST`. If renewals
    /// have failed, a third of the time to live is left to stop working. Cancel safe.
    pub async fn lost(&self) -> Error {
        let mut state = self.state.clone();
        let ended = state.wait_for(|state| matches!(state, State::Lost(_))).await;
        match ended.as_deref() {
            Ok(State::Lost(error)) => error.clone(),
            Ok(State::HeldUntil(_)) | Err(_) => lost("its renewal has stopped"),
        }
    }

    /// Frees the lock, unless another one holds it by now.
    ///
    /// # Errors
    /// `LOCK_LOST` if the key no longer had this holder's value. Otherwise as any write; the lock
    /// then expires by itself.
    pub async fn release(self) -> Result<()> {
        self.renewal.abort();
        let Lease { keys, key, value, .. } = &self.lease;
        match keys.commit().check_value(key, value).delete(key).await?.committed {
            true => Ok(()),
            false => Err(lost("its key has expired, or was deleted or replaced")),
        }
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        self.renewal.abort();
    }
}

fn lost(cause: &str) -> Error {
    Error::refused("LOCK_LOST", format!("the lock is lost: {cause}"))
}

/// Orders the writes of a region to one shard, also across its incarnations.
fn fencing_number(dot: Dot) -> Result<u64> {
    let earlier_incarnations = u64::from(dot.incarnation.saturating_sub(1));
    if dot.seq >> SEQ_BITS != 0 || earlier_incarnations >> (63 - SEQ_BITS) != 0 {
        return Err(Error::protocol(format!("the dot {dot} does not fit into a fencing number")));
    }
    Ok(earlier_incarnations << SEQ_BITS | dot.seq)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_later_incarnation_has_higher_fencing_numbers_and_none_overflows() {
        let number = |incarnation, seq| fencing_number(Dot { region: 1, incarnation, seq }).ok();
        assert_eq!(number(1, 7), Some(7));
        assert!(number(1, (1 << 48) - 1).unwrap() < number(2, 1).unwrap());
        assert_eq!(number(1 << 15, (1 << 48) - 1), Some(u64::MAX >> 1));
        assert_eq!((number(1, 1 << 48), number((1 << 15) + 1, 1)), (None, None));
    }
}
