//! `sink`: delivers changes and conflicts to Kafka or a webhook, and shows the state of sinks.
//!
//! Not here: everything but options and output (`tombolo-sink`).

use crate::connection::Connection;
use crate::consent::{Consent, Harm};
use crate::exit::{Exit, Failure};
use crate::io::Io;
use crate::output::{Format, json_list, show_instant, table_with_optional};
use serde::Serialize;
use std::ffi::OsString;
use std::io::Write;
use std::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};
use tokio::net::TcpListener;
use tombolo_sink::{
    EVENT_TYPES, Error, KafkaOptions, MetricsPort, Options, Receiver, RefusalOptions, Report, Sasl,
    SaslMechanism, Sink, State, Status, TlsOptions, WebhookFormat, WebhookOptions,
};
use tombolo_text::{Warning, parse_duration, printable};

pub(crate) const STATE_NAMESPACE: &str = "sinks";
/// Lines of the log that may wait for standard error.
const LOG_LINES: usize = 1024;
/// The value of `--webhook` while the URL is in [`URL_VARIABLE`].
const HIDDEN_URL: &str = "(hidden)";
const URL_VARIABLE: &str = "TOMBOLO_HIDDEN_WEBHOOK";

/// Delivers the changes and conflicts of a namespace to Kafka or a webhook
#[derive(Clone, Debug, clap::Subcommand)]
pub enum SinkCommand {
    Run(Box<RunSink>),
    Status(Box<SinkStatus>),
    Delete(Box<DeleteSink>),
}

/// Runs a sink until it is interrupted
///
/// Starts with a snapshot, and then delivers every change at least once, in order for each key. The
/// position is the key NAME in the state namespace. Further processes with the same name wait, and take
/// over when the first one stops.
///
/// A sink that cannot keep its receiver exact stops, and never asks. With `--accept loss`, it goes on with a
/// new snapshot. With `--accept overwrite`, it also continues in another region. Dead letters need
/// `--accept exposure`, because no erasure reaches them.
#[derive(Clone, Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("receiver").required(true), after_long_help = "\
Examples:
  tombolo sink run search -n carts --kafka 127.0.0.1:9092 --topic carts
  tombolo sink run mailer -n orders --webhook http://127.0.0.1:8080/events")]
pub struct RunSink {
    /// Name of the sink
    name: String,
    /// Only keys with this prefix
    #[arg(long, value_name = "KEY")]
    prefix: Option<String>,
    /// Namespace that keeps the position
    #[arg(long, value_name = "NAME", default_value = STATE_NAMESPACE)]
    state_namespace: String,
    /// Omit the replaced value from events
    #[arg(long)]
    no_before: bool,
    /// Maximum number of events in a batch; a slow receiver gets fewer
    #[arg(long, value_name = "N", default_value_t = 1000)]
    batch_size: usize,
    /// How long other processes wait after this one has crashed
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, default_value = "15s")]
    lease: Duration,
    /// Replace a process with the same instance name without waiting, as after a restart
    #[arg(long, value_name = "NAME")]
    instance: Option<String>,
    /// Serve Prometheus metrics at this IP address and port
    #[arg(long, value_name = "ADDRESS")]
    metrics_listen: Option<SocketAddr>,
    /// Further names by which Prometheus reaches that address, besides the name of this machine
    #[arg(long, value_name = "NAMES", value_delimiter = ',', requires = "metrics_listen")]
    metrics_hosts: Vec<String>,
    #[command(flatten)]
    consent: Consent,

    /// Brokers, as host:port; repeat or separate by commas
    #[arg(
        long,
        value_name = "ADDRESS",
        value_delimiter = ',',
        group = "receiver",
        requires = "topic",
        help_heading = "Kafka"
    )]
    kafka: Vec<String>,
    /// Topic of changes
    #[arg(long, value_name = "NAME", conflicts_with = "webhook", help_heading = "Kafka")]
    topic: Option<String>,
    /// Topic of conflicts, and of notices of snapshots [default: TOPIC.notices]
    #[arg(long, value_name = "NAME", conflicts_with = "webhook", help_heading = "Kafka")]
    notice_topic: Option<String>,
    /// Give keys and events a schema, which Kafka Connect and Debezium's transformations need
    #[arg(long, conflicts_with = "webhook", help_heading = "Kafka")]
    schemas: bool,
    /// Move keys to partitions that were added to the topic, although a replay is then inexact
    #[arg(long, conflicts_with = "webhook", help_heading = "Kafka")]
    use_added_partitions: bool,
    /// Let Kafka's retention or compaction discard records that a replay of the topics needs
    #[arg(long, conflicts_with = "webhook", help_heading = "Kafka")]
    partial_topic: bool,
    /// Compress records
    #[arg(long, conflicts_with = "webhook", help_heading = "Kafka")]
    gzip: bool,
    /// Use TLS; implied by --receiver-ca and --receiver-cert
    #[arg(long, conflicts_with = "webhook", help_heading = "Kafka")]
    kafka_tls: bool,
    /// Authenticate with SASL
    #[arg(long, value_enum, value_name = "MECHANISM", conflicts_with = "webhook", requires_all = ["sasl_user", "sasl_password_file"], help_heading = "Kafka")]
    sasl: Option<Mechanism>,
    /// User for SASL
    #[arg(
        long,
        value_name = "NAME",
        requires = "sasl",
        conflicts_with = "webhook",
        help_heading = "Kafka"
    )]
    sasl_user: Option<String>,
    /// A file with the password for SASL
    #[arg(
        long,
        value_name = "FILE",
        requires = "sasl",
        conflicts_with = "webhook",
        help_heading = "Kafka"
    )]
    sasl_password_file: Option<PathBuf>,

    /// Post batches of events to this URL; @FILE reads the URL from a file
    #[arg(long, value_name = "URL", group = "receiver", help_heading = "Webhook")]
    webhook: Option<String>,
    /// Continue although the host or the path of the URL has changed, because the receiver has kept its data
    #[arg(long, conflicts_with = "kafka", help_heading = "Webhook")]
    same_receiver: bool,
    /// A file with further headers, one `Name: value` in each line
    #[arg(long, value_name = "FILE", conflicts_with = "kafka", help_heading = "Webhook")]
    webhook_headers_file: Option<PathBuf>,
    /// A file with the key that signs requests (HMAC-SHA256, or Ed25519 after whsk_); repeat to rotate keys
    #[arg(long, value_name = "FILE", conflicts_with = "kafka", help_heading = "Webhook")]
    webhook_secret_file: Vec<PathBuf>,
    /// What a request contains
    #[arg(
        long,
        value_enum,
        value_name = "FORMAT",
        default_value = "batch",
        conflicts_with = "kafka",
        help_heading = "Webhook"
    )]
    webhook_format: Payload,
    /// Send only these types of events; repeat or separate by commas
    #[arg(long, value_name = "TYPE", value_delimiter = ',', value_parser = EVENT_TYPES, conflicts_with = "kafka", help_heading = "Webhook")]
    webhook_types: Vec<String>,
    /// Timeout of each request
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, default_value = "30s", conflicts_with = "kafka", help_heading = "Webhook")]
    webhook_timeout: Duration,

    /// Do not send the event with this id; repeat for several
    #[arg(long, value_name = "ID", help_heading = "Refused events")]
    skip_event: Vec<String>,
    /// Skip refused events, but stop if there are more than N in a row
    #[arg(long, value_name = "N", group = "refused", help_heading = "Refused events")]
    skip_refused: Option<u64>,
    /// Send refused events to this topic, and continue
    #[arg(
        long,
        value_name = "NAME",
        group = "refused",
        conflicts_with = "webhook",
        help_heading = "Refused events"
    )]
    dead_letter_topic: Option<String>,
    /// Append refused events to this file (JSON Lines), and continue
    #[arg(long, value_name = "FILE", group = "refused", help_heading = "Refused events")]
    dead_letter_file: Option<PathBuf>,
    /// Treat an event that is too large as refused, instead of first trying it without the replaced value
    #[arg(long, help_heading = "Refused events")]
    no_shorten: bool,
    /// Send an event that is too large with placeholders instead of its large values
    #[arg(long, conflicts_with = "no_shorten", help_heading = "Refused events")]
    shorten_values: bool,
    /// Name the keys of refused events in the log, where no erasure reaches them
    #[arg(long, help_heading = "Refused events")]
    log_keys: bool,

    /// Authorities of the receiver's certificate (PEM) [default: those of the system]
    #[arg(long, value_name = "FILE", help_heading = "TLS to the receiver")]
    receiver_ca: Option<PathBuf>,
    /// Certificate that identifies the sink to the receiver (PEM)
    #[arg(
        long,
        value_name = "FILE",
        requires = "receiver_key",
        help_heading = "TLS to the receiver"
    )]
    receiver_cert: Option<PathBuf>,
    /// Private key of that certificate (PEM)
    #[arg(
        long,
        value_name = "FILE",
        requires = "receiver_cert",
        help_heading = "TLS to the receiver"
    )]
    receiver_key: Option<PathBuf>,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Mechanism {
    Plain,
    #[value(name = "scram-sha-256")]
    ScramSha256,
    #[value(name = "scram-sha-512")]
    ScramSha512,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Payload {
    /// An array of events
    Batch,
    /// One event, as Standard Webhooks recommends
    Standard,
}

/// Shows the state and lag of sinks
#[derive(Clone, Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  tombolo sink status
  tombolo sink status search -o json")]
pub struct SinkStatus {
    /// Only this sink
    name: Option<String>,
    /// Namespace that keeps the positions
    #[arg(long, value_name = "NAME", default_value = STATE_NAMESPACE)]
    state_namespace: String,
    #[command(flatten)]
    connection: Connection,
}

/// Deletes the position of a stopped sink
///
/// The contacted region no longer keeps changes for the sink, and erasures no longer wait for it. A sink that
/// runs under this name again starts with a snapshot.
#[derive(Clone, Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  tombolo sink delete search")]
pub struct DeleteSink {
    /// Name of the sink
    name: String,
    /// Namespace that keeps the position
    #[arg(long, value_name = "NAME", default_value = STATE_NAMESPACE)]
    state_namespace: String,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    connection: Connection,
}

impl SinkCommand {
    /// Any part of a webhook's URL may be secret, and every user can read a command line. So this replaces the
    /// process by one that has the URL in its environment, which only its owner can read.
    ///
    /// # Errors
    /// If the program cannot be executed again.
    pub fn hide_webhook(&self) -> std::io::Result<()> {
        let Self::Run(args) = self else { return Ok(()) };
        let is_shown = |url: &&str| !url.starts_with('@') && *url != HIDDEN_URL;
        let Some(url) = args.webhook.as_deref().filter(is_shown) else { return Ok(()) };
        let mut words = Vec::from_iter(std::env::args_os());
        let joined = OsString::from(format!("--webhook={url}"));
        for index in 1..words.len() {
            if words[index] == joined {
                words[index] = format!("--webhook={HIDDEN_URL}").into();
            } else if words[index - 1] == "--webhook" && words[index] == url {
                words[index] = HIDDEN_URL.into();
            }
        }
        let mut command = std::process::Command::new(std::env::current_exe()?);
        Err(command.arg0(&words[0]).args(&words[1..]).env(URL_VARIABLE, url).exec())
    }

    pub(crate) fn connection(&self) -> &Connection {
        match self {
            Self::Run(args) => &args.connection,
            Self::Status(args) => &args.connection,
            Self::Delete(args) => &args.connection,
        }
    }
}

pub(crate) async fn sink(command: &SinkCommand, io: &mut Io) -> Result<Exit, Failure> {
    match command {
        SinkCommand::Run(args) => run(args, io).await,
        SinkCommand::Status(args) => status(args, io).await,
        SinkCommand::Delete(args) => delete(args, io).await,
    }
}

async fn run(args: &RunSink, io: &mut Io) -> Result<Exit, Failure> {
    let (config, namespace) = args.connection.client_config(io, None)?;
    let prefix = args.connection.key_encoding.parse_optional(args.prefix.as_deref())?;
    let options = Options {
        name: args.name.clone(),
        namespace,
        prefix: prefix.unwrap_or_default(),
        state_namespace: args.state_namespace.clone(),
        with_before: !args.no_before,
        batch_size: args.batch_size,
        refusals: RefusalOptions {
            keeps_values: args.no_shorten,
            shortens_values: args.shorten_values,
            logs_keys: args.log_keys,
            skipped_ids: args.skip_event.clone(),
            skipped_max: args.skip_refused.unwrap_or(0),
            dead_letter_file: args.dead_letter_file.clone(),
        },
        accepts_gaps: args.consent.accepts(Harm::Loss),
        accepts_other_regions: args.consent.accepts(Harm::Overwrite),
        is_same_receiver: args.same_receiver,
        lease: args.lease,
        instance: args.instance.clone(),
        process: crate::lock::holder(),
    };
    let (log, mut lines) = tokio::sync::mpsc::channel(LOG_LINES);
    let sink = Sink::new(options, args.receiver(io)?, log)?;
    let consent = args.consent.clone().without_asking(true);
    if args.dead_letter_file.is_some() || args.dead_letter_topic.is_some() {
        let text = "dead letters keep keys and values where no erasure reaches them";
        consent.check(&[Harm::Exposure.of(text)], "delivered", io)?;
    }
    let mut metrics = None;
    if let Some(address) = args.metrics_listen {
        let listener = (TcpListener::bind(address).await)
            .map_err(|error| Failure::Other(format!("--metrics-listen {address}: {error}")))?;
        print_log(&format!("serving http://{}/metrics", listener.local_addr()?), io);
        let hosts = args.metrics_hosts.iter().cloned().chain(crate::lock::host_name()).collect();
        metrics = Some(MetricsPort { listener, hosts });
    }
    let interrupt = std::mem::replace(&mut io.interrupt, Box::pin(std::future::pending()));
    // In a task of its own, so that a blocked standard error does not stop the delivery.
    let mut task = tokio::task::JoinSet::new();
    task.spawn(sink.run(config, metrics, interrupt));
    let ended = loop {
        tokio::select! {
            biased;
            Some(line) = lines.recv() => print_log(&line, io),
            ended = task.join_next() => break ended.transpose(),
        }
    };
    while let Ok(line) = lines.try_recv() {
        print_log(&line, io);
    }
    let Some(Err(error)) = ended.map_err(|error| Failure::Other(error.to_string()))? else {
        return Ok(Exit::Ok);
    };
    let harm = match error {
        Error::Gap(_) => Some(Harm::Loss),
        Error::OtherRegion(_) => Some(Harm::Overwrite),
        _ => None,
    };
    let consequence = harm.map(|harm| harm.of(error.to_string()));
    consent.check(consequence.as_slice(), "skipped", io)?;
    Err(error.into())
}

async fn delete(args: &DeleteSink, io: &mut Io) -> Result<Exit, Failure> {
    let DeleteSink { name, state_namespace, consent, connection } = args;
    let (client, _) = connection.connect(io, None).await?;
    let state = client.namespace(state_namespace);
    if !tombolo_sink::exists(&state, name).await? {
        return Err(Failure::Absent(format!("there is no sink `{name}`")));
    }
    let text = "unless you empty the receiver, it would keep the keys whose deletion the sink has \
                not delivered, also if the sink starts again";
    consent.check(&[Harm::Loss.of(text)], "deleted", io)?;
    tombolo_sink::delete(&client, &state, name).await?;
    writeln!(io.err, "deleted the position of the sink `{}`", printable(name))?;
    Ok(Exit::Ok)
}

/// A sink keeps running if standard error is closed.
fn print_log(line: &str, io: &mut Io) {
    let line = format!("{} {}\n", show_instant(SystemTime::now()), printable(line));
    io.err.write_all(line.as_bytes()).and_then(|()| io.err.flush()).ok();
}

impl RunSink {
    fn receiver(&self, io: &Io) -> Result<Receiver, Error> {
        let identity = self.receiver_cert.clone().zip(self.receiver_key.clone());
        let tls = TlsOptions { ca: self.receiver_ca.clone(), identity };
        if let Some(url) = &self.webhook {
            return Receiver::webhook(&WebhookOptions {
                url: io.env(URL_VARIABLE).filter(|_| url == HIDDEN_URL).unwrap_or(url).to_owned(),
                is_same_receiver: self.same_receiver,
                headers_file: self.webhook_headers_file.clone(),
                secret_files: self.webhook_secret_file.clone(),
                format: match self.webhook_format {
                    Payload::Batch => WebhookFormat::Batch,
                    Payload::Standard => WebhookFormat::Standard,
                },
                types: self.webhook_types.clone(),
                timeout: self.webhook_timeout,
                tls,
            });
        }
        let sasl = self.sasl.map(|mechanism| Sasl {
            mechanism: match mechanism {
                Mechanism::Plain => SaslMechanism::Plain,
                Mechanism::ScramSha256 => SaslMechanism::ScramSha256,
                Mechanism::ScramSha512 => SaslMechanism::ScramSha512,
            },
            user: self.sasl_user.clone().unwrap_or_default(),
            password_file: self.sasl_password_file.clone().unwrap_or_default(),
        });
        let topic = self.topic.clone().unwrap_or_default();
        Receiver::kafka(KafkaOptions {
            brokers: self.kafka.clone(),
            notice_topic: self.notice_topic.clone().unwrap_or_else(|| format!("{topic}.notices")),
            topic,
            dead_letter_topic: self.dead_letter_topic.clone(),
            has_schemas: self.schemas,
            uses_added_partitions: self.use_added_partitions,
            allows_partial_topics: self.partial_topic,
            accepts_gaps: self.consent.accepts(Harm::Loss),
            gzip: self.gzip,
            tls: (self.kafka_tls || tls != TlsOptions::default()).then_some(tls),
            sasl,
        })
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        match error {
            Error::Options(text) => Self::Usage(text),
            Error::Connect(error) => Self::of_connecting(error),
            Error::Database(error) => Self::Remote(error),
            Error::Gap(_) | Error::OtherRegion(_) => Self::Unsafe(error.to_string()),
            Error::Refused(_)
            | Error::Event { .. }
            | Error::LeaseLost(_)
            | Error::StartOver(_)
            | Error::Other(_) => Self::Other(error.to_string()),
        }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct StatusJson<'a> {
    name: &'a str,
    namespace: &'a str,
    state: &'static str,
    process: Option<&'a str>,
    shards_in_snapshot: u64,
    plain_keys: bool,
    update_time: String,
    #[serde(flatten)]
    report: &'a Report,
}

async fn status(args: &SinkStatus, io: &mut Io) -> Result<Exit, Failure> {
    let (client, _) = args.connection.connect(io, None).await?;
    let state = client.namespace(&args.state_namespace);
    let mut sinks = tombolo_sink::status(&state, args.name.as_deref()).await?;
    sinks.retain(|sink| args.connection.namespace.as_ref().is_none_or(|it| *it == sink.namespace));
    if let Some(name) = args.name.as_ref().filter(|_| sinks.is_empty()) {
        return Err(Failure::Absent(format!("there is no sink `{name}`")));
    }
    match args.connection.format(io) {
        format @ (Format::Json | Format::Jsonl) => {
            json_list(&mut io.out, format, "sinks", sinks.iter().map(status_json))?;
        }
        Format::Table | Format::Raw => {
            let header = [
                "NAME",
                "NAMESPACE",
                "STATE",
                "LAG",
                "REGION",
                "RECEIVER",
                "UPDATED",
                "REFUSED",
                "ERROR",
            ];
            table_with_optional(
                &mut io.out,
                header,
                sinks.iter().map(status_row),
                &["REFUSED", "ERROR"],
            )?;
            for sink in &sinks {
                for warning in &sink.report.warnings {
                    let text = format!("sink {}: {warning}", sink.name);
                    writeln!(io.err, "{}", Warning::Finding.of(text))?;
                }
            }
        }
    }
    Ok(Exit::Ok)
}

fn update_time(sink: &Status) -> String {
    show_instant(SystemTime::UNIX_EPOCH + Duration::from_millis(sink.update_ms))
}

fn status_json(sink: &Status) -> StatusJson<'_> {
    StatusJson {
        name: &sink.name,
        namespace: &sink.namespace,
        state: sink.state.name(),
        process: sink.process.as_deref(),
        shards_in_snapshot: sink.shards_in_snapshot,
        plain_keys: sink.has_plain_keys,
        update_time: update_time(sink),
        report: &sink.report,
    }
}

fn status_row(sink: &Status) -> [String; 9] {
    let lag = match sink.state {
        State::Streaming | State::Retrying => {
            format!("{:.1}s", Duration::from_millis(sink.report.lag_ms).as_secs_f64())
        }
        _ => "-".to_owned(),
    };
    let Report { shortened, skipped, dead_letters, .. } = sink.report;
    let refused = [(shortened, "shortened"), (skipped, "skipped"), (dead_letters, "dead-lettered")];
    let refused =
        refused.iter().filter(|it| it.0 > 0).map(|(count, fate)| format!("{count} {fate}"));
    [
        sink.name.clone(),
        sink.namespace.clone(),
        sink.state.name().to_owned(),
        lag,
        sink.report.region.clone(),
        sink.report.receiver.clone(),
        update_time(sink),
        refused.collect::<Vec<_>>().join(", "),
        sink.report.error.clone().unwrap_or_default(),
    ]
}
