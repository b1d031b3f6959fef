//! The command line.

use std::path::PathBuf;

use anyhow::{Context as _, anyhow, ensure};
use clap::ValueEnum;
use clap::builder::ArgPredicate;
use tombolo_client::Token;
use tombolo_net::{ChannelSecurity, Security, TlsFiles, check_scheme};

use crate::usage;
use crate::workload::Kind;
use crate::ycsb::Mix;

/// Measures throughput and latency
#[derive(Clone, Debug, clap::Args)]
pub struct BenchArgs {
    /// Database to measure
    #[arg(long, value_enum, default_value_t = TargetKind::Tombolo)]
    pub target: TargetKind,
    /// Nodes of one region, or etcd members, as host:port; separate by commas
    #[arg(
        long,
        value_name = "ADDRESS",
        value_delimiter = ',',
        default_value = "127.0.0.1:7101",
        env = "TOMBOLO_ENDPOINTS"
    )]
    pub endpoints: Vec<String>,
    /// Number of clients, each with at most one call in flight
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub clients: u32,
    /// Calls per second of all clients together, evenly spaced [default: each client sends its next
    /// call when the last one is answered]
    #[arg(long, value_name = "CALLS", value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub rate: Option<u32>,
    /// Total number of HTTP/2 connections; at most one per client
    #[arg(long, value_name = "N", default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=4096))]
    pub connections: u32,
    /// Operation to measure
    #[arg(long, value_enum, default_value_t = OperationKind::Put)]
    pub op: OperationKind,
    /// With --op mixed: percentage of gets
    #[arg(long, value_name = "PERCENT", default_value_t = 50, value_parser = clap::value_parser!(u32).range(0..=100))]
    pub reads: u32,
    /// One of YCSB's core workloads, instead of --op
    #[arg(long, value_enum, ignore_case = true, conflicts_with_all = ["op", "reads"])]
    pub workload: Option<Mix>,
    /// Size of each value, as in 256 or 4KiB; with --workload, the default is 1000
    #[arg(
        long,
        value_name = "BYTES",
        default_value_t = 256,
        default_value_if("workload", ArgPredicate::IsPresent, "1000"),
        value_parser = parse_value_bytes
    )]
    pub value_bytes: u32,
    /// Put JSON documents instead of random bytes; they have at least 128 bytes
    #[arg(long)]
    pub documents: bool,
    /// Number of distinct keys; --op chooses among them uniformly, and --workload prefers some
    #[arg(long, value_name = "N", default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..=1_000_000_000))]
    pub keys: u64,
    /// Number of keys that an earlier run has stored; gets store only the others first
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub stored_keys: u64,
    /// Selects the random keys and values; runs with the same seed send the same calls
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub seed: u64,
    /// Duration of the measurement
    #[arg(long, value_name = "SECONDS", default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=86_400))]
    pub seconds: u32,
    /// Duration of the warm-up before the measurement
    #[arg(long, value_name = "SECONDS", default_value_t = 2, value_parser = clap::value_parser!(u32).range(0..=3600))]
    pub warmup: u32,
    /// Namespace of the keys; Tombolo only
    #[arg(long, value_name = "NAME", default_value = "default")]
    pub namespace: String,
    /// Certificates of the authorities to trust (PEM); turns on TLS
    #[arg(long, value_name = "FILE")]
    pub ca: Option<PathBuf>,
    /// Certificate of the load generator (PEM)
    #[arg(long, value_name = "FILE", requires = "ca", requires = "key")]
    pub cert: Option<PathBuf>,
    /// Private key of the certificate (PEM)
    #[arg(long, value_name = "FILE", requires = "cert")]
    pub key: Option<PathBuf>,
    /// Name that the servers' certificates have, if not their host
    #[arg(long, value_name = "NAME", requires = "ca")]
    pub server_name: Option<String>,
    /// A file with a token, whose grants then apply; Tombolo only
    #[arg(long, value_name = "FILE", requires = "ca")]
    pub token_file: Option<PathBuf>,
    /// etcd members to connect to: the leader saves a hop, all members share the load
    #[arg(long, value_enum, default_value_t = EtcdMembers::Leader)]
    pub etcd_members: EtcdMembers,
    /// Server processes on this machine whose CPU time and memory to measure; separate by commas
    #[arg(long, value_name = "PID", value_delimiter = ',')]
    pub server_pids: Vec<u32>,
    /// Directory on this machine whose disk to measure; counts the writes of all processes
    #[arg(long, value_name = "DIRECTORY")]
    pub disk: Option<PathBuf>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = OutputFormat::Table)]
    pub output: OutputFormat,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum TargetKind {
    /// Tombolo; each call is sent to the leader of the key's shard
    Tombolo,
    /// Tombolo through its client library; ignores --connections
    Library,
    /// etcd, v3 API
    Etcd,
    /// Tombolo's HTTP/JSON API, at the HTTP ports in --endpoints; one connection for each client
    Http,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum OperationKind {
    /// Overwrite random keys
    Put,
    /// Read random keys, linearizable
    Get,
    /// Both, in the proportion of --reads
    Mixed,
    /// Overwrite two keys of one shard atomically
    Commit,
    /// Overwrite two keys in two shards atomically
    CommitAcross,
    /// Move an amount between two of the keys in a transaction; needs --target library
    Transfer,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum EtcdMembers {
    Leader,
    All,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum OutputFormat {
    /// Text
    Table,
    /// One JSON document
    Json,
}

/// The name of an option's value on the command line and in reports.
pub(crate) fn name_of(value: impl ValueEnum) -> String {
    value.to_possible_value().unwrap_or_default().get_name().to_owned()
}

fn parse_value_bytes(text: &str) -> Result<u32, String> {
    let bytes = u32::try_from(tombolo_text::parse_size(text)?).ok();
    bytes.filter(|bytes| *bytes <= 1 << 20).ok_or_else(|| "expected at most 1MiB".to_owned())
}

impl BenchArgs {
    /// Checks the arguments that connecting does not check.
    ///
    /// # Errors
    /// The first problem.
    pub fn check(&self) -> anyhow::Result<()> {
        for endpoint in self.endpoints.iter().filter(|_| self.ca.is_none()) {
            let checked = check_scheme(endpoint, &ChannelSecurity::default());
            checked.map_err(|error| anyhow!("{error}; use --ca"))?;
        }
        let is_possible = match self.op {
            OperationKind::Put | OperationKind::Get | OperationKind::Mixed => true,
            OperationKind::Commit | OperationKind::CommitAcross => self.target != TargetKind::Http,
            OperationKind::Transfer => self.target == TargetKind::Library,
        };
        ensure!(is_possible, "--target {} has no --op {}", name_of(self.target), name_of(self.op));
        ensure!(
            self.op != OperationKind::Transfer || 2 <= self.keys,
            "a transfer needs two --keys"
        );
        usage::of_processes(&self.server_pids).context("--server-pids")?;
        if let Some(path) = &self.disk {
            path.metadata().with_context(|| format!("--disk {}", path.display()))?;
        }
        Ok(())
    }

    /// A workload counts as `mixed`.
    pub(crate) fn operation(&self) -> OperationKind {
        self.workload.map_or(self.op, |_| OperationKind::Mixed)
    }

    pub(crate) fn reads_percent(&self) -> u32 {
        if let Some(mix) = self.workload {
            return mix.shares().iter().find(|it| it.0 == Kind::Get).map_or(0, |it| it.1);
        }
        match self.op {
            OperationKind::Put
            | OperationKind::Commit
            | OperationKind::CommitAcross
            | OperationKind::Transfer => 0,
            OperationKind::Get => 100,
            OperationKind::Mixed => self.reads,
        }
    }

    /// How connections are secured. Requires a tokio runtime.
    pub(crate) fn security(&self) -> anyhow::Result<ChannelSecurity> {
        let Some(ca) = self.ca.clone() else { return Ok(ChannelSecurity::default()) };
        let files = TlsFiles { ca, identity: self.cert.clone().zip(self.key.clone()) };
        Ok(Security::of_client(files)?.to_server(self.server_name.as_deref()))
    }

    pub(crate) fn token(&self) -> Option<Token> {
        self.token_file.as_ref().map(Token::from_file)
    }

    pub(crate) fn connection_count(&self) -> usize {
        self.connections.min(self.clients) as usize
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct Cli {
        #[command(flatten)]
        args: BenchArgs,
    }

    pub(crate) fn parse(line: &str) -> Result<BenchArgs, clap::Error> {
        let words = std::iter::once("bench").chain(line.split_whitespace());
        Cli::try_parse_from(words).map(|cli| cli.args)
    }

    #[test]
    fn defaults_match_the_documentation() {
        let args = parse("").unwrap();
        assert_eq!((args.clients, args.connections, args.keys), (64, 16, 10_000));
        assert_eq!((args.value_bytes, args.seconds, args.warmup), (256, 10, 2));
        assert_eq!((args.target, args.op), (TargetKind::Tombolo, OperationKind::Put));
    }

    #[test]
    fn numbers_out_of_range_are_rejected() {
        for line in
            ["--clients 0", "--keys 0", "--connections 0", "--reads 101", "--seconds 0", "--rate 0"]
        {
            assert!(parse(line).is_err(), "{line}");
        }
    }

    #[test]
    fn the_size_of_values_may_have_a_unit() {
        assert_eq!(parse("--value-bytes 4KiB").unwrap().value_bytes, 4096);
        assert!(parse("--value-bytes 2MiB").is_err());
    }

    #[test]
    fn a_workload_has_larger_values_and_its_own_operations() {
        assert_eq!(parse("--workload a").unwrap().value_bytes, 1000);
        assert_eq!(parse("--workload F --value-bytes 256").unwrap().value_bytes, 256);
        for line in ["--workload a --op put", "--workload a --reads 50"] {
            let error = parse(line).unwrap_err();
            assert_eq!(error.kind(), clap::error::ErrorKind::ArgumentConflict, "{line}");
        }
    }

    #[test]
    fn there_are_at_most_as_many_connections_as_clients() {
        assert_eq!(parse("--clients 1").unwrap().connection_count(), 1);
        assert_eq!(parse("--clients 256").unwrap().connection_count(), 16);
    }
}
