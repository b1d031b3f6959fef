//! What HTTP/JSON costs: the server's CPU time for a get, against that of a gRPC call.
//!
//! The region has one node, so that neither side forwards.

use crate::run::{Run, Target};
use crate::session::Session;
use crate::statistics::Spread;

const CLIENTS: u32 = 64;
const GOAL: f64 = 1.5;

/// Runs all measurements, and records the results in `session`.
///
/// # Errors
/// If the server does not start, or no operation of a measurement succeeds.
pub(crate) async fn measure(session: &mut Session) -> anyhow::Result<()> {
    let servers = session.environment.start_single_node(session.options.shards).await?;
    session.store_keys(&servers, session.puts(Target::Library, CLIENTS)).await?;
    for (round, &target) in session.options.turns(&[Target::Tombolo, Target::Http]) {
        session.measure(&servers, "gets", round, session.puts(target, CLIENTS).gets()).await?;
    }
    servers.stop().await
}

pub(crate) fn summary(runs: &[Run]) -> String {
    let of = |target| runs.iter().filter(move |run| run.target == target);
    let pairs = of(Target::Http).zip(of(Target::Tombolo));
    let ratios = Spread::of(pairs.filter_map(|(http, grpc)| Some(http.cpu? / grpc.cpu?)));
    let Some(Spread { min, median, max }) = ratios else { return String::new() };
    let verdict = if median <= GOAL { "met" } else { "missed" };
    format!(
        "CPU of a get over HTTP, {CLIENTS} clients: {median:.2} × ({min:.2} to {max:.2}) of a gRPC \
         call's; goal ≤ {GOAL} ×: {verdict}\n"
    )
}
