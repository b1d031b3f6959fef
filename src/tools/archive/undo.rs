//! Removes some writes from a namespace, while applications keep writing.
//!
//! A *pass* replays each affected key twice: as it is, and with only the writes that are kept. It writes the difference
//! in ordinary commits. A pass can hide a good write that is still travelling. So the undo waits until every holder has
//! its writes, and this region has what they wrote before that, and repeats until nothing differs.
//!
//! Invariants:
//! * A pass depends only on the archive, the plans and the change log. So an undo stores no progress, and repeating or
//!   cancelling it is another pass.
//! * The writes of undos, and expiries, count neither as kept nor as removed.
//!
//! * `plan`: which writes an undo selects.
//! * `misdated`: the writes that it selects although their stamps are too early.
//! * `history`: the backup and the changes of the namespace, up to the present.
//! * `selection`: the affected keys, each with its writes.
//! * `commits`: which commits can be reversed.
//! * `replay`: what one key should be.
//! * `analysis`: the result of a pass.
//! * `write`: applies that result.

mod analysis;
mod commits;
mod history;
mod lock;
mod misdated;
mod plan;
mod replay;
mod selection;
#[cfg(test)]
mod tests;
mod write;

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use tombolo_backup::{Identities, PlanState, Plans, Step};
use tombolo_client::Client;
use tombolo_core::{NamespaceId, Rule};

use self::{analysis::Analysis, history::History, misdated::Misdated, plan::KnownPlans};
pub use self::{
    analysis::{Findings, Left},
    plan::{Filter, Plan},
    replay::Repair,
    selection::Author,
};
use crate::{Archive, Error, millis};

/// Keys that still differ after so many passes are listed. Usually the second or third pass finds nothing.
const PASSES_MAX: u32 = 20;

/// The time of the latest erasure that covers a key, in milliseconds since the Unix epoch.
pub type Erased<'a> = &'a (dyn Fn(&[u8]) -> Option<u64> + Sync);

pub struct Undo<'a> {
    pub client: &'a Client,
    pub archive: &'a Archive<'a>,
    pub identities: Option<&'a Identities>,
    /// How long each wait for the other regions may take.
    pub patience: Duration,
    /// The numbers of the regions for which it does not wait. With any, the undo is not finished: it may hide good writes
    /// of these regions, and miss selected ones, until it is repeated with them.
    pub without: &'a [u32],
}

/// What a plan would do now.
pub struct Preview {
    pub id: u64,
    pub plan: Plan,
    pub findings: Findings,
    /// The names of the regions, by their numbers.
    pub regions: BTreeMap<u32, String>,
    /// Why the archive may lack selected writes.
    pub warning: Option<String>,
    analysis: Analysis,
}

impl Preview {
    /// # Errors
    /// If the temporary file cannot be read.
    pub fn repairs(
        &mut self,
    ) -> Result<impl Iterator<Item = Result<Repair, Error>> + use<>, Error> {
        Ok(self.analysis.groups()?.flat_map(|group| match group {
            Ok(repairs) => repairs.into_iter().map(Ok).collect(),
            Err(error) => vec![Err(error)],
        }))
    }
}

/// What an undo, or its cancellation, has done.
pub struct Outcome {
    pub namespace: String,
    /// Writes of keys, in all passes.
    pub written: u64,
    pub left: Vec<Left>,
}

impl<'a> Undo<'a> {
    /// Stores a plan, and changes nothing in the region.
    ///
    /// # Errors
    /// If the archive has a gap since the plan's first time, or the namespace's rule allows no undo.
    pub async fn preview(&self, namespace: &str, filter: Filter) -> Result<Preview, Error> {
        let (found, cluster) =
            (self.client.admin().get_namespace(namespace).await?, self.client.cluster().await?);
        let now = time_of(&cluster);
        let mut plan = Plan {
            founding_id: cluster.founding_id,
            namespace: found.name,
            namespace_id: found.id,
            filter,
            nonce: rand::random(),
        };
        let (unnamed, mut plans) = (0, self.plans_like(&plan).await?);
        plans.add(unnamed, plan.filter.clone(), true);
        let (mut history, mut analysis, mut warning) =
            self.open(&plan, &plans, unnamed, Duration::ZERO).await?;
        plan.filter.misdated = Misdated::find(&mut history.data, &plan.filter)?;
        if !plan.filter.misdated.is_empty() {
            plans.add(unnamed, plan.filter.clone(), true);
            (history, analysis, warning) =
                self.open(&plan, &plans, unnamed, Duration::ZERO).await?;
        }
        plan.filter.end_at(now, &analysis.findings.latest);
        let id = Plans(self.archive.target).add(plan.scope(), &plan, &history.recipients).await?;
        let findings = std::mem::take(&mut analysis.findings);
        Ok(Preview { id, plan, findings, regions: history.regions, warning, analysis })
    }

    /// Applies a plan, or cancels it. Repeating that changes nothing.
    ///
    /// # Errors
    /// As [`preview`](Self::preview), and if a holder is unreachable. The undo can then be repeated.
    pub async fn run(&self, id: u64, wanted: PlanState) -> Result<Outcome, Error> {
        let stored = Plans(self.archive.target);
        let last_step = async || {
            let last = stored
                .steps()
                .await?
                .into_iter()
                .filter(|step| step.plan == id)
                .max_by_key(|step| step.state);
            let refusal = match (last, wanted) {
                (None, _) => format!("the place has no plan {id:016x}"),
                (Some(Step { state: PlanState::Cancelled, .. }), PlanState::Applied) => {
                    format!(
                        "plan {id:016x} was cancelled; make a new plan to undo these writes again"
                    )
                }
                (Some(Step { state: PlanState::Previewed, .. }), PlanState::Cancelled) => {
                    format!("plan {id:016x} was never applied, so there is nothing to cancel")
                }
                (Some(step), _) => return Ok(step),
            };
            Err(Error::Refused(refusal))
        };
        let plan: Plan = stored.get(last_step().await?, self.identities).await?;
        let passes = async { self.make_passes(last_step().await?, &plan, wanted).await };
        lock::hold(self.archive.target, plan.namespace_id, Box::pin(passes)).await
    }

    async fn make_passes(
        &self,
        step: Step,
        plan: &Plan,
        wanted: PlanState,
    ) -> Result<Outcome, Error> {
        let (id, target, mut plans) =
            (step.plan, self.archive.target, self.plans_like(plan).await?);
        plans.add(id, plan.filter.clone(), wanted == PlanState::Applied);
        let (mut history, mut analysis, _) = self.open(plan, &plans, id, self.patience).await?;
        Plans(target).advance(step, wanted, None).await?;
        let writer = write::Writer {
            keys: self.client.namespace(&plan.namespace),
            target,
            purpose: plans.purpose(),
        };
        let (mut written, mut refused) = (0, BTreeMap::<Bytes, String>::new());
        for pass in 1.. {
            let is_last = PASSES_MAX < pass;
            let mut groups = analysis.groups()?;
            let (count, sent) = match is_last {
                true => (0, 0),
                false => {
                    Box::pin(writer.write_all(&mut groups, analysis.findings.keys, &mut refused))
                        .await?
                }
            };
            // The first pass has not waited for the writes of an earlier run.
            if sent == 0 && pass > 1 {
                for repair in groups.collect::<Result<Vec<_>, _>>()?.into_iter().flatten() {
                    refused
                        .entry(repair.key)
                        .or_insert_with(|| "it changes faster than it can be repaired".to_owned());
                }
                break;
            }
            written += count;
            if sent > 0 {
                target.note(&format!(
                    "pass {pass}: wrote {count} of {} keys",
                    analysis.findings.keys
                ));
            }
            history.settle(true, self.patience).await?;
            analysis = self.analyse(&mut history, &plans, id).await?;
        }
        let mut left = analysis.findings.left.clone();
        for repair in analysis.groups()?.collect::<Result<Vec<_>, _>>()?.into_iter().flatten() {
            left.extend(
                refused.remove(&repair.key).map(|reason| Left { keys: vec![repair.key], reason }),
            );
        }
        if self.without.is_empty() {
            let ended = time_of(&self.client.cluster().await?);
            Plans(target).advance(step, wanted, Some(ended)).await?;
        }
        Ok(Outcome { namespace: plan.namespace.clone(), written, left })
    }

    /// The plans that were applied to the same namespace.
    async fn plans_like(&self, plan: &Plan) -> Result<KnownPlans, Error> {
        let (stored, mut plans) = (Plans(self.archive.target), KnownPlans::default());
        for step in stored
            .steps()
            .await?
            .into_iter()
            .filter(|step| step.scope == plan.scope() && step.state != PlanState::Previewed)
        {
            let other: Plan = stored.get(step, self.identities).await?;
            plans.add(step.plan, other.filter, step.state == PlanState::Applied);
            plans.set_end(step.plan, stored.ended(step).await?);
        }
        Ok(plans)
    }

    /// Reads the history from a backup that precedes the plan, and the earlier plans that its keys have met, if there is one.
    /// Without patience, it also returns why a holder's writes may be missing, instead of failing.
    async fn open(
        &self,
        plan: &Plan,
        plans: &KnownPlans,
        id: u64,
        patience: Duration,
    ) -> Result<(History<'a>, Analysis, Option<String>), Error> {
        let (name, cluster) = (&plan.namespace, self.client.cluster().await?);
        let namespace = self.client.admin().get_namespace(name).await?;
        if (cluster.founding_id, namespace.id) != (plan.founding_id, plan.namespace_id) {
            return Err(Error::Refused(format!(
                "the plan is for another region, or for an earlier namespace `{name}`"
            )));
        }
        let rule = u8::try_from(namespace.rule).ok().and_then(Rule::from_byte);
        let rule =
            match rule.ok_or_else(|| Error::Refused(format!("the rule of `{name}` is unknown")))? {
                Rule::Bounded => Err("the rights of its counters may be spent"),
                Rule::Max | Rule::Min => {
                    Err("the values that have lost to an extreme were never logged")
                }
                rule => Ok(rule),
            };
        let advice = "use `tombolo backup restore --at` instead";
        let rule = rule.map_err(|why| {
            Error::Refused(format!("no write of `{name}` can be undone, because {why}; {advice}"))
        })?;
        let (mut before, mut opened) = (plan.filter.since, None);
        loop {
            let history =
                History::open(self, &cluster, (NamespaceId(namespace.id), rule), before).await;
            let mut history = match (history, opened.take()) {
                (Err(Error::Refused(_)), Some(earlier)) => return Ok(earlier),
                (history, _) => history?,
            };
            let warning = match history.settle(false, patience).await {
                Err(Error::Waiting(text)) if patience.is_zero() => Some(text),
                settled => settled.map(|()| None)?,
            };
            let analysis = self.analyse(&mut history, plans, id).await?;
            let Some(earlier) = analysis.needs_backup_before else {
                return Ok((history, analysis, warning));
            };
            (before, opened) = (earlier, Some((history, analysis, warning)));
        }
    }

    async fn analyse(
        &self,
        history: &mut History<'_>,
        plans: &KnownPlans,
        id: u64,
    ) -> Result<Analysis, Error> {
        let erasures =
            self.client.admin().erasures(format!("#{}", history.data.namespace.0)).await?;
        let erased = |key: &[u8]| erasures.erased_until(key).map(millis);
        let target = self.archive.target;
        Analysis::new(&mut history.data, (plans, id), &erased, target)
    }
}

/// The region's clock, in milliseconds since the Unix epoch.
fn time_of(cluster: &tombolo_proto::v1::GetClusterResponse) -> u64 {
    cluster.time.and_then(|time| time.try_into().ok()).map_or(0, millis)
}
