//! Starts a node.
//!
//! Order: keys and ports (so that their problems are found before any data is touched), Raft log and data
//! store, Raft groups, shards, services, background tasks.

use std::{sync::Arc, time::Duration};

use anyhow::Context;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio_util::sync::CancellationToken;
use tombolo_audit::{AuditLog, Event};
use tombolo_consensus::Consensus;
use tombolo_control::{Control, Supervisor};
use tombolo_metrics::Registry;
use tombolo_net::{ConnectionLimit, Security};
use tombolo_raftlog::RaftLog;
use tombolo_replication::{LinkMetrics, Links};
use tombolo_service::{
    Access, Admission, Auditor, Backend, EncryptionMetrics, Gateway, MemoryMetrics, MergeMetrics,
    NamespaceApi, NodeChannels, PlacementMetrics, SplitMetrics, TlsMetrics, UserLimits, WatchApi,
    metrics::Metrics,
};
use tombolo_shard::{Clock, Headroom, Shard, Shards};
use tombolo_storage::Store;
use tombolo_tasks::Tasks;

use super::{
    Node, SetLogFilter, load_cluster_keys, open_clock_offset,
    place::{consensus_config, find_nodes, has_own_writes, settle_join, topology},
    ports::{Ports, SharedServices},
};
use crate::{
    assignment, ballast,
    cluster_key::ClusterKeys,
    config::{BAD_CERTIFICATES, Config, budget_warning},
    detach,
    directory::{self, Directory},
    encryption::{CheckedKey, DirectoryKeys},
    migrate,
    moves::UnconfirmedMove,
    original, readiness,
    task_metrics::TaskMetrics,
    traces::Traces,
};

/// A new region serves no clients for this long. If its node has lost its disk, the other nodes of its
/// old region call it in this time.
const NEW_REGION_PAUSE: Duration = Duration::from_secs(3);

impl Node {
    /// `is_server`: whether an operator has started it, perhaps in the place of a lost node.
    pub(super) async fn start_with(
        config: &Config,
        set_log_filter: SetLogFilter,
        is_server: bool,
    ) -> anyhow::Result<Self> {
        let master_key = CheckedKey::read(config).await?;
        let keys = load_cluster_keys(config, &master_key)?;
        for warning in keys.warnings.iter().chain(&budget_warning(config.memory_bytes)) {
            tombolo_log::warn!("{warning}");
        }
        let clock_offset = open_clock_offset(config)?;
        let all_tasks = Tasks::default();
        let security =
            Security::of_node(&config.tls, &config.cluster_id, &config.region, config.node_id)
                .context(BAD_CERTIFICATES)?;
        security.report_panics_to(&all_tasks);
        let traces = Traces::start(config, &all_tasks)?;
        let found = if is_server { original::find(config, &security).await } else { None };
        if is_server {
            migrate::check_other_nodes(config, &security).await?;
        }
        let ports = Ports::bind(config).await?;
        directory::check_owner(config)?;
        directory::create(&config.data_dir)?;
        ballast::prepare(&config.data_dir, config.storage.ballast_bytes);
        let directory_keys = master_key.lock()?;
        keys.record_first(config, &directory_keys.files)?;
        if is_server {
            assignment::note_new_region(config)?;
            assignment::explain_growth(config);
        }
        // The data store sizes its cache of open files by it.
        raise_file_limit();
        let directory = Directory::open(config, directory_keys.files.keyring())?;
        original::check(config, &security, found).await?;
        let data =
            Data::open(config, &keys, directory, &security, &ports, &all_tasks, is_server).await?;
        detach::note_tokens(config, &data.shards)?;
        let metrics = Arc::new(Metrics::default());
        let node =
            Self::assemble(config, &data, directory_keys, &metrics, security, traces, all_tasks)?;
        if let Some((file, offset_ms)) = clock_offset {
            node.clock.set_offset_ms(offset_ms);
            let worker = node.tasks.worker("clock offset").until(node.stop_ports.clone());
            node.tasks
                .spawn("clock offset", file.follow(Arc::clone(&node.clock), offset_ms, worker));
        }
        node.start_services(config, &data, &keys, ports, metrics, set_log_filter).await?;
        Ok(node)
    }

    /// A node that serves nothing yet.
    fn assemble(
        config: &Config,
        data: &Data,
        directory_keys: DirectoryKeys,
        metrics: &Arc<Metrics>,
        security: Security,
        traces: Traces,
        all_tasks: Tasks,
    ) -> anyhow::Result<Self> {
        let user_limits = UserLimits::new(&config.limits, &config.watch, Arc::clone(metrics));
        let access = Access::new(data.shards.clone(), &config.access, user_limits);
        let audit_log = start_audit_log(config, &all_tasks)?;
        let auditor = Auditor::new(audit_log.clone(), &config.audit);
        let reloads = Arc::clone(&auditor);
        security.on_reload(move |result| reloads.record_reload(result));
        let control = Control::new(data.shards.clone());
        Ok(Self {
            consensus: data.consensus.clone(),
            log: data.log.clone(),
            store: data.store.clone(),
            directory_keys,
            supervisor: Supervisor::new(
                Arc::clone(&control.splits),
                data.consensus.clone(),
                data.store.clone(),
            ),
            control,
            clock: Arc::clone(&data.clock),
            checks: Arc::new(readiness::checks(config, &data.shards, &data.log)),
            access,
            admission: Admission::new(Arc::clone(metrics), &config.limits),
            security,
            // The other half is for the data store and the connections of nodes.
            connection_limit: ConnectionLimit::new(
                config.limits.max_connections.min(file_limit() / 2),
            ),
            auditor,
            debug: crate::recent::debug_api(config),
            audit_log,
            traces,
            stop_streams: CancellationToken::new(),
            stop_ports: CancellationToken::new(),
            cut_connections: CancellationToken::new(),
            all_tasks,
            tasks: data.shards.tasks().clone(),
        })
    }

    /// Serves the ports, and then starts the links and the other background tasks.
    async fn start_services(
        &self,
        config: &Config,
        data: &Data,
        keys: &ClusterKeys,
        ports: Ports,
        metrics: Arc<Metrics>,
        set_log_filter: SetLogFilter,
    ) -> anyhow::Result<()> {
        let links = Links::new(
            self.control.clone(),
            config.replication.clone(),
            self.security.clone(),
            self.traces.tracer(),
        );
        let gateway = Gateway::new(
            self.control.clone(),
            NodeChannels::new(self.security.to_region(&config.region)),
            config.limits.clone(),
            keys.token_key.clone(),
            data.directory_id.clone(),
            Arc::clone(&self.access),
        );
        let backend = Backend::new(gateway, links.channels(), self.stop_streams.clone());

        let overview = self.start_overview(&backend, &links, &metrics);
        // Watchers have a service on the Raft and client ports.
        let stop = self.stop_streams.clone();
        let watch =
            WatchApi::start(backend.gateway(), config.watch.clone(), Arc::clone(&metrics), stop);
        let namespaces = NamespaceApi::new(backend.values(), overview.clone());
        let shared = SharedServices { backend, links, metrics, overview, watch, namespaces };

        // Raft first: elections need it.
        self.serve_raft(ports.raft, config, &shared, keys.secret());
        if assignment::is_new_region(&config.data_dir) {
            let confirmed = self.consensus.confirm_region(NEW_REGION_PAUSE).await;
            confirmed.map_err(anyhow::Error::msg)?;
            assignment::confirm_region(&config.data_dir)?;
        }
        self.serve_links(ports.link, config, &shared);
        let service = self.serve_clients(ports.client, config, &shared);
        let registry = self.registry(&shared);
        if let Some(log) = &self.audit_log {
            log.record(Event::of_node("NodeStarted"));
        }
        let memory = shared.backend.gateway().memory().clone();
        self.serve_http(ports.http, config, registry, set_log_filter, service, memory);

        shared.links.start(&self.stop_streams);
        if data.states_join {
            let (consensus, stop) = (self.consensus.clone(), self.stop_streams.clone());
            self.tasks.spawn("join", settle_join(consensus, self.shards().clone(), stop));
        }
        self.start_maintenance(config, &shared.backend);
        self.start_key_changes();
        self.start_reconcilers(config);
        Ok(())
    }

    /// The metrics of all parts.
    fn registry(&self, shared: &SharedServices) -> Registry {
        let SharedServices { backend, links, metrics, overview, .. } = shared;
        let shards = self.shards();
        let mut registry = Registry::default();
        registry.register_collector(Box::new(Arc::clone(metrics)));
        registry.register_collector(Box::new(MemoryMetrics(backend.gateway().memory().clone())));
        registry.register_collector(Box::new(self.consensus.clone()));
        let link_metrics = LinkMetrics { links: links.statuses(), shards: shards.clone() };
        registry.register_collector(Box::new(link_metrics));
        registry.register_collector(Box::new(shards.clone()));
        registry.register_collector(Box::new(self.control.upkeep.clone()));
        registry.register_collector(Box::new(PlacementMetrics(self.control.clone())));
        registry.register_collector(Box::new(SplitMetrics(overview.clone())));
        registry.register_collector(Box::new(self.log.clone()));
        registry.register_collector(Box::new(self.store.clone()));
        registry.register_collector(Box::new(MergeMetrics::of(&backend.values())));
        registry.register_collector(Box::new(TlsMetrics(self.security.clone())));
        registry.register_collector(Box::new(EncryptionMetrics(self.encryption())));
        registry.register_collector(Box::new(TaskMetrics(self.tasks.clone())));
        registry.register_collector(Box::new(self.traces.metrics()));
        if let Some(log) = &self.audit_log {
            registry.register_collector(Box::new(log.clone()));
        }
        registry
    }
}

/// The data of a node, with its running Raft groups.
struct Data {
    log: RaftLog,
    store: Store,
    directory_id: String,
    consensus: Consensus,
    clock: Arc<Clock>,
    shards: Shards,
    /// Whether this node tells the others that its region joins a cluster.
    states_join: bool,
}

impl Data {
    async fn open(
        config: &Config,
        keys: &ClusterKeys,
        directory: Directory,
        security: &Security,
        ports: &Ports,
        tasks: &Tasks,
        is_server: bool,
    ) -> anyhow::Result<Self> {
        directory.store.report_panics_to(tasks);
        let mut topology = topology(config, keys.token_key.clone())?;
        let roster = find_nodes(config, &directory, security, &mut topology).await?;
        let moved =
            if is_server { UnconfirmedMove::find(config, &roster, security).await } else { None };
        let catalog_data = directory.shards[usize::from(topology.catalog_shard().0)].clone();
        let check_move =
            || moved.as_ref().map_or(Ok(()), |moved| moved.check(config, &catalog_data.members()));
        check_move()?;
        // For a node that has joined its region, the region's data has the answer.
        let has_joined = assignment::has_joined(&config.data_dir);
        topology.joins = config.join && !has_joined && !directory.has_own_data(&topology, &roster);
        let groups = consensus_config(config, &topology, &roster, &directory, security, tasks);
        let states_join = groups.region_joins == Some(true);
        let Directory { log, store, shards: loaded_shards, id: directory_id, .. } = directory;
        let consensus =
            Consensus::start(groups, log.clone(), store.clone(), ports.serve_early(security))
                .await
                .context("cannot start the Raft groups")?;
        // Until now, the writes and the other regions may have been only in the Raft log.
        check_move()?;
        topology.joins &= !loaded_shards.iter().any(|data| has_own_writes(data, topology.region));
        topology.fence = consensus.fence();
        let topology = Arc::new(topology);
        drop(loaded_shards);
        let (node_id, node_count) = (topology.node, topology.nodes().len());
        let clock = Arc::new(Clock::new(node_id, node_count, config.clock.max_offset));
        let headroom = Arc::new(Headroom::new(node_id, config.storage.reserve_bytes));
        // The task `disk` repeats this, and reports errors.
        let _ = directory::measure_free_space(&store, &headroom);
        let group =
            consensus.group(topology.catalog_shard()).context("the catalog has no Raft group")?;
        let catalog = Shard::new(group, clock.clone(), headroom, topology, Arc::default());
        let shards = Shards::new(catalog, consensus.groups(), tasks.group()).with_roster(roster);
        consensus.follow(&shards.watch_located_nodes());

        if let Err(error) = shards.reload_catalog() {
            tombolo_log::error!(%error, "cannot read the catalog");
        }
        if let Err(error) = shards.reload_access_policy() {
            // Clients are refused until it can be read.
            tombolo_log::error!(%error, "cannot read users, roles and tokens");
        }
        Ok(Self { log, store, directory_id, consensus, clock, shards, states_join })
    }
}

/// Starts the audit log, unless the configuration disables it.
fn start_audit_log(config: &Config, tasks: &Tasks) -> anyhow::Result<Option<AuditLog>> {
    if !config.audit.enabled {
        return Ok(None);
    }
    let node = format!("{}-{}", config.region, config.node_id);
    let log = AuditLog::start(config.data_dir.join("audit"), node, &config.audit);
    let log = log.context("cannot start the thread of the audit log")?;
    log.report_panics_to(tasks);
    Ok(Some(log))
}

/// Raises this process's limit on open files as far as allowed.
fn raise_file_limit() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    if current != maximum
        && setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).is_err()
    {
        tombolo_log::warn!(?current, "cannot raise the limit on open files");
    }
}

fn file_limit() -> usize {
    let limit = getrlimit(Resource::Nofile).current;
    limit.map_or(usize::MAX, |limit| usize::try_from(limit).unwrap_or(usize::MAX))
}
