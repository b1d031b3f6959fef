//! Writes the versions and failovers of namespace policies.
//!
//! Each is planned from a [`Basis`], and committed only if this region has written no other version,
//! failover, label or new region since. A failover of another region may arrive meanwhile; its epoch
//! orders it.
//!
//! Not here: which changes are allowed ([`Planner`]).

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use tokio::time::Instant;
use tombolo_core::{
    MemberState, NamespaceId, RegionId,
    catalog::{Namespace, PolicyEntry, Region, Succession},
    command::{Check, Condition, Operation, WriteOutcome},
    policy::{Author, Consent, NamespacePolicy, Planner, PolicyError, Progress, Stage, Wanted},
    split::{ShardMap, ShardTree},
};
use tombolo_shard::catalog::PolicyView;

use super::{CatalogError, CatalogWriter, Entry, HistoryEntry, REFUSED, put, unchanged};

/// Limit on attempts to commit while the leader changes.
pub(super) const ATTEMPTS: usize = 8;
const COMMENT_BYTES_MAX: usize = 500;

static NO_PROGRESS: BTreeMap<RegionId, Progress> = BTreeMap::new();

/// What every change of a policy has.
#[derive(Clone, Debug)]
pub struct PolicyChange {
    /// The namespace.
    pub name: String,
    /// Unless it is empty, the change fails if the namespace has another.
    pub etag: String,
    pub author: Author,
    pub validate_only: bool,
    /// The schema and the module that the request names.
    pub attachments: Vec<Bytes>,
}

/// The outcome of a change, or what it would be.
#[derive(Clone, Debug)]
pub struct PolicyOutcome {
    pub namespace: Namespace,
    pub before: NamespacePolicy,
    pub after: NamespacePolicy,
    /// The steps from `before` to the wanted policy, of which `after` is the first. Empty if there was
    /// nothing to change.
    pub steps: Vec<Wanted>,
}

/// The regions and policies after a linearizable read.
pub(super) struct Basis {
    pub(super) regions: Arc<[Region]>,
    pub(super) view: Arc<PolicyView>,
    tree: ShardTree,
    guard: Option<Entry>,
    pub(super) succession: Succession,
}

impl Basis {
    pub(super) fn planner<'a>(
        &'a self,
        namespace: &'a Namespace,
        present: &'a NamespacePolicy,
    ) -> Planner<'a> {
        Planner {
            namespace,
            present,
            regions: &self.regions,
            labels: &self.view.labels,
            progress: self.view.live_progress(namespace.id).unwrap_or(&NO_PROGRESS),
            tree: self.tree,
        }
    }
}

/// A namespace whose policy is to be changed.
struct Subject {
    basis: Basis,
    namespace: Namespace,
    /// `None` for the default namespace.
    entry: Option<Entry>,
    present: NamespacePolicy,
}

impl Subject {
    fn planner(&self) -> Planner<'_> {
        self.basis.planner(&self.namespace, &self.present)
    }

    fn check_etag(&self, etag: &str) -> Result<(), CatalogError> {
        let present = policy_etag(&self.present);
        let present = present.or_else(|| self.entry.as_ref().map(|(dot, _)| dot.to_string()));
        check_etag(&self.namespace.name, etag, &present.unwrap_or_default())
    }

    fn one_step(&self, after: NamespacePolicy) -> PolicyOutcome {
        let steps = vec![Wanted::of(&after)];
        self.outcome(after, steps)
    }

    fn outcome(&self, after: NamespacePolicy, steps: Vec<Wanted>) -> PolicyOutcome {
        let (namespace, before) = (self.namespace.clone(), self.present.clone());
        PolicyOutcome { namespace, before, after, steps }
    }
}

/// The etag of a namespace that has a policy.
pub fn policy_etag(policy: &NamespacePolicy) -> Option<String> {
    let version = &policy.version;
    (version.number > 0).then(|| format!("{}:{}", version.namespace, policy.stamp()))
}

pub(super) fn check_etag(name: &str, etag: &str, present: &str) -> Result<(), CatalogError> {
    if etag.is_empty() || etag == present {
        return Ok(());
    }
    let change = format!("has etag {present}, not {etag}");
    Err(CatalogError::Changed { name: name.to_owned(), change })
}

pub(super) fn check_comment(comment: &str) -> Result<(), CatalogError> {
    if comment.len() > COMMENT_BYTES_MAX {
        return Err(invalid(format!("the comment is longer than {COMMENT_BYTES_MAX} bytes")));
    }
    if comment.chars().any(char::is_control) {
        return Err(invalid("the comment has a line break or another control character"));
    }
    Ok(())
}

pub(super) fn invalid(text: impl Into<String>) -> CatalogError {
    PolicyError::Invalid(text.into()).into()
}

/// The key that a region rewrites with every change on which a policy can depend.
fn guard_key(region: RegionId) -> Bytes {
    format!("{{catalog}}/guard/{:05}", region.0).into()
}

impl CatalogWriter {
    /// Writes the next version towards the policy that `wanted` derives from the present one. Without
    /// `stepwise`, fails if one version is not enough.
    ///
    /// # Errors
    /// See [`CatalogError`].
    pub async fn update_policy<E: From<CatalogError>>(
        &self,
        change: &PolicyChange,
        wanted: impl Fn(&Namespace, &NamespacePolicy) -> Result<Wanted, E>,
        (consent, stepwise): (Consent, bool),
        deadline: Instant,
    ) -> Result<PolicyOutcome, E> {
        self.await_home(deadline).await?;
        let _serialized = self.changes.lock().await;
        for _ in 0..ATTEMPTS {
            let subject = self.read_subject(change, deadline).await?;
            if let Some(first) = self.first_result(change, &subject)? {
                let wanted = wanted(&subject.namespace, &first)?;
                return Ok(repeated(&subject, first, &wanted, stepwise)?);
            }
            subject.check_etag(&change.etag)?;
            let goal = wanted(&subject.namespace, &subject.present)?;
            let may_split = stepwise || change.validate_only;
            let outcome = self.plan_version(change, &subject, &goal, (consent, may_split))?;
            // The request for the next step takes the settings that it omits from this version.
            let next_goal = wanted(&subject.namespace, &outcome.after)?;
            if next_goal.settings.failover != goal.settings.failover {
                let text = "this change switches automatic failover off until it is finished; to \
                            switch it on again then, add `--failover auto`, or \
                            `policy.writes.failover` to the mask";
                return Err(invalid(text.to_owned()).into());
            }
            if outcome.steps.is_empty() {
                return Ok(outcome);
            }
            let version = &outcome.after.version;
            let settings = (&subject.present.version.settings, &version.settings);
            let attached = self.attach(&subject.basis, settings, &change.attachments).await?;
            if self.commit_entry(change, &subject, version, attached, deadline).await? {
                return Ok(outcome);
            }
        }
        Err(CatalogError::Overloaded.into())
    }

    fn plan_version(
        &self,
        change: &PolicyChange,
        subject: &Subject,
        wanted: &Wanted,
        (consent, may_split): (Consent, bool),
    ) -> Result<PolicyOutcome, CatalogError> {
        self.check_home()?;
        let planner = subject.planner();
        let steps = planner.steps(wanted, consent)?;
        let Some(first) = steps.first() else {
            return Ok(subject.outcome(subject.present.clone(), steps));
        };
        if steps.len() > 1 && !may_split {
            return Err(invalid(format!(
                "this change needs {} versions, each after the regions have finished the one \
                 before; run it with --wait, or set `stepwise`",
                steps.len()
            )));
        }
        let version = planner.next_version(first, self.author_now(&change.author))?;
        Ok(subject.outcome(NamespacePolicy::new(version, None), steps))
    }

    /// Makes this region the home of the keys of `from`; see [`Planner::take_over`].
    ///
    /// # Errors
    /// See [`CatalogError`].
    pub async fn force_failover(
        &self,
        change: &PolicyChange,
        from: Option<RegionId>,
        deadline: Instant,
    ) -> Result<PolicyOutcome, CatalogError> {
        let _serialized = self.changes.lock().await;
        for _ in 0..ATTEMPTS {
            let subject = self.read_subject(change, deadline).await?;
            if let Some(first) = self.first_result(change, &subject)? {
                return Ok(subject.one_step(first));
            }
            subject.check_etag(&change.etag)?;
            let author = self.author_now(&change.author);
            let Some(failover) = subject.planner().take_over(from, author)? else {
                return Ok(subject.outcome(subject.present.clone(), Vec::new()));
            };
            self.check_holding(subject.namespace.id, deadline).await?;
            let is_done = if failover.writers.needs_majority {
                self.check_majority(failover.namespace, deadline).await?;
                change.validate_only
                    || self.commit_takeover(&failover, subject.present.stamp(), deadline).await?
            } else {
                self.commit_entry(change, &subject, &failover, Vec::new(), deadline).await?
            };
            if is_done {
                let after = NamespacePolicy::new(subject.present.version.clone(), Some(&failover));
                return Ok(subject.one_step(after));
            }
        }
        Err(CatalogError::Overloaded)
    }

    /// Writes a version that gives the rights of a region's lost incarnations to `heir`, or to any
    /// holder, unless they have heirs.
    ///
    /// # Errors
    /// See [`CatalogError`].
    pub async fn reclaim_rights(
        &self,
        change: &PolicyChange,
        (lost, heir): (RegionId, Option<RegionId>),
        deadline: Instant,
    ) -> Result<PolicyOutcome, CatalogError> {
        self.await_home(deadline).await?;
        let _serialized = self.changes.lock().await;
        for _ in 0..ATTEMPTS {
            let subject = self.read_subject(change, deadline).await?;
            self.check_home()?;
            if let Some(first) = self.first_result(change, &subject)? {
                return Ok(subject.one_step(first));
            }
            subject.check_etag(&change.etag)?;
            let author = self.author_now(&change.author);
            let Some(version) = subject.planner().reclaim(lost, heir, author)? else {
                return Ok(subject.outcome(subject.present.clone(), Vec::new()));
            };
            if self.commit_entry(change, &subject, &version, Vec::new(), deadline).await? {
                let after = subject.present.join(&NamespacePolicy::new(version, None));
                return Ok(subject.one_step(after));
            }
        }
        Err(CatalogError::Overloaded)
    }

    /// The names of the namespaces of which only this region has all data, and of those that have keys
    /// whose home it is. Fails unless this node leads the catalog's shard.
    ///
    /// # Errors
    /// See [`CatalogError`].
    pub async fn dependents_of(
        &self,
        name: &str,
        deadline: Instant,
    ) -> Result<(Vec<String>, Vec<String>), CatalogError> {
        let basis = self.read_basis(deadline).await?;
        let (mut held, mut written) = (Vec::new(), Vec::new());
        let is_named = |it: &&Region| it.name == name && it.member().state != MemberState::Removed;
        let Some(region) = basis.regions.iter().find(is_named) else { return Ok((held, written)) };
        for namespace in self.shards.catalog().current().iter() {
            if basis.view.live_progress(namespace.id).is_none() {
                continue;
            }
            let policy = basis.view.in_force(namespace);
            let planner = basis.planner(namespace, &policy);
            let mut others = basis.regions.iter().filter(|it| it.id != region.id);
            if policy.version.holds(region.id) && !others.any(|it| planner.is_holding(it.id)) {
                held.push(namespace.name.clone());
            }
            if policy.writers.homes.regions().contains(&region.id) {
                written.push(namespace.name.clone());
            }
        }
        Ok((held, written))
    }

    /// Checks that this region is active, and has all data of a namespace that has a policy.
    async fn check_holding(
        &self,
        namespace: NamespaceId,
        deadline: Instant,
    ) -> Result<(), CatalogError> {
        let topology = self.shards.topology();
        let busy = |problem: String| {
            let name = &topology.region_name;
            let text = format!(
                "region `{name}` cannot become the home before it is active and has all data; {problem}"
            );
            PolicyError::Busy { text, regions: [topology.region].into() }
        };
        // Its shards may hold an earlier version, but would not record the failover.
        if topology.lacks_encryption_for(namespace) {
            let problem = "the namespace requires encryption on every node there";
            return Err(busy(problem.to_owned()).into());
        }
        let all = self.placement.all_facts(deadline).await.map_err(|it| busy(it.to_string()))?;
        let map = ShardMap::with_shards(topology.tree(), all.keys().copied());
        for (shard, facts) in all.into_iter().filter(|(id, _)| map.is_leaf(*id)) {
            let stage = facts.stages.get(&namespace).copied().unwrap_or(Stage::Suspended);
            if stage != Stage::Holding || facts.member.state != MemberState::Active {
                let state = if stage == Stage::Holding { "not active" } else { stage.name() };
                return Err(busy(format!("shard {shard} is {state}")).into());
            }
        }
        Ok(())
    }

    pub(super) fn author_now(&self, author: &Author) -> Author {
        Author {
            region: self.shards.topology().region,
            time: self.shards.clock().now(),
            ..author.clone()
        }
    }

    pub(super) async fn read_basis(&self, deadline: Instant) -> Result<Basis, CatalogError> {
        let topology = self.shards.topology();
        let guard = self.read_entry(&guard_key(topology.region), deadline).await?;
        self.shards.reload_catalog()?;
        let (regions, view) = (topology.regions(), topology.policies.current());
        let succession = topology.succession();
        Ok(Basis { regions, view, tree: topology.tree(), guard, succession })
    }

    /// The basis of a change that only the catalog's home may make.
    pub(super) async fn read_home_basis(&self, deadline: Instant) -> Result<Basis, CatalogError> {
        let basis = self.read_basis(deadline).await?;
        self.check_home().map(|()| basis)
    }

    async fn read_subject(
        &self,
        change: &PolicyChange,
        deadline: Instant,
    ) -> Result<Subject, CatalogError> {
        check_comment(&change.author.comment)?;
        let name = &change.name;
        let entry = self.read_entry(&Namespace::catalog_key(name), deadline).await?;
        let basis = self.read_basis(deadline).await?;
        let namespace = self.shards.catalog().current().named(name).map(|it| Namespace::clone(it));
        let namespace = namespace.ok_or_else(|| CatalogError::NotFound(name.clone()))?;
        let present = match basis.view.namespaces.get(&namespace.id) {
            None => NamespacePolicy::initial(&namespace),
            Some(listed) if listed.is_authenticated => listed.policy.clone(),
            Some(_) => {
                return Err(invalid(format!(
                    "the policy of `{name}` cannot be read, or is not authenticated with this \
                     cluster's key; give all regions the same key"
                )));
            }
        };
        Ok(Subject { basis, namespace, entry, present })
    }

    /// The policy that an earlier attempt of the same request has brought about.
    fn first_result(
        &self,
        change: &PolicyChange,
        subject: &Subject,
    ) -> Result<Option<NamespacePolicy>, CatalogError> {
        let Some(request) = change.author.request else { return Ok(None) };
        Ok(self.entry_of_request(subject.namespace.id, request)?.map(|entry| match entry {
            HistoryEntry::Version(version) => NamespacePolicy::new(*version, None),
            HistoryEntry::Failover(failover) => NamespacePolicy {
                version: subject.present.version.clone(),
                writers: failover.writers,
            },
        }))
    }

    /// Commits an entry together with `operations`. Returns false if the subject has changed since it
    /// was read. Writes nothing in a dry run.
    async fn commit_entry(
        &self,
        change: &PolicyChange,
        subject: &Subject,
        entry: &(impl PolicyEntry + Sync),
        mut operations: Vec<Operation>,
        deadline: Instant,
    ) -> Result<bool, CatalogError> {
        if change.validate_only {
            return Ok(true);
        }
        let checks = vec![
            unchanged(&Namespace::catalog_key(&change.name), subject.entry.as_ref()),
            Check { key: entry.catalog_key(), condition: Condition::Absent },
        ];
        operations.push(put(entry.catalog_key(), entry.to_entry(&self.shards.topology().key)));
        let is_written = self.commit_on(&subject.basis, checks, operations, deadline).await?;
        if is_written {
            let (namespace, user) = (&change.name, &change.author.user);
            let entry = entry.catalog_key();
            tombolo_log::info!(namespace, user, ?entry, "an operator changed a namespace's policy");
        }
        Ok(is_written)
    }

    /// Commits unless a check fails, or the basis is outdated. Returns whether it did.
    pub(super) async fn commit_on(
        &self,
        basis: &Basis,
        mut checks: Vec<Check>,
        mut operations: Vec<Operation>,
        deadline: Instant,
    ) -> Result<bool, CatalogError> {
        checks.extend(self.is_current(basis));
        operations.push(self.outdate_bases());
        match self.commit(checks, operations, deadline).await? {
            WriteOutcome::Written(_) => Ok(self.shards.reload_catalog().map(|()| true)?),
            WriteOutcome::ChecksFailed(_) => Ok(false),
            WriteOutcome::MutationRejected(_) => Err(REFUSED),
        }
    }

    /// The checks that this region has changed no policy, label or region since a basis was read, and that
    /// no other has claimed the catalog.
    pub(super) fn is_current(&self, basis: &Basis) -> Vec<Check> {
        let mut checks = self.no_later_claim(&basis.succession);
        checks.push(unchanged(&guard_key(self.shards.topology().region), basis.guard.as_ref()));
        checks
    }

    /// The operation that fails the commits which are planned from the present catalog.
    pub(super) fn outdate_bases(&self) -> Operation {
        put(guard_key(self.shards.topology().region), Bytes::new())
    }
}

/// The outcome of a request that has already written `first`.
fn repeated(
    subject: &Subject,
    first: NamespacePolicy,
    wanted: &Wanted,
    stepwise: bool,
) -> Result<PolicyOutcome, CatalogError> {
    let mut steps = vec![Wanted::of(&first)];
    if steps[0] != *wanted {
        if !stepwise {
            return Err(CatalogError::RequestReused(subject.namespace.name.clone()));
        }
        let consent = Consent { erase: true, move_home: true, drop_indexes: true };
        steps.extend(subject.basis.planner(&subject.namespace, &first).steps(wanted, consent)?);
    }
    Ok(subject.outcome(first, steps))
}
