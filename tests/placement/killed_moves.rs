//! Moves during which server processes are killed.

use std::path::Path;

use tombolo_client::{Client, Consistency};
use tombolo_core::ShardId;
use tombolo_proto::v1::{self as pb, cluster_service_client::ClusterServiceClient};
use tombolo_testing::{
    SMALL_FILES, Server, connect, random_bytes, server_ports, wait_until,
    world::{SHARDS, key_in},
};
use tonic::transport::Channel;

/// The size of the shard's first value.
const BYTES: usize = 256 << 10;
/// With this limit, a snapshot waits for minutes after its first chunk.
const SLOW: &str = "--set=placement.bytes_per_second=1024";
const FAST: &str = "--set=placement.bytes_per_second=67108864";

#[derive(Clone, Copy, Debug)]
enum Victim {
    Receiver,
    /// It also sends the snapshot.
    ShardLeader,
    CatalogLeader,
}

/// The steps of a move, as an operator sees them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    Decided,
    Copying,
    Voting,
}

/// Four servers with the ids 1 to 4, and the shard without the catalog. Placement is paused.
struct Region {
    servers: Vec<Server>,
    shard: u16,
}

impl Region {
    /// The first three nodes host the shard.
    async fn start(dir: &Path) -> Self {
        let mut region = Self { servers: Vec::new(), shard: 0 };
        for _ in 0..3 {
            region.add_server(dir).await;
        }
        let stable = region.until("stable", |it| it.placed && it.stable).await;
        region.shard =
            stable.shards.iter().find(|it| !it.catalog).unwrap().shard.try_into().unwrap();
        let pause = pb::UpdatePlacementRequest { replicas: None, paused: Some(true) };
        region.service().await.update_placement(pause).await.unwrap();
        region.add_server(dir).await;
        region
    }

    async fn add_server(&mut self, dir: &Path) {
        let ports = server_ports();
        let mut arguments = Server::arguments(ports, self.servers.first());
        arguments.extend(SMALL_FILES.map(str::to_owned));
        arguments.push(SLOW.to_owned());
        arguments.extend(self.servers.is_empty().then(|| format!("--set=shards={SHARDS}")));
        let server =
            Server::start_with(dir.join(self.servers.len().to_string()), ports, &arguments);
        server.client().await;
        self.servers.push(server);
    }

    async fn service(&self) -> ClusterServiceClient<Channel> {
        let address = format!("http://{}", self.servers[0].address());
        ClusterServiceClient::connect(address).await.unwrap()
    }

    /// Waits until all shards have leaders, and the placement meets a condition.
    async fn until(
        &self,
        state: &str,
        holds: impl Fn(&pb::GetPlacementResponse) -> bool,
    ) -> pb::GetPlacementResponse {
        let (mut service, mut last) = (self.service().await, pb::GetPlacementResponse::default());
        wait_until(&format!("the placement is {state}"), async || {
            let Ok(now) = service.get_placement(pb::GetPlacementRequest {}).await else {
                return false;
            };
            let before = std::mem::replace(&mut last, now.into_inner());
            if (&before.shards, &before.moves) != (&last.shards, &last.moves) {
                eprintln!("{:?} {:?}", last.shards.get(usize::from(self.shard)), last.moves);
            }
            last.shards.iter().all(|it| it.leader_node_id != 0) && holds(&last)
        })
        .await;
        last
    }

    async fn begin_move(&self, from_node_id: u64, to_node_id: u64) {
        let request = pb::MoveReplicaRequest { shard: self.shard.into(), from_node_id, to_node_id };
        let mut service = self.service().await;
        wait_until("the catalog's leader has heard from the nodes of the move", async || {
            service.move_replica(request).await.inspect_err(|it| eprintln!("{it}")).is_ok()
        })
        .await;
    }

    fn step(&self, placement: &pb::GetPlacementResponse, to: u64) -> Step {
        if placement.shards[usize::from(self.shard)].voters.contains(&to) {
            Step::Voting
        } else if placement.moves.iter().any(|it| it.copied_bytes > 0) {
            Step::Copying
        } else {
            Step::Decided
        }
    }

    /// Waits until nodes 1, 2 and `to` have the shard, and the fourth node has dropped it.
    async fn finish_move(&self, to: u64) {
        self.until("stable after the move", |it| {
            let shard = &it.shards[usize::from(self.shard)];
            it.stable
                && it.nodes.iter().all(|node| node.responds)
                && (shard.hosts == [1, 2, to] && shard.voters == shard.hosts)
        })
        .await;
    }

    async fn restart_at(&mut self, step: Step, victim: Victim, to: u64) {
        let now = self.until(&format!("at {step:?}"), |it| step <= self.step(it, to)).await;
        let leader = |catalog| now.shards.iter().find(|it| it.catalog == catalog).unwrap();
        let node = match victim {
            Victim::Receiver => to,
            Victim::ShardLeader => leader(false).leader_node_id,
            Victim::CatalogLeader => leader(true).leader_node_id,
        };
        // The first chunk may arrive at once, but the copy cannot end.
        assert_eq!(self.step(&now, to).max(Step::Copying), step.max(Step::Copying));
        self.restart(node, if step == Step::Voting { FAST } else { SLOW }).await;
    }

    async fn restart(&mut self, node: u64, rate: &str) {
        let server = &mut self.servers[usize::try_from(node).unwrap() - 1];
        server.kill().await;
        server.start_again(&[rate]);
        server.client().await;
    }

    async fn client(&self) -> Client {
        connect(self.servers.iter().map(Server::address).collect()).await
    }
}

async fn move_while_killing(victim: Victim) {
    let dir = tempfile::tempdir().unwrap();
    let mut region = Region::start(dir.path()).await;
    let (keys, shard) = (region.client().await.namespace("default"), ShardId(region.shard));
    keys.put(key_in(shard, "large"), random_bytes(1, BYTES)).await.unwrap();
    // From here on, node 3 cannot copy the log, and needs a snapshot.
    region.begin_move(3, 4).await;
    region.finish_move(4).await;

    region.begin_move(4, 3).await;
    for step in [Step::Decided, Step::Copying, Step::Voting] {
        if step == Step::Voting {
            for sender in [1, 2, 4] {
                region.restart(sender, FAST).await;
            }
        }
        region.restart_at(step, victim, 3).await;
        keys.put(key_in(shard, &format!("{step:?}")), "value").await.unwrap();
    }
    region.finish_move(3).await;

    // Now every write needs node 3.
    region.servers[0].kill().await;
    keys.put(key_in(shard, "last"), "value").await.unwrap();
    assert_eq!(keys.scan().collect().await.unwrap().len(), 5, "acknowledged writes are lost");
    // And only node 3 has the data.
    region.servers[1].kill().await;
    let large = keys.get(key_in(shard, "large")).consistency(Consistency::Local).await.unwrap();
    assert_eq!(large.versions[0].value, random_bytes(1, BYTES));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_move_ends_if_the_shards_leader_is_killed_at_each_step() {
    move_while_killing(Victim::ShardLeader).await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_move_ends_if_its_receiver_is_killed_at_each_step() {
        move_while_killing(Victim::Receiver).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_move_ends_if_the_catalogs_leader_is_killed_at_each_step() {
        move_while_killing(Victim::CatalogLeader).await;
    }
}
