//! Starts the servers to measure: clusters of Tombolo and etcd.
//!
//! Tombolo and etcd run with their default settings, which sync each write on a majority before it is
//! acknowledged. etcd only gets a larger quota, because the values of a long run exceed the default.
//!
//! Invariant: no server outlives this program, and [`Servers::stop`] removes all data.

use std::cell::Cell;
use std::ffi::OsStr;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use tokio::time::{Instant, sleep};
use tombolo_client::{Client, ClientConfig};
use tombolo_demo::demo::{Demo, DemoConfig, READY_TIMEOUT};
use tombolo_demo::latency::Latencies;
use tombolo_demo::layout::{LayoutOptions, NodePlan, Tuning};
use tombolo_demo::processes::{Fleet, ProcessSpec, log_tail};
use tombolo_demo::{ports, readiness, search};

use crate::cgroup::Limit;

/// The region that serves the load, and the others.
pub(crate) const REGIONS: [&str; 5] = ["us", "eu", "ap", "sa", "af"];
/// Between two regions, in each direction.
pub(crate) const ONE_WAY_DELAY: Duration = Duration::from_millis(20);

/// For each set of servers. A node needs four, and the largest cluster has twelve nodes.
const PORTS: u16 = 48;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const BALANCE_TIMEOUT: Duration = Duration::from_secs(60);
const ETCD_QUOTA_BYTES: u64 = 8 << 30;

/// The first ports of servers that have stopped. Reserved ports stay locked, so they are used again.
static UNUSED_PORTS: Mutex<Vec<u16>> = Mutex::new(Vec::new());

/// The programs and the place for data.
#[derive(Clone, Debug)]
pub(crate) struct Environment {
    pub(crate) tombolo: PathBuf,
    /// Another server to compare with.
    pub(crate) baseline: Option<PathBuf>,
    pub(crate) etcd: PathBuf,
    pub(crate) data: PathBuf,
    /// The percentage of a processor that each node may use.
    pub(crate) node_cpu: Option<u32>,
}

/// The shape of a cluster of Tombolo.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cluster {
    pub(crate) regions: usize,
    /// In the first region. The others have one node each.
    pub(crate) nodes: u16,
    /// How many of them start at once; all if `None`.
    pub(crate) founders: Option<u16>,
    /// The server's default if `None`.
    pub(crate) shards: Option<u16>,
    /// With TLS, access control, and a token.
    pub(crate) secure: bool,
    /// With a master key on each node.
    pub(crate) encrypts_files: bool,
}

impl Cluster {
    /// One region of three nodes.
    pub(crate) const REGION: Self = Self {
        regions: 1,
        nodes: 3,
        founders: None,
        shards: None,
        secure: false,
        encrypts_files: false,
    };
    pub(crate) const SINGLE_NODE: Self = Self { nodes: 1, ..Self::REGION };
}

/// Running servers.
#[derive(Debug)]
pub(crate) struct Servers {
    /// Addresses for clients. For Tombolo, those of the first region.
    pub(crate) endpoints: Vec<String>,
    /// Number of shards; 0 if there are none.
    pub(crate) shards: u32,
    processes: Processes,
    pub(crate) directory: PathBuf,
    first_port: u16,
    /// The number of keys that gets have stored, and the size of their values.
    stored: Cell<(u64, u32)>,
    limits: Vec<Limit>,
}

#[derive(Debug)]
enum Processes {
    Demo(Box<Demo>),
    /// With the names of the processes.
    Fleet(Fleet, Vec<String>),
}

impl Environment {
    /// This environment, and one with the baseline as its server if there is a baseline; each with
    /// whether it is the latter.
    pub(crate) fn with_baseline(&self) -> Vec<(Self, bool)> {
        let baseline =
            self.baseline.clone().map(|tombolo| (Self { tombolo, ..self.clone() }, true));
        std::iter::once((self.clone(), false)).chain(baseline).collect()
    }

    /// Starts three Tombolo nodes of one region, and one node in each of its peer regions. `shards` is
    /// the server's default if `None`.
    ///
    /// # Errors
    /// If a node does not start.
    pub(crate) async fn start_tombolo(
        &self,
        shards: Option<u16>,
        regions: usize,
    ) -> anyhow::Result<Servers> {
        self.start(Cluster { regions, shards, ..Cluster::REGION }).await
    }

    /// Creates a user who may write what the load generator writes, and stores its token.
    fn create_token(&self, servers: &Servers) -> anyhow::Result<()> {
        let ctl = |arguments: &[&str]| {
            let endpoints = ["--endpoint".to_owned(), servers.endpoints.join(",")];
            let tls =
                servers.tls_options().into_iter().flat_map(|(name, value)| [name.into(), value]);
            let arguments = ["ctl", "access"].iter().chain(arguments).map(|&it| it.to_owned());
            output_of(&self.tombolo, arguments.chain(endpoints).chain(tls))
        };
        ctl(&["role", "create", "bench", "read:default", "write:default:bench-"])?;
        ctl(&["user", "create", "bench", "--role", "bench"])?;
        let token = ctl(&["token", "create", "bench", "--output", "raw"])?;
        Ok(std::fs::write(servers.token_file(), token)?)
    }

    /// Starts a cluster of Tombolo, and waits until its leaders are balanced.
    ///
    /// # Errors
    /// If a node does not start.
    pub(crate) async fn start(&self, cluster: Cluster) -> anyhow::Result<Servers> {
        let Cluster { regions, nodes, founders, shards, secure, encrypts_files } = cluster;
        let first_port = take_ports()?;
        let shards = shards.map_or_else(|| self.default_shards(), Ok)?;
        let directory = self.new_directory("tombolo")?;
        let demo = Demo::launch(DemoConfig {
            data_dir: directory.clone(),
            layout: LayoutOptions {
                regions: Some(REGIONS[..regions].iter().map(|&name| name.to_owned()).collect()),
                nodes: Some(nodes),
                founders,
                peer_nodes: Some(1),
                shards: Some(shards),
                base_port: Some(first_port),
                secure,
                encrypts_files,
                tuning: Tuning::ServerDefaults,
                ..LayoutOptions::default()
            },
            latencies: Latencies::uniform(2 * ONE_WAY_DELAY),
            program: self.tombolo.clone(),
        })
        .await?;
        demo.wait_ready(READY_TIMEOUT).await?;
        let keyring = search::keyring_of(&demo.layout().nodes[0].data_dir())?;
        ensure!(keyring.is_some() || !encrypts_files, "the servers do not encrypt their files");
        let servers = Servers {
            endpoints: Vec::new(),
            shards: shards.into(),
            processes: Processes::Demo(Box::new(demo)),
            directory,
            first_port,
            stored: Cell::default(),
            limits: Vec::new(),
        };
        let servers = Servers { endpoints: servers.endpoints_of(REGIONS[0]), ..servers };
        servers.wait_until_balanced().await?;
        if secure {
            self.create_token(&servers)?;
        }
        self.limit(servers).await
    }

    /// Limits the CPU time of each node, if requested. Stops the servers if that fails.
    async fn limit(&self, servers: Servers) -> anyhow::Result<Servers> {
        let limit = |pid| Some(Limit::new(pid, self.node_cpu?));
        match servers.pids().into_iter().filter_map(limit).collect::<anyhow::Result<_>>() {
            Ok(limits) => Ok(Servers { limits, ..servers }),
            Err(error) => servers.stop().await.and(Err(error)),
        }
    }

    /// Starts three etcd members.
    ///
    /// # Errors
    /// If a member does not start.
    pub(crate) async fn start_etcd(&self) -> anyhow::Result<Servers> {
        let directory = self.new_directory("etcd")?;
        let addresses = free_addresses(6)?;
        let (clients, peers) = addresses.split_at(3);
        let url = |address: &SocketAddr| format!("http://{address}");
        let members: Vec<String> =
            (1..).zip(peers).map(|(number, peer)| format!("m{number}={}", url(peer))).collect();
        let spec = |(number, (client, peer)): (u32, (&SocketAddr, &SocketAddr))| {
            let name = format!("m{number}");
            let data = directory.join(&name).display().to_string();
            let options = [
                ("--name", name.clone()),
                ("--data-dir", data),
                ("--listen-client-urls", url(client)),
                ("--advertise-client-urls", url(client)),
                ("--listen-peer-urls", url(peer)),
                ("--initial-advertise-peer-urls", url(peer)),
                ("--initial-cluster", members.join(",")),
                ("--quota-backend-bytes", ETCD_QUOTA_BYTES.to_string()),
                ("--logger", "zap".to_owned()),
                ("--log-level", "error".to_owned()),
            ];
            process(&directory, &name, &self.etcd, options)
        };
        let specs = (1..).zip(clients.iter().zip(peers)).map(spec).collect();
        let servers = Servers::start(specs, clients, directory).await?;
        for &client in clients {
            let is_healthy = async || {
                readiness::get(client, "/health", &Default::default())
                    .await
                    .is_ok_and(|(status, _)| status == 200)
            };
            servers.wait_until(is_healthy).await?;
        }
        self.limit(servers).await
    }

    pub(crate) fn new_directory(&self, name: &str) -> anyhow::Result<PathBuf> {
        let directory = tempfile::Builder::new().prefix(name).tempdir_in(&self.data)?;
        Ok(directory.keep())
    }

    /// The versions of the server, and of what it is compared with.
    ///
    /// # Errors
    /// If one of the programs cannot run.
    pub(crate) fn versions(&self) -> anyhow::Result<String> {
        let version = |program: &Path| {
            let text = output_of(program, ["--version"])?;
            anyhow::Ok(text.lines().next().unwrap_or_default().trim().replace(" Version:", ""))
        };
        let mut versions = vec![version(&self.tombolo)?, version(&self.etcd)?];
        if let Some(baseline) = &self.baseline {
            versions.push(format!("baseline {}", version(baseline)?));
        }
        Ok(versions.join(", "))
    }

    /// The server's default, from the example of its configuration.
    fn default_shards(&self) -> anyhow::Result<u16> {
        let example = output_of(&self.tombolo, ["config", "example"])?;
        let value = example.lines().find_map(|line| line.strip_prefix("#shards = "));
        value.context("`tombolo config example` has no shards")?.trim().parse().map_err(Into::into)
    }
}

impl Servers {
    /// `endpoints` are the first of [`free_addresses`].
    async fn start(
        specs: Vec<ProcessSpec>,
        endpoints: &[SocketAddr],
        directory: PathBuf,
    ) -> anyhow::Result<Self> {
        let names = specs.iter().map(|spec| spec.name.clone()).collect();
        let fleet = Fleet::new(specs)?;
        fleet.start_all().await?;
        Ok(Self {
            first_port: endpoints[0].port(),
            endpoints: endpoints.iter().map(SocketAddr::to_string).collect(),
            shards: 0,
            processes: Processes::Fleet(fleet, names),
            directory,
            stored: Cell::default(),
            limits: Vec::new(),
        })
    }

    async fn wait_until(&self, is_ready: impl AsyncFn() -> bool) -> anyhow::Result<()> {
        let deadline = Instant::now() + READY_TIMEOUT;
        while !is_ready().await {
            if self.pids().len() < self.endpoints.len() || Instant::now() > deadline {
                let logs = self.names().map(|name| log_tail(&self.directory.join(name + ".log")));
                bail!("a server did not start:\n{}", logs.collect::<Vec<_>>().join("\n"));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Waits until the nodes of the first region lead equally many shards, so that no measurement
    /// includes a change of leaders. Gives up after a while, because they move one at a time.
    pub(crate) async fn wait_until_balanced(&self) -> anyhow::Result<()> {
        let security = self.demo().map(|it| it.layout().security(REGIONS[0])).unwrap_or_default();
        let config =
            ClientConfig { endpoints: self.endpoints.clone(), security, ..Default::default() };
        let client = Client::connect(config).await?;
        let deadline = Instant::now() + BALANCE_TIMEOUT;
        while Instant::now() < deadline {
            let cluster = client.admin().cluster().await?;
            let led = |id| cluster.leaders.iter().filter(|it| it.leader_node_id == id).count();
            let fair = cluster.leaders.len() / cluster.nodes.len().max(1);
            let is_fair = |id| (fair..=fair + 1).contains(&led(id));
            if led(0) == 0 && cluster.nodes.iter().all(|node| is_fair(node.node_id)) {
                return Ok(());
            }
            sleep(POLL_INTERVAL).await;
        }
        crate::progress::note("the leaders are not balanced yet");
        Ok(())
    }

    /// The addresses for clients in a region.
    pub(crate) fn endpoints_of(&self, region: &str) -> Vec<String> {
        self.running(region).iter().map(|node| node.client.to_string()).collect()
    }

    fn running(&self, region: &str) -> Vec<NodePlan> {
        let Some(demo) = self.demo() else { return Vec::new() };
        let runs =
            |node: &&NodePlan| demo.fleet().state(&node.name).is_ok_and(|it| it.pid().is_some());
        demo.layout().nodes_of(region).filter(runs).cloned().collect()
    }

    /// The HTTP ports of the first region.
    pub(crate) fn http_ports(&self) -> Vec<String> {
        let nodes = self.demo().into_iter().flat_map(|demo| demo.layout().nodes_of(REGIONS[0]));
        nodes.map(|node| node.http.to_string()).collect()
    }

    /// The cluster, if these are servers of Tombolo.
    pub(crate) fn demo(&self) -> Option<&Demo> {
        match &self.processes {
            Processes::Demo(demo) => Some(demo),
            Processes::Fleet(..) => None,
        }
    }

    /// The options of the load generator for encrypted connections.
    pub(crate) fn tls_options(&self) -> Vec<(&'static str, String)> {
        let certificates = self.demo().and_then(|demo| demo.layout().certificates.as_ref());
        certificates.map_or_else(Vec::new, |it| it.options(REGIONS[0]).into())
    }

    /// The token of a user who may write what the load generator writes, if these servers are secure.
    pub(crate) fn token_file(&self) -> PathBuf {
        self.directory.join("token")
    }

    /// The number of regions.
    pub(crate) fn regions(&self) -> usize {
        self.demo().map_or(1, |demo| demo.layout().shape.regions.len())
    }

    fn names(&self) -> impl Iterator<Item = String> {
        let names = match &self.processes {
            Processes::Demo(demo) => {
                demo.layout().nodes_of(REGIONS[0]).map(|node| node.name.clone()).collect()
            }
            Processes::Fleet(_, names) => names.clone(),
        };
        names.into_iter()
    }

    /// The processes that serve the load: without those of peer regions.
    pub(crate) fn pids(&self) -> Vec<u32> {
        let fleet = match &self.processes {
            Processes::Demo(demo) => demo.fleet(),
            Processes::Fleet(fleet, _) => fleet,
        };
        self.names().filter_map(|name| fleet.state(&name).ok()?.pid()).collect()
    }

    /// The number of keys that have a value of this size, because gets have stored them.
    pub(crate) fn stored_keys(&self, value_bytes: u32) -> u64 {
        let (keys, size) = self.stored.get();
        if size == value_bytes { keys } else { 0 }
    }

    pub(crate) fn record_stored_keys(&self, value_bytes: u32, keys: u64) {
        self.stored.set((keys, value_bytes));
    }

    /// The metrics of the first region's nodes, concatenated; empty for other servers than Tombolo's.
    ///
    /// # Errors
    /// If a node does not reply.
    pub(crate) async fn metrics(&self) -> anyhow::Result<String> {
        Ok(self.metric_pages().await?.join("\n"))
    }

    /// The metrics of each running node of the first region.
    ///
    /// # Errors
    /// If a node does not reply.
    pub(crate) async fn metric_pages(&self) -> anyhow::Result<Vec<String>> {
        let mut metrics = Vec::new();
        let Some(layout) = self.demo().map(Demo::layout) else { return Ok(metrics) };
        for node in self.running(REGIONS[0]) {
            let security = layout.security(REGIONS[0]);
            let (status, text) = readiness::get(node.http, "/metrics", &security).await?;
            ensure!(status == 200, "/metrics of {} returned {status}", node.name);
            metrics.push(text);
        }
        Ok(metrics)
    }

    /// Stops one cluster after the other, as [`Self::stop`] does.
    ///
    /// # Errors
    /// If data cannot be removed.
    pub(crate) async fn stop_all(all: impl IntoIterator<Item = Self>) -> anyhow::Result<()> {
        for servers in all {
            servers.stop().await?;
        }
        Ok(())
    }

    /// Runs `work`, and then stops the servers, also if it has failed.
    ///
    /// # Errors
    /// That of `work`, or else that of [`Self::stop`].
    pub(crate) async fn stop_after<T>(
        self,
        work: impl AsyncFnOnce(&Self) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let result = Box::pin(work(&self)).await;
        let stopped = self.stop().await;
        result.and_then(|value| stopped.map(|()| value))
    }

    /// Kills the servers, and removes their data.
    ///
    /// # Errors
    /// If the data cannot be removed.
    pub(crate) async fn stop(self) -> anyhow::Result<()> {
        drop(self.limits);
        match &self.processes {
            Processes::Demo(demo) => {
                demo.fleet().kill_all().await?;
                demo.network().close().await;
            }
            Processes::Fleet(fleet, _) => fleet.kill_all().await?,
        }
        UNUSED_PORTS.lock().unwrap_or_else(PoisonError::into_inner).push(self.first_port);
        std::fs::remove_dir_all(&self.directory)
            .with_context(|| format!("removing {}", self.directory.display()))
    }
}

fn process(
    directory: &Path,
    name: &str,
    program: &Path,
    options: impl IntoIterator<Item = (&'static str, String)>,
) -> ProcessSpec {
    let arguments = options.into_iter().flat_map(|(name, value)| [name.to_owned(), value]);
    ProcessSpec {
        name: name.to_owned(),
        program: program.to_owned(),
        arguments: arguments.collect(),
        log: directory.join(format!("{name}.log")),
        worker_threads: None,
    }
}

fn output_of(
    program: &Path,
    arguments: impl IntoIterator<Item = impl AsRef<OsStr>>,
) -> anyhow::Result<String> {
    let output = std::process::Command::new(program).args(arguments).output();
    let output = output.with_context(|| format!("cannot run {}", program.display()))?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{} failed: {}", program.display(), errors.trim_end());
    Ok(String::from_utf8(output.stdout)?)
}

/// Returns the first of [`PORTS`] adjacent ports that no other servers use.
fn take_ports() -> anyhow::Result<u16> {
    let unused = UNUSED_PORTS.lock().unwrap_or_else(PoisonError::into_inner).pop();
    unused.map_or_else(|| Ok(ports::reserve(PORTS)?.start), Ok)
}

fn free_addresses(count: u16) -> anyhow::Result<Vec<SocketAddr>> {
    let first = take_ports()?;
    Ok((first..first + count).map(|port| (Ipv4Addr::LOCALHOST, port).into()).collect())
}
