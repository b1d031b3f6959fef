//! Repairs tell lost values from deleted ones (decision 49).

use super::*;
use crate::{
    command::{Merge, Regain},
    document::{Document, Edit},
    integrity::{Integrity, Loss},
    level,
    typed::{Action, Mutation},
};

/// Regions 1, 2 and 3.
pub(super) struct Regions(pub(super) Rule, [MemoryState; 3]);

impl Regions {
    pub(super) fn new(rule: Rule) -> Self {
        Self(rule, [(); 3].map(|()| MemoryState { level: level::NEWEST, ..MemoryState::default() }))
    }

    pub(super) fn at(&mut self, region: u16) -> &mut MemoryState {
        &mut self.1[usize::from(region) - 1]
    }

    /// Writes to `k`, or deletes it if `value` is empty.
    pub(super) fn write(
        &mut self,
        region: u16,
        wall: u64,
        value: &'static str,
        context: Option<VersionVector>,
    ) {
        self.write_after(None, region, wall, value, context);
    }

    pub(super) fn write_after(
        &mut self,
        erased_until: Option<HybridTime>,
        region: u16,
        wall: u64,
        value: &'static str,
        context: Option<VersionVector>,
    ) {
        let (rule, data) = (self.0, Bytes::from(value));
        let action = match rule {
            _ if value.is_empty() => Action::Clear,
            Rule::Counter => Action::Add(1),
            Rule::Set => Action::Insert(data.clone()),
            Rule::Flag => Action::Enable,
            Rule::Max => Action::Maximum(data.clone()),
            Rule::Min => Action::Minimum(data.clone()),
            Rule::Json => {
                Action::Document(Box::new(Edit::put(Document::parse(b"", &data).unwrap())))
            }
            _ => Action::Assign(data.clone()),
        };
        let mut write = Write { rule, erased_until, ..write(region, wall, Vec::new()) };
        if rule.is_typed() {
            let path =
                Vec::from_iter((rule == Rule::Map && !value.is_empty()).then(|| "field".into()));
            write.mutations.push(Mutation { key: "k".into(), path, action, context, expire: None });
        } else {
            let content = if value.is_empty() { Content::Tombstone } else { Content::value(data) };
            write.operations.push(Operation { key: "k".into(), content, context });
        }
        let command = Command::from(write.clone());
        assert_eq!(Command::from_bytes(command.to_bytes()), Ok(command));
        assert!(matches!(run(self.at(region), write), Outcome::Write(Ok(_))), "{rule:?}");
    }

    pub(super) fn pull(&mut self, into: u16, from: u16) {
        let (rule, frontier) = (self.0, self.at(into).frontier(NS));
        let changes = self.at(from).changes_above(NS, &frontier);
        ingest(self.at(into), into, rule, changes);
    }

    fn collect(&mut self, region: u16) {
        let state = self.at(region);
        let (stable, keys) =
            (state.frontier(NS), state.records_in(NS).map(|it| it.0.clone()).collect());
        let Ok(_) = execute(
            state,
            &Command::Collect(Collect { namespace: NS, stable, members: Members::new(), keys }),
        );
    }

    /// The receiver must then have the data of the source.
    pub(super) fn repair(&mut self, into: u16, from: u16) {
        let repair =
            MemoryRepair { namespace: NS, rule: self.0, local: actor(into), source: actor(from) };
        let source = self.at(from).clone();
        for command in repair.commands(self.at(into), &source, 1) {
            let Ok(_) = execute(self.at(into), &command);
        }
        assert_eq!(self.at(into).tree(NS).root(), source.tree(NS).root(), "{:?}", repair.rule);
    }

    /// Region 1 regains from a snapshot of region 2. Returns false if that is outdated.
    fn regain(&mut self, source: &MemoryState) -> bool {
        let record = source.record(NS, b"k").unwrap();
        let diff = record.map_or(RecordDiff::absent("k".into()), |it| {
            RecordDiff::new("k".into(), &it, &VersionVector::new())
        });
        let (time, source_frontier) = (HybridTime::MAX, source.frontier(NS));
        let merge = Merge {
            namespace: NS,
            rule: self.0,
            local: actor(1),
            source: actor(2),
            time,
            source_frontier,
            diffs: vec![diff],
        };
        matches!(
            execute(self.at(1), &Command::Regain(Regain(merge))),
            Ok(Outcome::Regain(Ok(Some(_))))
        )
    }
}

/// Bounded counters need a policy, and have tests of their own.
pub(super) fn under_every_rule(history: impl Fn(&mut Regions)) {
    Rule::ALL
        .into_iter()
        .filter(|it| *it != Rule::Bounded)
        .for_each(|rule| history(&mut Regions::new(rule)));
}

#[test]
fn a_sibling_that_came_and_went_during_a_gap_does_not_stay_in_a_third_region() {
    under_every_rule(|regions| {
        regions.write(3, 1, "1", None);
        regions.write(1, 2, "2", None);
        regions.pull(2, 1);
        regions.pull(1, 3);
        let seen = regions.at(3).frontier(NS);
        regions.write(1, 3, "", Some(seen));
        regions.repair(2, 1);
        regions.repair(3, 2);
    });
}

#[test]
fn a_kept_tombstone_does_not_delete_an_older_write_that_follows_its_collection() {
    under_every_rule(|regions| {
        regions.write(1, 50, "1", None);
        regions.write(1, 60, "", None);
        regions.pull(2, 1);
        regions.pull(3, 1);
        regions.collect(3);
        regions.write(3, 5, "2", None);
        regions.repair(2, 3);
    });
}

#[test]
fn an_active_old_image_does_not_bring_a_deleted_value_back() {
    under_every_rule(|regions| {
        regions.write(1, 1, "1", None);
        regions.pull(2, 1);
        regions.write(1, 2, "", None);
        regions.collect(1);
        regions.repair(2, 1);
    });
}

#[test]
fn a_lost_value_is_not_regained_after_its_deletion_has_arrived() {
    let mut regions = Regions::new(Rule::Siblings);
    regions.write(1, 1, "lost", None);
    regions.pull(2, 1);
    regions.at(1).remove_record(NS, &"k".into());
    let snapshot = regions.at(2).clone();
    regions.write(2, 2, "", None);
    regions.pull(1, 2);
    assert!(!regions.regain(&snapshot));
    assert!(values(regions.at(1), "k").is_empty());
}

#[test]
fn the_writes_of_a_region_that_has_lost_its_branches_are_accepted() {
    let mut regions = Regions::new(Rule::Lww);
    for (branch, value) in [(7, "before"), (8, "after")] {
        regions.at(1).branch = branch;
        regions.at(1).branches.clear();
        regions.write(1, branch.into(), value, None);
        regions.pull(2, 1);
        assert_eq!(values(regions.at(2), "k"), [value]);
    }
}

#[test]
fn a_value_whose_deletion_was_lost_is_removed_again_and_kept_for_review() {
    let mut regions = Regions::new(Rule::Lww);
    regions.write(1, 1, "deleted", None);
    let records = regions.at(1).records.clone();
    regions.write(1, 2, "", None);
    regions.pull(2, 1);
    regions.collect(2);
    regions.at(1).records = records;
    let source = regions.at(2).clone();
    assert!(regions.regain(&source));
    assert_eq!(values(regions.at(1), "k"), ["deleted"], "without a loss, absence proves nothing");
    let loss = Some(Loss { frontier: source.frontier(NS), ..Loss::default() });
    regions.at(1).set_integrity(NS, Integrity { loss, ..Integrity::default() });
    assert!(regions.regain(&source));
    assert_eq!((values(regions.at(1), "k").len(), regions.at(1).review.len()), (0, 1));
}
