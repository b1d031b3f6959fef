//! The rules. The texts of the problems and their order are the output of `ctl status`.

use std::{collections::BTreeMap, ops::Range, time::SystemTime};

use tombolo_proto::v1::{self, Problem, ProblemSubject, Severity};
use tombolo_text::printable;

use crate::{
    code::Code,
    encryption,
    namespace::{remedy, single_copy},
    show::{days_until, label, list, show_age, show_offset, show_seconds, show_state},
};

/// Remaining days of a node's certificate that are a problem, and those that are worth a warning.
const EXPIRY_PROBLEM_DAYS: Range<i64> = i64::MIN..7;
const EXPIRY_WARNING_DAYS: Range<i64> = 7..30;

/// What one region replies to `ListNodes`, `ListShards`, `ListRegions` and `ListLinks`.
#[derive(Clone, Copy, Debug, Default)]
pub struct Facts<'a> {
    /// The name of that region.
    pub region: &'a str,
    pub nodes: &'a [v1::Node],
    pub shards: &'a [v1::Shard],
    pub regions: &'a [v1::Region],
    pub links: &'a [v1::Link],
}

/// Whether a cluster with this problem still counts as healthy.
pub fn is_warning(problem: &Problem) -> bool {
    problem.severity() == Severity::Warning
}

/// Whether a shard has no leader, although it has had the time to elect one.
pub const fn lacks_leader(shard: &v1::Shard) -> bool {
    shard.leader_node_id == 0 && !shard.starting
}

/// A phrase for each limit in which `other` differs from `own`.
pub fn differing_limits(other: &BTreeMap<String, u64>, own: &BTreeMap<String, u64>) -> Vec<String> {
    let phrase = |(key, own): (&String, &u64)| {
        other
            .get(key)
            .filter(|&other| other != own)
            .map(|other| format!("`{key}` is {other} instead of {own}"))
    };
    own.iter().filter_map(phrase).collect()
}

impl Facts<'_> {
    /// All problems, and then all warnings. None has a `since_time`.
    pub fn problems(&self) -> Vec<Problem> {
        let mut problems = Vec::from_iter(self.nodes.iter().filter_map(|it| self.state_of(it)));
        problems.extend(self.nodes.iter().flat_map(|node| self.faults_of(node)));
        problems.extend(
            self.nodes
                .iter()
                .flat_map(|node| node.damage.iter().filter_map(|it| self.damage(node, it))),
        );
        problems.extend(self.other_keys());
        problems.extend(self.other_limits());
        problems.extend(self.nodes.iter().filter_map(|node| self.slow_network(node)));
        problems.extend(self.unprotected());
        problems.extend(self.expiring_certificates(&EXPIRY_PROBLEM_DAYS));
        problems.extend(self.shards.iter().flat_map(|shard| self.faults_of_shard(shard)));
        problems.extend(self.regions.iter().filter_map(state_of_region));
        let only_copy = single_copy(self.regions.iter(), "new writes");
        problems.extend(only_copy.map(|text| Code::SingleCopy.problem(region(self.region), text)));
        problems.extend(self.regions.iter().flat_map(faults_of_catalog));
        problems.extend(self.stalled_links());
        problems.extend(self.regions.iter().filter_map(clock_of_region));
        problems.extend(self.expiring_certificates(&EXPIRY_WARNING_DAYS));
        problems.extend(self.regions.iter().filter_map(failed_backup));
        problems.extend(self.two_voters());
        problems.sort_by_key(is_warning);
        for problem in &mut problems {
            self.region.clone_into(&mut problem.reporter_region);
        }
        problems
    }

    fn node(&self, node: &v1::Node) -> ProblemSubject {
        ProblemSubject { node_id: node.node_id, ..region(self.region) }
    }

    fn state_of(&self, node: &v1::Node) -> Option<Problem> {
        let code = match node.state() {
            v1::NodeState::Up => return None,
            v1::NodeState::Unreachable => Code::NodeUnreachable,
            _ if node.drained => Code::NodeDrained,
            v1::NodeState::NotReady | v1::NodeState::Unspecified => Code::NodeNotReady,
        };
        let (id, state) = (node.node_id, label(node.state().as_str_name(), "NODE_STATE_"));
        let text = if node.drained {
            format!("node {id} is {state}, and drained until `tombolo ctl node undrain {id}`")
        } else {
            format!("node {id} is {state}")
        };
        Some(code.problem(self.node(node), text))
    }

    /// The problems of a node's disk, certificate files, keys, tasks and clock.
    fn faults_of(&self, node: &v1::Node) -> Vec<Problem> {
        let (id, mut problems) = (node.node_id, Vec::new());
        let mut add = |code: Code, text| problems.push(code.problem(self.node(node), text));
        if let Some(free) = node.low_disk_free_bytes {
            let text = format!(
                "the disk of node {id} is nearly full ({} MiB free), so it cannot store writes: \
                 free some space, or add a node",
                free >> 20
            );
            add(Code::DiskLow, text);
        }
        if !node.certificate_problem.is_empty() {
            let text = format!(
                "node {id} uses its previous certificate, because it cannot load the changed files: {}",
                node.certificate_problem
            );
            add(Code::CertificateNotLoaded, text);
        }
        for (code, text) in encryption::faults(node, self.nodes) {
            add(code, text);
        }
        // A full disk makes many tasks fail.
        if !node.failing_tasks.is_empty() && node.low_disk_free_bytes.is_none() {
            let tasks =
                list("background task", node.failing_tasks.iter().map(|it| format!("`{it}`")));
            let keep = if node.failing_tasks.len() == 1 { "keeps" } else { "keep" };
            let text = format!("the {tasks} of node {id} {keep} failing; see `tombolo ctl tasks`");
            add(Code::TaskFailing, text);
        }
        let offset = show_offset(node.clock_offset_seconds);
        match node.clock() {
            v1::ClockState::Outside => {
                let text = format!(
                    "the clock of node {id} is off by {offset}: the node must not lead; correct its time"
                );
                add(Code::ClockOutside, text);
            }
            v1::ClockState::Undecided => {
                let text = format!(
                    "the clock of node {id} differs from the others by {offset}, and there is no \
                     majority to decide which one is right; correct their time"
                );
                add(Code::ClockUndecided, text);
            }
            v1::ClockState::Unspecified | v1::ClockState::Alone | v1::ClockState::Inside => {}
        }
        problems
    }

    fn damage(&self, node: &v1::Node, damage: &v1::Damage) -> Option<Problem> {
        let (id, found, namespace) = (node.node_id, printable(&damage.text), &damage.namespace);
        let place = damage.shard.map_or("its files".to_owned(), |it| format!("shard {it}"));
        let (code, text) = match damage.state() {
            v1::DamageState::Healing => {
                (Code::DataDamaged, format!("node {id} is healing damage in {place} ({found})"))
            }
            v1::DamageState::Healed => (
                Code::DataHealed,
                format!(
                    "node {id} has found damage in {place} ({found}); check its disk and its memory"
                ),
            ),
            v1::DamageState::Disputed => (
                Code::ReplicasDiffer,
                format!(
                    "node {id} and another differ in {place}, and no majority decides; start the shard's other nodes"
                ),
            ),
            v1::DamageState::Lost => (
                Code::RecordsLost,
                format!(
                    "{place} has lost records of namespace {namespace}; unless another region has them, \
                     run `tombolo ctl accept-loss {namespace}`"
                ),
            ),
            v1::DamageState::Unspecified => return None,
        };
        // A loss is that of the region, whichever node leads.
        let node_id = if code == Code::RecordsLost { 0 } else { id };
        let (shard, namespace) = (damage.shard, namespace.clone());
        Some(
            code.problem(ProblemSubject { node_id, shard, namespace, ..region(self.region) }, text),
        )
    }

    fn faults_of_shard(&self, shard: &v1::Shard) -> impl Iterator<Item = Problem> {
        let id = shard.shard;
        let subject = || ProblemSubject { shard: Some(id), ..region(self.region) };
        let leaderless = lacks_leader(shard).then(|| {
            let text =
                format!("shard {id} has no leader; start or reconnect a majority of its nodes");
            Code::ShardNoLeader.problem(subject(), text)
        });
        let failed = (!shard.problem.is_empty()).then(|| {
            Code::ShardFailed.problem(subject(), format!("shard {id}: {}", shard.problem))
        });
        leaderless.into_iter().chain(failed)
    }

    /// Links that have a backlog and make no progress: one problem for each peer and direction.
    fn stalled_links(&self) -> Vec<Problem> {
        let mut longest = BTreeMap::<(&str, &str), f64>::new();
        for link in self.links {
            let peer = link.peer_region.as_str();
            let directions = [
                ((peer, self.region), link.receive_stall_seconds),
                ((self.region, peer), link.send_stall_seconds),
            ];
            for (direction, seconds) in directions.into_iter().filter(|(_, it)| *it > 0.0) {
                let known = longest.entry(direction).or_default();
                *known = known.max(seconds);
            }
        }
        let describe = |((from, to), seconds): ((&str, &str), f64)| {
            let text = format!(
                "replication from {from} to {to} has a backlog, and has made no progress for {}: see \
                 `tombolo ctl link list` in {to}",
                show_seconds(seconds)
            );
            let subject = ProblemSubject { peer_region: to.to_owned(), ..region(from) };
            Code::LinkStalled.problem(subject, text)
        };
        longest.into_iter().map(describe).collect()
    }

    /// Nodes and regions that have different cluster keys.
    fn other_keys(&self) -> impl Iterator<Item = Problem> {
        const EFFECT: &str = "so they reject each other's session tokens; configure the same \
                              `cluster_key_file` on all nodes of all regions";
        // The node that compared them may be the only one with a wrong key.
        let known = self.nodes.iter().filter(|it| it.state() != v1::NodeState::Unreachable);
        let (other, same): (Vec<_>, Vec<_>) = known.partition(|it| it.other_cluster_key);
        let nodes = other.first().map(|first| {
            let (other, same) = (list_nodes(&other), list_nodes(&same));
            (self.node(first), format!("{other} and {same} have different cluster keys"))
        });
        let regions = self.regions.iter().filter(|it| it.other_cluster_key).map(|it| {
            let (name, local) = (&it.name, self.region);
            (region(name), format!("region {name} has another cluster key than region {local}"))
        });
        nodes.into_iter().chain(regions).map(|(subject, text)| {
            Code::ClusterKeyDiffers.problem(subject, format!("{text}, {EFFECT}"))
        })
    }

    /// A node and the regions whose limits differ from those of the others.
    fn other_limits(&self) -> impl Iterator<Item = Problem> {
        let limits = |node: &v1::Node| BTreeMap::from_iter(node.limits.clone());
        let mut known = self.nodes.iter().filter(|node| !node.limits.is_empty());
        let node = known.next().and_then(|first| {
            let other = known.find(|node| node.limits != first.limits)?;
            let phrases = differing_limits(&limits(other), &limits(first));
            Some((
                self.node(other),
                format!("node {}", other.node_id),
                format!("node {}", first.node_id),
                phrases,
            ))
        });
        let regions = self.regions.iter().map(|it| {
            (
                region(&it.name),
                format!("region {}", it.name),
                format!("region {}", self.region),
                it.other_limits.clone(),
            )
        });
        let differing = node.into_iter().chain(regions).filter(|(.., phrases)| !phrases.is_empty());
        differing.map(|(subject, other, own, phrases)| {
            let text = format!(
                "{other} has other limits than {own} ({}), so one of them refuses values that the other has written; \
                 configure the same limits on all nodes of all regions",
                phrases.join("; ")
            );
            Code::LimitsDiffer.problem(subject, text)
        })
    }

    fn slow_network(&self, node: &v1::Node) -> Option<Problem> {
        let (id, milliseconds) = (node.node_id, node.slow_round_trip_seconds * 1e3);
        let text = format!(
            "node {id} has a slow network, with a round trip of {milliseconds:.0} ms to most other nodes, so it leaves \
             the leadership of shards to them"
        );
        (milliseconds > 0.0).then(|| Code::NodeNetworkSlow.problem(self.node(node), text))
    }

    /// Nodes and regions that allow everything, although others have access control.
    fn unprotected(&self) -> impl Iterator<Item = Problem> {
        let known = self.nodes.iter().filter(|it| it.access_control.is_some());
        let (open, others): (Vec<_>, Vec<_>) =
            known.partition(|it| it.access_control == Some(false));
        let first = open.first().filter(|_| !others.is_empty());
        let nodes = first.map(|first| (self.node(first), list_nodes(&open)));
        // The report of a region that is not active and connected may not have arrived.
        let is_open = |region: &&v1::Region| {
            region.lacks_access_control
                && region.membership() == v1::Membership::Active
                && region.state() == v1::RegionState::Up
        };
        let regions = self.regions.iter().filter(is_open);
        let regions = regions.map(|it| (region(&it.name), format!("region {}", it.name)));
        nodes.into_iter().chain(regions).map(|(subject, place)| {
            let text = format!(
                "everyone who reaches {place} may read and change everything, because \
                 `access.admins` is missing in the configuration there"
            );
            Code::AccessControlMissing.problem(subject, text)
        })
    }

    /// Certificates of nodes with this number of remaining days.
    fn expiring_certificates(&self, remaining: &Range<i64>) -> Vec<Problem> {
        let describe = |node: &v1::Node| {
            let days = days_until(SystemTime::try_from(node.certificate_expire_time?).ok()?);
            let expires = match days {
                _ if !remaining.contains(&days) => return None,
                ..0 => "has expired".to_owned(),
                0 => "expires within a day".to_owned(),
                1 => "expires in 1 day".to_owned(),
                _ => format!("expires in {days} days"),
            };
            let text = format!("the certificate of node {} {expires}; renew it", node.node_id);
            let mut problem = Code::CertificateExpiring.problem(self.node(node), text);
            if days < 0 {
                problem.set_severity(Severity::Critical);
            } else if EXPIRY_WARNING_DAYS.contains(&days) {
                problem.set_severity(Severity::Warning);
            }
            Some(problem)
        };
        self.nodes.iter().filter_map(describe).collect()
    }

    fn two_voters(&self) -> Option<Problem> {
        let text =
            "only two nodes vote, so the loss of either stops the region: let a third one join";
        let has_two = self.shards.iter().any(|shard| shard.voters.len() == 2);
        has_two.then(|| Code::TwoVoters.problem(region(self.region), text.to_owned()))
    }
}

pub(crate) fn region(name: &str) -> ProblemSubject {
    ProblemSubject { region: name.to_owned(), ..ProblemSubject::default() }
}

/// The problem of a region that is neither up nor removed.
fn state_of_region(it: &v1::Region) -> Option<Problem> {
    let code = match it.membership() {
        v1::Membership::Removed => return None,
        v1::Membership::Joining => Code::RegionJoining,
        v1::Membership::Recovering => Code::RegionRecovering,
        v1::Membership::Regressed => Code::RegionRegressed,
        v1::Membership::Fenced => Code::RegionFenced,
        v1::Membership::Active | v1::Membership::Unspecified => match it.state() {
            v1::RegionState::Up => return None,
            v1::RegionState::Unreachable => Code::RegionUnreachable,
            v1::RegionState::Degraded | v1::RegionState::Unspecified => Code::RegionDegraded,
        },
    };
    let mut text = format!("region {} is {}", it.name, show_state(it));
    if matches!(code, Code::RegionRegressed | Code::RegionFenced) {
        text = format!("{text}; {}", remedy(it));
    }
    Some(code.problem(region(&it.name), text))
}

fn clock_of_region(it: &v1::Region) -> Option<Problem> {
    (it.clock_ahead_seconds > 0.0).then(|| {
        let (name, ahead) = (&it.name, show_offset(it.clock_ahead_seconds));
        let text = format!(
            "the timestamps of region {name} are off by {ahead}; correct the time of its nodes"
        );
        Code::RegionClockAhead.problem(region(name), text)
    })
}

fn faults_of_catalog(it: &v1::Region) -> impl Iterator<Item = Problem> {
    let blocked = (!it.catalog_problem.is_empty()).then(|| {
        (Code::CatalogBlocked, format!("namespaces cannot be changed: {}", it.catalog_problem))
    });
    let collisions = it.catalog_collisions.iter().map(|it| (Code::CatalogCollision, it.clone()));
    collisions.chain(blocked).map(|(code, text)| code.problem(region(&it.name), text))
}

fn failed_backup(it: &v1::Region) -> Option<Problem> {
    let failed = it.backups.as_ref()?.failed.as_ref()?;
    let (age, problem) = (show_age(failed.fail_time), printable(&failed.problem));
    let text = format!("the backup of region {} failed {age}: {problem}", it.name);
    Some(Code::BackupFailed.problem(region(&it.name), text))
}

fn list_nodes(nodes: &[&v1::Node]) -> String {
    list("node", nodes.iter().map(|node| node.node_id))
}
