//! Decides which replicas move.
//!
//! [`plan`] derives the next roster from the present one and from what the nodes report. It remembers
//! nothing, so a new leader of the catalog's shard continues where the last one stopped, and every node
//! can tell which moves are blocked. It ends the moves that are done or hopeless, and then begins
//! others, in this order:
//!
//! 1. Each shard gets its number of hosts, and lost hosts are replaced; shards with the fewest live
//!    ones come first.
//! 2. Each shard is spread over the zones.
//! 3. Leaving nodes are emptied, and full ones give replicas away, one at a time.
//! 4. The nodes get equal numbers of replicas. While shards split, only large differences count.
//!
//! Invariants:
//! * No move lowers the number of live hosts, except to reach a smaller number of replicas or nodes.
//! * Moves come to an end: step 4 never worsens the spread, lowers the sum of the squares of the nodes'
//!   counts, and ignores load.
//! * An outdated report can cause a needless move, but no loss: a shard's leader checks every change
//!   of its group (`tombolo-consensus`).

mod balance;
mod planner;
mod survey;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use self::planner::Planner;
pub use self::survey::{GroupReport, Limits, NodeStatus, Survey};
use crate::{
    id::{NodeId, ShardId},
    roster::{Hosts, Roster, RosterError, is_zone},
};

/// The result of one run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// `None` if nothing changes.
    pub roster: Option<Roster>,
    /// The shards that need a move which cannot begin.
    pub blocked: BTreeMap<ShardId, Blocker>,
}

/// Why a shard cannot move, or is not yet on its hosts.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Blocker {
    #[error("placement is paused")]
    Paused,
    #[error("it has no leader")]
    NoLeader,
    #[error("too few of its future hosts respond for a majority")]
    NoMajority,
    #[error("no other node can take a replica: add one, or start those that are down")]
    NoNode,
    #[error("no node has room")]
    NoRoom,
    #[error("no node in zone {0} has room")]
    NoRoomInZone(String),
    #[error("node {0} has no room")]
    Full(NodeId),
    #[error("node {0} does not respond")]
    Silent(NodeId),
    #[error("node {0} is drained")]
    Drained(NodeId),
    #[error("node {0} is leaving")]
    Leaving(NodeId),
    #[error("node {0} does not have the data yet")]
    NoData(NodeId),
    #[error("its members are being changed")]
    Changing,
    #[error("it is moving already")]
    Moving,
    #[error("it is being split")]
    Splitting,
    #[error("node {0} does not host it")]
    NoHost(NodeId),
    #[error("node {0} hosts it already")]
    IsHost(NodeId),
    #[error("zone {0} would have too many of its replicas")]
    Crowded(String),
    #[error("the shards get their hosts when all of them have a leader")]
    NotPlaced,
}

/// Ends and begins moves.
pub fn plan(roster: &Roster, survey: &Survey) -> Plan {
    if roster.version == 0 {
        return Plan::default();
    }
    let Some(mut next) = placed(roster, survey) else { return Plan::default() };
    record_zones(&mut next, survey);
    end_moves(&mut next, survey);
    remove_empty_nodes(&mut next, survey);
    let (next, blocked) = Planner::new(next, survey).run();
    Plan { roster: Some(next).filter(|next| next.placement != roster.placement), blocked }
}

/// Adds hosts to the `first` roster of a region whose nodes have only the catalog's shard. They are among the nodes that
/// respond. `None` if a node has another shard.
pub fn with_first_hosts(first: &Roster, survey: &Survey) -> Option<Roster> {
    let mut replicas = survey.nodes.values().flat_map(|status| &status.replicas);
    if replicas.any(|shard| *shard != survey.catalog) {
        return None;
    }
    let voters = first.nodes.keys().copied().collect();
    let mut placed = first.place(survey.shards.keys().copied(), survey.catalog, &voters);
    placed.version = first.version;
    // Zones count only if every node has one.
    placed.nodes.retain(|&node, _| survey.responds(node));
    record_zones(&mut placed, survey);
    Some(Roster { nodes: first.nodes.clone(), ..Planner::new(placed, survey).keep_best_hosts() })
}

/// Begins the move that an operator asks for. `None` if it is running already.
///
/// # Errors
/// If it is impossible, or would worsen the shard's spread over the zones.
pub fn move_replica(
    roster: &Roster,
    survey: &Survey,
    shard: ShardId,
    (from, to): (NodeId, NodeId),
) -> Result<Option<Roster>, RosterError> {
    if roster.version == 0 {
        return Err(RosterError::NotFounded);
    }
    let refused = |blocker| RosterError::CannotMove { shard, blocker };
    if roster.is_placed() && survey.awaits_replacement(roster, shard) {
        return Err(refused(Blocker::Splitting));
    }
    let hosts = roster.placement.shards.get(&shard).ok_or(refused(Blocker::NotPlaced))?;
    roster.get(to)?;
    if hosts.departing().eq([from]) && hosts.arriving().eq([to]) {
        return Ok(None);
    }
    if hosts.next.is_some() {
        return Err(refused(Blocker::Moving));
    }
    if !hosts.contains(from) {
        roster.get(from)?;
        return Err(refused(Blocker::NoHost(from)));
    }
    let next = Planner::new(roster.clone(), survey).check_move(shard, from, to).map_err(refused)?;
    Ok(Some(roster.with_move(shard, next)))
}

/// Ends a shard's move with its former hosts. `None` if it is not moving.
///
/// # Errors
/// If a new host may vote already.
pub fn cancel_move(
    roster: &Roster,
    survey: &Survey,
    shard: ShardId,
) -> Result<Option<Roster>, RosterError> {
    let Some(hosts) = roster.placement.shards.get(&shard).filter(|it| it.next.is_some()) else {
        return Ok(None);
    };
    let group =
        survey.group(shard).ok_or(RosterError::CannotMove { shard, blocker: Blocker::NoLeader })?;
    // After an outdated report, the shard's leader only has to move the replica back.
    if hosts.arriving().any(|node| group.voters.contains(&node)) {
        return Err(RosterError::HasMoved(shard));
    }
    Ok(Some(roster.with_hosts(shard, hosts.present.clone())))
}

/// The next version of the roster, with all nodes as hosts. No group is founded afterwards, so all must exist.
fn placed(roster: &Roster, survey: &Survey) -> Option<Roster> {
    if roster.is_placed() {
        return Some(roster.changed(|_| {}));
    }
    let catalog = survey.group(survey.catalog).filter(|group| !group.is_changing)?;
    let place = || roster.place(survey.shards.keys().copied(), survey.catalog, &catalog.voters);
    survey.shards.values().all(Option::is_some).then(place)
}

/// A node that starts without a zone keeps its last one.
fn record_zones(roster: &mut Roster, survey: &Survey) {
    for (&node, status) in survey.nodes.iter().filter(|(node, _)| survey.responds(**node)) {
        if let Some(zone) = status.zone.as_ref().filter(|zone| is_zone(zone))
            && roster.nodes.contains_key(&node)
        {
            roster.placement.zones.insert(node, zone.clone());
        }
    }
}

fn end_moves(roster: &mut Roster, survey: &Survey) {
    let outcome = |(&shard, hosts): (&ShardId, &Hosts)| {
        let next = hosts.next.as_ref()?;
        if is_done(roster, survey, shard, hosts) {
            return Some((shard, next.clone()));
        }
        is_hopeless(roster, survey, shard, hosts).then(|| (shard, hosts.present.clone()))
    };
    let ended: Vec<_> = roster.placement.shards.iter().filter_map(outcome).collect();
    for (shard, hosts) in ended {
        roster.end_move(shard, hosts);
    }
}

fn is_done(roster: &Roster, survey: &Survey, shard: ShardId, hosts: &Hosts) -> bool {
    // An earlier report may show the same members from before a move in the other direction.
    survey.group(shard).is_some_and(|group| {
        let has_data = |node| group.voters.contains(&node) || survey.is_live(node, shard);
        hosts.since <= group.roster_version
            && group.agrees_with(roster, shard)
            && hosts.arriving().all(has_data)
    })
}

fn is_hopeless(roster: &Roster, survey: &Survey, shard: ShardId, hosts: &Hosts) -> bool {
    // Without a report, the group may have changed already.
    let Some(group) = survey.group(shard) else { return false };
    let cannot_finish = |node| {
        // A copy that has begun uses the free space itself.
        let is_refused = group.copied_bytes.get(&node) == Some(&0);
        let is_full = survey.nodes.get(&node).is_some_and(|it| {
            let room = it.disk_free_bytes.saturating_sub(it.reserve_bytes);
            is_refused && room <= group.bytes
        });
        let needs_room = !roster.is_everywhere(shard) && !survey.is_live(node, shard);
        survey.is_given_up(node)
            || roster.is_leaving(node)
            || survey.is_full(node)
            || (is_full && needs_room)
    };
    let voters = roster.voters_among(hosts.target(), &group.voters);
    let is_lost = |node: &&NodeId| !roster.nodes.contains_key(node) || survey.is_given_up(**node);
    hosts.arriving().filter(|node| !group.voters.contains(node)).any(cannot_finish)
        || voters.difference(&group.voters).any(|node| is_lost(&node))
        || voters.len() <= 2 * voters.iter().filter(is_lost).count()
}

/// A leaving node stays while it could lead a shard, or has a replica to drop, because the others
/// reject a removed one.
fn remove_empty_nodes(roster: &mut Roster, survey: &Survey) {
    for node in roster.placement.leaving.clone() {
        let is_needed = |&shard: &ShardId| {
            roster.hosts_entry(shard).is_some_and(|hosts| hosts.contains(node))
                || (shard != survey.catalog && survey.is_live(node, shard))
                || survey.group(shard).is_some_and(|it| it.voters.contains(&node))
        };
        if !roster.placement.shards.keys().chain(survey.shards.keys()).any(is_needed) {
            roster.forget(node);
        }
    }
}
