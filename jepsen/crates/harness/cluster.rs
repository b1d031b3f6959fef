//! The nodes of a run: their processes, and queries of their state.
//!
//! Modules: `members` (nodes that start a region or join one), `commands` (the command line), `access` (tokens),
//! `placement` (the hosts of shards), `splits`, `keys` (of encrypted nodes).

mod access;
mod commands;
mod keys;
mod members;
mod placement;
mod splits;

pub(crate) use self::access::Token;
use self::members::NodeIds;
use crate::client::Client;
use crate::client_thread::ClientThread;
use crate::clock::Clock;
use crate::disk::Disk;
use crate::generator::installed_program;
use crate::net::Net;
use crate::plan::Plan;
use anyhow::{Context, bail};
use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::Duration;
use tokio::time::{Instant, timeout};
use tombolo_demo::layout::{Layout, NodePlan, Proxies};
use tombolo_demo::processes::{Crash, Fleet, ProcessSpec, log_tail};
use tombolo_demo::readiness;

/// Timeout for a node to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout for a node to return the leaders.
const LEADERS_TIMEOUT: Duration = Duration::from_millis(400);
/// The part of a log line that indicates a panic.
const PANIC: &str = "panicked";

/// The leader of a shard: term and node number.
pub(crate) type Leader = (u64, u64);

/// The nodes, network and client threads of one run. Dropping it kills all processes.
#[derive(Debug)]
pub(crate) struct Cluster {
    pub(crate) plan: Plan,
    pub(crate) layout: Layout,
    proxies: Proxies,
    node_ids: Mutex<NodeIds>,
    /// The token with which clients read and write, if access control is on.
    access_token: OnceLock<String>,
    // Declared before the network, so that nodes stop first.
    pub(crate) fleet: Fleet,
    /// Disks by node; empty if the plan needs none.
    disks: BTreeMap<String, Disk>,
    /// Clocks by node; empty if the plan needs none.
    clocks: BTreeMap<String, Clock>,
    /// The exits that a nemesis has caused, as indexes in the fleet's list of crashes.
    expected_exits: Mutex<BTreeSet<usize>>,
    client_threads: BTreeMap<String, ClientThread>,
    pub(crate) net: Net,
}

impl Cluster {
    /// Starts all nodes, and waits until they are ready. If the plan has a past, it starts none.
    pub(crate) async fn start(plan: &Plan, dir: &Path) -> anyhow::Result<Self> {
        let (net, mut layout, proxies) = Net::build(plan, dir).await?;
        if plan.has_grants() {
            // With certificates, this turns on access control.
            layout.cluster_key_file = Some(create_cluster_key(dir)?);
        }
        if plan.has_grants() || plan.nemesis.needs_certificates() {
            layout.encrypt()?;
        }
        layout.shape.encrypts_files = plan.encrypts_files();
        layout.write_configs(&proxies)?;
        let (mut disks, mut clocks) = (BTreeMap::new(), BTreeMap::new());
        for node in &layout.nodes {
            let host = net.host(&node.name);
            if host.is_some() || plan.nemesis.needs_disks() {
                disks.insert(node.name.clone(), Disk::create(&node.directory, host)?);
            }
            if host.is_some() || plan.nemesis.needs_clocks() {
                clocks.insert(node.name.clone(), Clock::create(&node.directory, host)?);
            }
            if let Some(script) = &plan.script {
                script.prepare(plan, node)?;
            }
        }
        let mut client_threads = BTreeMap::new();
        for region in &layout.shape.regions {
            let thread = ClientThread::start(net.client_netns(region)).await?;
            client_threads.insert(region.clone(), thread);
        }
        let clock = |node: &NodePlan| clocks.get(&node.name);
        let processes = layout.nodes.iter().map(|node| process_spec(plan, &net, clock(node), node));
        let fleet = Fleet::new(processes.collect::<anyhow::Result<_>>()?)?;
        let cluster = Self {
            plan: plan.clone(),
            node_ids: Mutex::new(NodeIds::configured(&layout)),
            layout,
            proxies,
            access_token: OnceLock::new(),
            fleet,
            disks,
            clocks,
            expected_exits: Mutex::default(),
            client_threads,
            net,
        };
        if !plan.past {
            cluster.fleet.start_all().await?;
            for node in &cluster.layout.nodes {
                cluster.wait_ready(&node.name).await?;
            }
            for region in plan.region_names().iter().filter(|_| plan.has_zones()) {
                cluster.wait_until_stable(region).await?;
            }
        }
        Ok(cluster)
    }

    /// The names of the nodes that have a process.
    pub(crate) fn running_nodes(&self) -> Vec<&str> {
        let names = self.layout.nodes.iter().map(|node| &*node.name);
        names.filter(|name| self.fleet.state(name).is_ok_and(|it| it.pid().is_some())).collect()
    }

    /// The nodes of the regions that hold the namespace.
    pub(crate) fn holding_nodes(&self) -> impl Iterator<Item = &NodePlan> {
        let holders = self.plan.holders();
        self.layout.nodes.iter().filter(move |node| holders.contains(&node.region))
    }

    /// Returns the log of a node from an offset in an earlier result.
    pub(crate) fn log(&self, name: &str, offset: usize) -> anyhow::Result<String> {
        let log = std::fs::read(self.node(name)?.log_path());
        let log = log.with_context(|| format!("the log of {name}"))?;
        Ok(String::from_utf8_lossy(&log).get(offset..).unwrap_or_default().to_owned())
    }

    pub(crate) fn client_thread(&self, region: &str) -> anyhow::Result<&ClientThread> {
        self.client_threads.get(region).with_context(|| format!("no region {region}"))
    }

    pub(crate) fn node(&self, name: &str) -> anyhow::Result<&NodePlan> {
        let mut nodes = self.layout.nodes.iter();
        nodes.find(|node| node.name == name).with_context(|| format!("no node {name}"))
    }

    pub(crate) fn disk(&self, name: &str) -> anyhow::Result<&Disk> {
        self.disks.get(name).with_context(|| format!("{name} does not have its own disk"))
    }

    pub(crate) fn clock(&self, name: &str) -> anyhow::Result<&Clock> {
        self.clocks.get(name).with_context(|| format!("{name} does not have its own clock"))
    }

    /// Returns a connection to a node, from the clients of its region.
    pub(crate) async fn client(&self, name: &str) -> anyhow::Result<Client> {
        let client = self.administrator(name).await?;
        match self.access_token.get() {
            Some(secret) => client.with_access_token(secret),
            None => Ok(client),
        }
    }

    /// As [`Self::client`], without the token.
    pub(crate) async fn administrator(&self, name: &str) -> anyhow::Result<Client> {
        let node = self.node(name)?.clone();
        let security = self.layout.security(&node.region);
        let thread = self.client_thread(&node.region)?;
        thread.run(async move { Client::new(&node, &security) }).await?
    }

    /// Connects the client library to a region. Use it on the thread of that region's clients.
    pub(crate) async fn library(&self, region: &str) -> anyhow::Result<tombolo_client::Client> {
        self.library_with(region, self.access_token.get()).await
    }

    /// As [`Self::library`]. Without a token, it is an administrator.
    pub(crate) async fn library_with(
        &self,
        region: &str,
        token: Option<&String>,
    ) -> anyhow::Result<tombolo_client::Client> {
        let config = tombolo_client::ClientConfig {
            endpoints: self.layout.nodes_of(region).map(|node| node.client.to_string()).collect(),
            security: self.layout.security(region),
            token: token.map(|secret| tombolo_client::Token::new(secret)),
            ..Default::default()
        };
        Ok(self
            .client_thread(region)?
            .run(Box::pin(tombolo_client::Client::connect(config)))
            .await??)
    }

    /// Waits until a node is ready.
    pub(crate) async fn wait_ready(&self, name: &str) -> anyhow::Result<()> {
        let node = self.node(name)?;
        let deadline = Instant::now() + READY_TIMEOUT;
        loop {
            let reason = match self.get(node, "/readyz?verbose").await {
                Ok((200, _)) => return Ok(()),
                Ok((status, body)) => format!("{status}: {}", body.trim()),
                Err(error) => format!("{error:#}"),
            };
            if Instant::now() > deadline || self.fleet.state(name)?.pid().is_none() {
                bail!("{name} is not ready: {reason}\n{}", log_tail(&node.log_path()));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Sends an HTTP GET request to a node.
    async fn get(&self, node: &NodePlan, path: &str) -> anyhow::Result<(u16, String)> {
        let (http, path) = (node.http, path.to_owned());
        let security = self.layout.security(&node.region);
        let thread = self.client_thread(&node.region)?;
        let get = async move { readiness::get(http, &path, &security).await };
        Ok(thread.run(get).await??)
    }

    /// Returns the sum of a metric's series on one node, or the value of one series if `metric` has
    /// labels; 0 if there is none.
    pub(crate) async fn metric(&self, name: &str, metric: &str) -> anyhow::Result<f64> {
        let (_, body) = self.get(self.node(name)?, "/metrics").await?;
        Ok(sum_of(&body, |series| series == metric || name_of(series) == metric))
    }

    /// Returns the sum of a region's counters whose names contain `name_part`.
    pub(crate) async fn counter_sum(&self, region: &str, name_part: &str) -> f64 {
        let mut sum = 0.0;
        for node in self.layout.nodes_of(region) {
            if let Ok((_, body)) = self.get(node, "/metrics").await {
                sum += sum_of(&body, |series| {
                    name_of(series).contains(name_part) && name_of(series).ends_with("_total")
                });
            }
        }
        sum
    }

    /// Returns each shard's leader: the one with the highest term that any node of the region
    /// reports.
    pub(crate) async fn leaders(&self, region: &str) -> BTreeMap<u32, Leader> {
        let mut leaders: BTreeMap<u32, Leader> = BTreeMap::new();
        let names: Vec<&str> = self.layout.nodes_of(region).map(|node| &*node.name).collect();
        let replies = names.into_iter().map(|name| async move {
            let client = self.client(name).await?;
            let thread = self.client_thread(&client.region)?;
            let query = thread.run(async move { client.cluster().await });
            // A suspended node must not block the query.
            anyhow::Ok(timeout(LEADERS_TIMEOUT, query).await??)
        });
        for reply in futures::future::join_all(replies).await.into_iter().flatten().flatten() {
            for leader in reply.leaders {
                let latest = leaders.entry(leader.shard).or_default();
                *latest = (*latest).max((leader.term, leader.leader_node_id));
            }
        }
        leaders
    }

    /// Returns the node that leads the most shards of a region, and their number.
    pub(crate) async fn busiest_leader(&self, region: &str) -> Option<(String, usize)> {
        let mut counts: BTreeMap<u64, usize> = BTreeMap::new();
        for (_, node) in self.leaders(region).await.values() {
            *counts.entry(*node).or_default() += usize::from(*node > 0);
        }
        let (node_id, count) = counts.into_iter().max_by_key(|(_, count)| *count)?;
        let node = self.layout.nodes_of(region).find(|node| self.node_id(&node.name) == node_id)?;
        (count > 0).then(|| (node.name.clone(), count))
    }

    /// Waits until a node exits because of a fault. Returns the log line that contains one of
    /// `causes`.
    pub(crate) async fn wait_for_expected_exit(
        &self,
        name: &str,
        causes: &[&str],
        max_wait: Duration,
    ) -> anyhow::Result<String> {
        let mut crashes = self.fleet.crashes();
        let exited = crashes
            .wait_for(|crashes| self.unexpected_exits(crashes).any(|(_, it)| it.name == name));
        let Ok(crashes) = timeout(max_wait, exited).await else {
            bail!("{name} is still running, although it should have stopped");
        };
        let crashes = crashes.context("the fleet has been dropped")?;
        let found = self.unexpected_exits(&crashes).find(|(_, crash)| crash.name == name);
        let (index, crash) = found.context("the recorded exit is missing")?;
        let mut lines = crash.log_tail.lines().rev().chain([&*crash.exit_status]);
        let reason = lines.find(|line| causes.iter().any(|cause| line.contains(cause)));
        let Some(reason) = reason else {
            let (status, last) = (&crash.exit_status, crash.log_tail.lines().next_back());
            bail!(
                "{name} exited ({status}) with `{}`, and none of {causes:?}",
                last.unwrap_or_default()
            );
        };
        self.expected_exits.lock().unwrap_or_else(PoisonError::into_inner).insert(index);
        Ok(reason.trim().to_owned())
    }

    /// Whether a node has exited without a fault that explains it.
    pub(crate) fn exited_unexpectedly(&self, name: &str) -> bool {
        self.unexpected_exits(&self.fleet.crashes().borrow()).any(|(_, crash)| crash.name == name)
    }

    /// Returns the exits that no nemesis has caused, with their indexes.
    fn unexpected_exits<'a>(
        &self,
        crashes: &'a [Crash],
    ) -> impl Iterator<Item = (usize, &'a Crash)> {
        let expected_exits =
            self.expected_exits.lock().unwrap_or_else(PoisonError::into_inner).clone();
        crashes.iter().enumerate().filter(move |(index, _)| !expected_exits.contains(index))
    }

    /// Returns descriptions of unexpected exits and panics.
    pub(crate) fn crashes(&self) -> Vec<String> {
        let mut problems: Vec<String> = self
            .unexpected_exits(&self.fleet.crashes().borrow())
            .map(|(_, crash)| format!("{} exited unexpectedly: {}", crash.name, crash.exit_status))
            .collect();
        for node in &self.layout.nodes {
            match self.log(&node.name, 0) {
                Ok(log) => {
                    let lines = log.lines().filter(|line| line.contains(PANIC));
                    problems.extend(lines.take(3).map(|line| format!("{}: {line}", node.name)));
                }
                // A past can be aborted before a node has started.
                Err(_) if self.plan.past && !node.log_path().exists() => {}
                Err(error) => problems.push(format!("{error:#}")),
            }
        }
        problems
    }

    /// Stops all nodes, with SIGKILL after `grace`, and unmounts their disks.
    pub(crate) async fn stop(&self, grace: Duration) {
        self.fleet.stop(grace).await;
        self.disks.values().for_each(|disk| disk.device.unmount());
    }
}

/// Creates a cluster key that only its owner can read, and returns its path.
fn create_cluster_key(dir: &Path) -> anyhow::Result<PathBuf> {
    let path = dir.join("cluster.key");
    let mut file = std::fs::File::options().write(true).create_new(true).mode(0o600).open(&path)?;
    writeln!(file, "{:032x}", rand::random::<u128>())?;
    Ok(path)
}

/// Returns the command that runs a node, in its namespace or on its host if it has one.
fn process_spec(
    plan: &Plan,
    net: &Net,
    clock: Option<&Clock>,
    node: &NodePlan,
) -> anyhow::Result<ProcessSpec> {
    let mut server: Vec<String> =
        vec!["server".into(), "--config".into(), node.config_path().display().to_string()];
    server.extend(plan.server_arguments());
    let program =
        if plan.script.is_some() { installed_program(node) } else { plan.program.clone() };
    let (mut program, mut server) = match clock {
        Some(clock) => clock.preload(&program, server)?,
        None => (program, server),
    };
    if let Some(host) = net.host(&node.name) {
        let variable = format!("{}={host}", tombolo_guest::HOST_VARIABLE);
        server.splice(..0, [variable, program.display().to_string()]);
        program = "/usr/bin/env".into();
    }
    let (program, arguments) = command(net.node_netns(&node.name), &program, server)?;
    Ok(ProcessSpec {
        name: node.name.clone(),
        program,
        arguments,
        log: node.log_path(),
        // Many nodes share this machine; more worker threads would only add wake-ups.
        worker_threads: Some(1),
    })
}

/// Wraps a command so that this executable first enters the namespace, then executes the program.
pub(crate) fn command(
    namespace: Option<PathBuf>,
    program: &Path,
    arguments: Vec<String>,
) -> anyhow::Result<(PathBuf, Vec<String>)> {
    let Some(namespace) = namespace else { return Ok((program.to_owned(), arguments)) };
    let mut all = vec!["enter".into(), namespace.display().to_string()];
    all.push(program.display().to_string());
    all.extend(arguments);
    Ok((std::env::current_exe().context("finding this executable")?, all))
}

/// Sums the series of a metrics page for which `predicate` returns true.
fn sum_of(page: &str, predicate: impl Fn(&str) -> bool) -> f64 {
    let series = page.lines().filter(|line| !line.starts_with('#')).filter_map(|line| {
        let (series, value) = line.rsplit_once(' ')?;
        predicate(series).then(|| value.parse::<f64>().ok())?
    });
    series.sum()
}

/// Returns the name of a series, without its labels.
fn name_of(series: &str) -> &str {
    series.split_once('{').map_or(series, |(name, _)| name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_series_of_a_metric_are_summed() {
        let page = "# HELP a Help.\na{peer=\"us\"} 3\na{peer=\"e u\"} 4.5\nab 9\n# EOF\n";
        let sum =
            |metric: &str| sum_of(page, |series| series == metric || name_of(series) == metric);
        for (metric, expected) in [("a", 7.5), ("a{peer=\"us\"}", 3.0), ("c", 0.0)] {
            assert!((sum(metric) - expected).abs() < 1e-9, "{metric}");
        }
    }
}
