//! Locks, as leases with fencing numbers.
//!
//! A lock is the key `NAME@REGION`, or `NAME@*` if it holds across regions. Its value identifies one
//! acquisition. Every write is a commit that checks the key, in a form that servers recognize
//! (`tombolo_core::lock`).
//!
//! Invariant: the holder counts its lease from before it sends a write, and gives up with a third of it
//! left. So it stops before the server lets another one in.

mod claim;
mod lease;

use self::claim::Claim;
use self::lease::{GLOBAL, Grant, Lease, REPLACED, State};
use crate::error::{Error, Result};
use crate::keyspace::Keyspace;
use crate::types::IntoBytes;
use bytes::Bytes;
use futures::future::BoxFuture;
use std::convert::Infallible;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until, timeout};

const TTL_DEFAULT: Duration = Duration::from_secs(30);
const TTL_MIN: Duration = Duration::from_secs(1);
const TTL_MAX: Duration = Duration::from_secs(24 * 3600);
/// The mean time between two attempts to take a lock.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long an acquisition that has failed waits until it is undone.
const UNDO_TIMEOUT: Duration = Duration::from_secs(2);

/// An attempt to get a lock that runs when awaited: see [`Keyspace::lock`].
///
/// Cancel safe: if the future is dropped, a task releases what it may have taken.
#[derive(Clone, Debug)]
#[must_use = "does nothing unless awaited"]
pub struct AcquireLock {
    keys: Keyspace,
    name: Bytes,
    holder: String,
    ttl: Duration,
    /// `None` to wait without a limit.
    wait: Option<Duration>,
    is_global: bool,
    is_regional: bool,
    releases_on_drop: bool,
}

/// A lock that is renewed in the background. If it is dropped instead of
/// [`release`](Self::release)d, it remains taken until it expires; but see
/// [`AcquireLock::release_on_drop`].
#[derive(Debug)]
#[must_use = "the lock is not renewed after it is dropped"]
pub struct Lock {
    claim: Claim,
    fencing_number: u64,
    state: watch::Receiver<State>,
    renewal: JoinHandle<()>,
    releases_on_drop: bool,
}

impl Keyspace {
    /// Takes a lock, and by default waits for as long as another one holds it or the region is down. The
    /// namespace's rule must be `lww` or `siblings`. Needs grants to read and write the keys that begin
    /// with `name`.
    ///
    /// If several regions hold the namespace, the lock must be [`global`](AcquireLock::global) or
    /// [`regional`](AcquireLock::regional). Unless it is global, it fails if the client's endpoints answer
    /// for different regions. A client of several regions takes it in the first one, which must hold the
    /// namespace.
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
        AcquireLock {
            keys,
            name: name.into_bytes(),
            holder,
            ttl: TTL_DEFAULT,
            wait: None,
            is_global: false,
            is_regional: false,
            releases_on_drop: false,
        }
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
    /// may be zero. During an outage, it then fails with the error of its last attempt.
    pub fn wait(mut self, wait: Duration) -> Self {
        self.wait = Some(wait);
        self
    }

    /// Describes the holder to those who wait. Default: the process id.
    pub fn holder(mut self, holder: impl Into<String>) -> Self {
        self.holder = holder.into();
        self
    }

    /// Takes the lock of this name that holds across regions, which is independent of the regional ones.
    /// Needs a namespace with a home that reaches a majority of the holders.
    pub fn global(mut self) -> Self {
        self.is_global = true;
        self
    }

    /// Takes the lock that excludes only clients of the same region, although other regions hold the namespace.
    pub fn regional(mut self) -> Self {
        self.is_regional = true;
        self
    }

    /// Lets a task release the [`Lock`] when it is dropped, as when its holder is cancelled or returns an
    /// error. Another one can then take it at once, so no protected work may outlast the `Lock`.
    pub fn release_on_drop(mut self) -> Self {
        self.releases_on_drop = true;
        self
    }

    /// Takes the lock, unless `cancel` resolves first; the inner error is then its output. Unlike a
    /// dropped future, it waits up to two seconds to release what it may have taken, so the program can
    /// exit afterwards.
    ///
    /// # Errors
    /// As when it is awaited.
    pub async fn unless<T>(self, cancel: impl Future<Output = T>) -> Result<Result<Lock, T>> {
        let mut claim = None;
        let result = tokio::select! {
            biased;
            output = cancel => Ok(Err(output)),
            lock = Box::pin(self.acquire(&mut claim)) => lock.map(Ok),
        };
        if let Some(release) = claim.as_mut().and_then(Claim::abandon) {
            timeout(UNDO_TIMEOUT, release).await.ok();
        }
        result
    }

    /// Unless it succeeds, `claim` has what may need to be released.
    async fn acquire(&self, claim: &mut Option<Claim>) -> Result<Lock> {
        if self.name.is_empty() {
            return Err(Error::invalid("the name of the lock is empty"));
        }
        if !(TTL_MIN..=TTL_MAX).contains(&self.ttl) {
            return Err(Error::invalid("the time to live of a lock is one second to one day"));
        }
        let until = self.wait.and_then(|wait| Instant::now().checked_add(wait));
        loop {
            let error = match self.attempt(claim).await {
                Ok(lock) => return Ok(lock),
                Err(error) => error,
            };
            let now = Instant::now();
            if !is_temporary(&error) || until.is_some_and(|until| until <= now) {
                return Err(error);
            }
            let next = now + POLL_INTERVAL.mul_f64(rand::random_range(0.5..1.5));
            sleep_until(until.map_or(next, |until| until.min(next))).await;
        }
    }

    async fn attempt(&self, claim: &mut Option<Claim>) -> Result<Lock> {
        let claim = match claim {
            Some(claim) => claim,
            none @ None => none.insert(Claim::new(self.lease().await?)),
        };
        let Grant { fencing_number, sent } = claim.take().await?;
        let lease = claim.lease.clone();
        let claim = std::mem::replace(claim, Claim::new(lease.clone()));
        let (sender, state) = watch::channel(State::HeldUntil(lease.held_until(sent)));
        let renewal = tokio::spawn(async move {
            let error = lease.renew_until_lost(sent, &sender).await;
            sender.send_replace(State::Lost(error));
        });
        Ok(Lock { claim, fencing_number, state, renewal, releases_on_drop: self.releases_on_drop })
    }

    async fn lease(&self) -> Result<Lease> {
        let (keys, suffix) = match self.is_global {
            true => (self.keys.clone(), GLOBAL.to_owned()),
            false => self.in_region().await?,
        };
        let key = Bytes::from([&self.name[..], suffix.as_bytes()].concat());
        let (ms, id) = (self.ttl.as_millis(), rand::random::<u128>());
        let scope = if self.is_regional { " [regional]" } else { "" };
        let value = format!("{}{scope} [ttl={ms}ms] ({id:032x})", self.holder).into();
        Ok(Lease { keys, key, value, ttl: self.ttl })
    }

    /// The namespace in the region of a regional lock, and the end of its key.
    async fn in_region(&self) -> Result<(Keyspace, String)> {
        let mut keys = self.keys.clone();
        if let Some(regions) = keys.client.inner.regions.clone() {
            let until = Instant::now() + keys.client.deadline(None);
            keys = Box::pin(regions.for_locks(keys.name(), until)).await?.namespace(keys.name());
        }
        let region = keys.client.cluster().await?.region;
        // Otherwise, clients with the same configuration could take the locks of different regions.
        let regions = Vec::from_iter(Box::pin(keys.client.inner.router.regions_of_seeds()).await);
        if regions.len() > 1 {
            return Err(Error::invalid(format!(
                "the endpoints of a lock must belong to one region, but answer for {}",
                regions.join(" and ")
            )));
        }
        Ok((keys, format!("@{region}")))
    }
}

impl IntoFuture for AcquireLock {
    type Output = Result<Lock>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let Ok(lock) = self.unless(std::future::pending::<Infallible>()).await?;
            Ok(lock)
        })
    }
}

impl Lock {
    /// A number that is higher than that of every earlier holder of this lock, and below 2^63. See
    /// `docs/reference/locks.md`.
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
    /// `LOCK_LOST` if the key no longer had this holder's value. Otherwise as any write; a task
    /// then keeps trying for the time to live.
    pub async fn release(mut self) -> Result<()> {
        self.renewal.abort();
        self.releases_on_drop = true;
        if self.claim.release().await? { Ok(()) } else { Err(lost(REPLACED)) }
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        self.renewal.abort();
        if !self.releases_on_drop {
            self.claim.leave();
        }
    }
}

fn lost(cause: &str) -> Error {
    Error::refused("LOCK_LOST", format!("the lock is lost: {cause}"))
}

/// Whether a later attempt to take the lock may succeed.
fn is_temporary(error: &Error) -> bool {
    match error.reason() {
        Some("LOCK_HELD" | "LOCK_LOST" | "STORAGE_FAILED") => true,
        // An operator can bring the region back.
        Some("COUNTERS_WENT_BACK" | "REGION_FENCED") => true,
        Some("QUOTA_EXCEEDED") => false,
        Some(_) | None => error.is_retryable(),
    }
}
