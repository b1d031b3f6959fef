//! Settings of shards that operators can change.

use std::time::Duration;

use tombolo_core::{
    allocator::Limits,
    roster::{REPLICAS_MAX, REPLICAS_MIN},
};
use tombolo_settings::{KIB, Kind, MIB, TIB, defaults, duration, integer, settings};

settings! {
    /// Section `[ledger]`: limits on the conflicts that can be reviewed and settled.
    pub struct LedgerConfig {
        /// How long conflicts are kept in the ledger at least. One that nobody has reviewed stays
        /// until its value expires.
        pub retention: Duration = duration("7days", "1s"..="3650days"),
        /// Size of the ledger, per namespace and shard; beyond it, the oldest conflicts are removed
        /// early.
        pub bytes: u64 = integer(64 * MIB, KIB..=1024 * TIB),
    }
}

settings! {
    /// Section `[clock]`.
    pub struct ClockConfig {
        /// Largest difference between clocks. A leader that differs more from most nodes of its
        /// region accepts no writes; timestamps of other regions that are further ahead do not
        /// advance its clock.
        pub max_offset: Duration = duration("500ms", "1ms"..="1h"),
    }
}

settings! {
    /// Section `[placement]`: when and how fast replicas move between nodes, and shards split.
    pub struct PlacementConfig {
        /// Number of nodes that host each shard in a new region; `ctl placement replicas` changes it later.
        pub replicas: Option<u16> = Kind::Integer { min: REPLICAS_MIN.into(), max: REPLICAS_MAX.into() }
            .optional("3; 5 if the region is created with five or more nodes and without zones", 5),
        /// How long a node may be silent before other nodes get its replicas.
        pub down_after: Duration = duration("10m", "1s"..="365days"),
        /// The same for a drained node, if it is longer.
        pub drained_down_after: Duration = duration("1h", "1s"..="365days"),
        /// Rate limit for all snapshots that this node sends.
        pub bytes_per_second: u64 = integer(64 * MIB, KIB..=TIB),
        /// A node gets no replica that would fill its disk beyond this, unless every node must host every shard.
        pub max_disk_percent: u64 = integer(80, 1..=100),
        /// How long a node that has dropped a replica waits for further drops, before it rewrites its files to free the space.
        pub purge_delay: Duration = duration("10m", "0s"..="1h"),
        /// Rate limit for the copy with which this node prepares the split of a shard.
        pub split_bytes_per_second: u64 = integer(64 * MIB, KIB..=TIB),
        /// Time between the decision to split and the first seal, in which clients learn the new number of shards.
        pub split_delay: Duration = duration("10s", "0s"..="1h"),
        /// Whether this node treats clients' requests as if it had only the catalog's shard; for tests.
        pub ignore_local_replicas: bool = Kind::Bool.with_default(false),
    }
}

impl Default for PlacementConfig {
    fn default() -> Self {
        defaults()
    }
}

impl PlacementConfig {
    pub const fn limits(&self) -> Limits {
        let Self { down_after, drained_down_after, max_disk_percent, .. } = *self;
        Limits { down_after, drained_down_after, max_disk_percent }
    }
}
