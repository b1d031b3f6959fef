//! The tables of `ctl top`, `hot-keys`, `slow-requests` and `events`.

use std::{
    collections::BTreeSet,
    io::{Result, Write},
};

use indicatif::DecimalBytes;
use tombolo_client::proto as v1;

use crate::output::{KeyEncoding, label, show_seconds, show_timestamp, table, table_with_optional};

const SHARDS_MAX: usize = 10;
/// Shorter stages are only in the JSON.
const STAGE_SHARE_MIN: f64 = 0.05;

pub(super) fn load(load: &v1::GetLoadResponse, out: &mut dyn Write) -> Result<()> {
    let methods = load.methods.iter().map(|it| (it.method.as_str(), &it.requests));
    let rows =
        [("all reads", &load.reads), ("all writes", &load.writes)].into_iter().chain(methods);
    let rows = rows.map(|(name, requests)| {
        let it = requests.clone().unwrap_or_default();
        let times = [it.p50_seconds, it.p95_seconds, it.p99_seconds, it.max_seconds];
        let [p50, p95, p99, max] = times.map(|it| or_dash(it.map(time)));
        [name.to_owned(), rate(it.per_second), rate(it.errors_per_second), p50, p95, p99, max]
    });
    table(out, ["LAST MINUTE", "PER SECOND", "ERRORS/S", "P50", "P95", "P99", "MAX"], rows)?;
    writeln!(out)?;
    let refusals = load.methods.iter().flat_map(|method| {
        let reasons = method.requests.iter().flat_map(|it| &it.refusals_per_second);
        reasons.map(|(reason, it)| [method.method.clone(), reason.clone(), rate(*it)])
    });
    let refusals = BTreeSet::from_iter(refusals);
    if !refusals.is_empty() {
        table(out, ["REFUSED", "REASON", "PER SECOND"], refusals)?;
        writeln!(out)?;
    }
    requests(
        "NODE",
        load.nodes.iter().map(|it| (it.node_id.to_string(), [&it.reads, &it.writes])),
        out,
    )?;
    writeln!(out)?;
    let header =
        ["NODE", "LEADS", "CORES", "MEMORY", "DISK USED", "FREE", "READ", "WRITTEN", "SYNC"];
    table(out, header, load.nodes.iter().map(resources))?;
    writeln!(out)?;
    let total = load.shards.iter().map(|it| it.reads_per_second + it.writes_per_second).sum();
    let rows = load.shards.iter().take(SHARDS_MAX).map(|it| {
        let leader = (it.leader_node_id != 0).then(|| it.leader_node_id.to_string());
        let [reads, writes, share] = uses(it.reads_per_second, it.writes_per_second, total);
        [it.shard.to_string(), or_dash(leader), reads, writes, share]
    });
    table(out, ["SHARD", "LEADER", "KEY READS/S", "KEY WRITES/S", "SHARE"], rows)?;
    if SHARDS_MAX < load.shards.len() {
        writeln!(out, "and {} more; see -o json", load.shards.len() - SHARDS_MAX)?;
    }
    if !load.history.is_empty() {
        writeln!(out)?;
        requests(
            "TIME",
            load.history.iter().map(|it| (show_timestamp(it.time), [&it.reads, &it.writes])),
            out,
        )?;
    }
    Ok(())
}

/// A table of reads and writes.
fn requests<'a>(
    title: &str,
    rows: impl Iterator<Item = (String, [&'a Option<v1::RequestLoad>; 2])>,
    out: &mut dyn Write,
) -> Result<()> {
    let rows = rows.map(|(name, loads)| {
        let [reads, writes] = loads.map(|it| it.clone().unwrap_or_default());
        let p99 = |it: &v1::RequestLoad| or_dash(it.p99_seconds.map(time));
        let errors = rate(reads.errors_per_second + writes.errors_per_second);
        [name, rate(reads.per_second), p99(&reads), rate(writes.per_second), p99(&writes), errors]
    });
    table(out, [title, "READS/S", "READ P99", "WRITES/S", "WRITE P99", "ERRORS/S"], rows)
}

fn resources(node: &v1::NodeLoad) -> [String; 9] {
    let it = node.resources.unwrap_or_default();
    let size = |bytes| DecimalBytes(bytes).to_string();
    let flow = |bytes: f64| format!("{:.1} MB/s", bytes / 1e6);
    let memory = it.memory_bytes.zip(it.memory_limit_bytes);
    [
        node.node_id.to_string(),
        format!("{} of {}", node.shards_led, node.shards_hosted),
        or_dash(
            it.cpu_cores.zip(it.cpu_limit_cores).map(|(used, all)| format!("{used:.2} of {all}")),
        ),
        or_dash(memory.map(|(used, all)| format!("{} of {}", size(used), size(all)))),
        or_dash(it.disk_used_bytes.map(size)),
        or_dash(it.disk_free_bytes.map(size)),
        or_dash(it.disk_read_bytes_per_second.map(flow)),
        or_dash(it.disk_written_bytes_per_second.map(flow)),
        or_dash(it.disk_sync_seconds.map(time)),
    ]
}

pub(super) fn hot_keys(
    reply: &v1::ListHotKeysResponse,
    keys: KeyEncoding,
    out: &mut dyn Write,
) -> Result<()> {
    let rows = reply.keys.iter().map(|it| {
        let [reads, writes, share] =
            uses(it.reads_per_second, it.writes_per_second, reply.total_per_second);
        [
            it.namespace.clone(),
            keys.show(&it.key),
            it.shard.to_string(),
            reads,
            writes,
            share,
            it.samples.to_string(),
        ]
    });
    table(out, ["NAMESPACE", "KEY", "SHARD", "READS/S", "WRITES/S", "SHARE", "SAMPLES"], rows)
}

pub(super) fn slow_requests(requests: &[v1::SlowCall], out: &mut dyn Write) -> Result<()> {
    let rows = requests.iter().map(|it| {
        let long = it.stages.iter().filter(|stage| it.seconds * STAGE_SHARE_MIN <= stage.seconds);
        [
            show_timestamp(it.time),
            it.node_id.to_string(),
            format!("{}{}", it.method, if it.forwarded { " (forwarded)" } else { "" }),
            it.namespace.clone(),
            or_dash(it.shard.map(|it| it.to_string())),
            if it.reason.is_empty() { it.code.clone() } else { it.reason.clone() },
            time(it.seconds),
            Vec::from_iter(long.map(|it| format!("{} {}", it.stage, time(it.seconds)))).join(", "),
            it.trace_id.clone(),
        ]
    });
    let header =
        ["TIME", "NODE", "METHOD", "NAMESPACE", "SHARD", "RESULT", "TOOK", "STAGES", "TRACE"];
    table_with_optional(out, header, rows, &["TRACE"])
}

pub(super) fn events(events: &[v1::ClusterEvent], out: &mut dyn Write) -> Result<()> {
    let rows = events.iter().map(|it| {
        let severity = match it.severity() {
            v1::Severity::Unspecified => String::new(),
            severity => label(severity.as_str_name(), "SEVERITY_"),
        };
        [show_timestamp(it.time), it.kind.clone(), severity, it.text.clone()]
    });
    table_with_optional(out, ["TIME", "KIND", "SEVERITY", "EVENT"], rows, &["SEVERITY"])
}

/// Two rates, and their share of a total.
fn uses(reads: f64, writes: f64, total: f64) -> [String; 3] {
    let share = (total > 0.0).then(|| format!("{:.0}%", (reads + writes) / total * 100.0));
    [rate(reads), rate(writes), or_dash(share)]
}

fn rate(per_second: f64) -> String {
    let decimals = if 0.0 < per_second && per_second < 10.0 { 2 } else { 0 };
    format!("{per_second:.decimals$}")
}

pub(super) fn time(seconds: f64) -> String {
    if seconds < 0.01 { format!("{:.2}ms", seconds * 1000.0) } else { show_seconds(seconds) }
}

fn or_dash(text: Option<String>) -> String {
    text.unwrap_or_else(|| "-".to_owned())
}
