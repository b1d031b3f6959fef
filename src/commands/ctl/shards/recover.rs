//! `ctl shards recover`: shows what a forced recovery may lose, asks, and begins it.

use std::{io::Write, time::Duration};

use tombolo_client::{Admin, proto as v1};
use tombolo_health::show::list;
use tombolo_text::{parse_duration, printable};

use crate::{
    connection::Connection,
    ctl::{confirm::confirm, region::explain_rights},
    exit::{Exit, Failure},
    io::Io,
    output::{MessageJson, json, table},
};

/// Lets shards that have lost their majority for good continue with a surviving replica
///
/// Writes that only the lost nodes had are lost, unless another region has them. The lost nodes can
/// never return, and must be off. The command first shows what it would keep, and asks. It needs no
/// quorum, but all other nodes must run. Repeat it if it is interrupted.
#[derive(Clone, Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  tombolo ctl shards recover --lost 2,3 --dry-run
  tombolo ctl shards recover --lost 2,3")]
pub struct Recover {
    /// The nodes that are lost
    #[arg(long, value_name = "NODES", value_delimiter = ',', required = true)]
    lost: Vec<u64>,
    /// Prefer this node's replicas, also in shards whose replicas differ
    #[arg(long, value_name = "NODE", value_parser = clap::value_parser!(u64).range(1..))]
    keep: Option<u64>,
    /// Start shards that no surviving node has, without their data
    #[arg(long)]
    allow_empty: bool,
    /// The longest time to live of your locks; none can be taken for so long, because a lost one may still be held
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, default_value = "1m")]
    lock_ttl: Duration,
    /// Only say what would happen
    #[arg(long)]
    dry_run: bool,
    /// Do not ask; required without a terminal
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    pub(super) connection: Connection,
}

pub(super) async fn recover(admin: &Admin, args: &Recover, io: &mut Io) -> Result<Exit, Failure> {
    let request = v1::RecoverShardsRequest {
        lost_node_ids: args.lost.clone(),
        keep_node_id: args.keep.unwrap_or(0),
        allow_empty: args.allow_empty,
        lock_ttl: Some(
            args.lock_ttl
                .try_into()
                .map_err(|_| Failure::Usage("--lock-ttl is too long".to_owned()))?,
        ),
        dry_run: true,
    };
    let mut reply = admin.recover_shards(request.clone()).await?;
    let region = printable(&admin.cluster().await?.region).into_owned();
    preview(&reply, &mut io.err)?;
    if !args.dry_run {
        if !args.yes {
            let question = format!(
                "Type the region's name, `{region}`, to confirm that the lost nodes are off"
            );
            confirm(&question, &region, "changed", io)?;
        }
        reply =
            admin.recover_shards(v1::RecoverShardsRequest { dry_run: false, ..request }).await?;
    }
    let format = args.connection.format(io);
    if format.is_json() {
        json(&mut io.out, format, &MessageJson::new(&reply))?;
    } else if args.dry_run {
        writeln!(io.out, "dry run: nothing was changed")?;
    } else {
        writeln!(
            io.out,
            "every shard has a majority again; let new nodes join to restore the replicas, beginning with node {}",
            reply.next_node_id
        )?;
    }
    if !args.dry_run && !reply.other_regions.is_empty() {
        writeln!(
            io.err,
            "{region} accepts writes after `tombolo ctl region recover {region}` in another region"
        )?;
    } else if !args.dry_run {
        explain_rights(admin, &region, io).await?;
    }
    Ok(Exit::Ok)
}

fn preview(plan: &v1::RecoverShardsResponse, out: &mut dyn Write) -> std::io::Result<()> {
    if plan.shards.is_empty() {
        return writeln!(out, "No shard lacks a majority. This finishes an earlier recovery.");
    }
    let row = |it: &v1::RecoveredShard| {
        let time = it.last_write_time.and_then(|it| it.try_into().ok());
        let last = match time.map(humantime::format_rfc3339_seconds) {
            _ if it.empty => "none: it starts empty".to_owned(),
            Some(time) => time.to_string(),
            None => "not recently".to_owned(),
        };
        [it.shard.to_string(), it.node_id.to_string(), last, it.unconfirmed_entries.to_string()]
    };
    table(
        out,
        ["SHARD", "KEPT ON NODE", "LAST WRITE", "UNCONFIRMED ENTRIES"],
        plan.shards.iter().map(row),
    )?;
    writeln!(
        out,
        "\nUnconfirmed entries are kept, although their clients may have seen an error.\n\
         Later writes that only the lost nodes had cannot be listed."
    )?;
    match &plan.other_regions[..] {
        [] => writeln!(out, "There is no other region that could return them.")?,
        others => {
            writeln!(out, "Those that reached {} will return.", printable(&list("region", others)))?
        }
    }
    writeln!(
        out,
        "Changes of users and tokens may be lost in the same way: repeat recent revocations.\n"
    )
}
