//! The CPU, memory and disk that this node uses.

use std::time::{Duration, Instant};

use tombolo_edge::metrics::process::{cpu_seconds, io_bytes, status_bytes};
use tombolo_proto::v1 as pb;

/// What the server knows of a node's resources.
pub struct Machine {
    pub memory_limit_bytes: u64,
    /// May block.
    pub cpu_limit_cores: fn() -> Option<f64>,
    /// May block.
    pub disk: Box<dyn Fn() -> DiskUse + Send + Sync>,
}

/// The files of a node, and the syncs of its Raft log since the start.
#[derive(Clone, Copy, Debug)]
pub struct DiskUse {
    pub used_bytes: u64,
    pub free_bytes: u64,
    pub syncs: u64,
    pub sync_time: Duration,
    /// Of the write in progress.
    pub write_age: Duration,
}

/// The totals at one time.
pub(super) struct Reading {
    at: Instant,
    cpu_seconds: Option<f64>,
    read_bytes: Option<f64>,
    written_bytes: Option<f64>,
    disk: DiskUse,
    /// The figures that are not rates.
    levels: pb::NodeResources,
}

impl Reading {
    /// May block.
    pub(super) fn of(machine: &Machine) -> Self {
        let disk = (machine.disk)();
        let levels = pb::NodeResources {
            cpu_limit_cores: (machine.cpu_limit_cores)(),
            memory_bytes: status_bytes("VmRSS:"),
            memory_limit_bytes: Some(machine.memory_limit_bytes),
            disk_used_bytes: Some(disk.used_bytes),
            disk_free_bytes: Some(disk.free_bytes),
            ..Default::default()
        };
        let (read_bytes, written_bytes) = (io_bytes("read_bytes:"), io_bytes("write_bytes:"));
        Self {
            at: Instant::now(),
            cpu_seconds: cpu_seconds(),
            read_bytes,
            written_bytes,
            disk,
            levels,
        }
    }

    pub(super) fn since(&self, before: &Self) -> pb::NodeResources {
        let seconds = (self.at - before.at).as_secs_f64().max(0.001);
        let rate =
            |total: fn(&Self) -> Option<f64>| Some((total(self)? - total(before)?) / seconds);
        let syncs = u32::try_from(self.disk.syncs - before.disk.syncs).unwrap_or(u32::MAX);
        let mean = (self.disk.sync_time - before.disk.sync_time).checked_div(syncs);
        let pending = Some(self.disk.write_age).filter(|it| !it.is_zero());
        pb::NodeResources {
            cpu_cores: rate(|it| it.cpu_seconds),
            disk_read_bytes_per_second: rate(|it| it.read_bytes),
            disk_written_bytes_per_second: rate(|it| it.written_bytes),
            disk_sync_seconds: mean.max(pending).map(|it| it.as_secs_f64()),
            ..self.levels
        }
    }
}
