//! Hosts, and how their links and disks behave.

use std::{
    collections::BTreeSet, fmt, num::NonZeroU64, ops::RangeInclusive, path::PathBuf, time::Duration,
};

use serde::{Deserialize, Serialize};

/// A machine. It has a wall clock, links to the other hosts, and perhaps a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Host(pub usize);

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// One direction between two hosts.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Link {
    /// The delay of each packet is drawn from this range.
    pub delay: RangeInclusive<Duration>,
    /// The same for a further delay, while the link is slow.
    pub slowness: Option<RangeInclusive<Duration>>,
    /// The fraction of packets that are lost. TCP sends those again, so they only arrive late.
    pub loss: f64,
    /// All packets are held back.
    pub is_cut: bool,
    /// Without it, the link has no rate.
    pub bottleneck: Option<Bottleneck>,
    /// A directory that gets a file with the bytes of each connection.
    pub recording: Option<PathBuf>,
}

impl Default for Link {
    fn default() -> Self {
        let delay = Duration::from_micros(50)..=Duration::from_micros(500);
        Self { delay, slowness: None, loss: 0.0, is_cut: false, bottleneck: None, recording: None }
    }
}

/// A rate with a queue, which packets pass before their delay begins. While the queue is full, the
/// connections take turns, and the rest of their data waits in the senders.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Bottleneck {
    /// All links with the same id share the rate and the queue.
    pub id: usize,
    /// Only the data counts, and no headers.
    pub bits_per_second: NonZeroU64,
    /// The size of the queue, as the time that the link needs to send it.
    pub queue: Duration,
}

/// The counters of a [`Link`]. A packet has what a program has written in one turn, up to 64 KiB.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Traffic {
    pub packets: u64,
    /// The packets that were sent into a cut.
    pub held: u64,
    pub slowed: u64,
    pub lost: u64,
    pub delivered_bytes: u64,
    /// The connections that the sender had opened, and that were reset between these two hosts.
    pub resets: u64,
}

impl std::iter::Sum for Traffic {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        all.fold(Self::default(), |sum, it| Self {
            packets: sum.packets + it.packets,
            held: sum.held + it.held,
            slowed: sum.slowed + it.slowed,
            lost: sum.lost + it.lost,
            delivered_bytes: sum.delivered_bytes + it.delivered_bytes,
            resets: sum.resets + it.resets,
        })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum FileOperation {
    Read,
    /// Also a change of a file's length.
    Write,
    Sync,
    /// A file or directory is created, renamed or removed.
    Name,
}

/// How a disk behaves. A test may change this at any time.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DiskFaults {
    /// Writes that need more bytes fail with `ENOSPC`.
    pub capacity: u64,
    pub sync_time: RangeInclusive<Duration>,
    /// No sync returns.
    pub hangs: bool,
    /// Syncs succeed, but make nothing durable.
    pub ignores_syncs: bool,
    /// These fail with `EIO`.
    pub failing: BTreeSet<FileOperation>,
    /// The number of further operations, apart from reads, after which the host loses its power at the
    /// next one. It then becomes `None`.
    pub operations_until_power_cut: Option<u64>,
}

impl Default for DiskFaults {
    fn default() -> Self {
        Self {
            capacity: 1 << 40,
            sync_time: Duration::from_micros(400)..=Duration::from_millis(2),
            hangs: false,
            ignores_syncs: false,
            failing: BTreeSet::new(),
            operations_until_power_cut: None,
        }
    }
}
