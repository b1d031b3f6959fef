//! Namespaces with a policy: which of them a backup lacks, and where the others may be restored.
//!
//! Everything is decided before the first record is sent.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tombolo_backup::{Contents, StoredNamespace, Summary, is_missing, shard_order};
use tombolo_client::{Client, proto as v1};
use tombolo_core::Rule;
use tombolo_text::printable;

use crate::Error;

/// A new region records its release level shortly after its start.
const LEVEL_ATTEMPTS: u32 = 40;
const LEVEL_INTERVAL: Duration = Duration::from_millis(250);

/// Whether a backup lacks a namespace that its region holds.
pub fn is_incomplete(summary: &Summary) -> bool {
    summary.policies.values().any(|it| it.missing && it.holders.contains(&summary.region))
}

/// Says that a backup lacks a namespace, and which regions have it; `None` if it is not missing.
pub fn missing_text(summary: &Summary, name: &str) -> Option<String> {
    let holders = &summary.policies.get(name).filter(|it| it.missing)?.holders;
    let region = &summary.region;
    let others: Vec<_> = holders.iter().filter(|&it| it != region).cloned().collect();
    let cause = match holders.contains(region) {
        true => format!("which region {region} was still copying"),
        false => format!("which region {region} does not hold"),
    };
    let advice = match &others[..] {
        [] if holders.is_empty() => "no region holds it".to_owned(),
        [] => "a later backup has it".to_owned(),
        _ => format!("it is in backups of {}", others.join(" or ")),
    };
    Some(printable(&format!("the backup lacks namespace `{name}`, {cause}; {advice}")).into_owned())
}

/// Checks that a namespace of a backup may be written to the namespace `target`, through this region.
pub fn check_copy(
    source: &StoredNamespace,
    target: &v1::Namespace,
    region: &str,
    rehome: bool,
) -> Result<(), Error> {
    let (name, new, policy) = (&source.name, &target.name, target.policy.clone());
    if source.policy.as_ref().is_some_and(|policy| policy.require_encryption)
        && !policy.as_ref().is_some_and(v1::NamespacePolicy::require_encryption)
    {
        return Err(usage(&format!(
            "namespace `{name}` required encryption, but `{new}` does not: run `tombolo ctl namespace \
             update {new} --require-encryption --wait` first"
        )));
    }
    // `None` stands for all regions.
    let holders = policy.and_then(|it| it.regions).filter(|it| !it.all).map(|it| it.names);
    if let Some(holders) =
        holders.as_ref().filter(|holders| holders.iter().all(|holder| holder != region))
    {
        return Err(usage(&format!(
            "region {region} does not hold namespace `{new}`: run this in a holder ({})",
            list(holders)
        )));
    }
    let source = source.policy.as_ref().filter(|policy| !policy.all_regions && !rehome);
    let Some(allowed) = source.map(|it| &it.holders) else { return Ok(()) };
    if holders.as_ref().is_some_and(|holders| holders.iter().all(|it| allowed.contains(it))) {
        return Ok(());
    }
    Err(usage(&format!(
        "namespace `{name}` was held only by {}, but `{new}` is held by {}: restore to a namespace \
         with those holders, or confirm with --rehome",
        list(allowed),
        holders.as_deref().map_or_else(|| "all regions".to_owned(), list)
    )))
}

/// Waits briefly until the region has the release level that a backup needs.
pub(super) async fn wait_for_level(client: &Client, summary: &Summary) -> Result<(), Error> {
    let Some(needed) = summary.level else { return Ok(()) };
    let catalog = summary.shard_map().tree().catalog();
    for _ in 0..LEVEL_ATTEMPTS {
        if needed <= client.admin().import_part(super::import_request(catalog)).await?.level {
            return Ok(());
        }
        tokio::time::sleep(LEVEL_INTERVAL).await;
    }
    Err(usage(&format!(
        "the backup needs a region at release level {needed}: upgrade its servers, and run \
         `tombolo ctl upgrade finish`"
    )))
}

/// The region in which a backup is restored.
#[derive(Clone, Copy)]
pub(super) struct Destination<'a> {
    pub(super) region: &'a str,
    /// Otherwise it begins a new cluster.
    pub(super) has_peers: bool,
    pub(super) rehome: bool,
}

/// The cuts with a policy in a backup, without their data, by namespace and shard.
#[derive(Default)]
pub(super) struct Policies(BTreeMap<u32, BTreeMap<u32, v1::NamespaceCut>>);

/// What a restore does with the namespaces that have a policy.
#[derive(Default)]
pub struct Plan {
    /// The policies that every shard records first.
    pub(super) recorded: Vec<v1::NamespaceCut>,
    /// The namespaces of which nothing is sent.
    pub(super) left_out: BTreeSet<u32>,
    /// The losses that the operator must accept first.
    pub losses: Vec<String>,
    /// What the operator must know afterwards.
    pub notes: Vec<String>,
}

impl Policies {
    pub(super) fn add(&mut self, shard: u32, cut: &v1::NamespaceCut) {
        if cut.policy.is_some() {
            let (name, policy) = (cut.name.clone(), cut.policy.clone());
            let v1::NamespaceCut { namespace_id, rule, level, .. } = *cut;
            let head =
                v1::NamespaceCut { namespace_id, name, rule, policy, level, ..Default::default() };
            self.0.entry(namespace_id).or_default().insert(shard, head);
        }
    }

    /// Decides on each namespace by the policy in the shard that was read last.
    pub(super) fn plan(
        mut self,
        summary: &Summary,
        contents: &Contents,
        to: Destination<'_>,
    ) -> Result<Plan, Error> {
        if to.rehome && to.has_peers {
            return Err(usage(
                "--rehome is for a new cluster; in this one, change holders and homes with `tombolo \
                 ctl namespace`",
            ));
        }
        let (mut plan, mut refusals) = (Plan::default(), Vec::new());
        plan.left_out.extend(contents.deleted().map(|namespace| namespace.id));
        self.0.retain(|id, _| !plan.left_out.contains(id));
        let map = summary.shard_map();
        for mut cuts in self.0.into_values() {
            let missing = cuts.values().any(is_missing);
            let last = shard_order(&map).rev().find_map(|shard| cuts.remove(&shard));
            let Some(mut cut) = last else { continue };
            let policy = v1::BackupPolicy { missing, ..cut.policy.take().unwrap_or_default() };
            let decided = match to.has_peers {
                true => plan.add_in_cluster(cut, policy, summary, to),
                false => plan.add_in_new_cluster(cut, policy, to),
            };
            refusals.extend(decided.err());
        }
        if refusals.is_empty() {
            return Ok(plan);
        }
        let (refusals, region) = (refusals.join("; "), to.region);
        let advice = match to.has_peers {
            true => format!("restore a backup of {region}, or its recovery leaves them empty"),
            false => format!("to make {region} their only holder and home, confirm with --rehome"),
        };
        Err(usage(&format!(
            "nothing was restored, because of these namespaces: {refusals}; {advice}"
        )))
    }
}

impl Plan {
    /// Fails with a phrase if the backup does not suit the region.
    fn add_in_cluster(
        &mut self,
        cut: v1::NamespaceCut,
        policy: v1::BackupPolicy,
        summary: &Summary,
        Destination { region, .. }: Destination<'_>,
    ) -> Result<(), String> {
        let (name, holds) = (&cut.name, is_holder(&policy, region));
        if holds && !policy.missing {
            self.recorded.push(v1::NamespaceCut { policy: Some(policy), ..cut });
            return Ok(());
        }
        self.left_out.insert(cut.namespace_id);
        if holds && policy.holders == [region] && summary.region != region {
            return Err(format!("the backup lacks `{name}`, which only {region} holds"));
        }
        if holds {
            self.notes.push(format!(
                "the backup lacks namespace `{name}`: {region} copies it from another holder, or \
                 begins it empty if there is none"
            ));
        } else if !policy.missing {
            self.notes.push(format!("namespace `{name}` was left out: {region} does not hold it"));
        }
        Ok(())
    }

    /// Fails with a phrase if the region needs `--rehome`.
    fn add_in_new_cluster(
        &mut self,
        cut: v1::NamespaceCut,
        policy: v1::BackupPolicy,
        Destination { region, rehome, .. }: Destination<'_>,
    ) -> Result<(), String> {
        let (name, holders) = (&cut.name, list(&policy.holders));
        let has_other_home = policy.homes.iter().any(|home| home != region);
        if policy.missing {
            self.left_out.insert(cut.namespace_id);
            self.losses.push(format!(
                "the backup lacks namespace `{name}` (held by {holders}), which then has no \
                 holder and refuses requests: give it holders with `tombolo ctl namespace apply`, and \
                 restore a holder's backup with `-n {name} --as {name}`"
            ));
        } else if !rehome && !is_holder(&policy, region) {
            return Err(format!("`{name}` was held by {holders}"));
        } else if !rehome && has_other_home {
            return Err(format!("`{name}` was written in {}", list(&policy.homes)));
        } else {
            if !policy.all_regions && policy.holders != [region] {
                self.notes.push(format!("namespace `{name}` is now held only by {region}"));
            }
            if has_other_home {
                self.notes.push(format!("the home of namespace `{name}` is now {region}"));
            }
            if cut.rule == u32::from(Rule::Bounded.to_byte()) {
                self.notes.push(format!(
                    "{region} inherits all rights in namespace `{name}`: what was subtracted after \
                     the backup can be subtracted again"
                ));
            }
        }
        self.recorded.push(v1::NamespaceCut { policy: Some(policy), ..cut });
        Ok(())
    }
}

fn is_holder(policy: &v1::BackupPolicy, region: &str) -> bool {
    policy.all_regions || policy.holders.iter().any(|holder| holder == region)
}

fn list(regions: &[String]) -> String {
    if regions.is_empty() { "no region".to_owned() } else { regions.join(", ") }
}

/// The text may quote a backup.
fn usage(text: &str) -> Error {
    Error::Usage(printable(text).into_owned())
}
