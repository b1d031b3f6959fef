//! The plan of a change: its versions, what each region copies or erases, and warnings.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::join_all;
use tokio::time::Instant;
use tombolo_control::PolicyOutcome;
use tombolo_core::{
    Actor, NamespaceId, RegionId, ShardId,
    policy::{OnIsolation, Retention, Settings, Wanted},
    split::{ShardMap, ShardTree, WriteRange, WriteSet},
};
use tombolo_edge::convert::region_names;
use tombolo_peers::regions::{RegionCalls, describe};
use tombolo_proto::{
    internal::v1::{DescribeRequest, DescribeResponse, DescribedSize},
    v1 as pb,
};
use tombolo_shard::catalog::Topology;

/// The answers of the regions that responded.
type Described = BTreeMap<RegionId, DescribeResponse>;

/// Only with `asks_regions`, the plan has sizes and warns of missing links.
pub(super) async fn of_update(
    calls: &RegionCalls,
    outcome: &PolicyOutcome,
    asks_regions: bool,
    deadline: Instant,
) -> pb::PolicyPlan {
    let (topology, present) = (calls.gateway().topology(), Wanted::of(&outcome.before));
    let Some(wanted) = outcome.steps.last() else { return pb::PolicyPlan::default() };
    let regions = topology.regions();
    let (held, will_hold) = (present.settings.holders(&regions), wanted.settings.holders(&regions));
    let asked = if asks_regions { &held | &will_hold } else { BTreeSet::new() };
    let described = describe_all(calls, outcome.namespace.id, &asked, deadline).await;
    let size_in = |region: &RegionId| described.get(region).and_then(|it| it.size);
    let largest = held.iter().filter_map(size_in).max_by_key(|size| size.bytes);
    let change = |region: &RegionId| {
        let (effect, size) = match will_hold.contains(region) {
            true => (pb::RegionEffect::Copy, largest),
            false => (pb::RegionEffect::Erase, size_in(region)),
        };
        let own = described.get(region);
        let lacking = |holder| missing_writes(topology.tree(), own?, described.get(holder)?);
        let staying = held.intersection(&will_hold).filter(|_| effect == pb::RegionEffect::Erase);
        pb::RegionChange {
            region: topology.region_name(*region),
            effect: effect.into(),
            keys: size.map(|it| it.keys),
            bytes: size.map(|it| it.bytes),
            estimated: size.is_some_and(|it| it.estimated),
            nodes: own.map(|it| it.nodes),
            handover_writes: staying.filter_map(lacking).max(),
        }
    };
    let before = [&present].into_iter().chain(&outcome.steps);
    let steps = before.zip(&outcome.steps).map(|(from, to)| describe_step(topology, from, to));
    pb::PolicyPlan {
        steps: steps.collect(),
        regions: held.symmetric_difference(&will_hold).map(change).collect(),
        warnings: warnings(topology, &wanted.settings, &asked, &described),
        needs_erase: !held.is_subset(&will_hold),
        needs_move_home: !present.homes.is_any() && present.homes != wanted.homes,
        needs_drop_indexes: (!present.settings.dropped_indexes(&wanted.settings).is_empty())
            .then_some(true),
        trials: Vec::new(),
    }
}

/// The plan of a new namespace has only warnings.
pub(super) async fn of_creation(
    calls: &RegionCalls,
    wanted: &Wanted,
    asks_regions: bool,
    deadline: Instant,
) -> pb::PolicyPlan {
    let topology = calls.gateway().topology();
    let asked =
        if asks_regions { wanted.settings.holders(&topology.regions()) } else { BTreeSet::new() };
    // Every region describes its links, whether it has the namespace or not.
    let described = describe_all(calls, NamespaceId::CATALOG, &asked, deadline).await;
    let warnings = warnings(topology, &wanted.settings, &asked, &described);
    pb::PolicyPlan { warnings, ..Default::default() }
}

pub(super) async fn describe_all(
    calls: &RegionCalls,
    namespace: NamespaceId,
    regions: &BTreeSet<RegionId>,
    deadline: Instant,
) -> Described {
    let answers = regions.iter().map(|&region| async move {
        let message = DescribeRequest { namespace: namespace.0, ..Default::default() };
        Some((region, describe::ask(calls, region, message, deadline).await?))
    });
    join_all(answers).await.into_iter().flatten().collect()
}

/// The number of writes that `leaver` has and `holder` lacks.
fn missing_writes(
    tree: ShardTree,
    leaver: &DescribeResponse,
    holder: &DescribeResponse,
) -> Option<u64> {
    let id = |shard: u32| ShardId(u16::try_from(shard).unwrap_or(u16::MAX));
    let map = ShardMap::with_shards(tree, holder.applied.iter().map(|it| id(it.shard)));
    let applied: BTreeMap<_, _> = holder
        .applied
        .iter()
        .map(|it| ((id(it.shard), it.region, it.incarnation), it.seq))
        .collect();
    let mut missing = WriteSet::default();
    for it in &leaver.applied {
        let shards = map.leaves_of(id(it.shard)).into_iter();
        let known =
            shards.map(|shard| applied.get(&(shard, it.region, it.incarnation))).min().flatten();
        let actor =
            Actor { region: RegionId(it.region.try_into().ok()?), incarnation: it.incarnation };
        let (after, seals) = (known.copied().unwrap_or(0), it.seals.clone());
        missing.add(tree, &WriteRange { shard: id(it.shard), actor, after, last: it.seq, seals });
    }
    holder.size.map(|_| missing.count())
}

fn list(topology: &Topology, regions: &BTreeSet<RegionId>) -> String {
    region_names(topology, regions).join(", ")
}

fn describe_step(topology: &Topology, from: &Wanted, to: &Wanted) -> String {
    let mut phrases = Vec::from_iter(describe_placement(topology, from, to));
    let is_placement = !phrases.is_empty();
    let (from, to) = (&from.settings, &to.settings);
    phrases.extend(describe_values(from, to));
    phrases.extend(from.dropped_indexes(to).iter().map(|name| format!("drop the index `{name}`")));
    phrases.extend(to.dropped_indexes(from).iter().map(|name| format!("build the index `{name}`")));
    let require_encryption = to.require_encryption;
    if from.require_encryption != require_encryption {
        let verb = if require_encryption { "require" } else { "stop requiring" };
        phrases.push(format!("{verb} encryption"));
    }
    let (schema, merge) = (to.schema.clone(), to.merge.clone());
    let has_others = *to
        != Settings {
            retention: to.retention,
            indexes: to.indexes.clone(),
            schema,
            merge,
            require_encryption,
            ..from.clone()
        };
    if phrases.is_empty() {
        phrases.push("change the settings".to_owned());
    } else if has_others && !is_placement {
        phrases.push("change other settings".to_owned());
    }
    phrases.join(", ")
}

/// The change of the holders or the homes, if a step has one.
fn describe_placement(topology: &Topology, from: &Wanted, to: &Wanted) -> Option<String> {
    let regions = topology.regions();
    let (held, will_hold) = (from.settings.holders(&regions), to.settings.holders(&regions));
    Some(if from.settings.regions.is_some() && to.settings.regions.is_none() {
        "let all regions hold it, also future ones".to_owned()
    } else if !will_hold.is_subset(&held) {
        format!("add {}", list(topology, &(&will_hold - &held)))
    } else if !held.is_subset(&will_hold) {
        format!("remove {}", list(topology, &(&held - &will_hold)))
    } else if from.homes != to.homes && to.homes.is_any() {
        "let every holder write".to_owned()
    } else if from.homes != to.homes {
        format!("move the writes to {}", list(topology, &to.homes.regions()))
    } else if from.settings.failover != to.settings.failover {
        "switch the mode of failover".to_owned()
    } else {
        return None;
    })
}

/// Names each changed setting that decides which writes are accepted, or how values merge.
fn describe_values(from: &Settings, to: &Settings) -> Vec<String> {
    let set = |settings: &Settings| {
        let Retention { default_ttl_ms, max_ttl_ms, quota_bytes, quota_keys } = settings.retention;
        let number = |number: u64| (number > 0).then(|| number.to_string());
        [
            ("the schema", settings.schema.as_ref().map(ToString::to_string)),
            ("the merge function", settings.merge.as_ref().map(ToString::to_string)),
            ("the default TTL", number(default_ttl_ms)),
            ("the maximum TTL", number(max_ttl_ms)),
            ("the quota of bytes", number(quota_bytes)),
            ("the quota of keys", number(quota_keys)),
        ]
    };
    let changed = set(from).into_iter().zip(set(to)).filter(|(before, after)| before != after);
    let phrases = changed.map(|((name, before), (_, after))| match (before, after) {
        (None, _) => format!("set {name}"),
        (_, None) => format!("remove {name}"),
        _ => format!("change {name}"),
    });
    phrases.collect()
}

fn above_quota(region: &str, settings: &Settings, size: &DescribedSize) -> Option<String> {
    let Retention { quota_bytes, quota_keys, .. } = settings.retention;
    let usage = [("keys", size.keys, quota_keys), ("bytes", size.bytes, quota_bytes)];
    let (unit, used, quota) = usage.into_iter().find(|&(_, used, it)| (1..used).contains(&it))?;
    Some(format!(
        "{region} already has {used} {unit}, more than the quota of {quota}; it will refuse writes that \
         add {unit}"
    ))
}

fn warnings(
    topology: &Topology,
    settings: &Settings,
    asked: &BTreeSet<RegionId>,
    described: &Described,
) -> Vec<String> {
    let (holders, mut warnings) = (settings.holders(&topology.regions()), Vec::new());
    if holders.len() == 2 && settings.on_isolation == OnIsolation::ReadOnly {
        let text = "with two holders and `read_only`, both refuse writes while one is down or \
                    their link is cut";
        warnings.push(text.to_owned());
    }
    let is_excluded =
        |region| topology.region(region).is_some_and(|it| it.member().state.is_excluded());
    for region in &holders | asked {
        let name = topology.region_name(region);
        if is_excluded(region) {
            warnings
                .push(format!("{name} is fenced or removed, and does nothing until it returns"));
        } else if asked.contains(&region) && !described.contains_key(&region) {
            warnings.push(format!("{name} does not respond; the change cannot finish without it"));
        }
        let Some(answer) = described.get(&region).filter(|_| holders.contains(&region)) else {
            continue;
        };
        warnings.extend(answer.size.iter().flat_map(|size| above_quota(&name, settings, size)));
        let mut cut = holders.clone();
        cut.retain(|&it| answer.unreachable.contains(&it.0.into()) && described.contains_key(&it));
        if !cut.is_empty() {
            let cut = list(topology, &cut);
            warnings
                .push(format!("{name} has no working link to {cut}; only holders relay writes"));
        }
    }
    warnings
}
