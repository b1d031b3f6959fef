//! The layout of a demo: names, ports, directories, and each node's configuration file.
//!
//! The shape of a demo (cluster, regions, nodes, shards, ports) is stored in `demo.json` in its
//! data directory, so that a later start in the same directory reuses the data.
//!
//! Invariants:
//! * The regions, nodes, zones and shards of a data directory never change.
//! * A node uses four consecutive ports: client, raft, link, http.
//! * A node reaches its own region directly, and other regions only through proxies.
//! * All nodes authenticate tokens with the key in `cluster.key`, which only its owner can read.
//!
//! Not here: starting processes and proxies (`processes`, `network`).

use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tombolo_client::{ChannelSecurity, ClientConfig, TlsError};
use tombolo_core::{NodeId, roster::Roster};

use crate::certificates::{ADMIN, CONTEXTS_FILE, Certificates, TlsSection};
use crate::key_file::KeyFile;

/// First port of a demo, unless it is in use or another one is requested.
pub const FIRST_PORT: u16 = 7101;
pub const MAX_REGIONS: usize = 8;
/// Per region.
pub const MAX_NODES: u16 = 12;

/// Size of the change log per namespace and shard. Small, so that the tour can show a repair.
pub const CHANGE_LOG_BYTES: u64 = 256 << 10;
/// For [`LayoutOptions::settings`]: replicas move however full the one disk is that all nodes share.
/// Earlier releases refuse it.
pub const SHARED_DISK: &str = "\n[placement]\nmax_disk_percent = 100\n";
const PORTS_PER_NODE: u16 = 4;
/// Below the ports that the system assigns to outgoing connections.
const LAST_PORT: u16 = 32_000;
const SHAPE_FILE: &str = "demo.json";
const KEY_FILE: &str = "cluster.key";

/// The requested shape. Missing options are those of the data directory, or else the defaults.
#[derive(Clone, Debug, Default)]
pub struct LayoutOptions {
    /// Region names; the first is the catalog's home region.
    pub regions: Option<Vec<String>>,
    /// Nodes per region.
    pub nodes: Option<u16>,
    /// Nodes in each region but the first, if not as many.
    pub peer_nodes: Option<u16>,
    /// The zones, over which the nodes of each region are spread in turn.
    pub zones: Option<Vec<String>>,
    /// How many nodes found each region, if not all. The others join when they are started, which
    /// must be in order. Not stored.
    pub founders: Option<u16>,
    pub shards: Option<u16>,
    /// The first port.
    pub base_port: Option<u16>,
    /// Whether connections are encrypted.
    pub secure: bool,
    /// Whether each node of a new demo gets a master key. An existing demo stays as it is.
    pub encrypts_files: bool,
    pub tuning: Tuning,
    /// Further sections of each node's configuration, as TOML.
    pub settings: String,
}

/// The settings of the nodes, apart from their shape. Not stored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Tuning {
    /// Long timeouts, small buffers and one worker thread, because many nodes share one machine.
    #[default]
    Demo,
    /// The server's default settings, as in production.
    ServerDefaults,
}

/// The shape of a demo, stored in its data directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shape {
    pub cluster_id: String,
    /// Region names, ordered by region number, from 1.
    pub regions: Vec<String>,
    /// Nodes per region.
    pub nodes: u16,
    /// Nodes in each region but the first, if not as many.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peer_nodes: Option<u16>,
    /// Empty if the nodes have none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub zones: Vec<String>,
    pub shards: u16,
    /// The first port.
    pub base_port: u16,
    /// Whether connections are encrypted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub secure: bool,
    /// Whether each node has a master key.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub encrypts_files: bool,
}

impl Shape {
    /// The number of nodes in the region with this index.
    fn nodes_of(&self, region: usize) -> u16 {
        if region == 0 { self.nodes } else { self.peer_nodes.unwrap_or(self.nodes) }
    }

    fn port_count(&self) -> usize {
        let nodes: usize = (0..self.regions.len()).map(|it| usize::from(self.nodes_of(it))).sum();
        nodes * usize::from(PORTS_PER_NODE)
    }
}

/// The addresses and files of one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodePlan {
    /// For example `us-2`.
    pub name: String,
    pub region: String,
    /// From 1, unique within the region.
    pub node_id: u64,
    pub zone: Option<String>,
    /// gRPC for clients.
    pub client: SocketAddr,
    /// gRPC between nodes of a region.
    pub raft: SocketAddr,
    /// gRPC between regions.
    pub link: SocketAddr,
    /// Health and metrics.
    pub http: SocketAddr,
    /// Contains its configuration, log and data.
    pub directory: PathBuf,
}

impl NodePlan {
    fn addresses(&self) -> Addresses {
        let Self { client, raft, link, http, .. } = *self;
        Addresses { client, raft, link, http }
    }

    /// The Raft address in the node's data, if the demo had other ports before.
    fn moved_from(&self) -> Option<String> {
        let stored = std::fs::read(self.data_dir().join("peers/roster")).ok()?;
        let node = Roster::from_bytes(stored.into()).ok()?.nodes.remove(&NodeId(self.node_id))?;
        Some(node.addresses.raft).filter(|former| *former != self.raft.to_string())
    }

    #[must_use]
    pub fn config_path(&self) -> PathBuf {
        self.directory.join("tombolo.toml")
    }

    #[must_use]
    pub fn log_path(&self) -> PathBuf {
        self.directory.join("log")
    }

    #[must_use]
    pub fn data_dir(&self) -> PathBuf {
        self.directory.join("data")
    }

    /// Exists if the demo encrypts files.
    #[must_use]
    pub fn key_file(&self) -> KeyFile {
        KeyFile::beside(&self.data_dir())
    }
}

/// The names, ports and paths of a demo.
#[derive(Clone, Debug)]
pub struct Layout {
    pub shape: Shape,
    /// Absolute.
    pub data_dir: PathBuf,
    /// Ordered by region number, then by node id.
    pub nodes: Vec<NodePlan>,
    /// The key that authenticates tokens; [`Layout::load_or_create`] creates it.
    pub cluster_key_file: Option<PathBuf>,
    /// [`Layout::load_or_create`] creates them if connections are encrypted.
    pub certificates: Option<Certificates>,
    pub tuning: Tuning,
    /// As in [`LayoutOptions`].
    pub settings: String,
    founders: Option<u16>,
}

/// Why the requested layout is not possible.
#[derive(Debug, thiserror::Error)]
pub enum LayoutError {
    #[error("{0}")]
    Invalid(String),
    /// The data directory contains a demo with a different shape.
    #[error("{} contains a demo with {property} {existing}, not {requested}", data_dir.display())]
    Mismatch { data_dir: PathBuf, property: &'static str, existing: String, requested: String },
    #[error(
        "port {port}, needed for {node}, is in use; stop the program that has it, or choose another --base-port"
    )]
    PortInUse { port: u16, node: String },
    #[error("no {count} consecutive free ports between {FIRST_PORT} and {LAST_PORT}")]
    NoPorts { count: usize },
    #[error("{}: {source}", path.display())]
    File { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Certificate(#[from] tombolo_authority::Error),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error("{} is damaged: {source}", path.display())]
    Damaged { path: PathBuf, source: serde_json::Error },
}

impl Layout {
    /// Loads the layout of the demo in `data_dir`, an existing absolute path, or creates one.
    ///
    /// Checks that the ports are free, but does not reserve them.
    ///
    /// # Errors
    /// [`LayoutError`].
    pub fn load_or_create(data_dir: &Path, options: &LayoutOptions) -> Result<Self, LayoutError> {
        let path = data_dir.join(SHAPE_FILE);
        let shape = match read_shape(data_dir)? {
            Some(existing) => reuse(data_dir, existing, options)?,
            None => shape_with_free_ports(options)?,
        };
        let mut layout = Self::plan(data_dir, shape);
        layout.tuning = options.tuning;
        layout.founders = options.founders;
        layout.settings.clone_from(&options.settings);
        layout.check_ports()?;
        let key_file = data_dir.join(KEY_FILE);
        create_key(&key_file)
            .map_err(|source| LayoutError::File { path: key_file.clone(), source })?;
        layout.cluster_key_file = Some(key_file);
        if layout.shape.secure {
            layout.encrypt()?;
        }
        let json = serde_json::to_vec_pretty(&layout.shape)
            .map_err(|source| LayoutError::Damaged { path: path.clone(), source })?;
        std::fs::write(&path, json).map_err(|source| LayoutError::File { path, source })?;
        Ok(layout)
    }

    /// Assigns names, ports and paths, without I/O.
    #[must_use]
    pub fn plan(data_dir: &Path, shape: Shape) -> Self {
        let mut nodes = Vec::new();
        let mut port = shape.base_port;
        let mut next_address = || {
            let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
            port = port.saturating_add(1);
            address
        };
        for (index, region) in shape.regions.iter().enumerate() {
            let mut zones = shape.zones.iter().cycle();
            for number in 1..=shape.nodes_of(index) {
                let name = format!("{region}-{number}");
                nodes.push(NodePlan {
                    region: region.clone(),
                    node_id: u64::from(number),
                    zone: zones.next().cloned(),
                    client: next_address(),
                    raft: next_address(),
                    link: next_address(),
                    http: next_address(),
                    directory: data_dir.join(&name),
                    name,
                });
            }
        }
        let data_dir = data_dir.to_owned();
        Self {
            shape,
            data_dir,
            nodes,
            cluster_key_file: None,
            certificates: None,
            tuning: Tuning::Demo,
            settings: String::new(),
            founders: None,
        }
    }

    pub fn nodes_of<'a>(&'a self, region: &str) -> impl Iterator<Item = &'a NodePlan> {
        self.nodes.iter().filter(move |node| node.region == region)
    }

    /// The nodes in a zone of a region.
    ///
    /// # Errors
    /// If there are none.
    pub fn nodes_in_zone(&self, region: &str, zone: &str) -> Result<Vec<&NodePlan>, LayoutError> {
        let nodes =
            Vec::from_iter(self.nodes_of(region).filter(|it| it.zone.as_deref() == Some(zone)));
        if !nodes.is_empty() {
            return Ok(nodes);
        }
        let (regions, zones) = (self.shape.regions.join(", "), self.shape.zones.join(", "));
        Err(LayoutError::Invalid(match zones.is_empty() {
            true => "this demo has no zones; start one with --zones".to_owned(),
            false => format!(
                "no node is in zone `{zone}` of region `{region}`; the regions are {regions}, and the \
                 zones {zones}"
            ),
        }))
    }

    /// Whether a node belongs to its region from the start.
    pub(crate) fn is_founder(&self, node: &NodePlan) -> bool {
        self.founders.is_none_or(|count| node.node_id <= u64::from(count))
    }

    /// Creates certificates, so that configurations written later encrypt all connections.
    ///
    /// # Errors
    /// If a certificate cannot be written.
    pub fn encrypt(&mut self) -> Result<(), LayoutError> {
        let Self { data_dir, shape, nodes, .. } = self;
        self.certificates = Some(Certificates::prepare(data_dir, &shape.cluster_id, nodes)?);
        Ok(())
    }

    /// The file with a context for each region; `None` for a demo without certificates.
    #[must_use]
    pub fn contexts_file(&self) -> Option<PathBuf> {
        self.certificates.as_ref().map(|_| self.data_dir.join(CONTEXTS_FILE))
    }

    /// How clients connect to the nodes of a region.
    #[must_use]
    pub fn security(&self, region: &str) -> ChannelSecurity {
        let certificates = self.certificates.as_ref();
        certificates.map_or_else(ChannelSecurity::default, |it| it.to_region(region))
    }

    /// The configuration of a client of a region.
    pub(crate) fn client_config(&self, region: &str, deadline: Duration) -> ClientConfig {
        let endpoints = self.nodes_of(region).map(|node| node.client.to_string()).collect();
        let security = self.security(region);
        ClientConfig { endpoints, security, deadline, ..ClientConfig::default() }
    }

    /// Returns the configuration of a node, as TOML.
    ///
    /// # Errors
    /// None for a valid layout.
    pub fn config(&self, node: &NodePlan, proxies: &Proxies) -> Result<String, toml::ser::Error> {
        self.config_with(node, self.region_entries(&node.region, proxies), false)
    }

    /// Returns all regions, with the addresses at which the region `from` reaches them.
    pub(crate) fn region_entries(&self, from: &str, proxies: &Proxies) -> Vec<RegionEntry> {
        let entry = |(name, number): (&String, u16)| RegionEntry {
            name: name.clone(),
            number,
            link: if name == from {
                self.nodes_of(name).map(|peer| peer.link).collect()
            } else {
                proxies.get(&(from.to_owned(), name.clone())).cloned().unwrap_or_default()
            },
        };
        self.shape.regions.iter().zip(1u16..).map(entry).collect()
    }

    fn config_with(
        &self,
        node: &NodePlan,
        regions: Vec<RegionEntry>,
        join: bool,
    ) -> Result<String, toml::ser::Error> {
        let entry = |peer: &NodePlan| NodeEntry { id: peer.node_id, addresses: peer.addresses() };
        let peers = || self.nodes_of(&node.region);
        let is_listed = |peer: &&NodePlan| self.is_founder(peer) || peer.node_id == node.node_id;
        let home = regions.first().map(|region| region.name.clone()).unwrap_or_default();
        let has_access_control = self.certificates.is_some() && self.cluster_key_file.is_some();
        let config = toml::to_string(&NodeConfig {
            cluster_id: &self.shape.cluster_id,
            cluster_key_file: self.cluster_key_file.as_deref(),
            region: &node.region,
            node_id: node.node_id,
            zone: node.zone.as_deref(),
            join_at: peers().next().filter(|_| !self.is_founder(node)).map(|first| first.raft),
            moved_from: node.moved_from(),
            data_dir: node.data_dir(),
            shards: self.shape.shards,
            join,
            insecure: !node.client.ip().is_loopback() && !has_access_control,
            listen: node.addresses(),
            tls: self.certificates.as_ref().map(|certificates| certificates.section(node)),
            access: has_access_control.then(|| BTreeMap::from([("admins", [ADMIN])])),
            nodes: peers().filter(is_listed).map(entry).collect(),
            regions,
            catalog: BTreeMap::from([("home", home)]),
        })?;
        let config = config + &self.settings + &self.storage_section(node)?;
        Ok(match self.tuning {
            Tuning::Demo => {
                format!("{config}{SETTINGS}{PROXIED}change_log_bytes = {CHANGE_LOG_BYTES}\n")
            }
            Tuning::ServerDefaults => format!("{config}\n[replication]\n{PROXIED}"),
        })
    }

    /// Empty if the node needs none.
    fn storage_section(&self, node: &NodePlan) -> Result<String, toml::ser::Error> {
        let mut keys = String::new();
        if self.shape.encrypts_files {
            keys += &toml::to_string(&BTreeMap::from([("key_file", node.key_file().0)]))?;
        }
        if self.tuning == Tuning::Demo {
            keys += STORAGE_SETTINGS;
        }
        Ok(if keys.is_empty() { keys } else { format!("\n[storage]\n{keys}") })
    }

    /// Writes the configuration of every node into its directory, created if missing.
    ///
    /// # Errors
    /// [`LayoutError::File`].
    pub fn write_configs(&self, proxies: &Proxies) -> Result<(), LayoutError> {
        for node in &self.nodes {
            self.write_config(node, self.region_entries(&node.region, proxies), false)?;
        }
        Ok(())
    }

    /// Writes the configuration of one node. With `join`, its region joins a running cluster.
    pub(crate) fn write_config(
        &self,
        node: &NodePlan,
        regions: Vec<RegionEntry>,
        join: bool,
    ) -> Result<(), LayoutError> {
        let path = node.config_path();
        let config = self.config_with(node, regions, join).map_err(io::Error::other);
        let written = config.and_then(|config| {
            std::fs::create_dir_all(&node.directory)?;
            if self.shape.encrypts_files {
                node.key_file().create()?;
            }
            std::fs::write(&path, config)
        });
        written.map_err(|source| LayoutError::File { path, source })
    }

    /// Fails with the first port that is in use.
    pub(crate) fn check_ports(&self) -> Result<(), LayoutError> {
        // Kept open, to detect a port that is assigned twice.
        let mut listeners = Vec::new();
        for node in &self.nodes {
            for address in [node.client, node.raft, node.link, node.http] {
                let in_use =
                    |_| LayoutError::PortInUse { port: address.port(), node: node.name.clone() };
                listeners.push(TcpListener::bind(address).map_err(in_use)?);
            }
        }
        Ok(())
    }
}

/// By pair of regions (from, to): the addresses at which `from` reaches the nodes of `to`.
pub type Proxies = BTreeMap<(String, String), Vec<SocketAddr>>;

/// Creates a key that only its owner can read, unless the file exists.
fn create_key(path: &Path) -> io::Result<()> {
    let key: String = (0..4).map(|_| format!("{:016x}", rand::random::<u64>())).collect();
    let mut options = std::fs::OpenOptions::new();
    match options.write(true).create_new(true).mode(0o600).open(path) {
        Ok(mut file) => writeln!(file, "{key}"),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        Err(error) => Err(error),
    }
}

/// Returns the stored shape; `None` if the directory has no demo.
fn read_shape(data_dir: &Path) -> Result<Option<Shape>, LayoutError> {
    let path = data_dir.join(SHAPE_FILE);
    match tombolo_text::read_text(&path, tombolo_text::SMALL_FILE_BYTES_MAX) {
        Ok(text) => serde_json::from_str(&text)
            .map(Some)
            .map_err(|source| LayoutError::Damaged { path, source }),
        Err(error) if error.is_not_found() => Ok(None),
        Err(error) => Err(LayoutError::File { path, source: io::Error::other(error) }),
    }
}

/// Returns the shape of an existing demo, unless the options contradict it.
fn reuse(data_dir: &Path, mut shape: Shape, options: &LayoutOptions) -> Result<Shape, LayoutError> {
    let compare = |property, existing: String, requested: Option<String>| match requested {
        Some(requested) if requested != existing => {
            let data_dir = data_dir.to_owned();
            Err(LayoutError::Mismatch { data_dir, property, existing, requested })
        }
        Some(_) | None => Ok(()),
    };
    compare("regions", shape.regions.join(","), options.regions.as_ref().map(|r| r.join(",")))?;
    compare("nodes", shape.nodes.to_string(), options.nodes.map(|n| n.to_string()))?;
    let peer_nodes = shape.peer_nodes.unwrap_or(shape.nodes).to_string();
    compare("peer nodes", peer_nodes, options.peer_nodes.map(|n| n.to_string()))?;
    let zones = if shape.zones.is_empty() { "unset".to_owned() } else { shape.zones.join(",") };
    compare("zones", zones, options.zones.as_ref().map(|zones| zones.join(",")))?;
    compare("shards", shape.shards.to_string(), options.shards.map(|n| n.to_string()))?;
    // Without the option, a secure demo stays one.
    let describe = |secure| if secure { "encrypted" } else { "plaintext" }.to_owned();
    let requested = options.secure.then(|| describe(true));
    compare("connections", describe(shape.secure), requested)?;
    if let Some(base_port) = options.base_port {
        shape.base_port = base_port;
    }
    check(&shape)?;
    Ok(shape)
}

/// Creates a shape, whose ports may be in use.
fn new_shape(options: &LayoutOptions) -> Result<Shape, LayoutError> {
    let nodes = options.nodes.unwrap_or(3);
    let shape = Shape {
        cluster_id: format!("demo-{:06x}", rand::random::<u32>() >> 8),
        regions: options
            .regions
            .clone()
            .unwrap_or_else(|| ["us", "eu", "ap"].map(str::to_owned).to_vec()),
        nodes,
        peer_nodes: options.peer_nodes,
        zones: options.zones.clone().unwrap_or_default(),
        shards: options.shards.unwrap_or(if nodes > 3 { nodes.saturating_mul(2) } else { 4 }),
        base_port: options.base_port.unwrap_or(FIRST_PORT),
        secure: options.secure,
        encrypts_files: options.encrypts_files,
    };
    check(&shape)?;
    Ok(shape)
}

impl LayoutOptions {
    /// Returns the shape that a demo in `data_dir` would have, and writes nothing. Its ports may be in
    /// use.
    ///
    /// # Errors
    /// If the options are invalid, or contradict the demo in the directory.
    pub fn shape(&self, data_dir: Option<&Path>) -> Result<Shape, LayoutError> {
        if let Some(data_dir) = data_dir
            && let Some(existing) = read_shape(data_dir)?
        {
            return reuse(data_dir, existing, self);
        }
        new_shape(self)
    }
}

/// Creates a shape with free ports.
fn shape_with_free_ports(options: &LayoutOptions) -> Result<Shape, LayoutError> {
    let mut shape = new_shape(options)?;
    if options.base_port.is_some() {
        return Ok(shape);
    }
    for base_port in (FIRST_PORT..LAST_PORT).step_by(100) {
        shape.base_port = base_port;
        if Layout::plan(Path::new(""), shape.clone()).check_ports().is_ok() {
            return Ok(shape);
        }
    }
    Err(LayoutError::NoPorts { count: shape.port_count() })
}

fn check(shape: &Shape) -> Result<(), LayoutError> {
    let invalid = |text: String| Err(LayoutError::Invalid(text));
    if shape.regions.is_empty() || shape.regions.len() > MAX_REGIONS {
        return invalid(format!("a demo has 1 to {MAX_REGIONS} regions"));
    }
    check_names("region", &shape.regions)?;
    check_names("zone", &shape.zones)?;
    if [shape.nodes_of(0), shape.nodes_of(1)].iter().any(|nodes| !(1..=MAX_NODES).contains(nodes)) {
        return invalid(format!("a region of a demo has 1 to {MAX_NODES} nodes"));
    }
    if shape.zones.len() > usize::from(shape.nodes) {
        return invalid(format!(
            "{0} zones need at least {0} nodes in a region",
            shape.zones.len()
        ));
    }
    if shape.shards == 0 || shape.shards > 1024 {
        return invalid("a cluster has 1 to 1024 shards".into());
    }
    let last = usize::from(shape.base_port) + shape.port_count() - 1;
    if shape.base_port == 0 || last > usize::from(u16::MAX) {
        return invalid(format!(
            "the ports {} to {last} are not between 1 and {}",
            shape.base_port,
            u16::MAX
        ));
    }
    Ok(())
}

fn check_names(kind: &str, names: &[String]) -> Result<(), LayoutError> {
    let invalid = |text: String| Err(LayoutError::Invalid(text));
    for (index, name) in names.iter().enumerate() {
        let is_valid = name.len() <= 16
            && name.starts_with(|c: char| c.is_ascii_lowercase())
            && name.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit());
        if !is_valid {
            return invalid(format!(
                "invalid {kind} name `{name}`: expected a letter and up to 15 of a-z and 0-9"
            ));
        }
        if names[..index].contains(name) {
            return invalid(format!("{kind} `{name}` is given twice"));
        }
    }
    Ok(())
}

/// The settings that differ between nodes. [`SETTINGS`] follow them in the file.
#[derive(Serialize)]
struct NodeConfig<'a> {
    cluster_id: &'a str,
    cluster_key_file: Option<&'a Path>,
    region: &'a str,
    node_id: u64,
    zone: Option<&'a str>,
    join_at: Option<SocketAddr>,
    moved_from: Option<String>,
    data_dir: PathBuf,
    shards: u16,
    join: bool,
    insecure: bool,
    listen: Addresses,
    tls: Option<TlsSection>,
    access: Option<BTreeMap<&'static str, [&'static str; 1]>>,
    nodes: Vec<NodeEntry>,
    regions: Vec<RegionEntry>,
    catalog: BTreeMap<&'static str, String>,
}

#[derive(Serialize)]
struct Addresses {
    client: SocketAddr,
    raft: SocketAddr,
    link: SocketAddr,
    http: SocketAddr,
}

#[derive(Serialize)]
struct NodeEntry {
    id: u64,
    #[serde(flatten)]
    addresses: Addresses,
}

/// An entry of `regions` in a node's configuration.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct RegionEntry {
    pub(crate) name: String,
    pub(crate) number: u16,
    pub(crate) link: Vec<SocketAddr>,
}

/// The settings of [`Tuning::Demo`]. [`CHANGE_LOG_BYTES`] completes the last section.
const SETTINGS: &str = r#"
# Long timeouts and small buffers, because many nodes share one machine.
[raft]
heartbeat_interval = "300ms"
election_timeout_min = "1s"
election_timeout_max = "1500ms"

[raft_log]
segment_bytes = 18_874_368 # 18 MiB
cache_bytes = 16_777_216
retain_bytes = 67_108_864

[drain]
initial_wait = "0s"
timeout = "3s"

[log]
format = "text"

# Short, so that regions reconnect within a second or two after a partition.
[replication]
retry_max = "1s"
watchdog = "10s"
"#;

/// Its keys in the section `storage`.
const STORAGE_SETTINGS: &str = "\
block_cache_bytes = 8_388_608
memtable_bytes = 8_388_608
write_back_bytes = 4_194_304
record_cache_bytes = 2_097_152
flush_log_bytes = 33_554_432
ballast_bytes = 0
";

/// Otherwise, regions would find each other without the proxies that inject faults.
const PROXIED: &str = "learn_addresses = false\n";

#[cfg(test)]
#[path = "layout_tests.rs"]
mod tests;
