//! `dump`: writes all records of a namespace, one per line, in byte order of their keys. Regions
//! with the same data produce identical dumps. Holds one page of the scan in memory.
//!
//! The source is a region, or a data directory that no running node uses.
//!
//! Invariant: no file is changed before the source has returned its first record, or its end.

mod losses;
mod output;
pub(crate) mod region;

use crate::backup::protection::is_encrypted;
use crate::connection::{Connection, DEFAULT_NAMESPACE};
use crate::consent::{Consent, Harm};
use crate::exit::{Exit, Failure};
use crate::io::Io;
use crate::master_key::MasterKeyArgs;
use crate::progress::Progress;
use crate::read_level::{ReadLevel, parse_consistency};
use crate::stored::StoredRecord;
use bytes::Bytes;
use clap::ValueEnum;
use futures::stream::{StreamExt, TryStreamExt};
use losses::Losses;
use output::{Output, Written};
use region::Records;
use std::io::Write;
use std::os::unix::fs::FileTypeExt;
use std::path::PathBuf;
use std::time::Duration;
use tokio::sync::mpsc;
use tombolo_core::ShardId;
use tombolo_load::lines::{FileType, LineFormat, Record, is_stream};
use tombolo_stored::StoredNamespace;
use tombolo_text::{Warning, printable};

/// Long enough for a leader change.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Records read ahead from a data directory.
const READ_AHEAD_MAX: usize = 256;

/// Writes all records, one per line, sorted by key
///
/// Records keep their expiry times and concurrent values, and a typed value has a record for each
/// element. FILE is replaced only by a finished dump. If a data directory is damaged or may lack
/// writes, the dump has what is there, and the exit code is 1. Encrypted data is written to a
/// pipe, but to a file only with --accept exposure.
#[derive(Clone, Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  tombolo dump users.jsonl
  tombolo dump users.jsonl --resume
  tombolo dump users.csv.gz --prefix user:
  tombolo dump carts.jsonl -n carts --data-dir /var/lib/tombolo/data/before-incarnation-2")]
pub struct Dump {
    /// Output file, compressed if it ends in .gz or .zst; - for standard output
    #[arg(default_value = "-")]
    pub file: PathBuf,
    /// Line format [default: by the file's name, else jsonl]
    #[arg(long, value_enum, ignore_case = true)]
    pub format: Option<LineFormat>,
    /// Write all concurrent values of a key; this is the default
    #[arg(long)]
    pub siblings: bool,
    /// Write only the newest of a key's concurrent values
    #[arg(long, conflicts_with = "siblings")]
    pub newest: bool,
    /// Leave out expiry times, so that loaded values do not expire
    #[arg(long)]
    pub no_expiries: bool,
    /// Only keys with this prefix
    #[arg(long, value_name = "PREFIX")]
    pub prefix: Option<String>,
    /// linearizable, local, global, or stale:DURATION
    #[arg(long, value_name = "LEVEL", value_parser = parse_consistency, default_value = "linearizable")]
    pub consistency: ReadLevel,
    /// Continue an unfinished dump after its last complete line, if there is one
    #[arg(long)]
    pub resume: bool,
    /// Read a data directory instead of a region: a stopped node's, or a copy that a node kept
    #[arg(long, value_name = "DIRECTORY", conflicts_with_all = ["endpoint", "context", "consistency"])]
    pub data_dir: Option<PathBuf>,
    /// Only these shards of the data directory, such as 0,3,4; needed if it lacks the others
    #[arg(long, value_name = "NUMBERS", value_delimiter = ',', requires = "data_dir", conflicts_with_all = ["endpoint", "context", "consistency"])]
    pub shards: Vec<u16>,
    #[command(flatten)]
    pub key: MasterKeyArgs,
    #[command(flatten)]
    pub consent: Consent,
    #[command(flatten)]
    pub connection: Connection,
}

/// The records to dump, and where they come from.
struct Origin {
    /// Tells the namespace from those of other regions and directories.
    name: String,
    records: Records,
    /// Whether records may be missing.
    has_gaps: bool,
}

pub(crate) async fn dump(args: &Dump, io: &mut Io) -> Result<Exit, Failure> {
    let prefix = args.connection.key_encoding.parse(args.prefix.as_deref().unwrap_or_default())?;
    let FileType { format, compression } = FileType::of(&args.file);
    let format = args.format.or(format).unwrap_or(LineFormat::Jsonl);
    if args.siblings && format == LineFormat::Tsv {
        return Err(Failure::Usage("tsv cannot represent --siblings; use jsonl or csv".into()));
    }
    if args.resume && (is_stream(&args.file) || compression.is_some()) {
        return Err(Failure::Usage("--resume requires a FILE that is not compressed".into()));
    }
    if args.data_dir.is_none() && args.key.source().is_some() {
        let text = "--key-file and --key-command require --data-dir; they do not encrypt the dump";
        return Err(Failure::Usage(text.into()));
    }
    let written = if args.resume { args.read_written(format, &prefix)? } else { None };
    let after = written.as_ref().and_then(|it| it.last.as_ref()).map(Record::position);
    // The last key may have more elements.
    let start = after.as_ref().map(|(key, _)| key.clone()).unwrap_or_default();
    let Origin { name, records, has_gaps } =
        args.records(prefix.clone(), start.clone(), io).await?;
    let options = args.content_options(&name, format, &prefix);
    if let Some(written) = written.as_ref().filter(|it| it.last.is_some()) {
        written.check_options(&args.file, &options).map_err(|error| args.failed(&error))?;
        writeln!(io.err, "continuing at key \"{}\"", start.escape_ascii())?;
    }
    let mut reader = Reader { records, losses: Losses::new(format, args), after };
    let first = reader.next(io).await?;
    let output = match written {
        _ if args.file.as_os_str() == "-" => Ok(None),
        Some(written) => Output::resume(&args.file, written, &options).map(Some),
        None => Output::create(&args.file, compression, &options).map(Some),
    };
    let mut output = output.map_err(|error| args.failed(&error))?;

    let mut progress = Progress::new(io, None);
    let copied = async {
        let mut write = |bytes: &[u8], io: &mut Io, is_header: bool| match &mut output {
            Some(output) if is_header && !output.is_empty => Ok(()),
            Some(output) => output.write(bytes).map_err(|error| args.failed(&error)),
            None => Ok(io.out.write_all(bytes)?),
        };
        write(format.header().as_bytes(), io, true)?;
        let (mut next, mut line) = (first, Vec::new());
        while let Some(record) = next {
            line.clear();
            format.write(&record, &mut line);
            write(&line, io, false)?;
            progress.add(line.len() as u64, 0, io)?;
            next = reader.next(io).await?;
        }
        Ok::<(), Failure>(())
    };
    let copied = copied.await;
    let summary = progress.finish();
    if let Err(failure) = copied {
        // Other options would need another dump.
        let can_continue = !matches!(failure, Failure::Usage(_));
        if let Some(unfinished) = output.and_then(|output| output.abandon(can_continue)) {
            let unfinished = unfinished.to_string_lossy();
            writeln!(io.err, "{} is incomplete; continue with --resume", printable(&unfinished))?;
        }
        return Err(failure);
    }
    match output {
        Some(output) => output.finish().map_err(|error| args.failed(&error))?,
        None => io.out.flush()?,
    }
    writeln!(io.err, "{}", summary.line())?;
    if has_gaps || reader.losses.is_inexact {
        return Err(Failure::Other("the dump is incomplete; see the warnings above".into()));
    }
    Ok(Exit::Ok)
}

/// The records that remain to be written.
struct Reader {
    records: Records,
    losses: Losses,
    /// The position of the last record of an interrupted dump.
    after: Option<(Bytes, Vec<u8>)>,
}

impl Reader {
    async fn next(&mut self, io: &mut Io) -> Result<Option<Record>, Failure> {
        while let Some(stored) = self.records.try_next().await? {
            let Some(record) = self.losses.filter(stored, &mut io.err)? else { continue };
            self.after.take_if(|after| *after < record.position());
            if self.after.is_none() {
                return Ok(Some(record));
            }
        }
        Ok(None)
    }
}

fn read_directory(namespace: Box<dyn StoredNamespace>, prefix: Bytes, start: Bytes) -> Records {
    let (sender, mut receiver) = mpsc::channel(READ_AHEAD_MAX);
    // File access blocks. The thread ends when the receiver is dropped.
    tokio::task::spawn_blocking(move || {
        let record = |entry: Result<_, _>| entry.map(StoredRecord::of_entry).map_err(Failure::from);
        for record in namespace.entries(prefix, start).map(record).filter_map(Result::transpose) {
            if sender.blocking_send(record).is_err() {
                return;
            }
        }
    });
    futures::stream::poll_fn(move |context| receiver.poll_recv(context)).boxed()
}

impl Dump {
    /// The records with this key prefix, from the key `start` on.
    async fn records(&self, prefix: Bytes, start: Bytes, io: &mut Io) -> Result<Origin, Failure> {
        let Some(dir) = &self.data_dir else {
            let (client, keys) = self.connection.connect(io, Some(TIMEOUT)).await?;
            let cluster = client.cluster().await?;
            if is_encrypted(&cluster) {
                self.check_exposure(&format!("region {}", cluster.region), io)?;
            }
            // Clusters and regions can have equal names.
            let name = format!(
                "namespace {} of region {} ({:x}) in cluster {}",
                keys.name(),
                cluster.region,
                cluster.founding_id,
                cluster.cluster_id
            );
            let records = region::read(&keys, prefix, start, self.consistency);
            return Ok(Origin { name, records, has_gaps: false });
        };
        let open = io.open_stored.ok_or_else(|| {
            Failure::Usage("this program cannot read data directories; use `tombolo`".into())
        })?;
        let name = self.connection.namespace.clone().unwrap_or_else(|| DEFAULT_NAMESPACE.into());
        let (dir, wanted, key) = (dir.clone(), name.clone(), self.key.clone());
        let shards = Vec::from_iter(self.shards.iter().copied().map(ShardId));
        let open = move || {
            let keyring = key.keyring(&dir)?;
            Ok::<_, Failure>((keyring.is_some(), open(&dir, keyring, &wanted, &shards)?))
        };
        let opened = tokio::task::spawn_blocking(open).await;
        let (has_key, namespace) = opened.map_err(|error| Failure::Other(error.to_string()))??;
        if has_key {
            self.check_exposure("the data directory", io)?;
        }
        namespace
            .gaps()
            .iter()
            .try_for_each(|gap| writeln!(io.err, "{}", Warning::Failing.of(gap)))?;
        let has_gaps = !namespace.gaps().is_empty();
        let records = read_directory(namespace, prefix, start);
        Ok(Origin { name: format!("namespace {name}"), records, has_gaps })
    }

    /// Refuses to store the data of an encrypted `source` in the clear. A pipe or a terminal stores nothing.
    fn check_exposure(&self, source: &str, io: &mut Io) -> Result<(), Failure> {
        let is_stored = match std::fs::metadata(&self.file) {
            _ if self.file.as_os_str() == "-" => io.out_is_file,
            Ok(file) => file.is_file() || file.file_type().is_block_device(),
            Err(_) => true,
        };
        let text = format!(
            "{source} is encrypted, but the file of the dump is not; pipe the dump into a program such as age"
        );
        self.consent.check(is_stored.then(|| Harm::Exposure.of(text)).as_slice(), "written", io)
    }

    /// What decides the content, as one line. The endpoint is no part of it, because another node of the
    /// region may continue a dump.
    fn content_options(&self, origin: &str, format: LineFormat, prefix: &[u8]) -> String {
        let directory = |dir: &PathBuf| {
            let dir = dir.canonicalize().unwrap_or_else(|_| dir.clone());
            format!("--data-dir \"{}\"", dir.as_os_str().as_encoded_bytes().escape_ascii())
        };
        let shards = Vec::from_iter(self.shards.iter().map(u16::to_string));
        let options = [
            Some(format!("{origin},")),
            format.to_possible_value().map(|it| format!("--format {}", it.get_name())),
            (!prefix.is_empty()).then(|| format!("--prefix \"{}\"", prefix.escape_ascii())),
            self.newest.then(|| "--newest".to_owned()),
            self.no_expiries.then(|| "--no-expiries".to_owned()),
            self.data_dir.as_ref().map(directory),
            (!shards.is_empty()).then(|| format!("--shards {}", shards.join(","))),
        ];
        options.into_iter().flatten().collect::<Vec<_>>().join(" ")
    }

    fn read_written(&self, format: LineFormat, prefix: &[u8]) -> Result<Option<Written>, Failure> {
        let written = Written::read(&self.file, format).map_err(|error| self.failed(&error))?;
        let last = written.as_ref().and_then(|written| written.last.as_ref());
        if last.is_some_and(|last| !last.key.starts_with(prefix)) {
            return Err(self.failed(&"its last key does not match --prefix"));
        }
        Ok(written)
    }

    fn failed(&self, error: &dyn std::fmt::Display) -> Failure {
        Failure::Other(printable(&format!("{}: {error}", self.file.display())).into())
    }
}
