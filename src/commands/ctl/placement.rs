//! `ctl placement`: shows and changes which nodes host each shard.

mod show;

use clap::Subcommand;
use tombolo_client::{Admin, Error, proto as v1};

pub(crate) use self::show::print;
use super::waiting::Waiting;
use crate::connection::Connection;
use crate::exit::{Exit, Failure};
use crate::io::Io;

#[derive(Clone, Debug, Subcommand)]
pub enum PlacementCommand {
    /// Shows each node's share of the data, and the moves that are running or blocked
    #[command(after_long_help = "\
Examples:
  tombolo ctl placement status --shards
  tombolo ctl placement status --wait --timeout 4h")]
    Status {
        /// Wait until every shard is where it should be, for an hour or --timeout
        #[arg(long)]
        wait: bool,
        /// Also list the hosts of each shard
        #[arg(long)]
        shards: bool,
        #[command(flatten)]
        connection: Connection,
    },
    /// Sets how many nodes host each shard
    ///
    /// A shard with three replicas survives the loss of one, and with five the loss of two.
    #[command(after_long_help = "\
Example:
  tombolo ctl placement replicas 5 --wait")]
    Replicas {
        /// The number of replicas of each shard, usually 3 or 5
        #[arg(value_name = "NUMBER")]
        replicas: u32,
        /// Wait until every shard has them, for an hour or --timeout
        #[arg(long)]
        wait: bool,
        #[command(flatten)]
        connection: Connection,
    },
    /// Lets no replica begin to move by itself, not even from a lost node, until `resume`
    #[command(after_long_help = "\
Example:
  tombolo ctl placement pause")]
    Pause {
        #[command(flatten)]
        connection: Connection,
    },
    /// Lets replicas move by themselves again
    #[command(after_long_help = "\
Example:
  tombolo ctl placement resume")]
    Resume {
        #[command(flatten)]
        connection: Connection,
    },
    /// Ends the running move of a shard, unless a new host votes already
    ///
    /// Unless placement is paused, a move that is needed begins again.
    #[command(after_long_help = "\
Example:
  tombolo ctl placement cancel 31")]
    Cancel {
        /// The shard, by its number in `ctl placement status`
        #[arg(value_name = "SHARD")]
        shard: u32,
        #[command(flatten)]
        connection: Connection,
    },
    /// Moves one replica of a shard to another node
    ///
    /// Unless placement is paused, balancing may move it again.
    #[command(after_long_help = "\
Example:
  tombolo ctl placement move 31 --from 2 --to 7 --wait")]
    Move {
        /// The shard, by its number in `ctl placement status --shards`
        #[arg(value_name = "SHARD")]
        shard: u32,
        /// A node that hosts the shard
        #[arg(long, value_name = "NODE")]
        from: u64,
        /// A node that does not
        #[arg(long, value_name = "NODE")]
        to: u64,
        /// Wait until the replica has moved, for an hour or --timeout
        #[arg(long)]
        wait: bool,
        #[command(flatten)]
        connection: Connection,
    },
}

impl PlacementCommand {
    pub(crate) fn connection(&self) -> &Connection {
        match self {
            Self::Status { connection, .. }
            | Self::Replicas { connection, .. }
            | Self::Pause { connection }
            | Self::Resume { connection }
            | Self::Cancel { connection, .. }
            | Self::Move { connection, .. } => connection,
        }
    }
}

pub(crate) async fn placement(command: &PlacementCommand, io: &mut Io) -> Result<Exit, Failure> {
    let connection = command.connection();
    let admin = connection.admin(io).await?;
    let goal = match *command {
        PlacementCommand::Status { wait, .. } => wait.then_some(Goal::Stable),
        PlacementCommand::Replicas { replicas, wait, .. } => {
            admin.set_replicas(replicas).await?;
            wait.then_some(Goal::Stable)
        }
        PlacementCommand::Pause { .. } => admin.pause_placement().await.map(|()| None)?,
        PlacementCommand::Resume { .. } => admin.resume_placement().await.map(|()| None)?,
        PlacementCommand::Cancel { shard, .. } => admin.cancel_move(shard).await.map(|()| None)?,
        PlacementCommand::Move { shard, from, to, wait, .. } => {
            let has_moved = |it: &v1::ShardPlacement| {
                it.shard == shard && it.hosts.contains(&to) && !it.hosts.contains(&from)
            };
            // A command that was interrupted while it waited can be repeated.
            if !wait || !admin.placement().await?.shards.iter().any(has_moved) {
                admin.move_replica(shard, from, to).await?;
            }
            wait.then_some(Goal::Moved { shard, to })
        }
    };
    let (exit, last) = match goal {
        Some(goal) => wait(&admin, goal, Waiting::new(connection), io).await?,
        None => (Exit::Ok, None),
    };
    if let PlacementCommand::Status { shards, .. } = *command {
        let placement = match last {
            Some(last) => last,
            None => admin.placement().await?,
        };
        print(&placement, connection.format(io), shards, &mut io.out)?;
    }
    Ok(exit)
}

/// The placement of a region; `None` if it has none yet.
pub(super) async fn read(admin: &Admin) -> Result<Option<v1::GetPlacementResponse>, Error> {
    Ok(Some(Box::pin(admin.placement()).await?).filter(|placement| placement.placed))
}

/// What `--wait` waits for.
#[derive(Clone, Copy)]
enum Goal {
    Stable,
    Moved { shard: u32, to: u64 },
}

impl Goal {
    fn is_reached(self, placement: &v1::GetPlacementResponse) -> Result<bool, Failure> {
        let Self::Moved { shard, to } = self else { return Ok(placement.stable) };
        match placement.shards.iter().find(|it| placement.placed && it.shard == shard) {
            Some(it) if it.hosts.contains(&to) => Ok(true),
            Some(it) if !it.next.contains(&to) => {
                Err(Failure::Other(format!("the move of shard {shard} to node {to} was cancelled")))
            }
            None if placement.placed => Err(Failure::Other(format!(
                "shard {shard} has split; `tombolo ctl shards list` shows the hosts of the new shards"
            ))),
            Some(_) | None => Ok(false),
        }
    }
}

/// Returns the last placement that it has seen, too.
async fn wait(
    admin: &Admin,
    goal: Goal,
    mut waiting: Waiting,
    io: &mut Io,
) -> Result<(Exit, Option<v1::GetPlacementResponse>), Failure> {
    let mut last: Option<v1::GetPlacementResponse> = None;
    loop {
        match admin.placement().await {
            // Another node has answered, and lags behind.
            Ok(now) if last.as_ref().is_some_and(|it| now.roster_version < it.roster_version) => {}
            Ok(now) if goal.is_reached(&now)? => return Ok((Exit::Ok, Some(now))),
            Ok(now) => waiting.report(show::progress(last.insert(now)), io)?,
            Err(error) if error.is_retryable() => {
                waiting.report(vec![format!("waiting  {error}")], io)?
            }
            Err(error) => return Err(error.into()),
        }
        if !waiting.pause("ctl placement status", io).await? {
            return Ok((Exit::Unavailable, last));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_for_a_move_fails_if_it_is_cancelled() {
        let is_reached = |hosts: &[u64], next: &[u64]| {
            let (hosts, next) = (hosts.to_vec(), next.to_vec());
            let shards = vec![v1::ShardPlacement { hosts, next, ..Default::default() }];
            let placement = v1::GetPlacementResponse { placed: true, shards, ..Default::default() };
            Goal::Moved { shard: 0, to: 4 }.is_reached(&placement).ok()
        };
        assert_eq!(is_reached(&[1, 2, 3], &[1, 2, 4]), Some(false));
        assert_eq!(is_reached(&[1, 2, 4], &[]), Some(true));
        assert_eq!(is_reached(&[1, 2, 3], &[]), None);
    }
}
