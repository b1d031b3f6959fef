//! Counters of the audit log.

use std::{
    fmt,
    sync::atomic::{AtomicU64, Ordering},
};

use tombolo_metrics::{Collector, DescriptorEncoder, Exposition};

use crate::AuditLog;

/// Totals since the start of this node.
#[derive(Default)]
pub(crate) struct Counters {
    pub(crate) lines: AtomicU64,
    pub(crate) bytes: AtomicU64,
    pub(crate) lost: AtomicU64,
    pub(crate) failures: AtomicU64,
}

impl Collector for AuditLog {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut out = Exposition(encoder);
        let total = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let counters = self.counters();
        out.counter(
            "tombolo_audit_lines_total",
            "Lines written to the audit log",
            total(&counters.lines),
        )?;
        out.counter(
            "tombolo_audit_bytes_total",
            "Bytes written to the audit log",
            total(&counters.bytes),
        )?;
        out.counter(
            "tombolo_audit_lost_total",
            "Events that are missing in the audit log, because the disk was too slow or failed",
            total(&counters.lost),
        )?;
        out.counter(
            "tombolo_audit_failures_total",
            "Failed attempts to write the audit log",
            total(&counters.failures),
        )
    }
}
