//! The report of a measurement, as text and JSON.
//!
//! Invariant: the JSON always contains every field. Fields may be added, but not removed.

use std::collections::BTreeMap;
use std::io::{self, Write};

use anyhow::bail;
use hdrhistogram::Histogram;
use serde::Serialize;

use crate::args::{BenchArgs, name_of};
use crate::driver::Run;
use crate::workload::Kind;

/// The configuration and the results of a measurement.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// `tombolo`, `library` or `etcd`.
    pub target: String,
    /// As in `--op`; `mixed` for a workload.
    pub op: String,
    /// Percentage of gets.
    pub reads_percent: u32,
    pub clients: u32,
    /// Requested calls per second; null in a closed loop.
    pub rate: Option<u32>,
    /// Number of HTTP/2 connections.
    pub connections: usize,
    pub value_bytes: u32,
    /// Number of distinct keys.
    pub keys: u64,
    /// Duration of the measurement.
    pub seconds: f64,
    /// Successful calls.
    pub operations: u64,
    pub operations_per_second: f64,
    /// Latency of successful calls.
    pub latency_us: Latency,
    /// Failed calls.
    pub errors: u64,
    pub errors_by_reason: BTreeMap<String, u64>,
    pub cpu_us_per_operation: CpuPerOperation,
    /// Bytes written to the disk given with `--disk`; null without it, or if unknown.
    pub disk_bytes_per_operation: Option<f64>,
    /// Resident memory of the largest process given with `--server-pids` at the end; null without them.
    pub memory_bytes: Option<u64>,
    /// The operations of a mixed run separately; otherwise empty.
    pub by_operation: Vec<OperationReport>,
    /// Successful calls of the warm-up, which no other field includes.
    pub warmup_operations: u64,
    pub operations_per_client: PerClient,
    /// As in `--workload`; null without it.
    pub workload: Option<String>,
}

/// The successful calls of the clients that had the least and the most.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct PerClient {
    pub least: u64,
    pub most: u64,
}

/// The results of one operation in a mixed run.
#[derive(Clone, Debug, Serialize)]
pub struct OperationReport {
    /// `put`, `get`, `insert`, `scan` or `read-modify-write`.
    pub op: &'static str,
    pub operations: u64,
    pub latency_us: Latency,
}

/// Percentiles, in microseconds.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Latency {
    pub mean: f64,
    pub p50: u64,
    pub p90: u64,
    pub p99: u64,
    pub p99_9: u64,
    pub max: u64,
}

/// CPU time per successful call, in microseconds.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct CpuPerOperation {
    /// The processes given with `--server-pids` together; null without them.
    pub servers: Option<f64>,
    /// Null if unknown.
    pub load_generator: Option<f64>,
    /// The one of `servers` that used the most; null without them.
    pub busiest_server: Option<f64>,
}

impl Latency {
    fn of(histogram: &Histogram<u64>) -> Self {
        Self {
            mean: tenths(histogram.mean()),
            p50: histogram.value_at_quantile(0.5),
            p90: histogram.value_at_quantile(0.9),
            p99: histogram.value_at_quantile(0.99),
            p99_9: histogram.value_at_quantile(0.999),
            max: histogram.max(),
        }
    }
}

impl Report {
    /// # Errors
    /// The failures, if no call succeeded.
    pub(crate) fn new(args: &BenchArgs, connections: usize, run: &Run) -> anyhow::Result<Self> {
        let all = run.tally.latencies(None)?;
        let errors_by_reason: BTreeMap<String, u64> =
            run.tally.failures.iter().map(|(failure, &count)| (failure.0.clone(), count)).collect();
        if all.is_empty() {
            bail!("no call succeeded: {}", list(&errors_by_reason));
        }
        let seconds = run.elapsed.as_secs_f64();
        let per_call = |total: Option<u64>| total.map(|it| tenths(it as f64 / all.len() as f64));
        let separate = match (args.workload, args.reads_percent()) {
            (Some(mix), _) => mix.shares().iter().map(|it| it.0).collect(),
            (None, 0 | 100) => Vec::new(),
            (None, _) => vec![Kind::Put, Kind::Get],
        };
        let mut by_operation = Vec::new();
        for kind in separate {
            let histogram = run.tally.latencies(Some(kind))?;
            let (operations, latency_us) = (histogram.len(), Latency::of(&histogram));
            by_operation.push(OperationReport { op: kind.name(), operations, latency_us });
        }
        let server_cpu = || run.servers.iter().map(|it| it.cpu_us);
        Ok(Self {
            target: name_of(args.target),
            op: name_of(args.operation()),
            reads_percent: args.reads_percent(),
            clients: args.clients,
            rate: args.rate,
            connections,
            value_bytes: args.value_bytes,
            keys: args.keys,
            seconds: (seconds * 1000.0).round() / 1000.0,
            operations: all.len(),
            operations_per_second: tenths(all.len() as f64 / seconds),
            latency_us: Latency::of(&all),
            errors: errors_by_reason.values().sum(),
            errors_by_reason,
            cpu_us_per_operation: CpuPerOperation {
                servers: per_call(server_cpu().reduce(u64::saturating_add)),
                load_generator: per_call(run.generator_cpu_us),
                busiest_server: per_call(server_cpu().max()),
            },
            disk_bytes_per_operation: per_call(run.disk_bytes),
            memory_bytes: run.servers.iter().map(|it| it.memory_bytes).max(),
            by_operation,
            warmup_operations: run.tally.warmup_operations,
            operations_per_client: PerClient {
                least: run.successes.iter().copied().min().unwrap_or(0),
                most: run.successes.iter().copied().max().unwrap_or(0),
            },
            workload: args.workload.map(name_of),
        })
    }

    pub(crate) fn write_table(&self, out: &mut (dyn Write + Send)) -> io::Result<()> {
        let Self { target, op, clients, connections, keys, value_bytes, .. } = self;
        let op = self.workload.as_ref().map_or_else(|| op.clone(), |mix| format!("workload {mix}"));
        let width = self.by_operation.iter().map(|it| it.op.len()).fold(9, usize::max);
        writeln!(
            out,
            "{target} {op}: {clients} clients, {connections} connections, {keys} keys, \
             values of {value_bytes} B, {:.1} s",
            self.seconds
        )?;
        writeln!(
            out,
            "{:>9.0} operations/s ({} operations)",
            self.operations_per_second, self.operations
        )?;
        writeln!(
            out,
            "{:<width$} {:>9} {:>9} {:>9} {:>9} {:>9} {:>9}",
            "latency", "mean", "p50", "p90", "p99", "p99.9", "max"
        )?;
        let separate = self.by_operation.iter().map(|it| (it.op, it.latency_us));
        for (name, latency) in std::iter::once(("ms", self.latency_us)).chain(separate) {
            let Latency { mean, p50, p90, p99, p99_9, max } = latency;
            write!(out, "{name:<width$} {:>9.3}", mean / 1000.0)?;
            for micros in [p50, p90, p99, p99_9, max] {
                write!(out, " {:>9.3}", micros as f64 / 1000.0)?;
            }
            writeln!(out)?;
        }
        if self.workload.is_some() {
            let counts = self.by_operation.iter().map(|it| format!("{} {}", it.op, it.operations));
            writeln!(out, "operations by kind: {}", Vec::from_iter(counts).join(", "))?;
        }
        let PerClient { least, most } = self.operations_per_client;
        writeln!(out, "operations of one client: {least} to {most}")?;
        let cpu = self.cpu_us_per_operation;
        let show = |time: Option<f64>| time.map_or("unknown".to_owned(), |us| format!("{us} us"));
        writeln!(
            out,
            "CPU per operation: servers {}, load generator {}",
            show(cpu.servers),
            show(cpu.load_generator)
        )?;
        if let Some(micros) = cpu.busiest_server {
            writeln!(out, "CPU per operation of the busiest server: {micros} us")?;
        }
        if let Some(bytes) = self.disk_bytes_per_operation {
            writeln!(out, "disk writes per operation: {bytes:.0} B")?;
        }
        if let Some(bytes) = self.memory_bytes {
            writeln!(out, "memory of the largest server: {} MiB", bytes >> 20)?;
        }
        let reasons = list(&self.errors_by_reason);
        writeln!(out, "errors: {}{}", self.errors, if self.errors == 0 { "" } else { ": " })?;
        if self.errors > 0 {
            writeln!(out, "  {reasons}")?;
        }
        Ok(())
    }
}

fn list(reasons: &BTreeMap<String, u64>) -> String {
    let list: Vec<String> =
        reasons.iter().map(|(reason, count)| format!("{reason} ({count})")).collect();
    if list.is_empty() { "no call was completed".to_owned() } else { list.join(", ") }
}

fn tenths(value: f64) -> f64 {
    (value * 10.0).round() / 10.0
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::Instant;

    use super::*;
    use crate::args::tests::parse;
    use crate::tally::Tally;
    use crate::target::Failure;
    use crate::usage::Usage;

    fn run(puts_ms: &[u64], gets_ms: &[u64], failures: u64) -> Run {
        let mut tally = Tally::default();
        let start = Instant::now();
        for (kind, all) in [(Kind::Put, puts_ms), (Kind::Get, gets_ms)] {
            for &millis in all {
                tally.record(kind, start, start + Duration::from_millis(millis), Ok(())).unwrap();
            }
        }
        for _ in 0..failures {
            tally.record(Kind::Get, start, start, Err(Failure::absent())).unwrap();
        }
        let elapsed = Duration::from_secs(2);
        let servers = vec![
            Usage { cpu_us: 90, memory_bytes: 5000 },
            Usage { cpu_us: 210, memory_bytes: 4000 },
        ];
        let successes = vec![2, 1];
        Run { tally, successes, elapsed, servers, disk_bytes: Some(900), generator_cpu_us: None }
    }

    #[test]
    fn json_contains_every_field() {
        let args = parse("--op put --clients 2 --target etcd").unwrap();
        let report = Report::new(&args, 2, &run(&[1, 1, 1], &[], 0)).unwrap();
        assert_eq!(
            serde_json::to_string(&report).unwrap(),
            r#"{"target":"etcd","op":"put","reads_percent":0,"clients":2,"rate":null,"connections":2,"#
                .to_owned()
                + r#""value_bytes":256,"keys":10000,"seconds":2.0,"operations":3,"#
                + r#""operations_per_second":1.5,"latency_us":{"mean":1000.0,"p50":1000,"p90":1000,"#
                + r#""p99":1000,"p99_9":1000,"max":1000},"errors":0,"errors_by_reason":{},"#
                + r#""cpu_us_per_operation":{"servers":100.0,"load_generator":null,"busiest_server":70.0},"#
                + r#""disk_bytes_per_operation":300.0,"memory_bytes":5000,"by_operation":[],"#
                + r#""warmup_operations":0,"operations_per_client":{"least":1,"most":2},"workload":null}"#
        );
    }

    #[test]
    fn a_mixed_run_reports_both_operations_and_all_errors() {
        let args = parse("--op mixed").unwrap();
        let report = Report::new(&args, 16, &run(&[2, 2], &[1], 4)).unwrap();
        let counts: Vec<_> = report.by_operation.iter().map(|it| (it.op, it.operations)).collect();
        assert_eq!(counts, [("put", 2), ("get", 1)]);
        assert_eq!((report.operations, report.errors), (3, 4));
        let mut table = Vec::new();
        report.write_table(&mut table).unwrap();
        let table = String::from_utf8(table).unwrap();
        assert!(table.contains("key not found (4)") && table.contains("\nget "), "{table}");
    }

    #[test]
    fn a_workload_reports_its_operations_even_if_none_succeeded() {
        let report = Report::new(&parse("--workload f").unwrap(), 1, &run(&[], &[1], 0)).unwrap();
        assert_eq!(
            (report.op.as_str(), report.workload.as_deref(), report.reads_percent),
            ("mixed", Some("f"), 50)
        );
        let mut table = Vec::new();
        report.write_table(&mut table).unwrap();
        let table = String::from_utf8(table).unwrap();
        assert!(table.starts_with("tombolo workload f: "), "{table}");
        assert!(table.contains("by kind: get 1, read-modify-write 0\n"), "{table}");
    }

    #[test]
    fn a_run_without_success_is_an_error_with_the_reasons() {
        let args = parse("--op get").unwrap();
        let error = Report::new(&args, 1, &run(&[], &[], 4)).unwrap_err();
        assert_eq!(error.to_string(), "no call succeeded: key not found (4)");
    }
}
