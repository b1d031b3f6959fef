//! Metrics of requests, watches, the process and the binary.

mod latencies;
pub mod process;

use crate::{reason::Reason, user_limits::LIMITS};
use parking_lot::RwLock;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tombolo_metrics::{
    Collector, Counter, DescriptorEncoder, Exposition, Family, Gauge, Histogram, Info,
};
use tombolo_net::code_name;
use tonic::Code;

use self::latencies::Latencies;
pub use self::latencies::RequestCounts;
pub use self::process::count_dropped_log_line;

/// Upper bounds of the request duration buckets, in seconds.
const DURATION_BUCKETS: [f64; 14] =
    [0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];

/// The methods that read and write keys.
pub const READS: &[&str] = &["Get", "BatchGet", "Scan", "Query"];
pub const WRITES: &[&str] = &["Put", "Delete", "Mutate", "Commit", "Touch", "DeletePrefix"];

type Labels<const N: usize> = [(&'static str, &'static str); N];

/// Metrics of one node since its start.
#[derive(Debug)]
pub struct Metrics {
    requests: Family<Labels<3>, Counter>,
    durations: Family<Labels<1>, Histogram>,
    in_flight: Family<Labels<1>, Gauge>,
    waiting: Gauge,
    /// By the label `method`.
    methods: RwLock<BTreeMap<&'static str, Arc<MethodMetrics>>>,
    user_refusals: Family<Labels<1>, Counter>,
    pub scanned_records: Counter,
    watchers: Gauge,
    pub watch_events: Counter,
    pub watch_resets: Counter,
    pub watch_wakeups: Counter,
    pub watch_read_writes: Counter,
    watch_ends: Family<Labels<1>, Counter>,
}

/// The series of one method, so that its requests need not hash their labels.
#[derive(Debug)]
struct MethodMetrics {
    name: &'static str,
    in_flight: Gauge,
    duration: Histogram,
    /// The counter of successful requests, from the first one on.
    succeeded: OnceLock<Counter>,
    /// Requests that failed because of the cluster, not because of their content or their caller.
    faults: Counter,
    /// The other failed requests of clients.
    refusals: Counter,
    /// Without forwarded and redirected requests, which count on another node.
    of_clients: Latencies,
    requests: Family<Labels<3>, Counter>,
}

impl Default for Metrics {
    fn default() -> Self {
        let user_refusals = Family::default();
        for limit in LIMITS {
            // Creates the series, so that the first refusal is visible as an increase.
            drop(user_refusals.get_or_create(&[("limit", limit)]));
        }
        Self {
            requests: Family::default(),
            durations: Family::new_with_constructor(|| Histogram::new(DURATION_BUCKETS)),
            in_flight: Family::default(),
            waiting: Gauge::default(),
            methods: RwLock::default(),
            user_refusals,
            scanned_records: Counter::default(),
            watchers: Gauge::default(),
            watch_events: Counter::default(),
            watch_resets: Counter::default(),
            watch_wakeups: Counter::default(),
            watch_read_writes: Counter::default(),
            watch_ends: Family::default(),
        }
    }
}

impl Collector for Metrics {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut out = Exposition(encoder);
        out.metric(
            "tombolo_rpc_requests_total",
            "Completed requests, by gRPC code and reason (empty if OK)",
            &self.requests,
        )?;
        out.metric(
            "tombolo_rpc_duration_seconds",
            "Time from the arrival of a request to the start of its response",
            &self.durations,
        )?;
        out.metric("tombolo_rpc_in_flight", "Requests in progress", &self.in_flight)?;
        out.metric(
            "tombolo_rpc_waiting",
            "Requests that wait for their start, because the node's processors are busy",
            &self.waiting,
        )?;
        out.metric(
            "tombolo_user_limit_refusals_total",
            "Requests refused because their user had reached a limit, by limit",
            &self.user_refusals,
        )?;
        out.metric(
            "tombolo_scan_read_records_total",
            "Records that the scans of this node's clients have read from the shards",
            &self.scanned_records,
        )?;
        out.metric("tombolo_watchers", "Watchers that this node serves", &self.watchers)?;
        out.metric(
            "tombolo_watch_events_total",
            "Events sent to watchers, checkpoints included",
            &self.watch_events,
        )?;
        out.metric(
            "tombolo_watch_resets_total",
            "Times a watcher had to restart from a snapshot of a shard",
            &self.watch_resets,
        )?;
        out.metric(
            "tombolo_watch_wakeups_total",
            "Times a watcher was woken to look for changes",
            &self.watch_wakeups,
        )?;
        out.metric(
            "tombolo_watch_read_writes_total",
            "Writes read from change logs for watchers; those that keep up share one read",
            &self.watch_read_writes,
        )?;
        out.metric(
            "tombolo_watch_ends_total",
            "Ended watches, by reason (empty if the client ended the watch)",
            &self.watch_ends,
        )?;
        process::write(&mut out)?;
        out.metric(
            "tombolo_build_info",
            "Always 1; its labels describe the binary",
            &Info::new([("version", env!("CARGO_PKG_VERSION"))]),
        )
    }
}

impl Metrics {
    /// Counts a request until the guard is finished or dropped. `method` becomes a label, so it
    /// must be `other` for unknown methods.
    pub fn rpc(&self, method: &'static str) -> RpcGuard {
        let method = self.method(method);
        method.in_flight.inc();
        RpcGuard { method, started: Instant::now(), outcome: None, is_forwarded: false }
    }

    /// Counts a request in the backlog, until the result is dropped.
    pub(crate) fn rpc_waits(&self) -> impl Drop + '_ {
        struct Waiting<'a>(&'a Gauge);
        impl Drop for Waiting<'_> {
            fn drop(&mut self) {
                self.0.dec();
            }
        }
        self.waiting.inc();
        Waiting(&self.waiting)
    }

    fn method(&self, name: &'static str) -> Arc<MethodMetrics> {
        if let Some(method) = self.methods.read().get(name) {
            return Arc::clone(method);
        }
        let method = Arc::new(MethodMetrics {
            name,
            in_flight: self.in_flight.get_or_create_owned(&[("method", name)]),
            duration: self.durations.get_or_create_owned(&[("method", name)]),
            succeeded: OnceLock::new(),
            faults: Counter::default(),
            refusals: Counter::default(),
            of_clients: Latencies::new(),
            requests: self.requests.clone(),
        });
        Arc::clone(self.methods.write().entry(name).or_insert(method))
    }

    /// The number of successful reads of keys.
    pub fn reads(&self) -> u64 {
        let methods = self.methods.read();
        READS.iter().filter_map(|name| Some(methods.get(name)?.succeeded.get()?.get())).sum()
    }

    /// The number of requests that failed because of the cluster.
    pub fn faults(&self) -> u64 {
        self.methods.read().values().map(|method| method.faults.get()).sum()
    }

    /// The number of reads and writes of keys that were refused because of their content or their caller.
    pub fn refusals(&self) -> u64 {
        let methods = self.methods.read();
        READS.iter().chain(WRITES).filter_map(|name| Some(methods.get(name)?.refusals.get())).sum()
    }

    /// The requests that clients have sent to this node since the last call that `resets`.
    pub fn client_requests(&self, method: &str, resets: bool) -> Option<RequestCounts> {
        Some(self.methods.read().get(method)?.of_clients.read(resets))
    }

    pub(crate) fn user_limit_reached(&self, limit: &'static str) {
        self.user_refusals.get_or_create(&[("limit", limit)]).inc();
    }

    pub fn watch_started(&self) {
        self.watchers.inc();
    }

    /// `reason` is `None` if the client ended the watch.
    pub fn watch_ended(&self, reason: Option<Reason>) {
        self.watchers.dec();
        let reason = reason.map_or("", Reason::as_str);
        self.watch_ends.get_or_create(&[("reason", reason)]).inc();
    }
}

/// A request in progress. If it is dropped without a result, it counts as `CANCELLED` by the
/// client.
pub struct RpcGuard {
    method: Arc<MethodMetrics>,
    started: Instant,
    outcome: Option<(Code, Option<Reason>)>,
    is_forwarded: bool,
}

impl RpcGuard {
    /// Notes whether another node has sent the request.
    pub(crate) fn forwarded(mut self, is_forwarded: bool) -> Self {
        self.is_forwarded = is_forwarded;
        self
    }

    /// Adds the time that the request has waited before it was counted.
    pub(crate) fn after(mut self, waited: Duration) -> Self {
        self.started = self.started.checked_sub(waited).unwrap_or(self.started);
        self
    }

    /// Counts the request with this result.
    pub fn finish_with<T>(self, result: &Result<T, tonic::Status>) {
        match result {
            Ok(_) => self.finish_as(Code::Ok, None),
            Err(status) => self.finish_as(status.code(), Reason::of(status)),
        }
    }

    pub(crate) fn finish_as(mut self, code: Code, reason: Option<Reason>) {
        self.outcome = Some((code, reason));
    }
}

impl Drop for RpcGuard {
    fn drop(&mut self) {
        let (code, reason) = self.outcome.unwrap_or((Code::Cancelled, None));
        let MethodMetrics { name, in_flight, duration, succeeded, of_clients, requests, .. } =
            &*self.method;
        let is_fault = matches!(
            code,
            Code::Unavailable
                | Code::DeadlineExceeded
                | Code::ResourceExhausted
                | Code::Internal
                | Code::Unknown
                | Code::DataLoss
        );
        // A leader hint only redirects the client.
        if is_fault && reason != Some(Reason::NotLeader) {
            self.method.faults.inc();
        }
        let elapsed = self.started.elapsed();
        if !self.is_forwarded && reason != Some(Reason::NotLeader) {
            of_clients.record(elapsed, is_fault);
            if !is_fault && !matches!(code, Code::Ok | Code::Cancelled) {
                self.method.refusals.inc();
                of_clients.record_refusal(reason.map_or(code_name(code), Reason::as_str));
            }
        }
        let reason = reason.map_or("", Reason::as_str);
        in_flight.dec();
        duration.observe(elapsed.as_secs_f64());
        let labels = [("method", *name), ("code", code_name(code)), ("reason", reason)];
        match (code, reason) {
            (Code::Ok, "") => succeeded.get_or_init(|| requests.get_or_create_owned(&labels)).inc(),
            _ => requests.get_or_create(&labels).inc(),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::{SystemTime, UNIX_EPOCH};

    #[test]
    fn a_refusal_counts_once_on_the_node_that_the_client_called() {
        let metrics = Metrics::default();
        for reason in [Reason::CrossShardBatch, Reason::NotLeader, Reason::NoLeader] {
            let failed: Result<(), _> = Err(reason.status("", &[]));
            metrics.rpc("Commit").finish_with(&failed);
            metrics.rpc("Commit").forwarded(true).finish_with(&failed);
        }
        metrics.rpc("Commit").finish_with(&Ok(()));
        drop(metrics.rpc("Commit"));

        let counts = metrics.client_requests("Commit", true).unwrap();
        assert_eq!((counts.faults, counts.refusals), (1, [("CROSS_SHARD_BATCH", 1)].into()));
        assert!(metrics.client_requests("Commit", false).unwrap().refusals.is_empty());
        assert_eq!(metrics.refusals(), 1);
    }

    #[test]
    fn requests_are_counted_by_method_code_and_reason() {
        let metrics = Arc::new(Metrics::default());
        let refused: Result<(), _> = Err(Reason::KeyEmpty.status("no key", &[]));

        metrics.rpc("Put").finish_with(&refused);
        drop(metrics.rpc("Put"));
        let _open = metrics.rpc("Put");
        (0..2).for_each(|_| metrics.rpc("Get").finish_with(&Ok(())));

        let text = tombolo_metrics::render_one(metrics);
        for line in [
            "tombolo_rpc_requests_total{method=\"Put\",code=\"INVALID_ARGUMENT\",reason=\"KEY_EMPTY\"} 1",
            "tombolo_rpc_requests_total{method=\"Put\",code=\"CANCELLED\",reason=\"\"} 1",
            "tombolo_rpc_requests_total{method=\"Get\",code=\"OK\",reason=\"\"} 2",
            "tombolo_rpc_in_flight{method=\"Put\"} 1",
            "tombolo_rpc_duration_seconds_count{method=\"Put\"} 2",
        ] {
            assert!(text.contains(line), "{line} is not in:\n{text}");
        }
    }

    #[test]
    fn process_metrics_are_plausible() {
        let text = tombolo_metrics::render_one(Metrics::default());
        let value = |name: &str| -> f64 {
            let line = text.lines().find(|line| line.starts_with(&format!("{name} "))).unwrap();
            line.rsplit_once(' ').unwrap().1.parse().unwrap()
        };

        assert!(1e6 < value("process_resident_memory_bytes"));
        assert!(value("process_resident_memory_bytes") <= value("process_virtual_memory_bytes"));
        assert!(2.0 < value("process_open_fds"));
        assert!(value("process_open_fds") < value("process_max_fds"));
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs_f64();
        assert!((now - 3600.0..now + 5.0).contains(&value("process_start_time_seconds")));
    }
}
