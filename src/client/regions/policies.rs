//! Reads the policies of namespaces from the listed regions, and caches them.
//!
//! Invariants:
//! * At most one read runs for each namespace.
//! * A policy is not replaced by an older version from a region that lags.
//! * A policy is read again from the region that it came from. A failover has no version, so the
//!   client would otherwise return to a former home that has not heard of it.

use super::Regions;
use super::placement::Placement;
use crate::client::deadline_error;
use crate::error::{Error, Result};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use tombolo_proto::v1;

/// Age at which a policy is read again in the background.
const REFRESH_AFTER: Duration = Duration::from_secs(3);
/// Age at which calls wait for that. They use the old policy only if no region answers.
const AGE_MAX: Duration = Duration::from_secs(10);
/// How long a region may be silent before the next one is asked, too.
const ASK_NEXT_AFTER: Duration = Duration::from_millis(250);
/// The longest wait for a policy if there is something else to go by: an old one, or a refusal.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// How long a region that could not serve a namespace is used only as a last resort for it.
const AVOID_FOR: Duration = Duration::from_secs(5);

/// What the client knows about each namespace.
#[derive(Default)]
pub(super) struct Policies(Mutex<BTreeMap<String, Entry>>);

#[derive(Default)]
struct Entry {
    known: Option<Known>,
    /// Held during a read.
    reading: Arc<tokio::sync::Mutex<()>>,
    /// By the position of a region: until when it is avoided.
    avoided: BTreeMap<usize, Instant>,
}

#[derive(Clone)]
struct Known {
    placement: Arc<Placement>,
    /// The position of the region that it came from.
    source: usize,
    read_at: Instant,
    /// When to read it again in the background.
    refresh_at: Instant,
}

impl Policies {
    fn known(&self, namespace: &str) -> Option<Known> {
        self.0.lock().get(namespace)?.known.clone()
    }

    /// Whether the caller should start a read in the background.
    fn claim_refresh(&self, namespace: &str) -> bool {
        let (mut entries, now) = (self.0.lock(), Instant::now());
        let known = entries.get_mut(namespace).and_then(|entry| entry.known.as_mut());
        known
            .filter(|it| it.refresh_at <= now)
            .map(|it| it.refresh_at = now + REFRESH_AFTER)
            .is_some()
    }

    /// Returns the newer of this policy and the cached one.
    fn store(&self, namespace: &str, placement: Placement, source: usize) -> Arc<Placement> {
        let (mut entries, read_at) = (self.0.lock(), Instant::now());
        let known = &mut entries.entry(namespace.to_owned()).or_default().known;
        let (placement, source) = match known.take() {
            Some(old) if placement.is_older_than(&old.placement) => (old.placement, old.source),
            Some(_) | None => (Arc::new(placement), source),
        };
        let refresh_at = read_at + REFRESH_AFTER;
        known.insert(Known { placement, source, read_at, refresh_at }).placement.clone()
    }

    pub(super) fn avoid(&self, namespace: &str, region: usize) {
        if let Some(entry) = self.0.lock().get_mut(namespace) {
            entry.avoided.insert(region, Instant::now() + AVOID_FOR);
        }
    }

    pub(super) fn is_avoided(&self, namespace: &str, region: usize) -> bool {
        let until = self.0.lock().get(namespace).and_then(|it| it.avoided.get(&region).copied());
        until.is_some_and(|until| Instant::now() < until)
    }
}

/// The end of a wait for a policy that the call can do without.
pub(super) fn optional_until(until: Instant) -> Instant {
    let now = Instant::now();
    now + WAIT_MAX.min(until.saturating_duration_since(now) / 3)
}

impl Regions {
    /// The policy of a namespace, from the cache if that is recent.
    pub(super) async fn placement(
        self: &Arc<Self>,
        namespace: &Arc<str>,
        until: Instant,
    ) -> Result<Arc<Placement>> {
        let Some(known) = self.policies.known(namespace) else {
            return self.refresh(namespace, None, until).await;
        };
        if AGE_MAX <= known.read_at.elapsed() {
            return match self.refresh(namespace, None, optional_until(until)).await {
                Err(error) if error.is_retryable() => Ok(known.placement),
                result => result,
            };
        }
        if self.policies.claim_refresh(namespace) {
            let (regions, namespace) = (self.clone(), namespace.clone());
            let until = Instant::now() + REFRESH_AFTER;
            tokio::spawn(async move { regions.refresh(&namespace, None, until).await.ok() });
        }
        Ok(known.placement)
    }

    /// Reads a policy, unless a concurrent call does so. Asks the region at the position `first`
    /// before the others.
    pub(super) async fn refresh(
        &self,
        namespace: &str,
        first: Option<usize>,
        until: Instant,
    ) -> Result<Arc<Placement>> {
        let asked_at = Instant::now();
        let reading =
            self.policies.0.lock().entry(namespace.to_owned()).or_default().reading.clone();
        let _reading = timeout_at(until, reading.lock()).await.map_err(|_| not_read(namespace))?;
        let known = self.policies.known(namespace);
        if let Some(known) = &known
            && asked_at < known.read_at
            && first.is_none_or(|first| first == known.source)
        {
            return Ok(known.placement.clone());
        }
        let first = first.or(known.as_ref().map(|known| known.source));
        let mut order: Vec<usize> = (0..self.members.len()).collect();
        order.sort_by_key(|&index| {
            let is_avoided = self.policies.is_avoided(namespace, index);
            (self.members[index].is_down(), is_avoided, first != Some(index))
        });
        match self.read(namespace, &order, until).await {
            Ok((found, source)) => Ok(self.policies.store(namespace, Placement::of(found), source)),
            Err(error) => {
                if known.is_none() || matches!(error, Error::NotFound { .. }) {
                    self.policies.0.lock().remove(namespace);
                }
                Err(error)
            }
        }
    }

    /// Returns the first successful reply of the regions, and the position of its region. A region
    /// that refuses may only lag, so the others are asked, too.
    async fn read(
        &self,
        namespace: &str,
        order: &[usize],
        mut until: Instant,
    ) -> Result<(v1::Namespace, usize)> {
        let (mut waiting, mut calls) = (order.iter().copied(), FuturesUnordered::new());
        let mut failure: Option<Error> = None;
        while Instant::now() < until {
            if let Some(index) = waiting.next() {
                calls.push(async move { (index, self.members[index].read(namespace).await) });
            }
            let limit = until.min(Instant::now() + ASK_NEXT_AFTER);
            match timeout_at(limit, calls.next()).await {
                Ok(Some((index, Ok(found)))) => return Ok((found, index)),
                Ok(Some((index, Err(error)))) => {
                    if !error.is_retryable() {
                        until = until.min(Instant::now() + WAIT_MAX);
                    }
                    if failure.as_ref().is_none_or(Error::is_retryable) {
                        failure = Some(error.in_region(&self.members[index].name));
                    }
                }
                Ok(None) => break,
                Err(_) => {}
            }
        }
        Err(failure.unwrap_or_else(|| not_read(namespace)))
    }
}

fn not_read(namespace: &str) -> Error {
    let text = format!("no region has returned the policy of namespace `{namespace}`");
    deadline_error(None, false).with_note(&text)
}
