//! The task that sends spans to the receiver, one batch at a time.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use opentelemetry_proto::tonic::{
    collector::trace::v1::trace_service_client::TraceServiceClient, resource::v1::Resource,
};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep, timeout},
};
use tokio_util::sync::CancellationToken;
use tombolo_net::{ChannelConfig, ChannelError, ChannelSecurity};
use tombolo_tasks::{Failure, Worker};
use tombolo_trace::{Span, Tracer};
use tonic::{Code, Status, transport::Channel};

use super::encode;

const BATCH_SPANS_MAX: usize = 1024;
/// How long spans wait for others, unless a batch is full.
const BATCH_DELAY: Duration = Duration::from_millis(200);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Time limit for one attempt.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// The pauses before a batch is sent again.
const RETRY_PAUSES: [Duration; 2] = [Duration::from_millis(250), Duration::from_secs(1)];
/// Time limit for sending the last spans when the node stops.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// Dropped spans are logged at most once in this time.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Numbers of spans since the start of the node.
#[derive(Debug, Default)]
pub(super) struct Exported {
    pub(super) accepted: AtomicU64,
    pub(super) failed: AtomicU64,
}

pub(super) struct Exporter {
    pub(super) channel: Channel,
    pub(super) endpoint: String,
    pub(super) security: ChannelSecurity,
    pub(super) resource: Resource,
    pub(super) tracer: Tracer,
    pub(super) exported: Arc<Exported>,
}

/// A channel to the receiver, which connects on first use.
pub(super) fn open(endpoint: &str, security: &ChannelSecurity) -> Result<Channel, ChannelError> {
    // gRPC servers close the connections of clients that ping them often.
    let (connect_timeout, keep_alive_interval) = (CONNECT_TIMEOUT, None);
    ChannelConfig { connect_timeout, keep_alive_interval, ..ChannelConfig::default() }
        .open(endpoint, security)
}

impl Exporter {
    /// Exports spans until `stop` fires, and then the queued ones, if that is quick.
    pub(super) async fn run(
        mut self,
        mut spans: mpsc::Receiver<Span>,
        mut worker: Worker,
        stop: CancellationToken,
    ) {
        let mut batch = Vec::new();
        let export = async {
            let mut warning = Warning::default();
            loop {
                stop.run_until_cancelled(spans.recv_many(&mut batch, BATCH_SPANS_MAX)).await;
                if batch.len() < BATCH_SPANS_MAX {
                    stop.run_until_cancelled(sleep(BATCH_DELAY)).await;
                    let room = BATCH_SPANS_MAX - batch.len();
                    batch.extend(std::iter::from_fn(|| spans.try_recv().ok()).take(room));
                }
                if batch.is_empty() {
                    break;
                }
                let pass = worker.begin_pass();
                let result = self.export(&batch).await;
                batch.clear();
                // Expected: lost spans have their own warning, and do not make a region unhealthy.
                let failure = |cause| Failure::new(cause).expected_if(true);
                pass.check("export spans", result.as_ref().map_err(failure));
                warning.update(&self, result.err());
            }
        };
        let limit = async {
            stop.cancelled().await;
            sleep(FLUSH_TIMEOUT).await;
        };
        // Cancellation safe: the spans of an unfinished export are counted below.
        tokio::select! {
            () = export => {}
            () = limit => {}
        }
        let dropped = batch.len() + spans.len();
        if dropped > 0 {
            let endpoint = &self.endpoint;
            tracing::warn!(endpoint, dropped, "the last spans were not exported before the stop");
        }
    }

    /// Sends a batch, and counts its spans. The error says why some are lost.
    async fn export(&mut self, batch: &[Span]) -> Result<(), String> {
        let mut result = self.send(batch).await;
        for pause in RETRY_PAUSES {
            if !result.as_ref().is_err_and(|status| status.code() == Code::Unavailable) {
                break;
            }
            sleep(pause).await;
            result = self.send(batch).await;
        }
        let count = batch.len() as u64;
        let (failed, cause) = match result {
            Ok((rejected, cause)) => (rejected.min(count), cause),
            Err(status) => (count, status.message().to_owned()),
        };
        self.exported.accepted.fetch_add(count - failed, Ordering::Relaxed);
        self.exported.failed.fetch_add(failed, Ordering::Relaxed);
        if failed == 0 { Ok(()) } else { Err(cause) }
    }

    /// Makes one attempt. Returns the number of spans that the receiver has rejected, and why.
    async fn send(&mut self, batch: &[Span]) -> Result<(u64, String), Status> {
        let mut client = TraceServiceClient::new(self.channel.clone());
        let request = encode::request(&self.resource, batch);
        let Ok(response) = timeout(EXPORT_TIMEOUT, client.export(request)).await else {
            // Without pings, nothing else ends a connection to a host that has disappeared.
            if let Ok(channel) = open(&self.endpoint, &self.security) {
                self.channel = channel;
            }
            return Err(Status::deadline_exceeded("no response in time"));
        };
        let partial = response?.into_inner().partial_success.unwrap_or_default();
        Ok((u64::try_from(partial.rejected_spans).unwrap_or(0), partial.error_message))
    }
}

/// Logs that spans are dropped.
#[derive(Default)]
struct Warning {
    logged_at: Option<Instant>,
    /// The total at that time.
    logged: u64,
    /// Why the last failed export has failed, if one has since then.
    cause: Option<String>,
}

impl Warning {
    fn update(&mut self, exporter: &Exporter, failure: Option<String>) {
        self.cause = failure.or(self.cause.take());
        let failed = exporter.exported.failed.load(Ordering::Relaxed);
        let total = failed + exporter.tracer.counts().dropped_spans;
        if total == self.logged || self.logged_at.is_some_and(|at| at.elapsed() < WARNING_INTERVAL)
        {
            return;
        }
        let cause = self.cause.take();
        tracing::warn!(
            endpoint = exporter.endpoint,
            dropped = total - self.logged,
            cause = cause.as_deref().unwrap_or("the queue is full"),
            "spans were dropped: check the receiver, or raise tracing.sample_one_in"
        );
        (self.logged_at, self.logged) = (Some(Instant::now()), total);
    }
}
