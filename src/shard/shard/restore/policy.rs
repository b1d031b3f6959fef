//! The policies of namespaces that are restored.
//!
//! Each shard records a policy before it imports the namespace, and holds the namespace from then on. It
//! serves nobody until the restore has ended.
//!
//! * A region that has others records the policy of the backup. Its recovery then freezes the data, and
//!   compares it with a holder's under the cluster's present policy.
//! * A region that begins a new cluster records a new version, and the catalog gets that version at the
//!   end. So no shard ever obeys the restored one, whose regions do not exist.

use std::collections::{BTreeMap, BTreeSet};

use tokio::time::Instant;
use tombolo_core::{
    Actor, Rule,
    catalog::PolicyEntry as _,
    policy::{
        Account, Author, Epoch, EpochKind, FailoverMode, Homes, NamespacePolicy, Settings, Stage,
        Step, Version, Writers,
    },
};

use crate::{error::ShardError, shard::Shard, shards::Shards};

/// Versions in one commit. Without prefixes and leavers, each has a few kilobytes at most.
const VERSIONS_PER_COMMIT: usize = 32;

impl Shard {
    /// The policy that follows that of a backup in the cluster that this region begins. It is the only
    /// holder and home, unless all regions hold or write. A namespace whose data is missing gets no holder,
    /// so that nobody takes it for empty. `None` if no version or epoch can follow.
    pub fn policy_after_restore(
        &self,
        former: &NamespacePolicy,
        rule: Rule,
        has_data: bool,
    ) -> Option<NamespacePolicy> {
        let (local, NamespacePolicy { version, writers }) = (self.actor(), former);
        let mut settings = Settings { failover: FailoverMode::Manual, ..version.settings.clone() };
        if !has_data {
            settings.regions = Some(BTreeSet::new());
        } else if settings.regions.is_some() {
            settings.regions = Some([local.region].into());
        }
        let has_home = has_data && !writers.homes.is_any();
        // New writes must win against the restored ones, whose epochs are at most the former.
        let epoch = match writers.epoch {
            Epoch::ZERO => Epoch::ZERO,
            last => Some(last.next(EpochKind::Planned, local.region)).filter(|&it| last < it)?,
        };
        let mut heirs = BTreeMap::new();
        if has_data && rule == Rule::Bounded {
            // The rights in a backup are those of an ended incarnation of the region that restores it.
            let ended = Actor { incarnation: local.incarnation.saturating_sub(1), ..local };
            heirs.insert(Account::all_up_to(ended), Account { actor: local, since: 0 });
        }
        let comment = match has_data {
            true => "restored in a new cluster",
            false => "restored in a new cluster, from a backup that lacks the data",
        };
        let (region, time) = (local.region, self.clock().now());
        let homes = if has_home { Homes::one(region) } else { Homes::default() };
        let next = Version {
            namespace: version.namespace,
            created: version.created,
            number: version.number.checked_add(1)?,
            author: Author { region, time, comment: comment.to_owned(), ..Author::NONE },
            settings,
            added: BTreeMap::new(),
            leavers: BTreeMap::new(),
            writers: Writers { epoch, homes, ..Writers::default() },
            failover_switched: 0,
            heirs,
        };
        Some(NamespacePolicy::new(next, None))
    }

    /// Records the policy of a namespace that is about to be imported.
    ///
    /// # Errors
    /// See [`ShardError`]. Safe to repeat.
    pub async fn record_imported_policy(
        &self,
        policy: NamespacePolicy,
        deadline: Instant,
    ) -> Result<(), ShardError> {
        let namespace = policy.version.namespace;
        self.record_policy(policy, true, deadline).await?;
        match self.store().policy(namespace) {
            Some(recorded) if recorded.is_holder() && recorded.stage != Stage::Holding => {
                self.take_step(&recorded, Step::Hold, deadline).await.map(drop)
            }
            Some(_) | None => Ok(()),
        }
    }
}

impl Shards {
    /// Writes the versions that the catalog's shard has recorded for a restore to the catalog,
    /// authenticated with this cluster's key. Only on that shard's leader, once it is active.
    ///
    /// # Errors
    /// See [`ShardError`]. Safe to repeat.
    pub async fn publish_restored_policies(&self, deadline: Instant) -> Result<(), ShardError> {
        self.reload_catalog()?;
        let (topology, namespaces) = (self.topology(), self.catalog().current());
        let recorded = self.catalog_shard().store().policies();
        let is_new = |version: &&Version| {
            let namespace = namespaces.with_id(version.namespace);
            namespace
                .is_some_and(|it| topology.policies.in_force(it).version.number < version.number)
        };
        let usable = recorded.values().filter(|it| it.stage != Stage::Suspended);
        let versions: Vec<&Version> = usable.map(|it| it.version()).filter(is_new).collect();
        for versions in versions.chunks(VERSIONS_PER_COMMIT) {
            let entries = versions.iter().map(|it| (it.catalog_key(), it.to_entry(&topology.key)));
            self.put_entries(entries.collect(), deadline).await?;
        }
        self.reload_catalog()
    }
}
