//! One measurement: its parameters, and its results in the form in which they are stored.
//!
//! The load generator (`src/tools/bench`) runs in its own process, so that it shares no threads with the
//! proxies and probes of this one. It is the same for every server, also for an older one.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Stdio;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context, ensure};
use clap::ValueEnum;
use serde::{Deserialize, Serialize};
use tokio::process::Command;

use crate::counters::Counters;
use crate::latency::Windows;
use crate::processors::Ticks;
use crate::servers::Servers;

/// Enough that a slow call does not delay others.
pub(crate) const OPEN_LOOP_CLIENTS: u32 = 1024;

/// Each run has its own seed, because a cache would profit from a repeated sequence of keys.
static NEXT_SEED: AtomicU64 = AtomicU64::new(1);

/// What is measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Target {
    /// Tombolo, with a gRPC call for each operation.
    Tombolo,
    /// Tombolo through its client library, whose calls share streams.
    Library,
    /// Tombolo through its HTTP/JSON API.
    Http,
    Etcd,
    /// A file to which one thread appends, with a sync after each append.
    Disk,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Operation {
    Put,
    Get,
    Commit,
    CommitAcross,
    Transfer,
    YcsbA,
    YcsbB,
    YcsbC,
    YcsbD,
    YcsbE,
    YcsbF,
}

impl Operation {
    /// The value of `--op`, or `ycsb-` and that of `--workload`.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Put => "put",
            Self::Get => "get",
            Self::Commit => "commit",
            Self::CommitAcross => "commit-across",
            Self::Transfer => "transfer",
            Self::YcsbA => "ycsb-a",
            Self::YcsbB => "ycsb-b",
            Self::YcsbC => "ycsb-c",
            Self::YcsbD => "ycsb-d",
            Self::YcsbE => "ycsb-e",
            Self::YcsbF => "ycsb-f",
        }
    }
}

impl Target {
    /// How the calls reach the server.
    pub(crate) fn path(self) -> &'static str {
        match self {
            Self::Tombolo => "gRPC calls",
            Self::Library => "Rust client",
            Self::Http => "HTTP",
            Self::Etcd => "etcd",
            Self::Disk => "synced appends",
        }
    }

    /// The value of `--target`.
    fn argument(self) -> &'static str {
        match self {
            Self::Tombolo | Self::Disk => "tombolo",
            Self::Library => "library",
            Self::Http => "http",
            Self::Etcd => "etcd",
        }
    }
}

/// The parameters of a measurement.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Load {
    pub(crate) target: Target,
    pub(crate) op: Operation,
    pub(crate) clients: u32,
    /// Calls per second; a closed loop if `None`.
    pub(crate) rate: Option<u32>,
    pub(crate) value_bytes: u32,
    pub(crate) keys: u64,
    pub(crate) warmup: u32,
    pub(crate) seconds: u32,
    /// Whether calls have a token with grants, instead of an administrator's certificate alone.
    pub(crate) has_token: bool,
    /// Worker threads of the load generator; one for each processor if `None`.
    pub(crate) generator_threads: Option<u16>,
    /// Whether it is for the servers of the baseline.
    pub(crate) is_baseline: bool,
}

impl Load {
    /// Puts of 256 bytes to 10,000 keys in a closed loop, after a warm-up of a second.
    pub(crate) fn puts(target: Target, clients: u32, seconds: u32) -> Self {
        Self {
            target,
            op: Operation::Put,
            clients,
            rate: None,
            value_bytes: 256,
            keys: 10_000,
            warmup: 1,
            seconds,
            has_token: false,
            generator_threads: None,
            is_baseline: false,
        }
    }

    /// The same load with gets.
    pub(crate) fn gets(self) -> Self {
        Self { op: Operation::Get, ..self }
    }

    /// The same load in an open loop.
    pub(crate) fn at_rate(self, operations_per_second: f64) -> Self {
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "measured rates are between 0 and some million"
        )]
        let rate = (operations_per_second as u32).max(1);
        Self { clients: OPEN_LOOP_CLIENTS, rate: Some(rate), ..self }
    }
}

/// The results of a measurement. Latencies are in microseconds.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Run {
    /// The part of the program that made this measurement. Only runs of one part are compared.
    pub(crate) part: String,
    /// Runs that are compared have the same round.
    pub(crate) round: u32,
    pub(crate) target: Target,
    pub(crate) op: Operation,
    pub(crate) clients: u32,
    pub(crate) rate: Option<u32>,
    pub(crate) value_bytes: u32,
    pub(crate) keys: u64,
    pub(crate) shards: u32,
    pub(crate) regions: usize,
    /// Whether the servers were those of the baseline.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_baseline: bool,
    /// Successful operations; 0 if unknown.
    #[serde(default)]
    pub(crate) operations: u64,
    /// Successful operations before the measurement.
    #[serde(default)]
    pub(crate) warmup_operations: u64,
    pub(crate) errors: u64,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) errors_by_reason: BTreeMap<String, u64>,
    /// Successful operations per second.
    pub(crate) throughput: f64,
    pub(crate) p50: u64,
    pub(crate) p99: u64,
    /// CPU time per operation of all servers.
    pub(crate) cpu: Option<f64>,
    /// The same of the server that used the most.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) busiest_cpu: Option<f64>,
    /// The same of the load generator.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) generator_cpu: Option<f64>,
    /// Bytes written to the disk per operation.
    pub(crate) disk_bytes: Option<f64>,
    /// Resident memory of the largest server: at the end, or its peak in the part of `store`.
    pub(crate) memory_bytes: Option<u64>,
    /// The 99th percentile of the time from a write's acknowledgement until another region shows it,
    /// without the network's delay.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) visible_p99: Option<u64>,
    /// Bytes between two regions per put, in both directions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) link_bytes: Option<f64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) counters: Option<Counters>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) windows: Option<Windows>,
    /// The share of the CPU time that the host of a virtual machine has given to others.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) stolen: Option<f64>,
    /// Not stored.
    #[serde(skip)]
    pub(crate) per_client: PerClient,
}

impl Run {
    /// A run without results yet.
    pub(crate) fn new(part: &str, round: u32, load: Load) -> Self {
        let Load { target, op, clients, rate, value_bytes, keys, is_baseline, .. } = load;
        Self {
            part: part.to_owned(),
            round,
            target,
            op,
            clients,
            rate,
            value_bytes,
            keys,
            shards: 0,
            regions: 1,
            is_baseline,
            operations: 0,
            warmup_operations: 0,
            errors: 0,
            errors_by_reason: BTreeMap::new(),
            throughput: 0.0,
            p50: 0,
            p99: 0,
            cpu: None,
            busiest_cpu: None,
            generator_cpu: None,
            disk_bytes: None,
            memory_bytes: None,
            visible_p99: None,
            link_bytes: None,
            counters: None,
            windows: None,
            stolen: None,
            per_client: PerClient::default(),
        }
    }
}

/// The fields that this program uses of the load generator's report.
#[derive(Debug, Deserialize)]
struct Report {
    operations: u64,
    warmup_operations: u64,
    errors: u64,
    errors_by_reason: BTreeMap<String, u64>,
    operations_per_second: f64,
    latency_us: Latency,
    cpu_us_per_operation: Cpu,
    disk_bytes_per_operation: Option<f64>,
    memory_bytes: Option<u64>,
    operations_per_client: PerClient,
}

/// The successful operations of the clients that had the least and the most.
#[derive(Clone, Copy, Debug, Default, PartialEq, Deserialize)]
pub(crate) struct PerClient {
    pub(crate) least: u64,
    pub(crate) most: u64,
}

#[derive(Debug, Deserialize)]
struct Latency {
    p50: u64,
    p99: u64,
}

#[derive(Debug, Deserialize)]
struct Cpu {
    servers: Option<f64>,
    busiest_server: Option<f64>,
    load_generator: Option<f64>,
}

/// Runs the load generator against the servers, whose data is on the disk of `data`.
///
/// # Errors
/// If no operation succeeds. Other failures are counted, and reported on standard error.
pub(crate) async fn measure(
    data: &Path,
    servers: &Servers,
    part: &str,
    round: u32,
    load: Load,
) -> anyhow::Result<Run> {
    let Load { target, op, clients, rate, value_bytes, keys, warmup, seconds, .. } = load;
    let program = std::env::current_exe().context("finding this executable")?;
    let mut command = Command::new(program);
    let op_name = op.name();
    let pids: Vec<String> = servers.pids().iter().map(u32::to_string).collect();
    command.args(["load", "--output", "json", "--target", target.argument()]);
    command.args(op_name.strip_prefix("ycsb-").map_or(["--op", op_name], |it| ["--workload", it]));
    let endpoints = if target == Target::Http { &servers.http_ports() } else { &servers.endpoints };
    command.args(["--endpoints", &endpoints.join(","), "--server-pids", &pids.join(",")]);
    command.arg("--disk").arg(data);
    for (name, value) in servers.tls_options() {
        command.args([name, &value]);
    }
    if let Some(threads) = load.generator_threads {
        command.env("TOKIO_WORKER_THREADS", threads.to_string());
    }
    if load.has_token {
        command.arg("--token-file").arg(servers.token_file());
    }
    let stored_keys = servers.stored_keys(value_bytes);
    let numbers = [
        ("--clients", u64::from(clients)),
        ("--value-bytes", u64::from(value_bytes)),
        ("--keys", keys),
        ("--stored-keys", stored_keys),
        ("--seed", NEXT_SEED.fetch_add(1, Ordering::Relaxed)),
        ("--warmup", u64::from(warmup)),
        ("--seconds", u64::from(seconds)),
    ];
    for (name, value) in numbers.into_iter().chain(rate.map(|rate| ("--rate", u64::from(rate)))) {
        command.args([name, &value.to_string()]);
    }
    // An interrupted measurement ends its process.
    command.stdin(Stdio::null()).kill_on_drop(true);
    let ticks = Ticks::read()?;
    let output = command.output().await.context("cannot start the load generator")?;
    ensure!(
        output.status.success(),
        "measuring {target:?} {op_name} with {clients} clients failed ({}): {}",
        output.status,
        String::from_utf8_lossy(&output.stderr).trim_end()
    );
    let report: Report = serde_json::from_slice(&output.stdout)
        .context("unexpected output of the load generator")?;
    if op == Operation::Get {
        servers.record_stored_keys(value_bytes, keys);
    }
    if report.errors > 0 {
        crate::progress::note(&format!(
            "{target:?} {op_name}, {clients} clients: {} failed: {:?}",
            report.errors, report.errors_by_reason
        ));
    }
    Ok(Run {
        shards: servers.shards,
        regions: servers.regions(),
        operations: report.operations,
        warmup_operations: report.warmup_operations,
        errors: report.errors,
        errors_by_reason: report.errors_by_reason,
        throughput: report.operations_per_second,
        p50: report.latency_us.p50,
        p99: report.latency_us.p99,
        cpu: report.cpu_us_per_operation.servers,
        busiest_cpu: report.cpu_us_per_operation.busiest_server,
        generator_cpu: report.cpu_us_per_operation.load_generator,
        disk_bytes: report.disk_bytes_per_operation,
        memory_bytes: report.memory_bytes,
        stolen: Some((Ticks::read()?.stolen_since(ticks) * 1e3).round() / 1e3),
        per_client: report.operations_per_client,
        ..Run::new(part, round, load)
    })
}
