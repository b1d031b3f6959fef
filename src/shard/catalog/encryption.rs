//! Keeps namespaces that require encryption away from nodes without it.
//!
//! Invariants:
//! * A holder's shard records such a policy only while the roster says that all nodes are encrypted.
//!   Until then, links bring it nothing that was written under the policy, and it accepts no writes.
//! * A node without encryption is admitted in two changes of the roster. The first withdraws that
//!   statement. The second follows a new read of the policies, which therefore finds each one that a
//!   shard may still record.
//!
//! Not here: asking the nodes, and the check before a policy is written (`tombolo-service`).

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use tokio::time::Instant;
use tombolo_core::{
    NamespaceId, NodeId,
    policy::{Progress, ShardProgress, Stage, Version},
    roster::{Roster, RosterError},
};

use super::{CatalogPolicy, DeletedNamespace, NodesError, Topology};
use crate::{shard::Shard, shards::Shards};

/// Limit on the changes of the roster for one admission. It may record encryption again in between.
const CHANGES_MAX: usize = 8;

/// Whether this node, and its whole region, encrypt their files.
#[derive(Clone, Debug)]
pub struct Encrypted {
    pub node: bool,
    region: Arc<AtomicBool>,
}

impl Encrypted {
    pub fn new(node: bool) -> Self {
        Self { node, region: Arc::default() }
    }

    pub(super) fn follow(&self, roster: &Roster) {
        self.region.store(roster.is_encrypted, Ordering::Release);
    }
}

impl Topology {
    /// Whether a namespace requires encryption of this region, which is not known to have it.
    pub fn lacks_encryption_for(&self, namespace: NamespaceId) -> bool {
        let requires = |it: Arc<CatalogPolicy>| it.policy.version.needs_encryption_in(self.region);
        !self.encrypted.region.load(Ordering::Acquire)
            && self.policies.of(namespace).is_some_and(requires)
    }
}

/// Whether a shard's replicas have the encryption that a version requires. Read the version first.
pub async fn has_required_encryption(shards: &Shards, shard: &Shard, version: &Version) -> bool {
    let region = shard.topology().region;
    if !version.needs_encryption_in(region) {
        return true;
    }
    let catalog = shards.catalog_shard().clone();
    let roster = tombolo_tasks::blocking(move || catalog.store().settled_roster()).await;
    // A removed node gets the log until it has left the group, and the roster says nothing about it.
    let has_no_removed_member = || {
        let group = shard.group().metrics();
        group.voters.iter().chain(&group.learners).all(|&it| roster.nodes.contains_key(&NodeId(it)))
    };
    let recorded = shard.store().policy(version.namespace);
    let was_checked = recorded.is_some_and(|it| it.version().needs_encryption_in(region));
    roster.is_encrypted && (was_checked || has_no_removed_member())
}

/// Admits a node that does not encrypt its files, if `admit` does.
///
/// # Errors
/// As [`Shards::change_roster`], and if a namespace requires encryption.
pub async fn admit_unencrypted(
    shards: &Shards,
    deadline: Instant,
    admit: impl Fn(&Roster) -> Result<(NodeId, Option<Roster>), RosterError>,
) -> Result<NodeId, NodesError> {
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
        if let Some(node) = shards.change_roster(deadline, &change).await?? {
            return Ok(node);
        }
    }
    Err(NodesError::Busy)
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
