//! Describes a state by the events that lead to it. The observer records those that are new.
//!
//! Callers need only the grant `observe`, and the events outlive erasures. So no text has a key, a prefix
//! or a comment.

use std::collections::BTreeMap;

use tombolo_core::{MemberState, catalog::Namespace, level, roster::Roster, split::SplitDecision};
use tombolo_health::show::counted;
use tombolo_health::{Code, show::list};
use tombolo_proto::v1::{self as pb, ClusterEvent};
use tombolo_shard::{Shards, catalog::Topology};

use super::event;
use crate::backup::encode_backups;

/// The state of a topic that has gone.
pub(super) const ENDED: &str = "ended";
/// Begins the state of a problem until then.
const OPEN: &str = "open problem";

pub(super) struct Fact {
    pub(super) event: ClusterEvent,
    /// The text of the event when the topic goes.
    pub(super) ending: Option<String>,
}

/// By topic.
#[derive(Default)]
pub(super) struct Facts(pub(super) BTreeMap<String, Fact>);

impl Facts {
    /// Returns the event, for the caller to add what it concerns.
    fn add(&mut self, event: ClusterEvent, ending: Option<String>) -> &mut ClusterEvent {
        &mut self.0.entry(event.topic.clone()).or_insert(Fact { event, ending }).event
    }

    fn add_problem(&mut self, event: ClusterEvent) {
        let ending = format!("resolved: {}", event.text);
        self.add(event, Some(ending));
    }
}

pub(super) fn roster(roster: &Roster) -> Facts {
    let mut facts = Facts::default();
    for (&id, node) in &roster.nodes {
        let mut add = |topic: &str, what: &str, ending: Option<&str>| {
            let event = event("node", format!("{topic} {id}"), "", format!("node {id} {what}"));
            facts.add(event, ending.map(|it| format!("node {id} {it}"))).node_id = id.0;
        };
        add("member", "joined the region", Some("left the region"));
        if node.is_drained {
            add("drained", "was drained", Some("is no longer drained"));
        }
        if roster.is_leaving(id) {
            add("leaving", "was removed, and hands its replicas over", None);
        }
    }
    let level = level::of_region(roster.level);
    let text = format!("the region reached release level {level}");
    facts.add(event("region", "level", level, text), None);
    for (shard, hosts) in &roster.placement.shards {
        let is_child = roster.split.as_ref().is_some_and(|it| it.tree.parent(*shard).is_some());
        if is_child && hosts.since == 0 {
            continue;
        }
        let present = list("node", &hosts.present);
        let text = match &hosts.next {
            Some(next) => {
                format!("shard {shard} began to move from {present} to {}", list("node", next))
            }
            None => format!("shard {shard} is now on {present}"),
        };
        // A node that lags reports the steps of a move later, so each is a topic.
        let topic = format!("hosts {shard} {} {}", hosts.since, hosts.next.is_some());
        facts.add(event("move", topic, list("node", hosts.target()), text), None).shard =
            Some(shard.0.into());
    }
    add_splits(&mut facts, roster);
    facts
}

fn add_splits(facts: &mut Facts, roster: &Roster) {
    let Some(decision @ SplitDecision { tree, count, round, .. }) = roster.split else { return };
    let text = match decision.is_cancelled() {
        true => format!("the split was cancelled, and ends at {count} shards"),
        false => format!("the region began to split into {count} shards"),
    };
    let again = if round == 0 { String::new() } else { format!(" in round {round}") };
    facts.add(event("split", format!("split decided {count}{again}"), "", text), None);
    for parent in roster.shard_map(tree).parents() {
        let children = list("shard", tree.children(parent).into_iter().flatten());
        let text = format!("shard {parent} was split into {children}");
        facts.add(event("split", format!("split of {parent}"), "", text), None).shard =
            Some(parent.0.into());
    }
    if !roster.is_splitting() && tree.founding() < count {
        let text = format!("the region now has {count} shards");
        facts.add(event("split", format!("split reached {count}"), "", text), None);
    }
}

/// A namespace and its policy.
pub(super) fn add_namespace(facts: &mut Facts, topology: &Topology, namespace: &Namespace) {
    let (id, name) = (namespace.id, &namespace.name);
    let text = |what| format!("namespace {name} was {what}");
    let created = event("policy", format!("namespace {id} {name}"), "", text("created"));
    facts.add(created, Some(text("deleted"))).namespace.clone_from(name);
    if let Some(listed) = topology.policies.of(id).filter(|it| it.is_authenticated) {
        let (number, user) = (listed.policy.version.number, &listed.policy.version.author.user);
        let author = if user.is_empty() { String::new() } else { format!(" from user {user}") };
        let text = format!("namespace {name} got version {number} of its policy{author}");
        facts
            .add(event("policy", format!("policy {id} {number}"), "", text), None)
            .namespace
            .clone_from(name);
        if let Some(failover) = &listed.failover {
            let [from, to] =
                [failover.from, failover.author.region].map(|it| topology.region_name(it));
            let text = format!("namespace {name} failed over from {from} to {to}");
            let topic = format!("failover {id} {}", failover.writers.epoch);
            let added = facts.add(event("policy", topic, "", text), None);
            added.namespace.clone_from(name);
            added.set_severity(pb::Severity::Warning);
        }
    }
}

/// Memberships, the settings of links, and backups.
pub(super) fn regions(shards: &Shards) -> Facts {
    let (topology, mut facts) = (shards.topology(), Facts::default());
    for region in topology.regions().iter() {
        let (name, member) = (&region.name, region.member());
        let peer_region = if region.id == topology.region { "" } else { name };
        let mut add = |event, is_routine: bool, ending| {
            let severity = if is_routine { 0 } else { pb::Severity::Warning.into() };
            facts.add(
                ClusterEvent { peer_region: peer_region.to_owned(), severity, ..event },
                ending,
            );
        };
        let state = format!("{:?}", member.state).to_lowercase();
        let text = format!("region {name} is now {state}");
        let topic = format!("region {name} {} {state}", member.incarnation);
        add(event("region", topic, "", text), member.state == MemberState::Active, None);
        let link = shards.catalog_shard().store().link(region.id);
        let text = |what: &str| format!("the link from {name} {what}");
        if link.paused {
            add(
                event("link", format!("pause {name}"), "", text("was paused")),
                false,
                Some(text("was resumed")),
            );
        }
        if let rate @ 1.. = link.bytes_per_second {
            let limited = text(&format!("was limited to {rate} bytes per second"));
            add(
                event("link", format!("limit {name}"), rate, limited),
                true,
                Some(text("is no longer limited")),
            );
        }
    }
    let home = topology.region_name(topology.catalog_home());
    facts.add(
        event("region", "catalog home", &home, format!("region {home} became the catalog's home")),
        None,
    );
    let backups = shards.catalog().backups_of(&topology.region_name).map(encode_backups);
    if let Some(pb::CompleteBackup { name, records, .. }) = backups.and_then(|it| it.complete) {
        let text = format!("backup {name} was completed with {}", counted(records, "record"));
        facts.add(event("backup", format!("backup {name}"), "", text), None);
    }
    facts
}

/// The problems that the region `local` sees, each with what identifies it over time.
pub(super) fn problems(problems: Vec<(String, pb::Problem)>, local: &str) -> Facts {
    let mut facts = Facts::default();
    for (fault, problem) in problems {
        let is_local = problem.subject.as_ref().is_some_and(|it| it.region == local);
        let code = Code::ALL.iter().find(|it| it.is_of(&problem));
        let kind = match code {
            // They have events of their own.
            Some(
                Code::NodeDrained
                | Code::LinkPaused
                | Code::RegionJoining
                | Code::RegionRecovering
                | Code::RegionFenced,
            ) => continue,
            Some(Code::RegionDegraded) if is_local => continue,
            Some(Code::NodeUnreachable | Code::NodeNotReady) => "node",
            Some(Code::ShardNoLeader) => "election",
            Some(Code::MovesBlocked | Code::MovesPaused) => "move",
            Some(
                Code::RegionUnreachable | Code::RegionDegraded | Code::LinkStalled | Code::LinkDown,
            ) => "link",
            Some(Code::SplitStalled) => "split",
            Some(Code::BackupFailed) => "backup",
            _ => "problem",
        };
        let pb::ProblemSubject { region, node_id, shard, peer_region, namespace } =
            problem.subject.unwrap_or_default();
        let text = match (code, shard) {
            // Their texts quote arbitrary errors.
            (Some(Code::BackupFailed), _) => format!("a backup of region {region} failed"),
            (Some(Code::ShardFailed), Some(shard)) => format!("a replica of shard {shard} failed"),
            (Some(Code::MasterKeyUnavailable | Code::KeyRenewalFailing), _) => {
                problem.text.split(": ").next().unwrap_or_default().to_owned()
            }
            // The remedy follows a semicolon.
            _ => problem.text.split("; ").next().unwrap_or_default().to_owned(),
        };
        facts.add_problem(ClusterEvent {
            severity: problem.severity,
            node_id,
            shard,
            namespace,
            peer_region: if region == local { peer_region } else { region },
            ..event(kind, fault, format!("{OPEN} {}", problem.code), text)
        });
    }
    facts
}

/// The problems whose end this node had not seen when it stopped.
pub(super) fn open_problems(stored: Vec<ClusterEvent>) -> Facts {
    let mut facts = Facts::default();
    for event in stored {
        facts.0.remove(&event.topic);
        if event.state.starts_with(OPEN) {
            facts.add_problem(event);
        }
    }
    facts
}
