//! The progress of a sink, for its log, its metrics and its stored report.

use std::{fmt, sync::Arc, time::Duration};

use axum::{
    Router,
    extract::Request,
    http::{StatusCode, header},
    routing::get,
};
use parking_lot::Mutex;
use tokio::{net::TcpListener, sync::mpsc};
use tombolo_metrics::{Collector, DescriptorEncoder, Exposition, Format, render_one};
use tombolo_net::sites::{check_host, check_origin};

use crate::{now_ms, status::Report};

const LOG_INTERVAL: Duration = Duration::from_secs(30);
const FOREIGN: &str = "pages of other sites may not read the metrics; use the sink's IP address, or add \
                       the name to --metrics-hosts\n";

/// Where a sink serves its metrics.
#[derive(Debug)]
pub struct MetricsPort {
    pub listener: TcpListener,
    /// The names that a request may have in `Host`, besides IP addresses and `localhost`.
    pub hosts: Vec<String>,
}

/// Shared by the parts of one sink.
#[derive(Clone, Debug)]
pub(crate) struct Monitor {
    name: Arc<str>,
    progress: Arc<Mutex<Progress>>,
    log: mpsc::Sender<String>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Progress {
    pub(crate) report: Report,
    /// Whether this process has the lease.
    pub(crate) is_active: bool,
    /// The time of the oldest write in the batch that is being delivered.
    pub(crate) pending_since_ms: Option<u64>,
    pub(crate) failures: u64,
    pub(crate) batch_size: u64,
    pub(crate) resets: u64,
    pub(crate) shards_in_snapshot: u64,
}

impl Progress {
    /// Grows while a batch is not acknowledged.
    pub(crate) fn lag_ms(&self) -> u64 {
        self.pending_since_ms.map_or(self.report.lag_ms, |since| now_ms().saturating_sub(since))
    }
}

impl Monitor {
    pub(crate) fn new(name: &str, log: mpsc::Sender<String>) -> Self {
        Self { name: name.into(), progress: Arc::default(), log }
    }

    /// Drops the line if the log is not being read.
    pub(crate) fn log(&self, line: String) {
        self.log.try_send(line).ok();
    }

    /// Waits for room in the log.
    pub(crate) async fn log_surely(&self, line: String) {
        self.log.send(line).await.ok();
    }

    /// Reports a failed attempt to deliver. Only the log has `next`.
    pub(crate) fn failed(&self, cause: String, next: &str) {
        self.log(format!("delivery failed: {cause}; {next}"));
        self.update(|it| {
            it.failures += 1;
            it.report.error = Some(cause);
        });
    }

    /// Replaces the warnings of the report, and logs the new ones.
    #[cfg(feature = "kafka")]
    pub(crate) fn warn(&self, warnings: Vec<String>) {
        let known = &mut self.progress.lock().report.warnings;
        for warning in warnings.iter().filter(|it| !known.contains(it)) {
            self.log(tombolo_text::Warning::Finding.of(warning));
        }
        *known = warnings;
    }

    pub(crate) fn succeeded(&self) {
        if self.progress.lock().report.error.take().is_some() {
            self.log("delivery works again".to_owned());
        }
    }

    pub(crate) fn update(&self, change: impl FnOnce(&mut Progress)) {
        change(&mut self.progress.lock());
    }

    pub(crate) fn report(&self) -> Report {
        let progress = self.progress.lock();
        Report { lag_ms: progress.lag_ms(), ..progress.report.clone() }
    }

    /// Logs the lag at intervals. Never returns.
    pub(crate) async fn log_progress(self) {
        loop {
            tokio::time::sleep(LOG_INTERVAL).await;
            let progress = self.progress.lock().clone();
            if progress.is_active {
                self.log(format!(
                    "delivered {} events; lag {:.1?}; {} shards in a snapshot",
                    progress.report.delivered,
                    Duration::from_millis(progress.lag_ms()),
                    progress.shards_in_snapshot
                ));
            }
        }
    }

    /// Serves `/metrics`.
    pub(crate) async fn serve(self, MetricsPort { listener, hosts }: MetricsPort) {
        let monitor = self.clone();
        let metrics = move |request: Request| {
            if check_host(&request, &hosts).and(check_origin(&request, &hosts)).is_err() {
                return std::future::ready(Err((StatusCode::FORBIDDEN, FOREIGN)));
            }
            let accept = request.headers().get(header::ACCEPT).and_then(|it| it.to_str().ok());
            let format = Format::accepted(accept.unwrap_or_default());
            let text = format.convert(render_one(monitor.clone()));
            std::future::ready(Ok(([(header::CONTENT_TYPE, format.content_type())], text)))
        };
        if let Err(error) =
            axum::serve(listener, Router::new().route("/metrics", get(metrics))).await
        {
            self.log(format!("metrics are no longer served: {error}"));
        }
    }
}

impl Collector for Monitor {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let progress = self.progress.lock().clone();
        let lag =
            |it: &Progress| it.is_active.then(|| Duration::from_millis(it.lag_ms()).as_secs_f64());
        Exposition(encoder)
            .each(["sink"], [([&self.name], progress)])
            .gauge("tombolo_sink_active", "Whether this process has the lease", |it| it.is_active)?
            .gauge("tombolo_sink_lag_seconds", "Age of the oldest write in the current batch", lag)?
            .counter(
                "tombolo_sink_events_total",
                "Events that the receiver has acknowledged",
                |it| it.report.delivered,
            )?
            .counter("tombolo_sink_failures_total", "Failed attempts to deliver", |it| it.failures)?
            .counter("tombolo_sink_shortened_total", "Events sent without some values", |it| {
                it.report.shortened
            })?
            .counter("tombolo_sink_skipped_total", "Skipped events", |it| it.report.skipped)?
            .counter("tombolo_sink_dead_letters_total", "Events stored as dead letters", |it| {
                it.report.dead_letters
            })?
            .gauge("tombolo_sink_warnings", "Current warnings about Kafka's topics", |it| {
                it.report.warnings.len() as u64
            })?
            .gauge("tombolo_sink_batch_size", "Current limit of events in a batch", |it| {
                it.batch_size
            })?
            .counter("tombolo_sink_resets_total", "Repeated snapshots of a shard", |it| it.resets)?
            .gauge("tombolo_sink_shards_in_snapshot", "Shards with an unfinished snapshot", |it| {
                it.shards_in_snapshot
            })?
            .gauge("tombolo_sink_shards_waiting", "Shards that wait for another region", |it| {
                it.report.shards_waiting
            })
            .map(drop)
    }
}
