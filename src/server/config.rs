//! The configuration of one server, as `tombolo server --config FILE` reads it.
//!
//! [`Config::load`] reads and checks it. It has five layers, of which each overrides the one
//! before: defaults, TOML file, environment (`TOMBOLO__SECTION__KEY`), `--set section.key=value`,
//! named flags. [`Origin`] is the layer that a value came from.
//!
//! Invariants:
//! * Each key is declared once, with its default, bounds and help text: in the crate that its
//!   section configures, or here. The example file and `docs/reference/config.md` are generated from
//!   them.
//! * An unknown key is an error in every layer.
//! * All problems are reported at once, each with its origin and a remedy.
//!
//! Not here: settings that can change while the cluster runs; they are replicated with namespaces.

mod cgroup;
mod check;
mod keys;
mod load;
mod memory;
mod storage;

use std::{path::PathBuf, time::Duration};

use tombolo_audit::AuditConfig;
use tombolo_consensus::{RaftConfig, RaftLogConfig};
use tombolo_core::{level, roster::ZONE_BYTES_MAX, token::SECRET_BYTES_MIN};
use tombolo_http::ApiConfig;
use tombolo_net::TlsConfig;
use tombolo_replication::ReplicationConfig;
use tombolo_service::{AccessConfig, Limits, WatchConfig};
use tombolo_settings::{Setting, TIB, Value, Values, duration, settings};
use tombolo_shard::{ClockConfig, LedgerConfig, PlacementConfig};

pub use crate::traces::TracingConfig;
pub(crate) use cgroup::cpu_limit;
pub use check::Problem;
pub use keys::{KEYS, documented_keys, render_markdown};
pub use load::{ConfigError, FlagValue, LoadedConfig, Origin, process_env};
pub(crate) use memory::budget_warning;
pub use storage::{KeySettings, Storage};
pub use tombolo_settings::{Key, Kind, Preset};

pub(crate) const BAD_CERTIFICATES: &str = "cannot use the certificates in [tls]";

const REGION: Kind = Kind::Name { max: 32 };
const NODE_ID: Kind = Kind::Integer { min: 1, max: u32::MAX as i64 };
const HOST: Kind = Kind::Text;
const SECRET: Kind = Kind::Secret { min_bytes: SECRET_BYTES_MIN };

settings! {
    /// The configuration of one server. Keys without a section come first.
    #[allow(rustdoc::broken_intra_doc_links, reason = "[[nodes]] is TOML")]
    pub struct Config {
        /// Cluster that this node belongs to; nodes reject connections from other clusters.
        pub cluster_id: String = Kind::Name { max: 64 }.required("demo-7f3a"),
        /// Turns a copy of a node, or of its configuration, into a node of a separate cluster with this id, which has no other regions. It cannot be undone.
        pub detach_as: Option<String> = Kind::Name { max: 64 }.optional("none", "staging"),
        /// Confirms that this region has moved to new addresses, and is no copy: a Raft or link address that one of its nodes has left. It has no effect after the move.
        pub moved_from: Option<String> = Kind::Address.optional("none", "10.0.0.1:7102"),
        /// Secret that authenticates the session tokens, contexts and page tokens of clients; the same on every node of every region.
        pub cluster_key: Option<Secret> =
            SECRET.optional("none: tokens can be forged", "a long random secret"),
        /// File with cluster_key in its first line and accepted_cluster_key, if any, in its second; lines that begin with # do not count.
        pub cluster_key_file: Option<PathBuf> =
            Kind::Text.optional("none", "/etc/tombolo/cluster.key"),
        /// Second key whose tokens are accepted, for the rotation of cluster_key.
        pub accepted_cluster_key: Option<Secret> =
            SECRET.optional("none", "another long random secret"),
        /// require: clients need tokens made with cluster_key. To add a key to a running cluster, first set accept on every node, which allows such tokens, then prefer, which also makes them.
        pub cluster_key_mode: ClusterKeyMode =
            Kind::Choice(&["accept", "prefer", "require"]).with_default("require"),
        /// Region of this node; one of [[regions]].
        pub region: String = REGION.required("us"),
        /// Number of this node; unique in its region and never reused; one of [[nodes]].
        pub node_id: u64 = NODE_ID.required(1),
        /// Zone of this node, such as a rack or an availability zone. Once every node has one, each shard is spread over the zones.
        pub zone: Option<String> = Kind::Name { max: ZONE_BYTES_MAX }.optional("the node's last zone, or none", "us-east-1a"),
        /// Data directory of this node; created at the first start. Without a file: tombolo-data.
        pub data_dir: PathBuf = Kind::Text.required("/var/lib/tombolo"),
        /// Number of shards with which the cluster is created; the same in every region, and unchanged after `ctl shards split`. If it is not set, an existing data directory keeps its number.
        pub shards: u16 = Kind::Integer { min: 1, max: 1024 }.with_default(3),
        /// Whether this region joins a running cluster: it starts empty and first copies all data.
        pub join: bool = Kind::Bool.with_default(false),
        /// Raft address of a node whose region this one joins at its first start, instead of creating one.
        pub join_at: Option<String> = Kind::Address.optional("none", "10.0.0.1:7102"),
        /// Whether other machines may connect although TLS, access control or the cluster key is missing: everyone who reaches a port can then read and change all data.
        pub insecure: bool = Kind::Bool.with_default(false),
        /// Host at which other machines reach this node. Only without [[nodes]], which has addresses.
        pub advertise: Option<String> = HOST.optional("the host of each listen address", "node-1.example.com"),
        /// Whether this node acts as the next version, which has one more release level; only for `tombolo drill`. The level of the region does not change.
        pub rehearse_upgrade: bool = Kind::Bool.with_default(false),
        /// Number of threads that serve requests. Disk work has threads of its own.
        pub worker_threads: Option<usize> =
            Kind::Integer { min: 1, max: 4096 }.optional("TOKIO_WORKER_THREADS, or one for each CPU; with up to 4 CPUs, half as many", 4),
        /// Memory budget of this node. Caches and buffers get shares of it, unless their own keys are set.
        pub memory_bytes: u64 = Kind::Size { min: memory::BUDGET_MIN, max: 4 * TIB }.optional(memory::DEFAULT_RULE, "4GiB"),
        pub listen: Listen,
        pub tls: TlsConfig,
        /// All nodes of this region, including this one, with the addresses for other nodes.
        pub nodes: Vec<Node> = Kind::Tables.required(""),
        /// All regions of the cluster, including this one; the same on every node of every region.
        pub regions: Vec<Region> = Kind::Tables.required(""),
        pub access: AccessConfig,
        pub api: ApiConfig,
        pub catalog: Catalog,
        pub placement: PlacementConfig,
        pub raft: RaftConfig,
        pub raft_log: RaftLogConfig,
        pub storage: Storage,
        pub replication: ReplicationConfig,
        pub ledger: LedgerConfig,
        pub watch: WatchConfig,
        pub limits: Limits,
        pub audit: AuditConfig,
        pub drain: Drain,
        pub log: Log,
        pub tracing: TracingConfig,
        pub clock: ClockConfig,
    }
}

settings! {
    /// The addresses that this process binds.
    pub struct Listen {
        /// Bind address of the client gRPC API.
        pub client: String = Kind::Listen.with_default("127.0.0.1:7101"),
        /// Bind address of the Raft port, for nodes of this region.
        pub raft: String = Kind::Listen.with_default("127.0.0.1:7102"),
        /// Bind address of the replication port, for other regions.
        pub link: String = Kind::Listen.with_default("127.0.0.1:7103"),
        /// Bind address of /livez, /readyz, /metrics and /admin, and of what api.http allows; keep it off public networks.
        pub http: String = Kind::Listen.with_default("127.0.0.1:7104"),
    }
}

settings! {
    /// One node of this region.
    pub struct Node {
        /// Number of the node.
        pub id: u64 = NODE_ID.required(1),
        /// Address of its client gRPC API.
        pub client: String = Kind::Address.required("127.0.0.1:7101"),
        /// Address of its Raft port.
        pub raft: String = Kind::Address.required("127.0.0.1:7102"),
        /// Address of its replication port.
        pub link: String = Kind::Address.required("127.0.0.1:7103"),
        /// Address of its HTTP port.
        pub http: String = Kind::Address.required("127.0.0.1:7104"),
    }
}

settings! {
    /// One region of the cluster.
    pub struct Region {
        /// Name of the region.
        pub name: String = REGION.required("us"),
        /// Number of the region, a part of every version that it writes; never changed or reused.
        pub number: u16 = Kind::Integer { min: 1, max: u16::MAX as i64 }.required(1),
        /// Replication addresses of the region's nodes.
        pub link: Vec<String> = Kind::Addresses.required(vec!["127.0.0.1:7103"]),
    }
}

settings! {
    /// Section `[catalog]`.
    pub struct Catalog {
        /// Region that creates and deletes namespaces, until `ctl region move-catalog` chooses one; the
        /// same on every node of every region.
        pub home: String = REGION.key(Preset::Derived("the region with the lowest number")),
    }
}

settings! {
    /// Section `[drain]`: how a node stops.
    pub struct Drain {
        /// Time between "not ready" and refusing requests, so that load balancers can react.
        pub initial_wait: Duration = duration("0s", "0s"..="1h"),
        /// Time limit for the drain after that wait.
        pub timeout: Duration = duration("10s", "100ms"..="1h"),
    }
}

settings! {
    /// Section `[log]`.
    pub struct Log {
        /// Format of log lines; auto: text if standard error is a terminal, otherwise JSON.
        pub format: LogFormat = Kind::Choice(&["auto", "text", "json"]).with_default("auto"),
        /// Levels, as in "info,tombolo_replication=debug"; PUT /admin/log-filter overrides it. The Raft library reports much that is normal while a node is down.
        pub filter: String = Kind::Text.with_default("info,openraft=error"),
        /// Reads and writes that take longer are logged with the time of each stage; 0s: none. Waits that the client has asked for do not count.
        pub slow_request: Duration = duration("1s", "0s"..="1h"),
    }
}

impl Listen {
    /// Each address with its key.
    pub(crate) fn ports(&self) -> [(&'static str, &str); 4] {
        [
            ("listen.client", &self.client),
            ("listen.raft", &self.raft),
            ("listen.link", &self.link),
            ("listen.http", &self.http),
        ]
    }
}

impl Config {
    /// This node's entry in [`Config::nodes`].
    ///
    /// `None` only for a `Config` that was changed after it was loaded.
    pub fn local_node(&self) -> Option<&Node> {
        self.nodes.iter().find(|node| node.id == self.node_id)
    }

    /// The code of the newest release level that this node supports.
    pub fn level(&self) -> u32 {
        level::supported(self.rehearse_upgrade, &self.cluster_id)
    }

    /// This node's region in [`Config::regions`].
    ///
    /// `None` only for a `Config` that was changed after it was loaded.
    pub fn local_region(&self) -> Option<&Region> {
        self.regions.iter().find(|region| region.name == self.region)
    }

    /// A commented TOML file with every key; required keys are set, the others show their default.
    pub fn example() -> String {
        keys::render_example()
    }
}

/// A string that is hidden in logs and in the output of `config show`.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(String);

impl Secret {
    /// The text itself.
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl From<&str> for Secret {
    fn from(text: &str) -> Self {
        Self(text.to_owned())
    }
}

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Secret(hidden)")
    }
}

impl Setting for Secret {
    fn read(values: &Values, path: &str) -> Option<Self> {
        values.get(path)?.as_str().map(Self::from)
    }
}

/// Which tokens of clients a node makes and accepts, if the cluster has a key.
///
/// Without a key, nodes derive one from the cluster's id, which anyone can do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterKeyMode {
    /// Accepts both keys, and uses the derived one.
    Accept,
    /// Accepts both keys, and uses the cluster's.
    Prefer,
    /// Accepts and uses only the cluster's key.
    Require,
}

impl Setting for ClusterKeyMode {
    fn read(values: &Values, path: &str) -> Option<Self> {
        match values.get(path).and_then(Value::as_str)? {
            "accept" => Some(Self::Accept),
            "prefer" => Some(Self::Prefer),
            "require" => Some(Self::Require),
            _ => None,
        }
    }
}

/// The format of log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    /// Text if standard error is a terminal, otherwise JSON.
    Auto,
    Text,
    Json,
}

impl Setting for LogFormat {
    fn read(values: &Values, path: &str) -> Option<Self> {
        match values.get(path).and_then(Value::as_str)? {
            "auto" => Some(Self::Auto),
            "text" => Some(Self::Text),
            "json" => Some(Self::Json),
            _ => None,
        }
    }
}
