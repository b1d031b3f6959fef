//! Replication between regions. Every region pulls the writes of all others; there is no leader.
//!
//! The leader of each shard opens one stream to each peer region ([`Links`], `puller`) and sends
//! its frontier for every namespace. The peer's leader streams all changes above that frontier in
//! causal order, as they commit (`sender`, [`LinkServer`]). The receiver's frontier *is* the
//! cursor: the Raft entry that applies changes also advances it. So a crash or a failover repeats
//! at most one batch, never loses or duplicates a change, and there is no queue that could
//! overflow. If the peer has already trimmed its change log, Merkle trees find the differences
//! (`repair`). Both kinds of stream share the rate of their connection, urgent messages first (`transfer`).
//! Connections may lead through other regions, or be dialed from the far end (`tunnel`).
//!
//! Invariants:
//! * A change is applied only after everything that it depends on.
//! * An atomic batch is one change, and is applied as a whole.
//! * A region acknowledges only changes that it has applied and that a majority of its nodes has
//!   stored.
//! * The data of a namespace leaves and enters only through the `gate`, which obeys its policy.
//! * Only shards with the same id exchange data (`split`).
//! * Links never delay a local write: they only read committed data.
//!
//! Not here: applying changes (`tombolo_core::execute`), trimming (`tombolo_upkeep::Collector`).

use std::ops::RangeInclusive;

mod awaited;
mod call;
mod callers;
mod channels;
mod config;
mod folding;
mod gate;
mod lag;
mod leader_search;
mod links;
mod metrics;
mod puller;
mod receive_budget;
mod relay;
mod repair;
mod seed;
mod sender;
mod server;
mod split;
mod stall;
mod status;
#[cfg(feature = "testing")]
pub mod testing;
mod traces;
mod transfer;
mod tunnel;
mod wire;

pub use call::{CallOrder, RegionAttempts};
pub use callers::LinkCallers;
pub use channels::{LinkChannels, link_server};
pub use config::ReplicationConfig;
pub use lag::{Lag, lag_of};
pub use leader_search::{LeaderSearch, leader_hint, with_leader_hint};
pub use links::Links;
pub use metrics::LinkMetrics;
pub use repair::{
    cause::DifferenceCause,
    comparer::{CompareError, Comparer, Differences, KeyDifference},
};
pub use server::{LinkServer, admit_call, caller_of};
pub use split::must_split_first;
pub use stall::Stall;
pub use status::{
    LinkKey, LinkPhase, LinkStatus, LinkStatuses, RepairCounts, RepairProgress, SentBytes, Traffic,
};
pub use transfer::{Decompressor, LinkSpeed};
pub use wire::{identify_call, is_from_region};

/// The versions of the link protocol that this build supports. Two regions use the newest one that
/// both do.
pub const LINK_PROTOCOLS: RangeInclusive<u32> = 7..=7;
