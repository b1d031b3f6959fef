//! Which node of which cluster a data directory belongs to, for servers that are started without
//! `[[nodes]]`.
//!
//! The first start assigns the directory: to a new region of its own, or, with `--join`, to one that
//! exists. The result is the file `FILE`, which later starts read as a layer of the configuration
//! below all others. With TLS, the node's certificate determines its number and region.
//!
//! Invariants:
//! * A new region has a random cluster id, unless one is configured. A node that lost its disk and is
//!   started again then does not mistake its new region for the old one, and neither do others.
//! * A region with a configured cluster id, which other machines can reach, is created only with a permit in the data
//!   directory. The configuration outlasts the loss of the disk, and the permit does not.
//! * A directory that belongs to a node is never given to a region.
//! * A node that asks to join gets the same id however often it asks, because its directory has an id
//!   before the first request.
//!
//! Not here: whom a region admits ([`tombolo_core::roster`]).

use std::{fs, io, path::Path, time::Duration};

use anyhow::{Context, bail};
use tombolo_core::roster::REPLICAS_MIN;
use tombolo_encryption::{SmallFile, SmallFiles};
use tombolo_files::{Access, if_found, sync_dir};
use tombolo_net::{CertifiedNode, ChannelConfig, Security, host_of, is_loopback};
use tombolo_proto::internal::v1::{self as pb, node_service_client::NodeServiceClient};
use tombolo_text::SMALL_FILE_BYTES_MAX;
use toml::{Table, Value};
use tonic::{Code, Status};

use crate::{
    config::{self, BAD_CERTIFICATES, Config},
    directory,
    encryption::CheckedKey,
    refusal::refuse,
};

/// The file in the data directory.
pub(crate) const FILE: &str = "cluster.toml";
/// The id of the data directory, until the Raft log has it.
pub(crate) const ID_FILE: &str = "directory-id";
/// The name of the same file afterwards. If the log is lost, the directory needs a new id.
const JOINED_FILE: &str = "joined";
/// Exists until a new region is confirmed.
const NEW_REGION_FILE: &str = "new-region";
/// An operator creates it, to let the node create a region once.
const PERMIT_FILE: &str = "create-region";
const HEADER: &str =
    "# Which node of which cluster this directory belongs to. Written by `tombolo server`.\n";
/// Time between two requests to join.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// A join is repeated after these. Resources are exhausted if a disk is full or hangs, or others join at once.
const TEMPORARY: [Code; 5] = [
    Code::Unavailable,
    Code::DeadlineExceeded,
    Code::Cancelled,
    Code::Unknown,
    Code::ResourceExhausted,
];
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Limit on the nodes that are asked one after the other for the one that can answer.
const REDIRECTS_MAX: usize = 8;

/// The contents of the file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Assignment {
    pub(crate) cluster_id: String,
    /// Empty if the cluster has none.
    pub(crate) cluster_key: String,
    pub(crate) region: String,
    pub(crate) node_id: u64,
    pub(crate) shards: Option<u16>,
    pub(crate) catalog_home: String,
    pub(crate) nodes: Vec<config::Node>,
    pub(crate) regions: Vec<config::Region>,
    /// The domain of the names in certificates, with TLS.
    pub(crate) tls_domain: Option<String>,
}

impl Assignment {
    /// The only node of a region that does not exist yet. `certificate` is the node's own, and
    /// `region` the configured name. The start checks that they agree.
    pub(crate) fn of_new_region(certificate: Option<CertifiedNode>, region: Option<&str>) -> Self {
        let (name, id, tls_domain) = match certificate {
            Some(CertifiedNode { region, id, domain }) => (region, id, Some(domain)),
            None => ("main".to_owned(), 1, None),
        };
        let name = region.map_or(name, str::to_owned);
        let address = |port: u16| format!("127.0.0.1:{port}");
        let node = config::Node {
            id,
            client: address(7101),
            raft: address(7102),
            link: address(7103),
            http: address(7104),
        };
        let link = vec![node.link.clone()];
        Self {
            cluster_id: "new".to_owned(),
            cluster_key: random() + &random(),
            region: name.clone(),
            node_id: node.id,
            shards: None,
            catalog_home: name.clone(),
            nodes: vec![node],
            regions: vec![config::Region { name, number: 1, link }],
            tls_domain,
        }
    }

    pub(crate) fn to_toml(&self) -> String {
        let text = |text: &str| Value::String(text.to_owned());
        let number = |number: u64| Value::Integer(i64::try_from(number).unwrap_or(i64::MAX));
        let mut table = Table::new();
        table.insert("cluster_id".into(), text(&self.cluster_id));
        if !self.cluster_key.is_empty() {
            table.insert("cluster_key".into(), text(&self.cluster_key));
        }
        table.insert("region".into(), text(&self.region));
        table.insert("node_id".into(), number(self.node_id));
        if let Some(shards) = self.shards {
            table.insert("shards".into(), number(u64::from(shards)));
        }
        let home = Table::from_iter([("home".to_owned(), text(&self.catalog_home))]);
        table.insert("catalog".into(), Value::Table(home));
        if let Some(domain) = &self.tls_domain {
            let tls = Table::from_iter([("domain".to_owned(), text(domain))]);
            table.insert("tls".into(), Value::Table(tls));
        }
        let node = |node: &config::Node| {
            let addresses = [
                ("client", &node.client),
                ("raft", &node.raft),
                ("link", &node.link),
                ("http", &node.http),
            ];
            let mut entry = Table::from_iter([("id".to_owned(), number(node.id))]);
            entry.extend(addresses.map(|(port, address)| (port.to_owned(), text(address))));
            Value::Table(entry)
        };
        let region = |region: &config::Region| {
            let link = region.link.iter().map(|address| text(address)).collect();
            Value::Table(Table::from_iter([
                ("name".to_owned(), text(&region.name)),
                ("number".to_owned(), number(u64::from(region.number))),
                ("link".to_owned(), Value::Array(link)),
            ]))
        };
        table.insert("nodes".into(), Value::Array(self.nodes.iter().map(node).collect()));
        table.insert("regions".into(), Value::Array(self.regions.iter().map(region).collect()));
        format!("{HEADER}{table}")
    }

    /// Writes the file. It contains the cluster key, unless the directory is encrypted.
    fn store(&self, data_dir: &Path, files: &SmallFiles) -> anyhow::Result<()> {
        let mut readable = self.clone();
        if files.keyring().is_some() {
            let key = std::mem::take(&mut readable.cluster_key);
            let written = files.write(SmallFile::ClusterKey, key.as_bytes());
            written.with_context(|| format!("cannot write to {}", data_dir.display()))?;
        }
        write_durably(data_dir, FILE, readable.to_toml())
    }
}

fn random() -> String {
    uuid::Uuid::new_v4().simple().to_string()
}

/// Assigns the data directory to a new region. It keeps the settings for which `is_set` holds.
///
/// # Errors
/// If it cannot be written, no other machine could reach the node, or the region may exist already.
pub fn found(config: &Config, is_set: impl Fn(&str) -> bool) -> anyhow::Result<()> {
    directory::check_unowned(&config.data_dir)?;
    if planned_directory_id(&config.data_dir).is_some() {
        refuse!(
            "this node has begun to join a region: start it with --join again, or empty its data directory"
        );
    }
    let node = own_node(config)?;
    let permit = config.data_dir.join(PERMIT_FILE);
    if is_set("cluster_id") && !is_loopback(&node.raft) && !permit.exists() {
        refuse!(
            "the data directory is empty, but region `{}` of cluster `{}` may exist already; if the region \
             is new or has lost all nodes, allow its creation with `touch {}`; if only this node has lost \
             its disk, it must join the others: set `join_at`, and with TLS give it a certificate with a new number",
            config.region,
            config.cluster_id,
            permit.display()
        );
    }
    let (name, link) = (config.region.clone(), vec![node.link.clone()]);
    let key = config.cluster_key.as_ref();
    let mut assignment = Assignment {
        cluster_id: tombolo_core::cluster_id::generate(uuid::Uuid::new_v4().as_fields().0),
        cluster_key: key.map_or_else(String::new, |key| key.expose().to_owned()),
        region: name.clone(),
        node_id: node.id,
        shards: Some(config.shards),
        catalog_home: config.catalog.home.clone(),
        nodes: vec![node],
        regions: vec![config::Region { name, number: 1, link }],
        tls_domain: config.tls.domain.clone(),
    };
    if is_set("cluster_id") {
        assignment.cluster_id.clone_from(&config.cluster_id);
    }
    if is_set("regions[0].name") {
        assignment.regions.clone_from(&config.regions);
    }
    let locked = CheckedKey::read_blocking(config)?.lock()?;
    if config.data_dir.join(FILE).exists() {
        bail!("another process has just started with the same data directory");
    }
    write_durably(&config.data_dir, NEW_REGION_FILE, "")?;
    assignment.store(&config.data_dir, &locked.files)?;
    if_found(fs::remove_file(&permit))
        .with_context(|| format!("cannot delete {}", permit.display()))?;
    tracing::info!(
        cluster = assignment.cluster_id,
        region = assignment.region,
        data_dir = %config.data_dir.display(),
        "creating a new region with this node"
    );
    Ok(())
}

/// Asks the region of the node at `address` to admit this one, until it answers, and assigns the data
/// directory accordingly. The region must agree with the settings for which `is_set` holds.
///
/// # Errors
/// If the region refuses, or the directory cannot be written.
pub async fn join(
    config: &Config,
    address: &str,
    is_set: impl Fn(&str) -> bool,
) -> anyhow::Result<()> {
    // Before anything is written.
    directory::check_unowned(&config.data_dir)?;
    own_node(config)?;
    let security =
        Security::of_node(&config.tls, &config.cluster_id, &config.region, config.node_id)
            .context(BAD_CERTIFICATES)?
            .to_region(&config.region);
    let locked = CheckedKey::read(config).await?.lock()?;
    let is_first_try = planned_directory_id(&config.data_dir).is_none();
    let text = |key, value: &String| if is_set(key) { value.clone() } else { String::new() };
    let request = pb::JoinRequest {
        cluster_id: text("cluster_id", &config.cluster_id),
        region: text("region", &config.region),
        shard_count: if is_set("shards") { config.shards.into() } else { 0 },
        ..join_request(config, directory_id(&config.data_dir)?)?
    };
    let mut reported = String::new();
    let admitted = loop {
        match ask(address, &security, &request).await {
            Ok(admitted) => break admitted,
            Err(status) if TEMPORARY.contains(&status.code()) => {
                if reported != status.message() {
                    reported = status.message().to_owned();
                    tracing::warn!(address, reason = reported, "cannot join yet; trying again");
                }
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            Err(status) => {
                // Otherwise, an earlier request may have been granted.
                if is_first_try && reported.is_empty() && status.code() != Code::Internal {
                    fs::remove_file(config.data_dir.join(ID_FILE))
                        .context("cannot remove the directory's id")?;
                }
                if status.code() == Code::Unimplemented {
                    refuse!(
                        "{address} admits no nodes: name the Raft port, which follows the client port by default"
                    );
                }
                let text = format!("the region refuses this node: {}", status.message());
                if status.code() == Code::Internal {
                    bail!(text);
                }
                refuse!("{text}");
            }
        }
    };
    let assignment = Assignment { tls_domain: config.tls.domain.clone(), ..decode(admitted)? };
    assignment.store(&config.data_dir, &locked.files)?;
    tracing::info!(
        cluster = assignment.cluster_id,
        region = assignment.region,
        node = assignment.node_id,
        "joined the region"
    );
    Ok(())
}

/// Asks the node at `address` for the nodes of the region, of which this one is a member already.
///
/// # Errors
/// If the region does not answer, or does not know the data directory.
pub(crate) async fn ask_for_nodes(
    config: &Config,
    address: &str,
    security: &Security,
    directory: &str,
) -> anyhow::Result<Vec<config::Node>> {
    let request = pb::JoinRequest {
        node_id: config.node_id,
        is_member: true,
        cluster_id: config.cluster_id.clone(),
        ..join_request(config, directory.to_owned())?
    };
    let answer = ask(address, &security.to_region(&config.region), &request).await;
    let answer = answer.map_err(|status| anyhow::anyhow!("{}", status.message()))?;
    Ok(decode(answer)?.nodes)
}

fn join_request(config: &Config, directory: String) -> anyhow::Result<pb::JoinRequest> {
    let config::Node { client, raft, link, http, .. } = own_node(config)?;
    Ok(pb::JoinRequest {
        directory,
        node_id: 0,
        addresses: Some(pb::NodeAddresses { client, raft, link, http }),
        level: config.level(),
        is_member: false,
        encrypted: config.storage.key_source().is_some(),
        zone: config.zone.clone().unwrap_or_default(),
        ..Default::default()
    })
}

/// Asks a node, and then the one that it names.
async fn ask(
    address: &str,
    security: &tombolo_net::ChannelSecurity,
    request: &pb::JoinRequest,
) -> Result<pb::JoinResponse, Status> {
    let mut address = address.to_owned();
    for _ in 0..REDIRECTS_MAX {
        let channel = ChannelConfig::default().open(&address, security);
        let channel = channel.map_err(|error| Status::invalid_argument(error.to_string()))?;
        let mut client = NodeServiceClient::new(channel);
        let answer = tokio::time::timeout(REQUEST_TIMEOUT, client.join(request.clone())).await;
        let timeout = |_| Status::deadline_exceeded(format!("{address} did not respond"));
        let answer = answer.map_err(timeout)??.into_inner();
        if answer.ask.is_empty() {
            return Ok(answer);
        }
        address = answer.ask;
    }
    Err(Status::unavailable("the region is electing a leader"))
}

fn decode(admitted: pb::JoinResponse) -> anyhow::Result<Assignment> {
    let node = |node: pb::RegionNode| {
        let pb::NodeAddresses { client, raft, link, http } = node.addresses.unwrap_or_default();
        config::Node { id: node.node_id, client, raft, link, http }
    };
    let region = |region: pb::ClusterRegion| {
        let number = u16::try_from(region.number).context("the region's number is invalid")?;
        anyhow::Ok(config::Region { name: region.name, number, link: region.link_addresses })
    };
    Ok(Assignment {
        cluster_id: admitted.cluster_id,
        cluster_key: admitted.cluster_key,
        region: admitted.region,
        node_id: admitted.node_id,
        shards: Some(u16::try_from(admitted.shard_count).context("too many shards")?),
        catalog_home: admitted.catalog_home,
        nodes: admitted.nodes.into_iter().map(node).collect(),
        regions: admitted.regions.into_iter().map(region).collect::<Result<_, _>>()?,
        tls_domain: None,
    })
}

/// The text of a key in the directory's file, if it has one.
pub(crate) fn stored_text(data_dir: &Path, key: &str) -> Option<String> {
    let text = tombolo_text::read_text(data_dir.join(FILE), SMALL_FILE_BYTES_MAX).ok()?;
    Some(match text.parse::<Table>().ok()?.remove(key)? {
        Value::String(text) => text,
        value => value.to_string(),
    })
}

/// This node's addresses, if others could connect to them.
pub fn own_node(config: &Config) -> anyhow::Result<config::Node> {
    let node = config.local_node().context("the configuration has no entry for this node")?;
    for address in [&node.client, &node.raft, &node.link, &node.http] {
        if matches!(host_of(address), "0.0.0.0" | "::") {
            refuse!(
                "other nodes and clients cannot connect to {address}: add --advertise HOST with the \
                 name or address of this machine"
            );
        }
        if address.ends_with(":0") {
            refuse!("{address}: a node that others must find needs fixed ports");
        }
    }
    Ok(node.clone())
}

/// The id that the data directory will have. It exists before a region admits the node.
fn directory_id(data_dir: &Path) -> anyhow::Result<String> {
    if let Some(id) = planned_directory_id(data_dir) {
        return Ok(id);
    }
    let id = uuid::Uuid::new_v4().to_string();
    write_durably(data_dir, ID_FILE, &id)?;
    Ok(id)
}

/// The id that a region knows already, if this directory has joined one.
pub(crate) fn planned_directory_id(data_dir: &Path) -> Option<String> {
    let id = fs::read_to_string(data_dir.join(ID_FILE)).ok()?;
    Some(id.trim().to_owned()).filter(|id| !id.is_empty())
}

/// Records that the Raft log has the planned id.
pub(crate) fn mark_joined(data_dir: &Path) -> anyhow::Result<()> {
    match fs::rename(data_dir.join(ID_FILE), data_dir.join(JOINED_FILE)) {
        Ok(()) => sync_dir(data_dir).context("cannot sync the data directory"),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error).context("cannot rename the file with the directory's id"),
    }
}

/// Whether the directory belongs to a region that existed before it. Its node never creates groups.
pub(crate) fn has_joined(data_dir: &Path) -> bool {
    data_dir.join(JOINED_FILE).exists()
}

/// Whether this directory's node has created a region that is not confirmed yet.
pub(crate) fn is_new_region(data_dir: &Path) -> bool {
    data_dir.join(NEW_REGION_FILE).exists()
}

/// Marks the region as new if this node is about to create it alone. Its configuration has no other
/// nodes, but the region may have grown before the node lost its disk.
pub(crate) fn note_new_region(config: &Config) -> anyhow::Result<()> {
    if config.nodes.len() == 1 && founds_region(&config.data_dir) {
        write_durably(&config.data_dir, NEW_REGION_FILE, "")?;
    }
    Ok(())
}

/// Whether this is the first start of a node that has not joined an existing region.
fn founds_region(dir: &Path) -> bool {
    planned_directory_id(dir).is_none() && !has_joined(dir) && !dir.join("raft").exists()
}

/// Says how far a new cluster's regions can grow without a split.
pub(crate) fn explain_growth(config: &Config) {
    if config.join || !founds_region(&config.data_dir) {
        return;
    }
    let shards = u32::from(config.shards);
    let replicas = config.placement.replicas.map_or(REPLICAS_MIN, u32::from);
    // Every node stores the catalog's shard, and is of use if it gets one more.
    let (nodes, percent) = ((shards.max(2) - 1) * replicas, 200_u32.div_ceil(shards.max(2)));
    tracing::info!(
        "with shards = {shards} and {replicas} replicas, this region can spread its data over at \
         most {nodes} nodes, which then store {percent} % of it each. To grow further, double \
         the shards with `tombolo ctl shards split`, until there are about four for each node"
    );
}

/// Records that the region may exist.
pub(crate) fn confirm_region(data_dir: &Path) -> anyhow::Result<()> {
    fs::remove_file(data_dir.join(NEW_REGION_FILE))?;
    sync_dir(data_dir).context("cannot sync the data directory")
}

/// Replaces a file atomically.
pub(crate) fn write_durably(
    dir: &Path,
    name: &str,
    contents: impl AsRef<[u8]>,
) -> anyhow::Result<()> {
    let write = || {
        if !dir.exists() {
            tombolo_files::create_dir(dir)?;
        }
        tombolo_files::replace_own(&dir.join(name), contents.as_ref(), Access::Owner)
    };
    write().with_context(|| format!("cannot write {}", dir.join(name).display()))
}
