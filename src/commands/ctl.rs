//! `ctl`: cluster status and administration.
//!
//! All output is the view of the contacted region.

pub(crate) mod access;
mod activity;
mod compact;
pub(crate) mod confirm;
pub(crate) mod conflict;
mod encryption;
mod lineage;
pub(crate) mod merge;
mod namespace;
mod node;
pub(crate) mod placement;
pub(crate) mod region;
mod repair;
mod safety;
mod shards;
pub(crate) mod status;
mod tasks;
mod upgrade;
mod verify;
pub(crate) mod waiting;

use self::access::{AccessCommand, access};
use self::activity::{ActivityCommand, activity};
use self::compact::{Compact, compact};
use self::confirm::confirm_deletion;
use self::conflict::{ConflictCommand, conflict};
use self::encryption::{EncryptionCommand, encryption};
use self::merge::{MergeCommand, merge};
use self::namespace::{
    IndexCommand, PolicyCommand, Values, index, policy, policy_json, print_warnings, show_values,
};
use self::node::{NodeCommand, node};
use self::placement::{PlacementCommand, placement};
use self::region::{RegionCommand, region};
use self::repair::{AcceptLoss, AtRisk, Repair, accept_loss, at_risk, repair, show_progress};
use self::shards::{ShardsCommand, shards};
use self::status::Status;
use self::tasks::{Tasks, tasks};
use self::upgrade::{UpgradeCommand, upgrade};
use self::verify::{Verify, verify};
use crate::connection::Connection;
use crate::exit::{Exit, Failure};
use crate::io::Io;
use crate::output::{
    Format, MessageJson, json, json_list, label, show_seconds, show_timestamp, table,
    table_with_optional, warn_unreachable,
};
use clap::Subcommand;
use indicatif::DecimalBytes;
use serde::Serialize;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io::Write;
use tombolo_client::proto as v1;

/// Administers a cluster
#[derive(Clone, Debug, Subcommand)]
pub enum CtlCommand {
    Verify(Verify),
    Repair(Repair),
    AcceptLoss(AcceptLoss),
    AtRisk(AtRisk),
    Compact(Compact),
    /// Lists the tombstones that are still needed, and the regions that have not applied them yet
    #[command(after_long_help = "\
Example:
  tombolo ctl tombstones carts")]
    Tombstones {
        /// Only this namespace
        #[arg(value_name = "NAMESPACE")]
        only: Option<String>,
        #[command(flatten)]
        connection: Connection,
    },
    /// Summarizes nodes, shards, regions and links
    #[command(after_long_help = "\
Examples:
  tombolo ctl status -e 10.0.0.1:7101
  tombolo ctl status --fail -o json")]
    Status {
        /// Exit with code 8 if anything is unhealthy
        #[arg(long)]
        fail: bool,
        /// List all shards, not only those with problems
        #[arg(long)]
        shards: bool,
        #[command(flatten)]
        connection: Connection,
    },
    #[command(flatten)]
    Activity(ActivityCommand),
    Tasks(Tasks),
    /// Manages the nodes of the region
    #[command(subcommand)]
    Node(NodeCommand),
    /// Shows and changes which nodes host each shard
    #[command(subcommand)]
    Placement(PlacementCommand),
    /// Lists and splits shards
    #[command(subcommand)]
    Shards(ShardsCommand),
    /// Shows and changes the keys with which the nodes encrypt their files
    #[command(subcommand)]
    Encryption(EncryptionCommand),
    /// Shows and finishes upgrades to a new version
    #[command(subcommand)]
    Upgrade(UpgradeCommand),
    /// Manages regions
    #[command(subcommand)]
    Region(RegionCommand),
    /// Manages the links over which this region pulls changes from others
    #[command(subcommand)]
    Link(LinkCommand),
    /// Lists and settles conflicts
    #[command(subcommand)]
    Conflict(ConflictCommand),
    /// Tries merge functions
    #[command(subcommand)]
    Merge(MergeCommand),
    /// Manages namespaces
    #[command(subcommand)]
    Namespace(NamespaceCommand),
    /// Manages the secondary indexes of a namespace
    #[command(subcommand)]
    Index(IndexCommand),
    /// Manages users, roles and tokens
    #[command(subcommand)]
    Access(AccessCommand),
}

#[derive(Clone, Debug, Subcommand)]
pub enum LinkCommand {
    /// Lists the links, one row per peer, namespace and shard
    #[command(after_long_help = "\
Example:
  tombolo ctl link list --peer eu")]
    List {
        /// Only links from this region
        #[arg(long, value_name = "REGION")]
        peer: Option<String>,
        #[command(flatten)]
        connection: Connection,
    },
    /// Stops pulling from a region until `resume`; its writes may still arrive through a third
    /// region
    #[command(after_long_help = "\
Example:
  tombolo ctl link pause eu")]
    Pause {
        /// The region to stop pulling from, by its name in `ctl link list`
        #[arg(value_name = "REGION")]
        peer: String,
        #[command(flatten)]
        connection: Connection,
    },
    /// Resumes pulling from a region
    #[command(after_long_help = "\
Example:
  tombolo ctl link resume eu")]
    Resume {
        /// The region to pull from again, by its name in `ctl link list`
        #[arg(value_name = "REGION")]
        peer: String,
        #[command(flatten)]
        connection: Connection,
    },
    /// Limits the rate at which each node pulls from a region
    #[command(after_long_help = "\
Example:
  tombolo ctl link limit eu 10485760")]
    Limit {
        /// The region that is pulled from, by its name in `ctl link list`
        #[arg(value_name = "REGION")]
        peer: String,
        /// Bytes per second and node; 0 removes the limit
        #[arg(value_name = "BYTES_PER_SECOND", value_parser = tombolo_text::parse_size)]
        bytes_per_second: u64,
        #[command(flatten)]
        connection: Connection,
    },
}

#[derive(Clone, Debug, Subcommand)]
pub enum NamespaceCommand {
    /// Creates a namespace in every region
    #[command(after_long_help = "\
Examples:
  tombolo ctl namespace create likes --rule counter
  tombolo ctl namespace create orders --rule siblings --hold 7d
  tombolo ctl namespace create orders --ack-regions 2")]
    Create {
        /// The name of the new namespace
        name: String,
        /// How concurrent values of a key are merged; cannot be changed later
        #[arg(long, value_enum, default_value = "lww")]
        rule: Rule,
        /// With --rule siblings: keep conflicts open for review this long, then let the latest
        /// value win
        #[arg(long, value_name = "DURATION", value_parser = tombolo_text::parse_duration)]
        hold: Option<std::time::Duration>,
        #[command(flatten)]
        values: Box<Values>,
        /// Wait until this many other regions have created the namespace
        #[arg(long, value_name = "NUMBER", default_value_t = 0)]
        ack_regions: u32,
        #[command(flatten)]
        connection: Connection,
    },
    /// Lists the namespaces, with their keys and bytes in this region
    ///
    /// Bytes are those of keys and values, before compression. ~ marks numbers that may lack recent
    /// changes, and - those that are not counted yet, that this region does not hold, or that you
    /// may not see.
    #[command(after_long_help = "\
Example:
  tombolo ctl namespace list")]
    List {
        #[command(flatten)]
        connection: Connection,
    },
    /// Shows a namespace
    #[command(after_long_help = "\
Example:
  tombolo ctl namespace get carts")]
    Get {
        /// The namespace, by its name in `ctl namespace list`
        name: String,
        #[command(flatten)]
        connection: Connection,
    },
    /// Deletes a namespace with all its keys, in every region
    ///
    /// On a terminal, it asks first.
    #[command(after_long_help = "\
Examples:
  tombolo ctl namespace delete carts
  tombolo ctl namespace delete carts --wait")]
    Delete {
        /// The namespace, by its name in `ctl namespace list`
        name: String,
        /// Wait until all nodes have erased it, for an hour or --timeout, and print their proofs
        #[arg(long)]
        wait: bool,
        /// Require that this is still the namespace's etag
        #[arg(long)]
        etag: Option<String>,
        /// Do not ask
        #[arg(short, long)]
        yes: bool,
        #[command(flatten)]
        connection: Connection,
    },
    #[command(flatten)]
    Policy(PolicyCommand),
}

/// The conflict rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Rule {
    /// The latest write wins; the ledger keeps the others
    Lww = v1::Rule::Lww as isize,
    /// Keeps and returns all concurrent values
    Siblings = v1::Rule::Siblings as isize,
    /// A counter: concurrent additions are summed
    Counter = v1::Rule::Counter as isize,
    /// A set: an addition wins over a concurrent removal
    Set = v1::Rule::Set as isize,
    /// A map of registers, counters, sets and other types, by path
    Map = v1::Rule::Map as isize,
    /// A flag: enabling wins over a concurrent disabling
    Flag = v1::Rule::Flag as isize,
    /// The largest value; whole numbers are compared as numbers, all else bytewise
    Max = v1::Rule::Max as isize,
    /// The smallest value; whole numbers are compared as numbers, all else bytewise
    Min = v1::Rule::Min as isize,
    /// A counter that never falls below zero, even during a partition
    Bounded = v1::Rule::Bounded as isize,
    /// JSON documents: concurrent writes of different fields are all kept
    Json = v1::Rule::Json as isize,
}

impl CtlCommand {
    pub(crate) fn connection(&self) -> &Connection {
        match self {
            Self::Activity(command) => command.connection(),
            Self::Node(command) => command.connection(),
            Self::Placement(command) => command.connection(),
            Self::Shards(command) => command.connection(),
            Self::Encryption(command) => &command.nodes().connection,
            Self::Upgrade(command) => command.connection(),
            Self::Region(command) => command.connection(),
            Self::Conflict(command) => command.connection(),
            Self::Merge(command) => command.connection(),
            Self::Index(command) => command.connection(),
            Self::Access(command) => command.connection(),
            Self::Namespace(NamespaceCommand::Policy(command)) => command.connection(),
            Self::Status { connection, .. }
            | Self::Link(
                LinkCommand::List { connection, .. }
                | LinkCommand::Pause { connection, .. }
                | LinkCommand::Resume { connection, .. }
                | LinkCommand::Limit { connection, .. },
            )
            | Self::Tombstones { connection, .. }
            | Self::Tasks(Tasks { connection, .. })
            | Self::Verify(Verify { connection, .. })
            | Self::Repair(Repair { connection, .. })
            | Self::AcceptLoss(AcceptLoss { connection, .. })
            | Self::AtRisk(AtRisk { connection, .. })
            | Self::Compact(Compact { connection, .. })
            | Self::Namespace(
                NamespaceCommand::Create { connection, .. }
                | NamespaceCommand::List { connection }
                | NamespaceCommand::Get { connection, .. }
                | NamespaceCommand::Delete { connection, .. },
            ) => connection,
        }
    }
}

pub(crate) async fn ctl(command: &CtlCommand, io: &mut Io) -> Result<Exit, Failure> {
    match command {
        CtlCommand::Status { fail, shards, connection } => {
            let (client, _) = connection.connect(io, None).await?;
            let status = Box::pin(Status::read(&client)).await?;
            status.print(connection.format(io), *shards, &mut io.out)?;
            if *fail && !status.is_healthy() { Err(Failure::Unhealthy) } else { Ok(Exit::Ok) }
        }
        CtlCommand::Activity(command) => activity(command, io).await,
        CtlCommand::Tasks(args) => tasks(args, io).await,
        CtlCommand::Node(command) => node(command, io).await,
        CtlCommand::Placement(command) => placement(command, io).await,
        CtlCommand::Shards(command) => shards(command, io).await,
        CtlCommand::Encryption(command) => Box::pin(encryption(command, io)).await,
        CtlCommand::Upgrade(command) => upgrade(command, io).await,
        CtlCommand::Region(command) => region(command, io).await,
        CtlCommand::Conflict(command) => conflict(command, io).await,
        CtlCommand::Merge(command) => merge(command, io).await,
        CtlCommand::Verify(args) => verify(args, io).await,
        CtlCommand::Repair(args) => repair(args, io).await,
        CtlCommand::AcceptLoss(args) => accept_loss(args, io).await,
        CtlCommand::AtRisk(args) => at_risk(args, io).await,
        CtlCommand::Compact(args) => compact(args, io).await,
        CtlCommand::Tombstones { only, connection } => {
            let reply = connection.admin(io).await?.list_tombstones(only.as_deref()).await?;
            print_tombstones(&reply.tombstones, connection.format(io), &mut io.out)?;
            warn_unreachable(&reply.unreachable, io)
        }
        CtlCommand::Link(LinkCommand::List { peer, connection }) => {
            let reply = connection.admin(io).await?.list_links(peer.as_deref()).await?;
            print_links(&reply.links, connection.format(io), &mut io.out)?;
            warn_unreachable(&reply.unreachable, io)
        }
        CtlCommand::Link(LinkCommand::Pause { peer, connection }) => {
            connection.admin(io).await?.pause_link(peer).await?;
            Ok(Exit::Ok)
        }
        CtlCommand::Link(LinkCommand::Resume { peer, connection }) => {
            connection.admin(io).await?.resume_link(peer).await?;
            Ok(Exit::Ok)
        }
        CtlCommand::Link(LinkCommand::Limit { peer, bytes_per_second, connection }) => {
            connection.admin(io).await?.limit_link(peer, *bytes_per_second).await?;
            Ok(Exit::Ok)
        }
        CtlCommand::Namespace(command) => namespace(command, io).await,
        CtlCommand::Index(command) => Box::pin(index(command, io)).await,
        CtlCommand::Access(command) => access(command, io).await,
    }
}

async fn namespace(command: &NamespaceCommand, io: &mut Io) -> Result<Exit, Failure> {
    match command {
        NamespaceCommand::Create { name, rule, hold, values, ack_regions, connection } => {
            let policy = values.to_first_policy()?;
            let (client, _) = connection.connect(io, None).await?;
            if hold.is_some() && *rule != Rule::Siblings {
                return Err(Failure::Usage("--hold requires --rule siblings".to_owned()));
            }
            let hold = hold.map(|hold| hold.try_into()).transpose();
            let hold = hold.map_err(|_| Failure::Usage("--hold is too long".to_owned()))?;
            let name = name.clone();
            let rule = *rule as i32;
            let namespace = v1::Namespace { name, rule, hold, policy, ..Default::default() };
            let request = v1::CreateNamespaceRequest {
                namespace: Some(namespace),
                ack_regions: *ack_regions,
                ..Default::default()
            };
            let reply = client.admin().create_with(request).await?;
            print_warnings(&reply.plan.unwrap_or_default(), io)?;
            print_namespace(reply.namespace.unwrap_or_default(), connection.format(io), io)?;
        }
        NamespaceCommand::Policy(command) => return Box::pin(policy(command, io)).await,
        NamespaceCommand::List { connection } => {
            let (client, _) = connection.connect(io, None).await?;
            let namespaces = client.admin().list_namespaces().await?;
            let format = connection.format(io);
            let sizes = match format {
                Format::Raw => Vec::new(),
                _ => client.admin().namespace_sizes(namespaces.iter().map(|it| &it.name)).await?,
            };
            let totals: BTreeMap<_, _> = sizes.iter().map(|it| (it.id, it.total)).collect();
            let size_of = |it: &v1::Namespace| totals.get(&it.id).copied().flatten();
            let rows: Vec<_> = namespaces.iter().map(|it| (it, size_of(it))).collect();
            print_namespaces(&rows, format, &mut io.out)?;
        }
        NamespaceCommand::Get { name, connection } => {
            let found = connection.admin(io).await?.get_namespace(name).await?;
            print_namespace(found, connection.format(io), io)?;
        }
        NamespaceCommand::Delete { name, wait, etag, yes, connection } => {
            let (client, _) = connection.connect(io, None).await?;
            if *wait && Box::pin(namespace::is_gone(&client, name)).await {
                // The command is repeated. This fails for a name that never existed.
                Box::pin(namespace::report(&client, connection, name, true, io)).await?;
                return Ok(Exit::Ok);
            }
            let confirmed = if *yes { None } else { confirm_deletion(&client, name, io).await? };
            let etag = etag.clone().or(confirmed);
            if *wait {
                // The name may be used again at once, so the proof is that of the number.
                let found = client.admin().get_namespace(name).await?;
                client.admin().delete_namespace(name, etag.or(Some(found.etag))).await?;
                let number = format!("#{}", found.id);
                Box::pin(namespace::report(&client, connection, &number, true, io)).await?;
            } else {
                client.admin().delete_namespace(name, etag).await?;
            }
        }
    }
    Ok(Exit::Ok)
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct NamespaceJson {
    name: String,
    id: u32,
    rule: &'static str,
    create_time: String,
    etag: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    hold: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    size: Option<MessageJson>,
    #[serde(skip_serializing_if = "Option::is_none")]
    policy_version: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    policy: Option<MessageJson>,
}

/// The keys and bytes of a namespace, for people.
fn show_size(size: v1::DataSize) -> [String; 2] {
    let mark = if size.estimated { "~" } else { "" };
    [format!("{mark}{}", size.keys), format!("{mark}{}", DecimalBytes(size.bytes))]
}

impl NamespaceJson {
    /// Name, id, rule, time of creation and etag.
    fn cells(self) -> [String; 5] {
        let rule = self.rule.trim_start_matches("RULE_").to_lowercase();
        [self.name, self.id.to_string(), rule, self.create_time, self.etag]
    }
}

impl From<&v1::Namespace> for NamespaceJson {
    fn from(it: &v1::Namespace) -> Self {
        Self {
            name: it.name.clone(),
            id: it.id,
            rule: it.rule().as_str_name(),
            create_time: show_timestamp(it.create_time),
            etag: it.etag.clone(),
            hold: it
                .hold
                .and_then(|hold| std::time::Duration::try_from(hold).ok())
                .map(|hold| format!("{}s", hold.as_secs_f64())),
            size: None,
            policy_version: it.policy.as_ref().map(|_| it.policy_version.to_string()),
            policy: it.policy.as_ref().map(policy_json),
        }
    }
}

fn print_namespace(namespace: v1::Namespace, format: Format, io: &mut Io) -> Result<(), Failure> {
    let row = NamespaceJson::from(&namespace);
    match format {
        Format::Json | Format::Jsonl => json(&mut io.out, format, &row)?,
        Format::Table => {
            let [name, id, rule, created, etag] = row.cells();
            let values = namespace.policy.as_ref().map(show_values).unwrap_or_default();
            let header = ["NAME", "ID", "RULE", "CREATED", "ETAG", "VALUES"];
            let row = [name, id, rule, created, etag, values];
            table_with_optional(&mut io.out, header, [row], &["VALUES"])?;
        }
        Format::Raw => writeln!(io.out, "{}", row.name)?,
    }
    Ok(())
}

fn print_namespaces(
    namespaces: &[(&v1::Namespace, Option<v1::DataSize>)],
    format: Format,
    out: &mut dyn Write,
) -> std::io::Result<()> {
    match format {
        Format::Json | Format::Jsonl => {
            let rows = namespaces.iter().map(|&(namespace, size)| NamespaceJson {
                size: size.as_ref().map(MessageJson::new),
                ..namespace.into()
            });
            json_list(out, format, "namespaces", rows)
        }
        Format::Raw => namespaces.iter().try_for_each(|(it, _)| writeln!(out, "{}", it.name)),
        Format::Table => {
            let rows = namespaces.iter().map(|&(namespace, size)| {
                let [name, id, rule, created, etag] = NamespaceJson::from(namespace).cells();
                let [keys, bytes] = size.map_or_else(|| ["-", "-"].map(String::from), show_size);
                [name, id, rule, created, etag, keys, bytes]
            });
            table(out, ["NAME", "ID", "RULE", "CREATED", "ETAG", "KEYS", "BYTES"], rows)
        }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct LinkJson {
    #[serde(flatten)]
    link: MessageJson,
    /// Progress of a repair, from 0 to 1.
    #[serde(skip_serializing_if = "Option::is_none")]
    repair_share: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    repair_seconds_left: Option<f64>,
}

impl From<&v1::Link> for LinkJson {
    fn from(it: &v1::Link) -> Self {
        Self {
            link: MessageJson::coarse(it).only(
                "peerRegion namespace shard nodeId phase lagEvents lagSeconds \
                 unacknowledgedEvents lastError receivedEvents receivedBytes unacknowledgedBytes \
                 bytesPerSecond roundTripSeconds catchUpSeconds sentBytes",
            ),
            repair_share: it.repair.as_ref().map(|repair| repair.share),
            repair_seconds_left: it.repair.as_ref().map(|repair| repair.seconds_left),
        }
    }
}

fn print_tombstones(
    tombstones: &[v1::Tombstones],
    format: Format,
    out: &mut dyn Write,
) -> std::io::Result<()> {
    if format.is_json() {
        return json_list(out, format, "tombstones", tombstones.iter().map(MessageJson::new));
    }
    let row = |it: &v1::Tombstones| {
        let numbers = [it.shard.to_string(), it.node_id.to_string(), it.count.to_string()];
        let [shard, node, count] = numbers;
        [it.namespace.clone(), shard, node, count, it.waits_for_regions.join(",")]
    };
    let header = ["NAMESPACE", "SHARD", "NODE", "TOMBSTONES", "WAITING FOR"];
    table(out, header, tombstones.iter().map(row))
}

fn print_links(links: &[v1::Link], format: Format, out: &mut dyn Write) -> std::io::Result<()> {
    if format.is_json() {
        return json_list(out, format, "links", links.iter().map(LinkJson::from));
    }
    let row = |it: &v1::Link| {
        [
            it.peer_region.clone(),
            it.namespace.clone(),
            it.shard.to_string(),
            it.node_id.to_string(),
            label(it.phase().as_str_name(), "LINK_PHASE_"),
            it.lag_events.to_string(),
            show_seconds(it.lag_seconds),
            it.unacknowledged_events.to_string(),
            show_progress(it),
            it.last_error.clone(),
        ]
    };
    let header = [
        "PEER",
        "NAMESPACE",
        "SHARD",
        "NODE",
        "PHASE",
        "BEHIND",
        "LAG",
        "UNACKED",
        "REPAIR",
        "ERROR",
    ];
    table(out, header, links.iter().map(row))?;
    print_speeds(links, out)
}

/// Prints what each node has measured of its connections to each region, and what it has sent for each namespace.
fn print_speeds(links: &[v1::Link], out: &mut dyn Write) -> std::io::Result<()> {
    let mut groups = BTreeMap::<_, Vec<&v1::Link>>::new();
    for link in links {
        groups.entry((&link.peer_region, link.node_id)).or_default().push(link);
    }
    let known = |figure: f64, text: String| if figure > 0.0 { text } else { "-".to_owned() };
    let row = |((peer, node), links): (&(&String, u64), &Vec<&v1::Link>)| {
        let largest = |figure: fn(&v1::Link) -> f64| {
            links.iter().map(|link| figure(link)).fold(0.0, f64::max)
        };
        let (rate, trip) =
            (largest(|link| link.bytes_per_second), largest(|link| link.round_trip_seconds));
        let catch_up = largest(|link| link.catch_up_seconds);
        let mut sent = BTreeMap::<&str, u64>::new();
        for link in links.iter().filter(|link| link.sent_bytes > 0) {
            *sent.entry(&link.namespace).or_default() += link.sent_bytes;
        }
        let mut sent = Vec::from_iter(sent);
        sent.sort_by_key(|&(_, bytes)| Reverse(bytes));
        let more = (sent.len() > 3).then(|| format!("{} more", sent.len() - 3));
        let sent =
            sent.iter().take(3).map(|&(name, bytes)| format!("{name} {}", DecimalBytes(bytes)));
        [
            (*peer).clone(),
            node.to_string(),
            known(rate, format!("{:.2} Mbit/s", rate * 8e-6)),
            known(trip, format!("{:.0} ms", (trip * 1e3).ceil())),
            known(catch_up, show_seconds(catch_up.ceil())),
            Vec::from_iter(sent.chain(more)).join(", "),
        ]
    };
    groups.retain(|_, links| {
        links.iter().any(|link| link.round_trip_seconds > 0.0 || link.sent_bytes > 0)
    });
    if groups.is_empty() {
        return Ok(());
    }
    writeln!(out)?;
    table(out, ["TO", "NODE", "RATE", "ROUND TRIP", "CATCH UP", "SENT"], groups.iter().map(row))
}
