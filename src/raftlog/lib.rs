//! The node's Raft log: segmented, checksummed, shared by all Raft groups.
//!
//! All groups share one log, so that one `fdatasync` makes the pending entries of all groups
//! durable. Each group has a [`Group`] handle. Appending stores the entries in memory, queues a job
//! for the writer thread, and returns without disk I/O.
//!
//! Modules:
//!
//! - `frame`, `segment`: the format on disk; `watermark`: a lower bound of what is durable, to
//!   detect data loss.
//! - `queue`, `writer`, `checkpoint`, `evacuate`: the writer thread and its state.
//! - `helper`: the thread for slow background work (zero-filling, recycling, watermark).
//! - `erasure`: deletes the files that have purged entries.
//! - `encryption`: the keys of segments; `renewal`: replaces the files that have an older data key.
//! - `index`, `cache`, `group`: the in-memory state of each group; reads.
//! - `recovery`, `scan`, `replay`, `window`: reading the log at start; `holes`, `doubt`: what damage
//!   leaves of it.
//!
//! Invariants:
//!
//! - **Order.** Callbacks run in submission order across all groups. `Ok` means that everything
//!   submitted before is durable, too.
//! - **No silent loss.** If damage may have taken an acknowledged entry, its group has a hole or is in
//!   doubt. Damage whose extent is unknown is a [`LogError`] with file, offset and remedy.
//! - **Fail stop.** After a failed write or sync, nothing is written or retried.
//!
//! Not here: Raft, the meaning of payloads, the decision to purge.

mod cache;
mod checkpoint;
mod doubt;
mod encryption;
mod erasure;
mod error;
mod evacuate;
mod frame;
mod group;
mod helper;
mod holes;
mod index;
mod log;
mod metrics;
mod queue;
mod recovery;
mod renewal;
mod replay;
mod scan;
mod segment;
mod types;
mod watermark;
mod window;
mod writer;

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a failed step of a test should stop it")]
mod failure_tests;

pub use encryption::decrypt_segment;
pub use erasure::LogErasure;
pub use error::LogError;
pub use group::{Callback, Group};
pub use holes::Hole;
pub use log::{Config, MAX_ENTRY_BYTES, RaftLog};
pub use metrics::LogMetrics;
pub use recovery::Recovery;
pub use types::{Entry, EntryKind, GroupState, Identity, LogId, Mark, Vote};
