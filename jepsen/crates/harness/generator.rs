//! Generated histories: an operator's commands overlap with each other, with clients and with faults.
//!
//! A seed decides the cluster, the workload and a [`Script`] of rounds. Each operation repeats its commands
//! until they succeed, and must end within [`OPERATION_TIMEOUT`]. Every fault ends after some seconds,
//! and a node that exits is started again, as by systemd.
//!
//! Invariant: the operations of a round are legal together, so no acknowledged write of the workload may be
//! lost. Only a spare region is fenced or loses data. Its clients have their own namespaces and their own checker.
//!
//! Modules: `script` (what a seed decides), `operations`, `losses` (of the spare region), `commits` (its clients),
//! `faults`, `thin_links`, `undo`, `twins` (undos under every rule), `person` (an erasure), `queries`, `shrinking`, and
//! `overlaps` (which operations have met).

mod commits;
mod faults;
mod losses;
mod operations;
mod overlaps;
mod person;
mod queries;
mod script;
mod shrinking;
mod thin_links;
mod twins;
mod undo;

pub(crate) use self::commits::Commits;
use self::commits::Namespace;
use self::losses::Losses;
pub(crate) use self::overlaps::Overlaps;
pub(crate) use self::queries::Queries;
use self::script::{Action, Kind, Round};
pub(crate) use self::script::{
    Script, action_names, installed_program, plan, with_limited_links, with_undos,
};
pub(crate) use self::shrinking::shrink;
pub(crate) use self::thin_links::check_progress;
pub(crate) use self::undo::Archive;
use crate::cluster::Cluster;
use crate::limit::Backlog;
use crate::nemesis::Injection;
use crate::plan::Workload;
use crate::recorder::Recorder;
use crate::report::Violation;
use crate::workload::NAMESPACE;
use anyhow::{Context, anyhow, ensure};
use futures::future::join_all;
use rand::SeedableRng;
use rand::rngs::StdRng;
use serde_json::json;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tombolo_demo::layout::NodePlan;
use tombolo_demo::processes::State;
use tombolo_proto::v1::Tombstones;

/// Includes the faults of its round, and the wait for other operations.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(150);
/// Clients would make the long wait for a stuck operation expensive.
pub(crate) const CLIENTS_TIME_MAX: Duration = Duration::from_secs(80);
/// Time limit for the cleanup after the clients have stopped.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(60);
/// Bounded counters keep their tombstones for this time, to recognize repeated requests.
const QUIET_TIME: Duration = Duration::from_secs(600);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const RESTART_INTERVAL: Duration = Duration::from_millis(500);
/// Enough for the longest fault.
const RESTARTS_MAX: u32 = 40;

/// What the actions of a history share.
struct Stage<'a> {
    script: &'a Script,
    cluster: &'a Cluster,
    recorder: &'a Arc<Recorder>,
    commits: &'a Commits<'a>,
    backlog: &'a Backlog<'a>,
    archive: Option<&'a Archive<'a>>,
    /// The namespaces in which the spare region commits.
    endangered: Vec<Namespace>,
    losses: Losses,
    /// By node, held by whoever stops or starts it.
    controls: BTreeMap<&'a str, tokio::sync::Mutex<()>>,
    /// By node, parts of the messages with which it may exit in this round.
    excuses: Mutex<BTreeMap<String, Vec<&'static str>>>,
}

/// One action while it runs.
struct Actor<'a> {
    stage: &'a Stage<'a>,
    cluster: &'a Cluster,
    /// The node that it concerns, or one in the region that it concerns.
    node: &'a NodePlan,
    round: Round<'a>,
    rng: StdRng,
    /// What it has done, and the last refusal of each command.
    notes: Vec<String>,
}

/// Performs all rounds, and adds their actions to `injections`.
pub(crate) async fn perform(
    script: &Script,
    cluster: &Cluster,
    recorder: &Arc<Recorder>,
    commits: &Commits<'_>,
    backlog: &Backlog<'_>,
    archive: Option<&Archive<'_>>,
    injections: &mut Vec<Injection>,
) -> anyhow::Result<()> {
    let controls = cluster.layout.nodes.iter().map(|it| (&*it.name, Default::default())).collect();
    let endangered = match cluster.layout.shape.regions.last() {
        Some(spare) if script.endangers_commits() => commits.create_namespaces(spare).await?,
        _ => Vec::new(),
    };
    let (losses, excuses) = Default::default();
    let stage = Stage {
        script,
        cluster,
        recorder,
        commits,
        backlog,
        archive,
        endangered,
        losses,
        controls,
        excuses,
    };
    let rounds = async {
        let started = Instant::now();
        for round in &script.rounds {
            ensure!(started.elapsed() < CLIENTS_TIME_MAX, "a round would begin without clients");
            if let Some((archive, cause)) = archive.zip(Round(round).cause_of_gap(&cluster.plan)) {
                archive.allow_gap(cause);
            }
            let perform = |action| Box::pin(stage.perform(action, Round(round)));
            let endangered = if Round(round).losses() > 0 { &stage.endangered[..] } else { &[] };
            let results = commits.during(endangered, join_all(round.iter().map(perform))).await?;
            let (performed, outcomes): (Vec<_>, Vec<_>) = results.into_iter().unzip();
            injections.extend(performed);
            outcomes.into_iter().collect::<anyhow::Result<()>>()?;
            for node in &cluster.layout.nodes {
                stage
                    .wait_ready(node)
                    .await
                    .context(Violation("a node is not ready after a round"))?;
            }
            stage.excuses().clear();
            // The next loss must not excuse what this round has lost.
            commits.audit().await?;
        }
        Ok(())
    };
    let rounds = async {
        match archive {
            Some(archive) => archive.during(Box::pin(rounds)).await,
            None => rounds.await,
        }
    };
    tokio::select! {
        result = rounds => result,
        Err(error) = stage.restart_nodes() => Err(error),
    }
}

/// Checks a cluster without clients and faults: it is healthy, and leaves nothing behind.
pub(crate) async fn check_rest(script: &Script, cluster: &Cluster) -> anyhow::Result<()> {
    cluster.wait_until_healthy().await?;
    let is_bounded = |name: &str| {
        name.ends_with("-bounded")
            || (name == NAMESPACE && cluster.plan.workload == Workload::Stock)
    };
    check_cleanup(cluster, is_bounded).await?;
    if script.ends_quietly {
        sleep(QUIET_TIME).await;
        cluster.wait_until_healthy().await?;
        check_cleanup(cluster, |_| false).await?;
    }
    Ok(())
}

/// `is_kept` says which namespaces may still have tombstones.
async fn check_cleanup(cluster: &Cluster, is_kept: impl Fn(&str) -> bool) -> anyhow::Result<()> {
    let deadline = Instant::now() + CLEANUP_TIMEOUT;
    for region in &cluster.layout.shape.regions {
        // No replica or parent of a split waits to be dropped.
        let stable = cluster.wait_until_stable(region).await;
        stable.context(Violation("replicas keep moving"))?;
        let admin = cluster.library_with(region, None).await?.admin();
        let is_due = |row: &&Tombstones| row.count > 0 && !is_kept(&row.namespace);
        while let Some(row) = admin.list_tombstones(None).await?.tombstones.iter().find(is_due) {
            if Instant::now() > deadline {
                return Err(anyhow!("{region}: {row:?}").context(Violation("tombstones remain")));
            }
            sleep(RETRY_INTERVAL).await;
        }
    }
    Ok(())
}

impl<'a> Stage<'a> {
    async fn perform(
        &'a self,
        action: &Action,
        round: Round<'a>,
    ) -> (Injection, anyhow::Result<()>) {
        sleep(Duration::from_millis(action.at_ms)).await;
        let (cluster, begun_ms) = (self.cluster, self.recorder.elapsed_ms());
        let mut nodes = cluster.layout.nodes_of(&cluster.layout.shape.regions[action.region]);
        let node = nodes.nth(action.node).unwrap_or(&cluster.layout.nodes[0]);
        let rng = StdRng::seed_from_u64(action.seed);
        let mut actor = Actor { stage: self, cluster, node, round, rng, notes: Vec::new() };
        self.recorder.record_fault(&action.kind.name(), json!(node.name));
        let outcome = match action.kind {
            // The operations of its round make it.
            Kind::Mistake(_) => Ok(()),
            Kind::Fault(fault) => actor.strike(fault).await,
            Kind::Operation(operation) => {
                let ended = timeout(OPERATION_TIMEOUT, actor.operate(operation)).await;
                let last = actor.notes.last().cloned().unwrap_or_default();
                let ended = ended.unwrap_or_else(|_| Err(anyhow!("it does not end: {last}")));
                ended.with_context(|| action.kind.name()).context(Violation("an operation fails"))
            }
        };
        let injection = Injection {
            description: format!("{} at {}", action.kind.name(), actor.node.name),
            begun_ms,
            ended_ms: self.recorder.elapsed_ms(),
            proven: outcome.is_ok(),
            evidence: actor.notes,
            violations: Vec::new(),
            partitioned: Vec::new(),
        };
        (injection, outcome)
    }

    /// Starts the nodes that have exited with an excuse. Returns when one has none.
    async fn restart_nodes(&self) -> anyhow::Result<Infallible> {
        loop {
            sleep(RESTART_INTERVAL).await;
            for (node, control) in &self.controls {
                if let Ok(_control) = control.try_lock() {
                    self.start(node).await?;
                }
            }
        }
    }

    /// Starts a node unless it runs. The caller has its control.
    async fn start(&self, node: &str) -> anyhow::Result<()> {
        self.judge_exit(node).await?;
        if matches!(self.cluster.fleet.state(node)?, State::Down | State::Crashed { .. }) {
            self.recorder.record_fault("start", json!(node));
            self.cluster.fleet.start(node).await?;
        }
        Ok(())
    }

    /// Kills a node if it runs. The caller has its control.
    async fn kill(&self, node: &str) -> anyhow::Result<()> {
        // It fails if the node has exited.
        self.cluster.fleet.kill(node).await.ok();
        self.judge_exit(node).await
    }

    async fn judge_exit(&self, node: &str) -> anyhow::Result<()> {
        if self.cluster.exited_unexpectedly(node) {
            let excuses = self.excuses().get(node).cloned().unwrap_or_default();
            let exit = self.cluster.wait_for_expected_exit(node, &excuses, Duration::ZERO).await;
            self.recorder
                .record_fault("exit", json!([node, exit.context(Violation("a node exits"))?]));
        }
        Ok(())
    }

    fn excuses(&self) -> MutexGuard<'_, BTreeMap<String, Vec<&'static str>>> {
        self.excuses.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn excuse(&self, node: &str, causes: &[&'static str]) {
        self.excuses().entry(node.to_owned()).or_default().extend(causes);
    }

    /// Also waits for some restarts.
    async fn wait_ready(&self, node: &NodePlan) -> anyhow::Result<()> {
        for _ in 0..RESTARTS_MAX {
            match self.cluster.wait_ready(&node.name).await {
                Err(_) if self.cluster.fleet.state(&node.name)?.pid().is_none() => {
                    sleep(RESTART_INTERVAL).await
                }
                result => return result,
            }
        }
        self.cluster.wait_ready(&node.name).await
    }
}
