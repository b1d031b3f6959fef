//! Treats a member whose disk is nearly full like one that is down, as far as the others suffice.
//!
//! While the voters with room are a majority, the leader *withholds* entries and snapshots from a full member, and
//! retains no log for it. The member still gets heartbeats and votes, but serves nothing. Without such a majority, the
//! shard refuses to grow (`tombolo-shard`), and full members get entries, so that deletions commit: those that a majority
//! needs, and all that have little to catch up.
//!
//! Not here: measuring the disks and moving replicas away (`tombolo-shard`, [`tombolo_core::allocator`]).

use std::collections::BTreeSet;

use openraft::RaftMetrics;
use tombolo_core::NodeId;

use crate::group::Group;
use crate::reads::has_majority;
use crate::types::{StoredMembership, TypeConfig};

/// The part of its reserve that a full member may spend on catching up.
const BACKLOG_BYTES_MAX: u64 = 16 << 20;

/// The nodes of a region that cannot store more.
#[derive(Clone, Debug, Default)]
pub struct Disks {
    pub full: BTreeSet<u64>,
    pub silent: BTreeSet<u64>,
    /// Groups and full members that are treated as if the others had no majority.
    pub needed: BTreeSet<(u64, u64)>,
}

impl Disks {
    fn has_room(&self, members: &StoredMembership, also_full: Option<u64>) -> bool {
        has_majority(members, |it| {
            !self.full.contains(it) && !self.silent.contains(it) && also_full != Some(*it)
        })
    }

    /// Whether a leader with these metrics withholds entries from a member.
    pub(crate) fn withholds(
        &self,
        leader: &RaftMetrics<TypeConfig>,
        log: &tombolo_raftlog::Group,
        member: u64,
    ) -> bool {
        let members = &leader.membership_config;
        if !self.full.contains(&member) || member == leader.id {
            return false;
        } else if self.has_room(members, None) && !self.needed.contains(&(log.id(), member)) {
            return true;
        }
        let matched = |node| Some(leader.replication.as_ref()?.get(&node)?.as_ref()?.index);
        let is_preferred = |&node: &u64| {
            let is_ahead = node == leader.id || (matched(member), member) < (matched(node), node);
            !self.silent.contains(&node) && (is_ahead || !self.full.contains(&node))
        };
        let is_needed =
            members.voter_ids().any(|it| it == member) && !has_majority(members, is_preferred);
        let purged = log.state().purged.map_or(0, |it| it.index);
        !is_needed
            && matched(member)
                .is_some_and(|it| it < purged || BACKLOG_BYTES_MAX < log.bytes_after(it))
    }
}

impl Group {
    /// Tells all groups of this node.
    pub fn observe_disks(&self, disks: Disks) {
        *self.transport().disks.write() = disks;
    }

    /// A member whose disk is nearly full, unless the voters with room are a majority.
    pub fn voter_without_room(&self, is_own_full: bool) -> Option<NodeId> {
        let (members, own) = (self.latest_members(), is_own_full.then(|| self.node().0));
        let disks = self.transport().disks.read();
        let other =
            || members.voter_ids().find(|it| disks.full.contains(it) && *it != self.node().0);
        own.or_else(other).filter(|_| !disks.has_room(&members, own)).map(NodeId)
    }

    /// Whether this leader withholds entries from a member.
    pub(crate) fn withholds(&self, member: u64) -> bool {
        let disks = self.transport().disks.read();
        disks.full.contains(&member) && disks.withholds(&self.raft_metrics(), self.log(), member)
    }

    /// Whether the leader withholds entries from this replica.
    pub fn is_withheld(&self) -> bool {
        self.replica().contact.is_withheld() && !self.leadership().borrow().is_leader
    }
}
