//! The sinks of the workload `sink`: one process in each region, which is killed again and again, and
//! delivers to a webhook of the harness that sometimes fails.

use crate::cluster::Cluster;
use crate::recorder::Recorder;
use crate::report::Violation;
use crate::workload::NAMESPACE;
use anyhow::anyhow;
use axum::extract::{DefaultBodyLimit, State};
use axum::http::StatusCode;
use axum::{Router, routing::post};
use bytes::Bytes;
use serde_json::{Value, json};
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tombolo_demo::processes::{Fleet, ProcessSpec, log_tail};
use tombolo_jepsen_check::{
    DELIVER, Delivered, Delivery, PEOPLE, Report, Verdict, check_deliveries,
};

/// Longer than most faults, so that a process has to outlast some.
const LIFETIME: Duration = Duration::from_secs(7);
/// Of this many requests, one fails before its events are stored, and one after that.
const FAILURE_PERIOD: u64 = 40;
/// Timeout from the convergence of the nodes until everything is delivered.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Dropping it kills the processes.
pub(crate) struct Sinks {
    /// Each is called like its region.
    names: Vec<String>,
    recorder: Arc<Recorder>,
    /// Whether the webhooks still store events.
    is_open: Arc<Mutex<bool>>,
    supervisors: Vec<AbortOnDropHandle<anyhow::Result<Infallible>>>,
}

struct Webhook {
    sink: String,
    recorder: Arc<Recorder>,
    is_open: Arc<Mutex<bool>>,
    requests: AtomicU64,
}

impl Sinks {
    /// No process is killed after `stop` is cancelled.
    pub(crate) async fn start(
        cluster: &Cluster,
        recorder: &Arc<Recorder>,
        stop: &CancellationToken,
    ) -> anyhow::Result<Self> {
        let (names, is_open) = (cluster.plan.holders(), Arc::new(Mutex::new(true)));
        let home = &cluster.first_host(&names[0])?.name;
        cluster.run(home, &["ctl", "namespace", "create", "sinks"]).await?;
        let mut supervisors = Vec::new();
        for region in &names {
            let webhook = Arc::new(Webhook {
                sink: region.clone(),
                recorder: Arc::clone(recorder),
                is_open: Arc::clone(&is_open),
                requests: AtomicU64::new(0),
            });
            let thread = cluster.client_thread(region)?;
            let listener = thread.run(TcpListener::bind("127.0.0.1:0")).await??;
            let url = format!("http://{}/", listener.local_addr()?);
            let router = Router::new().route("/", post(receive)).layer(DefaultBodyLimit::disable());
            // It ends with the thread.
            thread.spawn(
                axum::serve(listener, router.with_state(Arc::clone(&webhook))).into_future(),
            );

            // The receiver follows generations, so a new snapshot loses nothing.
            let run = [
                "sink",
                "run",
                region,
                "-n",
                NAMESPACE,
                "--instance",
                "only",
                "--webhook",
                &url,
                "--accept=loss",
            ];
            let nodes: Vec<_> =
                cluster.layout.nodes_of(region).map(|it| it.client.to_string()).collect();
            let (program, arguments) = cluster.command_line(region, nodes.join(","), &run)?;
            let log =
                cluster.first_host(region)?.directory.with_file_name(format!("sink-{region}.log"));
            let spec = ProcessSpec {
                name: region.clone(),
                program,
                arguments,
                log,
                worker_threads: Some(1),
            };
            supervisors.push(AbortOnDropHandle::new(tokio::spawn(supervise(
                spec,
                webhook,
                stop.clone(),
            ))));
        }
        Ok(Self { names, recorder: Arc::clone(recorder), is_open, supervisors })
    }

    /// Waits until the receivers have everything, or for the timeout, and ends the deliveries. The
    /// history must have the final contents of the nodes.
    pub(crate) async fn finish(mut self) -> anyhow::Result<()> {
        let deadline = Instant::now() + DELIVERY_TIMEOUT;
        loop {
            sleep(POLL_INTERVAL).await;
            if let Some(ended) = self.supervisors.iter_mut().find(|it| it.is_finished()) {
                let Err(error) = ended.await?;
                return Err(error);
            }
            // Otherwise, the history could end in the middle of repeated events.
            let mut is_open = self.is_open.lock().await;
            let mut report = Report::default();
            check_deliveries(&self.recorder.history()?, &self.names, &mut report);
            if report.verdict != Verdict::Invalid || deadline < Instant::now() {
                *is_open = false;
                return Ok(());
            }
        }
    }
}

/// Keeps a process running. One that has begun to deliver must not end by itself.
async fn supervise(
    spec: ProcessSpec,
    webhook: Arc<Webhook>,
    stop: CancellationToken,
) -> anyhow::Result<Infallible> {
    let (fleet, name) = (Fleet::new(vec![spec.clone()])?, &spec.name);
    let is_running = || fleet.state(name).is_ok_and(|state| state.pid().is_some());
    loop {
        let (requests, started) = (webhook.requests.load(Ordering::Relaxed), Instant::now());
        fleet.start(name).await?;
        while is_running() && (started.elapsed() < LIFETIME || stop.is_cancelled()) {
            sleep(POLL_INTERVAL).await;
        }
        if fleet.kill(name).await.is_ok() {
            webhook.recorder.record_fault("kill-sink", json!(name));
        } else if requests < webhook.requests.load(Ordering::Relaxed) {
            return Err(
                anyhow!("{name}: {}", log_tail(&spec.log)).context(Violation("a sink has ended"))
            );
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn receive(State(webhook): State<Arc<Webhook>>, body: Bytes) -> StatusCode {
    let turn = (webhook.requests.fetch_add(1, Ordering::Relaxed) + 1) % FAILURE_PERIOD;
    let Ok(events) = serde_json::from_slice::<Vec<Value>>(&body) else {
        return StatusCode::BAD_REQUEST;
    };
    let is_open = webhook.is_open.lock().await;
    if !*is_open || turn == 0 {
        return StatusCode::SERVICE_UNAVAILABLE;
    }
    let is_checked =
        |event: &Value| event["type"] != "snapshot_started" && !is_conflict_of_erasure(event);
    for event in events.into_iter().filter(is_checked) {
        // The checker rejects what is not a delivery. Registers have no conflicts.
        let delivery = parse(&webhook.sink, &event).map_or(event, |delivery| json!(delivery));
        webhook.recorder.record_fault(DELIVER, delivery);
    }
    if turn == FAILURE_PERIOD / 2 {
        StatusCode::SERVICE_UNAVAILABLE
    } else {
        StatusCode::NO_CONTENT
    }
}

/// Only one region writes a person's key, but every region deletes it for an erasure. Such a deletion is concurrent
/// with the others, and with a new value that was written before it arrived. That value must win.
fn is_conflict_of_erasure(event: &Value) -> bool {
    let region_of = |dot: &Value| Some(dot.as_str()?.split_once('.')?.0.to_owned());
    let writer = region_of(&event["source"]["dot"]);
    let beats_other_regions = event["beat"].as_array().is_some_and(|losers| {
        !losers.is_empty() && losers.iter().all(|loser| region_of(&loser["dot"]) != writer)
    });
    event["type"] == "conflict"
        && event["key"].as_str().is_some_and(|key| key.starts_with(PEOPLE))
        && (event["write"] == json!({"deleted": true})
            || (event["lost_to"].is_null() && beats_other_regions))
}

fn parse(sink: &str, event: &Value) -> Option<Delivery> {
    let (source, after) = (&event["source"], &event["after"]);
    let event = match event["type"].as_str()? {
        "snapshot_completed" => Delivered::SnapshotCompleted,
        "change" => {
            let (row, value) = match after {
                Value::Null => (&event["before"], None),
                _ => (after, Some(after["value_text"].as_str()?.trim_end().parse().ok()?)),
            };
            let dot = match (source["snapshot"].as_str()?, source["dot"].as_str()) {
                ("false", Some(dot)) => {
                    let parts = dot.split(['.', ':']).map(|part| part.parse().ok());
                    Some(parts.collect::<Option<Vec<u64>>>()?.try_into().ok()?)
                }
                _ => None,
            };
            Delivered::Change { key: row["key"].as_str()?.to_owned(), value, dot }
        }
        _ => return None,
    };
    let (shard, generation) = (source["shard"].as_u64()?, source["generation"].as_u64()?);
    Some(Delivery { sink: sink.to_owned(), shard, generation, event })
}
