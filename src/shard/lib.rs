//! Shards: writes, reads at a chosen consistency level, commits over several shards, and watches.
//!
//! A [`Shard`] combines a Raft group, this node's replica of the data, and the node's clock. It
//! assigns timestamps, proposes commands, waits for frontiers, and tracks the progress of other
//! regions. Its larger subjects have types of their own: [`Commits`], [`Trust`], [`ShardPolicies`], [`Holders`],
//! [`PeerRegions`], [`WritesAtRisk`] and [`lease::Leases`]. [`Shards`] has the replicas of a node, and the catalog.
//!
//! Invariants:
//! * This crate does not determine the effect of a write: `tombolo_core::execute` does, on every
//!   replica.
//! * Dropping the future of a write does not cancel it once it is proposed.
//! * Only a leader assigns timestamps, and only if its clock agrees with most clocks of the region.
//!
//! Not here: gRPC (`tombolo-service`), links (`tombolo-replication`), Raft (`tombolo-consensus`), background
//! work on the data (`tombolo-upkeep`), and changes of the catalog, placement and splits (`tombolo-control`).

mod annex;
pub mod catalog;
mod catch_up;
mod commit;
mod damage;
mod dirty_namespaces;
mod duplicates;
mod erasure;
mod error;
mod feed;
mod headroom;
mod hub;
mod in_place;
mod index;
pub mod late;
mod ledger;
mod leftover;
mod lifetime;
mod locks;
mod merge;
mod metrics;
mod peers;
mod policy;
mod quota;
mod read;
mod readers;
mod recheck;
mod repairs;
mod replicated;
mod restock;
mod restore;
mod results;
mod risk;
mod role;
mod shard;
mod shards;
mod sizes;
mod split;
mod status;
mod stuck;
#[cfg(feature = "testing")]
pub mod testing;
mod trust;
pub mod witnesses;
mod write;

pub use commit::{Commits, Turn};
pub use damage::Damage;
pub use dirty_namespaces::DirtyNamespaces;
pub use error::ShardError;
pub use feed::{Event, FeedBatch, FeedHead, FeedReader, FeedRequest, Previous};
pub use headroom::Headroom;
pub use hub::WatchHub;
pub use merge::Settlement;
pub use metrics::Timings;
pub use peers::{Coverage, PeerFrontiers, PeerRegions, PeerSplit, PeerSplits};
pub use policy::{ShardPolicies, Urgent, holders::Holders, lease};
pub use quota::{Quota, QuotaKind, QuotaObstacle};
pub use read::{Consistency, end_of_prefix};
pub use readers::{readers_of, register_reader, release_readers};
pub use repairs::{IMPORT, NO_SOURCE, RepairLock, RepairLocks};
pub use restore::Restore;
pub use results::{AppliedPart, KeptResults};
pub use risk::{AtRisk, RiskSize, WritesAtRisk};
pub use role::Role;
pub use shard::{Revision, Shard};
pub use shards::{NotHere, Shards};
pub use status::{QuotaSizes, ShardStatus};
pub use stuck::STUCK_AGE;
pub use tombolo_consensus::{Balancer, Disks, Fence, FitNodes, Leadership, ReadError};
pub use tombolo_core::command::WriteOutcome;
pub use tombolo_topology::{
    Clock, ClockConfig, ClockError, LedgerConfig, NodeClock, PlacementConfig, RegionClock,
    RegionClockChange,
};
pub use trust::{StartCheck, Trust};
pub use write::{WriteReply, WriteTraces};
