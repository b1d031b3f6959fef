//! Writes this region's progress with each policy to the catalog. The leader of the catalog's shard does
//! this for all shards, from their `reports`.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use tokio::time::Instant;
use tombolo_core::{
    MemberState, NamespaceId, ShardId,
    catalog::PolicyEntry,
    policy::{Progress, ShardProgress, Stage, Version},
};
use tombolo_shard::{ShardError, catalog::CatalogPolicy};

use super::{PolicyRollout, reconcile::PROPOSAL_TIMEOUT};

/// Entries are small, except with very many shards.
const BYTES_PER_COMMIT: usize = 256 << 10;
/// Restored versions in one commit. Without prefixes and leavers, each has a few kilobytes at most.
const VERSIONS_PER_COMMIT: usize = 32;

impl PolicyRollout {
    /// Writes the entries of these namespaces, and of reported ones, that have changed. Returns the
    /// namespaces whose entries may change without a report.
    pub(super) async fn publish_progress(
        &self,
        namespaces: &BTreeSet<NamespaceId>,
    ) -> Result<BTreeSet<NamespaceId>, ShardError> {
        let (topology, catalog) = (self.shards.topology(), self.shards.catalog_shard());
        let mut reports = self.inbox.take();
        if !catalog.is_leader() || catalog.own_member().state != MemberState::Active {
            return Ok(BTreeSet::new());
        }
        let (mut entries, mut bytes) = (Vec::new(), 0);
        let view = topology.policies.current();
        let mut unsettled = namespaces.clone();
        unsettled.retain(|id| view.namespaces.contains_key(id) || view.deleted.contains_key(id));
        // A late report must not bring back the entry of a namespace that is forgotten.
        let is_known = |id: &&NamespaceId| {
            **id == NamespaceId::DEFAULT
                || view.created.contains_key(id)
                || view.deleted.contains_key(id)
        };
        unsettled.extend(reports.keys().filter(is_known));
        for namespace in unsettled.clone() {
            if let Some(listed) = view.namespaces.get(&namespace) {
                entries.extend(self.signed_again(listed));
            }
            let published = view.progress(namespace, topology.region);
            let reported = reports.remove(&namespace).unwrap_or_default();
            let progress = self.progress(namespace, published, reported);
            if published != Some(&progress) && !progress.shards.is_empty() {
                let entry = progress.to_entry(&topology.key);
                bytes += entry.len();
                entries.push((progress.catalog_key(), entry));
            } else if progress.is_purged_everywhere(topology.tree())
                && view.namespaces.get(&namespace).is_none_or(|it| it.is_authenticated)
            {
                unsettled.remove(&namespace);
            }
            if bytes >= BYTES_PER_COMMIT {
                // The others are reported again.
                break;
            }
        }
        if entries.is_empty() {
            return Ok(unsettled);
        }
        self.catalog.put_entries(entries, Instant::now() + PROPOSAL_TIMEOUT).await?;
        self.shards.reload_catalog().map(|()| unsettled)
    }

    /// The published progress, with everything newer that this node knows.
    fn progress(
        &self,
        namespace: NamespaceId,
        published: Option<&Progress>,
        reported: BTreeMap<ShardId, ShardProgress>,
    ) -> Progress {
        let topology = self.shards.topology();
        let mut progress =
            published.cloned().unwrap_or_else(|| Progress::new(namespace, topology.region));
        for (shard, state) in reported {
            progress.update(shard, state);
        }
        self.purges.add_erasures(&mut progress, published);
        let nodes = topology.nodes();
        progress.client_addresses = nodes.iter().map(|node| node.client.clone()).collect();
        progress
    }

    /// The newest entries with new signatures, if theirs are from a key that is no longer in use. Only the
    /// first active region signs, and only what it had recorded before.
    fn signed_again(&self, listed: &CatalogPolicy) -> Vec<(Bytes, Bytes)> {
        let (catalog, version) = (self.shards.catalog_shard(), &listed.policy.version);
        let is_recorded = || {
            catalog.store().policy(version.namespace).is_some_and(|it| it.policy == listed.policy)
        };
        let is_first = || {
            let (members, regions) = (catalog.store().members(), self.shards.topology().regions());
            let first = regions.iter().find(|it| members.get(it.id).state == MemberState::Active);
            first.is_some_and(|it| it.id == self.shards.topology().region)
        };
        if listed.is_authenticated || version.number == 0 || !is_first() || !is_recorded() {
            return Vec::new();
        }
        let key = &self.shards.topology().key;
        let failover = listed.failover.iter().map(|it| (it.catalog_key(), it.to_entry(key)));
        failover.chain([(version.catalog_key(), version.to_entry(key))]).collect()
    }

    /// Writes the versions that the catalog's shard has recorded for a restore to the catalog,
    /// authenticated with this cluster's key. Only on that shard's leader, once it is active.
    ///
    /// # Errors
    /// See [`ShardError`]. Safe to repeat.
    pub async fn publish_restored_policies(&self, deadline: Instant) -> Result<(), ShardError> {
        self.shards.reload_catalog()?;
        let (topology, namespaces) = (self.shards.topology(), self.shards.catalog().current());
        let recorded = self.shards.catalog_shard().store().policies();
        let is_new = |version: &&Version| {
            let namespace = namespaces.with_id(version.namespace);
            namespace
                .is_some_and(|it| topology.policies.in_force(it).version.number < version.number)
        };
        let usable = recorded.values().filter(|it| it.stage != Stage::Suspended);
        let versions: Vec<&Version> = usable.map(|it| it.version()).filter(is_new).collect();
        for versions in versions.chunks(VERSIONS_PER_COMMIT) {
            let entries = versions.iter().map(|it| (it.catalog_key(), it.to_entry(&topology.key)));
            self.catalog.put_entries(entries.collect(), deadline).await?;
        }
        self.shards.reload_catalog()
    }
}
