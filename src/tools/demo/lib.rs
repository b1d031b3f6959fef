//! `tombolo demo`: a multi-region cluster on one machine, with fault injection.
//!
//! Each region is a group of real server processes on loopback. Traffic between regions passes
//! through proxies in this process, which add latency, limit rates and simulate partitions. Other invocations of
//! `tombolo demo` control a running demo over a unix socket. `--tour` demonstrates the guarantees
//! of the database and verifies each.
//!
//! Invariants:
//! * No server process outlives the demo, even if the demo is killed with SIGKILL.
//! * A temporary data directory is removed at the end, unless the demo failed; one given by
//!   `--data-dir` is never removed.
//!
//! Modules: `layout` assigns names, ports and configuration; `proxy`, `network`, `latency` and `rate`
//! simulate the network; `spawn`, `processes`, `readiness` and `http` run the nodes; `demo` combines them;
//! `registry` finds a running demo, and `control` sends requests to it; `report` formats output;
//! `extra_region` adds a region to a running demo; `tour` runs the tour, `traffic` a gentle load,
//! and `drill` rehearses failures, on ports from `ports`.
//!
//! Not here: the server. The same executable runs it, as `server --config FILE`.

mod certificates;
pub mod control;
pub mod demo;
pub mod drill;
pub mod extra_region;
pub mod http;
pub mod key_file;
pub mod latency;
pub mod layout;
pub mod network;
pub mod ports;
pub mod processes;
pub mod proxy;
pub mod rate;
pub mod readiness;
pub mod registry;
pub mod report;
pub mod search;
mod spawn;
pub mod tour;
mod traffic;

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use clap::{Args, Subcommand};
use tempfile::TempDir;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio_util::sync::CancellationToken;
use tombolo_text::Warning;

use crate::control::{Reply, Request};
use crate::demo::{Demo, DemoConfig, READY_TIMEOUT, prepare_data_dir};
use crate::latency::Latencies;
use crate::layout::{FIRST_PORT, LayoutOptions};
use crate::registry::{Registry, RunningDemo, write_json};

/// The shell's convention for a process ended by SIGINT.
const INTERRUPTED: u8 = 130;
/// An invalid command line, as in clap.
const USAGE: u8 = 2;

/// Start a multi-region cluster on this machine, or control a running one.
#[derive(Clone, Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct DemoArgs {
    #[command(subcommand)]
    command: Option<DemoCommand>,

    /// Region names; the first is the catalog's home region [default: us,eu,ap].
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    regions: Option<Vec<String>>,

    /// Nodes in each region [default: 3].
    #[arg(long, value_name = "NUMBER")]
    nodes: Option<u16>,

    /// Zone names; the nodes of each region get them in turn [default: none].
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    zones: Option<Vec<String>>,

    /// Shards of the cluster [default: 4; with more than three nodes, two for each].
    #[arg(long, value_name = "NUMBER")]
    shards: Option<u16>,

    /// Round-trip times between regions: a default and exceptions, as in 40ms,us-eu=80ms.
    #[arg(long, value_name = "LATENCY", default_value = "40ms")]
    latency: Latencies,

    /// Keep data, configuration and logs in this directory, and reuse existing ones [default: a
    /// temporary directory]. With a subcommand, selects the demo.
    #[arg(long, value_name = "DIRECTORY", global = true)]
    data_dir: Option<PathBuf>,

    /// First port; each node uses four [default: that of --data-dir, or 7101]. If one is in use, the
    /// demo fails; only with --tour or --ready-file, it moves from 7101 to free ports.
    #[arg(long, value_name = "PORT")]
    base_port: Option<u16>,

    /// Encrypt all connections and files, and turn access control on, with certificates for the nodes
    /// and the user `admin`.
    #[arg(long)]
    secure: bool,

    /// When all nodes are ready, write endpoints and process ids to this file, as JSON.
    #[arg(long, value_name = "FILE")]
    ready_file: Option<PathBuf>,

    /// Write a few keys each second in every region, so that the console has something to show.
    /// During a partition, some of them conflict.
    #[arg(long, conflicts_with = "tour")]
    load: bool,

    /// Demonstrate replication, conflicts, partitions, crashes and growth, verify each step, and stop.
    /// Exits with 0 only if every step succeeded.
    #[arg(long)]
    tour: bool,

    /// Duration of the write load before and after each crash of the tour.
    #[arg(long, value_name = "SECONDS", default_value_t = 3, requires = "tour",
        value_parser = clap::value_parser!(u64).range(1..=600))]
    tour_load_seconds: u64,
}

/// Controls a running demo.
#[derive(Clone, Debug, Subcommand)]
enum DemoCommand {
    /// Show nodes and partitions.
    Status {
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    #[command(flatten)]
    Change(Request),
}

impl Request {
    /// Whether the demo has the nodes, zones and regions that the request names.
    fn has_valid_names(&self, running: &RunningDemo) -> bool {
        let has_region = |name: &String| running.regions.iter().any(|it| it.name == *name);
        match self {
            Self::Status | Self::Heal | Self::Stop => true,
            Self::Partition { a, b, .. } | Self::Latency { a, b, .. } | Self::Rate { a, b, .. } => {
                a != b && has_region(a) && has_region(b)
            }
            Self::Isolate { region, .. } => has_region(region),
            Self::KillZone { region, zone } | Self::RestartZone { region, zone } => running
                .nodes
                .iter()
                .any(|it| it.region == *region && it.zone.as_ref() == Some(zone)),
            Self::Kill { node }
            | Self::Restart { node }
            | Self::Pause { node }
            | Self::Resume { node } => running.nodes.iter().any(|it| it.name == *node),
        }
    }
}

impl DemoCommand {
    fn request(&self) -> Request {
        match self {
            Self::Status { .. } => Request::Status,
            Self::Change(request) => request.clone(),
        }
    }
}

impl DemoArgs {
    /// Whether the command starts a demo, which handles SIGINT, SIGTERM and SIGHUP.
    pub const fn starts_cluster(&self) -> bool {
        self.command.is_none()
    }

    /// Checks the arguments of a start, and writes nothing.
    ///
    /// # Errors
    /// The first problem.
    pub fn check(&self) -> anyhow::Result<()> {
        let data_dir = self.data_dir.as_deref();
        let place = data_dir.map_or_else(std::env::temp_dir, Path::to_owned);
        if place.to_str().is_none() {
            bail!("the name of the directory {} is not UTF-8", place.display());
        }
        let shape = self.layout_options().shape(data_dir)?;
        self.latency.check(&shape.regions)?;
        if let Some(problem) = tour::unmet_requirement(&shape).filter(|_| self.tour) {
            bail!(problem);
        }
        if let Some(path) = &self.ready_file {
            let path = std::path::absolute(path).context("--ready-file")?;
            let parent = path.parent().unwrap_or(&path);
            let is_created = std::path::absolute(place).is_ok_and(|dir| dir.starts_with(parent));
            if path.is_dir() || !(parent.is_dir() || is_created) {
                bail!("--ready-file {}: expected a file in an existing directory", path.display());
            }
        }
        Ok(())
    }

    fn layout_options(&self) -> LayoutOptions {
        LayoutOptions {
            regions: self.regions.clone(),
            nodes: self.nodes,
            zones: self.zones.clone(),
            shards: self.shards,
            base_port: self.base_port,
            secure: self.secure,
            encrypts_files: self.secure,
            settings: layout::SHARED_DISK.to_owned(),
            ..LayoutOptions::default()
        }
    }
}

/// The dependencies of a demo on its environment.
#[derive(Clone, Debug)]
pub struct Environment {
    /// The server's executable, run as `PROGRAM server --config FILE`.
    pub program: PathBuf,
    pub registry: Registry,
}

/// Runs `tombolo demo`, with this executable as the server. Prints to `out`.
///
/// Returns when the subcommand or the tour is complete, or when Ctrl-C, SIGTERM, SIGHUP or `tombolo
/// demo stop` has stopped the demo and all servers. Requires a multi-threaded runtime, and installs
/// handlers for these signals.
///
/// # Errors
/// Invalid arguments, a node that did not start, or a rejected subcommand.
pub fn run(args: DemoArgs, out: &mut (dyn Write + Send)) -> Running<'_> {
    Box::pin(async {
        let program = std::env::current_exe().context("finding this executable")?;
        let registry = Registry::of_user().context("finding the runtime directory")?;
        run_in(Environment { program, registry }, args, out).await
    })
}

/// Without the box, the caller's crate would compile the command again.
pub type Running<'a> = futures::future::LocalBoxFuture<'a, anyhow::Result<ExitCode>>;

/// Like [`run`], in a given environment.
///
/// # Errors
/// As [`run`].
pub async fn run_in(
    environment: Environment,
    args: DemoArgs,
    out: &mut (dyn Write + Send),
) -> anyhow::Result<ExitCode> {
    match &args.command {
        Some(command) => {
            send_command(&environment.registry, command, args.data_dir.as_deref(), out).await
        }
        None => Box::pin(start(environment, &args, out)).await,
    }
}

async fn send_command(
    registry: &Registry,
    command: &DemoCommand,
    data_dir: Option<&Path>,
    out: &mut (dyn Write + Send),
) -> anyhow::Result<ExitCode> {
    let running = registry.find(data_dir)?;
    let reply = match control::call(&running.control_socket, &command.request()).await {
        Ok(reply) => reply,
        Err(error)
            if matches!(
                error.kind(),
                std::io::ErrorKind::ConnectionRefused | std::io::ErrorKind::NotFound
            ) =>
        {
            bail!("the demo in {} is no longer running", running.data_dir.display())
        }
        Err(error) => {
            return Err(error)
                .with_context(|| format!("contacting the demo in {}", running.data_dir.display()));
        }
    };
    match (reply, command) {
        (Reply::Status(status), DemoCommand::Status { json: true }) => {
            writeln!(out, "{}", serde_json::to_string_pretty(&status)?)?;
        }
        (Reply::Status(status), _) => write!(out, "{}", report::status(&status))?,
        (Reply::Done { .. }, DemoCommand::Change(Request::Stop)) => {
            writeln!(out, "the demo has stopped")?
        }
        (Reply::Done { message }, _) => writeln!(out, "{message}")?,
        (Reply::Error { message }, _) if !command.request().has_valid_names(&running) => {
            writeln!(std::io::stderr(), "error: {}", tombolo_text::printable(&message))?;
            return Ok(ExitCode::from(USAGE));
        }
        (Reply::Error { message }, _) => bail!(message),
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns the data directory, and its owner if the directory is temporary.
fn choose_data_dir(given: Option<&Path>) -> anyhow::Result<(PathBuf, Option<TempDir>)> {
    if let Some(path) = given {
        return Ok((prepare_data_dir(path).with_context(|| path.display().to_string())?, None));
    }
    let temporary = tempfile::Builder::new().prefix("tombolo-demo-").tempdir();
    let temporary = temporary.context("a temporary data directory")?;
    Ok((temporary.path().to_owned(), Some(temporary)))
}

/// Signals that end a demo.
struct Signals {
    interrupt: Signal,
    terminate: Signal,
    hang_up: Signal,
}

impl Signals {
    fn new() -> std::io::Result<Self> {
        Ok(Self {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
            hang_up: signal(SignalKind::hangup())?,
        })
    }

    /// Waits for the next signal. Cancel safe.
    async fn next(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
            _ = self.hang_up.recv() => {}
        }
    }
}

/// Starts a demo, runs it until it is stopped, and shuts it down.
async fn start(
    environment: Environment,
    args: &DemoArgs,
    out: &mut (dyn Write + Send),
) -> anyhow::Result<ExitCode> {
    args.check()?;
    let mut layout = args.layout_options();
    // Commands go to the usual ports, so after a move they would reach another server. The tour and the
    // reader of a ready file find the nodes anywhere.
    if !args.tour && args.ready_file.is_none() {
        layout.base_port = Some(layout.shape(args.data_dir.as_deref())?.base_port);
    }
    // Installed before any process starts, so that no signal interrupts a partial start.
    let mut signals = Signals::new()?;
    let (data_dir, temporary) = choose_data_dir(args.data_dir.as_deref())?;
    // Canonical, because other invocations may name the directory differently.
    let data_path = data_dir.canonicalize()?;
    let registry = &environment.registry;
    let control_socket = registry.control_socket(&data_path);
    // Bound before any process starts: this also prevents two demos in one directory.
    let listener = control::bind(&control_socket)
        .await
        .with_context(|| format!("control socket {}", control_socket.display()))?;
    // Only now, because the file may be that of a demo that still runs in this directory.
    if let Some(path) = &args.ready_file {
        remove_stale(path)?;
    }
    let config = DemoConfig {
        data_dir: data_path.clone(),
        layout,
        latencies: args.latency.clone(),
        program: environment.program,
    };
    // Closes the control connections that wait for the end, also after an error.
    let stopped = CancellationToken::new();
    let _stopped = stopped.clone().drop_guard();
    let result = match Demo::launch(config).await {
        Ok(demo) => {
            let demo = Arc::new(demo);
            let stop = CancellationToken::new();
            let control =
                control::serve(listener, Arc::clone(&demo), stop.clone(), stopped.clone());
            let control = tokio::spawn(control);
            let result = tokio::select! {
                () = signals.next() => Ok(ExitCode::from(INTERRUPTED)),
                () = stop.cancelled() => Ok(ExitCode::SUCCESS),
                result = run_ready(&demo, registry, &control_socket, args, out) => result,
            };
            stop.cancel();
            tokio::select! {
                () = demo.stop() => {}
                // After a second signal, returns at once. The kernel kills the children.
                () = signals.next() => {}
            }
            control.await.ok();
            result
        }
        Err(error) => Err(error.into()),
    };
    registry.unregister(&data_path, &control_socket);
    if let Some(path) = &args.ready_file {
        remove_stale(path)?;
    }
    finish(temporary, result, args.tour, out)
}

/// Waits until the nodes are ready, then runs the tour, or reports crashes until it is cancelled.
/// Cancel safe.
async fn run_ready(
    demo: &Arc<Demo>,
    registry: &Registry,
    control_socket: &Path,
    args: &DemoArgs,
    out: &mut (dyn Write + Send),
) -> anyhow::Result<ExitCode> {
    let shape = &demo.layout().shape;
    writeln!(
        out,
        "starting {} nodes in {} regions",
        demo.layout().nodes.len(),
        shape.regions.len()
    )?;
    demo.wait_ready(READY_TIMEOUT).await?;
    let running = RunningDemo::describe(demo.layout(), demo.fleet(), control_socket);
    registry.register(&running)?;
    write!(out, "{}", report::endpoints(demo.layout(), &running))?;
    write!(out, "{}", report::console(demo.layout()))?;
    if !args.tour {
        let hints = report::hints(demo.layout(), args.data_dir.as_deref(), demo.program());
        write!(out, "{hints}")?;
    }
    out.flush()?;
    if args.base_port.is_none() && shape.base_port != FIRST_PORT {
        let port = shape.base_port;
        let warning = format!(
            "this demo begins at port {port}, not {FIRST_PORT}; without `-e 127.0.0.1:{port}`, \
             a command may reach another server"
        );
        writeln!(std::io::stderr(), "{}", Warning::Advice.of(warning)).ok();
    }
    if let Some(path) = &args.ready_file {
        write_json(path, &running).with_context(|| path.display().to_string())?;
    }
    if args.tour {
        writeln!(out)?;
        let load = Duration::from_secs(args.tour_load_seconds);
        let outcome = tour::run(Arc::clone(demo), load, out).await?;
        if outcome.is_success() {
            writeln!(out, "to watch a cluster in the console, start the demo with --load")?;
        }
        return Ok(if outcome.is_success() { ExitCode::SUCCESS } else { ExitCode::FAILURE });
    }
    tokio::select! {
        result = report_crashes(demo, out) => result,
        Err(error) = Box::pin(traffic::run(demo)), if args.load => Err(error.context("--load")),
    }
}

async fn report_crashes(demo: &Demo, out: &mut (dyn Write + Send)) -> anyhow::Result<ExitCode> {
    let mut crashes = demo.fleet().crashes();
    let mut reported = 0;
    loop {
        let new: Vec<_> = crashes.borrow_and_update()[reported..].to_vec();
        for crash in &new {
            write!(out, "{}", report::crash(crash))?;
            writeln!(out, "restart it with `tombolo demo restart {}`", crash.name)?;
            out.flush()?;
        }
        reported += new.len();
        crashes.changed().await.context("the processes are no longer supervised")?;
    }
}

/// Removes temporary data, unless the demo has failed.
fn finish(
    temporary: Option<TempDir>,
    result: anyhow::Result<ExitCode>,
    tour: bool,
    out: &mut (dyn Write + Send),
) -> anyhow::Result<ExitCode> {
    let Some(directory) = temporary else { return result };
    let failed = match &result {
        Ok(code) => tour && *code == ExitCode::FAILURE,
        Err(_) => true,
    };
    let is_empty = directory.path().read_dir().is_ok_and(|mut files| files.next().is_none());
    if failed && !is_empty {
        let path = directory.keep();
        writeln!(out, "the data is kept in {}", path.display())?;
    } else {
        let path = directory.path().display().to_string();
        directory.close().with_context(|| format!("removing {path}"))?;
    }
    result
}

/// Removes the ready file of an earlier run, which scripts could mistake for the current one.
fn remove_stale(path: &Path) -> anyhow::Result<()> {
    tombolo_files::if_found(std::fs::remove_file(path))
        .with_context(|| path.display().to_string())?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::Partition;
    use clap::Parser;

    #[derive(Debug, Parser)]
    struct Cli {
        #[command(flatten)]
        demo: DemoArgs,
    }

    fn parse(text: &str) -> Result<DemoArgs, clap::Error> {
        Cli::try_parse_from(format!("demo {text}").split_whitespace()).map(|cli| cli.demo)
    }

    #[test]
    fn start_options_are_parsed() {
        let args =
            parse("--regions us,eu --nodes 1 --latency 10ms,us-eu=80ms --tour --data-dir /d")
                .unwrap();

        assert_eq!(args.regions.unwrap(), ["us", "eu"]);
        assert_eq!(args.latency.between("eu", "us"), Duration::from_millis(80));
        assert!(args.tour && args.command.is_none());
    }

    #[test]
    fn subcommands_become_requests_and_accept_a_data_directory() {
        let args = parse("partition us eu --one-way --data-dir /d").unwrap();
        assert_eq!(args.data_dir.as_deref(), Some(Path::new("/d")));
        assert_eq!(
            args.command.unwrap().request(),
            Request::Partition {
                a: "us".into(),
                b: "eu".into(),
                partition: Partition { one_way: true, reset: false }
            }
        );

        let latency = parse("latency us eu 80ms").unwrap().command.unwrap().request();
        assert_eq!(latency, Request::Latency { a: "us".into(), b: "eu".into(), round_trip_ms: 80 });

        let rate = parse("rate us eu off").unwrap().command.unwrap().request();
        assert_eq!(rate, Request::Rate { a: "us".into(), b: "eu".into(), rate: rate::Rate(None) });
    }

    #[test]
    fn an_invalid_layout_is_rejected_before_a_directory_is_created() {
        let duplicate_regions = Some(vec!["us".to_owned(), "us".to_owned()]);
        for options in [
            LayoutOptions { nodes: Some(0), ..LayoutOptions::default() },
            LayoutOptions { nodes: Some(13), ..LayoutOptions::default() },
            LayoutOptions { shards: Some(0), ..LayoutOptions::default() },
            LayoutOptions { regions: duplicate_regions, ..LayoutOptions::default() },
        ] {
            assert!(options.shape(None).is_err(), "{options:?}");
        }
        assert!(LayoutOptions::default().shape(None).is_ok());
    }

    #[test]
    fn invalid_arguments_are_rejected() {
        for text in [
            "--latency fast",
            "--nodes many",
            "--tour-load-seconds 0 --tour",
            "explode us-1",
            "partition us",
            "latency us eu 2h",
            "rate us eu",
            "rate us eu 4MB",
            "--nodes 3 heal",
        ] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
