//! Moves replicas between nodes, and kills zones.

use super::{Effect, FaultInjector};
use crate::plan::{DOWN_AFTER, SLOW_MOVE_BYTES_PER_SECOND};
use crate::report::Violation;
use anyhow::{Context, anyhow};
use futures::future::try_join_all;
use rand::Rng;
use rand::seq::IteratorRandom;
use serde_json::json;
use std::time::Duration;
use tokio::time::sleep;
use tombolo_proto::v1::{self, GetPlacementResponse as Placement};

/// A slow move takes about this many seconds.
const SLOW_MOVE_SECS: u64 = 10;
/// A small shard moves in about this time, so a fault within it may hit any step.
const MOVE_DURATION: Duration = Duration::from_secs(2);
const STUCK: Violation = Violation("replicas do not reach their hosts");

#[derive(Clone, Copy, Debug)]
struct Move {
    shard: u32,
    from: u64,
    to: u64,
}

impl FaultInjector {
    /// Moves a shard off its leader, restarts that node, and moves the shard back. In every other
    /// round, the sender or the receiver is also killed during the first move.
    pub(super) async fn move_and_return(
        &mut self,
        region: &str,
        round: usize,
        effect: &mut Effect,
    ) -> anyhow::Result<String> {
        if self.plan.has_slow_moves() && round == 0 {
            self.fill_shards(region).await?;
        }
        let away = self.begin_any_move(region).await?;
        let Move { shard, from, to } = away;
        if round % 2 == 1 {
            sleep(MOVE_DURATION.mul_f64(self.rng.random())).await;
            let killed = if self.rng.random() { from } else { to };
            self.restart(region, killed).await?;
        }
        self.finish_move(region, away, effect).await?;
        self.restart(region, from).await?;

        let back = Move { shard, from: to, to: from };
        self.cluster.wait_until_stable(region).await.context(STUCK)?;
        self.begin_move(region, back).await?;
        self.finish_move(region, back, effect).await?;
        self.place(region, &["resume"]).await?;
        Ok(format!("move shard {shard} of {region} from node {from} to node {to}, and back"))
    }

    /// Kills all nodes of a zone during a move. In every other round, they stay down until other nodes
    /// have taken replicas from them. [`FaultInjector::run`] restarts them.
    pub(super) async fn kill_zone(
        &mut self,
        region: &str,
        round: usize,
        effect: &mut Effect,
    ) -> anyhow::Result<String> {
        self.begin_any_move(region).await?;
        self.place(region, &["resume"]).await?;
        sleep(MOVE_DURATION.mul_f64(self.rng.random())).await;
        let cluster = &self.cluster;
        let zone = cluster.layout.shape.zones.iter().choose(&mut self.rng).context("no zones")?;
        let (lost, others): (Vec<_>, Vec<_>) =
            cluster.layout.nodes_of(region).partition(|node| node.zone.as_ref() == Some(zone));
        let names: Vec<&str> = lost.iter().map(|node| &*node.name).collect();
        self.recorder.record_fault("kill", json!(names));
        try_join_all(names.iter().map(|name| cluster.fleet.kill(name))).await?;

        let is_lost = |id: &u64| names.iter().any(|name| cluster.node_id(name) == *id);
        let asked = &others.first().context("only one zone")?.name;
        let is_led =
            |it: &v1::ShardPlacement| it.leader_node_id > 0 && !is_lost(&it.leader_node_id);
        let led = cluster.wait_for_placement(asked, |it| it.shards.iter().all(is_led)).await;
        led.context(Violation("a shard has no leader after the loss of one zone"))?;
        effect.add(true, format!("every shard has a leader without {}", names.join(" and ")));
        if round.is_multiple_of(2) {
            let has_left = |it: &v1::ShardPlacement| !it.catalog && !it.hosts.iter().any(is_lost);
            let left = cluster.wait_for_placement(asked, |it| it.shards.iter().any(has_left));
            let count = left.await.context(STUCK)?.shards.into_iter().filter(has_left).count();
            effect.evidence.push(format!("{count} shards have left the zone"));
        } else {
            sleep(DOWN_AFTER / 4).await;
        }
        Ok(format!("kill zone {zone} of {region}"))
    }

    /// Pauses automatic moves, and begins to move a random shard from its leader within that zone.
    async fn begin_any_move(&mut self, region: &str) -> anyhow::Result<Move> {
        let placement = self.cluster.wait_until_stable(region).await.context(STUCK)?;
        self.place(region, &["pause"]).await?;
        let of_shard = |shard: &v1::ShardPlacement| {
            let from = placement.nodes.iter().find(|it| it.node_id == shard.leader_node_id)?;
            let mut others = placement.nodes.iter().filter(|it| !shard.hosts.contains(&it.node_id));
            let to = others.find(|it| it.zone == from.zone)?;
            Some(Move { shard: shard.shard, from: from.node_id, to: to.node_id })
        };
        let possible = placement.shards.iter().filter(|it| !it.catalog).filter_map(of_shard);
        let chosen = possible.choose(&mut self.rng).context("no shard can move")?;
        self.begin_move(region, chosen).await?;
        Ok(chosen)
    }

    async fn begin_move(&self, region: &str, Move { shard, from, to }: Move) -> anyhow::Result<()> {
        self.recorder.record_fault("move-replica", json!({"shard": shard, "from": from, "to": to}));
        let [shard, from, to] = [shard.into(), from, to].map(|it| it.to_string());
        self.place(region, &["move", &shard, "--from", &from, "--to", &to]).await
    }

    /// Checks that the receiver has the data as soon as it votes, and waits until the sender has
    /// dropped it.
    async fn finish_move(
        &self,
        region: &str,
        Move { shard, from, to }: Move,
        effect: &mut Effect,
    ) -> anyhow::Result<()> {
        let receiver = self.cluster.host_of(region, to)?;
        let votes = |placement: &Placement| {
            placement.shards.iter().any(|it| it.shard == shard && it.voters.contains(&to))
        };
        self.cluster.wait_for_placement(receiver, votes).await.context(STUCK)?;
        if let Some(problem) = self.cluster.replica_problem(receiver, shard).await? {
            effect
                .violations
                .push(format!("{receiver} votes in shard {shard} without data: {problem}"));
        }
        self.cluster.wait_until_stable(region).await.context(STUCK)?;
        effect.add(true, format!("node {to} hosts shard {shard}, and node {from} has dropped it"));
        Ok(())
    }

    async fn restart(&self, region: &str, id: u64) -> anyhow::Result<()> {
        let host = self.cluster.host_of(region, id)?;
        self.recorder.record_fault("restart", json!(host));
        self.cluster.fleet.kill(host).await?;
        self.cluster.fleet.start(host).await?;
        self.cluster
            .wait_ready(host)
            .await
            .context(Violation("a node is not ready after a restart"))
    }

    /// Runs `ctl placement`.
    async fn place(&self, region: &str, arguments: &[&str]) -> anyhow::Result<()> {
        let host = &self.cluster.first_host(region)?.name;
        self.cluster.run(host, &[&["ctl", "placement"], arguments].concat()).await.map(drop)
    }

    /// Stores values that cannot be compressed, so that a snapshot takes a while.
    async fn fill_shards(&mut self, region: &str) -> anyhow::Result<()> {
        let client = self.cluster.client(&self.cluster.first_host(region)?.name).await?;
        for number in 1..=u64::from(self.plan.shards) * SLOW_MOVE_SECS {
            let mut value = vec![0u8; SLOW_MOVE_BYTES_PER_SECOND];
            self.rng.fill(&mut value[..]);
            let (client, id) = (client.clone(), v1::RequestId { client: u64::MAX, number });
            let put =
                async move { client.put("default", &number.to_string(), value.into(), id).await };
            let result = self.cluster.client_thread(region)?.run(put).await?;
            result.map_err(|failure| anyhow!("filling the shards: {}", failure.message()))?;
        }
        Ok(())
    }
}
