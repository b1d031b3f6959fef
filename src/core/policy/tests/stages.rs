//! The transitions that the simulation does not reach, or reaches rarely.

use super::*;
use crate::{
    command::{Command, EraseDeleted, Operation, Outcome, RecordPolicy, TakeStep, Write},
    execute::{ShardState, execute},
    hlc::HybridTime,
    members::{Member, MemberState, Members},
    record::{Content, Rule},
    testing::MemoryState,
};

/// A shard of the region `EU`.
#[derive(Default)]
struct Shard(MemoryState);

impl Shard {
    /// A holder with one write.
    fn holding() -> Self {
        let mut shard = Self::default();
        shard.record(policy(1, &[US, EU]), false);
        let operation =
            Operation { key: "key".into(), content: Content::value("value"), context: None };
        shard.run(Command::Write(Write {
            namespace: NAMESPACE,
            rule: Rule::Lww,
            actor: actor(EU),
            time: HybridTime::ZERO,
            request: None,
            checks: Vec::new(),
            operations: vec![operation],
            mutations: Vec::new(),
            extent: Default::default(),
            stamp: None,
            erased_until: None,
        }));
        shard
    }

    fn run(&mut self, command: Command) -> Outcome {
        let Ok(outcome) = execute(&mut self.0, &command);
        outcome
    }

    fn recorded(&self) -> &Recorded {
        &self.0.policies[&NAMESPACE]
    }

    fn record(&mut self, policy: NamespacePolicy, is_complete: bool) {
        let local = self.0.members.actor(EU);
        self.run(Command::RecordPolicy(Box::new(RecordPolicy { local, policy, is_complete })));
    }

    fn take(&mut self, step: Step) -> bool {
        let (local, stamp) = (self.recorded().local, self.recorded().stamp());
        let command = TakeStep { namespace: NAMESPACE, local, stamp, step };
        self.run(Command::TakeStep(command)) == Outcome::TakeStep(true)
    }

    /// Begins the third incarnation, and becomes active.
    fn begin_again(&mut self, first: MemberState) {
        for state in [first, MemberState::Active] {
            let members = [(EU, Member { incarnation: 3, state })].into_iter().collect();
            self.run(Command::RecordMembers(members));
        }
    }

    /// The stage, the number of records, and the number of values for review.
    fn summary(&self) -> (Stage, usize, usize) {
        (self.recorded().stage, self.0.records.len(), self.0.review.len())
    }

    /// The next step, if `US` has published this state.
    fn next(&self, members: &Members, theirs: ShardProgress) -> Next {
        let standing = Standing {
            tree: ShardTree::new(1),
            shard: ShardId(0),
            recorded: self.recorded(),
            frontier: &self.0.frontier(NAMESPACE),
            members,
            closed: &BTreeSet::new(),
            others: &[US].into(),
            progress: &[(US, progress(US, &[theirs]))].into(),
        };
        standing.next()
    }
}

fn removal() -> NamespacePolicy {
    let mut removal = policy(2, &[US]);
    removal.version.leavers.insert(EU, 2);
    removal
}

#[test]
fn a_step_has_no_effect_in_another_stage_or_under_another_policy() {
    let mut shard = Shard::holding();
    let before = shard.0.clone();
    let reset = Step::Reset(VersionVector::new());
    for step in [Step::Hold, Step::Erase, reset, Step::Keep, Step::Open, Step::Disown] {
        assert!(!shard.take(step));
    }
    assert_eq!(shard.0, before);
    let stamp = shard.recorded().stamp();
    shard.record(removal(), false);
    let stale = TakeStep { namespace: NAMESPACE, local: actor(EU), stamp, step: Step::Erase };
    assert_eq!(shard.run(Command::TakeStep(stale)), Outcome::TakeStep(false));
    shard.record(policy(1, &[US, EU]), false);
    assert_eq!(shard.summary(), (Stage::Leaving, 1, 0));
}

#[test]
fn a_region_that_is_added_again_holds_only_with_its_earlier_writes() {
    let mut shard = Shard::holding();
    let written = shard.0.frontier(NAMESPACE);
    shard.record(removal(), false);
    assert!(shard.take(Step::Erase));
    assert_eq!((shard.summary(), shard.recorded().erasures), ((Stage::Absent, 0, 0), 1));
    let mut addition = policy(3, &[US, EU]);
    addition.version.added.insert(EU, 3);
    shard.record(addition.clone(), false);
    let seeding = published(addition.stamp(), Stage::Seeding);
    assert_eq!(shard.next(&Members::new(), seeding), Next::Wait([US].into()));
    assert!(!shard.take(Step::Hold));
    shard.0.set_frontier(NAMESPACE, written);
    assert!(shard.take(Step::Hold));
}

#[test]
fn data_for_which_no_handover_is_expected_is_compared_and_reviewed() {
    let mut shard = Shard::holding();
    shard.record(policy(2, &[US]), false);
    assert_eq!(shard.summary(), (Stage::Returning, 1, 0));
    assert!(!shard.take(Step::Hold) && !shard.take(Step::Keep));
    assert!(shard.take(Step::Reset(VersionVector::new())));
    assert_eq!((shard.summary(), shard.recorded().handed_over), ((Stage::Absent, 0, 1), 0));
}

#[test]
fn a_new_incarnation_waits_for_the_complete_catalog() {
    let mut shard = Shard::holding();
    shard.begin_again(MemberState::Joining);
    shard.record(removal(), false);
    assert_eq!(shard.summary(), (Stage::Suspended, 1, 0));
    let mut disowned = Shard(shard.0.clone());
    assert!(disowned.take(Step::Disown));
    assert_eq!(
        (disowned.0.policies.len(), disowned.0.records.len(), disowned.0.review.len()),
        (0, 0, 1)
    );
    let mut namesake = policy(1, &[US, EU]);
    namesake.version.created = HybridTime::from_bits(9);
    shard.record(namesake, true);
    assert_eq!(shard.summary(), (Stage::Seeding, 0, 1), "the data is of another namespace");
}

#[test]
fn a_reset_forgets_what_an_empty_shard_had_closed() {
    let mut shard = Shard::default();
    shard.record(policy(1, &[US, EU]), false);
    shard.0.set_closed(NAMESPACE, [actor(US)].into());
    shard.begin_again(MemberState::Joining);
    shard.record(policy(1, &[US, EU]), true);
    assert!(shard.take(Step::Reset(VersionVector::new())));
    assert!(shard.0.closed(NAMESPACE).is_empty());
}

#[test]
fn of_two_regions_with_old_data_the_recovered_one_keeps_it_or_else_the_larger() {
    let keeps = |first, old_data| {
        let mut shard = Shard::holding();
        shard.begin_again(first);
        shard.record(policy(1, &[US, EU]), true);
        let theirs =
            ShardProgress { old_data, ..published(shard.recorded().stamp(), Stage::Returning) };
        shard.next(&shard.0.members, theirs) == Next::Take(Step::Hold)
    };
    assert!(keeps(MemberState::Recovering, Some((false, 9))));
    assert!(!keeps(MemberState::Joining, Some((true, 0))));
    assert!(keeps(MemberState::Joining, Some((false, 0))));
    assert!(!keeps(MemberState::Joining, Some((false, 1))), "the other region is the first");
    assert!(!keeps(MemberState::Joining, Some((false, 2))));
}

#[test]
fn a_deleted_namespace_is_erased_once_and_never_held_again() {
    let mut shard = Shard::holding();
    let erase = |local| Command::EraseDeleted(EraseDeleted { namespace: NAMESPACE, local });
    shard.run(erase(Actor { region: EU, incarnation: 3 }));
    assert_eq!(shard.summary(), (Stage::Holding, 1, 0));
    shard.run(erase(actor(EU)));
    shard.run(erase(actor(EU)));
    shard.record(policy(5, &[EU]), false);
    assert_eq!((shard.summary(), shard.recorded().erasures), ((Stage::Absent, 0, 0), 1));
}
