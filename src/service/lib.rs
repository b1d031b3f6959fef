//! The public API over gRPC, and health checks and metrics over HTTP.
//!
//! This crate assembles the services, and exports what the server needs of the crates in its folder:
//! [`tombolo_admin`], [`tombolo_data`], [`tombolo_peers`] and [`tombolo_edge`]. Each uses only those after it.
//!
//! `core` and `shard` define the semantics of requests.
//!
//! Invariants:
//! * No crate below these uses types of the public protocol.
//! * Every error carries a [`reason::Reason`].
//! * No handler panics on input.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests join their tasks"))]

mod backend;
mod holder_api;
pub mod http;
mod questions;
mod router;

pub use backend::Backend;
pub use holder_api::HolderApi;
pub use questions::QuestionApi;
pub use router::{ClientRouter, ClientService, for_client_port, for_raft_port};
pub use tombolo_admin::{
    access::AccessApi,
    activity::{ActivityApi, ActivitySources, DiskUse, Machine},
    backup::BackupApi,
    cluster::{ClusterApi, encryption::Encryption},
    debug::DebugApi,
    erasure::ErasureApi,
    metrics::{
        encryption::EncryptionMetrics, placement::PlacementMetrics, split::SplitMetrics,
        tls::TlsMetrics,
    },
    namespace::NamespaceApi,
    overview::OverviewApi,
    region::RegionApi,
};
pub use tombolo_data::{
    conflict::ConflictApi,
    history::HistoryApi,
    kv::{KvApi, scan::host::PinApi},
    values::{
        Values,
        commit::clean_up_commits,
        merge::{MergeMetrics, settle_with_functions},
    },
    watch::WatchApi,
};
pub use tombolo_edge::{
    access::Access,
    admission::Admission,
    audit::{AuditLayer, Auditor},
    config::{AccessConfig, Limits, WatchConfig},
    forward::NodeChannels,
    gateway::Gateway,
    memory::MemoryMetrics,
    metrics, reason,
    trace::TraceLayer,
    user_limits::UserLimits,
    wrong_port::WrongPort,
};
pub use tombolo_peers::{
    node_api::NodeApi,
    nodes::{
        Nodes, allocate::place_shards, peer_monitor::PeerMonitor, protection::report_protection,
        splits::finish_splits, start_check::check_start,
    },
    regions::{lease::keep_leases, marks::copy_marks},
};
