//! `tombolo drill`: rehearses failures with the commands of the runbooks.
//!
//! A drill starts servers of its own, writes to them all the time, causes a fault, and runs the
//! commands of `docs/operate/runbooks/`. Afterwards it checks that writes are accepted, and that no
//! acknowledged write is lost. If the repair added nodes, the drill kills another one first. Without
//! the repair, the check fails: `--skip-repair` shows it.
//!
//! Modules: `region_loss`, `majority_loss`, `failover`, `disk_full`, `restore`, `scale_out`, `split` and `upgrade_rollback` are the
//! drills of those names; the others are here.
//!
//! Not here: the guarantees of the database under faults (`tour`).

mod disk_full;
mod failover;
mod majority_loss;
mod region_loss;
mod restore;
mod scale_out;
mod split;
mod upgrade_rollback;

use std::{
    collections::{BTreeMap, BTreeSet},
    io::Write,
    path::PathBuf,
    process::{ExitCode, Stdio},
    time::{Duration, Instant},
};

use anyhow::{Context, bail, ensure};
use clap::{Args, ValueEnum};
use tokio::process::{Child, Command};
use tombolo_client::{
    Client, ClientConfig, Keyspace,
    proto::{self, Shard},
};

use crate::tour::{load::Load, observe::find_missing};

/// Time limit of everything that a drill waits for.
const TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// For some writes before and after a fault.
const PAUSE: Duration = Duration::from_secs(2);
const WRITERS: usize = 4;

/// Rehearse a failure on this machine, with the commands of its runbook.
#[derive(Clone, Debug, Args)]
#[command(after_long_help = "\
Examples:
  tombolo drill disk-loss
  tombolo drill node-loss --skip-repair")]
pub struct DrillArgs {
    /// The drill to run
    #[arg(value_enum)]
    drill: Drill,
    /// Leave out the repair, to see that the drill then fails
    #[arg(long)]
    skip_repair: bool,
    /// For upgrade-rollback: the program of the old version [default: this program plays it]
    #[arg(long, value_name = "FILE")]
    previous: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Drill {
    /// A region grows from one node to three
    Grow,
    /// A region grows from three nodes to six, and then loses a zone
    ScaleOut,
    /// Three shards become twelve, while a node is killed
    Split,
    /// A machine is lost, and another one replaces it
    NodeLoss,
    /// Two of three machines are lost, and the third is made to continue
    MajorityLoss,
    /// A machine keeps running, but its disk is lost
    DiskLoss,
    /// A region is lost, and returns with the data of another one
    RegionLoss,
    /// The home of a namespace is cut off, and another region takes over
    Failover,
    /// All nodes are lost, and the continuous backup is restored
    Restore,
    /// A disk is full, and the region refuses writes until there is free space
    DiskFull,
    /// A new version crashes, and its nodes return to the old one
    UpgradeRollback,
}

/// Runs a drill.
///
/// # Errors
/// If something cannot be started, or the region is not as it should be after the repair.
pub fn run(args: DrillArgs, out: &mut (dyn Write + Send)) -> crate::Running<'_> {
    Box::pin(drill(args, out))
}

async fn drill(args: DrillArgs, out: &mut (dyn Write + Send)) -> anyhow::Result<ExitCode> {
    let data = tempfile::Builder::new().prefix("tombolo-drill-").tempdir()?;
    let program = std::env::current_exe().context("finding this executable")?;
    let mut rehearsal = Rehearsal {
        version: Version { program: program.clone(), arguments: Vec::new() },
        program,
        root: data.path().to_owned(),
        nodes: BTreeMap::new(),
        skips_repair: args.skip_repair,
        out,
    };
    let begin = Instant::now();
    let result = match args.drill {
        Drill::Grow => rehearsal.grow().await,
        Drill::ScaleOut => rehearsal.scale_out().await,
        Drill::Split => rehearsal.split().await,
        Drill::NodeLoss => rehearsal.lose_node().await,
        Drill::MajorityLoss => rehearsal.lose_majority().await,
        Drill::DiskLoss => rehearsal.lose_disk().await,
        Drill::RegionLoss => rehearsal.lose_region().await,
        Drill::Failover => rehearsal.fail_over().await,
        Drill::Restore => rehearsal.restore().await,
        Drill::DiskFull => rehearsal.fill_disk().await,
        Drill::UpgradeRollback => rehearsal.roll_back(args.previous).await,
    };
    match result {
        Ok(verified) => {
            writeln!(rehearsal.out, "verified in {} s: {verified}", begin.elapsed().as_secs())?;
            Ok(ExitCode::SUCCESS)
        }
        Err(error) => {
            writeln!(rehearsal.out, "FAILED: {error:#}")?;
            Ok(ExitCode::FAILURE)
        }
    }
}

/// A version of the server.
#[derive(Clone)]
struct Version {
    program: PathBuf,
    /// Arguments that make the program act as this version.
    arguments: Vec<String>,
}

struct Node {
    /// The first of four consecutive ports.
    port: u16,
    data_dir: PathBuf,
    process: Child,
}

impl Node {
    fn client(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    fn raft(&self) -> String {
        format!("127.0.0.1:{}", self.port + 1)
    }
}

/// A running drill.
struct Rehearsal<'a> {
    program: PathBuf,
    /// Of servers that start from now on.
    version: Version,
    root: PathBuf,
    /// By name.
    nodes: BTreeMap<String, Node>,
    skips_repair: bool,
    out: &'a mut (dyn Write + Send),
}

impl Rehearsal<'_> {
    async fn grow(&mut self) -> anyhow::Result<String> {
        self.start("a", free_ports(1)?, None).await?;
        let load = self.load(&["a"]).await?;
        if !self.skips_repair {
            self.start_two_more().await?;
        }
        self.survive_loss(load, "a", &["b", "c"]).await
    }

    async fn lose_node(&mut self) -> anyhow::Result<String> {
        self.start_three().await?;
        let load = self.load(&["a", "b", "c"]).await?;
        self.kill("c", "a machine is lost").await?;
        if !self.skips_repair {
            self.start("d", free_ports(1)?, Some("a")).await?;
            self.wait_for_nodes("the new node has not joined", |nodes| nodes.len() == 4).await?;
            self.run(&["ctl", "node", "replace", "3", "--by", "4", "--wait"]).await?;
        }
        self.survive_loss(load, "b", &["a", "d"]).await
    }

    async fn lose_disk(&mut self) -> anyhow::Result<String> {
        self.start_three().await?;
        let load = self.load(&["a", "b", "c"]).await?;
        self.kill("c", "a disk is lost").await?;
        if !self.skips_repair {
            let lost = self.nodes.remove("c").context("a node")?;
            std::fs::remove_dir_all(&lost.data_dir)?;
            self.start("c", lost.port, Some("a")).await?;
            self.wait_for_voters().await?;
        }
        self.survive_loss(load, "b", &["a", "c"]).await
    }

    async fn start_three(&mut self) -> anyhow::Result<()> {
        self.start("a", free_ports(1)?, None).await?;
        self.start_two_more().await
    }

    async fn start_two_more(&mut self) -> anyhow::Result<()> {
        for name in ["b", "c"] {
            self.start(name, free_ports(1)?, Some("a")).await?;
        }
        self.wait_for_voters().await
    }

    /// Kills one more node. If the repair was successful, the others continue, and have every write.
    async fn survive_loss(
        &mut self,
        load: Load,
        lost: &str,
        others: &[&str],
    ) -> anyhow::Result<String> {
        tokio::time::sleep(PAUSE).await;
        self.kill(lost, "the next fault").await?;
        let present: Vec<&str> =
            others.iter().copied().filter(|name| self.nodes.contains_key(*name)).collect();
        ensure!(!present.is_empty(), "no node is left");
        let keys =
            self.keys(&present).await.context("the region did not survive the next fault")?;
        verify(&keys, load).await
    }

    /// Starts a server without a configuration file.
    async fn start(&mut self, name: &str, port: u16, join: Option<&str>) -> anyhow::Result<()> {
        self.start_with_flags(name, port, join, &[]).await
    }

    async fn start_with_flags(
        &mut self,
        name: &str,
        port: u16,
        join: Option<&str>,
        flags: &[&str],
    ) -> anyhow::Result<()> {
        let mut arguments = vec!["--listen".to_owned(), format!("127.0.0.1:{port}")];
        arguments.extend(flags.iter().copied().map(str::to_owned));
        if let Some(other) = join {
            let other = self.nodes.get(other).context("a node")?;
            arguments.extend(["--join".to_owned(), other.raft()]);
        }
        self.start_with(name, port, &arguments).await
    }

    /// Starts a server, and prints its command.
    async fn start_with(
        &mut self,
        name: &str,
        port: u16,
        arguments: &[String],
    ) -> anyhow::Result<()> {
        let data_dir = self.root.join(name);
        let log = std::fs::File::create(data_dir.with_extension("log"))?;
        let arguments = [arguments, &self.version.arguments].concat();
        writeln!(self.out, "$ tombolo server {}", arguments.join(" "))?;
        let mut command = Command::new(&self.version.program);
        command.arg("server").args(arguments).arg("--data-dir").arg(&data_dir).stdin(Stdio::null());
        if self.version.program == self.program {
            // Replicas must move however full this machine's disk is. Earlier releases lack the key.
            command.args(["--set", "placement.max_disk_percent=100"]);
        }
        let process = command.stdout(Stdio::null()).stderr(log).kill_on_drop(true).spawn()?;
        self.nodes.insert(name.to_owned(), Node { port, data_dir, process });
        self.connect(&[name]).await.map(drop)
    }

    async fn kill(&mut self, name: &str, reason: &str) -> anyhow::Result<()> {
        let node = self.nodes.get_mut(name).with_context(|| format!("node {name} is not there"))?;
        writeln!(self.out, "# {reason}: kill -9 {}", node.process.id().unwrap_or_default())?;
        Ok(node.process.kill().await?)
    }

    /// Runs a command of the runbook in the only region.
    async fn run(&mut self, arguments: &[&str]) -> anyhow::Result<()> {
        let mut endpoints = Vec::new();
        for node in self.nodes.values_mut() {
            if node.process.try_wait()?.is_none() {
                endpoints.push(node.client());
            }
        }
        self.run_at(&endpoints.join(","), arguments).await
    }

    /// Runs a command of the runbook, and prints it with its output and duration.
    async fn run_at(&mut self, endpoints: &str, arguments: &[&str]) -> anyhow::Result<()> {
        writeln!(self.out, "$ tombolo {}", arguments.join(" "))?;
        let begin = Instant::now();
        let mut command = crate::demo::own_command(&self.program);
        command.args(arguments).args(["-o", "table", "-e", endpoints]);
        let output = tokio::time::timeout(TIMEOUT, command.output());
        let output = output.await.context("the command takes too long")??;
        for text in [&output.stderr, &output.stdout] {
            for line in String::from_utf8_lossy(text).lines() {
                writeln!(self.out, "  {line}")?;
            }
        }
        ensure!(output.status.success(), "the command failed: {}", output.status);
        writeln!(self.out, "  ({:.1} s)", begin.elapsed().as_secs_f64())?;
        Ok(())
    }

    async fn connect(&self, names: &[&str]) -> anyhow::Result<Client> {
        let endpoint = |name: &&str| Some(self.nodes.get(*name)?.client());
        let endpoints = names.iter().filter_map(endpoint).collect();
        let config = ClientConfig { endpoints, deadline: TIMEOUT / 3, ..ClientConfig::default() };
        Ok(Client::connect(config).await?)
    }

    async fn keys(&self, names: &[&str]) -> anyhow::Result<Keyspace> {
        Ok(self.connect(names).await?.namespace("default"))
    }

    async fn load(&self, names: &[&str]) -> anyhow::Result<Load> {
        Ok(Load::start(&self.keys(names).await?, "before", WRITERS))
    }

    /// Waits until the nodes of the region are as expected; otherwise fails with `problem`.
    async fn wait_for_nodes(
        &self,
        problem: &'static str,
        are_expected: impl Fn(&[proto::Node]) -> bool,
    ) -> anyhow::Result<()> {
        let client = self.connect(&["a"]).await?;
        let is_done = async || Ok(are_expected(&client.admin().list_nodes().await?));
        wait_until(TIMEOUT, problem, is_done).await
    }

    /// Waits until all three nodes of the region vote in every shard, and no others.
    async fn wait_for_voters(&mut self) -> anyhow::Result<()> {
        let client = self.connect(&["a"]).await?;
        let (begin, deadline) = (Instant::now(), Instant::now() + TIMEOUT);
        loop {
            let nodes = client.admin().list_nodes().await?;
            let nodes: BTreeSet<u64> = nodes.iter().map(|node| node.node_id).collect();
            let shards = client.admin().list_shards().await?;
            let voters = |shard: &Shard| shard.voters.iter().copied().collect::<BTreeSet<_>>();
            if nodes.len() == 3 && shards.iter().all(|shard| voters(shard) == nodes) {
                break;
            }
            if Instant::now() > deadline {
                let waits: Vec<_> = shards.iter().map(|shard| shard.waits_for.as_str()).collect();
                bail!("the new nodes do not vote: {}", waits.join("; "));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        writeln!(self.out, "  all nodes vote ({:.1} s)", begin.elapsed().as_secs_f64())?;
        self.run(&["ctl", "node", "list"]).await
    }
}

/// The first of the adjacent ports for `nodes` nodes. The default ports would attract other clients.
fn free_ports(nodes: u16) -> anyhow::Result<u16> {
    Ok(crate::ports::reserve(4 * nodes)?.start)
}

/// Checks that a region accepts writes, and has all that it acknowledged.
async fn verify(keys: &Keyspace, load: Load) -> anyhow::Result<String> {
    wait_for_writes(keys).await?;
    tokio::time::sleep(PAUSE).await;
    let report = load.finish().await?;
    check(keys, &report.acknowledged).await?;
    Ok(format!(
        "none of the {} acknowledged writes were lost, and writes paused for at most {:.1} s",
        report.acknowledged.len(),
        report.longest_gap.as_secs_f64()
    ))
}

/// Polls until a condition holds. After `timeout`, fails with `problem`.
async fn wait_until(
    timeout: Duration,
    problem: &'static str,
    is_done: impl AsyncFn() -> anyhow::Result<bool>,
) -> anyhow::Result<()> {
    let deadline = Instant::now() + timeout;
    while !is_done().await? {
        ensure!(Instant::now() < deadline, problem);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

async fn wait_for_writes(keys: &Keyspace) -> anyhow::Result<()> {
    let deadline = Instant::now() + TIMEOUT / 3;
    while let Err(error) = keys.put("drill", "1").await {
        if Instant::now() > deadline {
            return Err(error).context("writes are not accepted");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Checks that every write can be read.
async fn check(keys: &Keyspace, writes: &BTreeMap<String, String>) -> anyhow::Result<()> {
    let lost = count_missing(keys, writes).await?;
    ensure!(lost == 0, "{lost} of {} acknowledged writes are lost", writes.len());
    Ok(())
}

/// Counts the writes that cannot be read.
async fn count_missing(
    keys: &Keyspace,
    writes: &BTreeMap<String, String>,
) -> anyhow::Result<usize> {
    let writes: Vec<_> = writes.iter().collect();
    let mut count = 0;
    for batch in writes.chunks(100) {
        count += find_missing(keys, batch).await?.len();
    }
    Ok(count)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn every_drill_has_a_runbook() {
        for drill in Drill::value_variants() {
            let name = drill.to_possible_value().unwrap().get_name().to_owned();
            let page = Path::new("../../../docs/operate/runbooks").join(format!("{name}.md"));
            let text = std::fs::read_to_string(&page).unwrap_or_default();
            assert!(text.contains(&format!("tombolo drill {name}")), "{}", page.display());
        }
    }
}
