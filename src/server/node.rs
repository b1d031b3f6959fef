//! Starts the parts of a node in order, and stops them in reverse.
//!
//! Order of start: ports (so that a port in use is found before any data is touched), Raft log
//! and data store, Raft groups, shards, services. Order of stop (SIGTERM): not ready → leadership
//! transferred → new requests refused → streams and links ended → ports closed → groups, store
//! and log closed. Each step has a time limit; a second signal stops the node at once.

mod place;
mod ports;

use std::{path::PathBuf, sync::Arc, thread, time::Duration};

use anyhow::{Context, bail};
use rustix::process::{Resource, Rlimit, getpid, getrlimit, kill_process, setrlimit};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tombolo_audit::{AuditLog, Event};
use tombolo_consensus::Consensus;
use tombolo_core::ShardId;
use tombolo_metrics::Registry;
use tombolo_net::{ConnectionLimit, Security};
use tombolo_raftlog::RaftLog;
use tombolo_replication::{LinkMetrics, Links};
use tombolo_service::{
    Access, Admission, Auditor, Gateway, MergeMetrics, NamespaceApi, NodeChannels, TlsMetrics,
    UserLimits, http, metrics::Metrics, settle_with_functions,
};
use tombolo_shard::{
    Clock, CollectConfig, Collector, Headroom, Scrubber, Shard, Shards,
    catalog::{Topology, reconcile_membership},
    reconcile_policies,
};
use tombolo_storage::Store;

use self::{
    place::{consensus_config, find_nodes, has_own_writes, settle_join, topology},
    ports::Ports,
};
use crate::{
    assignment,
    clock_offset::{self, OffsetFile},
    cluster_key::ClusterKeys,
    config::{BAD_CERTIFICATES, Config},
    copies::CopyRetention,
    directory::{self, Directory},
    readiness, roster_file,
    telemetry::Telemetry,
    traces::Traces,
};

/// Also of the modules below this one, because operators name it in queries.
const LOG_TARGET: &str = module_path!();
/// Time limit for each step of a stop after the drain.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time limit for transferring leadership after data was found damaged.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);
/// Time limit for the exit of the process after a part of the node failed.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);
/// A new region serves no clients for this long. If its node has lost its disk, the other nodes of its
/// old region call it in this time.
const NEW_REGION_PAUSE: Duration = Duration::from_secs(3);

/// Runs a node until a signal or a fault stops it.
///
/// # Errors
/// The message states the problem, its place and the remedy.
pub async fn run(config: Config, telemetry: Telemetry) -> anyhow::Result<()> {
    let mut signals = Signals::new()?;
    // Installed first, because without it the signal would stop the process, also during the start.
    let hangups = signal(SignalKind::hangup()).context("listening for SIGHUP")?;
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
    node.tasks.spawn(reload_on_hangup(hangups, node.security.clone(), node.stop_ports.clone()));
    let mut failures = node.consensus.failures();
    let failure = tokio::select! {
        () = signals.next() => None,
        failed = failures.wait_for(Option::is_some) => {
            Some(failed.ok().and_then(|failed| failed.clone()).unwrap_or_default())
        }
    };
    if let Some(failure) = failure {
        let advice = if node.consensus.is_damaged() {
            // Spares the other shards an election.
            node.transfer_leadership(TRANSFER_TIMEOUT).await;
            "; restart it: it restores the damaged data, from other nodes if necessary"
        } else {
            ""
        };
        // A thread that is blocked by a hung disk would keep the process from exiting.
        thread::spawn(|| {
            thread::sleep(EXIT_TIMEOUT);
            let _ = kill_process(getpid(), rustix::process::Signal::KILL);
        });
        // Exits, because a node with a failed group would still look healthy from outside.
        bail!("a part of the node failed, so it stops: {failure}{advice}");
    }
    notify_systemd(sd_notify::NotifyState::Stopping);
    tokio::select! {
        () = node.stop(&config) => tracing::info!("node stopped"),
        () = signals.next() => tracing::warn!("second signal: stopping at once"),
    }
    Ok(())
}

/// Reads the keys and certificates that the configuration names, like the start of a node. Returns
/// the warnings about them.
///
/// # Errors
/// All problems.
pub fn check_files(config: &Config) -> Result<Vec<String>, Vec<anyhow::Error>> {
    let Config { tls, cluster_id, region, node_id, .. } = config;
    let certificates = Security::check_node(tls, cluster_id, region, *node_id);
    let receiver = crate::traces::check_files(&config.tracing);
    match (ClusterKeys::load(config), certificates.context(BAD_CERTIFICATES), receiver) {
        (Ok(keys), Ok(()), Ok(())) => Ok(keys.warnings),
        (keys, own, receiver) => {
            Err([keys.err(), own.err(), receiver.err()].into_iter().flatten().collect())
        }
    }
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

/// Loads changed certificates at each SIGHUP.
async fn reload_on_hangup(mut hangups: Signal, security: Security, stop: CancellationToken) {
    while let Some(Some(())) = stop.run_until_cancelled(hangups.recv()).await {
        security.reload();
    }
}

/// Raises this process's limit on open files as far as allowed, and returns it.
fn raise_file_limit() -> usize {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    if current != maximum
        && setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).is_err()
    {
        tracing::warn!(?current, "cannot raise the limit on open files");
    }
    let limit = getrlimit(Resource::Nofile).current;
    limit.map_or(usize::MAX, |limit| usize::try_from(limit).unwrap_or(usize::MAX))
}

/// Replaces the log filter of the process.
pub type SetLogFilter = Box<dyn Fn(&str) -> Result<(), String> + Send + Sync>;

/// A running node. Several may run in one process, each with a configuration of its own.
pub struct Node {
    consensus: Consensus,
    log: RaftLog,
    store: Store,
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
    tasks: TaskTracker,
}

impl Node {
    /// Starts every part.
    ///
    /// # Errors
    /// If a port is in use, the data directory belongs to another node, or data is damaged.
    pub async fn start(config: &Config, set_log_filter: SetLogFilter) -> anyhow::Result<Self> {
        Self::start_with(config, set_log_filter, false).await
    }

    /// `is_server`: whether an operator has started it, perhaps in the place of a lost node.
    async fn start_with(
        config: &Config,
        set_log_filter: SetLogFilter,
        is_server: bool,
    ) -> anyhow::Result<Self> {
        let keys = ClusterKeys::load(config)?;
        for warning in &keys.warnings {
            tracing::warn!("{warning}");
        }
        let token_key = keys.token_key.clone();
        let clock_offset = open_clock_offset(config)?;
        let security =
            Security::of_node(&config.tls, &config.cluster_id, &config.region, config.node_id)
                .context(BAD_CERTIFICATES)?;
        let traces = Traces::start(config)?;
        let ports = Ports::bind(config).await?;
        directory::check_owner(config)?;
        keys.record_first(config)?;
        assignment::record_first_level(config)?;
        if is_server {
            assignment::note_new_region(config)?;
        }
        let directory = Directory::open(config)?;
        let mut topology = topology(config, token_key.clone())?;
        // For a node that has joined its region, the region's data has the answer.
        let has_joined = assignment::has_joined(&config.data_dir);
        topology.joins = config.join && !has_joined && !directory.has_own_data(topology.region);
        let roster = find_nodes(config, &directory, &security, &mut topology).await?;
        let groups = consensus_config(config, &topology, &directory, &security);
        let states_join = groups.region_joins == Some(true);
        let Directory { log, store, shards: loaded_shards, id: directory_id, .. } = directory;
        let consensus = Consensus::start(groups, log.clone(), store.clone())
            .await
            .context("cannot start the Raft groups")?;
        // Until now, the writes may have been only in the Raft log.
        topology.joins &= !loaded_shards.iter().any(|data| has_own_writes(data, topology.region));
        let topology = Arc::new(topology);
        drop(loaded_shards);
        let (node_id, node_count) = (topology.node, topology.nodes().len());
        let clock = Arc::new(Clock::new(node_id, node_count, config.clock.max_offset));
        let headroom = Arc::new(Headroom::new(node_id, config.storage.reserve_bytes));
        directory::measure_free_space(&store, &headroom);
        let shards = open_shards(&consensus, &store, &clock, &headroom, &topology)?;
        let shards = shards.with_roster(roster);
        consensus.follow(&shards.watch_located_nodes());

        if let Err(error) = shards.reload_catalog() {
            tracing::error!(%error, "cannot read the catalog");
        }
        if let Err(error) = shards.reload_policy() {
            // Clients are refused until it can be read.
            tracing::error!(%error, "cannot read users, roles and tokens");
        }
        let (local, text) = (Arc::clone(&topology), "an operator has drained this node");
        let is_drained = move || if local.is_drained() { Err(text.to_owned()) } else { Ok(()) };
        let metrics = Arc::new(Metrics::default());
        let user_limits = UserLimits::new(&config.limits, &config.watch, Arc::clone(&metrics));
        let access = Access::new(shards.clone(), &config.access, user_limits);
        let audit_log = start_audit_log(config)?;
        let checks = Arc::new(http::Checks::default());
        readiness::add_checks(&checks, &consensus, &log, config.raft.election_timeout_max * 2);
        readiness::add_vote_check(&checks, shards.clone(), has_joined);
        readiness::add_data_check(&checks, shards.clone());
        checks.add("drained", Box::new(is_drained));
        let node = Self {
            access: Arc::clone(&access),
            admission: Admission::new(Arc::clone(&metrics), config.limits.max_in_flight),
            debug: crate::recent::debug_api(config),
            auditor: Auditor::new(audit_log.clone(), &config.audit),
            // The other half is for the data store and the connections of nodes.
            connection_limit: ConnectionLimit::new(
                config.limits.max_connections.min(raise_file_limit() / 2),
            ),
            audit_log,
            traces,
            consensus,
            log,
            store: store.clone(),
            clock,
            checks,
            security: security.clone(),
            stop_streams: CancellationToken::new(),
            stop_ports: CancellationToken::new(),
            tasks: TaskTracker::new(),
        };
        let auditor = Arc::clone(&node.auditor);
        security.on_reload(move |result| auditor.record_reload(result));
        if let Some((file, offset_ms)) = clock_offset {
            node.clock.set_offset_ms(offset_ms);
            let stop = node.stop_ports.clone();
            node.tasks.spawn(file.follow(Arc::clone(&node.clock), offset_ms, stop));
        }
        let links = Links::new(shards.clone(), config.replication.clone(), security.clone())
            .traced_by(node.traces.tracer());
        let gateway = Gateway::new(
            shards.clone(),
            NodeChannels::new(security.to_region(&config.region)),
            links.channels(),
            config.limits.clone(),
            token_key,
            directory_id,
            access,
        );

        let overview = node.start_overview(&gateway, &links, &metrics);

        // Raft first: elections need it.
        node.serve_raft(ports.raft, config, &gateway, &overview, keys.secret());
        if assignment::is_new_region(&config.data_dir) {
            let confirmed = node.consensus.confirm_region(NEW_REGION_PAUSE).await;
            confirmed.map_err(anyhow::Error::msg)?;
            assignment::confirm_region(&config.data_dir)?;
        }
        let namespaces = NamespaceApi::new(Arc::clone(&gateway), links.channels());
        node.serve_links(ports.link, config, &gateway, &links, &namespaces, &overview);
        let service = node.serve_clients(
            ports.client,
            config,
            &gateway,
            &links,
            (namespaces, overview),
            &metrics,
        )?;
        let mut registry = Registry::default();
        registry.register_collector(Box::new(metrics));
        registry.register_collector(Box::new(node.consensus.clone()));
        let link_metrics = LinkMetrics { links: links.statuses(), shards: shards.clone() };
        registry.register_collector(Box::new(link_metrics));
        registry.register_collector(Box::new(shards.clone()));
        registry.register_collector(Box::new(node.log.clone()));
        registry.register_collector(Box::new(store.clone()));
        registry.register_collector(Box::new(MergeMetrics::of(&gateway)));
        registry.register_collector(Box::new(TlsMetrics(security)));
        registry.register_collector(Box::new(node.traces.metrics()));
        if let Some(log) = &node.audit_log {
            log.record(Event::of_node("NodeStarted"));
            registry.register_collector(Box::new(log.clone()));
        }
        node.serve_http(ports.http, config, registry, set_log_filter, service);

        node.tasks.spawn(links.run(node.stop_streams.clone()));
        if states_join {
            node.tasks.spawn(settle_join(
                node.consensus.clone(),
                shards.clone(),
                node.stop_streams.clone(),
            ));
        }
        let (interval, stop) = (config.storage.cleanup_interval, node.stop_streams.clone());
        node.tasks.spawn(settle_with_functions(Arc::clone(&gateway), interval, stop));
        node.start_tasks(config, shards, store, headroom);
        Ok(node)
    }

    /// Starts the background tasks of the shards and the disk.
    fn start_tasks(&self, config: &Config, shards: Shards, store: Store, headroom: Arc<Headroom>) {
        let stop = || self.stop_streams.clone();
        let collect_config = CollectConfig {
            interval: config.storage.cleanup_interval,
            change_log_bytes: config.replication.change_log_bytes,
            history_bytes: config.watch.history_bytes,
            ledger: config.ledger.clone(),
        };
        self.tasks.spawn(Collector::new(shards.clone(), collect_config).run(stop()));
        let scrubber = Scrubber::new(shards.clone(), config.storage.scrub_interval);
        self.tasks.spawn(scrubber.run(stop()));
        self.tasks.spawn(shards.clone().measure_sizes(stop()));
        self.tasks.spawn(shards.clone().purge_erased(stop()));
        let copies =
            CopyRetention::new(store.clone(), shards.clone(), config.storage.reserve_bytes);
        self.tasks.spawn(directory::watch_disk(store, headroom, copies, stop()));
        self.spawn_with_catalog(&shards, reconcile_membership(shards.clone(), stop()));
        self.spawn_with_catalog(&shards, reconcile_policies(shards.clone(), stop()));
        let applied = shards.catalog_shard().store().watch_roster();
        let (dir, version) = (roster_file::peers_dir(config), shards.roster().version);
        self.tasks.spawn(roster_file::maintain(dir, applied, version, stop()));
        let (followed, roster_stop) = (shards.clone(), stop());
        self.tasks.spawn(async move { followed.follow_roster(roster_stop).await });
        let (followed, levels_stop, consensus) = (shards.clone(), stop(), self.consensus.clone());
        self.spawn_with_catalog(&shards, async move {
            followed.follow_levels(|level| consensus.write_at(level), levels_stop).await;
        });
        let (behind, catch_up_stop) = (shards.clone(), stop());
        self.tasks.spawn(async move { behind.catch_up(catch_up_stop).await });
        let stop = stop();
        self.tasks.spawn(async move { shards.follow_catalog(stop).await });
    }

    /// Starts a task that must know all regions. While the catalog is being restored, this node knows
    /// only the configured ones, and may take its own for the only one.
    fn spawn_with_catalog(&self, shards: &Shards, task: impl Future<Output = ()> + Send + 'static) {
        let (shards, stop) = (shards.clone(), self.stop_streams.clone());
        self.tasks.spawn(async move {
            let restored = shards.catalog_shard().group().wait_until_restored();
            if stop.run_until_cancelled(restored).await == Some(true) {
                // `follow_catalog` reports errors.
                let _ = (shards.reload_catalog(), shards.reload_policy());
                task.await;
            }
        });
    }

    /// The Raft groups.
    pub fn consensus(&self) -> &Consensus {
        &self.consensus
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

    /// Drains and closes the node, within the time limits of the configuration.
    pub async fn stop(self, config: &Config) {
        tracing::info!(timeout = ?config.drain.timeout, "draining");
        self.checks.start_drain();
        tokio::time::sleep(config.drain.initial_wait).await;
        let shards = self.consensus.transfer_leadership(config.drain.timeout).await;
        if shards > 0 {
            tracing::warn!(shards, "leadership was not transferred in time");
        }
        self.admission.start_drain();
        self.stop_streams.cancel();
        self.stop_ports.cancel();
        self.tasks.close();
        // Also ends the peers' append streams, which would keep the Raft port open.
        if tokio::time::timeout(CLOSE_TIMEOUT, self.consensus.shutdown()).await.is_err() {
            tracing::warn!("the Raft groups did not stop in time");
        }
        if tokio::time::timeout(config.drain.timeout, self.tasks.wait()).await.is_err() {
            tracing::warn!("some streams did not end in time");
        }
        self.traces.close().await;
        if let Some(log) = self.audit_log {
            log.record(Event::of_node("NodeStopped"));
            let closed = tokio::task::spawn_blocking(move || log.close());
            if tokio::time::timeout(CLOSE_TIMEOUT, closed).await.is_err() {
                tracing::warn!(
                    "the audit log did not close in time; its last lines may be missing"
                );
            }
        }
        // An abandoned read may still use the store.
        let store_closed = self.store.closed();
        drop((self.store, self.consensus, self.checks, self.access, self.debug));
        if tokio::time::timeout(CLOSE_TIMEOUT, store_closed).await.is_err() {
            tracing::warn!(
                "the data store did not close in time; the Raft log restores what is missing"
            );
        }
        let log = self.log;
        let closed = tokio::task::spawn_blocking(move || log.close());
        if tokio::time::timeout(CLOSE_TIMEOUT, closed).await.is_err() {
            tracing::warn!("the Raft log did not close in time; it recovers at the next start");
        }
    }
}

/// Starts the audit log, unless the configuration disables it.
fn start_audit_log(config: &Config) -> anyhow::Result<Option<AuditLog>> {
    if !config.audit.enabled {
        return Ok(None);
    }
    let node = format!("{}-{}", config.region, config.node_id);
    let log = AuditLog::start(config.data_dir.join("audit"), node, &config.audit);
    log.map(Some).context("cannot start the thread of the audit log")
}

fn open_shards(
    consensus: &Consensus,
    store: &Store,
    clock: &Arc<Clock>,
    headroom: &Arc<Headroom>,
    topology: &Arc<Topology>,
) -> anyhow::Result<Shards> {
    let mut shards = Vec::with_capacity(usize::from(topology.shard_count));
    let timings = Arc::default();
    for number in 0..topology.shard_count {
        let id = ShardId(number);
        let group = consensus.group(id).with_context(|| format!("shard {id} has no Raft group"))?;
        let data = store.shard(id).with_context(|| format!("cannot open shard {id}"))?;
        shards.push(Shard::new(
            id,
            group.clone(),
            data,
            Arc::clone(clock),
            Arc::clone(headroom),
            Arc::clone(topology),
            Arc::clone(&timings),
        ));
    }
    Ok(Shards::new(shards, Arc::clone(topology)))
}
