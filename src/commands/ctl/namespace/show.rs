//! Prints policies, plans, histories, the status of a namespace, and late writes.

use std::io::Write;

use indicatif::{DecimalBytes, HumanCount};
use serde::Serialize;
use tombolo_client::{HybridTime, proto as v1};
use tombolo_health::show::counted;
use tombolo_text::{Warning, printable};

use super::values::show_values;
use crate::ctl::NamespaceJson;
use crate::output::{
    Format, KeyEncoding, KeyJson, MessageJson, VersionJson, escape, json, json_list, label,
    show_time, show_timestamp, show_value, table, table_with_optional, version_json,
};
use crate::watch::{ElementJson, element_json, part};

/// The holders, the writes and the schedule are printed even if they are not set.
fn with_defaults(mut policy: v1::NamespacePolicy) -> v1::NamespacePolicy {
    policy.regions.get_or_insert_default();
    policy.writes.get_or_insert_default();
    policy.replication.get_or_insert_default();
    policy
}

pub(crate) fn policy_json(policy: &v1::NamespacePolicy) -> MessageJson {
    MessageJson::coarse(&with_defaults(policy.clone()))
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct OutcomeJson {
    namespace: NamespaceJson,
    dry_run: bool,
    changed: bool,
    #[serde(flatten)]
    plan: MessageJson,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    trials: Vec<MessageJson>,
}

/// Prints a change that was made, or that a dry run would make.
pub(super) fn outcome(
    namespace: &v1::Namespace,
    plan: &v1::PolicyPlan,
    is_dry_run: bool,
    format: Format,
    out: &mut dyn Write,
) -> std::io::Result<()> {
    if format.is_json() {
        let outcome = OutcomeJson {
            trials: plan.trials.iter().map(MessageJson::new).collect(),
            namespace: namespace.into(),
            dry_run: is_dry_run,
            changed: !plan.steps.is_empty(),
            plan: MessageJson::coarse(plan)
                .only("steps regions warnings needsErase needsMoveHome needsDropIndexes"),
        };
        return json(out, format, &outcome);
    }
    let mut lines: Vec<_> =
        (1..).zip(&plan.steps).map(|(number, step)| format!("step {number}: {step}")).collect();
    let (name, version) = (&namespace.name, namespace.policy_version);
    if plan.steps.is_empty() {
        lines.push(format!("{name} is unchanged, at version {version}"));
    } else if is_dry_run {
        lines.extend(plan.regions.iter().map(describe_change));
        lines.extend(plan.trials.iter().map(|trial| trial.summary.clone()));
        let flags = [(plan.needs_erase, "--erase"), (plan.needs_move_home, "--move-home")];
        let flags = flags.into_iter().chain([
            (plan.needs_drop_indexes(), "--drop-indexes"),
            (plan.steps.len() > 1, "--wait"),
        ]);
        let flags: Vec<_> = flags.filter(|it| it.0).map(|it| it.1).collect();
        lines.push(match flags.is_empty() {
            true => "dry run: nothing changed".to_owned(),
            false => format!("dry run: nothing changed; the change needs {}", flags.join(" ")),
        });
    } else {
        lines.push(format!("{name} is at version {version}, with etag {}", namespace.etag));
    }
    lines.iter().try_for_each(|line| writeln!(out, "{}", printable(line)))
}

fn describe_change(change: &v1::RegionChange) -> String {
    let about = if change.estimated { "about " } else { "" };
    let size = change.keys.zip(change.bytes).map_or_else(
        || "an unknown amount".to_owned(),
        |(keys, bytes)| {
            format!("{about}{}, {}", counted(HumanCount(keys), "key"), DecimalBytes(bytes))
        },
    );
    let action = match (change.effect(), change.handover_writes) {
        (v1::RegionEffect::Erase, Some(writes)) => {
            format!("hands over {}, then erases", counted(HumanCount(writes), "write"))
        }
        (v1::RegionEffect::Erase, None) => "hands over its writes, then erases".to_owned(),
        (v1::RegionEffect::Copy | v1::RegionEffect::Unspecified, _) => "copies".to_owned(),
    };
    let nodes = match change.nodes {
        None => String::new(),
        Some(1) => " on its node".to_owned(),
        Some(count @ ..=3) => format!(" on each of {count} nodes"),
        // Each of them may have only some shards.
        Some(count) => format!(", replicated among {count} nodes"),
    };
    format!("{}  {action} {size}{nodes}", change.region)
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct NamespaceStatusJson {
    namespace: Option<NamespaceJson>,
    #[serde(skip_serializing_if = "Option::is_none")]
    delete_time: Option<String>,
    finished: bool,
    problems: Vec<MessageJson>,
    regions: Vec<MessageJson>,
    not_confirmed: Vec<String>,
}

pub(super) fn status(
    status: &v1::GetNamespaceStatusResponse,
    format: Format,
    out: &mut dyn Write,
) -> std::io::Result<()> {
    if format.is_json() {
        let region = |it: &v1::RegionProgress| {
            MessageJson::coarse(it)
                .only("region version stage home open finished excluded waitsFor nodes")
        };
        let status = NamespaceStatusJson {
            namespace: status.namespace.as_ref().map(NamespaceJson::from),
            delete_time: status.delete_time.map(|it| show_timestamp(Some(it))),
            finished: status.finished,
            problems: status
                .problems
                .iter()
                .map(|it| MessageJson::coarse(it).only("code severity text runbook"))
                .collect(),
            regions: status.regions.iter().map(region).collect(),
            not_confirmed: status.not_confirmed.clone(),
        };
        return json(out, format, &status);
    }
    let row = |it: &v1::RegionProgress| {
        let stage = match it.stage() {
            v1::NamespaceStage::Unspecified => "unknown".to_owned(),
            stage => label(stage.as_str_name(), "NAMESPACE_STAGE_"),
        };
        [it.region.clone(), it.version.to_string(), stage, describe_progress(it)]
    };
    table(out, ["REGION", "VERSION", "STAGE", "STATE"], status.regions.iter().map(row))?;
    let version = status.namespace.as_ref().map_or(0, |it| it.policy_version);
    let change = match status.delete_time {
        None => format!("version {version}"),
        time => format!("the deletion of {}", show_timestamp(time)),
    };
    writeln!(out, "\n{change} is {}finished", if status.finished { "" } else { "not " })?;
    if !status.not_confirmed.is_empty() {
        writeln!(out, "erasure not confirmed: {}", printable(&status.not_confirmed.join("; ")))?;
    }
    for problem in &status.problems {
        let text = format!("{} ({})", problem.text, problem.runbook);
        match tombolo_health::is_warning(problem) {
            true => writeln!(out, "{}", Warning::Finding.of(text))?,
            false => writeln!(out, "! {}", printable(&text))?,
        }
    }
    Ok(())
}

fn describe_progress(it: &v1::RegionProgress) -> String {
    let mut parts = Vec::new();
    match (it.home, it.open) {
        (true, true) => parts.push("home, open".to_owned()),
        (true, false) => parts.push("home, closed".to_owned()),
        (false, true) => parts.push("open".to_owned()),
        (false, false) => {}
    }
    if it.excluded {
        let confirmation = if it.finished { "" } else { ", not confirmed" };
        parts.push(format!("fenced or removed{confirmation}"));
    }
    parts.extend(it.nodes.iter().filter(|node| node.erased).map(|node| {
        let (time, freed) = (show_timestamp(node.erase_time), DecimalBytes(node.freed_bytes));
        format!("erased on node {} at {time}, {freed} freed", node.node_id)
    }));
    parts.extend(it.waits_for.iter().map(|awaited| format!("waiting for {awaited}")));
    parts.join("; ")
}

pub(super) fn history(
    versions: &[v1::PolicyVersion],
    format: Format,
    out: &mut dyn Write,
) -> std::io::Result<()> {
    if format.is_json() {
        let row = |it: &v1::PolicyVersion| {
            let it =
                v1::PolicyVersion { policy: it.policy.clone().map(with_defaults), ..it.clone() };
            MessageJson::coarse(&it)
                .only("version epoch user region createTime comment policy hold failover")
        };
        return json_list(out, format, "versions", versions.iter().map(row));
    }
    let row = |it: &v1::PolicyVersion| {
        let policy = it.policy.clone().unwrap_or_default();
        let values = show_values(&policy);
        let holders = policy.regions.unwrap_or_default();
        let holders = if holders.all { "all".to_owned() } else { holders.names.join(",") };
        let (name, homes) = match &it.failover {
            Some(failover) => {
                let kind = if failover.automatic { "automatic" } else { "forced" };
                (format!("{kind} failover from {}", failover.from_region), failover.homes.clone())
            }
            None => (it.version.to_string(), policy.writes.unwrap_or_default().homes),
        };
        let (time, homes) = (show_timestamp(it.create_time), show_homes(&homes));
        [name, time, it.user.clone(), holders, homes, values, it.comment.clone()]
    };
    let header = ["VERSION", "TIME", "USER", "REGIONS", "WRITES", "VALUES", "COMMENT"];
    table_with_optional(out, header, versions.iter().map(row), &["USER", "VALUES", "COMMENT"])
}

fn show_homes(homes: &[v1::Home]) -> String {
    let home = |it: &v1::Home| match it.prefix.is_empty() {
        true => it.region.clone(),
        false => format!("{}={}", escape(&it.prefix), it.region),
    };
    match homes {
        [] => "any".to_owned(),
        homes => homes.iter().map(home).collect::<Vec<_>>().join(","),
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct LateWriteJson {
    #[serde(flatten)]
    key: KeyJson,
    version: Option<VersionJson>,
    effect: &'static str,
    #[serde(skip_serializing_if = "String::is_empty")]
    conflict_id: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    element: Option<ElementJson>,
}

pub(super) fn late_writes(
    writes: &[v1::LateWrite],
    format: Format,
    keys: KeyEncoding,
    out: &mut dyn Write,
) -> std::io::Result<()> {
    if format.is_json() {
        let row = |it: &v1::LateWrite| LateWriteJson {
            key: keys.json(&it.key),
            version: it.version.as_ref().map(version_json),
            effect: it.effect().as_str_name(),
            conflict_id: it.conflict_id.clone(),
            element: it.element.as_ref().map(element_json),
        };
        return json_list(out, format, "writes", writes.iter().map(row));
    }
    let row = |it: &v1::LateWrite| {
        let version = it.version.clone().unwrap_or_default();
        let value = match version.value.and_then(|value| value.kind) {
            None => "(deleted)".to_owned(),
            Some(v1::value::Kind::Data(data)) => show_value(&data),
            Some(_) => "(typed)".to_owned(),
        };
        let effect = label(it.effect().as_str_name(), "LATE_WRITE_EFFECT_");
        let time = show_time(HybridTime(version.hybrid_time));
        let (key, element) = (keys.show(&it.key), part(it.element.as_ref()).trim().to_owned());
        [key, element, value, version.origin_region, time, effect, it.conflict_id.clone()]
    };
    let header = ["KEY", "ELEMENT", "VALUE", "REGION", "WRITTEN", "EFFECT", "CONFLICT"];
    table_with_optional(out, header, writes.iter().map(row), &["ELEMENT", "CONFLICT"])
}
