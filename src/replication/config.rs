//! Settings of links: first those that operators can change, then the fixed ones.

use std::time::Duration;

use tombolo_settings::{
    GIB, KIB, Kind, MIB, Reporter, TIB, duration, format_duration, integer, settings,
};

settings! {
    /// Section `[replication]`.
    pub struct ReplicationConfig {
        /// Largest batch of changes sent to another region; batches are smaller on a slow link.
        pub max_batch_bytes: usize = integer(MIB, KIB..=64 * MIB),
        /// Largest amount of unacknowledged changes, per link and shard; at least one batch.
        pub in_flight_bytes: usize = integer(16 * MIB, KIB..=4 * GIB),
        /// Time without a link to a region, or behind a third region, after which its changes are pulled from another one.
        pub relay_after: Duration = duration("3s", "100ms"..="1h"),
        /// Shortest pause before a broken link is retried.
        pub retry_min: Duration = duration("100ms", "1ms"..="1h"),
        /// Longest pause before a broken link is retried; at least retry_min.
        pub retry_max: Duration = duration("5s", "1ms"..="1h"),
        /// A link that makes no progress for this long is reopened.
        pub watchdog: Duration = duration("30s", "1s"..="1h"),
        /// Changes kept for slow regions, per namespace and shard; older ones need a repair.
        pub change_log_bytes: u64 = integer(256 * MIB, KIB..=1024 * TIB),
        /// Whether to find the nodes of other regions also at addresses that are not in [[regions]]; turn it off if links must go through proxies.
        pub learn_addresses: bool = Kind::Bool.with_default(true),
        /// The regions that this one connects to directly; it reaches all others through them. Without any, it connects to all.
        pub neighbors: Vec<String> = Kind::Names.with_default(Vec::<String>::new()),
        /// Whether other regions cannot connect to this one, as behind NAT; it then opens their connections for them.
        pub dial_only: bool = Kind::Bool.with_default(false),
        /// Whether to compress the changes of a namespace together with its earlier ones; the lengths of packets can then reveal that values are similar. Users, tokens and namespaces with require_encryption are never compressed.
        pub shared_compression: bool = Kind::Bool.with_default(true),
        /// Approximate time between two comparisons of a shard with each region.
        pub repair_interval: Duration = duration("10m", "1s"..="365days"),
        /// Largest rate at which a repair copies from another region, per shard.
        pub repair_bytes_per_second: u64 = integer(32 * MIB, KIB..=TIB),
    }
}

impl ReplicationConfig {
    /// Checks the relations between keys.
    pub fn check(&self, report: &mut Reporter<'_>) {
        let (in_flight, batch) = (self.in_flight_bytes, self.max_batch_bytes);
        if in_flight < batch {
            report(
                "replication.in_flight_bytes",
                format!("{in_flight} is less than replication.max_batch_bytes of {batch}"),
                "allow at least one batch, or nothing is ever sent",
            );
        }
        if self.retry_max < self.retry_min {
            let (max, min) = (format_duration(self.retry_max), format_duration(self.retry_min));
            report(
                "replication.retry_max",
                format!("{max} is below replication.retry_min of {min}"),
                "raise it or lower retry_min",
            );
        }
    }
}

/// The time between two signs of life, and between two reports of a frontier that keeps advancing.
pub(crate) const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);
/// If another stream of its connection has the signs of life, a stream still shows after this time that its sender works.
pub(crate) const STREAM_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(120);
/// An unchanged report is repeated after this time, in case the peer could not use it.
pub(crate) const REPEAT_INTERVAL: Duration = Duration::from_secs(600);
/// For connecting, and for the first response of a peer.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The time between two passes over the namespaces of a stream.
pub(crate) const FRONTIER_INTERVAL: Duration = Duration::from_secs(1);
/// A leader without contact to a majority for this long may have been replaced, so it serves no
/// peer.
pub(crate) const QUORUM_AGE_MAX: Duration = Duration::from_secs(3);
/// After this time, the outcome of an ingest counts as unknown.
pub(crate) const INGEST_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a link waits for a peer that neither reads nor sends.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Messages queued between a task and its stream, in each direction.
pub(crate) const STREAM_MESSAGES_MAX: usize = 16;
/// Repairs that a node runs at a time.
pub(crate) const REPAIRS_MAX: usize = 2;
/// Namespaces that a node of a joining region copies at a time. Most are small, and only wait for round trips.
pub(crate) const SEEDS_MAX: usize = 32;
/// Routine comparisons that a node runs at a time, in addition to repairs.
pub(crate) const CHECKS_MAX: usize = 1;
/// Concurrent repairs of a node, in addition, of namespaces whose policy has a rate.
pub(crate) const PACED_REPAIRS_MAX: usize = 8;
/// Size of a merge. It is a small part of a log entry, so that local writes proceed in between. A
/// larger record is merged alone.
pub(crate) const MERGE_BYTES_MAX: usize = 256 << 10;
/// The size of the smallest merge. Each write of a client waits for at most one merge.
pub(crate) const LIVE_MERGE_BYTES_MAX: usize = 16 << 10;
/// Records in such a merge. Each costs a read of the store, however small it is.
pub(crate) const LIVE_MERGE_RECORDS_MAX: usize = 16;
/// Clients count as active for this long after a write.
pub(crate) const LIVE_WRITE_AGE_MAX: Duration = Duration::from_secs(1);
/// The pause after a merge that has delayed a client's write, as a multiple of the merge's duration. Merges are
/// in progress so rarely that they delay almost no write.
pub(crate) const LIVE_PAUSE_FACTOR: f64 = 32.0;
/// A repair that would take longer pauses less. Otherwise the source could trim its change log
/// again before the repair ends.
pub(crate) const LIVE_REPAIR_TIME_MAX: Duration = Duration::from_secs(300);
/// The longest pause after a merge. A merge that would cause a longer one was slow because the
/// machine was busy.
pub(crate) const MERGE_PAUSE_MAX: Duration = Duration::from_secs(1);
/// After this time, the outcome of a merge counts as unknown.
pub(crate) const MERGE_TIMEOUT: Duration = Duration::from_secs(30);
/// Size of the digests in one message.
pub(crate) const LEAF_PAGE_BYTES: usize = 64 << 10;
/// How long the source of a repair waits for a receiver that reads nothing, for example because its
/// rate is limited.
pub(crate) const REPAIR_STALL_TIMEOUT: Duration = Duration::from_secs(300);
