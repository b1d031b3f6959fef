//! `GetNamespaceStatus`: how far each region has carried out a policy, by its entry in the catalog.
//!
//! A region is finished only if its entry proves that. Otherwise, it has at least one phrase that says
//! what is missing.

use std::collections::BTreeSet;

use tombolo_core::{
    Member, MemberState, NamespaceId,
    catalog::Region,
    policy::{NamespacePolicy, Progress, ShardProgress, Stage},
};
use tombolo_edge::convert::{region_names, timestamp};
use tombolo_proto::v1 as pb;
use tombolo_shard::{
    Shards,
    catalog::{CatalogPolicy, PolicyView, Topology},
};

/// Where data may remain that no region can report on.
pub(crate) const OUT_OF_REACH: [&str; 3] = [
    "backups",
    "nodes that were removed from their region",
    "sink positions from before release level 3",
];

/// The status without its namespace.
pub(crate) fn of(
    topology: &Topology,
    view: &PolicyView,
    namespace: NamespaceId,
) -> pb::GetNamespaceStatusResponse {
    let listed = view.namespaces.get(&namespace);
    let mut regions = Vec::new();
    for region in topology.regions().iter() {
        let state = region.member().state;
        let progress = match listed {
            Some(listed) if state != MemberState::Removed || has_held(listed, region) => {
                of_region(topology, listed, region)
            }
            None if state != MemberState::Removed => {
                without_policy(topology, view.progress(namespace, region.id), region.member())
            }
            _ => continue,
        };
        let (region, excluded) = (region.name.clone(), state.is_excluded());
        regions.push(pb::RegionProgress { region, excluded, ..progress });
    }
    let finished = regions.iter().all(|it| it.finished || it.excluded);
    let has_leavers = listed.is_some_and(|it| !it.policy.version.leavers.is_empty());
    let not_confirmed = OUT_OF_REACH.iter().filter(|_| has_leavers).map(|&it| it.into()).collect();
    pb::GetNamespaceStatusResponse {
        namespace: None,
        regions,
        finished,
        not_confirmed,
        ..Default::default()
    }
}

/// The names of the namespaces whose policy some region has not carried out yet, or that a recovery has frozen.
pub(crate) fn unfinished_changes(shards: &Shards) -> Vec<String> {
    let (topology, namespaces) = (shards.topology(), shards.catalog().current());
    let view = topology.policies.current();
    let is_finished = |id| of(topology, &view, id).finished;
    namespaces.iter().filter(|it| !is_finished(it.id)).map(|it| it.name.clone()).collect()
}

fn has_held(listed: &CatalogPolicy, region: &Region) -> bool {
    let version = &listed.policy.version;
    version.leavers.contains_key(&region.id)
        || version.settings.regions.as_ref().is_some_and(|it| it.contains(&region.id))
}

/// Removes the claims of regions that have regressed: their disks may have other data than they reported.
pub(crate) fn distrusting_regressed(
    shards: &Shards,
    mut status: pb::GetNamespaceStatusResponse,
) -> pb::GetNamespaceStatusResponse {
    let (topology, own) = (shards.topology(), shards.catalog_shard().own_member());
    for row in &mut status.regions {
        let member = |it: Region| if it.id == topology.region { own } else { it.member() };
        let state = topology.region_named(&row.region).map(|it| member(it).state);
        if state == Some(MemberState::Regressed) {
            let region = std::mem::take(&mut row.region);
            let waits_for = vec![format!("`tombolo ctl region recover {region}`")];
            *row = pb::RegionProgress { region, home: row.home, waits_for, ..Default::default() };
            status.finished = false;
        }
    }
    status
}

/// A region has all data of such a namespace, unless it has published that a recovery has frozen the data.
fn without_policy(
    topology: &Topology,
    progress: Option<&Progress>,
    member: Member,
) -> pb::RegionProgress {
    let waiting = progress.map(|progress| progress.waiting(topology.tree(), member.incarnation));
    let waiting = waiting.unwrap_or_default();
    let stage = waiting.iter().map(|shard| shard.stage).min();
    pb::RegionProgress {
        stage: encode_stage(stage.unwrap_or(Stage::Holding)).into(),
        open: stage.is_none() && member.state == MemberState::Active,
        finished: stage.is_none(),
        waits_for: Vec::from_iter(stage.map(|_| awaited_step(topology, &waiting, stage))),
        ..Default::default()
    }
}

fn of_region(topology: &Topology, listed: &CatalogPolicy, region: &Region) -> pb::RegionProgress {
    let (policy, member) = (&listed.policy, region.member());
    let progress = listed.progress.get(&region.id);
    let covering = progress.iter().flat_map(|it| it.covering(topology.tree())).flatten();
    let shards: Vec<_> = covering.filter(|it| it.incarnation == member.incarnation).collect();
    let has_all = progress.is_some_and(|it| it.all(topology.tree(), member.incarnation, |_| true));
    let is_holder = policy.version.holds(region.id);
    let is_writer = is_holder && policy.writers.homes.include(region.id);
    let target = if is_holder { Stage::Holding } else { Stage::Absent };
    let stage = shards.iter().map(|it| it.stage).min_by_key(|&it| (it == target, it));
    let is_open = |it: &&ShardProgress| {
        it.stage == Stage::Holding && it.is_open && it.stamp.epoch == policy.writers.epoch
    };
    let open = is_writer && has_all && shards.iter().all(is_open);
    let erased = progress.filter(|_| !is_holder && shards.iter().any(|it| it.erasures > 0));
    let nodes = erased.map_or_else(Vec::new, |it| node_erasures(topology, it));

    let mut waits_for = Vec::new();
    if !listed.is_authenticated {
        waits_for.push("a policy that is authenticated with the cluster's key".to_owned());
    } else if !has_all || shards.iter().any(|it| !it.stamp.covers(policy.stamp())) {
        waits_for.push(awaited_report(policy, region));
    } else if stage != Some(target) || (is_writer && !open) {
        waits_for.push(awaited_step(topology, &shards, stage));
    } else if erased.is_some() && nodes.is_empty() {
        waits_for.push("its nodes to remove the data from their files".to_owned());
    } else {
        waits_for.extend(nodes.iter().filter(|node| !node.erased).map(awaited_node));
    }
    let finished = waits_for.is_empty();
    if !finished && member.state.is_excluded() {
        waits_for.clear();
    }
    pb::RegionProgress {
        version: shards.iter().map(|it| it.stamp.version).min().filter(|_| has_all).unwrap_or(0),
        stage: stage
            .filter(|_| has_all)
            .map_or(pb::NamespaceStage::Unspecified, encode_stage)
            .into(),
        home: is_writer && !policy.writers.homes.is_any(),
        open: open && !member.state.is_excluded(),
        finished,
        waits_for,
        nodes,
        ..Default::default()
    }
}

fn awaited_report(policy: &NamespacePolicy, region: &Region) -> String {
    let (name, version) = (&region.name, policy.version.number);
    let mut text = format!("`{name}` to report version {version}");
    if policy.version.writers.epoch < policy.writers.epoch {
        text.push_str(" and the failover");
    }
    if policy.version.needs_encryption_in(region.id) {
        text.push_str(", for which all of its nodes must be encrypted");
    }
    text
}

fn awaited_step(topology: &Topology, shards: &[&ShardProgress], stage: Option<Stage>) -> String {
    let regions: BTreeSet<_> = shards.iter().flat_map(|it| &it.waits_for).copied().collect();
    let regions: Vec<_> =
        region_names(topology, &regions).iter().map(|it| format!("`{it}`")).collect();
    let (list, any) = (regions.join(", "), regions.join(" or "));
    match (stage, regions.is_empty()) {
        (Some(Stage::Leaving), false) => format!("{list} to receive all of its data"),
        (Some(Stage::Leaving), true) => "its shards to erase the data".to_owned(),
        (Some(Stage::Holding), false) => format!("the last writes of {list}"),
        (Some(Stage::Holding), true) => "its shards to accept writes".to_owned(),
        (Some(Stage::Seeding | Stage::Absent), false) => format!("a copy from {any}"),
        (Some(Stage::Returning), false) => format!("a comparison with {any}"),
        _ => "its shards to become active with all data".to_owned(),
    }
}

pub(crate) fn awaited_node(node: &pb::NodeErasure) -> String {
    match (node.erase_time, node.blockers.is_empty()) {
        (_, false) => format!("node {}: {}", node.node_id, node.blockers.join(", ")),
        (None, true) => format!("node {}, which has not reported an erasure", node.node_id),
        (Some(_), true) => format!("node {} to remove the data from its files", node.node_id),
    }
}

pub(crate) fn node_erasures(topology: &Topology, progress: &Progress) -> Vec<pb::NodeErasure> {
    let nodes = progress.nodes.iter().map(|(id, report)| pb::NodeErasure {
        node_id: id.0,
        erased: report.as_ref().is_some_and(|it| progress.is_purged(topology.tree(), it)),
        erase_time: report.as_ref().map(|it| timestamp(it.time)),
        freed_bytes: report.as_ref().map_or(0, |it| it.freed_bytes),
        blockers: report.as_ref().map_or_else(Vec::new, |it| it.blockers.clone()),
    });
    nodes.collect()
}

const fn encode_stage(stage: Stage) -> pb::NamespaceStage {
    match stage {
        Stage::Absent => pb::NamespaceStage::Absent,
        Stage::Seeding => pb::NamespaceStage::Seeding,
        Stage::Holding => pb::NamespaceStage::Holding,
        Stage::Leaving => pb::NamespaceStage::Leaving,
        Stage::Suspended | Stage::Returning => pb::NamespaceStage::Returning,
    }
}
