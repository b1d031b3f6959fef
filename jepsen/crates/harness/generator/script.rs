//! What a seed decides: the cluster, its workload, and the actions of each round.

use crate::plan::{Plan, Rule, Workload, ZONED_NODES, cli_name};
use clap::ValueEnum;
use clap::builder::PossibleValuesParser;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{Rng, SeedableRng};
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use tombolo_demo::layout::NodePlan;

const ROUNDS: usize = 2;
/// The clients run for at least this time, also if a history is shrunk.
const SECS_MIN: u64 = 12;
/// The operations of a round begin within this time, which is less than most of them take.
const OPERATIONS_WITHIN_MS: u64 = 400;
const FAULTS_WITHIN_MS: u64 = 1200;
/// A further loss begins within this time, which is about as long as a loss and the return take.
const LOSSES_WITHIN_MS: u64 = 6000;
/// A restore and an erasure begin within this time: before, during or after the undo of their round.
const AROUND_UNDO_MS: u64 = 4000;
const LOSSES: [Operation; 5] = [
    Operation::Restore,
    Operation::Recover,
    Operation::OldImages,
    Operation::Force,
    Operation::Fence,
];
/// They let a short history reach the cleanup, and damage be noticed.
const SETTINGS: [&str; 4] = [
    "storage.cleanup_interval=1s",
    "storage.flush_interval=2s",
    "storage.ballast_bytes=0",
    "placement.purge_delay=1s",
];

/// What an operator does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Operation {
    /// A node is removed, and a new one joins.
    Rejoin,
    /// A node loses its disk, and a new one takes its place.
    Replace,
    /// A node loses a file, and rebuilds its replicas.
    Rebuild,
    /// A node is drained and restarted, with the other release if there are two.
    Upgrade,
    FinishUpgrade,
    Move,
    CancelMove,
    /// A node is removed and kept after all, or replaced if that is too late.
    CancelRemoval,
    Split,
    /// A split of one or two doublings is cancelled, which may be too late for some.
    CancelSplit,
    Compact,
    Repair,
    Backup,
    /// A namespace of a backup is restored under another name.
    RestoreAs,
    /// The spare region loses its disks, and returns with a backup.
    Restore,
    /// The same without a backup.
    Recover,
    /// The spare region starts from old images of its disks, and is recovered.
    OldImages,
    /// A shard of the spare region loses two of its three nodes, and the third is forced to continue.
    Force,
    /// The spare region is fenced, and added again.
    Fence,
    /// The spare region gets the clients' namespace and erases it, in either order.
    ChangeHolders,
    Failover,
    MoveCatalog,
    DeleteNamespace,
    RenewKeys,
    NewMasterKey,
    NewRoot,
    /// A bad job is undone, and that is sometimes cancelled. Only with `--undo`, like all that follow.
    Undo,
    /// A time is restored from the continuous backup.
    RestoreAt,
    Erase,
    /// A bad job is undone under any rule, with times to live, touches and contexts.
    UndoRule,
    /// A person is erased, and searched in reads, histories, files and receivers.
    ErasePerson,
}

impl Operation {
    /// Those among which a seed chooses. Another one would change the histories of all seeds.
    pub(super) fn of_seeds() -> &'static [Self] {
        &Self::value_variants()[..=Self::NewRoot as usize]
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Fault {
    Kill,
    Pause,
    /// Single threads of a node get no processor.
    Starvation,
    PowerLoss,
    /// The power fails at one of the next file operations.
    PowerLossInWrite,
    RegionPowerLoss,
    DiskFull,
    DiskError,
    DiskHang,
    ClockJump,
    Partition,
    Isolation,
    Reset,
    BadLinks,
    /// Links between regions get a rate, a round trip and resets. Only with `--limited-links`.
    ThinLinks,
    /// `backup follow` is killed. Only with `--undo`.
    KillFollower,
}

impl Fault {
    /// Those among which a seed chooses. Another one would change the histories of all seeds.
    fn of_seeds() -> &'static [Self] {
        &Self::value_variants()[..=Self::BadLinks as usize]
    }
}

/// What the operator does wrong in the losses of a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Mistake {
    /// The region is recovered or added before the step that must come first.
    WrongOrder,
    /// Commands are repeated, while they take effect and afterwards.
    Repeats,
    /// A command for the lost region goes to a healthy region, and the reverse.
    WrongRegion,
    /// A healthy region is recovered instead of the lost region.
    SwappedRegions,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub(super) enum Kind {
    Operation(Operation),
    Fault(Fault),
    Mistake(Mistake),
}

impl Kind {
    pub(super) fn name(self) -> String {
        match self {
            Self::Operation(it) => cli_name(it),
            Self::Fault(it) => cli_name(it),
            Self::Mistake(mistake) => cli_name(mistake),
        }
    }
}

pub(crate) fn action_names() -> PossibleValuesParser {
    let operations = Operation::value_variants().iter().filter_map(ValueEnum::to_possible_value);
    let faults = Fault::value_variants().iter().filter_map(ValueEnum::to_possible_value);
    let mistakes = Mistake::value_variants().iter().filter_map(ValueEnum::to_possible_value);
    PossibleValuesParser::new(operations.chain(faults).chain(mistakes))
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Action {
    pub(super) kind: Kind,
    /// The positions of its region, and of its node in there.
    pub(super) region: usize,
    pub(super) node: usize,
    /// From the beginning of its round.
    pub(super) at_ms: u64,
    /// For its further choices, so that they remain if other actions are dropped.
    pub(super) seed: u64,
}

/// Actions that run at the same time.
#[derive(Clone, Copy)]
pub(super) struct Round<'a>(pub(super) &'a [Action]);

impl Round<'_> {
    fn count(self, operations: &[Operation]) -> usize {
        let is_counted = |action: &&Action| matches!(action.kind, Kind::Operation(operation) if operations.contains(&operation));
        self.0.iter().filter(is_counted).count()
    }

    pub(super) fn losses(self) -> usize {
        self.count(&LOSSES)
    }

    pub(super) fn has(self, mistake: Mistake) -> bool {
        self.0.iter().any(|action| action.kind == Kind::Mistake(mistake))
    }

    pub(super) fn has_faults(self) -> bool {
        let hits_cluster = |kind| matches!(kind, Kind::Fault(it) if it != Fault::KillFollower);
        self.0.iter().any(|action| hits_cluster(action.kind))
    }

    /// Why a change log may lose what the follower has not read, or may never get some changes.
    pub(super) fn cause_of_gap(self, plan: &Plan) -> Option<&'static str> {
        let causes = [
            (plan.short_log, "the change logs are short"),
            (self.count(&[Operation::Repair]) > 0, "a repair"),
            (self.losses() > 0, "a recovery"),
        ];
        causes.into_iter().find_map(|(applies, cause)| applies.then_some(cause))
    }

    /// Whether nothing but one loss keeps the spare region from replicating.
    pub(super) fn is_calm(self) -> bool {
        !self.stops_nodes_with_clients() && self.losses() + self.count(&[Operation::Failover]) == 1
    }

    pub(super) fn stops_nodes_with_clients(self) -> bool {
        use Operation::{CancelRemoval, Rebuild, Rejoin, Replace, Upgrade};
        self.has_faults() || self.count(&[Rejoin, Replace, Rebuild, Upgrade, CancelRemoval]) > 0
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Script {
    /// The nodes of each region but the first.
    pub(crate) peer_nodes: u16,
    /// The threads with which each node serves requests.
    workers: u8,
    pub(crate) has_spare: bool,
    pub(crate) has_grants: bool,
    pub(crate) encrypts_files: bool,
    /// Whether the first region begins at release level 5.
    pub(crate) is_outdated: bool,
    /// The program of the last release, with which the nodes with odd ids begin.
    pub(super) old_program: Option<PathBuf>,
    /// Whether it has that program if there is one.
    #[serde(default)]
    has_two_releases: bool,
    /// Whether the cluster idles in the end, until its slowest cleanup is due.
    pub(super) ends_quietly: bool,
    /// Whether the workload is slow.
    #[serde(default)]
    is_light: bool,
    /// With limited links, it decides the check of progress in the end.
    pub(crate) progress_seed: Option<u64>,
    /// Whether a region has a continuous backup.
    #[serde(default)]
    pub(crate) is_followed: bool,
    /// Whether clients compare queries of secondary indexes with scans.
    #[serde(default)]
    pub(crate) has_queries: bool,
    pub(super) rounds: Vec<Vec<Action>>,
}

/// What two operations of a round must not both change. Only [`Script::draw_trouble`] adds more losses.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Claim {
    /// The nodes of a region. Two lost disks could take a majority for good.
    Nodes(usize),
    Own(Operation),
}

impl Script {
    pub(crate) fn settings(&self) -> impl Iterator<Item = String> {
        // A region of five nodes would otherwise have five replicas.
        let replicas = (self.peer_nodes > 3).then(|| "placement.replicas=3".to_owned());
        let workers = format!("worker_threads={}", self.workers);
        SETTINGS.map(str::to_owned).into_iter().chain([workers]).chain(replicas)
    }

    /// The workload's operations per second. Histories should rather be many than long.
    pub(crate) fn rate(&self) -> u64 {
        if self.is_light { 20 } else { 50 }
    }

    /// Saves processor time, and keeps all actions.
    pub(crate) fn lighten(&mut self) {
        (self.is_light, self.ends_quietly) = (true, false);
    }

    pub(crate) fn drop_later_rounds(&mut self) {
        self.rounds.truncate(1);
    }

    /// Whether it adds commits over several shards. Their checks expect the newest release level from the start.
    pub(crate) fn allows_commits(&self) -> bool {
        !self.has_two_releases && !self.is_outdated
    }

    /// Whether the spare region is lost or fenced while it commits.
    pub(crate) fn endangers_commits(&self) -> bool {
        self.allows_commits() && self.rounds.iter().any(|round| Round(round).losses() > 0)
    }

    /// Prepares the first start of a node.
    pub(crate) fn prepare(&self, plan: &Plan, node: &NodePlan) -> anyhow::Result<()> {
        if self.is_outdated && plan.region_names().first() == Some(&node.region) {
            std::fs::write(node.data_dir().join("first-level"), "5")?;
        }
        let old = self.old_program.as_ref().filter(|_| node.node_id % 2 == 1);
        Ok(install(node, old.unwrap_or(&plan.program))?)
    }

    /// Whether it has an action with one of these names.
    pub(crate) fn has_any(&self, names: &[String]) -> bool {
        self.rounds.iter().flatten().any(|it| names.contains(&it.kind.name()))
    }

    /// Whether calls may fail, because a node or a link is down at some time.
    pub(crate) fn stops_nodes(&self) -> bool {
        self.rounds.iter().map(|round| Round(round)).any(|round| {
            // A recovery pauses its region, also one that has lost nothing.
            round.stops_nodes_with_clients()
                || round.count(&[Operation::Force]) > 0
                || round.has(Mistake::SwappedRegions)
        })
    }

    /// Whether a recovered region may lack the results of commits. A backup has none, and a wrong clock lets them expire.
    pub(super) fn may_forget_commits(&self) -> bool {
        self.has_any(&[cli_name(Operation::Restore)]) || self.has_wrong_clock()
    }

    fn has_wrong_clock(&self) -> bool {
        self.rounds.iter().flatten().any(|action| action.kind == Kind::Fault(Fault::ClockJump))
    }

    /// What an operation in a region would change; `None` if the cluster does not allow it there.
    fn claim(&self, plan: &Plan, operation: Operation, region: usize) -> Option<Claim> {
        use Operation::*;
        let (nodes, own) = (plan.nodes_in(region), Claim::Own(operation));
        // The operations of a round get different nodes, if the region has enough.
        let one_node = if nodes >= 3 { own } else { Claim::Nodes(region) };
        let (is_possible, claim) = match operation {
            Rejoin | Replace | Rebuild => (nodes >= 3, Claim::Nodes(region)),
            // Histories with the last release leave these out.
            CancelRemoval => (nodes >= 3 && !self.has_two_releases, Claim::Nodes(region)),
            CancelMove => (nodes > 3 && !self.has_two_releases, Claim::Own(Move)),
            CancelSplit => (!self.has_two_releases, Claim::Own(Split)),
            Force => {
                let spare = plan.regions - 1;
                (
                    plan.has_spare() && plan.nodes_in(spare) == 3 && !self.has_two_releases,
                    Claim::Nodes(spare),
                )
            }
            Upgrade => (true, one_node),
            NewMasterKey => (self.encrypts_files, one_node),
            Restore | Recover | OldImages | Fence => {
                (plan.has_spare(), Claim::Nodes(plan.regions - 1))
            }
            // It belongs to the first round.
            FinishUpgrade => (false, own),
            Undo | RestoreAt | Erase | UndoRule | ErasePerson => (self.is_followed, own),
            Move => (nodes > 3, own),
            ChangeHolders => (plan.has_spare() && plan.workload != Workload::Residency, own),
            Repair | Failover => (plan.regions > 1, own),
            MoveCatalog => (plan.holders().len() > 1, own),
            RenewKeys => (self.encrypts_files, own),
            NewRoot => (self.has_grants, own),
            Split | Compact | Backup | RestoreAs | DeleteNamespace => (true, own),
        };
        is_possible.then_some(claim)
    }

    fn draw_round(&self, plan: &Plan, has_faults: bool, rng: &mut StdRng) -> Vec<Action> {
        let draw = |kind, region, within_ms, rng: &mut StdRng| Action {
            kind,
            region,
            node: rng.random_range(0..usize::from(plan.nodes_in(region))),
            at_ms: rng.random_range(0..within_ms),
            seed: rng.random(),
        };
        let (mut round, mut claims, count) = (Vec::new(), Vec::new(), rng.random_range(2..=3));
        let mut deck = Operation::of_seeds().to_vec();
        // Most clusters do not allow these.
        deck.extend([Operation::Move, Operation::Split, Operation::Move]);
        deck.extend([Operation::Force, Operation::CancelMove, Operation::Force]);
        deck.shuffle(rng);
        // The bound is a multiple of every region's size.
        let first_node = rng.random_range(0..usize::from(ZONED_NODES) * 2);
        for operation in deck {
            let region = rng.random_range(0..plan.holders().len());
            let claim = self.claim(plan, operation, region);
            if let Some(claim) = claim.filter(|it| claims.len() < count && !claims.contains(it)) {
                claims.push(claim);
                let action = draw(Kind::Operation(operation), region, OPERATIONS_WITHIN_MS, rng);
                let node = (first_node + round.len()) % usize::from(plan.nodes_in(region));
                round.push(Action { node, ..action });
            }
        }
        for _ in 0..if has_faults { rng.random_range(1..=3) } else { 0 } {
            // Half of them hit a region in which an operation runs.
            let beside = round.choose(rng).map(|it| it.region).filter(|_| rng.random());
            let region = beside.unwrap_or_else(|| rng.random_range(0..plan.regions));
            let fault = Kind::Fault(pick(Fault::of_seeds(), rng));
            round.push(draw(fault, region, FAULTS_WITHIN_MS, rng));
        }
        round
    }

    /// Further losses and the operator's mistakes, for a round that has a loss.
    fn draw_trouble(&self, plan: &Plan, rng: &mut StdRng) -> Vec<Action> {
        let mut losses = LOSSES.to_vec();
        losses.retain(|&loss| self.claim(plan, loss, 0).is_some());
        let mut actions = Vec::new();
        for _ in 0..pick(&[0, 0, 0, 1, 1, 2], rng) {
            actions.push(Action {
                kind: Kind::Operation(pick(&losses, rng)),
                region: rng.random_range(0..plan.holders().len()),
                node: 0,
                at_ms: rng.random_range(0..LOSSES_WITHIN_MS),
                seed: rng.random(),
            });
        }
        for &mistake in Mistake::value_variants() {
            if rng.random_ratio(1, 4) {
                let kind = Kind::Mistake(mistake);
                actions.push(Action { kind, region: 0, node: 0, at_ms: 0, seed: rng.random() });
            }
        }
        actions
    }
}

/// A link to the release that a node runs.
pub(crate) fn installed_program(node: &NodePlan) -> PathBuf {
    node.directory.join("tombolo")
}

/// Chooses the release of a node's next start.
pub(super) fn install(node: &NodePlan, program: &Path) -> std::io::Result<()> {
    // It fails before the first start.
    std::fs::remove_file(installed_program(node)).ok();
    std::os::unix::fs::symlink(program, installed_program(node))
}

fn pick<T: Copy>(choices: &[T], rng: &mut StdRng) -> T {
    choices[rng.random_range(0..choices.len())]
}

/// The history of a seed, with one of these workloads. `old_program` changes nothing else in it.
pub(crate) fn plan(
    base: &Plan,
    seed: u64,
    workloads: &[Workload],
    old_program: Option<&Path>,
) -> Plan {
    let rng = &mut StdRng::seed_from_u64(seed);
    let workload = pick(workloads, rng);
    let has_spare = workload == Workload::Residency || rng.random_ratio(3, 5);
    let needs_two = workload.has_home()
        || matches!(workload, Workload::Sessions | Workload::Stock | Workload::Documents);
    let with_clients = rng.random_range(1 + usize::from(needs_two)..=3 - usize::from(has_spare));
    let nodes = pick(&[1, 3, 3, 3, 4, 4, ZONED_NODES], rng);
    let may_be_old = !workload.has_transactions();
    let has_two_releases = may_be_old && rng.random::<bool>();
    let mut script = Script {
        peer_nodes: pick(&[1, 1, 3], rng),
        workers: pick(&[1, 1, 1, 2], rng),
        has_spare,
        has_grants: rng.random_ratio(1, 3),
        encrypts_files: rng.random_ratio(2, 5),
        is_outdated: may_be_old && nodes == 3 && !has_two_releases && rng.random_ratio(1, 2),
        old_program: old_program.filter(|_| has_two_releases).map(Path::to_owned),
        has_two_releases,
        ends_quietly: false,
        is_light: false,
        progress_seed: None,
        is_followed: false,
        has_queries: false,
        rounds: Vec::new(),
    };
    let plan = Plan {
        workload,
        rule: pick(&[Rule::Lww, Rule::Siblings], rng),
        regions: with_clients + usize::from(has_spare),
        nodes,
        shards: rng.random_range(2..=3),
        secs: SECS_MIN,
        short_log: rng.random(),
        script: Some(script.clone()),
        past: false,
        seed,
        ..base.clone()
    };
    let has_faults = rng.random_ratio(5, 6);
    script.rounds = (0..ROUNDS).map(|_| script.draw_round(&plan, has_faults, rng)).collect();
    if script.is_outdated {
        let (kind, at_ms) = (Kind::Operation(Operation::FinishUpgrade), OPERATIONS_WITHIN_MS / 2);
        script.rounds[0].push(Action { kind, region: 0, node: 0, at_ms, seed });
    }
    // Ten idle minutes cost as much as two histories for each node.
    let is_small = (0..plan.regions).all(|it| plan.nodes_in(it) == 1);
    script.ends_quietly = is_small && (workload == Workload::Stock || rng.random_ratio(1, 4));
    // Histories with the last release leave these out. They are drawn last, so that a seed keeps its other actions.
    for number in (0..ROUNDS).filter(|_| !has_two_releases) {
        if Round(&script.rounds[number]).losses() > 0 {
            let trouble = script.draw_trouble(&plan, rng);
            script.rounds[number].extend(trouble);
        }
    }
    // With five nodes, some shards keep their majority.
    let is_forced = script.has_any(&[cli_name(Operation::Force)]);
    if is_forced
        && plan.regions == 2
        && !plan.has_zones()
        && !script.is_outdated
        && rng.random_ratio(1, 3)
    {
        script.peer_nodes = 5;
    }
    Plan { script: Some(script), ..plan }
}

/// Adds limited links to each round, and the check of progress. `None` if there is only one region.
pub(crate) fn with_limited_links(mut plan: Plan) -> Option<Plan> {
    let (holders, rng) = (plan.holders().len(), &mut StdRng::seed_from_u64(!plan.seed));
    let script = plan.script.as_mut().filter(|_| plan.regions > 1)?;
    script.progress_seed = Some(rng.random());
    for round in &mut script.rounds {
        round.push(Action {
            kind: Kind::Fault(Fault::ThinLinks),
            // The spare region could lose its backlog.
            region: rng.random_range(0..holders),
            node: 0,
            at_ms: rng.random_range(0..FAULTS_WITHIN_MS),
            seed: rng.random(),
        });
    }
    Some(plan)
}

/// Adds a continuous backup, undos to each round, a restore of a time, erasures, kills of the follower, and wrong clocks.
/// `None` if the cluster's release level may be too low.
pub(crate) fn with_undos(mut plan: Plan) -> Option<Plan> {
    let (holders, rng) = (plan.holders().len(), &mut StdRng::seed_from_u64(plan.seed.swap_bytes()));
    let script = plan.script.as_mut().filter(|script| script.allows_commits())?;
    script.is_followed = true;
    let restore = rng.random_range(0..script.rounds.len());
    let erase = rng.random_range(0..script.rounds.len());
    for (number, round) in script.rounds.iter_mut().enumerate() {
        for (kind, is_added, within_ms) in [
            (Kind::Operation(Operation::Undo), true, OPERATIONS_WITHIN_MS),
            (Kind::Operation(Operation::RestoreAt), number == restore, AROUND_UNDO_MS),
            (Kind::Operation(Operation::Erase), number == erase, AROUND_UNDO_MS),
            (Kind::Operation(Operation::UndoRule), true, OPERATIONS_WITHIN_MS),
            (Kind::Operation(Operation::ErasePerson), number == erase, OPERATIONS_WITHIN_MS),
            (Kind::Fault(Fault::ClockJump), number == erase && rng.random(), FAULTS_WITHIN_MS),
            (Kind::Fault(Fault::KillFollower), rng.random(), AROUND_UNDO_MS),
        ] {
            let (region, at_ms) = (rng.random_range(0..holders), rng.random_range(0..within_ms));
            round.extend(is_added.then_some(Action {
                kind,
                region,
                node: 0,
                at_ms,
                seed: rng.random(),
            }));
        }
    }
    Some(plan)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn seeds_that_have_found_faults_keep_their_histories() {
        for (seed, name, action) in [
            (80123, "register-generated-short-log-3x4-seed80123", "disk-full"),
            (90286, "g-set-generated-3x4-seed90286", "cancel-removal"),
        ] {
            let plan = plan(&Plan::example(), seed, Workload::of_seeds(), None);
            assert_eq!(plan.name(), name);
            assert!(plan.script.unwrap().has_any(&[action.into()]));
        }
    }

    #[test]
    fn limited_links_add_one_action_to_each_round_and_keep_the_others() {
        let seeds_of = |round: &[Action]| Vec::from_iter(round.iter().map(|action| action.seed));
        for seed in 0..50 {
            let plain = plan(&Plan::example(), seed, Workload::of_seeds(), None);
            let limited = with_limited_links(plain.clone()).and_then(|plan| plan.script);
            assert_eq!(limited.is_some(), plain.regions > 1);
            let rounds = limited.into_iter().flat_map(|script| script.rounds);
            for (round, plain) in rounds.zip(plain.script.unwrap().rounds) {
                let (added, others) = round.split_last().unwrap();
                assert_eq!(added.kind, Kind::Fault(Fault::ThinLinks));
                assert_eq!(seeds_of(others), seeds_of(&plain));
            }
        }
    }

    #[test]
    fn seeds_draw_every_action_and_no_round_takes_two_disks_of_a_region() {
        let mut drawn = BTreeSet::new();
        for seed in 0..300 {
            let plan = plan(&Plan::example(), seed, Workload::value_variants(), None);
            assert_eq!(plan.unsupported_reason(), None);
            let text = serde_json::to_string(&plan).unwrap();
            let script = serde_json::from_str::<Plan>(&text).unwrap().script.unwrap();
            for round in &script.rounds {
                let takes_disk =
                    |it: &&Action| ["rejoin", "replace", "rebuild"].contains(&&*it.kind.name());
                let regions = Vec::from_iter(round.iter().filter(takes_disk).map(|it| it.region));
                assert_eq!(BTreeSet::from_iter(&regions).len(), regions.len(), "{round:?}");
                assert!(
                    round.iter().filter(|it| matches!(it.kind, Kind::Operation(_))).count() >= 2
                );
                drawn.extend(round.iter().map(|it| it.kind.name()));
            }
        }
        let kinds =
            Operation::of_seeds().len() + Fault::of_seeds().len() + Mistake::value_variants().len();
        assert_eq!(drawn.len(), kinds);
    }

    #[test]
    fn every_loss_meets_every_loss_and_every_mistake_while_the_region_commits() {
        let plans = (0..3000).map(|seed| plan(&Plan::example(), seed, Workload::of_seeds(), None));
        let scripts = plans.filter_map(|plan| plan.script).filter(Script::endangers_commits);
        let rounds = Vec::from_iter(scripts.flat_map(|script| script.rounds));
        for loss in LOSSES {
            let rounds = rounds.iter().map(|round| Round(round));
            let rounds = Vec::from_iter(rounds.filter(|round| round.count(&[loss]) > 0));
            for other in LOSSES {
                let meets = |round: &Round<'_>| round.count(&[other]) > usize::from(loss == other);
                assert!(rounds.iter().any(meets), "{loss:?}, {other:?}");
            }
            for &mistake in Mistake::value_variants() {
                assert!(rounds.iter().any(|round| round.has(mistake)), "{loss:?}, {mistake:?}");
            }
        }
    }
}
