//! What tracing costs: the servers' CPU time for a put when they sample 1 in 100, against that with
//! tracing off, and the latter against a baseline, if there is one.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::ensure;
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTraceServiceRequest, ExportTraceServiceResponse,
    trace_service_server::{TraceService, TraceServiceServer},
};
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status};

use crate::goals::path;
use crate::run::{Run, Target};
use crate::servers::{Environment, Servers};
use crate::session::Session;
use crate::statistics::Spread;

const CLIENTS: u32 = 64;
const TARGETS: [Target; 2] = [Target::Tombolo, Target::Library];

const BASELINE: &str = "the baseline";
const OFF: &str = "tracing off";
const SAMPLED: &str = "1 in 100 traced";

/// Counts exports, and discards them.
#[derive(Default)]
struct Receiver(AtomicUsize);

#[tonic::async_trait]
impl TraceService for Receiver {
    async fn export(
        &self,
        _: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        self.0.fetch_add(1, Ordering::Relaxed);
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

/// Runs all measurements, and records the results in `session`.
///
/// # Errors
/// If servers do not start, no operation of a measurement succeeds, or no trace arrives.
pub(crate) async fn measure(session: &mut Session) -> anyhow::Result<()> {
    let receiver = Arc::new(Receiver::default());
    let port = TcpIncoming::bind(([127, 0, 0, 1], 0).into())?;
    let address = port.local_addr()?;
    let service = TraceServiceServer::from_arc(Arc::clone(&receiver));
    let receiving = tokio::spawn(tombolo_net::server().serve_with_incoming(service, port));

    let settings = format!("[tracing]\nendpoint = \"{address}\"\nsample_one_in = 100\n");
    let mut environments = vec![(Environment { settings, ..session.environment.clone() }, SAMPLED)];
    for (environment, is_baseline) in session.environment.with_baseline() {
        environments.push((environment, if is_baseline { BASELINE } else { OFF }));
    }
    let mut sides = Vec::new();
    for (environment, part) in environments {
        sides.push((environment.start_tombolo(session.options.shards, 1).await?, part));
    }
    for target in TARGETS {
        for (round, (servers, part)) in session.options.turns(&sides) {
            session.measure_alone(servers, part, round, session.puts(target, CLIENTS)).await?;
        }
    }
    Servers::stop_all(sides.into_iter().map(|(servers, _)| servers)).await?;
    receiving.abort();
    ensure!(receiver.0.load(Ordering::Relaxed) > 0, "the servers have exported no trace");
    Ok(())
}

/// One line for each comparison, and each way to call the servers.
pub(crate) fn summary(runs: &[Run]) -> String {
    let mut lines = String::new();
    for (part, with, goal) in [(SAMPLED, OFF, "≤ 1.03 ×"), (OFF, BASELINE, "no difference")] {
        for target in TARGETS {
            let of = |part| runs.iter().filter(move |run| run.part == part && run.target == target);
            let ratios = of(part).zip(of(with)).filter_map(|(a, b)| Some(a.cpu? / b.cpu?));
            let Some(Spread { min, median, max }) = Spread::of(ratios) else { continue };
            lines += &format!(
                "CPU of a put, {}, {part} against {with}: {median:.3} × ({min:.3} to {max:.3}); \
                 goal: {goal}\n",
                path(target)
            );
        }
    }
    lines
}
