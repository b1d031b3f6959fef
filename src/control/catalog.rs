//! Changes the catalog: namespaces and their policies, decisions on regions, users, and reports of backups.
//!
//! Changes run on the leader of the catalog's shard. On other nodes they fail with
//! [`ShardError::NotLeader`], and the caller forwards them. Each change is one commit, with checks
//! that fail if the catalog has changed since it was read.
//!
//! Not here: forwarding to the region that creates and deletes namespaces (`tombolo-service`), and
//! the rules for an operator's decisions ([`tombolo_core::members`]).

mod access;
mod attachments;
mod deletions;
mod erasures;
mod history;
mod labels;
mod membership;
mod migrate;
mod numbers;
mod regressed;
mod takeover;
mod tenure;
mod versions;

use std::sync::Arc;

use bytes::Bytes;
use tokio::time::Instant;
use tombolo_core::{
    Content, Dot, NamespaceId, RegionId,
    catalog::{BackupReport, NAMESPACES_MAX, Namespace, PolicyEntry, Region, RegionBackups},
    command::{Check, Condition, Operation, Write, WriteOutcome},
    members::{Decision, DecisionError},
    policy::{NamespacePolicy, PolicyError, Wanted},
};
use tombolo_shard::{
    ShardError, Shards,
    catalog::{Namespaces, shared_number_key},
};
use tombolo_tasks::Failure;

pub(crate) use self::membership::propose_decisions;
use self::numbers::Confirmation;
pub use self::{
    access::AccessError,
    history::{HistoryCursor, HistoryEntry},
    versions::{PolicyChange, PolicyOutcome, policy_etag},
};
use crate::placement::{Placement, ShardFacts};

/// Limit on attempts to create a namespace while concurrent creations take its number.
const CREATE_ATTEMPTS: usize = 32;
/// Limit on attempts to write a decision while the region's entry changes.
const DECISION_ATTEMPTS: usize = 8;
/// Limit on attempts to record a backup while others do the same.
const REPORT_ATTEMPTS: usize = 8;

/// The reason the catalog was not changed.
#[derive(Debug, thiserror::Error)]
pub enum CatalogError {
    /// See [`ShardError`].
    #[error(transparent)]
    Shard(#[from] ShardError),
    /// The operator's decision is not allowed.
    #[error(transparent)]
    Decision(#[from] DecisionError),
    /// The policy is not changed in this way.
    #[error(transparent)]
    Policy(#[from] PolicyError),
    /// Choose another name.
    #[error("namespace `{0}` already exists")]
    Exists(String),
    /// Delete a namespace.
    #[error(
        "the cluster has {0} namespaces beside `default`, and its limit is {NAMESPACES_MAX}: delete \
         those that are no longer used, or let tenants share a namespace with a key prefix for each"
    )]
    Full(usize),
    /// Check the name.
    #[error("there is no namespace `{0}`")]
    NotFound(String),
    /// Read the namespace again.
    #[error("namespace `{name}` {change}")]
    Changed { name: String, change: String },
    /// Send the request with a new id.
    #[error("the request id was used to create `{0}` with other settings, or to change it")]
    RequestReused(String),
    /// Correct the configuration.
    #[error(
        "catalog.home is `{home}` on this node, but `{theirs}` for {other}: set the same region on \
         every node of every region"
    )]
    HomeDiffers { home: String, other: String, theirs: String },
    /// Connect or fence these regions.
    #[error(
        "region `{home}` becomes the catalog's home when it has the last changes from `{}`: connect the \
         regions, or run `tombolo ctl region fence` for each that is lost",
        .awaited.join("`, `")
    )]
    Handover { home: String, awaited: Vec<String> },
    /// Try again later.
    #[error("the catalog is being changed by many requests at once")]
    Overloaded,
    /// Restore the catalog.
    #[error("the catalog's namespace counter is damaged")]
    Damaged,
    /// A limit or a bug; a retry does not help.
    #[error("{0}")]
    Internal(&'static str),
}

impl From<CatalogError> for Failure {
    /// The other errors pass by themselves, or have a cause that the status reports.
    fn from(error: CatalogError) -> Self {
        match error {
            CatalogError::Shard(error) => error.into(),
            CatalogError::Damaged | CatalogError::Internal(_) => Self::new(error),
            _ => Self::new(error).expected_if(true),
        }
    }
}

/// A value in the catalog, and the write that created it.
type Entry = (Dot, Bytes);

const REFUSED: CatalogError =
    CatalogError::Internal("a write to the catalog was rejected as an invalid typed operation");

/// Writes the catalog.
pub struct CatalogWriter {
    pub(crate) shards: Shards,
    pub(crate) placement: Arc<Placement>,
    /// Held while a change that depends on other entries is planned and written.
    changes: tokio::sync::Mutex<()>,
    /// Held while an erasure takes its number. Other changes may wait for the catalog's home.
    erasures: tokio::sync::Mutex<()>,
    confirmation: Confirmation,
}

impl CatalogWriter {
    pub(crate) fn new(placement: Arc<Placement>) -> Self {
        let (changes, erasures, confirmation) = Default::default();
        Self { shards: placement.shards.clone(), placement, changes, erasures, confirmation }
    }

    /// Creates a namespace with the next free number. Returns the existing one if the same request
    /// created it.
    pub async fn create_namespace(
        &self,
        requested: Namespace,
        deadline: Instant,
    ) -> Result<Namespace, CatalogError> {
        self.await_home(deadline).await?;
        let key = Namespace::catalog_key(&requested.name);
        let _serialized = self.changes.lock().await;
        for _ in 0..CREATE_ATTEMPTS {
            let basis = self.read_home_basis(deadline).await?;
            let (namespace, mut checks, operations) = self.prepare_creation(&requested)?;
            checks.extend(self.is_current(&basis));
            match self.commit(checks, operations, deadline).await? {
                WriteOutcome::Written(_) => {
                    self.confirmation.give();
                    return Ok(namespace);
                }
                WriteOutcome::ChecksFailed(failed) if failed.iter().any(|it| it.check == 0) => {
                    let present = self.read_entry(&key, deadline).await?;
                    return created_before(present, requested);
                }
                // Another leader took the number, or another region has claimed the catalog.
                WriteOutcome::ChecksFailed(_) => {}
                WriteOutcome::MutationRejected(_) => return Err(REFUSED),
            }
        }
        Err(CatalogError::Overloaded)
    }

    /// Creates a namespace, and version 1 of its policy in the same commit. Returns the existing one if
    /// the same request created it.
    pub async fn create_with_policy(
        &self,
        requested: Namespace,
        wanted: &Wanted,
        change: &PolicyChange,
        deadline: Instant,
    ) -> Result<(Namespace, NamespacePolicy), CatalogError> {
        let (topology, key) = (self.shards.topology(), Namespace::catalog_key(&requested.name));
        versions::check_comment(&change.author.comment)?;
        self.await_home(deadline).await?;
        let _serialized = self.changes.lock().await;
        for _ in 0..CREATE_ATTEMPTS {
            if let Some(present) = self.read_entry(&key, deadline).await? {
                let namespace = created_before(Some(present), requested)?;
                self.shards.reload_catalog()?;
                let policy = topology.policies.in_force(&namespace);
                if policy.version.number <= 1 && Wanted::of(&policy) != *wanted {
                    return Err(CatalogError::RequestReused(namespace.name));
                }
                return Ok((namespace, policy));
            }
            let basis = self.read_home_basis(deadline).await?;
            let (namespace, checks, mut operations) = self.prepare_creation(&requested)?;
            let (initial, author) =
                (NamespacePolicy::initial(&namespace), self.author_now(&change.author));
            let version = basis.planner(&namespace, &initial).first_version(wanted, author)?;
            operations.push(put(version.catalog_key(), version.to_entry(&topology.key)));
            let settings = (&initial.version.settings, &version.settings);
            operations.extend(self.attach(&basis, settings, &change.attachments).await?);
            if !change.validate_only {
                if !self.commit_on(&basis, checks, operations, deadline).await? {
                    continue;
                }
                self.confirmation.give();
            }
            return Ok((namespace, NamespacePolicy::new(version, None)));
        }
        Err(CatalogError::Overloaded)
    }

    /// Checks that the cached catalog has room for a namespace, or has it already.
    ///
    /// # Errors
    /// [`CatalogError::Full`].
    pub fn check_room(&self, name: &str) -> Result<(), CatalogError> {
        check_room(&self.shards.catalog().current(), name)
    }

    /// The namespace with the next free number, and the commit that creates it. Its first check is that
    /// the name is free.
    fn prepare_creation(
        &self,
        requested: &Namespace,
    ) -> Result<(Namespace, Vec<Check>, Vec<Operation>), CatalogError> {
        self.check_room(&requested.name)?;
        let (key, range) = (Namespace::catalog_key(&requested.name), self.next_range()?);
        let (id, next) = range.assign().ok_or(numbers::EXHAUSTED)?;
        let namespace = Namespace { id, created: self.shards.clock().now(), ..requested.clone() };
        let condition = match self.numbering()?.0.contains(&range) {
            true => Condition::DataEquals(range.to_bytes()),
            false => Condition::Absent,
        };
        let checks = vec![
            Check { key: key.clone(), condition: Condition::Absent },
            Check { key: range.catalog_key(), condition },
        ];
        let operations =
            vec![put(key, namespace.to_bytes()), put(next.catalog_key(), next.to_bytes())];
        Ok((namespace, checks, operations))
    }

    /// Deletes a namespace. Fails if `etag` is neither empty nor the namespace's current one.
    pub async fn delete_namespace(
        &self,
        name: &str,
        etag: &str,
        deadline: Instant,
    ) -> Result<(), CatalogError> {
        let changed = |change| Err(CatalogError::Changed { name: name.to_owned(), change });
        let key = Namespace::catalog_key(name);
        self.await_home(deadline).await?;
        let _serialized = self.changes.lock().await;
        let Some(present) = self.read_entry(&key, deadline).await? else {
            return Err(CatalogError::NotFound(name.to_owned()));
        };
        let basis = self.read_home_basis(deadline).await?;
        let id = self.shards.catalog().current().named(name).map(|namespace| namespace.id);
        let listed = id.and_then(|id| basis.view.namespaces.get(&id));
        let present_etag = listed.and_then(|it| policy_etag(&it.policy));
        versions::check_etag(name, etag, &present_etag.unwrap_or_else(|| present.0.to_string()))?;
        let mut checks = self.is_current(&basis);
        checks.push(unchanged(&key, Some(&present)));
        let mut keys = vec![key];
        if let Some(id) = id.filter(|_| listed.is_some()) {
            keys.extend(self.dispensable_entries(id)?);
        }
        let mut operations: Vec<_> = keys.into_iter().map(delete).collect();
        operations.extend(self.request_proofs(name));
        let catalog = self.shards.catalog().current();
        let shared = catalog.named(name).filter(|it| catalog.shared_number(it).is_some());
        operations.extend(shared.map(|it| put(shared_number_key(it.id), it.to_bytes())));
        match self.commit(checks, operations, deadline).await? {
            WriteOutcome::Written(_) => Ok(()),
            WriteOutcome::ChecksFailed(_) => changed("was changed by another request".to_owned()),
            WriteOutcome::MutationRejected(_) => Err(REFUSED),
        }
    }

    /// Writes an operator's decision on a region. Calls run one after the other, because a
    /// decision depends on the state of all regions, but only the entry of its own region is
    /// checked.
    pub async fn decide(
        &self,
        name: &str,
        decision: &Decision,
        deadline: Instant,
    ) -> Result<Region, CatalogError> {
        let topology = self.shards.topology();
        if let Some(region) = self.decide_if_regressed(name, decision, deadline).await? {
            return Ok(region);
        }
        if let (Decision::Add { link_addresses, .. }, Some(region)) =
            (decision, topology.region_named(name))
            && topology.regions.has_fixed_addresses(region.id)
            && !link_addresses.is_empty()
            && *link_addresses != region.link_addresses
        {
            let text = format!(
                "the link addresses of region `{name}` are in [[regions]], and \
                 replication.learn_addresses is false: change them there"
            );
            return Err(DecisionError::Invalid(text).into());
        }
        let is_new =
            || matches!(decision, Decision::Add { .. }) && topology.region_named(name).is_none();
        if is_new() {
            self.await_home(deadline).await?;
        }
        let key = Region::catalog_key(name);
        let _serialized = self.changes.lock().await;
        for _ in 0..DECISION_ATTEMPTS {
            let present = self.read_entry(&key, deadline).await?;
            self.shards.reload_catalog()?;
            let decided = topology.cluster(&topology.regions()).decide(name, decision)?;
            let Some((region, mut member)) = decided else { break };
            if present.is_none() {
                let next = self
                    .last_incarnation(region.id, decision, deadline)
                    .await?
                    .map_or(1, |last| last + 1);
                member.incarnation = member.incarnation.max(next);
            }
            let mut checks = vec![unchanged(&key, present.as_ref())];
            if is_new() {
                let basis = self.read_home_basis(deadline).await?;
                member.incarnation = member.incarnation.max(basis.succession.first_incarnation());
                checks.extend(self.is_current(&basis));
            }
            let mut operations =
                vec![put(key.clone(), region.with_decision(member, &topology.key).to_bytes())];
            // A version that removes holders must name every region that has held the namespace.
            if present.is_none() && matches!(decision, Decision::Add { .. }) {
                operations.push(self.outdate_bases());
            }
            if let WriteOutcome::Written(_) = self.commit(checks, operations, deadline).await? {
                tombolo_log::warn!(
                    region = name,
                    incarnation = member.incarnation,
                    state = ?member.state,
                    "an operator changed the membership of a region"
                );
                self.shards.reload_catalog()?;
                break;
            }
        }
        let region = topology.region_named(name);
        Ok(region.ok_or_else(|| DecisionError::NoRegion(name.to_owned()))?)
    }

    /// The last incarnation of a region in the data. A new region has none, unless this one was
    /// restored from a backup with writes of a region that had the same number.
    async fn last_incarnation(
        &self,
        region: RegionId,
        decision: &Decision,
        deadline: Instant,
    ) -> Result<Option<u32>, CatalogError> {
        let last = |facts: &ShardFacts| facts.writers.get(&region).copied();
        let catalog = ShardFacts::of(self.shards.catalog_shard());
        match self.placement.all_facts(deadline).await {
            Ok(all) => Ok(all.values().filter_map(last).max()),
            // A fence is urgent, and only a backup can have brought incarnations that the catalog lacks.
            Err(_)
                if matches!(decision, Decision::Fence) && catalog.members.restored().is_none() =>
            {
                Ok(last(&catalog))
            }
            Err(error) => {
                let text = format!("this decision needs all shards, but {error}");
                Err(DecisionError::Invalid(text).into())
            }
        }
    }

    /// Records a report on a backup of this region.
    pub async fn record_backup(
        &self,
        report: &BackupReport,
        deadline: Instant,
    ) -> Result<(), CatalogError> {
        let region = self.shards.topology().local_name();
        let key = RegionBackups::catalog_key(&region);
        for _ in 0..REPORT_ATTEMPTS {
            let present = self.read_entry(&key, deadline).await?;
            let known = present.as_ref().map(|(_, data)| RegionBackups::from_bytes(data.clone()));
            // An entry that cannot be read is replaced: the next reports complete the new one.
            let mut backups = known.and_then(Result::ok).unwrap_or_default();
            backups.region.clone_from(&region);
            backups.add(report.clone());
            let checks = vec![unchanged(&key, present.as_ref())];
            let operations = vec![put(key.clone(), backups.to_bytes())];
            if let WriteOutcome::Written(_) = self.commit(checks, operations, deadline).await? {
                return Ok(self.shards.reload_catalog()?);
            }
        }
        Err(CatalogError::Overloaded)
    }

    /// Replaces a region's entry without checks.
    async fn write_region(&self, region: Region, deadline: Instant) -> Result<(), ShardError> {
        let operation = put(Region::catalog_key(&region.name), region.to_bytes());
        self.commit(Vec::new(), vec![operation], deadline).await.map(drop)
    }

    /// Replaces entries without checks.
    pub(crate) async fn put_entries(
        &self,
        entries: Vec<(Bytes, Bytes)>,
        deadline: Instant,
    ) -> Result<(), ShardError> {
        let operations = entries.into_iter().map(|(key, data)| put(key, data)).collect();
        self.commit(Vec::new(), operations, deadline).await.map(drop)
    }

    async fn read_entry(
        &self,
        key: &Bytes,
        deadline: Instant,
    ) -> Result<Option<Entry>, ShardError> {
        let shard = self.shards.catalog_shard();
        // Fails unless this node is the leader.
        shard.await_committed(deadline).await?;
        let record = shard.record(NamespaceId::CATALOG, key).await?;
        let now = shard.clock().now();
        let live = record.as_ref().and_then(|record| record.live_at(now).next());
        Ok(live.map(|(sibling, data)| (sibling.dot, data.clone())))
    }

    async fn commit(
        &self,
        checks: Vec<Check>,
        operations: Vec<Operation>,
        deadline: Instant,
    ) -> Result<WriteOutcome, ShardError> {
        let write = Write { checks, operations, ..Write::new(&Namespace::catalog()) };
        Ok(self.shards.catalog_shard().write(&write, deadline).await?.outcome)
    }
}

fn check_room(catalog: &Namespaces, name: &str) -> Result<(), CatalogError> {
    if NAMESPACES_MAX <= catalog.count() && catalog.named(name).is_none() {
        return Err(CatalogError::Full(catalog.count()));
    }
    Ok(())
}

fn put(key: Bytes, data: Bytes) -> Operation {
    Operation { key, content: Content::value(data), context: None }
}

fn delete(key: Bytes) -> Operation {
    Operation { key, content: Content::Tombstone, context: None }
}

/// Checks that a key still has the entry that was read.
fn unchanged(key: &Bytes, entry: Option<&Entry>) -> Check {
    let condition = entry.map_or(Condition::Absent, |&(dot, _)| Condition::DotEquals(dot));
    Check { key: key.clone(), condition }
}

/// Returns the existing namespace if the same request created it.
fn created_before(present: Option<Entry>, new: Namespace) -> Result<Namespace, CatalogError> {
    let present = present.and_then(|(_, data)| Namespace::from_bytes(data).ok());
    match present.filter(|it| new.request.is_some() && it.request == new.request) {
        Some(it) if (it.rule, it.hold_ms) == (new.rule, new.hold_ms) => Ok(it),
        Some(_) => Err(CatalogError::RequestReused(new.name)),
        None => Err(CatalogError::Exists(new.name)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_catalog_refuses_only_new_names() {
        let with = |count: u32| {
            let namespace = |it| Namespace {
                id: NamespaceId(16 + it),
                name: format!("t{it}"),
                ..Namespace::default_namespace()
            };
            Namespaces::new((0..count).map(namespace))
        };
        check_room(&with(9_999), "new").unwrap();
        let full = with(10_000);
        check_room(&full, "t7").unwrap();
        let text = check_room(&full, "new").unwrap_err().to_string();
        assert!(text.contains("its limit is 10000: delete"), "{text}");
    }
}
