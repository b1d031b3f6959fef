//! The tracer of a node, and the export of its spans over OTLP/gRPC.
//!
//! It uses OpenTelemetry's protocol, but not its SDK. The SDK does not tell how many spans it has
//! dropped, blocks a thread to shut down, and takes settings from the environment of the process.
//!
//! Invariants:
//! * Without `tracing.endpoint`, no connection is opened.
//! * Requests never wait for the receiver, and a stop waits for at most a second.
//!
//! Not here: making spans (`tombolo-trace`).

mod config;
mod encode;
mod export;

use std::{
    fmt,
    sync::{Arc, atomic::Ordering},
};

use anyhow::Context as _;
use tokio::{sync::mpsc, task::JoinHandle};
use tokio_util::sync::{CancellationToken, DropGuard};
use tombolo_metrics::{Collector, DescriptorEncoder, Exposition};
use tombolo_net::Security;
use tombolo_tasks::Tasks;
use tombolo_trace::{Sampling, Tracer};

pub use self::config::TracingConfig;
use self::export::{Exported, Exporter};
use crate::config::Config;

/// The spans that may wait for their export: about 4 MiB.
const QUEUE_SPANS_MAX: usize = 16_384;
const BAD_CERTIFICATES: &str = "cannot use the certificates in [tracing]";

/// Reads the certificates for the receiver, like the start of a node.
pub(crate) fn check_files(config: &TracingConfig) -> anyhow::Result<()> {
    config.tls_files().as_ref().map_or(Ok(()), Security::check_client).context(BAD_CERTIFICATES)
}

/// The tracer of a node, and its exporter.
pub(crate) struct Traces {
    metrics: TraceMetrics,
    /// The task, and what stops it.
    exporter: Option<(JoinHandle<Option<()>>, DropGuard)>,
}

impl Traces {
    /// Starts the exporter, if there is a receiver. It connects when it has spans.
    ///
    /// # Errors
    /// If the certificates cannot be used, or the address is invalid.
    pub(crate) fn start(config: &Config, tasks: &Tasks) -> anyhow::Result<Self> {
        let (settings, exported) = (&config.tracing, Arc::<Exported>::default());
        let Some(endpoint) = settings.endpoint.clone() else {
            let tracer = Tracer::new(None, config.log.slow_request);
            return Ok(Self { metrics: TraceMetrics { tracer, exported }, exporter: None });
        };
        let security = settings.tls_files().map(Security::of_client).transpose();
        let security = security.context(BAD_CERTIFICATES)?.unwrap_or_default();
        security.report_panics_to(tasks);
        let security = security.to_server(None);
        let channel = export::open(&endpoint, &security).context("cannot use tracing.endpoint")?;

        let (spans, queue) = mpsc::channel(QUEUE_SPANS_MAX);
        let (one_in, follows_callers) = (settings.sample_one_in, settings.follow_callers);
        let sampling = Sampling { one_in, follows_callers, spans };
        let tracer = Tracer::new(Some(sampling), config.log.slow_request);
        let metrics = TraceMetrics { tracer: tracer.clone(), exported: Arc::clone(&exported) };
        let resource = encode::resource(config);
        let exporter = Exporter { channel, endpoint, security, resource, tracer, exported };
        let (worker, stop) = (tasks.worker("trace export"), CancellationToken::new());
        let task = tasks.spawn("trace export", exporter.run(queue, worker, stop.clone()));
        Ok(Self { metrics, exporter: Some((task, stop.drop_guard())) })
    }

    pub(crate) fn tracer(&self) -> Tracer {
        self.metrics.tracer.clone()
    }

    pub(crate) fn metrics(&self) -> TraceMetrics {
        self.metrics.clone()
    }

    /// Exports the last spans, if the receiver is quick.
    pub(crate) async fn close(self) {
        if let Some((task, stop)) = self.exporter {
            drop(stop);
            // A panic is already reported.
            let _ = task.await;
        }
    }
}

/// The counters of slow requests and spans.
#[derive(Clone, Debug)]
pub(crate) struct TraceMetrics {
    tracer: Tracer,
    exported: Arc<Exported>,
}

impl Collector for TraceMetrics {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let (mut out, counts) = (Exposition(encoder), self.tracer.counts());
        out.counter(
            "tombolo_slow_requests_total",
            "Requests that took longer than log.slow_request, without the waits that they asked for",
            counts.slow_requests,
        )?;
        out.counter(
            "tombolo_trace_spans_exported_total",
            "Spans that the receiver of traces has accepted",
            self.exported.accepted.load(Ordering::Relaxed),
        )?;
        let failed = self.exported.failed.load(Ordering::Relaxed);
        let dropped = [(["queue_full"], counts.dropped_spans), (["export_failed"], failed)];
        out.each(["cause"], dropped).counter(
            "tombolo_trace_spans_dropped_total",
            "Spans that were lost because the receiver of traces was too slow or failed, by cause",
            |count| *count,
        )?;
        Ok(())
    }
}
