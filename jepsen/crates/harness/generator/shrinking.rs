//! Shortens a history that fails.

use super::script::{Kind, Operation};
use crate::plan::Plan;
use crate::report::RunReport;
use tombolo_jepsen_check::Verdict;

/// Drops each round, and then each action, if the history fails in the same way without it. That changes
/// the schedule of all threads, so a rare failure may need actions that do not cause it.
pub(crate) async fn shrink(
    failed: RunReport,
    mut execute: impl AsyncFnMut(&Plan) -> anyhow::Result<RunReport>,
) -> Plan {
    let (symptom, mut plan) = (symptom_of(&failed), failed.plan);
    let rounds = plan.script.iter().flat_map(|it| &it.rounds);
    let rounds = Vec::from_iter(rounds.map(|it| Vec::from_iter(it.iter().map(|it| it.seed))));
    let actions = rounds.concat().into_iter().rev().map(|it| vec![it]);
    for dropped in rounds.iter().rev().cloned().chain(actions) {
        let Some(shorter) = without(&plan, &dropped) else { continue };
        if execute(&shorter)
            .await
            .is_ok_and(|it| it.verdict == Verdict::Invalid && symptom_of(&it) == symptom)
        {
            plan = shorter;
        }
    }
    plan
}

/// `None` if the plan has none of these actions.
fn without(plan: &Plan, seeds: &[u64]) -> Option<Plan> {
    let (mut plan, mut is_shorter) = (plan.clone(), false);
    for round in &mut plan.script.as_mut()?.rounds {
        let count = round.len();
        // Other operations wait for the upgrade.
        round.retain(|it| {
            !seeds.contains(&it.seed) || it.kind == Kind::Operation(Operation::FinishUpgrade)
        });
        is_shorter |= round.len() < count;
    }
    is_shorter.then_some(plan)
}

/// The kind of the first finding, or else the beginning of the first reason.
fn symptom_of(report: &RunReport) -> String {
    match (report.check.findings.first(), report.reasons.first()) {
        (_, Some(reason)) if reason.starts_with("INVALID") => {
            reason.split(':').take(4).collect::<String>().replace(char::is_numeric, "")
        }
        (finding, _) => format!("{:?}", finding.map(|it| it.kind)),
    }
}
