use super::*;
use FindingKind::{LostAdd, NeedlessRefusal, NotUndone, Resurrection, ThinAir, TornCommit};
use Table::{Counters, Registers};
use UndoEvent::{Acknowledged, ErasureBegun, ErasureFinished, Job, MayHaveGap, WrongClock};

const JOB: u64 = 7;
const STEP_MS: u64 = 10;

/// Events that follow each other after [`STEP_MS`]. Counters are `a` and `b`, and the register is `a`.
#[derive(Clone)]
struct Story {
    table: Table,
    events: Vec<UndoEvent>,
}

impl Story {
    /// A good write 1 in `us`, and a bad write 2 in `eu`.
    fn new(table: Table) -> Self {
        Self { table, events: Vec::new() }.write(1, "us", None).write(2, "eu", Some(JOB))
    }

    fn then(mut self, events: impl IntoIterator<Item = UndoEvent>) -> Self {
        self.events.extend(events);
        self
    }

    fn keys(&self) -> Vec<String> {
        if self.table == Counters { vec!["a".into(), "b".into()] } else { vec!["a".into()] }
    }

    fn send(self, number: u64, region: &str, job: Option<u64>, is_deletion: bool) -> Self {
        let (table, keys, region) = (self.table, self.keys(), region.into());
        self.then([UndoEvent::Sent { number, table, keys, region, is_deletion, job }])
    }

    fn write(self, number: u64, region: &str, job: Option<u64>) -> Self {
        self.send(number, region, job, false).then([Acknowledged(number)])
    }

    fn change_to(self, phase: Phase) -> Self {
        self.then([Job(JOB, Phase::Changing), Job(JOB, phase)])
    }

    fn erase(self) -> Self {
        let erasing = UndoEvent::Erasing { prefix: String::new(), region: "us".into() };
        self.then([erasing, ErasureBegun, ErasureFinished])
    }

    /// Between the last event and the next one.
    fn now_ms(&self) -> u64 {
        self.events.len() as u64 * STEP_MS - STEP_MS / 2
    }

    fn restored(&self) -> View {
        View::Restored { at_ms: self.now_ms(), begun_ms: self.now_ms() }
    }

    fn read(&self, view: View, numbers: &[u64]) -> Self {
        let entry = |key| (key, numbers.iter().copied().collect());
        let contents = self.keys().into_iter().map(entry).collect();
        self.clone().then([UndoEvent::Read { table: self.table, view, contents }])
    }

    fn report(&self) -> Report {
        let (mut history, mut report) = (History::default(), Report::default());
        for (index, event) in (0..).zip(&self.events) {
            let event = serde_json::json!({
                "index": index, "time": index * STEP_MS * 1_000_000, "process": "nemesis", "type": "info",
                "f": UndoEvent::NAME, "value": event,
            });
            history.events.push(serde_json::from_value(event).unwrap());
        }
        check_undos(&history, &mut report);
        report
    }

    fn findings(&self) -> Vec<FindingKind> {
        self.report().counts.into_keys().collect()
    }

    fn ends_with(&self, numbers: &[u64]) -> Vec<FindingKind> {
        self.read(View::Final("us".into()), numbers).findings()
    }
}

#[test]
fn an_undo_removes_the_bad_write_and_no_other() {
    let counter = Story::new(Counters).write(3, "us", None).change_to(Phase::Removed);
    assert_eq!(counter.ends_with(&[1, 3]), []);
    assert_eq!(counter.ends_with(&[1, 2, 3]), [NotUndone]);
    assert_eq!(counter.ends_with(&[1]), [LostAdd]);
    assert_eq!(counter.ends_with(&[1, 3, 4]), [ThinAir]);

    let register = Story::new(Registers).change_to(Phase::Removed);
    assert_eq!(register.ends_with(&[1]), []);
    assert_eq!(register.ends_with(&[2]), [NotUndone]);
    assert_eq!(register.ends_with(&[]), [LostAdd]);
}

#[test]
fn a_bad_deletion_explains_an_absent_key_only_until_it_is_undone() {
    let story = Story::new(Registers).send(3, "us", Some(JOB), true).then([Acknowledged(3)]);
    assert_eq!(story.ends_with(&[]), []);
    assert_eq!(story.change_to(Phase::Removed).ends_with(&[]), [LostAdd]);
}

#[test]
fn only_an_unfinished_undo_may_hide_a_good_write() {
    let running = Story::new(Registers).then([Job(JOB, Phase::Changing)]).write(3, "eu", None);
    assert_eq!(running.ends_with(&[1]), []);
    let finished = running.then([Job(JOB, Phase::Removed)]);
    assert_eq!(finished.ends_with(&[1]), [LostAdd]);
    assert_eq!(finished.ends_with(&[3]), []);
}

#[test]
fn after_an_undo_every_region_has_the_earlier_writes_of_the_others() {
    let in_eu = |story: &Story, numbers| {
        story.read(View::Region { name: "eu".into(), begun_ms: story.now_ms() }, numbers).findings()
    };
    assert_eq!(in_eu(&Story::new(Counters), &[2]), []);
    let story = Story::new(Counters).change_to(Phase::Removed).write(3, "us", None);
    assert_eq!(in_eu(&story, &[1]), []);
    assert_eq!(in_eu(&story, &[]), [LostAdd]);
}

#[test]
fn a_cancellation_brings_the_bad_write_back() {
    for (table, expected) in [(Registers, &[2][..]), (Counters, &[1, 2])] {
        let story = Story::new(table).change_to(Phase::Removed).change_to(Phase::Kept);
        assert_eq!(story.ends_with(expected), []);
        assert_eq!(story.ends_with(&[1]), [LostAdd]);
    }
}

#[test]
fn an_unanswered_write_may_count_and_a_rejected_one_must_not() {
    let story = Story::new(Registers).send(3, "us", None, false);
    assert_eq!((story.ends_with(&[2]), story.ends_with(&[3])), (vec![], vec![]));
    assert_eq!(story.then([UndoEvent::Rejected(3)]).ends_with(&[3]), [ThinAir]);
}

#[test]
fn an_erased_write_never_returns_and_a_later_one_stays() {
    for table in [Registers, Counters] {
        let undone = Story::new(table).erase().change_to(Phase::Removed);
        assert_eq!(undone.ends_with(&[]), []);
        assert_eq!(undone.ends_with(&[1]), [Resurrection]);
        assert_eq!(undone.clone().change_to(Phase::Kept).ends_with(&[2]), [Resurrection]);
        let rewritten = undone.write(3, "eu", None);
        assert_eq!(rewritten.ends_with(&[3]), []);
        assert_eq!(rewritten.ends_with(&[]), [LostAdd]);
    }
}

#[test]
fn a_wrong_clock_excuses_no_loss_in_a_region_that_knows_the_erasure() {
    let erasing = UndoEvent::Erasing { prefix: String::new(), region: "us".into() };
    let begun = Story::new(Counters).then([WrongClock(3_600_000), erasing, ErasureBegun]);
    assert_eq!(begun.clone().write(3, "eu", None).then([ErasureFinished]).ends_with(&[]), []);
    let near = begun.clone().write(3, "us", None).then([ErasureFinished]);
    assert_eq!(near.ends_with(&[]), [LostAdd]);
    assert_eq!(begun.then([ErasureFinished]).write(3, "eu", None).ends_with(&[]), [LostAdd]);
}

#[test]
fn a_restore_has_exactly_the_writes_until_its_time() {
    let story = Story::new(Counters);
    let view = story.restored();
    let story = story.write(3, "us", None).change_to(Phase::Removed);
    assert_eq!(story.read(view.clone(), &[1, 2]).findings(), []);
    assert_eq!(story.read(view.clone(), &[1]).findings(), [LostAdd]);
    assert_eq!(story.read(view.clone(), &[1, 2, 3]).findings(), [ThinAir]);

    let jumped = story.clone().then([WrongClock(3_600_000)]);
    assert_eq!(jumped.read(view.clone(), &[2]).findings(), [LostAdd], "1 preceded the jump");

    let blurred = story.then([WrongClock(STEP_MS)]);
    assert_eq!(blurred.read(view.clone(), &[1, 2, 3]).findings(), []);
    let contents = [("a".into(), [1, 2, 3].into()), ("b".into(), [1, 2].into())].into();
    let torn = blurred.then([UndoEvent::Read { table: Counters, view, contents }]);
    assert_eq!(torn.findings(), [TornCommit]);
}

#[test]
fn a_restore_of_an_earlier_time_lacks_what_was_erased_before_it_began() {
    let story = Story::new(Counters);
    let (at_ms, overlapping, story) = (story.now_ms(), story.restored(), story.erase());
    let later = View::Restored { at_ms, begun_ms: story.now_ms() };
    assert_eq!(story.read(overlapping, &[1, 2]).findings(), []);
    assert_eq!(story.read(later.clone(), &[]).findings(), []);
    assert_eq!(story.read(later, &[1, 2]).findings(), [Resurrection]);
}

#[test]
fn only_a_region_that_has_not_heard_of_an_erasure_merges_additions_across_it() {
    let erasing = UndoEvent::Erasing { prefix: String::new(), region: "us".into() };
    let begun = Story::new(Counters).then([erasing, ErasureBegun]);
    let far = begun.clone().write(3, "eu", None).then([ErasureFinished]);
    assert_eq!((far.ends_with(&[]), far.ends_with(&[2, 3])), (vec![], vec![]));
    assert_eq!(far.ends_with(&[1]), [Resurrection]);
    let near = begun.write(3, "us", None).then([ErasureFinished]);
    assert_eq!(near.ends_with(&[]), [LostAdd]);
    assert_eq!(near.ends_with(&[2, 3]), [Resurrection]);
}

#[test]
fn an_addition_during_the_call_of_an_erasure_may_take_its_total_with_it() {
    let erasing = UndoEvent::Erasing { prefix: String::new(), region: "us".into() };
    let begun = Story::new(Counters).then([erasing]).write(3, "us", None).then([ErasureBegun]);
    let finished = begun.write(4, "us", None).then([ErasureFinished]);
    assert_eq!((finished.ends_with(&[]), finished.ends_with(&[3, 4])), (vec![], vec![]));
    assert_eq!(finished.ends_with(&[1, 3, 4]), [Resurrection]);
    assert_eq!(finished.write(5, "us", None).ends_with(&[]), [LostAdd]);
}

#[test]
fn an_undo_must_not_leave_a_commit_even_if_one_of_its_keys_is_erased() {
    let left = |story: Story| {
        let left = UndoEvent::Left(story.keys());
        story.then([left]).change_to(Phase::Removed).ends_with(&[1, 2])
    };
    let erasing = UndoEvent::Erasing { prefix: "a".into(), region: "us".into() };
    assert_eq!(left(Story::new(Counters).then([erasing])), [NotUndone, NeedlessRefusal]);
    assert_eq!(left(Story::new(Counters)), [NotUndone, NeedlessRefusal]);
}

#[test]
fn an_undo_may_blame_clocks_only_for_an_erased_register_and_after_a_wrong_clock() {
    let is_needless = |table, events: Vec<UndoEvent>| {
        let story = Story::new(table);
        let left = UndoEvent::LeftForClocks(story.keys());
        story.then(events).then([left]).ends_with(&[2]).contains(&NeedlessRefusal)
    };
    let erasing = || UndoEvent::Erasing { prefix: String::new(), region: "us".into() };
    assert!(is_needless(Registers, vec![erasing()]));
    assert!(is_needless(Registers, vec![WrongClock(1000)]));
    assert!(is_needless(Counters, vec![erasing(), WrongClock(1000)]));
    assert!(!is_needless(Registers, vec![erasing(), WrongClock(1000)]));
}

#[test]
fn a_refusal_needs_a_cause() {
    for refusal in [UndoEvent::UndoRefused("gap".into()), UndoEvent::RestoreRefused("gap".into())] {
        assert_eq!(Story::new(Counters).then([refusal.clone()]).findings(), [NeedlessRefusal]);
        assert_eq!(
            Story::new(Counters).then([MayHaveGap("repair".into()), refusal]).findings(),
            []
        );
    }
}

#[test]
fn only_what_a_read_has_tested_counts_as_checked() {
    let checked = |story: Story| {
        let statistics = story.report().statistics;
        [0, 1, 2].map(|i| statistics.get(UNDO_STATISTICS[i]).is_some_and(|&count| count > 0.0))
    };
    let (story, last) = (Story::new(Counters), || View::Final("us".into()));
    assert_eq!(checked(story.clone().change_to(Phase::Removed).read(last(), &[1])), [false; 3]);
    let story = story.read(story.restored(), &[1, 2]);
    let story = story.change_to(Phase::Removed).erase();
    assert_eq!(checked(story.clone()), [false, true, false]);
    assert_eq!(checked(story.read(last(), &[])), [true; 3]);
}
