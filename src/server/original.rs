//! Keeps a copy of a data directory from running beside its original.
//!
//! The copy would vote and write in the original's name. It looks like a node that has moved, except that
//! the same node still answers at its address. So a server calls that address before it calls any other.
//!
//! Invariant: a directory that has met its original only starts again [detached](crate::detach).

use std::{collections::BTreeSet, fs, time::Duration};

use tombolo_core::NodeId;
use tombolo_net::{ChannelConfig, Security};
use tombolo_proto::internal::v1::{self as pb, node_service_client::NodeServiceClient};
use tombolo_raftlog::RaftLog;
use tonic::Status;

use crate::{assignment::write_durably, config::Config, directory, refusal::refuse, roster_file};

/// In the data directory of a copy. Has the address of the original.
pub(crate) const FILE: &str = "copy-of";
/// Bounds the delay of a node whose former machine is gone.
const TIMEOUT: Duration = Duration::from_secs(1);

/// The address at which this node already runs. Call it before the ports are bound, which would not answer.
pub(crate) async fn find(config: &Config, security: &Security) -> Option<String> {
    directory::shard_count(&config.data_dir)?;
    let stored = roster_file::stored(config).unwrap_or_default();
    let former = stored.nodes.get(&NodeId(config.node_id)).map(|node| node.addresses.raft.clone());
    let configured = config.local_node().map(|node| node.raft.clone());
    for address in BTreeSet::from_iter(former.into_iter().chain(configured)) {
        if runs_at(config, security, &address).await {
            return Some(address);
        }
    }
    None
}

/// Fails if the data directory is a copy. `found` is the result of [`find`], and may have been a process
/// with this very directory. So call this when the directory is locked.
pub(crate) async fn check(
    config: &Config,
    security: &Security,
    found: Option<String>,
) -> anyhow::Result<()> {
    match found {
        Some(address) if runs_at(config, security, &address).await => {
            check_found(config, Some(&address))
        }
        _ => check_found(config, None),
    }
}

/// Fails if the original was found at an address, now or earlier.
pub(crate) fn check_found(config: &Config, address: Option<&String>) -> anyhow::Result<()> {
    if let Some(address) = address {
        write_durably(&config.data_dir, FILE, address)?;
    }
    let file = config.data_dir.join(FILE);
    let Ok(address) = fs::read_to_string(&file) else { return Ok(()) };
    refuse!(
        "this data directory is a copy: node {} of region `{}` was found running at {address}; to use \
         the copy as a cluster of its own, set `detach_as` to a new name; if it is to replace that node, \
         stop that node for good, and delete {}",
        config.node_id,
        config.region,
        file.display()
    )
}

async fn runs_at(config: &Config, security: &Security, address: &str) -> bool {
    let found = directory_at(config, security, NodeId(config.node_id), address).await;
    let own = RaftLog::identity_in(&config.data_dir.join("raft"));
    // The former machine of a moved disk may have started with an empty one.
    found.is_some_and(|found| found.is_empty() || own.is_some_and(|own| own.directory_id == found))
}

/// The id of the data directory with which a node of this region runs at an address; empty for earlier releases. A
/// node of any release answers only probes with its cluster, region and number.
pub(crate) async fn directory_at(
    config: &Config,
    security: &Security,
    node: NodeId,
    address: &str,
) -> Option<String> {
    Some(probe(config, security, node, address).await.ok()?.directory)
}

/// Probes a node of this region, before this node has its own services.
pub(crate) async fn probe(
    config: &Config,
    security: &Security,
    node: NodeId,
    address: &str,
) -> Result<pb::ProbeResponse, Status> {
    let channel = ChannelConfig::default().open(address, &security.to_region(&config.region));
    let channel = channel.map_err(|error| Status::unavailable(error.to_string()))?;
    let mut client = NodeServiceClient::new(channel);
    let identity = Some(pb::Identity {
        cluster_id: config.cluster_id.clone(),
        region: config.region.clone(),
        from_node: config.node_id,
        to_node: node.0,
        shard_count: config.shards.into(),
        ..Default::default()
    });
    let probe = client.probe(pb::ProbeRequest { identity, ..Default::default() });
    let response = tokio::time::timeout(TIMEOUT, probe).await;
    Ok(response.map_err(|_| Status::deadline_exceeded("no response"))??.into_inner())
}
