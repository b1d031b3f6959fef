//! `ctl repair`, `ctl accept-loss`, `ctl at-risk`, and the differing keys of `ctl verify`.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::time::Duration;

use serde::Serialize;
use tombolo_client::{Client, Dot, proto as v1};
use tombolo_core::catalog::Namespace;

use crate::connection::Connection;
use crate::ctl::confirm::confirm_named;
use crate::ctl::lineage::Lineage;
use crate::ctl::verify::Verify;
use crate::ctl::waiting::Waiting;
use crate::exit::{Exit, Failure};
use crate::io::Io;
use crate::output::{
    Format, KeyEncoding, MessageJson, fail_if_unreachable, json_list, show_seconds, table,
    warn_unreachable,
};

/// Default of `--timeout` with `--wait`.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(600);

/// Copies from another region everything that this one lacks
///
/// Regions also repair automatically, periodically and when a change log no longer reaches back far
/// enough. Returns when the repair has started, or with --wait when it has finished.
#[derive(Clone, Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  tombolo ctl repair eu
  tombolo ctl repair eu carts --wait")]
pub struct Repair {
    /// The region to repair from
    #[arg(value_name = "REGION")]
    pub peer: String,
    /// Only this namespace
    #[arg(value_name = "NAMESPACE")]
    pub only: Option<String>,
    /// Wait until the repair has finished, for 10 minutes or --timeout
    #[arg(long)]
    pub wait: bool,
    #[command(flatten)]
    pub connection: Connection,
}

/// Gives up the records of a namespace that this region has lost
///
/// Until then, the region refuses the keys that may be affected, and scans. Afterwards, the lost keys
/// are absent. It is not needed if another region has the records.
#[derive(Clone, Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  tombolo ctl accept-loss carts --dry-run
  tombolo ctl accept-loss carts")]
pub struct AcceptLoss {
    /// The namespace that `ctl status` names
    #[arg(value_name = "NAMESPACE")]
    pub name: String,
    /// Name the shards that have lost records, and change nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Do not ask on a terminal
    #[arg(short, long)]
    pub yes: bool,
    #[command(flatten)]
    pub connection: Connection,
}

/// Counts writes that only this region has applied, and that would be lost with it
#[derive(Clone, Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  tombolo ctl at-risk
  tombolo ctl at-risk carts --list 20")]
pub struct AtRisk {
    /// Only this namespace
    #[arg(value_name = "NAMESPACE")]
    pub only: Option<String>,
    /// List the writes, at most this many per shard
    #[arg(long, value_name = "NUMBER", default_value_t = 0)]
    pub list: u32,
    #[command(flatten)]
    pub connection: Connection,
}

pub(crate) async fn repair(args: &Repair, io: &mut Io) -> Result<Exit, Failure> {
    let (client, _) = args.connection.connect(io, None).await?;
    let links = async || {
        let links = client.admin().list_links(Some(&args.peer)).await?.links;
        let chosen = |link: &v1::Link| args.only.as_ref().is_none_or(|it| *it == link.namespace);
        Ok::<_, Failure>(links.into_iter().filter(chosen).collect::<Vec<_>>())
    };
    let mut before: BTreeMap<_, _> =
        links().await?.iter().map(|link| (link_id(link), link.repairs_done)).collect();
    let reply = client.admin().start_repair(&args.peer, args.only.as_deref()).await?;
    warn_unreachable(&reply.unreachable, io)?;
    if reply.links == 0 {
        writeln!(io.err, "no shard currently pulls from `{}`: see `ctl link list`", args.peer)?;
        return Ok(Exit::Unavailable);
    }
    if !args.wait {
        writeln!(io.err, "repairing {} links; `ctl link list` shows the progress", reply.links)?;
        return Ok(Exit::Ok);
    }
    let waiting = Waiting::with_timeout(args.connection.timeout.unwrap_or(DEFAULT_TIMEOUT));
    let lineage = Lineage::of(&client.cluster().await?);
    loop {
        let now = links().await?;
        // A new leader, or the child of a shard that has split, does not know of the request.
        if now.iter().any(|link| !before.contains_key(&link_id(link))) {
            for link in &now {
                before.entry(link_id(link)).or_insert(link.repairs_done);
            }
            client.admin().start_repair(&args.peer, args.only.as_deref()).await?;
        }
        let is_done = |link: &&v1::Link| {
            let done = before.get(&link_id(link)).copied().unwrap_or_default();
            link.repairs_done > done && link.phase() != v1::LinkPhase::Repairing
        };
        let done = now.iter().filter(is_done).count();

        let unlinked =
            before.keys().filter(|(name, shard, _)| !is_linked(lineage, &now, name, *shard));
        let total = now.len() + unlinked.count();
        if done > 0 && done == total {
            return Ok(Exit::Ok);
        }
        let paused = now.iter().any(|link| link.phase() == v1::LinkPhase::Paused);
        if paused || !waiting.next_poll().await {
            let errors: BTreeSet<&str> = now
                .iter()
                .map(|link| link.last_error.as_str())
                .filter(|error| !error.is_empty())
                .collect();
            let errors: Vec<&str> = errors.into_iter().collect();
            writeln!(
                io.err,
                "{} of {} links have not finished the repair: {}",
                total - done,
                total,
                errors.join("; ")
            )?;
            return Ok(Exit::Unavailable);
        }
    }
}

pub(crate) async fn accept_loss(args: &AcceptLoss, io: &mut Io) -> Result<Exit, Failure> {
    let admin = args.connection.admin(io).await?;
    let (verb, shards, unreachable) = if args.dry_run {
        let reply = admin.summarize_namespace(&args.name).await?;
        let incomplete = reply.shards.iter().filter(|summary| summary.incomplete);
        let shards = Vec::from_iter(incomplete.map(|summary| summary.shard));
        ("dry run: would give up", shards, reply.unreachable)
    } else {
        let effect = format!("lets the lost keys of the namespace `{}` count as absent", args.name);
        confirm_named(&effect, args.yes, "given up", io)?;
        let reply = admin.accept_loss(&args.name).await?;
        ("gave up", reply.shards, reply.unreachable)
    };
    match &shards[..] {
        [] => writeln!(io.err, "no shard has lost records of this namespace")?,
        shards => writeln!(
            io.err,
            "{verb} the lost records of {}",
            tombolo_health::show::list("shard", shards)
        )?,
    }
    fail_if_unreachable(&unreachable, io)
}

/// Whether all keys of a shard still have links of a namespace, unless that has none at all.
fn is_linked(lineage: Lineage, links: &[v1::Link], namespace: &str, shard: u32) -> bool {
    let shards =
        Vec::from_iter(links.iter().filter(|it| it.namespace == namespace).map(|it| it.shard));
    // The catalog does not split, and other shards link it only while they have nothing else.
    namespace == Namespace::catalog().name
        || shards.is_empty()
        || lineage.gaps_in(shard, &shards).is_empty()
}

/// Identifies a link. Includes the node, because a new leader counts its repairs from zero.
fn link_id(link: &v1::Link) -> (String, u32, u64) {
    (link.namespace.clone(), link.shard, link.node_id)
}

#[derive(Serialize)]
struct AtRiskJson {
    #[serde(flatten)]
    shard: MessageJson,
    writes: Vec<WriteJson>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct WriteJson {
    key: String,
    dot: String,
    is_delete: bool,
}

fn at_risk_json(it: &v1::AtRisk, list: u32, keys: KeyEncoding) -> AtRiskJson {
    let writes = it.writes.iter().take(list as usize).map(|write| WriteJson {
        key: keys.show(&write.key),
        dot: show_dots(write.dot.as_slice()),
        is_delete: write.is_delete,
    });
    let shard = MessageJson::new(it).only("namespace shard nodeId count unheardRegions");
    AtRiskJson { shard, writes: writes.collect() }
}

pub(crate) async fn at_risk(args: &AtRisk, io: &mut Io) -> Result<Exit, Failure> {
    let admin = args.connection.admin(io).await?;
    let reply = admin.list_at_risk(args.only.as_deref(), args.list.max(1)).await?;
    let (format, keys) = (args.connection.format(io), args.connection.key_encoding);
    match format {
        Format::Json | Format::Jsonl => {
            let rows = reply.shards.iter().map(|it| at_risk_json(it, args.list, keys));
            json_list(&mut io.out, format, "shards", rows)?;
        }
        Format::Table | Format::Raw => {
            let row = |it: &v1::AtRisk| {
                let writes = it.writes.iter().take(args.list as usize);
                [
                    it.namespace.clone(),
                    it.shard.to_string(),
                    it.node_id.to_string(),
                    it.count.to_string(),
                    it.unheard_regions.join(","),
                    writes.map(|write| keys.show(&write.key)).collect::<Vec<_>>().join(" "),
                ]
            };
            let header = ["NAMESPACE", "SHARD", "NODE", "WRITES", "NO REPORT FROM", "KEYS"];
            table(&mut io.out, header, reply.shards.iter().map(row))?;
        }
    }
    // Missing information does not mean that nothing is at risk.
    fail_if_unreachable(&reply.unreachable, io)
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct DifferenceJson {
    namespace: String,
    shard: u32,
    key: String,
    here: String,
    there: String,
}

/// Lists the keys on which two regions differ, other than by writes in flight.
pub(crate) async fn list_differences(
    client_a: &Client,
    client_b: &Client,
    namespace: &str,
    args: &Verify,
    io: &mut Io,
) -> Result<(), Failure> {
    let (format, keys) = (args.connection.format(io), args.connection.key_encoding);
    let regions = client_b.admin().list_regions().await?.regions;
    let Some(peer) = regions.into_iter().find(|region| region.local) else {
        return Ok(());
    };
    let reply = client_a.admin().list_differences(&peer.name, namespace, args.limit).await?;
    let (mut rows, mut has_more) = (Vec::new(), false);
    for shard in &reply.shards {
        // The first is the worst.
        let worst = shard.keys.first().map(v1::KeyDifference::cause);
        let is_listed = |it: &&v1::KeyDifference| {
            Some(it.cause()) == worst && it.cause() != v1::DifferenceCause::InFlight
        };
        has_more |= shard.more && shard.keys.last().is_none_or(|it| is_listed(&it));
        rows.extend(shard.keys.iter().filter(is_listed).map(|it| DifferenceJson {
            namespace: namespace.to_owned(),
            shard: shard.shard,
            key: keys.show(&it.key),
            here: show_dots(&it.here),
            there: show_dots(&it.there),
        }));
    }
    match format {
        Format::Json | Format::Jsonl => json_list(&mut io.out, format, "keys", &rows)?,
        Format::Table | Format::Raw if rows.is_empty() => {}
        Format::Table | Format::Raw => {
            writeln!(io.out)?;
            let row = |it: &DifferenceJson| {
                [it.shard.to_string(), it.key.clone(), it.here.clone(), it.there.clone()]
            };
            let header = ["SHARD", "KEY", "WRITES IN A", "WRITES IN B"];
            table(&mut io.out, header, rows.iter().map(row))?;
        }
    }
    if has_more {
        writeln!(io.err, "there are more keys; see --limit")?;
    }
    warn_unreachable(&reply.unreachable, io)?;
    Ok(())
}

/// The progress of a link's repair, for a table.
pub(crate) fn show_progress(link: &v1::Link) -> String {
    let Some(repair) = &link.repair else { return String::new() };
    let left = match repair.seconds_left {
        left if left > 0.0 => format!(", {} left", show_seconds(left)),
        _ => String::new(),
    };
    format!("{:.0}%{left}", (repair.share * 100.0).floor())
}

fn show_dots(dots: &[v1::Dot]) -> String {
    dots.iter().map(|&dot| Dot::from(dot).to_string()).collect::<Vec<_>>().join(" ")
}
