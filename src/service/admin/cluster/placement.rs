//! `ClusterService.GetPlacement`: the roster, the reports of the nodes, and what the allocator makes of
//! both.

use std::collections::{BTreeMap, BTreeSet};

use tombolo_control::Control;
use tombolo_core::{
    NodeId, ShardId,
    allocator::{Blocker, Survey, plan},
    roster::{Hosts, Roster},
};
use tombolo_proto::v1 as pb;
use tombolo_shard::catalog::Node;

use super::{numbers, replicas};

/// Describes the placement without calling other nodes.
pub(crate) fn describe(control: &Control) -> pb::GetPlacementResponse {
    let (roster, survey) = (control.shards.roster(), control.placement.survey_region());
    let view = View { control, roster: &roster, survey: &survey };
    let planned = plan(&roster, &survey);
    let rows: Vec<_> = control.shards.ids().map(|id| view.shard(id)).collect();
    let nodes = view.nodes(&rows);
    let moves: Vec<_> =
        roster.placement.shards.iter().flat_map(|(&id, hosts)| view.moves(id, hosts)).collect();
    let stable = view.is_current()
        && !roster.is_splitting()
        && planned.roster.is_none()
        && planned.blocked.is_empty()
        && moves.is_empty()
        && rows.iter().all(|row| row.waits_for.is_empty())
        && nodes.iter().all(|node| !node.leaving && node.stale_replicas == 0);
    let blocked = |(shard, blocker): (ShardId, Blocker)| pb::BlockedMove {
        shard: shard.0.into(),
        reason: blocker.to_string(),
    };
    pb::GetPlacementResponse {
        placed: roster.is_placed(),
        replicas: if roster.is_placed() { roster.placement.replicas } else { 0 },
        paused: roster.placement.is_paused,
        stable,
        nodes,
        shards: rows,
        moves,
        blocked: planned.blocked.into_iter().map(blocked).collect(),
        roster_version: roster.version,
        splitting: roster.is_splitting(),
    }
}

struct View<'a> {
    control: &'a Control,
    roster: &'a Roster,
    survey: &'a Survey,
}

impl View<'_> {
    /// Whether nothing shows that the roster is outdated, or about to get its first hosts.
    fn is_current(&self) -> bool {
        let mut groups = self.survey.shards.values().flatten();
        self.roster.nodes.contains_key(&self.control.shards.topology().node)
            && self.roster.is_placed()
            && groups.all(|group| group.roster_version <= self.roster.version)
    }

    fn shard(&self, id: ShardId) -> pb::ShardPlacement {
        let mut row = pb::ShardPlacement {
            shard: id.0.into(),
            leader_node_id: self.control.placement.working_leader(id).map_or(0, |leader| leader.0),
            hosts: numbers(&self.roster.hosts(id)),
            next: self.roster.next(id).map(numbers).unwrap_or_default(),
            catalog: id == self.survey.catalog,
            ..Default::default()
        };
        (row.sealed, row.starting) = replicas::split_state(self.control, id);
        if let Some(Some(group)) = self.survey.shards.get(&id) {
            (row.voters, row.learners) = (numbers(&group.voters), numbers(&group.learners));
            row.bytes = group.bytes;
        }
        let blocker = if self.roster.is_placed() {
            self.survey.check_settled(self.roster, id).err()
        } else {
            let local = replicas::describe(self.control, id);
            (row.voters, row.learners) = (local.voters, local.learners);
            row.hosts =
                self.control.shards.topology().nodes().iter().map(|node| node.id.0).collect();
            self.unplaced_blocker(&row)
        };
        row.waits_for = blocker.map(|it| it.to_string()).unwrap_or_default();
        row
    }

    /// What a shard waits for while every node has it.
    fn unplaced_blocker(&self, row: &pb::ShardPlacement) -> Option<Blocker> {
        let voters: BTreeSet<NodeId> = row.voters.iter().copied().map(NodeId).collect();
        let members: BTreeSet<&u64> = row.voters.iter().chain(&row.learners).collect();
        let agrees = self.roster.voters(&voters) == voters && row.hosts.iter().eq(members);
        let silent =
            row.hosts.iter().copied().map(NodeId).find(|&it| !self.control.placement.responds(it));
        let leaderless = (row.leader_node_id == 0).then_some(Blocker::NoLeader);
        leaderless.or(silent.map(Blocker::Silent)).or((!agrees).then_some(Blocker::Changing))
    }

    fn nodes(&self, rows: &[pb::ShardPlacement]) -> Vec<pb::NodePlacement> {
        let all = self.control.shards.topology().nodes();
        let mut nodes: BTreeMap<_, _> = all.iter().map(|it| (it.id.0, self.node(it))).collect();
        let everywhere: Vec<u64> = nodes.keys().copied().collect();
        for row in rows {
            for &host in if row.catalog { &everywhere } else { &row.hosts } {
                nodes.entry(host).and_modify(|node| {
                    node.replicas += 1;
                    node.bytes = node.bytes.saturating_add(row.bytes);
                });
            }
            nodes.entry(row.leader_node_id).and_modify(|node| node.leaders += 1);
        }
        nodes.into_values().collect()
    }

    /// A node without its share of the shards.
    fn node(&self, &Node { id, is_drained, .. }: &Node) -> pb::NodePlacement {
        let status = self.survey.nodes.get(&id).cloned().unwrap_or_default();
        let stale = status.replicas.iter().filter(|shard| !self.roster.names(**shard, id)).count();
        let stale = if self.control.placement.responds(id) { stale } else { 0 };
        pb::NodePlacement {
            node_id: id.0,
            zone: self.roster.zone(id).map(str::to_owned).or(status.zone).unwrap_or_default(),
            leaving: self.roster.is_leaving(id),
            drained: is_drained,
            responds: self.control.placement.responds(id),
            down: self.roster.is_placed() && self.survey.is_down(self.roster, id),
            disk_bytes: status.disk_bytes,
            disk_free_bytes: status.disk_free_bytes.min(status.disk_bytes),
            stale_replicas: stale.try_into().unwrap_or(u32::MAX),
            ..Default::default()
        }
    }

    fn moves(&self, id: ShardId, hosts: &Hosts) -> Vec<pb::ReplicaMove> {
        let count = hosts.departing().count().max(hosts.arriving().count());
        let status = hosts.next.as_ref().and_then(|_| self.control.shards.status_of(id));
        let waits_for = status
            .as_ref()
            .map_or_else(|| Blocker::NoLeader.to_string(), |it| it.waits_for.clone());
        let (mut departing, mut arriving) = (hosts.departing(), hosts.arriving());
        let describe = |_| {
            let (from, to) = (departing.next(), arriving.next());
            let total_bytes = to.map_or(0, |_| self.survey.bytes(id));
            let copied = |to| match status.as_ref().and_then(|it| it.group.copied_bytes.get(&to)) {
                Some(&bytes) => bytes.min(total_bytes),
                None if self.survey.is_live(to, id) => total_bytes,
                None => 0,
            };
            pb::ReplicaMove {
                shard: id.0.into(),
                from_node_id: from.map_or(0, |node| node.0),
                to_node_id: to.map_or(0, |node| node.0),
                copied_bytes: to.map_or(0, copied),
                total_bytes,
                waits_for: waits_for.clone(),
            }
        };
        (0..count).map(describe).collect()
    }
}
