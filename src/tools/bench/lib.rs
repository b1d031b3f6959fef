//! Load generator for Tombolo and etcd.
//!
//! By default a closed loop: each client has one call in flight, and sends the next one after the
//! reply. With `--rate`, calls start at fixed times, and their latency counts from these. All targets
//! use the same loop, gRPC stubs, number of connections, keys and values, so that a comparison of two
//! runs compares the servers.
//!
//! Invariants:
//! * Every call is counted: as a success with its latency, or as an error with its reason.
//! * A read of an absent key, or a scan that lacks keys, is an error: it is cheaper than the reads to measure.
//! * Calls in flight at the end of the measurement are awaited and counted, so that slow ones are
//!   not missed.
//!
//! Modules: `workload` chooses the calls, with `ycsb` and `zipf` for `--workload`, and `pace` their times.
//! `tombolo`, `library`, `http` and `etcd` send them, `driver` runs the clients, `tally` and `report` hold the
//! results, `usage` measures processes.
//!
//! Not here: starting servers and comparing runs (`scripts/bench`).

mod args;
mod driver;
mod etcd;
mod http;
mod library;
mod pace;
mod report;
mod tally;
mod target;
mod tombolo;
pub mod usage;
mod workload;
mod ycsb;
mod zipf;

use std::io::Write;

use anyhow::Context;

pub use args::{BenchArgs, EtcdMembers, OperationKind, OutputFormat, TargetKind};
pub use report::{CpuPerOperation, Latency, OperationReport, PerClient, Report};
pub use workload::key;
pub use ycsb::Mix;

use crate::target::Target;

#[doc(hidden)]
#[allow(unused_qualifications, clippy::allow_attributes_without_reason, reason = "generated")]
pub mod etcd_proto {
    include!("generated/etcdserverpb.rs");
}

/// Runs one measurement and prints its report to `out`.
///
/// # Errors
/// If the target is unreachable, the keys cannot be preloaded, or no call succeeds. Other failed
/// calls are part of the report.
pub async fn run(args: BenchArgs, out: &mut (dyn Write + Send)) -> anyhow::Result<()> {
    let report = measure(&args).await?;
    match args.output {
        OutputFormat::Json => {
            serde_json::to_writer(&mut *out, &report)?;
            writeln!(out)?;
        }
        OutputFormat::Table => report.write_table(out)?,
    }
    out.flush()?;
    Ok(())
}

/// Runs one measurement.
///
/// # Errors
/// As [`run`].
pub async fn measure(args: &BenchArgs) -> anyhow::Result<Report> {
    // Before any key is written.
    args.check()?;
    let preload = || Box::pin(library::preload(args));
    match args.target {
        TargetKind::Tombolo => {
            measure_target(&tombolo::connect(args).await?, preload(), args).await
        }
        TargetKind::Library => {
            measure_target(&library::connect(args).await?, preload(), args).await
        }
        TargetKind::Etcd => {
            let etcd = etcd::connect(args).await?;
            measure_target(&etcd, etcd::preload(&etcd, args), args).await
        }
        TargetKind::Http => {
            let http = http::connect(args)?;
            measure_target(&http, http::preload(&http, args), args).await
        }
    }
}

/// Awaits `preload` only if the run reads.
async fn measure_target(
    target: &impl Target,
    preload: impl Future<Output = anyhow::Result<()>>,
    args: &BenchArgs,
) -> anyhow::Result<Report> {
    if matches!(args.operation(), OperationKind::Get | OperationKind::Mixed) {
        preload.await.context("cannot preload the keys")?;
    }
    let run = driver::run(target, args).await?;
    Report::new(args, target.connections(), &run)
}
