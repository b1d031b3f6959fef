//! The place of a starting node in its cluster, according to its configuration and its data directory.

use std::{collections::BTreeSet, path::Path, sync::Arc, time::Duration};

use anyhow::Context;
use tokio_util::sync::CancellationToken;
use tombolo_consensus::{Consensus, ConsensusConfig, PeerAddress, has_log, logged_shards};
use tombolo_control::deleted_shards;
use tombolo_core::{
    NodeId, RegionId, ShardId,
    level::understood,
    roster::{Addresses, Roster, awaits_first_hosts},
    token::TokenKey,
};
use tombolo_net::Security;
use tombolo_shard::{
    Role, Shard, Shards,
    catalog::{Encrypted, Levels, Node as NodeEntry, Nodes, Policies, Region, Regions, Topology},
};
use tombolo_storage::ShardStore;
use tombolo_tasks::Tasks;

use crate::{
    assignment,
    config::{self, Config},
    detach,
    directory::Directory,
    roster_file,
};

const JOIN_POLL_INTERVAL: Duration = Duration::from_millis(200);

fn nodes(nodes: &[config::Node]) -> Nodes {
    let entry = |node: &config::Node| {
        let config::Node { id, client, raft, link, http } = node.clone();
        NodeEntry { id: NodeId(id), client, raft, link, http, is_drained: false }
    };
    Nodes::new(nodes.iter().map(entry).collect())
}

pub(super) fn topology(config: &Config, key: TokenKey) -> anyhow::Result<Topology> {
    let region_id = |name: &str| {
        let found = config.regions.iter().find(|region| region.name == name);
        let id = found.map(|region| RegionId(region.number));
        id.with_context(|| format!("region `{name}` is not in [[regions]]"))
    };
    let region = |region: &config::Region| {
        Region::new(RegionId(region.number), region.name.clone(), region.link.clone())
    };
    let addresses = config.local_node().map(|node| Addresses {
        client: node.client.clone(),
        raft: node.raft.clone(),
        link: node.link.clone(),
        http: node.http.clone(),
    });
    let others = config.nodes.iter().filter(|node| node.id != config.node_id);
    let others = others.map(|node| node.raft.clone());
    Ok(Topology {
        fence: tombolo_shard::Fence::default(),
        cluster_id: config.cluster_id.clone(),
        key,
        region: region_id(&config.region)?,
        region_name: config.region.clone(),
        joins: config.join,
        node: NodeId(config.node_id),
        process: uuid::Uuid::new_v4().as_u64_pair().1,
        level: config.level(),
        addresses: addresses.unwrap_or_default(),
        zone: config.zone.clone(),
        placement: config.placement.clone(),
        other_addresses: others.chain(config.join_at.clone()).collect(),
        found_original: std::sync::OnceLock::new(),
        is_detached: config.detach_as.is_some(),
        original_addresses: detach::original_addresses(config).unwrap_or_default(),
        splits: tombolo_shard::catalog::KnownSplits::new(config.shards),
        regions: Regions::new(
            config.regions.iter().map(region).collect(),
            config.replication.learn_addresses,
        ),
        nodes: nodes(&config.nodes),
        levels: Levels::default(),
        policies: Policies::default(),
        encrypted: Encrypted::new(config.storage.key_source().is_some()),
        configured_home: region_id(&config.catalog.home)?,
    })
}

/// Checks that this version can run in the region, and reports configured nodes that it does not
/// have.
fn check_roster(config: &Config, topology: &Topology, roster: &Roster) -> anyhow::Result<()> {
    roster.check_level(topology.level)?;
    let is_unknown = |node: &&config::Node| !roster.nodes.contains_key(&NodeId(node.id));
    let unknown: Vec<u64> = config.nodes.iter().filter(is_unknown).map(|node| node.id).collect();
    // A node that has joined knows the nodes of that moment.
    if roster.version > 0 && !unknown.is_empty() && !assignment::has_joined(&config.data_dir) {
        tombolo_log::warn!(
            nodes = ?unknown,
            "[[nodes]] lists nodes that are not in this region: it was only used for the first start, \
             and new nodes must be started with --join"
        );
    }
    Ok(())
}

/// Replaces the configured nodes of `topology` by the present ones. Returns the newest roster that
/// this node has; an empty one if it has none.
pub(super) async fn find_nodes(
    config: &Config,
    directory: &Directory,
    security: &Security,
    topology: &mut Topology,
) -> anyhow::Result<Arc<Roster>> {
    let catalog = topology.catalog_shard();
    let roster = roster_file::load(config, directory, catalog)?;
    check_roster(config, topology, &roster)?;
    topology.nodes.follow(&topology.without_original(Roster::clone(&roster)));
    topology.levels.raise(topology.region, roster.level);
    topology.levels.raise_shared(roster.shared_level);
    // The others send their roster to a node that has lost its own, but only at the address that they know.
    let is_purged = directory.log.group(u64::from(catalog.0)).state().purged.is_some();
    if let Some(address) = config.join_at.as_ref().filter(|_| roster.version == 0 && is_purged) {
        match assignment::ask_for_nodes(config, address, security, &directory.id).await {
            Ok(found) => topology.nodes = nodes(&found),
            Err(error) => {
                tombolo_log::warn!(address, %error, "cannot ask for the region's nodes");
            }
        }
    }
    Ok(roster)
}

/// Whether `region` has written to a shard without having joined a cluster.
pub(super) fn has_own_writes(data: &ShardStore, region: RegionId) -> bool {
    let frontiers = data.frontiers();
    let of_users = frontiers.iter().filter(|(namespace, _)| !namespace.is_system());
    let mut writers = of_users.flat_map(|(_, frontier)| frontier.iter());
    data.members().recorded(region).is_none() && writers.any(|(actor, _)| actor.region == region)
}

/// Ends the comparison of the setting `join` with other nodes, once that setting has no effect here:
/// the region turned out to have its own data, or every replica has recorded its membership.
pub(super) async fn settle_join(consensus: Consensus, shards: Shards, stop: CancellationToken) {
    let topology = shards.topology();
    let has_record = |shard: &Shard| shard.store().members().recorded(topology.region).is_some();
    let is_settled = || shards.has_caught_up() && shards.local_replicas().all(|it| has_record(&it));
    while topology.joins && !is_settled() {
        if stop.run_until_cancelled(tokio::time::sleep(JOIN_POLL_INTERVAL)).await.is_none() {
            return;
        }
    }
    consensus.settle_join();
}

/// The replicas that a node opens at its start: those that the roster gives it, and those in which it may
/// vote although the roster says otherwise. The supervisor opens and drops the rest.
fn shards_to_open(
    topology: &Topology,
    roster: &Roster,
    directory: &Directory,
    data_dir: &Path,
) -> BTreeSet<ShardId> {
    let Directory { log, store, .. } = directory;
    let (stored, deleted) = (store.stored_shards(), deleted_shards(store));
    // Without a roster, a founder of a small region has all shards. Other nodes have yet to learn their own.
    let awaits_hosts = awaits_first_hosts(topology.nodes().len());
    let knows_shards = roster.nodes.contains_key(&topology.node)
        || !(awaits_hosts || assignment::has_joined(data_dir));
    // A child that the roster lacks may still have to be built.
    let listed = BTreeSet::from_iter(roster.shard_map(topology.tree()).groups());
    // The supervisor begins the log of a first host.
    let is_given =
        |id| Role::of(topology, roster, id) != Role::Unassigned && roster.first_hosts(id).is_none();
    let opens = |&id: &ShardId| {
        (knows_shards && listed.contains(&id) && is_given(id))
            || stored.contains(&id)
            // Data that was damaged, or never flushed, leaves only the log.
            || (has_log(log, id) && !deleted.contains(&id))
    };
    let known = listed.union(&stored).copied().chain(logged_shards(log));
    known.filter(|&id| !roster.has_retired(id)).filter(opens).collect()
}

pub(super) fn consensus_config(
    config: &Config,
    topology: &Topology,
    roster: &Roster,
    directory: &Directory,
    security: &Security,
    tasks: &Tasks,
) -> ConsensusConfig {
    let has_joined = assignment::has_joined(&config.data_dir);
    let decides_join = topology.joins || (directory.has_no_entries() && !has_joined);
    let peer = |node: &NodeEntry| PeerAddress { node_id: node.id, raft: node.raft.clone() };
    ConsensusConfig {
        level: understood(topology.level),
        cluster_id: config.cluster_id.clone(),
        region: config.region.clone(),
        region_number: topology.region.0,
        region_joins: decides_join.then_some(topology.joins),
        node_id: topology.node,
        directory_id: directory.id.clone(),
        has_new_directory: directory.is_new,
        is_new_region: assignment::is_new_region(&config.data_dir),
        has_joined,
        is_placed: roster.is_placed(),
        shard_count: config.shards,
        catalog_shard: topology.catalog_shard(),
        open_shards: shards_to_open(topology, roster, directory, &config.data_dir),
        snapshot_bytes_per_second: config.placement.bytes_per_second,
        peers: topology.nodes().iter().map(peer).collect(),
        security: security.clone(),
        tasks: tasks.clone(),
        state_dir: roster_file::peers_dir(config),
        raft: config.raft.clone(),
        raft_log: config.raft_log.clone(),
        storage: config.storage.store,
    }
}
