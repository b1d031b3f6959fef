//! What Tombolo's servers do for an operation, counted by their metrics and by the kernel. Unlike
//! times, these counts hardly depend on other load on the machine.
//!
//! Invariant: a count that a server does not report is `None`, never 0.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::servers::Servers;
use crate::usage;

const ENTRIES: &str = "tombolo_raft_proposed_entries_total";
const SYNCS: &str = "tombolo_raft_log_syncs_total";
const APPENDS: &str = "tombolo_raft_appends_total";
const WRITTEN_KEYS: &str = "tombolo_store_written_keys_total";
const CACHE_MISSES: &str = "tombolo_rocksdb_block_cache_misses_total";

/// Counts for one operation, of all nodes together unless stated otherwise.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Counters {
    /// Proposed log entries.
    pub(crate) entries: Option<f64>,
    /// Of the Raft log.
    pub(crate) syncs: Option<f64>,
    /// Append messages with entries.
    pub(crate) appends: Option<f64>,
    pub(crate) empty_appends: Option<f64>,
    pub(crate) context_switches: Option<f64>,
    /// The system calls `read`, `write` and their variants.
    pub(crate) reads_and_writes: Option<f64>,
    /// Keys written to RocksDB on an average node.
    pub(crate) written_keys: Option<f64>,
    /// Blocks that RocksDB has read from files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) cache_misses: Option<f64>,
}

/// The servers' totals at one time.
#[derive(Debug, Default)]
pub(crate) struct Totals {
    nodes: usize,
    /// Of all nodes, concatenated.
    metrics: String,
    /// By thread id, because the count of a thread disappears when it ends.
    context_switches: Option<BTreeMap<u32, u64>>,
    reads_and_writes: Option<u64>,
}

impl Totals {
    /// `None` for other servers than Tombolo's, or if a node does not reply.
    pub(crate) async fn read(servers: &Servers) -> Option<Self> {
        servers.demo()?;
        let pids = servers.pids();
        let switches: Option<Vec<_>> = pids.iter().map(|&it| usage::context_switches(it)).collect();
        Some(Self {
            nodes: pids.len(),
            context_switches: switches.map(|all| all.into_iter().flatten().collect()),
            reads_and_writes: pids.iter().map(|&pid| usage::reads_and_writes(pid)).sum(),
            metrics: servers.metrics().await.ok()?,
        })
    }

    /// Divides the growth since `before` by a number of operations.
    pub(crate) fn since(&self, before: &Self, operations: u64) -> Counters {
        let per_operation = |count: f64| count / operations as f64;
        let metric = |name, label| {
            // A counter may be absent until it first grows.
            let start = sum(&before.metrics, name, label).unwrap_or(0.0);
            Some(per_operation(sum(&self.metrics, name, label)? - start))
        };
        let threads = self.context_switches.as_ref().zip(before.context_switches.as_ref());
        let context_switches = threads.map(|(now, then)| {
            let start = |thread| then.get(thread).copied().unwrap_or(0);
            now.iter().map(|(thread, count)| count.saturating_sub(start(thread))).sum::<u64>()
        });
        let calls = self.reads_and_writes.zip(before.reads_and_writes);
        Counters {
            entries: metric(ENTRIES, ""),
            syncs: metric(SYNCS, ""),
            appends: metric(APPENDS, r#"kind="entries""#),
            empty_appends: metric(APPENDS, r#"kind="empty""#),
            context_switches: context_switches.map(|count| per_operation(count as f64)),
            reads_and_writes: calls
                .map(|(now, then)| per_operation(now.saturating_sub(then) as f64)),
            written_keys: metric(WRITTEN_KEYS, "").map(|keys| keys / self.nodes as f64),
            cache_misses: metric(CACHE_MISSES, ""),
        }
    }
}

/// Adds the samples of a metric whose labels contain `label`. `None` if the metric has no samples.
pub(crate) fn sum(metrics: &str, name: &str, label: &str) -> Option<f64> {
    let value = |line: &str| {
        let rest = line.strip_prefix(name).filter(|rest| rest.starts_with(['{', ' ']))?;
        let (labels, value) = rest.rsplit_once(' ')?;
        if labels.contains(label) { value.parse::<f64>().ok() } else { Some(0.0) }
    };
    metrics.lines().filter_map(value).reduce(|a, b| a + b)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sum_has_only_the_samples_with_the_name_and_the_label() {
        let metrics = "# HELP a Help 9\na{kind=\"x\"} 1\na{kind=\"y\"} 2\na_more 4\na 8.5\n# EOF\n";

        assert_eq!(sum(metrics, "a", ""), Some(11.5));
        assert_eq!(sum(metrics, "a", "kind=\"y\""), Some(2.0));
        assert_eq!(sum(metrics, "a", "kind=\"z\""), Some(0.0));
        assert_eq!(sum(metrics, "b", ""), None);
    }

    #[test]
    fn counters_are_the_growth_for_each_operation_and_absent_ones_stay_absent() {
        let before = Totals {
            nodes: 2,
            metrics: format!("{SYNCS} 5\n{SYNCS} 5\n"),
            // Thread 2 ends, and thread 3 starts.
            context_switches: Some([(1, 100), (2, 1000)].into()),
            reads_and_writes: None,
        };
        let after = Totals {
            nodes: 2,
            metrics: format!("{SYNCS} 7\n{WRITTEN_KEYS} 30\n{SYNCS} 8\n{WRITTEN_KEYS} 30\n"),
            context_switches: Some([(1, 110), (3, 10)].into()),
            reads_and_writes: None,
        };

        let expected = Counters {
            syncs: Some(0.5),
            context_switches: Some(2.0),
            written_keys: Some(3.0),
            ..Counters::default()
        };
        assert_eq!(after.since(&before, 10), expected);
    }
}
