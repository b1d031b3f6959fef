//! Injects faults while clients are running, and collects evidence that each had an effect.
//!
//! Examples are the number of packets that a partition dropped, the exit of a process, a new
//! leader, and a growing backlog. Without evidence, the verdict of the run is unknown.
//!
//! Invariant: when [`FaultInjector::run`] returns, even with an error, nothing is partitioned,
//! suspended or down.
//!
//! Modules: `schedule` (which faults happen when), `intra_region` (faults within a region),
//! `inter_region` (faults between regions), `disks`, `clocks`, `links` (rates, delays and lost packets),
//! `certificates`, `keys`, `members` (replaced and added nodes), `split`, and `zones` (moves and lost
//! zones).
//!
//! Not here: waiting for convergence after the faults (`converge`).

mod certificates;
pub(crate) mod clocks;
mod disks;
mod inter_region;
mod intra_region;
mod keys;
mod links;
mod members;
mod schedule;
mod split;
mod zones;

pub(crate) use self::certificates::LOAD_TIME;
pub(crate) use self::disks::{DAMAGE, IO_ERROR, NO_SPACE};
pub(crate) use self::links::{LOSSY, SLOW};
use self::schedule::{Fault, Schedule};
use crate::cluster::Cluster;
use crate::disk::Damage;
use crate::net::Direction;
use crate::plan::{Nemesis, Plan};
use crate::recorder::Recorder;
use crate::report::Violation;
use anyhow::{Context, bail};
use futures::future::join_all;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tombolo_jepsen_netsim::Counters;

/// Pause before the first fault, for some undisturbed operations.
const PAUSE_BEFORE: Duration = Duration::from_secs(2);
/// Pause between faults.
const PAUSE_BETWEEN: Duration = Duration::from_secs(3);
/// Free space on a full disk: less than `storage.reserve_bytes` (256 MiB), and almost nothing.
const FREE_BYTES: [u64; 2] = [128 << 20, 1 << 20];
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A fault, with the evidence of its effect.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Injection {
    #[serde(rename = "what")]
    pub(crate) description: String,
    pub(crate) begun_ms: u64,
    pub(crate) ended_ms: u64,
    /// Whether the evidence proves an effect.
    #[serde(rename = "effective")]
    pub(crate) proven: bool,
    #[serde(rename = "proof")]
    pub(crate) evidence: Vec<String>,
    /// Reactions of the server that violate a guarantee.
    pub(crate) violations: Vec<String>,
    /// Pairs of regions that were partitioned from each other.
    #[serde(rename = "apart")]
    pub(crate) partitioned: Vec<(String, String)>,
}

/// Injects the faults of a run.
pub(crate) struct FaultInjector {
    plan: Plan,
    cluster: Arc<Cluster>,
    recorder: Arc<Recorder>,
    rng: StdRng,
    /// The position of the node to hit in its region; `None` for the busiest leader.
    node: Option<usize>,
}

/// The observed effect of a fault.
#[derive(Debug, Default)]
struct Effect {
    proven: bool,
    evidence: Vec<String>,
    violations: Vec<String>,
    partitioned: Vec<(String, String)>,
}

impl Effect {
    fn add(&mut self, is_proof: bool, evidence: String) {
        self.proven |= is_proof;
        self.evidence.push(evidence);
    }
}

impl FaultInjector {
    pub(crate) fn new(plan: &Plan, cluster: &Arc<Cluster>, recorder: &Arc<Recorder>) -> Self {
        Self {
            plan: plan.clone(),
            cluster: Arc::clone(cluster),
            recorder: Arc::clone(recorder),
            rng: StdRng::seed_from_u64(plan.seed),
            node: None,
        }
    }

    /// Injects rounds of faults until `until`, and adds them to `injections`.
    pub(crate) async fn run(
        mut self,
        until: Instant,
        injections: &mut Vec<Injection>,
    ) -> anyhow::Result<()> {
        let remaining = || until.saturating_duration_since(Instant::now());
        let mut schedule = Schedule::new(&self.plan);
        sleep(PAUSE_BEFORE).await;
        while let Some(faults) = schedule.next(remaining()) {
            self.run_round(&faults, injections).await?;
            // Clients and sinks must also use the last new shards.
            let is_split = faults.iter().any(|it| it.nemesis == Nemesis::Split);
            sleep(if is_split { PAUSE_BETWEEN } else { PAUSE_BETWEEN.min(remaining()) }).await;
        }
        tokio::time::sleep_until(until).await;
        Ok(())
    }

    /// Injects faults at the same time, and ends them.
    async fn run_round(
        &mut self,
        faults: &[Fault],
        injections: &mut Vec<Injection>,
    ) -> anyhow::Result<()> {
        let begun_ms = self.recorder.elapsed_ms();
        let results = join_all(faults.iter().map(|&fault| {
            let rng = StdRng::from_rng(&mut self.rng);
            let mut injector = Self {
                rng,
                node: fault.node,
                ..Self::new(&self.plan, &self.cluster, &self.recorder)
            };
            async move {
                let mut effect = Effect::default();
                (Box::pin(injector.inject(fault, &mut effect)).await, effect)
            }
        }))
        .await;
        // Heals and restores even after an error.
        self.cluster.net.heal()?;
        let mut outcome =
            self.restore().await.context(Violation("a node is not ready after a fault"));
        for (fault, (result, effect)) in faults.iter().zip(results) {
            let description = result.unwrap_or_else(|error| {
                let description = format!("{:?} failed: {error:#}", fault.nemesis);
                if outcome.is_ok() {
                    outcome = Err(error);
                }
                description
            });
            let injection = Injection {
                description,
                begun_ms,
                ended_ms: self.recorder.elapsed_ms(),
                proven: effect.proven,
                evidence: effect.evidence,
                violations: effect.violations,
                partitioned: effect.partitioned,
            };
            self.recorder.record_fault("healed", json!(injection));
            injections.push(injection);
        }
        outcome
    }

    async fn inject(&mut self, fault: Fault, effect: &mut Effect) -> anyhow::Result<String> {
        let Fault { nemesis, variant: round, duration, .. } = fault;
        let (region, next_region) = (self.region(fault.region), self.region(fault.region + 1));
        match nemesis {
            Nemesis::None | Nemesis::Mixed | Nemesis::Zones | Nemesis::All => {
                bail!("{nemesis:?} is not one fault")
            }
            Nemesis::LeaderKill => self.kill_leader(&region, duration, effect).await,
            Nemesis::RegionKill => self.kill_region(&region, effect).await,
            Nemesis::Pause => self.pause_leader(&region, duration, effect).await,
            Nemesis::Partition => {
                let directions = [Direction::Both, Direction::Outbound, Direction::Inbound];
                // The first partition is complete, later ones are random.
                let random = self.rng.random_range(0..directions.len());
                let direction = directions[if round == 0 { 0 } else { random }];
                self.partition_leader(&region, direction, duration, effect).await
            }
            Nemesis::Isolation => self.isolate(&region, duration, effect).await,
            Nemesis::Storm => self.storm(&region, &next_region, duration, effect).await,
            Nemesis::Bridge => self.bridge(&region, duration, effect).await,
            Nemesis::LongIsolation => self.isolate_long(&region, duration, false, effect).await,
            Nemesis::RepairKill => self.isolate_long(&region, duration, true, effect).await,
            Nemesis::PowerLoss => self.cut_power_of_leader(&region, duration, effect).await,
            Nemesis::RegionPowerLoss => self.cut_power_of_region(&region, effect).await,
            Nemesis::DiskError => self.fail_disk(&region, effect).await,
            Nemesis::DiskFull => {
                let free_bytes = FREE_BYTES[round % FREE_BYTES.len()];
                self.fill_disk(&region, free_bytes, duration, effect).await
            }
            Nemesis::DiskSlow => self.slow_disk(&region, duration, effect).await,
            Nemesis::DiskHang => self.hang_disk(&region, duration, effect).await,
            Nemesis::BitFlip => self.damage_disk(&region, Damage::BitFlip, effect).await,
            Nemesis::MissingFile => self.damage_disk(&region, Damage::MissingFile, effect).await,
            Nemesis::OldImage => self.restart_with_old_disk(&region, duration, effect).await,
            Nemesis::ClockJump => self.jump_clock(&region, round, duration, effect).await,
            Nemesis::ClockDrift => self.drift_clock(&region, round, duration, effect).await,
            Nemesis::SlowLinks => self.slow_links(&region, round, duration, effect).await,
            Nemesis::ThinLinks => self.thin_links(&region, duration, effect).await,
            Nemesis::NewRoot => self.replace_root(effect).await,
            Nemesis::NewMasterKey => self.change_master_keys(&region, effect).await,
            Nemesis::Renewal => self.renew_data_keys(&region, effect).await,
            Nemesis::LostDisk => self.lose_disk(&region, round, effect).await,
            Nemesis::Resize => self.resize(&region, effect).await,
            Nemesis::Move => self.move_and_return(&region, round, effect).await,
            Nemesis::ZoneKill => self.kill_zone(&region, round, effect).await,
            Nemesis::Split => self.split(fault, effect).await,
            Nemesis::LossyLinks => self.lossy_links(&region, round, duration, effect).await,
        }
    }

    /// Isolates one region while the leader of another is killed.
    async fn storm(
        &self,
        isolated_region: &str,
        killed_region: &str,
        duration: Duration,
        effect: &mut Effect,
    ) -> anyhow::Result<String> {
        let mut kill_effect = Effect::default();
        let isolating = self.isolate(isolated_region, duration, effect);
        let killing = async {
            sleep(PAUSE_BEFORE).await;
            self.kill_leader(killed_region, Duration::ZERO, &mut kill_effect).await
        };
        let (isolated, killing) = tokio::join!(isolating, killing);
        effect.proven &= kill_effect.proven;
        effect.evidence.append(&mut kill_effect.evidence);
        Ok(format!("{}; {}", isolated?, killing?))
    }

    /// Returns the region at a position, counted cyclically.
    fn region(&self, position: usize) -> String {
        let regions = &self.cluster.layout.shape.regions;
        regions[position % regions.len()].clone()
    }

    /// Returns the names of a region's nodes.
    fn hosts(&self, region: &str) -> Vec<String> {
        self.cluster.layout.nodes_of(region).map(|node| node.name.clone()).collect()
    }

    /// Adds the number of packets that a partition dropped since `before`.
    fn add_dropped_packets(&self, before: Option<Counters>, effect: &mut Effect) {
        let (counters, before) = (self.cluster.net.counters(), before.unwrap_or_default());
        let dropped = (counters.unwrap_or_default() - before).dropped_by_partition;
        effect.add(dropped > 0, format!("{dropped} packets were dropped"));
    }

    /// Resumes or restarts every process.
    async fn restore(&self) -> anyhow::Result<()> {
        use tombolo_demo::processes::State;
        let mut started = Vec::new();
        for node in &self.cluster.layout.nodes {
            match self.cluster.fleet.state(&node.name)? {
                State::Up { .. } => {}
                State::Paused { .. } => {
                    self.recorder.record_fault("resume", json!(node.name));
                    self.cluster.fleet.resume(&node.name).await?;
                }
                // Not restarted, so that the report contains the exit.
                State::Crashed { exit_status } if self.cluster.exited_unexpectedly(&node.name) => {
                    bail!("{} exited unexpectedly: {exit_status}", node.name)
                }
                State::Down | State::Crashed { .. } => {
                    self.recorder.record_fault("start", json!(node.name));
                    self.cluster.fleet.start(&node.name).await?;
                    started.push(&node.name);
                }
            }
        }
        // Only now, because a node is not ready until a majority is running.
        for node in started {
            self.cluster.wait_ready(node).await?;
        }
        Ok(())
    }
}
