//! Faults within a region: nodes are killed, suspended or partitioned.

use super::{Effect, FaultInjector, POLL_INTERVAL};
use crate::cluster::Leader;
use crate::net::{Direction, others};
use anyhow::Context;
use futures::future::try_join_all;
use serde_json::json;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Timeout for the election of new leaders.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);

impl FaultInjector {
    /// Returns the node that a fault hits, and all leaders of its region. Unless the schedule has chosen
    /// one, it is the node that leads the most shards.
    pub(super) async fn victim(
        &self,
        region: &str,
    ) -> anyhow::Result<(String, BTreeMap<u32, Leader>)> {
        let node = match self.node {
            Some(position) => self.hosts(region).swap_remove(position),
            None => {
                self.cluster.busiest_leader(region).await.context("the region has no leader")?.0
            }
        };
        Ok((node, self.cluster.leaders(region).await))
    }

    /// Kills a node. [`FaultInjector::run`] restarts it.
    pub(super) async fn kill_leader(
        &self,
        region: &str,
        duration: Duration,
        effect: &mut Effect,
    ) -> anyhow::Result<String> {
        let (node, leaders) = self.victim(region).await?;
        let pid = self.cluster.fleet.state(&node)?.pid().context("the leader has no process")?;
        self.recorder.record_fault("kill", json!(node));
        let killed = Instant::now();
        self.cluster.fleet.kill(&node).await?;
        // `kill` returns after the process was reaped.
        effect.evidence.push(format!("process {pid} was killed with SIGKILL"));
        self.await_new_leaders(region, &node, &leaders, effect).await;
        sleep((killed + duration).saturating_duration_since(Instant::now())).await;
        Ok(format!("kill {node}"))
    }

    /// Kills all nodes of a region. [`FaultInjector::run`] restarts them.
    pub(super) async fn kill_region(
        &self,
        region: &str,
        effect: &mut Effect,
    ) -> anyhow::Result<String> {
        let nodes: Vec<&str> =
            self.cluster.layout.nodes_of(region).map(|node| &*node.name).collect();
        self.recorder.record_fault("kill", json!(nodes));
        // `kill` returns after the process was reaped.
        try_join_all(nodes.iter().map(|node| self.cluster.fleet.kill(node))).await?;
        effect.add(true, format!("{} processes were killed with SIGKILL", nodes.len()));
        Ok(format!("kill all of {region}"))
    }

    /// Suspends a node.
    pub(super) async fn pause_leader(
        &self,
        region: &str,
        duration: Duration,
        effect: &mut Effect,
    ) -> anyhow::Result<String> {
        let (node, leaders) = self.victim(region).await?;
        let pid = self.cluster.fleet.state(&node)?.pid().context("the leader has no process")?;
        self.recorder.record_fault("pause", json!(node));
        let paused = Instant::now();
        self.cluster.fleet.pause(&node).await?;
        self.await_new_leaders(region, &node, &leaders, effect).await;
        sleep((paused + duration).saturating_duration_since(Instant::now())).await;
        // Checked last, because a signal takes effect with a delay.
        let is_suspended = is_suspended(pid)?;
        effect.proven &= is_suspended;
        effect.evidence.push(format!("all threads of process {pid} are stopped: {is_suspended}"));
        Ok(format!("pause {node}"))
    }

    /// Partitions a node from all other nodes, completely or in one
    /// direction. Clients can still reach it.
    pub(super) async fn partition_leader(
        &self,
        region: &str,
        direction: Direction,
        duration: Duration,
        effect: &mut Effect,
    ) -> anyhow::Result<String> {
        let (node, leaders) = self.victim(region).await?;
        let names: Vec<String> =
            others(&self.cluster.layout, &node).map(|node| node.name.clone()).collect();
        let counters_before = self.cluster.net.counters();
        let description = match direction {
            Direction::Both => format!("partition {node} from all nodes"),
            Direction::Outbound => format!("drop everything that {node} sends to other nodes"),
            Direction::Inbound => format!("drop everything that other nodes send to {node}"),
        };
        self.recorder.record_fault("partition", json!(description));
        let started = Instant::now();
        self.cluster.net.partition_nodes(&node, &names, direction)?;
        let mut election = Effect::default();
        if direction == Direction::Inbound {
            // The node may remain the leader, because its heartbeats still arrive.
            sleep(duration).await;
        } else {
            self.await_new_leaders(region, &node, &leaders, &mut election).await;
            sleep((started + duration).saturating_duration_since(Instant::now())).await;
        }
        self.add_dropped_packets(counters_before, effect);
        if direction != Direction::Inbound {
            effect.proven &= election.proven;
        }
        effect.evidence.append(&mut election.evidence);
        Ok(description)
    }

    /// Waits until all shards that a node led have new leaders, or until a timeout.
    pub(super) async fn await_new_leaders(
        &self,
        region: &str,
        node: &str,
        old_leaders: &BTreeMap<u32, Leader>,
        effect: &mut Effect,
    ) {
        let started = Instant::now();
        let node_id = self.cluster.node_id(node);
        let led: Vec<(u32, u64)> = old_leaders
            .iter()
            .filter(|(_, (_, leader))| *leader == node_id)
            .map(|(shard, (term, _))| (*shard, *term))
            .collect();
        if led.is_empty() && self.node.is_some() {
            // No election is due. The caller has the other evidence.
            return effect.add(true, format!("{node} led no shard"));
        }
        loop {
            let leaders = self.cluster.leaders(region).await;
            let changed = led
                .iter()
                .filter(|(shard, old_term)| {
                    leaders.get(shard).is_some_and(|(term, leader)| {
                        term > old_term && *leader != node_id && *leader > 0
                    })
                })
                .count();
            if changed == led.len() || started.elapsed() > ELECTION_TIMEOUT {
                let message = format!(
                    "{changed} of the {} shards that {node} led have a new leader after {} ms",
                    led.len(),
                    started.elapsed().as_millis()
                );
                effect.add(changed > 0, message);
                return;
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Whether all threads of a process are stopped.
pub(super) fn is_suspended(pid: u32) -> anyhow::Result<bool> {
    if tombolo_guest::is_virtual() {
        return Ok(tombolo_guest::is_paused(pid)? == Some(true));
    }
    for thread in std::fs::read_dir(format!("/proc/{pid}/task"))? {
        // The thread may have ended in the meantime.
        let Ok(status) = std::fs::read_to_string(thread?.path().join("status")) else { continue };
        let state = status.lines().find_map(|line| line.strip_prefix("State:"));
        if !state.context("a thread without a state")?.trim().starts_with('T') {
            return Ok(false);
        }
    }
    Ok(true)
}
