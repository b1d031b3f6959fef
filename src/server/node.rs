//! A node: its parts, and the process that runs it until a signal or a failure stops it.
//!
//! `start` opens the parts in order, `ports` serves them, `background` starts their tasks, and `stop`
//! closes them in reverse. A failed Raft group or a panic in a background task is a failure: the node
//! is not ready, and its process exits with an error.

mod background;
mod place;
mod ports;
mod start;
mod stop;

use std::{path::PathBuf, sync::Arc, thread, time::Duration};

use anyhow::{Context, bail};
use rustix::process::{getpid, kill_process};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio_util::sync::CancellationToken;
use tombolo_audit::AuditLog;
use tombolo_consensus::Consensus;
use tombolo_control::{Control, Supervisor};
use tombolo_net::{ConnectionLimit, Security};
use tombolo_raftlog::RaftLog;
use tombolo_service::{Access, Admission, Auditor, Encryption, http};
use tombolo_shard::{Clock, Shards};
use tombolo_storage::Store;
use tombolo_tasks::Tasks;

use self::{ports::Ports, stop::SlowStep};
use crate::{
    clock_offset::{self, OffsetFile},
    cluster_key::ClusterKeys,
    config::{BAD_CERTIFICATES, Config, budget_warning},
    encryption::{CheckedKey, DirectoryKeys},
    original,
    refusal::refuse,
    telemetry::Telemetry,
    traces::Traces,
};

pub use tombolo_control::{DropStep, SplitStep};
pub use tombolo_encryption::forbid_core_dumps;

/// Time limit for transferring leadership after data was found damaged.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);
/// Time limit for the exit of the process after a part of the node failed.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs a node until a signal or a fault stops it. `config` may wait, as for a region to join.
///
/// # Errors
/// The message states the problem, its place and the remedy.
pub async fn run(
    config: impl Future<Output = anyhow::Result<Config>>,
    telemetry: Telemetry,
) -> anyhow::Result<()> {
    // The first process of a container ignores the signals for which it has no handler.
    let mut signals = Signals::new()?;
    // Installed first, because without it the signal would stop the process, also during the start.
    let hangups = signal(SignalKind::hangup()).context("listening for SIGHUP")?;
    let config = tokio::select! {
        config = config => config?,
        () = signals.next() => return Ok(()),
    };
    let set_filter =
        move |directives: &str| telemetry.set_filter(directives).map_err(|error| error.to_string());
    let node = tokio::select! {
        node = Node::start_with(&config, Box::new(set_filter), true) => node?,
        () = signals.next() => return Ok(()),
    };
    tracing::info!(
        cluster = %config.cluster_id,
        region = %config.region,
        node = config.node_id,
        shards = config.shards,
        client = %config.listen.client,
        version = env!("CARGO_PKG_VERSION"),
        "node started"
    );
    notify_systemd(sd_notify::NotifyState::Ready);
    let reload = reload_on_hangup(
        hangups,
        node.security.clone(),
        node.encryption(),
        node.stop_ports.clone(),
    );
    node.tasks.spawn("SIGHUP", reload);
    let failure = tokio::select! {
        () = signals.next() => None,
        failure = node.failed() => Some(failure),
    };
    let has_left = failure.is_some() && node.has_left(config.node_id);
    if let Some(failure) = failure.filter(|_| !has_left) {
        let advice = if node.consensus.is_damaged() {
            // Spares the other shards an election.
            node.transfer_leadership(TRANSFER_TIMEOUT).await;
            "; restart it: it restores the damaged data, from other nodes if necessary"
        } else {
            ""
        };
        // A thread that is blocked by a hung disk would keep the process from exiting.
        #[expect(clippy::disallowed_methods, reason = "it outlives the node")]
        thread::spawn(|| {
            thread::sleep(EXIT_TIMEOUT);
            let _ = kill_process(getpid(), rustix::process::Signal::KILL);
        });
        // Exits, because a node with a failed group or task would still look healthy from outside.
        let text = format!("a part of the node failed, so it stops: {failure}{advice}");
        original::check_found(&config, node.shards().topology().found_original.get())?;
        if node.consensus.is_refused() {
            refuse!("{text}");
        }
        bail!(text);
    }
    notify_systemd(sd_notify::NotifyState::Stopping);
    let tasks = node.tasks.clone();
    let reason = if has_left { "it was removed from its region" } else { "it received a signal" };
    tokio::select! {
        () = node.stop_with(&config, SlowStep::Skip) => tracing::info!(reason, "node stopped"),
        () = signals.next() => tracing::warn!("second signal: stopping at once"),
    }
    if let Some(failure) = tasks.failure().filter(|_| !has_left) {
        bail!("a part of the node failed while it stopped: {failure}");
    }
    Ok(())
}

/// Reads the keys and certificates that the configuration names, like the start of a node. Returns
/// the warnings about them. Only a tool shows the messages of a key command.
///
/// # Errors
/// All problems.
pub fn check_files(config: &Config, is_tool: bool) -> Result<Vec<String>, Vec<anyhow::Error>> {
    let Config { tls, cluster_id, region, node_id, .. } = config;
    let certificates = Security::check_node(tls, cluster_id, region, *node_id);
    let receiver = crate::traces::check_files(&config.tracing);
    match (read_keys(config, is_tool), certificates.context(BAD_CERTIFICATES), receiver) {
        (Ok(keys), Ok(()), Ok(())) => {
            Ok(keys.warnings.into_iter().chain(budget_warning(config.memory_bytes)).collect())
        }
        (keys, own, receiver) => {
            Err([keys.err(), own.err(), receiver.err()].into_iter().flatten().collect())
        }
    }
}

/// The cluster key with which a node would start.
///
/// # Errors
/// If it has none, or it cannot be read.
pub fn cluster_key(config: &Config) -> anyhow::Result<String> {
    Some(read_keys(config, true)?.secret())
        .filter(|it| !it.is_empty())
        .context("the cluster has no key")
}

fn read_keys(config: &Config, is_tool: bool) -> anyhow::Result<ClusterKeys> {
    let read = if is_tool { CheckedKey::read_interactively } else { CheckedKey::read_blocking };
    load_cluster_keys(config, &read(config)?)
}

/// The result also has the warning about the master key.
fn load_cluster_keys(config: &Config, master_key: &CheckedKey) -> anyhow::Result<ClusterKeys> {
    let mut keys = ClusterKeys::load(config, &master_key.files)?;
    keys.warnings.extend(master_key.warning());
    Ok(keys)
}

/// Checks what a start needs from its machine, and writes nothing.
///
/// # Errors
/// If a port is in use, or the clock offset is invalid.
pub async fn check_machine(config: &Config) -> anyhow::Result<()> {
    open_clock_offset(config)?;
    Ports::bind(config).await.map(drop)
}

fn open_clock_offset(config: &Config) -> anyhow::Result<Option<(OffsetFile, i64)>> {
    OffsetFile::open(config, std::env::var_os(clock_offset::VARIABLE).map(PathBuf::from))
}

/// Notifies the service manager, if one started this process.
///
/// "Ready" means that the ports are open. Waiting for a leader would make the first start of a
/// region wait for its other nodes, which systemd may start later.
fn notify_systemd(state: sd_notify::NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(&[state]) {
        tracing::warn!(%error, "cannot notify systemd");
    }
}

/// SIGTERM and SIGINT.
struct Signals {
    terminate: Signal,
    interrupt: Signal,
}

impl Signals {
    fn new() -> anyhow::Result<Self> {
        let terminate = signal(SignalKind::terminate()).context("listening for SIGTERM")?;
        let interrupt = signal(SignalKind::interrupt()).context("listening for SIGINT")?;
        Ok(Self { terminate, interrupt })
    }

    /// Waits for the next signal. Cancellation safe.
    async fn next(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }
}

/// Loads changed certificates and master keys at each SIGHUP.
async fn reload_on_hangup(
    mut hangups: Signal,
    security: Security,
    encryption: Option<Arc<dyn Encryption>>,
    stop: CancellationToken,
) {
    while let Some(Some(())) = stop.run_until_cancelled(hangups.recv()).await {
        security.reload();
        if let Some(encryption) = &encryption {
            // The log and the status have the error.
            let _ = stop.run_until_cancelled(encryption.reload_master_key()).await;
        }
    }
}

/// Replaces the log filter of the process.
pub type SetLogFilter = Box<dyn Fn(&str) -> Result<(), String> + Send + Sync>;

/// A running node. Several may run in one process, each with a configuration of its own.
pub struct Node {
    consensus: Consensus,
    log: RaftLog,
    store: Store,
    directory_keys: DirectoryKeys,
    control: Control,
    supervisor: Supervisor,
    clock: Arc<Clock>,
    checks: Arc<http::Checks>,
    access: Arc<Access>,
    admission: Arc<Admission>,
    security: Security,
    /// Of the ports for everyone.
    connection_limit: ConnectionLimit,
    auditor: Arc<Auditor>,
    debug: tombolo_service::DebugApi,
    /// `None` if the configuration disables it.
    audit_log: Option<AuditLog>,
    traces: Traces,
    /// Ends streams, links and background tasks.
    stop_streams: CancellationToken,
    /// Closes the ports.
    stop_ports: CancellationToken,
    /// Ends the connections that are still open after the drain.
    cut_connections: CancellationToken,
    /// All tasks of the node.
    all_tasks: Tasks,
    /// The group of those that the drain waits for: not those of the Raft groups and of the traces.
    tasks: Tasks,
}

impl Node {
    /// Starts every part.
    ///
    /// # Errors
    /// If a port is in use, the data directory belongs to another node, or data is damaged.
    pub async fn start(config: &Config, set_log_filter: SetLogFilter) -> anyhow::Result<Self> {
        Self::start_with(config, set_log_filter, false).await
    }

    /// Whether the node has retired after its removal, which it knew of. A node that was down is told by the others.
    fn has_left(&self, id: u64) -> bool {
        let (roster, id) = (self.shards().roster(), tombolo_core::NodeId(id));
        self.consensus.fence().has_retired() && (roster.is_leaving(id) || roster.has_removed(id))
    }

    /// The Raft groups.
    pub fn consensus(&self) -> &Consensus {
        &self.consensus
    }

    /// The replicas.
    pub fn shards(&self) -> &Shards {
        &self.control.shards
    }

    /// The control plane.
    pub fn control(&self) -> &Control {
        &self.control
    }

    /// What opens and drops the replicas.
    pub fn supervisor(&self) -> &Supervisor {
        &self.supervisor
    }

    /// The data store.
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// The Raft log.
    pub fn log(&self) -> &RaftLog {
        &self.log
    }

    /// The keys of the data directory, if it is encrypted.
    pub fn encryption(&self) -> Option<Arc<dyn Encryption>> {
        Some(Arc::new(self.directory_keys.keys.clone()?))
    }

    /// This node's clock.
    pub fn clock(&self) -> &Clock {
        &self.clock
    }

    /// Transfers the leadership of all shards that this node leads. Returns the number of shards
    /// that it still leads after `timeout`.
    pub async fn transfer_leadership(&self, timeout: Duration) -> usize {
        self.consensus.transfer_leadership(timeout).await
    }

    /// Whether this node can serve clients.
    pub fn is_ready(&self) -> bool {
        self.checks.is_ready()
    }

    /// Waits until a Raft group or a background task has failed, and returns the reason. Only a
    /// restart helps then. Cancellation safe.
    pub async fn failed(&self) -> String {
        let mut failures = self.consensus.failures();
        tokio::select! {
            biased;
            failure = self.tasks.failed() => failure,
            Ok(failure) = failures.wait_for(Option::is_some) => failure.clone().unwrap_or_default(),
        }
    }

    /// The completed passes of a periodic task, by its name in `ctl tasks`. Once the number has risen by
    /// two, a whole pass over all shards has begun and ended after this call. It is 0 until the task has
    /// started, and for any other name.
    pub fn passes(&self, task: &str) -> u64 {
        self.tasks.passes(task).unwrap_or(0)
    }

    /// Drains and closes the node. Returns when its tasks, connections and threads have ended, and its
    /// ports and files are closed, so that it can start again at once. Clones of its groups and shards keep
    /// the data store open, so drop them first.
    pub async fn stop(self, config: &Config) {
        self.stop_with(config, SlowStep::Wait).await;
    }
}
