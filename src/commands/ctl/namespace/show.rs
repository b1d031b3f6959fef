//! Prints policies, plans, histories, the status of a namespace, and late writes.

use std::{collections::BTreeMap, io::Write};

use indicatif::{DecimalBytes, HumanCount};
use serde::Serialize;
use tombolo_client::{HybridTime, proto as v1};
use tombolo_text::printable;

use super::values::{ValuesJson, show_values};
use crate::ctl::NamespaceJson;
use crate::lines::escape;
use crate::output::{
    Format, KeyEncoding, KeyJson, VersionJson, json, json_list, label, show_time, show_timestamp,
    show_value, table, table_with_optional, text_or_base64, version_json,
};

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct PolicyJson {
    regions: HoldersJson,
    require: BTreeMap<String, String>,
    labels: BTreeMap<String, String>,
    writes: WritesJson,
    on_isolation: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    isolation_after: Option<String>,
    replication: ScheduleJson,
    #[serde(flatten)]
    values: ValuesJson,
}

#[derive(Serialize)]
struct HoldersJson {
    all: bool,
    names: Vec<String>,
}

#[derive(Serialize)]
struct WritesJson {
    homes: Vec<HomeJson>,
    elsewhere: &'static str,
    failover: &'static str,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct HomeJson {
    #[serde(skip_serializing_if = "Option::is_none")]
    prefix: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    prefix_base64: Option<String>,
    region: String,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ScheduleJson {
    priority: &'static str,
    bytes_per_second: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    interval: Option<String>,
}

pub(super) fn seconds(duration: Option<prost_types::Duration>) -> Option<String> {
    Some(format!("{}s", std::time::Duration::try_from(duration?).ok()?.as_secs_f64()))
}

fn homes_json(homes: &[v1::Home]) -> Vec<HomeJson> {
    let home = |it: &v1::Home| {
        let (prefix, prefix_base64) = text_or_base64(&it.prefix);
        HomeJson { prefix, prefix_base64, region: it.region.clone() }
    };
    homes.iter().map(home).collect()
}

impl From<&v1::NamespacePolicy> for PolicyJson {
    fn from(it: &v1::NamespacePolicy) -> Self {
        let v1::Holders { all, names } = it.regions.clone().unwrap_or_default();
        let writes = it.writes.clone().unwrap_or_default();
        let schedule = it.replication.unwrap_or_default();
        Self {
            regions: HoldersJson { all, names },
            require: it.require.clone().into_iter().collect(),
            labels: it.labels.clone().into_iter().collect(),
            writes: WritesJson {
                homes: homes_json(&writes.homes),
                elsewhere: writes.elsewhere().as_str_name(),
                failover: writes.failover().as_str_name(),
            },
            on_isolation: it.on_isolation().as_str_name(),
            isolation_after: seconds(it.isolation_after),
            replication: ScheduleJson {
                priority: schedule.priority().as_str_name(),
                bytes_per_second: schedule.bytes_per_second.to_string(),
                interval: seconds(schedule.interval),
            },
            values: it.into(),
        }
    }
}

/// A change that was made, or that a dry run would make.
pub(super) struct Outcome {
    pub(super) namespace: v1::Namespace,
    pub(super) plan: v1::PolicyPlan,
    pub(super) is_dry_run: bool,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct OutcomeJson {
    namespace: NamespaceJson,
    dry_run: bool,
    changed: bool,
    steps: Vec<String>,
    regions: Vec<RegionChangeJson>,
    warnings: Vec<String>,
    needs_erase: bool,
    needs_move_home: bool,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    trials: Vec<TrialJson>,
}

#[derive(Serialize)]
struct TrialJson {
    setting: String,
    region: String,
    tried: String,
    failed: String,
    complete: bool,
    summary: String,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct RegionChangeJson {
    region: String,
    effect: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    keys: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    bytes: Option<String>,
    estimated: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    nodes: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    handover_writes: Option<String>,
}

impl Outcome {
    pub(super) fn print(&self, format: Format, out: &mut dyn Write) -> std::io::Result<()> {
        let Self { namespace, plan, is_dry_run } = self;
        if matches!(format, Format::Json | Format::Jsonl) {
            return json(out, format, &self.json());
        }
        let mut lines: Vec<_> =
            (1..).zip(&plan.steps).map(|(number, step)| format!("step {number}: {step}")).collect();
        let (name, version) = (&namespace.name, namespace.policy_version);
        if plan.steps.is_empty() {
            lines.push(format!("{name} is unchanged, at version {version}"));
        } else if *is_dry_run {
            lines.extend(plan.regions.iter().map(describe_change));
            lines.extend(plan.trials.iter().map(|trial| trial.summary.clone()));
            let flags = [(plan.needs_erase, "--erase"), (plan.needs_move_home, "--move-home")];
            let flags = flags.into_iter().chain([(plan.steps.len() > 1, "--wait")]);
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

    fn json(&self) -> OutcomeJson {
        let text = |number: Option<u64>| number.map(|number| number.to_string());
        let region = |it: &v1::RegionChange| RegionChangeJson {
            region: it.region.clone(),
            effect: it.effect().as_str_name(),
            keys: text(it.keys),
            bytes: text(it.bytes),
            estimated: it.estimated,
            nodes: it.nodes,
            handover_writes: text(it.handover_writes),
        };
        let trial = |it: &v1::Trial| TrialJson {
            setting: it.setting.clone(),
            region: it.region.clone(),
            tried: it.tried.to_string(),
            failed: it.failed.to_string(),
            complete: it.complete,
            summary: it.summary.clone(),
        };
        OutcomeJson {
            trials: self.plan.trials.iter().map(trial).collect(),
            namespace: (&self.namespace).into(),
            dry_run: self.is_dry_run,
            changed: !self.plan.steps.is_empty(),
            steps: self.plan.steps.clone(),
            regions: self.plan.regions.iter().map(region).collect(),
            warnings: self.plan.warnings.clone(),
            needs_erase: self.plan.needs_erase,
            needs_move_home: self.plan.needs_move_home,
        }
    }
}

fn describe_change(change: &v1::RegionChange) -> String {
    let about = if change.estimated { "about " } else { "" };
    let size = change.keys.zip(change.bytes).map_or_else(
        || "an unknown amount".to_owned(),
        |(keys, bytes)| format!("{about}{} keys, {}", HumanCount(keys), DecimalBytes(bytes)),
    );
    let action = match (change.effect(), change.handover_writes) {
        (v1::RegionEffect::Erase, Some(writes)) => {
            format!("hands over {} writes, then erases", HumanCount(writes))
        }
        (v1::RegionEffect::Erase, None) => "hands over its writes, then erases".to_owned(),
        (v1::RegionEffect::Copy | v1::RegionEffect::Unspecified, _) => "copies".to_owned(),
    };
    let nodes = match change.nodes {
        None => String::new(),
        Some(1) => " on its node".to_owned(),
        Some(count) => format!(" on each of {count} nodes"),
    };
    format!("{}  {action} {size}{nodes}", change.region)
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct NamespaceStatusJson {
    namespace: Option<NamespaceJson>,
    finished: bool,
    regions: Vec<ProgressJson>,
    not_confirmed: Vec<String>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ProgressJson {
    region: String,
    version: String,
    stage: &'static str,
    home: bool,
    open: bool,
    finished: bool,
    excluded: bool,
    waits_for: Vec<String>,
    nodes: Vec<ErasureJson>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ErasureJson {
    node_id: String,
    erased: bool,
    #[serde(skip_serializing_if = "String::is_empty")]
    erase_time: String,
    freed_bytes: String,
    blockers: Vec<String>,
}

pub(super) fn status(
    status: &v1::GetNamespaceStatusResponse,
    format: Format,
    out: &mut dyn Write,
) -> std::io::Result<()> {
    if matches!(format, Format::Json | Format::Jsonl) {
        let node = |it: &v1::NodeErasure| ErasureJson {
            node_id: it.node_id.to_string(),
            erased: it.erased,
            erase_time: show_timestamp(it.erase_time),
            freed_bytes: it.freed_bytes.to_string(),
            blockers: it.blockers.clone(),
        };
        let region = |it: &v1::RegionProgress| ProgressJson {
            region: it.region.clone(),
            version: it.version.to_string(),
            stage: it.stage().as_str_name(),
            home: it.home,
            open: it.open,
            finished: it.finished,
            excluded: it.excluded,
            waits_for: it.waits_for.clone(),
            nodes: it.nodes.iter().map(node).collect(),
        };
        let status = NamespaceStatusJson {
            namespace: status.namespace.as_ref().map(NamespaceJson::from),
            finished: status.finished,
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
    writeln!(out, "\nversion {version} is {}finished", if status.finished { "" } else { "not " })?;
    if !status.not_confirmed.is_empty() {
        writeln!(out, "erasure not confirmed: {}", printable(&status.not_confirmed.join("; ")))?;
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

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct PolicyVersionJson {
    version: String,
    epoch: String,
    user: String,
    region: String,
    create_time: String,
    comment: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    policy: Option<PolicyJson>,
    #[serde(skip_serializing_if = "Option::is_none")]
    hold: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    failover: Option<FailoverJson>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct FailoverJson {
    from_region: String,
    automatic: bool,
    homes: Vec<HomeJson>,
}

pub(super) fn history(
    versions: &[v1::PolicyVersion],
    format: Format,
    out: &mut dyn Write,
) -> std::io::Result<()> {
    if matches!(format, Format::Json | Format::Jsonl) {
        let row = |it: &v1::PolicyVersion| PolicyVersionJson {
            version: it.version.to_string(),
            epoch: it.epoch.to_string(),
            user: it.user.clone(),
            region: it.region.clone(),
            create_time: show_timestamp(it.create_time),
            comment: it.comment.clone(),
            policy: it.policy.as_ref().map(PolicyJson::from),
            hold: seconds(it.hold),
            failover: it.failover.as_ref().map(|it| FailoverJson {
                from_region: it.from_region.clone(),
                automatic: it.automatic,
                homes: homes_json(&it.homes),
            }),
        };
        return json_list(out, format, "versions", &versions.iter().map(row).collect::<Vec<_>>());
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
}

pub(super) fn late_writes(
    writes: &[v1::LateWrite],
    format: Format,
    keys: KeyEncoding,
    out: &mut dyn Write,
) -> std::io::Result<()> {
    if matches!(format, Format::Json | Format::Jsonl) {
        let row = |it: &v1::LateWrite| LateWriteJson {
            key: keys.json(&it.key),
            version: it.version.as_ref().map(version_json),
            effect: it.effect().as_str_name(),
            conflict_id: it.conflict_id.clone(),
        };
        return json_list(out, format, "writes", &writes.iter().map(row).collect::<Vec<_>>());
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
        [keys.show(&it.key), value, version.origin_region, time, effect, it.conflict_id.clone()]
    };
    let header = ["KEY", "VALUE", "REGION", "WRITTEN", "EFFECT", "CONFLICT"];
    table_with_optional(out, header, writes.iter().map(row), &["CONFLICT"])
}
