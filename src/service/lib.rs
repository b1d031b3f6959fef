//! The public API over gRPC, and health checks and metrics over HTTP.
//!
//! `api` contains the handlers, and `edge` what they share: the method table, admission, forwarding
//! and errors. `nodes` has the calls among the nodes of a region, and `holders` those among
//! regions. `core` and `shard` define the
//! semantics of requests.
//!
//! Invariants:
//! * No crate below this one uses types of the public protocol.
//! * Every error carries a [`reason::Reason`].
//! * No handler panics on input.

mod api;
mod config;
mod edge;
mod holders;
pub mod http;
mod merge;
pub mod metrics;
mod metrics_process;
mod metrics_tls;
mod nodes;

pub use api::{
    access::AccessApi, backup::BackupApi, cluster::ClusterApi, conflict::ConflictApi,
    debug::DebugApi, history::HistoryApi, kv::KvApi, namespace::NamespaceApi,
    overview::OverviewApi, region::RegionApi, watch::WatchApi,
};
pub use config::{AccessConfig, Limits, WatchConfig};
pub use edge::{
    access::Access,
    admission::Admission,
    audit::{AuditLayer, Auditor},
    forward::NodeChannels,
    gateway::Gateway,
    reason,
    router::{ClientRouter, ClientService},
    trace::TraceLayer,
    user_limits::UserLimits,
    wrong_port::WrongPort,
};
pub use holders::{HolderApi, lease::keep_leases};
pub use merge::{MergeMetrics, settle_with_functions};
pub use metrics_tls::TlsMetrics;
pub use nodes::{api::NodeApi, peer_monitor::PeerMonitor, protection::ProtectionReporter};
