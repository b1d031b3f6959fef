//! Admits a node without encryption, in two changes of the roster.
//!
//! The first withdraws the statement that all nodes are encrypted. The second follows a new read of the
//! policies, which therefore finds each one that a shard may still record.

use tokio::time::Instant;
use tombolo_core::{
    NamespaceId, NodeId,
    policy::{Progress, ShardProgress, Stage},
    roster::{Roster, RosterError},
};
use tombolo_shard::{
    Shards,
    catalog::{CatalogPolicy, DeletedNamespace},
};

use super::{NodesError, Placement};

/// Limit on the changes of the roster for one admission. It may record encryption again in between.
const CHANGES_MAX: usize = 8;

impl Placement {
    /// Admits a node that does not encrypt its files, if `admit` does.
    ///
    /// # Errors
    /// As [`Self::change_roster`], and if a namespace requires encryption.
    pub async fn admit_unencrypted(
        &self,
        deadline: Instant,
        admit: impl Fn(&Roster) -> Result<(NodeId, Option<Roster>), RosterError>,
    ) -> Result<NodeId, NodesError> {
        let shards = &self.shards;
        let change = |roster: &Roster| {
            let (node, next) = admit(roster)?;
            if roster.nodes.contains_key(&node) && !roster.is_encrypted {
                return Ok((Ok(Some(node)), next));
            }
            if let Err(error) = shards.reload_catalog() {
                return Ok((Err(error), None));
            }
            if let Some(name) = held_namespace(shards) {
                return Err(RosterError::NotEncrypted(name));
            }
            if !roster.is_encrypted {
                return Ok((Ok(Some(node)), next));
            }
            match unerased_namespace(shards) {
                Some(name) => Err(RosterError::NotErased(name)),
                None => Ok((Ok(None), Some(roster.without_encryption()))),
            }
        };
        for _ in 0..CHANGES_MAX {
            if let Some(node) = self.change_roster(deadline, &change).await?? {
                return Ok(node);
            }
        }
        Err(NodesError::Busy)
    }
}

/// A namespace that requires encryption, and that this region holds. While the region is restored or
/// recovered, its catalog may lack a policy that its shards have recorded.
fn held_namespace(shards: &Shards) -> Option<String> {
    let topology = shards.topology();
    let (view, recorded) = (topology.policies.current(), shards.catalog_shard().store().policies());
    let listed = view.namespaces.values().map(|it| &it.policy.version);
    let mut versions = listed.chain(recorded.values().map(|it| it.version()));
    versions.find(|it| it.needs_encryption_in(topology.region)).map(|it| name(shards, it.namespace))
}

/// A namespace that requires encryption, and may still be in this former holder's logs and snapshots.
fn unerased_namespace(shards: &Shards) -> Option<String> {
    let topology = shards.topology();
    let (view, tree) = (topology.policies.current(), topology.tree());
    let region = topology.region(topology.region)?;
    let is_purged = |it: &Progress| {
        !it.has_erased(tree) || (!it.nodes.is_empty() && it.is_purged_everywhere(tree))
    };
    let is_leaving = |CatalogPolicy { policy, progress, .. }: &CatalogPolicy| {
        let Some(&since) = policy.version.leavers.get(&region.id) else { return false };
        let is_absent = |it: &ShardProgress| it.stage == Stage::Absent && since <= it.stamp.version;
        let erased = progress.get(&region.id);
        let erased = erased.filter(|it| it.all(tree, region.member().incarnation, is_absent));
        policy.version.settings.require_encryption && !erased.is_some_and(is_purged)
    };
    let is_deleting = |it: &DeletedNamespace| {
        it.required_encryption && !it.erased_in(topology, &region).is_some_and(is_purged)
    };
    let left = view.namespaces.iter().filter(|(_, it)| is_leaving(it)).map(|(id, _)| *id);
    let deleted = view.deleted.iter().filter(|(_, it)| is_deleting(it)).map(|(id, _)| *id);
    left.chain(deleted).next().map(|id| name(shards, id))
}

fn name(shards: &Shards, id: NamespaceId) -> String {
    let view = shards.topology().policies.current();
    let listed = shards.catalog().current().with_id(id).map(|it| it.name.clone());
    let deleted = || view.deleted.get(&id).map(|it| it.deletion.name.clone());
    listed.or_else(deleted).unwrap_or_else(|| format!("#{}", id.0))
}
