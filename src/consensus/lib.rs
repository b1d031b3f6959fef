//! Raft groups, which replicate each shard to its hosts in the region. The only crate that uses
//! openraft.
//!
//! A node has one [`Consensus`] with a [`Group`] per replica. All groups share the node's log, data
//! store and connections, so that one sync, flush or TCP connection serves all of them. Callers
//! propose encoded commands ([`Group::propose`]), and confirm leadership before they read the store
//! ([`Group::read_barrier`]).
//!
//! Reading order: `types` (what is replicated), `log_store` and `state_machine` (openraft's
//! storage), `network` (its transport), `propose` and `reads` (the callers' interface), `lazy` (when
//! followers apply), `purge` and `snapshot` (log compaction), `bootstrap`, `quarantine`,
//! `regression`, `stuck` and `network::identity` (safety), `holes` and `doubt` (repair of a damaged
//! log), `rebuild` (of damaged files), `checks` and `healing` (of other damage),
//! `steward`, `ask_leader` and `dropped` (moves), `children` (splits), `balance` (placement of leaders),
//! `raft_core`, `group` and `node` (assembly).
//!
//! Invariants:
//! * openraft's types are never stored or sent: both formats are our own.
//! * An acknowledged command is in the synced logs of a majority, and applied on this node.
//! * If the Raft core of an open group stops, the node fails.
//! * A node never forgets a vote or the end of a log, even if it drops the replica.
//!
//! Not here: the meaning of commands (`tombolo-core`), retries, deadlines and sessions
//! (`tombolo-shard`), which nodes there should be (`tombolo_core::roster`), other regions.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests join their tasks"))]

mod ask_leader;
mod balance;
mod bootstrap;
mod checks;
mod children;
mod config;
mod disk_full;
mod doubt;
mod dropped;
mod fence;
mod force;
mod group;
mod healing;
mod holes;
mod lazy;
mod lease;
mod log_store;
mod metrics;
mod network;
mod node;
mod open_groups;
mod propose;
mod purge;
mod quarantine;
mod raft_core;
mod reads;
mod rebuild;
mod regression;
mod snapshot;
mod state_machine;
mod steward;
mod stuck;
#[cfg(feature = "testing")]
pub mod testing;
mod types;

pub use ask_leader::{LeaderAnswer, NoAnswer};
pub use balance::{Balancer, FitNodes, transfer_leaders};
pub use children::FirstMembers;
pub use config::{ConsensusConfig, PeerAddress, RaftConfig, RaftLogConfig};
pub use disk_full::Disks;
pub use dropped::{has_log, logged_shards};
pub use fence::Fence;
pub use group::{Group, Leadership, NotReadyReason};
pub use metrics::{CopyProgress, GroupMetrics};
pub use network::server::Server as RaftEndpoint;
pub use node::{Consensus, Serve, StartError};
pub use propose::{AppliedCommand, ProposeError};
pub use reads::{ReadBarrier, ReadError};
pub use tombolo_raftlog::{LogErasure, LogError, LogId};
