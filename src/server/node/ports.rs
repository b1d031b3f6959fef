//! The four ports of a node, and the services on each.

use std::{fmt::Display, sync::Arc, time::Duration};

use anyhow::Context;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tombolo_consensus::Serve;
use tombolo_http::{Api, Settings};
use tombolo_memory::Pools;
use tombolo_metrics::Registry;
use tombolo_net::{Callers, Listener, Security, host_of, region_dns_name};
use tombolo_proto::{
    internal::v1::{
        head_service_server::HeadServiceServer, node_service_server::NodeServiceServer,
        node_summary_service_server::NodeSummaryServiceServer,
        region_summary_service_server::RegionSummaryServiceServer,
    },
    v1::{
        activity_service_server::ActivityServiceServer,
        cluster_service_server::ClusterServiceServer, debug_service_server::DebugServiceServer,
        namespace_service_server::NamespaceServiceServer,
        overview_service_server::OverviewServiceServer, region_service_server::RegionServiceServer,
        watch_service_server::WatchServiceServer,
    },
};
use tombolo_replication::{LinkCallers, LinkServer, Links};
use tombolo_service::{
    AccessApi, ActivityApi, ActivitySources, AuditLayer, Backend, BackupApi, ClientRouter,
    ClientService, ClusterApi, ConflictApi, DiskUse, ErasureApi, HistoryApi, HolderApi, KvApi,
    Machine, NamespaceApi, NodeApi, OverviewApi, PeerMonitor, PinApi, RegionApi, TraceLayer,
    WatchApi, WrongPort, finish_splits, for_client_port, for_raft_port, http, keep_leases,
    metrics::Metrics, place_shards, report_protection,
};
use tonic::{
    Status,
    body::Body,
    service::{InterceptorLayer, Routes},
};

use super::{Node, SetLogFilter};
use crate::{config::Config, migrate, readiness, reflection};

/// A connection to the HTTP port ends after this time without a request.
const HTTP_IDLE_MAX: Duration = Duration::from_secs(60);
/// Concurrent calls of one connection. Watches and the pins of scans stay open: with the usual
/// limit of 200, a few hundred of them would block all other calls of their connection.
const CLIENT_STREAMS_MAX: u32 = 1 << 16;
/// A client must answer a ping within this time. On a slow link, the ping waits behind the replies
/// that buffers on the way have taken.
const CLIENT_PING_TIMEOUT: Duration = Duration::from_secs(120);
/// A health check has only the name of a service, and anyone may send one.
const HEALTH_REQUEST_BYTES_MAX: usize = 1 << 10;

/// The bound ports.
pub(super) struct Ports {
    pub(super) client: TcpListener,
    pub(super) raft: Arc<TcpListener>,
    pub(super) link: TcpListener,
    pub(super) http: TcpListener,
}

impl Ports {
    pub(super) async fn bind(config: &Config) -> anyhow::Result<Self> {
        let bind = async |key: &str, address: &str| {
            TcpListener::bind(address).await.with_context(|| {
                format!(
                    "cannot listen on {address} (listen.{key}): another process may have the port, \
                     or the address is not this machine's"
                )
            })
        };
        let listen = &config.listen;
        Ok(Self {
            client: bind("client", &listen.client).await?,
            raft: bind("raft", &listen.raft).await?.into(),
            link: bind("link", &listen.link).await?,
            http: bind("http", &listen.http).await?,
        })
    }

    /// Serves Raft alone, while a damaged log is mended.
    pub(super) fn serve_early(&self, security: &Security) -> Serve {
        let (port, security) = (Arc::clone(&self.raft), security.clone());
        Box::new(|raft| {
            Box::pin(async move {
                // Without this, callers of the other services would take the node for an earlier release.
                let starting =
                    async || Status::unavailable("the node is starting").into_http::<Body>();
                let services = Routes::new(raft).into_axum_router().fallback(starting);
                // The connections must not outlast these services.
                let cut = CancellationToken::new();
                let port = Listener::new(port, &security, Callers::OwnRegion).cut_by(cut.clone());
                let _cut = cut.drop_guard();
                let server = tombolo_net::server().add_routes(services.into());
                if let Err(error) = server.serve_with_incoming(port.into_stream()).await {
                    tombolo_log::error!(%error, port = "raft", "serving the port failed");
                }
            })
        })
    }
}

/// The parts of a node that several ports serve.
pub(super) struct SharedServices {
    pub(super) backend: Backend,
    pub(super) links: Links,
    pub(super) metrics: Arc<Metrics>,
    pub(super) overview: OverviewApi,
    pub(super) watch: WatchApi,
    pub(super) namespaces: NamespaceApi,
}

impl Node {
    /// Starts the overview, which has a service on the Raft, link and client ports.
    pub(super) fn start_overview(
        &self,
        backend: &Backend,
        links: &Links,
        metrics: &Arc<Metrics>,
    ) -> OverviewApi {
        let (cluster, files) = (self.cluster_api(backend), self.directory_keys.files.clone());
        let stop = self.stop_streams.clone();
        OverviewApi::start(backend.regions(), cluster, links, Arc::clone(metrics), files, stop)
    }

    fn cluster_api(&self, backend: &Backend) -> ClusterApi {
        ClusterApi::new(backend.nodes(), Arc::clone(&self.checks), self.security.clone())
            .with_encryption(self.encryption())
    }

    /// Starts to record the load and the events.
    fn start_activity(&self, config: &Config, shared: &SharedServices) -> ActivityApi {
        let (log, store, shards) = (self.log.clone(), self.store.clone(), self.shards().clone());
        let disk = Box::new(move || {
            let log = log.metrics();
            DiskUse {
                used_bytes: store.file_bytes() + log.disk_bytes,
                free_bytes: shards.headroom().free_bytes(),
                syncs: log.syncs,
                sync_time: log.sync_time,
                write_age: log.write_age,
            }
        });
        let sources = ActivitySources {
            metrics: Arc::clone(&shared.metrics),
            tracer: self.traces.tracer(),
            overview: shared.overview.clone(),
            links: shared.links.statuses(),
            machine: Machine {
                memory_limit_bytes: config.memory_bytes,
                cpu_limit_cores: crate::config::cpu_limit,
                disk,
            },
            files: self.directory_keys.files.clone(),
        };
        ActivityApi::start(shared.backend.gateway(), sources, &self.stop_streams)
    }

    /// The port for the other nodes of the region.
    pub(super) fn serve_raft(
        &self,
        port: Arc<TcpListener>,
        config: &Config,
        shared: &SharedServices,
        cluster_key: String,
    ) {
        let SharedServices { backend, overview, watch, .. } = shared;
        let (fit, checks) = (self.consensus.fit().clone(), Arc::clone(&self.checks));
        let nodes = NodeApi::new(
            backend.nodes(),
            checks,
            fit.clone(),
            cluster_key,
            config.tls.ca.is_some(),
            config.raft.heartbeat_interval,
            migrate::first_level(config),
        );
        let services = Routes::new(self.consensus.raft_service())
            .add_service(tombolo_service::QuestionApi::service(backend, self.stop_streams.clone()))
            .add_service(NodeServiceServer::new(nodes))
            .add_service(PinApi::service(backend.values(), self.stop_streams.clone()))
            .add_service(HeadServiceServer::new(watch.clone()))
            .add_service(NodeSummaryServiceServer::new(overview.clone()));
        let raft = tombolo_net::server()
            .http2_keepalive_timeout(Some(tombolo_net::SLOW_PING_TIMEOUT))
            .max_concurrent_streams(Some(CLIENT_STREAMS_MAX))
            .layer(for_raft_port(backend.gateway().memory()))
            .layer(AuditLayer(Arc::clone(&self.auditor)))
            .add_routes(wrong_port("Raft", config).guard(services));
        let port = self.listen(port, Callers::OwnRegion).into_stream();
        self.serve("raft", raft.serve_with_incoming_shutdown(port, self.ports_stopped()));
        let monitor = PeerMonitor::new(
            backend.nodes(),
            Arc::clone(&self.admission),
            fit,
            config.raft.balance,
            config.raft.election_timeout_min,
            migrate::first_level(config),
        );
        let stop = || self.stop_streams.clone();
        self.tasks.spawn("peer monitor", monitor.run(stop()));
        self.tasks
            .spawn("allocator", stop().run_until_cancelled_owned(place_shards(backend.nodes())));
        self.tasks
            .spawn("splits", stop().run_until_cancelled_owned(finish_splits(backend.nodes())));
        if !config.access.admins.is_empty() {
            let reports = report_protection(backend.nodes(), self.audit_log.clone(), stop());
            self.tasks.spawn("protection report", reports);
        } else if config.tls.is_required() {
            tombolo_log::warn!(
                "access control is off: everyone who reaches this node may read and change everything; \
                 to turn it on, name an administrator in access.admins"
            );
        }
    }

    /// The port for other regions.
    pub(super) fn serve_links(&self, port: TcpListener, config: &Config, shared: &SharedServices) {
        let SharedServices { backend, links, namespaces, overview, .. } = shared;
        let server = LinkServer::new(links, config.limits.shared(), self.stop_streams.clone());
        if let Some(address) = port.local_addr().ok().filter(|_| config.replication.dial_only) {
            let (config, stop) = (config.replication.clone(), self.stop_streams.clone());
            self.tasks
                .spawn("tunnel offers", links.channels().offer_tunnels(address, config, stop));
        }
        let wrong_port = wrong_port("link", config);
        let holders = HolderApi::service(
            backend.values(),
            wrong_port.clone(),
            config.limits.request_bytes_max(),
        );
        let leases = keep_leases(backend.regions(), self.stop_streams.clone());
        self.tasks.spawn("leases", leases);
        let check = tombolo_service::check_start(backend.gateway(), self.stop_streams.clone());
        self.tasks.spawn("start check", check);
        let services = Routes::new(server.into_service())
            .add_service(holders)
            .add_service(
                RegionSummaryServiceServer::new(overview.clone())
                    .send_compressed(tonic::codec::CompressionEncoding::Zstd),
            )
            .add_service(namespaces.clone().into_link_service(wrong_port.clone()));
        let callers =
            LinkCallers::new(self.shards().clone(), links.channels(), self.stop_streams.clone());
        let link = tombolo_replication::link_server()
            .layer(InterceptorLayer::new(callers))
            .layer(TraceLayer(self.traces.tracer()))
            .layer(AuditLayer(Arc::clone(&self.auditor)))
            .add_routes(wrong_port.guard(services));
        let port = self.listen(port, Callers::Nodes).into_stream();
        self.serve("link", link.serve_with_incoming_shutdown(port, self.ports_stopped()));
    }

    /// The port for clients. Returns its service.
    pub(super) fn serve_clients(
        &self,
        port: TcpListener,
        config: &Config,
        shared: &SharedServices,
    ) -> impl ClientService + use<> {
        let SharedServices { backend, links, namespaces, overview, watch, .. } = shared;
        let activity = self.start_activity(config, shared);
        let regions = RegionApi::new(backend.regions(), links.statuses(), links.comparer());
        let (health, health_service) = tonic_health::server::health_reporter();
        let checks = Arc::clone(&self.checks);
        let worker = self.tasks.worker("health service").until(self.stop_ports.clone());
        self.tasks.spawn("health service", readiness::report_health(health, checks, worker));
        let admission = Arc::clone(&self.admission);
        // Requests may wait for it until their ports have closed.
        self.all_tasks.spawn("backlog", async move { admission.backlog().run().await });
        let message_bytes_max = config.limits.request_bytes_max();
        let (admission, auditor) = (Arc::clone(&self.admission), Arc::clone(&self.auditor));
        let stop = self.stop_streams.clone();
        let kv = KvApi::service(backend.values(), admission, auditor, stop, message_bytes_max);
        let others = Routes::new(WatchServiceServer::new(watch.clone()))
            .add_service(ConflictApi::service(backend.values(), message_bytes_max))
            .add_service(ClusterServiceServer::new(self.cluster_api(backend)))
            .add_service(HistoryApi::service(backend.gateway()))
            .add_service(ErasureApi::service(backend.gateway()))
            .add_service(DebugServiceServer::new(self.debug.clone()))
            .add_service(RegionServiceServer::new(regions))
            .add_service(OverviewServiceServer::new(overview.clone()))
            .add_service(ActivityServiceServer::new(activity))
            .add_service(NamespaceServiceServer::new(namespaces.clone()))
            .add_service(AccessApi::service(backend.gateway()))
            .add_service(BackupApi::service(backend.gateway(), backend.snapshots()))
            .add_service(health_service.max_decoding_message_size(HEALTH_REQUEST_BYTES_MAX))
            .add_service(reflection::v1())
            .add_service(reflection::v1alpha());
        let service = ClientRouter::new(kv, others).with_layers(
            Arc::clone(&self.access),
            Arc::clone(&self.auditor),
            Arc::clone(&self.admission),
            self.traces.tracer(),
            self.tasks.clone(),
            message_bytes_max,
        );
        let client = tombolo_net::server()
            .http2_keepalive_timeout(Some(CLIENT_PING_TIMEOUT))
            .max_concurrent_streams(Some(CLIENT_STREAMS_MAX));
        let port = self.listen(port, Callers::Anyone).into_stream();
        let counted = for_client_port(service.clone(), backend.gateway().memory().clone());
        self.serve(
            "client",
            client.serve_with_incoming_shutdown(counted, port, self.ports_stopped()),
        );
        service
    }

    /// The port for metrics, health and debugging, and for the HTTP API, which calls `service`.
    pub(super) fn serve_http(
        &self,
        port: TcpListener,
        config: &Config,
        registry: Registry,
        set_log_filter: SetLogFilter,
        service: impl ClientService,
        memory: Pools,
    ) {
        let metrics = Arc::new(registry);
        self.debug.set_metrics(Arc::clone(&metrics));
        // A drain does not wait for the end of an override.
        let log_filter =
            http::LogFilter::new(self.all_tasks.clone(), &config.log.filter, set_log_filter);
        let state = http::HttpState {
            metrics,
            checks: Arc::clone(&self.checks),
            log_filter: Arc::new(log_filter),
            access: Arc::clone(&self.access),
            auditor: Arc::clone(&self.auditor),
            wrong_port: wrong_port("HTTP", config),
        };
        let settings = api_settings(config, memory, self.shards().clone());
        let api = Api::new(settings, service, http::router(state));
        let port = self.listen(port, Callers::Anyone).closing_idle(HTTP_IDLE_MAX);
        self.serve("http", http::serve(port, api, self.stop_ports.clone(), config.drain.timeout));
    }

    /// Serves a port in the background.
    fn serve<E: Display>(
        &self,
        port: &'static str,
        server: impl Future<Output = Result<(), E>> + Send + 'static,
    ) {
        let tasks = self.tasks.clone();
        self.tasks.spawn("port", async move {
            if let Err(error) = server.await {
                tombolo_log::error!(%error, port, "serving the port failed");
                tasks.fail(&format!("serving the {port} port: {error}"));
            }
        });
    }

    /// Accepts connections, and records refused ones in the audit log.
    fn listen(&self, port: impl Into<Arc<TcpListener>>, callers: Callers) -> Listener {
        let auditor = Arc::clone(&self.auditor);
        let listener = Listener::new(port, &self.security, callers)
            .cut_by(self.cut_connections.clone())
            .on_refusal(move |address, reason| auditor.record_connection_refusal(address, reason));
        match callers {
            Callers::Anyone => listener.limited_by(&self.connection_limit),
            // Clients must not keep nodes from connecting to each other.
            Callers::OwnRegion | Callers::Nodes => listener,
        }
    }

    fn ports_stopped(&self) -> impl Future<Output = ()> + Send + 'static {
        self.stop_ports.clone().cancelled_owned()
    }
}

fn api_settings(config: &Config, memory: Pools, shards: tombolo_shard::Shards) -> Settings {
    let own = config.local_node().map(|node| &node.http).into_iter().chain([&config.listen.http]);
    let own = own.map(|address| host_of(address).to_owned());
    // A browser must use the name in the certificates.
    let domain = config.tls.domain_of(&config.cluster_id);
    let certified = config.tls.cert.as_ref().map(|_| region_dns_name(&config.region, &domain));
    Settings {
        mode: config.api.mode(&config.listen.http, !config.access.admins.is_empty()),
        hosts: own.chain(certified).chain(config.api.http_hosts.iter().cloned()).collect(),
        message_bytes_max: config.limits.request_bytes_max(),
        memory,
        written_level: Arc::new(move || shards.topology().written_level()),
    }
}

/// The response to clients that connect to port `name` instead of the client port.
fn wrong_port(name: &'static str, config: &Config) -> WrongPort {
    let client_address = config.local_node().map(|node| node.client.clone()).unwrap_or_default();
    WrongPort { name, client_address }
}
