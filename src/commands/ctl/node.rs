//! `ctl node`: lists, drains, removes and replaces the nodes of a region.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::Write,
};

use clap::Subcommand;
use serde::Serialize;
use tombolo_client::{Admin, Error, proto as v1};
use tombolo_core::roster::voter_count;

use super::{
    placement,
    safety::{OutageConsent, Region},
    waiting::Waiting,
};
use crate::connection::Connection;
use crate::exit::{Exit, Failure};
use crate::io::Io;
use crate::output::{Format, json_list, label, table_with_optional};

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
    /// Checks that every shard keeps its majority if these nodes stop; exits with 4 if not
    #[command(after_long_help = "\
Examples:
  tombolo ctl node safe-to-stop 2 5
  tombolo ctl node safe-to-stop --zone b --wait")]
    SafeToStop {
        /// The nodes that would stop together, by their numbers in `ctl node list`
        #[arg(value_name = "NODE", required_unless_present = "zone")]
        nodes: Vec<u64>,
        /// Also all nodes in this zone
        #[arg(long, value_name = "ZONE")]
        zone: Option<String>,
        /// Wait until it is safe, for an hour or --timeout
        #[arg(long)]
        wait: bool,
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
        /// The node, by its number in `ctl node list`
        #[arg(value_name = "NODE")]
        node: u64,
        /// Wait until the node leads no shard, for an hour or --timeout
        #[arg(long)]
        wait: bool,
        #[command(flatten)]
        consent: OutageConsent,
        #[command(flatten)]
        connection: Connection,
    },
    /// Allows a drained node to lead shards again
    #[command(after_long_help = "\
Example:
  tombolo ctl node undrain 2")]
    Undrain {
        /// The node, by its number in `ctl node list`
        #[arg(value_name = "NODE")]
        node: u64,
        #[command(flatten)]
        connection: Connection,
    },
    /// Removes a node for good; its id is never used again
    ///
    /// Its replicas move to other nodes first, and then its server stops by itself. Refused if a shard
    /// could lose its majority.
    #[command(after_long_help = "\
Examples:
  tombolo ctl node remove 3 --wait
  tombolo ctl node remove 3 --cancel")]
    Remove {
        /// The node, by its number in `ctl node list`
        #[arg(value_name = "NODE")]
        node: u64,
        /// Wait until no shard has a replica there, for an hour or --timeout
        #[arg(long)]
        wait: bool,
        /// Keep a node that is still leaving
        #[arg(long, conflicts_with_all = ["wait", "if_safe"])]
        cancel: bool,
        #[command(flatten)]
        consent: OutageConsent,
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
        /// The new node
        #[arg(long, value_name = "NODE")]
        by: u64,
        /// Wait until no shard has a replica on the old node, for an hour or --timeout
        #[arg(long)]
        wait: bool,
        #[command(flatten)]
        consent: OutageConsent,
        #[command(flatten)]
        connection: Connection,
    },
}

impl NodeCommand {
    pub(crate) fn connection(&self) -> &Connection {
        match self {
            Self::List { connection }
            | Self::SafeToStop { connection, .. }
            | Self::Drain { connection, .. }
            | Self::Undrain { connection, .. }
            | Self::Remove { connection, .. }
            | Self::Replace { connection, .. } => connection,
        }
    }
}

pub(crate) async fn node(command: &NodeCommand, io: &mut Io) -> Result<Exit, Failure> {
    let connection = command.connection();
    let admin = connection.admin(io).await?;
    let (goal, should_wait) = match *command {
        NodeCommand::List { .. } => {
            let (nodes, shards, placement) =
                tokio::try_join!(admin.list_nodes(), admin.list_shards(), placement::read(&admin))?;
            let shares = placement.unwrap_or_default().nodes;
            print_nodes(&nodes, &shards, &shares, connection.format(io), &mut io.out)?;
            return Ok(Exit::Ok);
        }
        NodeCommand::Undrain { node, .. } => {
            admin.drain_node(node, false).await?;
            return Ok(Exit::Ok);
        }
        NodeCommand::SafeToStop { ref nodes, ref zone, wait, .. } => {
            let waiting = wait.then(|| Waiting::new(connection));
            return Box::pin(safe_to_stop(&admin, nodes, zone.as_deref(), waiting, io)).await;
        }
        NodeCommand::Remove { node, cancel: true, .. } => {
            admin.cancel_removal(node).await?;
            return Ok(Exit::Ok);
        }
        NodeCommand::Drain { node, wait, ref consent, .. } => {
            consent
                .check(Region::read(&admin).await.map(|it| it.risks_of_stop(&[node].into())), io)?;
            admin.drain_node(node, true).await?;
            (Goal::Drained(node), wait)
        }
        NodeCommand::Remove { node, wait, ref consent, .. } => {
            consent.check(Region::read(&admin).await.map(|it| it.risks_of_removal(node)), io)?;
            admin.remove_node(node, None).await?;
            (Goal::Removed(node), wait)
        }
        NodeCommand::Replace { node, by, wait, ref consent, .. } => {
            consent.check(Region::read(&admin).await.map(|it| it.risks_of_removal(node)), io)?;
            admin.remove_node(node, Some(by)).await?;
            (Goal::Removed(node), wait)
        }
    };
    if !should_wait {
        return Ok(Exit::Ok);
    }
    Box::pin(wait(&admin, goal, Waiting::new(connection), io)).await
}

async fn safe_to_stop(
    admin: &Admin,
    named: &[u64],
    zone: Option<&str>,
    mut waiting: Option<Waiting>,
    io: &mut Io,
) -> Result<Exit, Failure> {
    loop {
        let region = Region::read(admin).await?;
        if let Some(id) = named.iter().find(|id| region.nodes.iter().all(|it| it.node_id != **id)) {
            return Err(Failure::Usage(format!("this region has no node {id}")));
        }
        let in_zone = region.nodes.iter().filter(|it| zone == Some(&it.zone)).map(|it| it.node_id);
        let mut stopped = BTreeSet::from_iter(in_zone);
        if zone.is_some() && stopped.is_empty() {
            return Err(Failure::Usage("no node of this region is in that zone".to_owned()));
        }
        stopped.extend(named);
        let risks = region.risks_of_stop(&stopped);
        if risks.is_empty() {
            writeln!(io.err, "every shard keeps its majority")?;
            return Ok(Exit::Ok);
        }
        if let Some(waiting) = &mut waiting {
            waiting.report(risks.iter().map(|it| format!("waiting  {it}")).collect(), io)?;
            if waiting.next_poll().await {
                continue;
            }
        }
        let text = format!("it is not safe to stop these nodes: {}", risks.join("; "));
        return Err(Failure::Unsafe(text));
    }
}

/// The state of a node that `--wait` waits for.
#[derive(Clone, Copy)]
enum Goal {
    Drained(u64),
    Removed(u64),
}

impl Goal {
    /// Why a shard of a region with these nodes has not reached the goal; `None` if it has. For a
    /// removal, only where every node has every shard.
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

    fn progress(self, shards: &[v1::Shard], nodes: &[v1::Node]) -> Progress {
        summarize(shards.iter().map(|shard| (shard.shard, self.obstacle(shard, nodes))))
    }

    /// `None` if the contacted node cannot tell.
    async fn poll(self, admin: &Admin) -> Result<Option<Progress>, Error> {
        let (shards, cluster, placement) =
            tokio::try_join!(admin.list_shards(), admin.cluster(), placement::read(admin))?;
        // A new node may know only the first nodes of its region, and a removed one is outdated.
        let is_member = cluster.nodes.iter().any(|it| it.node_id == cluster.node_id);
        Ok(is_member.then(|| match (self, placement) {
            (Self::Removed(node), Some(placement)) => removal(node, &placement),
            _ => self.progress(&shards, &cluster.nodes),
        }))
    }
}

/// Whether a goal is reached, and the lines that report the progress.
type Progress = (bool, Vec<String>);

/// The progress of a node's removal from a region with placement.
fn removal(node: u64, placement: &v1::GetPlacementResponse) -> Progress {
    let obstacle = |shard: &v1::ShardPlacement| {
        let lists = [&shard.hosts, &shard.next, &shard.voters, &shard.learners];
        if !lists.iter().any(|nodes| nodes.contains(&node)) {
            return shard.voters.is_empty().then(|| "there is no leader".to_owned());
        }
        Some(match placement.blocked.iter().find(|it| it.shard == shard.shard) {
            Some(blocked) => blocked.reason.clone(),
            None if shard.waits_for.is_empty() => format!("node {node} still has a replica"),
            None => shard.waits_for.clone(),
        })
    };
    let (have_moved, lines) = summarize(placement.shards.iter().map(|it| (it.shard, obstacle(it))));
    (have_moved && placement.nodes.iter().all(|it| it.node_id != node), lines)
}

/// Takes each shard with what it waits for.
fn summarize(shards: impl ExactSizeIterator<Item = (u32, Option<String>)>) -> Progress {
    let (count, mut waiting) = (shards.len(), BTreeMap::<String, Vec<String>>::new());
    for (shard, obstacle) in shards {
        if let Some(obstacle) = obstacle {
            waiting.entry(obstacle).or_default().push(shard.to_string());
        }
    }
    let moved = count - waiting.values().map(Vec::len).sum::<usize>();
    let mut lines = vec![format!("moved    {moved} of {count} shards")];
    for (obstacle, shards) in &waiting {
        let noun = if shards.len() == 1 { "shard" } else { "shards" };
        lines.push(format!("waiting  {noun} {}: {obstacle}", shards.join(", ")));
    }
    (waiting.is_empty(), lines)
}

/// Waits until all shards have reached the goal, and reports the progress and what it waits for.
async fn wait(
    admin: &Admin,
    goal: Goal,
    mut waiting: Waiting,
    io: &mut Io,
) -> Result<Exit, Failure> {
    loop {
        // The contacted node may be the one that leaves.
        let failed = |error| Some((false, vec![format!("waiting  {error}")]));
        if let Some((is_done, lines)) = goal.poll(admin).await.unwrap_or_else(failed) {
            waiting.report(lines, io)?;
            if is_done {
                return Ok(Exit::Ok);
            }
        }
        if !waiting.pause("ctl node list", io).await? {
            return Ok(Exit::Unavailable);
        }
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
    zone: &'a str,
    leaving: bool,
    replicas: u32,
}

fn print_nodes<'a>(
    nodes: &'a [v1::Node],
    shards: &[v1::Shard],
    shares: &[v1::NodePlacement],
    format: Format,
    out: &mut dyn Write,
) -> std::io::Result<()> {
    let count = |has: &dyn Fn(&v1::Shard) -> bool| {
        u32::try_from(shards.iter().filter(|shard| has(shard)).count()).unwrap_or(u32::MAX)
    };
    let json = |node: &'a v1::Node| {
        let id = node.node_id;
        let shards_voting = count(&|shard| shard.voters.contains(&id));
        let shards_learning = count(&|shard| shard.learners.contains(&id));
        let share = shares.iter().find(|it| it.node_id == id);
        NodeJson {
            node_id: id.to_string(),
            client_address: &node.client_address,
            raft_address: &node.raft_address,
            state: node.state().as_str_name(),
            drained: node.drained,
            shards_led: count(&|shard| shard.leader_node_id == id),
            shards_voting,
            shards_learning,
            zone: &node.zone,
            leaving: node.leaving,
            replicas: share.map_or(shards_voting + shards_learning, |it| it.replicas),
        }
    };
    let rows: Vec<_> = nodes.iter().map(json).collect();
    if format.is_json() {
        return json_list(out, format, "nodes", &rows);
    }
    let row = |it: &NodeJson<'_>| {
        let state = label(it.state, "NODE_STATE_");
        let state = if it.leaving { format!("{state}, leaving") } else { state };
        [
            it.node_id.clone(),
            it.client_address.to_owned(),
            it.raft_address.to_owned(),
            if it.drained { format!("{state}, drained") } else { state },
            it.shards_led.to_string(),
            it.shards_voting.to_string(),
            it.shards_learning.to_string(),
            it.replicas.to_string(),
            it.zone.to_owned(),
        ]
    };
    let header =
        ["NODE", "CLIENTS", "NODES", "STATE", "LEADS", "VOTES", "LEARNS", "REPLICAS", "ZONE"];
    table_with_optional(out, header, rows.iter().map(row), &["ZONE"])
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
    fn a_removal_waits_only_for_the_shards_of_its_node_and_then_for_the_roster() {
        let shard = |shard, hosts: [u64; 3]| v1::ShardPlacement {
            shard,
            hosts: hosts.into(),
            voters: hosts.into(),
            ..Default::default()
        };
        let mut placement = v1::GetPlacementResponse {
            nodes: vec![v1::NodePlacement { node_id: 3, ..Default::default() }],
            shards: vec![shard(0, [4, 5, 6]), shard(1, [1, 2, 3])],
            blocked: vec![v1::BlockedMove { shard: 1, reason: "no room".to_owned() }],
            ..Default::default()
        };
        assert_eq!(
            removal(3, &placement).1,
            ["moved    1 of 2 shards", "waiting  shard 1: no room"]
        );
        placement.shards[1] = shard(1, [1, 2, 6]);
        assert!(!removal(3, &placement).0);
        placement.nodes.clear();
        assert!(removal(3, &placement).0);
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
