//! Counters of the audit log.

use std::fmt;

use tombolo_metrics::{Collector, Counter, DescriptorEncoder, Exposition};

use crate::AuditLog;

/// Totals since the start of this node.
#[derive(Default)]
pub(crate) struct Counters {
    pub(crate) lines: Counter,
    pub(crate) bytes: Counter,
    pub(crate) lost: Counter,
    pub(crate) failures: Counter,
}

impl Collector for AuditLog {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut out = Exposition(encoder);
        let counters = self.counters();
        out.counter(
            "tombolo_audit_lines_total",
            "Lines written to the audit log",
            counters.lines.get(),
        )?;
        out.counter(
            "tombolo_audit_bytes_total",
            "Bytes written to the audit log",
            counters.bytes.get(),
        )?;
        out.counter(
            "tombolo_audit_lost_total",
            "Events that are missing in the audit log, because the disk was too slow or failed",
            counters.lost.get(),
        )?;
        out.counter(
            "tombolo_audit_failures_total",
            "Failed attempts to write the audit log",
            counters.failures.get(),
        )
    }
}
