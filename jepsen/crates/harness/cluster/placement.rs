//! Which nodes host which shards.

use super::{Cluster, POLL_INTERVAL};
use anyhow::{Context, bail};
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tombolo_proto::v1::GetPlacementResponse as Placement;

/// Time limit for moves. One to a silent node is cancelled after a minute.
const TIMEOUT: Duration = Duration::from_secs(90);

impl Cluster {
    /// The name of the host on which a node runs.
    pub(crate) fn host_of(&self, region: &str, id: u64) -> anyhow::Result<&str> {
        let mut names = self.layout.nodes_of(region).map(|host| &*host.name);
        names.find(|name| self.node_id(name) == id).with_context(|| format!("no node {id}"))
    }

    pub(crate) async fn placement(&self, asked: &str) -> anyhow::Result<Placement> {
        let client = self.administrator(asked).await?;
        let reply =
            self.client_thread(&client.region)?.run(async move { client.placement().await });
        reply.await?.or_else(|failure| bail!("the placement on {asked}: {}", failure.message()))
    }

    /// Returns the placement as a node sees it, once that is as expected.
    pub(crate) async fn wait_for_placement(
        &self,
        asked: &str,
        is_expected: impl Fn(&Placement) -> bool,
    ) -> anyhow::Result<Placement> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let placement = self.placement(asked).await;
            if placement.as_ref().is_ok_and(&is_expected) {
                return placement;
            }
            if Instant::now() > deadline {
                bail!("{asked} still reports {:?}", placement?);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until every replica in a region is where it belongs.
    pub(crate) async fn wait_until_stable(&self, region: &str) -> anyhow::Result<Placement> {
        self.wait_for_placement(&self.first_host(region)?.name, |it| it.placed && it.stable).await
    }

    /// Waits until the region of `asked` consists of these nodes, and each has its share of the votes.
    pub(crate) async fn wait_for_voters(&self, asked: &str, ids: &[u64]) -> anyhow::Result<()> {
        let is_final = |placement: &Placement| {
            let has_voters = |voters: &[u64]| voters.iter().all(|id| ids.contains(id));
            placement.placed
                && placement.stable
                && placement.nodes.iter().map(|node| &node.node_id).eq(ids)
                && placement.shards.iter().all(|shard| has_voters(&shard.voters))
        };
        self.wait_for_placement(asked, is_final).await.map(drop)
    }

    /// Waits until the region of `asked` has admitted a node. With TLS, it refuses lower ids afterwards.
    pub(crate) async fn wait_for_admission(&self, asked: &str, id: u64) -> anyhow::Result<()> {
        let is_admitted = |it: &Placement| it.nodes.iter().any(|node| node.node_id == id);
        self.wait_for_placement(asked, is_admitted).await.map(drop)
    }

    /// The number of replicas that the node on a host should have.
    pub(crate) async fn replica_count(&self, host: &str) -> anyhow::Result<usize> {
        let placement = self.wait_for_placement(host, |it| it.stable).await?;
        let own = placement.nodes.iter().find(|node| node.node_id == self.node_id(host));
        Ok(own.with_context(|| format!("{host} is not in its region"))?.replicas as usize)
    }

    /// The reason why the node on a host cannot serve a shard from its own data, if any.
    pub(crate) async fn replica_problem(
        &self,
        host: &str,
        shard: u32,
    ) -> anyhow::Result<Option<String>> {
        let client = self.administrator(host).await?;
        let reply = self.client_thread(&client.region)?.run(async move { client.shards().await });
        let shards = reply.await?.or_else(|it| bail!("the shards of {host}: {}", it.message()))?;
        Ok(match shards.into_iter().find(|it| it.shard == shard && !it.remote) {
            Some(replica) if replica.applied_index == 0 => Some("it is empty".to_owned()),
            Some(replica) => Some(replica.problem).filter(|it| !it.is_empty()),
            None => Some("it has no replica".to_owned()),
        })
    }
}
