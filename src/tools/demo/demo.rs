//! A running demo: its network and processes, and the execution of requests.
//!
//! The start order is layout, proxies (whose addresses the configuration files contain),
//! configuration files, processes. [`Demo::stop`] stops the processes first.
//!
//! Not here: the control protocol (`control`), output (`report`), signals (`lib`).

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use futures::future::try_join_all;
use tombolo_client::Client;

use crate::control::{Handler, NodeStatus, Reply, Request, Status};
use crate::latency::{Latencies, LatencyError, MAX_ROUND_TRIP};
use crate::layout::{Layout, LayoutError, LayoutOptions, NodePlan, Proxies, Tuning};
use crate::network::{Network, NetworkError};
use crate::processes::{Fleet, ProcessError, ProcessSpec};
use crate::readiness::{NotReadyError, wait_ready};

/// Time from SIGTERM to SIGKILL. Longer than the nodes' drain timeout.
pub const STOP_GRACE: Duration = Duration::from_secs(8);

/// Maximum time from the start of the nodes until all are ready.
pub const READY_TIMEOUT: Duration = Duration::from_secs(60);

/// The parameters of a demo.
#[derive(Clone, Debug)]
pub struct DemoConfig {
    /// An existing directory, as an absolute path.
    pub data_dir: PathBuf,
    pub layout: LayoutOptions,
    pub latencies: Latencies,
    /// The executable; run as `PROGRAM server --config FILE`.
    pub program: PathBuf,
}

/// Why a demo did not start, or a request failed.
#[derive(Debug, thiserror::Error)]
pub enum DemoError {
    /// The requested regions, nodes or ports are invalid.
    #[error(transparent)]
    Layout(#[from] LayoutError),
    /// The requested latencies are invalid.
    #[error(transparent)]
    Latency(#[from] LatencyError),
    /// The request names an unknown region.
    #[error(transparent)]
    Network(#[from] NetworkError),
    /// A node could not be started or signalled.
    #[error(transparent)]
    Process(#[from] ProcessError),
    /// A node did not become ready.
    #[error(transparent)]
    NotReady(#[from] NotReadyError),
    /// A socket or thread could not be created.
    #[error("cannot set up the network between the regions: {0}")]
    System(#[from] std::io::Error),
}

/// A running cluster: the nodes of several regions, with a simulated network between the regions.
///
/// Dropping it kills all processes and connections; [`Demo::stop`] shuts them down gracefully.
#[derive(Debug)]
pub struct Demo {
    layout: Layout,
    network: Network,
    fleet: Fleet,
    program: PathBuf,
    started_at: Instant,
}

impl Demo {
    /// Starts the network and the nodes, without waiting until they are ready. Requires a tokio
    /// runtime.
    ///
    /// # Errors
    /// [`DemoError`]; nothing keeps running.
    pub async fn launch(config: DemoConfig) -> Result<Self, DemoError> {
        let layout = Layout::load_or_create(&config.data_dir, &config.layout)?;
        config.latencies.check(&layout.shape.regions)?;
        let network = Network::new(&layout.shape.regions, &config.latencies);
        let proxies = open_proxies(&network, &layout, &layout.shape.regions).await?;
        layout.write_configs(&proxies)?;
        let fleet = Fleet::new(process_specs(&layout, &config.program))?;
        let program = config.program;
        let demo = Self { layout, network, fleet, program, started_at: Instant::now() };
        try_join_all(demo.founders().map(|node| demo.fleet.start(&node.name))).await?;
        Ok(demo)
    }

    #[must_use]
    pub fn layout(&self) -> &Layout {
        &self.layout
    }

    #[must_use]
    pub fn network(&self) -> &Network {
        &self.network
    }

    pub(crate) fn program(&self) -> &Path {
        &self.program
    }

    #[must_use]
    pub fn fleet(&self) -> &Fleet {
        &self.fleet
    }

    fn founders(&self) -> impl Iterator<Item = &NodePlan> {
        self.layout.nodes.iter().filter(|node| self.layout.is_founder(node))
    }

    /// Waits until all nodes are ready, except those that join later.
    ///
    /// # Errors
    /// [`NotReadyError`], after `timeout` or as soon as a node's process ends.
    pub async fn wait_ready(&self, timeout: Duration) -> Result<(), NotReadyError> {
        let nodes: Vec<&NodePlan> = self.founders().collect();
        wait_ready(&self.fleet, &self.layout, &nodes, timeout).await
    }

    /// Restarts a node, running or not, and waits until it is ready.
    ///
    /// # Errors
    /// [`DemoError::Process`] and [`DemoError::NotReady`].
    pub async fn restart(&self, name: &str) -> Result<(), DemoError> {
        if self.fleet.state(name)?.pid().is_some() {
            match self.fleet.stop_one(name, STOP_GRACE).await {
                // The node was not running.
                Ok(()) | Err(ProcessError::WrongState { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        self.fleet.start(name).await?;
        let nodes: Vec<&NodePlan> =
            self.layout.nodes.iter().filter(|node| node.name == name).collect();
        Ok(wait_ready(&self.fleet, &self.layout, &nodes, READY_TIMEOUT).await?)
    }

    /// Kills the running nodes in a zone of a region, and returns their names.
    ///
    /// # Errors
    /// [`DemoError::Layout`] for an unknown zone, and [`DemoError::Process`].
    pub async fn kill_zone(&self, region: &str, zone: &str) -> Result<Vec<String>, DemoError> {
        let mut killed = Vec::new();
        for node in self.layout.nodes_in_zone(region, zone)? {
            match self.fleet.kill(&node.name).await {
                Ok(()) => killed.push(node.name.clone()),
                Err(ProcessError::WrongState { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(killed)
    }

    /// Returns the state of the nodes and the network.
    #[must_use]
    pub fn status(&self) -> Status {
        let nodes = self.layout.nodes.iter().map(|node| {
            let state = self.fleet.state(&node.name).ok();
            NodeStatus {
                name: node.name.clone(),
                zone: node.zone.clone(),
                state: state.as_ref().map_or("down", |state| state.name()).into(),
                pid: state.and_then(|state| state.pid()),
                client: node.client.to_string(),
            }
        });
        Status {
            cluster_id: self.layout.shape.cluster_id.clone(),
            data_dir: self.layout.data_dir.display().to_string(),
            up_seconds: self.started_at.elapsed().as_secs(),
            nodes: nodes.collect(),
            network: self.network.status(),
        }
    }

    /// Stops all processes, then the network.
    pub async fn stop(&self) {
        self.fleet.stop(STOP_GRACE).await;
        self.network.close().await;
    }

    /// A client of a region, whose calls have the time limit `deadline`.
    pub(crate) async fn connect(&self, region: &str, deadline: Duration) -> anyhow::Result<Client> {
        let client = Client::connect(self.layout.client_config(region, deadline)).await;
        client.with_context(|| format!("connecting to the nodes of {region}"))
    }

    async fn execute(&self, request: Request) -> Result<Reply, DemoError> {
        let message = match request {
            Request::Status => return Ok(Reply::Status(self.status())),
            Request::Partition { a, b, partition } => {
                self.network.partition(&a, &b, partition)?;
                let verb = if partition.one_way { "cannot reach" } else { "is partitioned from" };
                format!("{a} {verb} {b}")
            }
            Request::Isolate { region, partition } => {
                self.network.isolate(&region, partition)?;
                format!("{region} is partitioned from all other regions")
            }
            Request::Heal => {
                self.network.heal();
                "all partitions have ended".into()
            }
            Request::Kill { node } => {
                self.fleet.kill(&node).await?;
                format!("{node} has been killed")
            }
            Request::Restart { node } => {
                self.restart(&node).await?;
                format!("{node} is ready")
            }
            Request::KillZone { region, zone } => {
                match &self.kill_zone(&region, &zone).await?[..] {
                    [] => format!("no node in zone {zone} of {region} is running"),
                    nodes => format!("zone {zone} has been killed: {}", nodes.join(", ")),
                }
            }
            Request::RestartZone { region, zone } => {
                let nodes = self.layout.nodes_in_zone(&region, &zone)?;
                try_join_all(nodes.iter().map(|node| self.restart(&node.name))).await?;
                format!("zone {zone} of {region} is ready")
            }
            Request::Pause { node } => {
                self.fleet.pause(&node).await?;
                format!("{node} is paused")
            }
            Request::Resume { node } => {
                self.fleet.resume(&node).await?;
                format!("{node} has resumed")
            }
            Request::Latency { a, b, round_trip_ms } => {
                let round_trip = Duration::from_millis(round_trip_ms).min(MAX_ROUND_TRIP);
                self.network.set_latency(&a, &b, round_trip)?;
                format!("the round-trip time between {a} and {b} is {round_trip:?}")
            }
            Request::Rate { a, b, rate } => {
                self.network.set_rate(&a, &b, rate.0)?;
                format!("the rate between {a} and {b} is {rate}")
            }
            // `control` replies to this request itself, before the shutdown starts.
            Request::Stop => "the demo is stopping".into(),
        };
        Ok(Reply::Done { message })
    }
}

/// Opens a proxy from each of the regions `origins` to every node of the layout's other regions.
pub(crate) async fn open_proxies(
    network: &Network,
    layout: &Layout,
    origins: &[String],
) -> std::io::Result<Proxies> {
    let mut proxies = Proxies::new();
    for from in origins {
        for node in layout.nodes.iter().filter(|node| node.region != *from) {
            let address = network.open(from, &node.region, node.link).await?;
            proxies.entry((from.clone(), node.region.clone())).or_default().push(address);
        }
    }
    Ok(proxies)
}

/// A command for a local cluster. It ends when it is dropped.
pub(crate) fn own_command(program: &Path) -> tokio::process::Command {
    let mut command = tokio::process::Command::new(program);
    // The operator's certificates and token belong to a real cluster.
    for (name, _) in
        std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("TOMBOLO_"))
    {
        command.env_remove(name);
    }
    // With a terminal as its input, a command would ask questions.
    command.stdin(std::process::Stdio::null()).kill_on_drop(true);
    command
}

/// Returns the commands that start the nodes of a layout.
pub(crate) fn process_specs(layout: &Layout, program: &Path) -> Vec<ProcessSpec> {
    let spec = |node: &NodePlan| ProcessSpec {
        name: node.name.clone(),
        program: program.to_owned(),
        arguments: vec![
            "server".into(),
            "--config".into(),
            node.config_path().to_string_lossy().into_owned(),
        ],
        log: node.log_path(),
        // Many nodes share this machine; more worker threads would only add wake-ups.
        worker_threads: (layout.tuning == Tuning::Demo).then_some(1),
    };
    layout.nodes.iter().map(spec).collect()
}

impl Handler for Demo {
    async fn handle(&self, request: Request) -> Reply {
        match self.execute(request).await {
            Ok(reply) => reply,
            Err(error) => Reply::Error { message: error.to_string() },
        }
    }
}

/// Creates the data directory if necessary, and returns its absolute path.
///
/// # Errors
/// Any I/O error.
pub fn prepare_data_dir(path: &Path) -> std::io::Result<PathBuf> {
    std::fs::create_dir_all(path)?;
    path.canonicalize()
}
