//! `ctl region`: lists, labels, adds, fences, removes and recovers regions, and moves the catalog.

mod commits;

use std::{collections::BTreeMap, io::Write, time::Duration};

use clap::Subcommand;
use serde::Serialize;
use tombolo_client::{Admin, Client, Dot, proto as v1};
use tombolo_health::show::{counted, show_state};
use tombolo_text::{Warning, printable};

use super::confirm::confirm_named;
use super::safety::{
    OutageConsent, risk_of_forced_recovery, risks_without_home, risks_without_region,
};
use super::waiting::Waiting;
use crate::connection::Connection;
use crate::consent::Harm;
use crate::exit::{Exit, Failure};
use crate::io::Io;
use crate::output::{
    Format, KeyEncoding, MessageJson, fail_if_unreachable, json, json_list, object, show_seconds,
    table, table_with_optional, warn_unreachable,
};

/// How long `--wait` waits for the links to a region that has become active. They connect a moment
/// later, and until then its state looks like a failure.
const LINKS_TIMEOUT: Duration = Duration::from_secs(10);
/// Default of `--timeout` for the commands that wait for a region's last writes.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone, Debug, Subcommand)]
pub enum RegionCommand {
    /// Lists the regions
    #[command(after_long_help = "\
Example:
  tombolo ctl region list")]
    List {
        #[command(flatten)]
        connection: Connection,
    },
    /// Adds a region: a new one, started with `join = true`, or a fenced one
    ///
    /// The region copies the data of the others, then accepts writes. Writes that only a fenced
    /// region had are not merged: run `ctl region review` there to list them.
    #[command(after_long_help = "\
Examples:
  tombolo ctl region add ap --number 3 --link 10.2.0.1:7103,10.2.0.2:7103 --wait
  tombolo ctl region add eu --wait")]
    Add {
        /// The region's name: `region` in the configuration of its nodes
        #[arg(value_name = "REGION")]
        name: String,
        /// For a new region: its number, which becomes part of every write; never reuse one
        #[arg(long, value_name = "NUMBER", default_value_t = 0)]
        number: u32,
        /// For a new region: the link addresses of its nodes, as host:port
        #[arg(long = "link", value_name = "ADDRESS", value_delimiter = ',')]
        links: Vec<String>,
        /// Wait until the region is active, for an hour or --timeout
        #[arg(long)]
        wait: bool,
        #[command(flatten)]
        connection: Connection,
    },
    /// Fences a region: the others continue without it, until it is added again
    ///
    /// For a region that is unreachable for too long: the others no longer keep tombstones for it.
    /// A region that answers first hands its writes over. Writes that only this region has can be
    /// reviewed there later. Afterwards, run `ctl region incomplete-commits` in each remaining region.
    #[command(after_long_help = "\
Example:
  tombolo ctl region fence eu")]
    Fence {
        /// The region, by its name in `ctl region list`
        #[arg(value_name = "REGION")]
        name: String,
        #[command(flatten)]
        consent: OutageConsent,
        #[command(flatten)]
        connection: Connection,
    },
    /// Removes a region permanently
    ///
    /// The region first stops its writes, and hands them over to the others. If it cannot, or does not
    /// answer, the removal needs --accept loss.
    #[command(after_long_help = "\
Example:
  tombolo ctl region remove eu")]
    Remove {
        /// The region, by its name in `ctl region list`
        #[arg(value_name = "REGION")]
        name: String,
        /// Give up the namespaces that only this region holds
        #[arg(long)]
        abandon: bool,
        #[command(flatten)]
        consent: OutageConsent,
        #[command(flatten)]
        connection: Connection,
    },
    /// Sets and removes labels of a region, which policies can require of their holders
    ///
    /// Run it in the catalog's home region. Labels never move data.
    #[command(after_long_help = "\
Examples:
  tombolo ctl region label eu jurisdiction=europe
  tombolo ctl region label eu --remove jurisdiction")]
    Label {
        /// The region, by its name in `ctl region list`
        #[arg(value_name = "REGION")]
        name: String,
        /// The labels to set, such as `jurisdiction=europe`
        #[arg(value_name = "NAME=VALUE", value_parser = parse_label, required_unless_present = "remove")]
        labels: Vec<(String, String)>,
        /// Remove the label with this name
        #[arg(long, value_name = "NAME")]
        remove: Vec<String>,
        /// Check the change without making it
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        connection: Connection,
    },
    /// Makes a region the catalog's home, which changes namespaces and adds regions
    ///
    /// Run it in that region. It first receives all changes of the present home. From then on, the
    /// setting `catalog.home` is ignored.
    #[command(after_long_help = "\
Examples:
  tombolo ctl region move-catalog eu
  tombolo ctl region move-catalog eu --force")]
    MoveCatalog {
        /// The new home, which must be the contacted region
        #[arg(value_name = "REGION")]
        name: String,
        /// The present home is lost: fence it, and give up the writes that only it has
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        consent: OutageConsent,
        #[command(flatten)]
        connection: Connection,
    },
    /// Gives a region a new incarnation, because its data has regressed
    ///
    /// Necessary after restoring an old disk image, or after reinstalling its nodes with `join =
    /// true`. If you repeat the command, it changes nothing, unless the region has restarted or lost
    /// data since, or cannot be reached.
    #[command(after_long_help = "\
Example:
  tombolo ctl region recover eu --wait")]
    Recover {
        /// The region, by its name in `ctl region list`
        #[arg(value_name = "REGION")]
        name: String,
        /// Wait until the region is active, for an hour or --timeout
        #[arg(long)]
        wait: bool,
        /// Begin another recovery, even if one is running or has just ended
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        consent: OutageConsent,
        #[command(flatten)]
        connection: Connection,
    },
    /// Lists writes that only this region had when it was fenced or recovered, and did not merge
    #[command(after_long_help = "\
Examples:
  tombolo ctl region review carts
  tombolo ctl region review carts --dismiss")]
    Review(ReviewArgs),
    /// Lists commits over several shards of which this region has only some parts
    ///
    /// For use after the loss of a region, or of most nodes of a shard. A commit leaves the list when
    /// its other parts arrive, when its client repeats it, or when it is dismissed.
    #[command(after_long_help = "\
Examples:
  tombolo ctl region incomplete-commits --origin eu
  tombolo ctl region incomplete-commits carts --origin eu --dismiss")]
    IncompleteCommits(commits::IncompleteArgs),
}

#[derive(Clone, Debug, clap::Args)]
pub struct ReviewArgs {
    /// Only this namespace
    #[arg(value_name = "NAMESPACE")]
    only: Option<String>,
    /// Maximum number per shard
    #[arg(long, value_name = "NUMBER", default_value_t = 100)]
    limit: u32,
    /// Delete the listed entries
    #[arg(long)]
    dismiss: bool,
    /// With --dismiss: list the entries, and delete nothing
    #[arg(long, requires = "dismiss")]
    dry_run: bool,
    /// With --dismiss: do not ask on a terminal
    #[arg(short, long, requires = "dismiss")]
    yes: bool,
    #[command(flatten)]
    connection: Connection,
}

impl RegionCommand {
    pub(crate) fn connection(&self) -> &Connection {
        match self {
            Self::List { connection }
            | Self::Add { connection, .. }
            | Self::Fence { connection, .. }
            | Self::Remove { connection, .. }
            | Self::Label { connection, .. }
            | Self::MoveCatalog { connection, .. }
            | Self::Recover { connection, .. }
            | Self::Review(ReviewArgs { connection, .. }) => connection,
            Self::IncompleteCommits(args) => &args.connection,
        }
    }
}

pub(crate) async fn region(command: &RegionCommand, io: &mut Io) -> Result<Exit, Failure> {
    let connection = command.connection();
    let hands_over = matches!(command, RegionCommand::Fence { .. } | RegionCommand::Remove { .. });
    let (client, _) = connection.connect(io, hands_over.then_some(HANDOVER_TIMEOUT)).await?;
    let admin = client.admin();
    let region = match command {
        RegionCommand::List { .. } => {
            let reply = admin.list_regions().await?;
            print_regions(&reply.regions, connection.format(io), &mut io.out)?;
            return warn_unreachable(&reply.unreachable, io);
        }
        RegionCommand::Review(args) => return review(&admin, args, io).await,
        RegionCommand::IncompleteCommits(args) => return commits::list(&admin, args, io).await,
        RegionCommand::Add { name, number, links, wait, .. } => {
            match admin.add_region(name, *number, links.clone()).await {
                // The command is repeated, and what it would wait for has happened.
                Err(error) if *wait && error.reason() == Some("REGION_INVALID") => {
                    let is_added = |it: &v1::Region| {
                        it.membership() == v1::Membership::Active
                            && [0, it.number].contains(number)
                            && links.iter().all(|link| it.link_addresses.contains(link))
                    };
                    let region = admin.get_region(name).await.ok().filter(is_added).ok_or(error)?;
                    let name = printable(name);
                    writeln!(
                        io.err,
                        "note: {name} is a member already; if it has lost data, run `tombolo ctl region recover {name}`"
                    )?;
                    Some(region)
                }
                added => added?,
            }
        }
        RegionCommand::Label { name, labels, remove, dry_run, .. } => {
            let request = v1::LabelRegionRequest {
                name: name.clone(),
                set: labels.iter().cloned().collect(),
                remove: remove.clone(),
                validate_only: *dry_run,
            };
            let labels = admin.label_region(request).await?;
            match connection.format(io) {
                format @ (Format::Json | Format::Jsonl) => {
                    json(&mut io.out, format, &object("labels", labels))?;
                }
                Format::Table | Format::Raw => {
                    writeln!(io.out, "{}", printable(&show_labels(labels)))?;
                }
            }
            return Ok(Exit::Ok);
        }
        RegionCommand::Fence { name, consent, .. } => {
            consent.check(risks_without_region(&admin, name, false).await, io)?;
            let fence = |is_accepted: bool| {
                let name = name.clone();
                admin.fence_with(v1::FenceRegionRequest { name, require_handover: !is_accepted })
            };
            let reply = consent.gate().call(Harm::Loss, "fenced", io, fence).await?;
            explain_fence(name, &reply, io)?;
            reply.region
        }
        RegionCommand::MoveCatalog { name, force, consent, .. } => {
            if *force {
                consent.check(risks_without_home(&admin).await, io)?;
            }
            let reply = admin.move_catalog(name, *force).await?;
            if let Some(fenced @ v1::FenceRegionResponse { region: Some(former), .. }) =
                &reply.fenced
            {
                let name = printable(&former.name);
                writeln!(io.err, "note: {name} is fenced until `tombolo ctl region add {name}`")?;
                explain_fence(&former.name, fenced, io)?;
            }
            reply.region
        }
        RegionCommand::Remove { name, abandon, consent, .. } => {
            consent.check(risks_without_region(&admin, name, true).await, io)?;
            let remove = |accept_loss| {
                let name = name.clone();
                admin.remove_region_with(v1::RemoveRegionRequest {
                    name,
                    abandon: *abandon,
                    accept_loss,
                })
            };
            consent.gate().call(Harm::Loss, "removed", io, remove).await?
        }
        RegionCommand::Recover { name, force, consent, .. } => {
            let regions = admin.list_regions().await?.regions;
            let peer = regions.iter().find(|region| region.name == *name && !region.local);
            if *force {
                consent.check(Ok(Vec::from_iter(peer.and_then(risk_of_forced_recovery))), io)?;
            }
            // The links of a region that has lost data usually do not open.
            let replicates = peer.is_some_and(|region| region.state() == v1::RegionState::Up);
            let recover = |is_accepted: bool| {
                admin.recover(v1::RecoverRegionRequest {
                    name: name.clone(),
                    unless_recovered: true,
                    force: *force,
                    spare_active: replicates && !is_accepted,
                })
            };
            let reply = consent.gate().call(Harm::Outage, "changed", io, recover).await?;
            if reply.already_recovered {
                let name = printable(name);
                writeln!(
                    io.err,
                    "note: {name} is recovered already, so nothing was changed; --force recovers it again"
                )?;
            }
            explain_rights(&admin, name, io).await?;
            reply.region
        }
    };
    let region = match (command, region) {
        (
            RegionCommand::Add { wait: true, .. } | RegionCommand::Recover { wait: true, .. },
            Some(region),
        ) => wait_active(&client, &region, connection, io).await?,
        (_, region) => region,
    };
    match region {
        Some(region) => {
            print_regions(&[region], connection.format(io), &mut io.out)?;
            Ok(Exit::Ok)
        }
        None => Ok(Exit::Unavailable),
    }
}

/// Parses `NAME=VALUE`. The server checks the characters.
pub(super) fn parse_label(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}

fn show_labels(labels: BTreeMap<String, String>) -> String {
    let labels = labels.into_iter().map(|(name, value)| format!("{name}={value}"));
    labels.collect::<Vec<_>>().join(",")
}

/// A recovery leaves the rights of bounded counters to the operator, because lost writes may have spent them.
pub(super) async fn explain_rights(
    admin: &Admin,
    region: &str,
    io: &mut Io,
) -> std::io::Result<()> {
    // The recovery has succeeded, and `ctl status` says the same.
    let namespaces = admin.list_namespaces().await.unwrap_or_default();
    if namespaces.iter().any(|namespace| namespace.rule() == v1::Rule::Bounded) {
        let region = printable(region);
        writeln!(
            io.err,
            "note: nobody can use the rights that {region} had in bounded counters until you run `tombolo \
             ctl namespace reclaim NAMESPACE --from {region}`; `ctl status` names the namespaces"
        )?;
    }
    Ok(())
}

fn explain_fence(name: &str, reply: &v1::FenceRegionResponse, io: &mut Io) -> std::io::Result<()> {
    let held = reply.sole_holder_of.iter().map(|it| {
        format!("only {name} has all data of `{it}`, which is unavailable until it is added again")
    });
    let written = reply.home_of.iter().map(|it| {
        format!("{name} is a home of `{it}`; run `tombolo ctl namespace failover {it}` in another holder")
    });
    let kept = reply.unreplicated_writes.filter(|&writes| writes > 0).map(|writes| {
        format!("{name} keeps {} for review, until it is added again", counted(writes, "write"))
    });
    held.chain(written)
        .chain(kept)
        .try_for_each(|text| writeln!(io.err, "{}", Warning::Accepted.of(text)))?;
    let name = printable(name);
    writeln!(
        io.err,
        "note: commits of {name} may have arrived in part; run `tombolo ctl region \
         incomplete-commits --origin {name}` in each remaining region"
    )
}

/// The region, if the contacted one knows it in the incarnation that it began.
async fn find_begun(client: &Client, begun: &v1::Region) -> Result<Option<v1::Region>, Failure> {
    let regions = client.admin().list_regions().await?.regions;
    // The contacted node may not have the decision yet.
    let is_current = |it: &v1::Region| begun.incarnation <= it.incarnation;
    Ok(regions.into_iter().find(|region| region.name == begun.name && is_current(region)))
}

/// Why a region will not become active without another decision.
fn setback(region: &v1::Region) -> Option<String> {
    let name = printable(&region.name);
    match region.membership() {
        v1::Membership::Regressed => Some(format!(
            "`{name}` has lost data meanwhile: run `tombolo ctl region recover {name}`"
        )),
        v1::Membership::Fenced => {
            Some(format!("`{name}` was fenced meanwhile: run `tombolo ctl region add {name}`"))
        }
        v1::Membership::Removed => Some(format!("`{name}` was removed meanwhile")),
        v1::Membership::Unspecified
        | v1::Membership::Joining
        | v1::Membership::Recovering
        | v1::Membership::Active => None,
    }
}

/// Waits for the links to an active region. The command has succeeded, so this cannot fail.
async fn wait_linked(client: &Client, mut region: v1::Region, timeout: Duration) -> v1::Region {
    let waiting = Waiting::with_timeout(timeout).quick();
    while region.state() != v1::RegionState::Up && waiting.next_poll().await {
        let Ok(Some(newer)) = find_begun(client, &region).await else { break };
        if newer.membership() != v1::Membership::Active {
            break;
        }
        region = newer;
    }
    region
}

/// Waits until a region is active, and then briefly for the links to it.
async fn wait_active(
    client: &Client,
    begun: &v1::Region,
    connection: &Connection,
    io: &mut Io,
) -> Result<Option<v1::Region>, Failure> {
    let waiting = Waiting::new(connection);
    loop {
        let found = find_begun(client, begun).await?;
        if let Some(setback) = found.as_ref().and_then(setback) {
            writeln!(io.err, "{setback}")?;
            return Ok(None);
        }
        if let Some(region) = found.filter(|region| region.membership() == v1::Membership::Active) {
            let region = wait_linked(client, region, waiting.time_left().min(LINKS_TIMEOUT)).await;
            // Unlike JSON, the table does not show that the region is active.
            if region.state() != v1::RegionState::Up && connection.format(io) == Format::Table {
                let name = printable(&region.name);
                writeln!(
                    io.err,
                    "note: {name} is active, but not all links are up yet; see `tombolo ctl \
                     link list`"
                )?;
            }
            return Ok(Some(region));
        }
        if !waiting.next_poll().await {
            let name = &begun.name;
            writeln!(
                io.err,
                "`{name}` is still copying data: run `ctl region list` there, and `ctl status` to see \
                 what it waits for; then repeat this command"
            )?;
            return Ok(None);
        }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ReviewJson {
    namespace: String,
    key: String,
    dot: String,
    is_delete: bool,
    data: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    added: Option<i64>,
}

async fn review(admin: &Admin, args: &ReviewArgs, io: &mut Io) -> Result<Exit, Failure> {
    let reply = admin.list_reviews(args.only.as_deref(), args.limit).await?;
    let keys = args.connection.key_encoding;
    let rows: Vec<ReviewJson> = reply.reviews.iter().map(|it| review_json(it, keys)).collect();
    let format = args.connection.format(io);
    match format {
        Format::Json | Format::Jsonl => json_list(&mut io.out, format, "reviews", &rows)?,
        Format::Table | Format::Raw => {
            let row = |it: &ReviewJson| {
                let value = match it.added {
                    _ if it.is_delete => "(deleted)".to_owned(),
                    Some(added) => format!("{added:+}"),
                    None => it.data.clone(),
                };
                [it.namespace.clone(), it.key.clone(), it.dot.clone(), value]
            };
            table(&mut io.out, ["NAMESPACE", "KEY", "DOT", "VALUE"], rows.iter().map(row))?;
        }
    }
    let mut exit = fail_if_unreachable(&reply.unreachable, io)?;
    if reply.more {
        writeln!(io.err, "note: there are more writes; they are listed after these are dismissed")?;
    }
    if args.dismiss && !args.dry_run && !rows.is_empty() {
        let effect =
            format!("deletes what may be the last copy of {}", counted(rows.len(), "listed write"));
        confirm_named(&effect, args.yes, "dismissed", io)?;
        let mut remaining = reply.reviews;
        while let Some(namespace) = remaining.first().map(|it| it.namespace.clone()) {
            let (batch, others): (Vec<_>, Vec<_>) =
                remaining.into_iter().partition(|it| it.namespace == namespace);
            // The request identifies reviews by key and dot; the data is not needed.
            let batch = batch.into_iter().map(|it| v1::Review { data: Default::default(), ..it });
            let batch = batch.collect();
            let reply = admin.dismiss_reviews(namespace, batch).await?;
            if !reply.unreachable.is_empty() {
                exit = fail_if_unreachable(&reply.unreachable, io)?;
            }
            remaining = others;
        }
    }
    Ok(exit)
}

fn review_json(it: &v1::Review, keys: KeyEncoding) -> ReviewJson {
    ReviewJson {
        namespace: it.namespace.clone(),
        key: keys.show(&it.key),
        dot: Dot::from(it.dot.unwrap_or_default()).to_string(),
        is_delete: it.is_delete,
        data: keys.show(&it.data),
        added: it.added,
    }
}

#[derive(Serialize)]
pub(crate) struct RegionJson {
    #[serde(flatten)]
    region: MessageJson,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    labels: BTreeMap<String, String>,
}

impl From<&v1::Region> for RegionJson {
    fn from(it: &v1::Region) -> Self {
        Self {
            region: MessageJson::coarse(it).only(
                "name number local linkAddresses clientAddresses membership incarnation state \
                 lagSeconds shardsActive shardsWithLeader nodesUp nodes clockAheadSeconds \
                 clockRejectedChanges catalogHome",
            ),
            labels: it.labels.clone().into_iter().collect(),
        }
    }
}

pub(crate) fn print_regions(
    regions: &[v1::Region],
    format: Format,
    out: &mut dyn Write,
) -> std::io::Result<()> {
    match format {
        Format::Json | Format::Jsonl => {
            json_list(out, format, "regions", regions.iter().map(RegionJson::from))
        }
        Format::Raw => regions.iter().try_for_each(|it| writeln!(out, "{}", it.name)),
        Format::Table => {
            let row = |it: &v1::Region| {
                let place = if it.local { "here" } else { "" };
                let lag = if it.local { String::new() } else { show_seconds(it.lag_seconds) };
                let links = it.link_addresses.join(",");
                let labels = show_labels(it.labels.clone().into_iter().collect());
                let (name, number) = (it.name.clone(), it.number.to_string());
                let catalog = if it.catalog_home { "home" } else { "" };
                [name, number, place.into(), show_state(it), lag, links, labels, catalog.into()]
            };
            let header =
                ["REGION", "NUMBER", "", "STATE", "LAG", "LINK ADDRESSES", "LABELS", "CATALOG"];
            table_with_optional(out, header, regions.iter().map(row), &["LABELS", "CATALOG"])
        }
    }
}
