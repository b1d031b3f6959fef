//! `ctl shards`: lists and recovers the shards of a region, and splits those of all regions.

mod list;
mod recover;
mod show;

use std::{io::Write, time::Duration};

use clap::Subcommand;
use serde::Serialize;
use tombolo_client::{Admin, proto as v1};
use tombolo_core::split::SplitDecision;
use tombolo_text::{Warning, printable};

pub(super) use self::show::counts;
use super::{confirm::confirm, waiting::Waiting};
use crate::{
    connection::Connection,
    exit::{Exit, Failure},
    io::Io,
    output::{Format, MessageJson, json},
};

/// So many idle replicas take a fifth of a core (`docs/reference/performance.md`).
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
/// Shards never merge, so a split can be cancelled only until its first shard is sealed. The
/// command first says what it needs and what changes for applications, and asks. Repeat it with
/// --wait to follow a split that has begun.
#[derive(Clone, Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  tombolo ctl shards split 24 --dry-run
  tombolo ctl shards split 24 --wait
  tombolo ctl shards split --cancel --wait")]
pub struct Split {
    /// The new number of shards: the present one times 2, 4, 8 and so on
    #[arg(value_name = "NUMBER", required_unless_present = "cancel")]
    count: Option<u32>,
    /// Give up the running split, except for the doublings in which a shard is sealed
    #[arg(long, conflicts_with_all = ["count", "dry_run"])]
    cancel: bool,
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
    match command {
        ShardsCommand::List { .. } => Box::pin(list::list(&admin, connection.format(io), io)).await,
        ShardsCommand::Split(args @ Split { count: Some(count), .. }) => {
            Box::pin(split(&admin, *count, args, io)).await
        }
        ShardsCommand::Split(args) => Box::pin(cancel(&admin, args, io)).await,
        ShardsCommand::Recover(args) => Box::pin(recover::recover(&admin, args, io)).await,
    }
}

async fn split(admin: &Admin, count: u32, args: &Split, io: &mut Io) -> Result<Exit, Failure> {
    let dry_run = args.dry_run;
    let v1::SplitShardsResponse { previous_count, mut round } =
        admin.request_split(count, true).await?;
    let mut status = admin.split_status().await?;
    if previous_count < count {
        let cluster_id = admin.cluster().await?.cluster_id;
        show::print_plan(&cluster_id, (previous_count, count), &status, &mut io.err)?;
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
            round = admin.request_split(count, false).await?.round;
            (status.wanted_count, status.round, status.finished) = (count, round, false);
            // The split has begun, so a failure to read its progress must not look like a refusal.
            status = admin.split_status().await.unwrap_or(status);
        }
    }
    if args.wait && !dry_run {
        let Some(last) = wait(admin, (round, count), args, io).await? else {
            return Ok(Exit::Unavailable);
        };
        status = last;
    }
    let text = if dry_run && previous_count < count {
        "dry run: the split can begin, and nothing was changed".to_owned()
    } else if status.finished && count <= status.wanted_count {
        format!("every region has {}", show::shards(status.wanted_count))
    } else {
        format!("splitting into {count} shards: run `tombolo ctl shards list` to follow it")
    };
    let split = MessageJson::new(&status);
    print(&text, &SplitJson { previous_count, count, dry_run, split }, args, io)
}

async fn cancel(admin: &Admin, args: &Split, io: &mut Io) -> Result<Exit, Failure> {
    let v1::CancelSplitResponse { previous_count, count, round } = admin.cancel_split().await?;
    // The cancellation is recorded, so a failure to read its progress must not look like a refusal.
    let mut status = admin.split_status().await.unwrap_or_default();
    let shards = show::shards(count);
    if !status.finished && (!SplitDecision::cancels(round) || round < status.round) {
        return Err(Failure::Other(format!(
            "nothing was cancelled: this region wants {shards}, and knows of no split to more; if another region has \
             begun one, run the command there"
        )));
    }
    if args.wait {
        let Some(last) = wait(admin, (round, count), args, io).await? else {
            return Ok(Exit::Unavailable);
        };
        status = last;
    }
    let text = if round <= status.round && count < status.wanted_count {
        return Err(Failure::Other(format!(
            "the cancellation came too late for another region, so all regions split into {} shards",
            status.wanted_count
        )));
    } else if status.finished && round <= status.round {
        let what =
            if count < previous_count { "the split is cancelled" } else { "no split is running" };
        format!("{what}: every region has {shards}")
    } else {
        format!(
            "the split ends at {shards}, unless another region has begun to seal more: run `tombolo ctl shards \
             list` to follow it"
        )
    };
    let split = MessageJson::new(&status);
    print(&text, &SplitJson { previous_count, count, dry_run: false, split }, args, io)
}

fn print(text: &str, fields: &SplitJson, args: &Split, io: &mut Io) -> Result<Exit, Failure> {
    match args.connection.format(io) {
        format @ (Format::Json | Format::Jsonl) => json(&mut io.out, format, fields)?,
        Format::Table | Format::Raw => writeln!(io.out, "{text}")?,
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
        let text = format!(
            "each node would have {share} replicas; more than {REPLICAS_PER_NODE_MAX} keep a node busy while it is idle, so add nodes first"
        );
        writeln!(io.err, "{}", Warning::Advice.of(text))?;
    }
    Ok(())
}

/// Waits for at least this number of shards, decided in this round. Returns the last status; `None` if the time is up.
async fn wait(
    admin: &Admin,
    (round, count): (u32, u32),
    args: &Split,
    io: &mut Io,
) -> Result<Option<v1::GetSplitResponse>, Failure> {
    let timeout = args.connection.timeout.unwrap_or(Duration::MAX);
    let (mut waiting, mut steady) = (Waiting::with_timeout(timeout), show::Steady::default());
    loop {
        match admin.split_status().await {
            // The node has just started, and has not applied the decision again.
            Ok(status) if (status.round, status.wanted_count) < (round, count) => {}
            Ok(status) if status.wanted_count < count => {
                let end = show::shards(status.wanted_count);
                return Err(Failure::Other(format!("the split was cancelled, and ends at {end}")));
            }
            Ok(status) if status.finished || (args.cancel && count < status.wanted_count) => {
                return Ok(Some(status));
            }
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
