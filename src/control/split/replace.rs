//! Replaces sealed parents by their children in the roster.

use std::collections::BTreeSet;

use tokio::time::Instant;
use tombolo_core::{NodeId, ShardId, allocator::GroupReport, roster::Roster};
use tombolo_shard::Shards;

use super::{ShardSplit, SplitPhase, SplitStep, Splits, seal::is_absent};
use crate::placement::{NodesError, Placement};

impl Splits {
    /// The nodes whose next report may let this one flush for a seal, or seal or replace a shard.
    pub fn awaited_nodes(&self) -> BTreeSet<NodeId> {
        let shards = &self.shards;
        let (roster, mut own) = (shards.roster(), self.own_reports());
        own.retain(|&id, split| {
            let leads = shards.replica(id).is_ok_and(|it| it.is_leader());
            (leads || !split.is_flushed)
                && split.phase == SplitPhase::Prepared
                && (split.waits_for.is_none() || split.awaits_flushes)
        });
        let awaited = own.into_keys().chain(to_replace(shards, &roster));
        awaited
            .flat_map(|id| roster.hosts(id))
            .filter(|&node| self.placement.responds(node))
            .collect()
    }

    /// Replaces the parents whose children are running, if this node leads the catalog's shard.
    ///
    /// # Errors
    /// See [`crate::Placement::change_roster`].
    pub async fn replace_parents(&self) -> Result<(), NodesError> {
        let shards = &self.shards;
        for parent in to_replace(shards, &shards.roster()) {
            let Some(children) = shards.topology().tree().children(parent) else { continue };
            let [Some(first), Some(second)] = children.map(|it| running_voters(self, parent, it))
            else {
                continue;
            };
            if self.begin(SplitStep::Replace).is_err() {
                break;
            }
            let replace = |roster: &Roster| {
                let next = roster.replace_parent(parent, [&first, &second]);
                Ok((next.is_some(), next))
            };
            if self
                .placement
                .change_roster(Instant::now() + Placement::CHANGE_TIMEOUT, replace)
                .await?
            {
                tombolo_log::info!(shard = %parent, children = ?children.map(|it| it.0), "a shard has split");
                if !shards.roster().is_splitting() {
                    tombolo_log::info!(
                        shards = shards.wanted_count(),
                        "this region has split its shards"
                    );
                }
            }
        }
        Ok(())
    }
}

fn to_replace(shards: &Shards, roster: &Roster) -> Vec<ShardId> {
    let (known, leads) = (shards.topology().splits.map(), shards.catalog_shard().is_leader());
    roster.to_split().filter(|&id| leads && known.has_split(id)).collect()
}

/// The voters of a child that has committed an entry. `None` while a voter or a host is about to build it,
/// because without the parent it would need a snapshot.
fn running_voters(splits: &Splits, parent: ShardId, child: ShardId) -> Option<BTreeSet<NodeId>> {
    let shards = &splits.shards;
    let group = shards.status_of(child).filter(|it| !it.group.is_changing)?.group;
    let parent_group = shards.status_of(parent).map(|it| it.group);
    let is_building = |&node: &NodeId| {
        let replicas = splits.placement.node_status(node).unwrap_or_default().replicas;
        let report = splits.report(node, parent);
        report.is_some_and(|it| will_build(node, &it, parent_group.as_ref()))
            && replicas.contains(&parent)
            && !replicas.contains(&child)
            && !is_absent(splits, node)
    };
    let is_awaited = group.voters.union(&shards.roster().hosts(parent)).any(is_building);
    (!is_awaited).then_some(group.voters)
}

/// Whether the node with this report gets to the children without help.
fn will_build(node: NodeId, report: &ShardSplit, parent: Option<&GroupReport>) -> bool {
    if report.phase == SplitPhase::Sealed {
        return report.waits_for.is_none();
    }
    // A change of members may follow the seal in the log. A node that it removes may never get the seal.
    parent.is_none_or(|it| it.voters.contains(&node) || it.learners.contains(&node))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_has_left_the_parent_without_the_seal_is_not_awaited() {
        let (voters, learners) = ([NodeId(1)].into(), [NodeId(2)].into());
        let parent = GroupReport { voters, learners, ..GroupReport::default() };
        let awaited = |phase| {
            let report = ShardSplit { phase, ..ShardSplit::default() };
            [1, 2, 3].map(|node| will_build(NodeId(node), &report, Some(&parent)))
        };
        assert_eq!(awaited(SplitPhase::Prepared), [true, true, false]);
        assert_eq!(awaited(SplitPhase::Sealed), [true; 3]);
    }
}
