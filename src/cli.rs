//! The command line: one binary for the server, the demo, the load generator and client commands.

use std::{
    io::{LineWriter, Write},
    path::PathBuf,
    process::ExitCode,
    time::Duration,
};

use anyhow::Context as _;
use clap::{Args, CommandFactory, Parser, Subcommand};
use tokio::{runtime::Runtime, signal::unix::SignalKind};
use tombolo::{
    InvalidKeyFile, KeyProblem, assignment,
    config::{self, Config, FlagValue, LoadedConfig, Origin},
    is_refusal, node, stored,
    telemetry::{self, LogQueue},
};
use tombolo_commands::{DataCommand, Io, Pipes, arguments};
use tombolo_net::TlsError;
use tombolo_text::{Warning, hide_secrets, printable};

/// A multi-master replicated key-value database.
#[derive(Debug, Parser)]
#[command(
    name = "tombolo",
    version,
    about,
    propagate_version = true,
    arg_required_else_help = true
)]
pub struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run one node.
    ///
    /// Without a configuration, the first start creates a region with this node, or adds the node to
    /// one that exists (`--join`).
    #[command(after_long_help = "\
Examples:
  tombolo server
  tombolo server --listen 10.0.0.2:7101 --join 10.0.0.1:7102 --set insecure=true
  tombolo server --config /etc/tombolo/tombolo.toml")]
    Server(ServerArgs),
    /// Start a multi-region cluster on this machine, or act on a running one.
    Demo(tombolo_demo::DemoArgs),
    Drill(tombolo_demo::drill::DrillArgs),
    /// Measure a cluster's throughput and latency.
    Bench(tombolo_bench::BenchArgs),
    /// Check, show or explain a server's configuration.
    #[command(subcommand)]
    Config(ConfigCommand),
    #[command(flatten)]
    Data(Box<DataCommand>),
}

impl Command {
    /// Certificates and manual pages are for everyone, and `lock` runs a program of the user.
    fn keeps_umask(&self) -> bool {
        let Self::Data(command) = self else { return false };
        matches!(**command, DataCommand::Cert(_) | DataCommand::ManPages(_) | DataCommand::Lock(_))
    }
}

/// Server configuration. In increasing precedence: defaults, the file, the environment
/// (`TOMBOLO__SECTION__KEY`), `--set`, the other flags.
#[derive(Clone, Debug, Args)]
pub struct ServerArgs {
    /// The configuration file (TOML).
    #[arg(long, short, value_name = "FILE")]
    config: Option<PathBuf>,

    /// Set one key, as in `--set raft.lease_reads=true`; repeatable.
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,

    /// Number of shards of a new cluster; the same in every region, also after `ctl shards split`.
    #[arg(long, value_name = "NUMBER")]
    shards: Option<u16>,

    /// Data directory of the node.
    #[arg(long, value_name = "DIRECTORY")]
    data_dir: Option<PathBuf>,

    /// Address of the first of four consecutive ports: for clients, Raft, links and HTTP.
    #[arg(long, value_name = "ADDRESS")]
    listen: Option<String>,

    /// Host at which other machines reach this node, if it is not that of `--listen`.
    #[arg(long, value_name = "HOST")]
    advertise: Option<String>,

    /// Zone of this node, such as a rack or an availability zone. Each shard is spread over the zones.
    #[arg(long, value_name = "NAME")]
    zone: Option<String>,

    /// Add this node to the region of another one: the Raft address of any of its nodes, by default
    /// with port 7102. Ignored if the data directory already belongs to a region.
    #[arg(long, value_name = "HOST[:PORT]")]
    join: Option<String>,
}

#[derive(Debug, Subcommand)]
enum ConfigCommand {
    /// Check the configuration, with its keys and certificates, and report errors.
    Check(ServerArgs),
    /// Show the effective configuration.
    Show {
        #[command(flatten)]
        server: ServerArgs,
        /// Show the source of each value.
        #[arg(long)]
        origin: bool,
    },
    /// Print the secret cluster key of a node, which a new region needs.
    ClusterKey(ServerArgs),
    /// Print an example with all keys and comments.
    Example,
}

impl ServerArgs {
    fn load(&self) -> Result<LoadedConfig, config::ConfigError> {
        let mut flags = Vec::new();
        if let Some(shards) = self.shards {
            flags.push(FlagValue { flag: "--shards", key: "shards", value: shards.to_string() });
        }
        if let Some(dir) = &self.data_dir {
            let value = dir.display().to_string();
            flags.push(FlagValue { flag: "--data-dir", key: "data_dir", value });
        }
        if let Some(host) = &self.advertise {
            let value = host.clone();
            flags.push(FlagValue { flag: "--advertise", key: "advertise", value });
        }
        if let Some(zone) = &self.zone {
            flags.push(FlagValue { flag: "--zone", key: "zone", value: zone.clone() });
        }
        if let Some(address) = &self.join {
            let has_port = address.contains(':') && !address.ends_with(']');
            let value = if has_port { address.clone() } else { format!("{address}:7102") };
            flags.push(FlagValue { flag: "--join", key: "join_at", value });
        }
        if let Some(first) = &self.listen {
            for (key, offset) in
                [("listen.client", 0), ("listen.raft", 1), ("listen.link", 2), ("listen.http", 3)]
            {
                let value = port_after(first, offset).unwrap_or_else(|| first.clone());
                flags.push(FlagValue { flag: "--listen", key, value });
            }
        }
        Config::load(self.config.as_deref(), config::process_env(), &self.set, &flags)
    }
}

/// The address `HOST:PORT` with a higher port; `None` if there is none.
fn port_after(address: &str, offset: u16) -> Option<String> {
    let (host, port) = address.rsplit_once(':')?;
    let port: u16 = port.parse().ok()?;
    Some(format!("{host}:{}", port.checked_add(offset)?))
}

/// Exit code for an invalid command line or configuration, as in clap.
const USAGE: u8 = 2;

/// Parses and runs the command line of the process.
pub fn main() -> ExitCode {
    let pipes = &Pipes::default();
    let command = arguments::parse::<Cli>().command;
    if let Err(error) = arguments::check_runtime_variables() {
        return refuse(&error);
    }
    if !command.keeps_umask() {
        tombolo_files::keep_new_files_private();
    }
    match command {
        Command::Server(args) => run_server(&args),
        Command::Config(command) => run_config_command(command),
        Command::Demo(args) => run(pipes, async {
            if args.starts_cluster() {
                if let Err(error) = args.check() {
                    return Ok(refuse(&error));
                }
                let kinds =
                    [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()];
                tokio::spawn(pipes.listen(&kinds));
            }
            tombolo_demo::run(args, &mut LineWriter::new(pipes.messages())).await
        }),
        Command::Drill(args) => {
            run(pipes, async { tombolo_demo::drill::run(args, &mut pipes.data()).await })
        }
        Command::Bench(args) => run(pipes, async {
            if let Err(error) = args.check() {
                return Ok(refuse(&error));
            }
            tombolo_bench::run(args, &mut pipes.data()).await?;
            Ok(ExitCode::SUCCESS)
        }),
        Command::Data(command) => {
            if let Err(error) = arguments::check_connection_variables() {
                return refuse(&error);
            }
            if let DataCommand::Sink(sink) = &*command
                && let Err(error) = sink.hide_webhook()
            {
                let text = "cannot hide the URL from the list of processes; use --webhook @FILE";
                return refuse(&anyhow::anyhow!("{text}: {error}"));
            }
            if command.is_background_work() {
                // A node may run on the same machine.
                tombolo_tasks::lower_priority();
            }
            run(pipes, async {
                let io = Io { open_stored: Some(stored::open), ..Io::standard(&command, pipes) };
                Ok(tombolo_commands::run(*command, Cli::command(), io).await.into())
            })
        }
    }
}

/// Runs a command that only connects to servers.
fn run(pipes: &Pipes, command: impl Future<Output = anyhow::Result<ExitCode>>) -> ExitCode {
    let runtime = match start_runtime(None) {
        Ok(runtime) => runtime,
        Err(error) => return fail(&one_line(&error), ExitCode::FAILURE),
    };
    let code = runtime.block_on(command).unwrap_or_else(|error| {
        // The error of a demo includes lines of a node's log.
        let text = format!("error: {error:#}");
        let lines: String = text.lines().map(|line| printable(line).into_owned() + "\n").collect();
        // There is no other place to report that standard error is closed.
        let _ = pipes.errors().write_all(lines.as_bytes());
        ExitCode::FAILURE
    });
    // A thread may still wait for its input.
    runtime.shutdown_timeout(STOP_TIMEOUT);
    code
}

/// Without `worker_threads`, the runtime has `TOKIO_WORKER_THREADS`, or one thread for each CPU.
fn start_runtime(worker_threads: Option<usize>) -> anyhow::Result<Runtime> {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    if let Some(count) = worker_threads {
        builder.worker_threads(count);
    }
    builder.enable_all().build().context("starting the runtime")
}

/// On a small machine, a node leaves half of the CPUs to its disk work. Its workers then wake each other
/// less often.
fn default_worker_threads() -> Option<usize> {
    let cpus = std::thread::available_parallelism().ok()?.get();
    (cpus <= 4 && std::env::var_os("TOKIO_WORKER_THREADS").is_none()).then(|| cpus.div_ceil(2))
}

/// An error with its causes. They may quote what the user has typed or saved.
fn one_line(error: &anyhow::Error) -> String {
    printable(&format!("{error:#}")).into_owned()
}

/// Reports invalid arguments.
fn refuse(error: &anyhow::Error) -> ExitCode {
    fail(&one_line(error), ExitCode::from(USAGE))
}

fn fail(message: &str, code: ExitCode) -> ExitCode {
    // There is no other place to report that standard error is closed.
    let _ = writeln!(std::io::stderr(), "error: {}", hide_secrets(message));
    code
}

fn print(text: &str) -> ExitCode {
    match Pipes::default().data().write_all(text.as_bytes()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(_) => ExitCode::FAILURE,
    }
}

fn run_config_command(command: ConfigCommand) -> ExitCode {
    let (args, origin) = match &command {
        ConfigCommand::Example => return print(&Config::example()),
        ConfigCommand::Check(args) | ConfigCommand::ClusterKey(args) => (args, None),
        ConfigCommand::Show { server, origin } => (server, Some(*origin)),
    };
    let loaded = match args.load() {
        Ok(loaded) => loaded,
        Err(error) => return fail(&error.to_string(), ExitCode::from(USAGE)),
    };
    if let Some(origin) = origin {
        return print(&loaded.show(origin));
    }
    if matches!(command, ConfigCommand::ClusterKey(_)) {
        return print_cluster_key(&loaded);
    }
    match check(&loaded, true) {
        Ok(warnings) => {
            for warning in warnings {
                // There is no other place to report that standard error is closed.
                let _ = writeln!(std::io::stderr(), "{}", Warning::Finding.of(warning));
            }
            print("the configuration is valid\n")
        }
        Err(problems) => fail(&lines(&problems), ExitCode::from(USAGE)),
    }
}

fn print_cluster_key(loaded: &LoadedConfig) -> ExitCode {
    if loaded.is_unassigned {
        let dir = loaded.config.data_dir.display();
        return refuse(&anyhow::anyhow!("the data directory {dir} belongs to no cluster yet"));
    }
    node::cluster_key(&loaded.config)
        .map_or_else(|error| refuse(&error), |key| print(&(key + "\n")))
}

/// Checks what loading a configuration does not. Returns the warnings, or the problems.
fn check(loaded: &LoadedConfig, is_tool: bool) -> Result<Vec<String>, Vec<anyhow::Error>> {
    let warnings = node::check_files(&loaded.config, is_tool)?;
    if loaded.is_unassigned {
        assignment::own_node(&loaded.config).map_err(|error| vec![error])?;
    }
    Ok(warnings)
}

fn lines(errors: &[anyhow::Error]) -> String {
    errors.iter().map(one_line).collect::<Vec<_>>().join("\n")
}

/// Timeout for tasks that are still running when the node or command has stopped.
const STOP_TIMEOUT: Duration = Duration::from_millis(500);

/// The exit code of a server for which a restart cannot help.
const REFUSED: u8 = 78;

fn run_server(args: &ServerArgs) -> ExitCode {
    node::forbid_core_dumps();
    let (log, _flushed) = match LogQueue::start(std::io::stderr()) {
        Ok(started) => started,
        Err(error) => return fail(&format!("starting the log: {error}"), ExitCode::FAILURE),
    };
    let fail = |message: &str, code| {
        log.push_last(format!("error: {}\n", hide_secrets(message)).as_bytes());
        code
    };
    let loaded = match args.load() {
        Ok(loaded) => loaded,
        Err(error) => {
            // The file's disk may not be mounted yet.
            let is_unread = matches!(error, config::ConfigError::Read { .. });
            return fail(
                &error.to_string(),
                ExitCode::from(if is_unread { USAGE } else { REFUSED }),
            );
        }
    };
    // The assignment writes to the data directory before the node reads its keys and certificates.
    if loaded.is_unassigned
        && let Err(problems) = check(&loaded, false)
    {
        let code = if problems.iter().any(is_refusal) { REFUSED } else { USAGE };
        return fail(&lines(&problems), code.into());
    }
    let settings = &loaded.config.log;
    let telemetry = match telemetry::init(settings.format, &settings.filter, log.clone()) {
        Ok(telemetry) => telemetry,
        Err(error) => return fail(&error.to_string(), ExitCode::from(USAGE)),
    };
    let runtime = match start_runtime(loaded.config.worker_threads.or_else(default_worker_threads))
    {
        Ok(runtime) => runtime,
        Err(error) => return fail(&one_line(&error), ExitCode::FAILURE),
    };
    let result = runtime.block_on(node::run(assign(args, loaded), telemetry));
    // Tasks that outlive the drain timeout must not keep the process alive. Others end first, so
    // that the reason of a failure is the last line of the log.
    runtime.shutdown_timeout(STOP_TIMEOUT);
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            tombolo_log::error!(error = hide_secrets(&format!("{error:#}")), "the node stopped");
            let is_invalid =
                error.is::<InvalidKeyFile>() || error.is::<KeyProblem>() || error.is::<TlsError>();
            let code = if is_invalid { USAGE.into() } else { ExitCode::FAILURE };
            fail(&one_line(&error), if is_refusal(&error) { REFUSED.into() } else { code })
        }
    }
}

/// Assigns a new data directory to a region. Returns the configuration with the result.
async fn assign(args: &ServerArgs, loaded: LoadedConfig) -> anyhow::Result<Config> {
    if !loaded.is_unassigned {
        return Ok(loaded.config);
    }
    // The assignment records the addresses and the number of shards.
    node::check_machine(&loaded.config).await?;
    let is_set = |key: &str| loaded.origin(key).is_some_and(|it| *it != Origin::Default);
    match &loaded.config.join_at {
        Some(address) => assignment::join(&loaded.config, address, is_set).await?,
        None => assignment::found(&loaded.config, is_set)?,
    }
    Ok(args.load()?.config)
}
