//! Keeps a copy of a region from taking the place of its stopped original: the setting `moved_from`.
//!
//! Such a copy differs from a region that has moved in nothing that a node could observe. So a node at a new address
//! needs the word of its region, or of an operator.
//!
//! Invariants:
//! * A refused node has changed neither its roster nor another node, so it can still be [detached](crate::detach).
//! * `moved_from` names an address that the move removes from the roster. So a later copy gains nothing from it.
//!
//! Not here: a copy whose original runs ([`crate::original`]).

use futures::future::join_all;
use tombolo_core::{
    MemberState, Members, NodeId, RegionId,
    roster::{Roster, RosterNode},
};
use tombolo_net::Security;

use crate::{config::Config, detach, original, refusal::refuse};

/// A new address of this node, which neither its region nor an operator has accepted.
pub(crate) struct UnconfirmedMove {
    /// An address in the roster that this node has left.
    from: String,
}

impl UnconfirmedMove {
    pub(crate) async fn find(
        config: &Config,
        roster: &Roster,
        security: &Security,
    ) -> Option<Self> {
        let (own, new) = (NodeId(config.node_id), config.local_node()?);
        let former = &roster.nodes.get(&own)?.addresses;
        let pairs = [(&former.raft, &new.raft), (&former.link, &new.link)];
        let (from, _) = pairs.into_iter().find(|(former, new)| former != new)?;
        // An address that this node keeps would stay in the roster.
        let named = config.moved_from.as_ref().filter(|&named| !pairs.contains(&(named, named)));
        let is_named = |node: &RosterNode| {
            named
                .is_some_and(|named| *named == node.addresses.raft || *named == node.addresses.link)
        };
        // A region that only dials has no address by which the others know it.
        if roster.nodes.values().any(is_named)
            || config.replication.dial_only
            || detach::is_unfinished(config)
        {
            return None;
        }
        let has_stayed = async |(&id, node): (&NodeId, &RosterNode)| {
            let found = original::directory_at(config, security, id, &node.addresses.raft).await;
            found.is_some_and(|found| found.is_empty() || found == node.directory)
        };
        let others = roster.nodes.iter().filter(|(id, _)| **id != own);
        let answers = join_all(others.map(has_stayed)).await;
        // Copies of the stopped nodes must not make a majority with those that still run.
        let is_accepted = 2 * answers.iter().filter(|&&stayed| stayed).count() > answers.len();
        (!is_accepted).then(|| Self { from: from.clone() })
    }

    /// Fails if the configuration or `members`, from the catalog's shard, has a region that a copy could harm.
    pub(crate) fn check(&self, config: &Config, members: &Members) -> anyhow::Result<()> {
        let own = config.local_region().map(|region| RegionId(region.number));
        let configured = config.regions.iter().map(|region| RegionId(region.number));
        let mut regions = configured.chain(members.iter().map(|(region, _)| region));
        if regions.all(|id| Some(id) == own || members.get(id).state == MemberState::Removed) {
            return Ok(());
        }
        refuse!(
            "node {} of region `{}` has a new address, and most other nodes of the region do not run at \
             their known addresses, so it may be a copy whose writes would reach the other regions; if it is \
             a copy, set `detach_as` to a new name; if only this node has moved, start the others first; if \
             the region has moved, stop its old machines for good, and set moved_from = \"{}\" on its nodes",
            config.node_id,
            config.region,
            self.from
        )
    }
}
