//! Limits of each user, so that one user cannot keep a node from serving the others.
//!
//! A user is whoever access control has identified. All connections and tokens of a user share one
//! [`Usage`]. Rates are measured afterwards, because the size of a response is not known before:
//! what a request uses beyond its user's rate delays the user's next requests.
//!
//! Invariants:
//! * A request counts only on the node that admits it, not on the one that it is forwarded to.
//! * A refused request uses nothing. Otherwise, a client that retries too fast would never succeed.
//!
//! Not here: who the user is (`access`), and the limits for all users together (`admission`).

use std::{collections::HashMap, sync::Arc, time::Duration};

use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{Instant, timeout_at},
};
use tonic::{Status, body::Body};

use crate::{
    config::{Limits, WatchConfig},
    metrics::Metrics,
    reason::Reason,
};

/// Unused rate is saved up to this time, for bursts.
const BURST: Duration = Duration::from_secs(1);

/// A limit of each user: its label in metrics. The configuration key is `limits.user_` and the label.
type Limit = &'static str;

const IN_FLIGHT: Limit = "in_flight";
const OPERATIONS: Limit = "operations_per_second";
const BYTES: Limit = "bytes_per_second";
const WATCHES: Limit = "watches";
const SCANS: Limit = "scans";

pub(crate) const LIMITS: [Limit; 5] = [IN_FLIGHT, OPERATIONS, BYTES, WATCHES, SCANS];

/// The limits of each user of a node, and what the users use.
pub struct UserLimits {
    limits: Limits,
    watchers_max: usize,
    metrics: Arc<Metrics>,
    /// By name. Access control knows every user, so clients cannot add any.
    users: Mutex<HashMap<String, Arc<Usage>>>,
}

impl UserLimits {
    pub fn new(limits: &Limits, watch: &WatchConfig, metrics: Arc<Metrics>) -> Self {
        let (limits, watchers_max) = (limits.clone(), watch.max_watchers);
        Self { limits, watchers_max, metrics, users: Mutex::default() }
    }

    /// What a user uses of this node.
    pub(crate) fn usage_of(&self, user: &str) -> Arc<Usage> {
        let mut users = self.users.lock();
        if let Some(usage) = users.get(user) {
            return Arc::clone(usage);
        }
        let usage = Arc::new(self.unused(user));
        users.insert(user.to_owned(), Arc::clone(&usage));
        usage
    }

    fn unused(&self, user: &str) -> Usage {
        let half = |max: usize| (max / 2).max(1);
        let limits = &self.limits;
        let in_flight = limits.user_in_flight.unwrap_or(half(limits.max_in_flight));
        let watches = limits.user_watches.unwrap_or(half(self.watchers_max));
        Usage {
            user: user.to_owned(),
            in_flight: Slots::new(IN_FLIGHT, in_flight),
            watches: Slots::new(WATCHES, watches),
            scans: Slots::new(SCANS, limits.user_scans),
            operations: limits.user_operations_per_second.map(|max| Rate::new(OPERATIONS, max)),
            bytes: limits.user_bytes_per_second.map(|max| Rate::new(BYTES, max)),
            metrics: Arc::clone(&self.metrics),
        }
    }
}

/// What one user uses of this node.
#[derive(Debug)]
pub struct Usage {
    user: String,
    in_flight: Slots,
    watches: Slots,
    scans: Slots,
    operations: Option<Rate>,
    bytes: Option<Rate>,
    metrics: Arc<Metrics>,
}

impl Usage {
    /// Admits a request, which needs the permit until its response begins.
    pub fn admit(&self) -> Result<OwnedSemaphorePermit, Status> {
        let now = Instant::now();
        let mut rates = [&self.operations, &self.bytes].into_iter().flatten();
        if let Some(rate) = rates.find(|rate| !rate.debt(now).is_zero()) {
            return Err(self.refusal(rate.limit, rate.per_second));
        }
        let permit = self.take(&self.in_flight)?;
        self.count_operations(1);
        Ok(permit)
    }

    /// Admits a watch, which needs the permit until it ends.
    pub fn admit_watch(&self) -> Result<OwnedSemaphorePermit, Status> {
        self.take(&self.watches)
    }

    /// Waits until the user may start another scan, which needs the permit until it ends.
    pub async fn admit_scan(&self, deadline: Instant) -> Result<OwnedSemaphorePermit, Status> {
        match timeout_at(deadline, Arc::clone(&self.scans.free).acquire_owned()).await {
            Ok(Ok(permit)) => Ok(permit),
            Ok(Err(_)) | Err(_) => Err(self.refusal(SCANS, self.scans.max as u64)),
        }
    }

    pub(crate) fn count_operations(&self, count: usize) {
        if let Some(operations) = &self.operations {
            operations.spend(count, Instant::now());
        }
    }

    pub(crate) fn count_bytes(&self, count: usize) {
        if let Some(bytes) = &self.bytes {
            bytes.spend(count, Instant::now());
        }
    }

    /// Counts the bytes of a request or response when they are transferred.
    pub(crate) fn meter(self: &Arc<Self>, body: Body) -> Body {
        if self.bytes.is_none() {
            return body;
        }
        let usage = Arc::clone(self);
        Body::new(body.map_frame(move |frame| {
            usage.count_bytes(frame.data_ref().map_or(0, bytes::Bytes::len));
            frame
        }))
    }

    /// How long a stream must wait before it sends more, if the user exceeds its rate of bytes.
    pub fn pause(&self) -> Option<Duration> {
        let debt = self.bytes.as_ref()?.debt(Instant::now());
        Some(debt).filter(|debt| !debt.is_zero())
    }

    fn take(&self, slots: &Slots) -> Result<OwnedSemaphorePermit, Status> {
        let permit = Arc::clone(&slots.free).try_acquire_owned();
        permit.map_err(|_| self.refusal(slots.limit, slots.max as u64))
    }

    fn refusal(&self, limit: Limit, value: u64) -> Status {
        self.metrics.user_limit_reached(limit);
        let (user, key) = (&self.user, format!("limits.user_{limit}"));
        let text = format!("user `{user}` has reached its limit on this node, `{key}` = {value}");
        Reason::UserLimitReached.status(text, &[("limit", key), ("value", value.to_string())])
    }
}

/// A limit on what happens at the same time.
#[derive(Debug)]
struct Slots {
    limit: Limit,
    max: usize,
    free: Arc<Semaphore>,
}

impl Slots {
    fn new(limit: Limit, max: usize) -> Self {
        Self { limit, max, free: Arc::new(Semaphore::new(max)) }
    }
}

/// A limit on what happens per second.
#[derive(Debug)]
struct Rate {
    limit: Limit,
    per_second: u64,
    /// When everything that was used so far would have been used at exactly this rate.
    paid_at: Mutex<Instant>,
}

impl Rate {
    fn new(limit: Limit, per_second: u64) -> Self {
        Self { limit, per_second, paid_at: Mutex::new(Instant::now()) }
    }

    fn spend(&self, count: usize, now: Instant) {
        let nanos = (count as u64).saturating_mul(1_000_000_000) / self.per_second;
        let mut paid_at = self.paid_at.lock();
        *paid_at = (*paid_at).max(now) + Duration::from_nanos(nanos);
    }

    /// How long the user has to wait.
    fn debt(&self, now: Instant) -> Duration {
        self.paid_at.lock().saturating_duration_since(now).saturating_sub(BURST)
    }
}

#[cfg(test)]
mod tests {
    use tombolo_settings::defaults;

    use super::*;

    fn usage(limits: Limits) -> Arc<Usage> {
        UserLimits::new(&limits, &defaults(), Arc::default()).usage_of("app")
    }

    fn message<T>(result: Result<T, Status>) -> String {
        let status = result.err().expect("a refusal");
        assert_eq!(Reason::of(&status), Some(Reason::UserLimitReached));
        status.message().to_owned()
    }

    #[test]
    fn a_rate_allows_bursts_and_delays_after_more() {
        let (rate, start) = (Rate::new(BYTES, 100), Instant::now());
        rate.spend(100, start);
        assert_eq!(rate.debt(start), Duration::ZERO);
        rate.spend(500, start);
        assert_eq!(rate.debt(start), Duration::from_secs(5));
        // A long pause saves up no more than one burst.
        let later = start + Duration::from_secs(3600);
        rate.spend(300, later);
        assert_eq!(rate.debt(later), Duration::from_secs(2));
    }

    #[tokio::test]
    async fn a_user_may_use_half_of_a_node_unless_configured_otherwise() {
        let by_default = usage(Limits { max_in_flight: 4, ..defaults() });
        let _running = [by_default.admit().unwrap(), by_default.admit().unwrap()];
        let refusal = message(by_default.admit());
        assert!(refusal.contains("user `app`"), "{refusal}");
        assert!(refusal.contains("`limits.user_in_flight` = 2"), "{refusal}");

        let configured = usage(Limits { user_in_flight: Some(1), ..defaults() });
        let running = configured.admit().unwrap();
        assert!(configured.admit().is_err());
        drop(running);
        assert!(configured.admit().is_ok());
    }

    #[tokio::test]
    async fn refused_requests_use_nothing() {
        let usage = usage(Limits { user_operations_per_second: Some(1), ..defaults() });
        usage.count_operations(1000);
        let rate = usage.operations.as_ref().unwrap();
        let before = *rate.paid_at.lock();
        assert!(message(usage.admit()).contains("`limits.user_operations_per_second` = 1"));
        assert_eq!(*rate.paid_at.lock(), before);
    }

    #[tokio::test]
    async fn transferred_bytes_count() {
        let usage = usage(Limits { user_bytes_per_second: Some(1000), ..defaults() });
        let body = usage.meter(Body::new(http_body_util::Full::from(vec![0; 5000])));
        assert!(usage.admit().is_ok());
        assert_eq!(body.collect().await.unwrap().to_bytes().len(), 5000);
        assert!(message(usage.admit()).contains("`limits.user_bytes_per_second` = 1000"));
    }

    #[test]
    fn a_stream_waits_until_its_user_is_within_the_rate() {
        let usage = usage(Limits { user_bytes_per_second: Some(1000), ..defaults() });
        assert_eq!(usage.pause(), None);
        usage.count_bytes(3_601_000);
        let pause = usage.pause().unwrap();
        assert!((Duration::from_secs(3000)..=Duration::from_secs(3600)).contains(&pause));
    }

    #[tokio::test]
    async fn watches_and_scans_have_limits_of_their_own() {
        let usage = usage(Limits { user_watches: Some(1), user_scans: 1, ..defaults() });
        let _watch = usage.admit_watch().unwrap();
        assert!(message(usage.admit_watch()).contains("`limits.user_watches` = 1"));
        let scan = usage.admit_scan(Instant::now()).await.unwrap();
        let refused = usage.admit_scan(Instant::now()).await;
        assert!(message(refused).contains("`limits.user_scans` = 1"));
        drop(scan);
        assert!(usage.admit_scan(Instant::now()).await.is_ok());
    }
}
