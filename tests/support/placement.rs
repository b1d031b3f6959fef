//! Zones, nodes that join, and moves of replicas, in a [`Cluster`]. Indexes are into its nodes.

use std::{collections::BTreeSet, sync::Arc};

use tombolo::{
    assignment,
    config::{self, Config, Listen},
};
use tombolo_client::Client;
use tombolo_core::{
    NodeId, ShardId,
    catalog::NEXT_ID_KEY,
    key_hash::shard_of_key,
    roster::{Addresses, Roster},
    split::ShardTree,
};
use tombolo_proto::v1::{self as pb, cluster_service_client::ClusterServiceClient};

use crate::{
    Cluster, TIMEOUT, TestNode, channel, connect, free_address, in_time, repeat_until,
    wait::holds_within,
};

/// Whether `TOMBOLO_TEST_REMOTE=1` makes all nodes serve clients as if they had only the catalog.
pub fn ignores_local_replicas() -> bool {
    std::env::var_os("TOMBOLO_TEST_REMOTE").is_some_and(|it| it == "1")
}

fn zone_setting(zone: &str) -> Option<String> {
    (!zone.is_empty()).then(|| zone.to_owned())
}

impl TestNode {
    pub fn id(&self) -> NodeId {
        NodeId(self.config.node_id)
    }

    /// The open replicas.
    pub fn replicas(&self) -> BTreeSet<ShardId> {
        self.running().shards().local_replicas().map(|it| it.id()).collect()
    }

    /// Whether the node has no replica, data or log entry of a shard. Its files may not be purged yet.
    pub fn has_dropped(&self, shard: ShardId) -> bool {
        self.running().supervisor().has_nothing_of(shard)
    }

    /// A client that is given only this node.
    pub async fn client(&self) -> Client {
        connect(vec![self.config.listen.client.clone()]).await
    }

    /// What the node reports about the placement of its region.
    pub async fn placement(&self) -> pb::GetPlacementResponse {
        let mut service = ClusterServiceClient::new(channel(self).await);
        service.get_placement(pb::GetPlacementRequest {}).await.expect("a placement").into_inner()
    }

    /// Whether the node serves the shards that a roster gives it, and has nothing of the others.
    fn follows(&self, roster: &Roster) -> bool {
        let shards = self.running().shards();
        shards.roster().version == roster.version
            && shards.ids().all(|id| match roster.names(id, self.id()) {
                true => shards.serving(id).is_some_and(|it| it.has_caught_up()),
                false => self.has_dropped(id),
            })
    }
}

impl Cluster {
    /// Starts the region `us` with a node in each of `zones`, and waits until its placement is stable. An
    /// empty name means no zone.
    pub async fn start_in_zones(
        zones: &[&str],
        shards: u16,
        configure: impl Fn(&mut Config),
    ) -> Self {
        let prepare = async |nodes: &mut [TestNode]| {
            for (node, zone) in nodes.iter_mut().zip(zones) {
                node.config.zone = zone_setting(zone);
                configure(&mut node.config);
            }
        };
        let cluster = Self::start_prepared(&[("us", zones.len())], shards, prepare).await;
        cluster.wait_for_placement("us").await;
        cluster
    }

    /// Starts a node that joins a region with the settings of its first running node. Returns its index.
    pub async fn join(&mut self, region: &str, zone: &str) -> usize {
        self.join_configured(region, zone, |_| {}).await
    }

    /// As [`Cluster::join`], after `configure` has changed the configuration.
    pub async fn join_configured(
        &mut self,
        region: &str,
        zone: &str,
        configure: impl FnOnce(&mut Config),
    ) -> usize {
        self.wait_in(region, "it has a roster", async || self.roster(region).version > 0).await;
        let mut config = self.first_running(region).config.clone();
        let (address, id) = (config.listen.raft.clone(), self.roster(region).next_id);
        let [client, raft, link, http] = [(); 4].map(|()| free_address());
        config.listen = Listen { client, raft, link, http };
        let Listen { client, raft, link, http } = config.listen.clone();
        config.nodes = vec![config::Node { id, client, raft, link, http }];
        config.data_dir.set_file_name(format!("{region}-{id}"));
        (config.node_id, config.zone) = (id, zone_setting(zone));
        config.join_at = Some(address.clone());
        configure(&mut config);
        in_time("the node has joined", assignment::join(&config, &address, |_| false))
            .await
            .expect("admitted");

        config.nodes.clear();
        for (id, node) in &self.roster(region).nodes {
            let Addresses { client, raft, link, http } = node.addresses.clone();
            config.nodes.push(config::Node { id: id.0, client, raft, link, http });
        }
        let mut node = TestNode { config, node: None, starts_later: false };
        node.start().await;
        self.nodes.push(node);
        self.nodes.len() - 1
    }

    /// Pauses placement, and adds a ready node that has only the catalog's shard. Returns its index.
    pub async fn join_without_replicas(&mut self, region: &str) -> usize {
        self.pause_placement(region).await;
        let zone = self.first_running(region).config.zone.clone().unwrap_or_default();
        let index = self.join(region, &zone).await;
        let node = self.nodes[index].running();
        self.wait_in(region, "the new node is ready, and knows all leaders", async || {
            node.is_ready() && node.shards().ids().all(|id| node.shards().leader_of(id).is_some())
        })
        .await;
        index
    }

    /// Waits until no move runs or is due, and the running nodes have exactly their replicas.
    pub async fn wait_for_placement(&self, region: &str) {
        self.wait_in(region, "its placement is stable", async || {
            let roster = self.roster(region);
            for node in self.running_in(region).filter(|it| roster.nodes.contains_key(&it.id())) {
                if !node.follows(&roster) || !node.placement().await.stable {
                    return false;
                }
            }
            roster.is_placed() && self.roster(region).version == roster.version
        })
        .await;
    }

    pub async fn pause_placement(&self, region: &str) {
        self.set_paused(region, true).await;
    }

    pub async fn resume_placement(&self, region: &str) {
        self.set_paused(region, false).await;
    }

    async fn set_paused(&self, region: &str, is_paused: bool) {
        self.wait_in(region, "its roster is placed", async || self.roster(region).is_placed())
            .await;
        let mut service = ClusterServiceClient::new(channel(self.first_running(region)).await);
        let request = pb::UpdatePlacementRequest { replicas: None, paused: Some(is_paused) };
        service.update_placement(request).await.expect("updated");
    }

    /// Begins to move a replica. Unless placement is paused, balancing may undo that.
    pub async fn begin_move(&self, shard: ShardId, from: usize, to: usize) {
        let (from, to) = (&self.nodes[from], &self.nodes[to]);
        let region = &to.config.region;
        self.wait_in(
            region,
            "the catalog's leader has heard the target and the shard",
            async || {
                let mut all = self.running_in(region).map(|it| it.running().control());
                all.all(|it| {
                    !it.shards.catalog_shard().is_leader()
                        || (it.placement.responds(to.id()) && it.shards.status_of(shard).is_some())
                })
            },
        )
        .await;
        let (shard, from_node_id, to_node_id) = (shard.0.into(), from.id().0, to.id().0);
        let service = ClusterServiceClient::new(channel(self.first_running(region)).await);
        let request = pb::MoveReplicaRequest { shard, from_node_id, to_node_id };
        let attempt = || {
            let mut service = service.clone();
            async move { service.move_replica(request).await.err() }
        };
        let is_final = |refusal: &Option<tonic::Status>| {
            refusal.as_ref().is_none_or(|it| !it.message().ends_with("it has no leader"))
        };
        let refusal = repeat_until("the shard has a leader", attempt, is_final).await;
        assert!(refusal.is_none(), "the move does not begin: {refusal:?}");
    }

    /// Moves a replica, and waits until `to` serves it, and `from`, if it runs, has dropped it.
    pub async fn move_replica(&self, shard: ShardId, from: usize, to: usize) {
        self.begin_move(shard, from, to).await;
        let (from, to) = (&self.nodes[from], &self.nodes[to]);
        let description = format!("shard {shard} has moved from node {} to {}", from.id(), to.id());
        self.wait_in(&to.config.region, &description, async || {
            let shards = to.running().shards();
            shards.role(shard).is_host()
                && shards.serving(shard).is_some()
                && (from.node.is_none() || from.has_dropped(shard))
        })
        .await;
    }

    /// Makes a voter the leader of a shard.
    pub async fn make_leader_of(&self, shard: ShardId, index: usize) {
        let (target, region) = (&self.nodes[index], &self.nodes[index].config.region);
        let group = |node: &TestNode| node.running().consensus().group(shard);
        self.wait_in(region, &format!("node {} leads shard {shard}", target.id()), async || {
            for other in
                self.running_in(region).filter(|it| it.id() != target.id()).filter_map(group)
            {
                other.transfer_leadership_to(&[target.id()].into(), TIMEOUT).await;
            }
            group(target).is_some_and(|it| it.leadership().borrow().is_leader)
        })
        .await;
    }

    /// The newest roster among a region's running nodes.
    pub fn roster(&self, region: &str) -> Arc<Roster> {
        let rosters = self.running_in(region).map(|it| it.running().shards().roster());
        rosters.max_by_key(|it| it.version).expect("a running node")
    }

    /// The indexes of a shard's hosts.
    pub fn hosts(&self, region: &str, shard: ShardId) -> Vec<usize> {
        let hosts = self.roster(region).hosts(shard);
        let is_host = |node: &TestNode| node.config.region == region && hosts.contains(&node.id());
        (0..self.nodes.len()).filter(|&index| is_host(&self.nodes[index])).collect()
    }

    pub fn catalog_shard(&self) -> ShardId {
        shard_of_key(NEXT_ID_KEY, self.nodes[0].config.shards)
    }

    /// All founding shards but the catalog's.
    pub fn data_shards(&self) -> Vec<ShardId> {
        let all = (0..self.nodes[0].config.shards).map(ShardId);
        all.filter(|&id| id != self.catalog_shard()).collect()
    }

    /// The first `count` numbered keys with a prefix that are in a shard.
    pub fn keys_in(&self, shard: ShardId, prefix: &str, count: usize) -> Vec<String> {
        let keys = (0..u32::MAX).map(|number| format!("{prefix}{number}"));
        let tree = ShardTree::new(self.nodes[0].config.shards);
        keys.filter(|key| tree.contains(shard, key.as_bytes())).take(count).collect()
    }

    /// As [`wait_until`](crate::wait_until), but a failure describes the placement of a region.
    pub async fn wait_in(
        &self,
        region: &str,
        description: &str,
        condition: impl AsyncFnMut() -> bool,
    ) {
        assert!(
            holds_within(TIMEOUT, condition).await,
            "timed out waiting in {region} until {description}\n{}",
            self.describe_placement(region)
        );
    }

    /// The roster, and the groups of each running node.
    pub fn describe_placement(&self, region: &str) -> String {
        let mut lines = vec![format!("{:?}", self.roster(region).placement)];
        for (id, node) in self.running_in(region).map(|it| (it.id(), it.running())) {
            lines.push(format!(
                "node {id}: roster {}, ready {}, stored {:?}, splits {:?}, failure {:?}",
                node.shards().roster().version,
                node.is_ready(),
                node.store().stored_shards(),
                node.control().splits.own_reports(),
                node.shards().tasks().failure().or(node.consensus().failures().borrow().clone()),
            ));
            for group in node.consensus().groups() {
                let (it, rebuilding) = (group.metrics(), group.rebuilding());
                lines.push(format!(
                    "  shard {}: leader {:?}, voters {:?}, learners {:?}, log {:?} to {:?}, applied {:?}, \
                     rebuilding {rebuilding:?}, waits for {:?}",
                    it.shard, it.leader, it.voters, it.learners, it.purged, it.last_log, it.applied, it.waits_for
                ));
            }
        }
        lines.join("\n")
    }

    pub(crate) fn running_in(&self, region: &str) -> impl Iterator<Item = &TestNode> {
        self.nodes.iter().filter(move |it| it.config.region == region && it.node.is_some())
    }

    fn first_running(&self, region: &str) -> &TestNode {
        self.running_in(region).next().expect("a running node")
    }
}
