//! `ctl node`: lists, drains, removes and replaces the nodes of a region.

use std::{collections::BTreeMap, io::Write, time::Duration};

use clap::Subcommand;
use serde::Serialize;
use tokio::time::Instant;
use tombolo_client::{Client, proto as v1};
use tombolo_core::roster::voter_count;

use crate::connection::Connection;
use crate::exit::{Exit, Failure};
use crate::io::Io;
use crate::output::{Format, json_list, label, table};

/// Polling interval while shards move.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Default of `--timeout` with `--wait`.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(3600);

#[derive(Clone, Debug, Subcommand)]
pub enum NodeCommand {
    /// Lists the nodes of the region
    #[command(after_long_help = "\
Example:
  tombolo ctl node list")]
    List {
        #[command(flatten)]
        connection: Connection,
    },
    /// Moves all leaders away from a node, and keeps new ones away, until `undrain`
    ///
    /// Before maintenance: clients then notice nothing when the node stops. It keeps its data and its
    /// votes.
    #[command(after_long_help = "\
Example:
  tombolo ctl node drain 2 --wait")]
    Drain {
        #[arg(value_name = "NODE")]
        node: u64,
        /// Wait until the node leads no shard, for an hour or --timeout
        #[arg(long)]
        wait: bool,
        #[command(flatten)]
        connection: Connection,
    },
    /// Allows a drained node to lead shards again
    #[command(after_long_help = "\
Example:
  tombolo ctl node undrain 2")]
    Undrain {
        #[arg(value_name = "NODE")]
        node: u64,
        #[command(flatten)]
        connection: Connection,
    },
    /// Removes a node for good; its id is never used again
    ///
    /// Refused if a shard could lose its majority. The removed server stops by itself
    /// when no shard needs it any more.
    #[command(after_long_help = "\
Example:
  tombolo ctl node remove 3 --wait")]
    Remove {
        #[arg(value_name = "NODE")]
        node: u64,
        /// Wait until no shard has a replica there, for an hour or --timeout
        #[arg(long)]
        wait: bool,
        #[command(flatten)]
        connection: Connection,
    },
    /// Removes a node whose place another one takes, which must have joined before
    #[command(after_long_help = "\
Example:
  tombolo ctl node replace 3 --by 4 --wait")]
    Replace {
        /// The node to remove, by its number in `ctl node list`
        #[arg(value_name = "NODE")]
        node: u64,
        /// The new node, which has no votes yet
        #[arg(long, value_name = "NODE")]
        by: u64,
        /// Wait until no shard has a replica on the old node, for an hour or --timeout
        #[arg(long)]
        wait: bool,
        #[command(flatten)]
        connection: Connection,
    },
}

impl NodeCommand {
    pub(crate) fn connection(&self) -> &Connection {
        match self {
            Self::List { connection }
            | Self::Drain { connection, .. }
            | Self::Undrain { connection, .. }
            | Self::Remove { connection, .. }
            | Self::Replace { connection, .. } => connection,
        }
    }
}

pub(crate) async fn node(command: &NodeCommand, io: &mut Io) -> Result<Exit, Failure> {
    let connection = command.connection();
    let (client, _) = connection.connect(io, None).await?;
    let admin = client.admin();
    let (goal, should_wait) = match *command {
        NodeCommand::List { .. } => {
            let (nodes, shards) = tokio::try_join!(admin.list_nodes(), admin.list_shards())?;
            print_nodes(&nodes, &shards, connection.format(io), &mut io.out)?;
            return Ok(Exit::Ok);
        }
        NodeCommand::Undrain { node, .. } => {
            admin.drain_node(node, false).await?;
            return Ok(Exit::Ok);
        }
        NodeCommand::Drain { node, wait, .. } => {
            admin.drain_node(node, true).await?;
            (Goal::Drained(node), wait)
        }
        NodeCommand::Remove { node, wait, .. } => {
            admin.remove_node(node, None).await?;
            (Goal::Removed(node), wait)
        }
        NodeCommand::Replace { node, by, wait, .. } => {
            admin.remove_node(node, Some(by)).await?;
            (Goal::Removed(node), wait)
        }
    };
    if !should_wait {
        return Ok(Exit::Ok);
    }
    wait(&client, goal, connection.timeout.unwrap_or(DEFAULT_TIMEOUT), io).await
}

/// The state of a node that `--wait` waits for.
#[derive(Clone, Copy)]
enum Goal {
    Drained(u64),
    Removed(u64),
}

impl Goal {
    /// Why a shard of a region with these nodes has not reached the goal; `None` if it has.
    fn obstacle(self, shard: &v1::Shard, nodes: &[v1::Node]) -> Option<String> {
        let has_replica = |node| shard.voters.contains(&node) || shard.learners.contains(&node);
        let obstacle = match self {
            Self::Drained(node) if shard.leader_node_id == node => {
                format!("node {node} still leads")
            }
            Self::Drained(_) if shard.leader_node_id == 0 => "there is no leader".to_owned(),
            Self::Drained(_) => return None,
            Self::Removed(node) if has_replica(node) => format!("node {node} still has a replica"),
            // A new node that still copies the shard reports no members, or an outdated membership.
            Self::Removed(_) => match nodes.iter().find(|node| !has_replica(node.node_id)) {
                Some(new) => format!("node {} has no replica yet", new.node_id),
                None if shard.voters.len() < voter_count(nodes.len()) => {
                    "a new node does not vote yet".to_owned()
                }
                None => return None,
            },
        };
        Some(if shard.waits_for.is_empty() { obstacle } else { shard.waits_for.clone() })
    }

    /// Whether all shards have reached the goal, and the lines that report the progress.
    fn progress(self, shards: &[v1::Shard], nodes: &[v1::Node]) -> (bool, Vec<String>) {
        let mut waiting: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for shard in shards {
            if let Some(obstacle) = self.obstacle(shard, nodes) {
                waiting.entry(obstacle).or_default().push(shard.shard.to_string());
            }
        }
        let moved = shards.len() - waiting.values().map(Vec::len).sum::<usize>();
        let mut lines = vec![format!("moved    {moved} of {} shards", shards.len())];
        for (obstacle, shards) in &waiting {
            let noun = if shards.len() == 1 { "shard" } else { "shards" };
            lines.push(format!("waiting  {noun} {}: {obstacle}", shards.join(", ")));
        }
        (waiting.is_empty(), lines)
    }
}

/// Waits until all shards have reached the goal, and reports the progress and what it waits for.
async fn wait(
    client: &Client,
    goal: Goal,
    timeout: Duration,
    io: &mut Io,
) -> Result<Exit, Failure> {
    let (admin, deadline) = (client.admin(), Instant::now() + timeout);
    let mut reported = Vec::new();
    loop {
        let (is_done, report) = match tokio::try_join!(admin.list_shards(), admin.cluster()) {
            // A new node may know only the first nodes of its region, and a removed one is outdated.
            Ok((_, cluster)) if cluster.nodes.iter().all(|it| it.node_id != cluster.node_id) => {
                (false, reported.clone())
            }
            Ok((shards, cluster)) => goal.progress(&shards, &cluster.nodes),
            // The contacted node may be the one that leaves.
            Err(error) => (false, vec![format!("waiting  {error}")]),
        };
        for line in report.iter().filter(|line| !reported.contains(*line)) {
            writeln!(io.err, "{line}")?;
        }
        reported = report;
        if is_done {
            return Ok(Exit::Ok);
        }
        if Instant::now() >= deadline {
            writeln!(
                io.err,
                "the change continues in the background: run `tombolo ctl node list` to follow it"
            )?;
            return Ok(Exit::Unavailable);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct NodeJson<'a> {
    node_id: String,
    client_address: &'a str,
    raft_address: &'a str,
    state: &'static str,
    drained: bool,
    shards_led: u32,
    shards_voting: u32,
    shards_learning: u32,
}

fn print_nodes<'a>(
    nodes: &'a [v1::Node],
    shards: &[v1::Shard],
    format: Format,
    out: &mut dyn Write,
) -> std::io::Result<()> {
    let count = |has: &dyn Fn(&v1::Shard) -> bool| {
        u32::try_from(shards.iter().filter(|shard| has(shard)).count()).unwrap_or(u32::MAX)
    };
    let json = |node: &'a v1::Node| {
        let id = node.node_id;
        NodeJson {
            node_id: id.to_string(),
            client_address: &node.client_address,
            raft_address: &node.raft_address,
            state: node.state().as_str_name(),
            drained: node.drained,
            shards_led: count(&|shard| shard.leader_node_id == id),
            shards_voting: count(&|shard| shard.voters.contains(&id)),
            shards_learning: count(&|shard| shard.learners.contains(&id)),
        }
    };
    let rows: Vec<_> = nodes.iter().map(json).collect();
    match format {
        Format::Json | Format::Jsonl => json_list(out, format, "nodes", &rows),
        Format::Table | Format::Raw => {
            let row = |it: &NodeJson<'_>| {
                let state = label(it.state, "NODE_STATE_");
                [
                    it.node_id.clone(),
                    it.client_address.to_owned(),
                    it.raft_address.to_owned(),
                    if it.drained { format!("{state}, drained") } else { state },
                    it.shards_led.to_string(),
                    it.shards_voting.to_string(),
                    it.shards_learning.to_string(),
                ]
            };
            let header = ["NODE", "CLIENTS", "NODES", "STATE", "LEADS", "VOTES", "LEARNS"];
            table(out, header, rows.iter().map(row))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shard(shard: u32, leader_node_id: u64, voters: &[u64]) -> v1::Shard {
        v1::Shard { shard, leader_node_id, voters: voters.to_vec(), ..Default::default() }
    }

    fn nodes() -> [v1::Node; 3] {
        [1, 2, 4].map(|node_id| v1::Node { node_id, ..Default::default() })
    }

    #[test]
    fn the_view_of_a_node_that_still_copies_does_not_end_a_replacement() {
        let is_done = |voters| Goal::Removed(3).progress(&[shard(0, 1, voters)], &nodes()).0;
        assert!(!is_done(&[]), "it has received nothing");
        assert!(!is_done(&[1]), "it has received the beginning of the log");
        assert!(!is_done(&[1, 2, 3]));
        assert!(is_done(&[1, 2, 4]));
        let learning = v1::Shard { learners: vec![4], ..shard(0, 1, &[1, 2]) };
        assert!(!Goal::Removed(3).progress(&[learning], &nodes()).0);
    }

    #[test]
    fn every_shard_that_has_not_moved_has_a_reason() {
        let behind = v1::Shard { waits_for: "node 4 is behind".to_owned(), ..shard(4, 1, &[]) };
        let shards =
            [shard(0, 1, &[]), shard(1, 2, &[]), shard(2, 1, &[]), shard(3, 0, &[]), behind];
        let (_, lines) = Goal::Drained(1).progress(&shards, &nodes());
        let expected = [
            "moved    1 of 5 shards",
            "waiting  shards 0, 2: node 1 still leads",
            "waiting  shard 4: node 4 is behind",
            "waiting  shard 3: there is no leader",
        ];
        assert_eq!(lines, expected);
    }
}
