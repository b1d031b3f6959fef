//! Frees a lock that its client no longer wants, also if it is unknown whether it was taken.

use super::lease::{Grant, Lease, RETRY_PAUSE};
use crate::error::Result;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

/// A lease that is released when it is dropped.
#[derive(Debug)]
pub(super) struct Claim {
    pub(super) lease: Lease,
    /// The last attempt, unless there is nothing to release.
    attempt: Option<Shared<BoxFuture<'static, Result<Grant>>>>,
    runtime: Handle,
}

impl Claim {
    pub(super) fn new(lease: Lease) -> Self {
        Self { lease, attempt: None, runtime: Handle::current() }
    }

    /// See [`Lease::take`]. Cancel safe.
    pub(super) async fn take(&mut self) -> Result<Grant> {
        let result = self.attempt.insert(self.lease.clone().take().boxed().shared()).clone().await;
        if result.as_ref().is_err_and(|error| error.reason() == Some("LOCK_HELD")) {
            self.attempt = None;
        }
        result
    }

    /// See [`Lease::release`]. Cancel safe.
    pub(super) async fn release(&mut self) -> Result<bool> {
        let was_held = self.lease.release().await?;
        self.attempt = None;
        Ok(was_held)
    }

    /// Leaves the lock taken until it expires.
    pub(super) fn leave(&mut self) {
        self.attempt = None;
    }

    /// Releases the lock in a task, which retries for the time to live. `None` if there is no need.
    pub(super) fn abandon(&mut self) -> Option<JoinHandle<()>> {
        let (attempt, lease) = (self.attempt.take()?, self.lease.clone());
        Some(self.runtime.spawn(async move {
            // Otherwise, the release could overtake it.
            attempt.await.ok();
            let release = async {
                while lease.release().await.is_err_and(|error| error.is_retryable()) {
                    sleep(RETRY_PAUSE).await;
                }
            };
            timeout(lease.ttl, release).await.ok();
        }))
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.abandon();
    }
}
