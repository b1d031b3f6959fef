//! `ctl shards`: lists and recovers the shards of a region, and splits those of all regions.

mod list;
mod recover;
mod show;

use std::{io::Write, time::Duration};

use clap::Subcommand;
use serde::Serialize;
use tombolo_client::{Admin, proto as v1};
use tombolo_text::printable;

pub(super) use self::show::counts;
use super::{confirm::confirm, waiting::Waiting};
use crate::{
    connection::Connection,
    exit::{Exit, Failure},
    io::Io,
    output::{Format, MessageJson, json},
};

/// So many idle replicas take a sixth of a core (`docs/reference/performance.md`).
const REPLICAS_PER_NODE_MAX: u32 = 256;

#[derive(Clone, Debug, Subcommand)]
pub enum ShardsCommand {
    /// Lists the shards of the region, and shows the progress of a split in all regions
    #[command(after_long_help = "\
Example:
  tombolo ctl shards list")]
    List {
        #[command(flatten)]
        connection: Connection,
    },
    Split(Split),
    Recover(recover::Recover),
}

/// Doubles the shards of all regions, once or several times, while clients continue
///
/// A split cannot be undone. The command first says what it needs and what changes for
/// applications, and asks. Repeat it with --wait to follow a split that has begun.
#[derive(Clone, Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  tombolo ctl shards split 24 --dry-run
  tombolo ctl shards split 24 --wait")]
pub struct Split {
    /// The new number of shards: the present one times 2, 4, 8 and so on
    #[arg(value_name = "NUMBER")]
    count: u32,
    /// Only check that the cluster can split, and say what would happen
    #[arg(long)]
    dry_run: bool,
    /// Wait until all regions have split, or for --timeout
    #[arg(long)]
    wait: bool,
    /// Do not ask; required without a terminal
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct SplitJson {
    previous_count: u32,
    count: u32,
    dry_run: bool,
    split: MessageJson,
}

impl ShardsCommand {
    pub(crate) fn connection(&self) -> &Connection {
        let (Self::List { connection }
        | Self::Split(Split { connection, .. })
        | Self::Recover(recover::Recover { connection, .. })) = self;
        connection
    }
}

pub(crate) async fn shards(command: &ShardsCommand, io: &mut Io) -> Result<Exit, Failure> {
    let connection = command.connection();
    let admin = connection.admin(io).await?;
    let result = match command {
        ShardsCommand::List { .. } => Box::pin(list::list(&admin, connection.format(io), io)).await,
        ShardsCommand::Split(args) => Box::pin(split(&admin, args, io)).await,
        ShardsCommand::Recover(args) => {
            let recovered = Box::pin(recover::recover(&admin, args, io)).await;
            return recovered
                .map_err(|it| it.if_unimplemented("the server's release cannot force a recovery"));
        }
    };
    let text = "the server's release cannot split shards; `tombolo ctl status --shards` lists them";
    result.map_err(|it| it.if_unimplemented(text))
}

async fn split(admin: &Admin, args: &Split, io: &mut Io) -> Result<Exit, Failure> {
    let &Split { count, dry_run, .. } = args;
    let previous_count = admin.check_split(count).await?;
    let mut status = admin.split_status().await?;
    if previous_count < count {
        let cluster = admin.cluster().await?.cluster_id;
        show::print_plan(&cluster, (previous_count, count), &status, &mut io.err)?;
        check_capacity(admin, count, &status, io).await?;
        if !dry_run {
            if !args.yes {
                confirm(
                    "Type the new number of shards to confirm",
                    &count.to_string(),
                    "split",
                    io,
                )?;
            }
            admin.split_shards(count).await?;
            (status.wanted_count, status.finished) = (count, false);
            // The split has begun, so a failure to read its progress must not look like a refusal.
            status = admin.split_status().await.unwrap_or(status);
        }
    }
    if args.wait && !dry_run {
        let timeout = args.connection.timeout.unwrap_or(Duration::MAX);
        let Some(last) = wait(admin, count, timeout, io).await? else {
            return Ok(Exit::Unavailable);
        };
        status = last;
    }
    match args.connection.format(io) {
        format @ (Format::Json | Format::Jsonl) => {
            let split = MessageJson::new(&status);
            json(&mut io.out, format, &SplitJson { previous_count, count, dry_run, split })?;
        }
        Format::Table | Format::Raw => {
            let text = if dry_run && previous_count < count {
                "dry run: the split can begin, and nothing was changed".to_owned()
            } else if has_reached(&status, count) {
                format!("every region has {}", show::shards(status.wanted_count))
            } else {
                format!("splitting into {count} shards: run `tombolo ctl shards list` to follow it")
            };
            writeln!(io.out, "{text}")?;
        }
    }
    Ok(Exit::Ok)
}

/// Fails if a region lacks room, and warns if this one has too few nodes.
async fn check_capacity(
    admin: &Admin,
    count: u32,
    status: &v1::GetSplitResponse,
    io: &mut Io,
) -> Result<(), Failure> {
    let lacks_room = |it: &&v1::RegionSplit| {
        it.progress.as_ref().is_some_and(|it| !it.nodes_without_room.is_empty())
    };
    if let Some(full) = status.regions.iter().find(lacks_room) {
        return Err(Failure::Other(format!(
            "nothing was split: region {} lacks room",
            printable(&full.region)
        )));
    }
    let placement = super::placement::read(admin).await?.unwrap_or_default();
    let nodes = u32::try_from(placement.nodes.len()).unwrap_or(u32::MAX).max(1);
    let share = count * placement.replicas.min(nodes) / nodes;
    if REPLICAS_PER_NODE_MAX < share {
        writeln!(
            io.err,
            "warning: each node would have {share} replicas; more than {REPLICAS_PER_NODE_MAX} keep a node busy while it is idle, so add nodes first"
        )?;
    }
    Ok(())
}

/// Returns the last status; `None` if the time is up.
async fn wait(
    admin: &Admin,
    count: u32,
    timeout: Duration,
    io: &mut Io,
) -> Result<Option<v1::GetSplitResponse>, Failure> {
    let (mut waiting, mut steady) = (Waiting::with_timeout(timeout), show::Steady::default());
    loop {
        match admin.split_status().await {
            Ok(status) if has_reached(&status, count) => return Ok(Some(status)),
            // The node has just started, and has not applied the decision again.
            Ok(status) if status.wanted_count < count => {}
            Ok(status) => waiting.report(steady.progress(status), io)?,
            Err(error) if error.is_retryable() => {
                waiting.report(vec![format!("waiting  {error}")], io)?;
            }
            Err(error) => return Err(error.into()),
        }
        if !waiting.pause("ctl shards list", io).await? {
            return Ok(None);
        }
    }
}

const fn has_reached(status: &v1::GetSplitResponse, count: u32) -> bool {
    status.finished && count <= status.wanted_count
}
