//! Watchers that switch between regions, which write, replicate, repair and trim meanwhile.

use std::{collections::BTreeMap, convert::Infallible};

use proptest::prelude::*;

use super::*;
use crate::{
    command::{Collect, Command, Ingest, Operation, Outcome, Trim, Write, WriteOutcome},
    execute::{ShardState, execute},
    members::{Member, MemberState},
    record::Rule,
    testing::{MemoryRepair, MemoryState},
    token::{ResumeToken, TokenKey},
};

const NS: NamespaceId = NamespaceId(5);
const KEYS: usize = 6;
/// Records per page.
const PAGE: usize = 2;

fn actor(region: usize) -> Actor {
    Actor { region: RegionId(u16::try_from(region).unwrap() + 1), incarnation: 1 }
}

fn key(number: usize) -> Bytes {
    Bytes::from(format!("k{number}"))
}

fn history_of(state: &MemoryState) -> crate::witness::History {
    let frontier = ShardState::frontier(state, NS);
    crate::witness::History { frontier, branches: ShardState::branches(state, NS) }
}

impl Source for MemoryState {
    type Error = Infallible;

    fn extent(&self) -> Extent {
        let frontier = ShardState::frontier(self, NS);
        let is_exact = self.is_folded(NS);
        let trimmed = self.trimmed.get(&NS).cloned().unwrap_or_default();
        Extent { frontier, trimmed, members: self.members.clone(), is_exact }
    }

    fn witnesses(&self, delivered: &VersionVector) -> Witnesses {
        history_of(self).borrowed().witnesses(delivered.iter())
    }

    fn refutes(&self, witnesses: &Witnesses) -> bool {
        history_of(self).borrowed().refutation(witnesses).is_some()
    }

    fn changes(
        &self,
        actor: Actor,
        from_seq: u64,
        bytes_max: usize,
    ) -> Result<Option<Vec<(Change, usize)>>, Infallible> {
        let mut expected = from_seq;
        let mut found = Vec::new();
        for ((_, _, first), change) in
            self.changes.range((NS, actor, from_seq)..=(NS, actor, u64::MAX))
        {
            if *first != expected || found.len() * 10 >= bytes_max {
                break;
            }
            expected = change.last().seq + 1;
            found.push((change.clone(), 10));
        }
        let known = ShardState::frontier(self, NS).get(actor);
        Ok((!found.is_empty() || known < from_seq).then_some(found))
    }

    fn page(&self, start: &Bytes, end: Option<&Bytes>) -> Result<Page, Infallible> {
        let Extent { frontier, is_exact, .. } = self.extent();
        let in_range = |key: &Bytes| start <= key && end.is_none_or(|end| key < end);
        let held = self.records_in(NS).filter(|(key, _)| in_range(key));
        let mut records: Vec<_> =
            held.take(PAGE + 1).map(|(key, record)| (key.clone(), record.clone())).collect();
        let next = (records.len() > PAGE).then(|| records.pop()).flatten().map(|(key, _)| key);
        Ok(Page { frontier, is_exact, records, next })
    }
}

#[derive(Clone, Debug)]
enum Action {
    /// A region writes several keys atomically; `None` deletes.
    Write(usize, Vec<(usize, Option<u8>)>),
    /// A region pulls the changes of another.
    Sync(usize, usize),
    /// A region trims its change log.
    Trim(usize),
    /// A region repairs from another. The last commands of the repair are omitted.
    Repair(usize, usize, usize),
    /// The watcher reads from a region, up to a number of bytes.
    Watch(usize, usize),
    /// The watcher resumes from an earlier cursor.
    Rewind(usize),
}

fn region() -> impl Strategy<Value = usize> {
    0usize..3
}

fn write_action() -> impl Strategy<Value = Action> {
    let writes = prop::collection::btree_map(0..KEYS, any::<Option<u8>>(), 1..4);
    (region(), writes).prop_map(|(at, writes)| Action::Write(at, writes.into_iter().collect()))
}

/// Without trims and repairs, so that a watcher never has to start over.
fn actions_without_trims() -> impl Strategy<Value = Vec<Action>> {
    let action = prop_oneof![
        4 => write_action(),
        3 => (region(), region()).prop_map(|(from, to)| Action::Sync(from, to)),
        4 => (region(), 1usize..60).prop_map(|(at, bytes)| Action::Watch(at, bytes)),
        1 => (1usize..4).prop_map(Action::Rewind),
    ];
    prop::collection::vec(action, 1..60)
}

fn any_actions() -> impl Strategy<Value = Vec<Action>> {
    let action = prop_oneof![
        4 => write_action(),
        3 => (region(), region()).prop_map(|(from, to)| Action::Sync(from, to)),
        1 => region().prop_map(Action::Trim),
        1 => (region(), region(), 0usize..4)
            .prop_map(|(from, to, omitted)| Action::Repair(from, to, omitted)),
        5 => (region(), 1usize..60).prop_map(|(at, bytes)| Action::Watch(at, bytes)),
    ];
    prop::collection::vec(action, 1..80)
}

struct World {
    rule: Rule,
    regions: Vec<MemoryState>,
    wall: u64,
    /// Every write that was ever made.
    written: BTreeSet<Dot>,
}

impl World {
    fn new(rule: Rule) -> Self {
        Self { rule, regions: vec![MemoryState::default(); 3], wall: 0, written: BTreeSet::new() }
    }

    fn write(&mut self, at: usize, writes: &[(usize, Option<u8>)]) {
        self.wall += 1;
        // Clocks differ, so a later write may lose.
        self.write_at(at, 1000 + self.wall * 7 % 13, writes);
    }

    fn write_at(&mut self, at: usize, wall: u64, writes: &[(usize, Option<u8>)]) {
        let operation = |&(number, value): &(usize, Option<u8>)| Operation {
            key: key(number),
            content: value.map_or(Content::Tombstone, |value| Content::value(vec![value])),
            context: None,
        };
        let command = Command::Write(Write {
            namespace: NS,
            rule: self.rule,
            actor: actor(at),
            time: HybridTime::new(wall, 0).unwrap(),
            request: None,
            checks: Vec::new(),
            operations: writes.iter().map(operation).collect(),
            mutations: Vec::new(),
            extent: Default::default(),
            stamp: None,
            erased_until: None,
        });
        let Ok(outcome) = execute(&mut self.regions[at], &command);
        if let Outcome::Write(Ok(WriteOutcome::Written(results))) = outcome {
            self.written.extend(results.iter().map(|written| written.dot));
        }
    }

    fn sync(&mut self, from: usize, to: usize) {
        let frontier = ShardState::frontier(&self.regions[to], NS);
        let changes = self.regions[from].changes_above(NS, &frontier);
        let (local, source) = (actor(to), actor(from));
        let time = HybridTime::new(1000 + self.wall, 0).unwrap();
        let ingest = Ingest { namespace: NS, rule: self.rule, local, source, time, changes };
        let Ok(_) = execute(&mut self.regions[to], &Command::Ingest(ingest));
    }

    /// Executes a repair without its last commands. The very last one folds in the staged records.
    fn repair(&mut self, from: usize, to: usize, omitted: usize) {
        if from == to || !self.regions[from].is_folded(NS) {
            return;
        }
        let repair =
            MemoryRepair { namespace: NS, rule: self.rule, local: actor(to), source: actor(from) };
        let commands = repair.commands(&self.regions[to], &self.regions[from], 2);
        for command in commands.iter().take(commands.len().saturating_sub(omitted)) {
            let Ok(_) = execute(&mut self.regions[to], command);
        }
    }

    fn trim(&mut self, at: usize) {
        let upto = ShardState::frontier(&self.regions[at], NS);
        let trim = Command::Trim(Trim { namespace: NS, upto });
        let Ok(_) = execute(&mut self.regions[at], &trim);
    }

    /// Replicates everything to all regions.
    fn converge(&mut self) {
        for _ in 0..3 {
            for from in 0..3 {
                for to in 0..3 {
                    self.sync(from, to);
                    self.repair(from, to, 0);
                }
            }
        }
        let first = ShardState::frontier(&self.regions[0], NS);
        for region in &self.regions {
            assert_eq!(ShardState::frontier(region, NS), first);
            assert!(region.extent().is_exact);
        }
    }

    fn values(&self, at: usize) -> BTreeMap<Bytes, BTreeSet<Dot>> {
        let live = self.regions[at].records_in(NS).filter(|(_, record)| !record.is_dead());
        live.map(|(key, record)| {
            let dots = record.siblings().iter().map(|held| held.dot);
            (key.clone(), dots.collect())
        })
        .collect()
    }
}

/// Applies its feed, and checks the order of delivery.
struct Watcher {
    rule: Rule,
    filter: Filter,
    changes_of: ChangesOf,
    feed: Feed,
    earlier: Vec<Cursor>,
    /// A copy under `lww`, which applies only writes that are current on delivery.
    latest: BTreeMap<Bytes, Dot>,
    /// A copy under `siblings`, which applies all writes.
    siblings: BTreeMap<Bytes, BTreeSet<Dot>>,
    /// The delivered events.
    delivered: BTreeSet<Dot>,
    /// By key: the events that the delivered events had seen.
    contexts: BTreeMap<Bytes, VersionVector>,
    /// By key: its own delivered writes. The context of a record has no writes of other keys.
    writes: BTreeMap<Bytes, VersionVector>,
    resets: usize,
}

impl Watcher {
    fn new(rule: Rule, cursor: Cursor) -> Self {
        Self {
            rule,
            filter: Filter::default(),
            changes_of: ChangesOf::SentKeys,
            feed: Feed::new(cursor),
            earlier: Vec::new(),
            latest: BTreeMap::new(),
            siblings: BTreeMap::new(),
            delivered: BTreeSet::new(),
            contexts: BTreeMap::new(),
            writes: BTreeMap::new(),
            resets: 0,
        }
    }

    /// Executes one step. Also returns the changes that it delivered.
    fn step(&mut self, region: &MemoryState, bytes: usize) -> (Step, Vec<FilteredChange>) {
        let (mut changes, elsewhere) = (Vec::new(), self.step_on_another_node(region, bytes));
        let Ok(step) = self.feed.step(region, &self.filter, self.changes_of, bytes, |change| {
            changes.push(change);
            Ok(0)
        });
        assert_eq!(elsewhere, (self.feed.clone(), step.clone()));
        (step, changes)
    }

    fn step_on_another_node(&self, region: &MemoryState, bytes: usize) -> (Feed, Step) {
        fn sent<T: crate::codec::Codec>(value: &T) -> T {
            let bytes = Writer::exact(|writer| value.encode(writer));
            T::decode(&mut crate::codec::Reader::new("feed", bytes)).unwrap()
        }
        let (mut own, mut other) = (self.feed.clone(), sent(&self.feed.without_records()));
        let Ok(mut step) =
            other.step(region, &sent(&self.filter), self.changes_of, bytes, |_| Ok(0));
        step.records.extend(own.continue_as(sent(&other)));
        (own, step)
    }

    /// Applies one step. Returns whether there may be more.
    fn watch(&mut self, region: &MemoryState, bytes: usize) -> bool {
        let (step, changes) = self.step(region, bytes);
        if step.reset.is_some() {
            self.resets += 1;
            self.latest.clear();
            self.siblings.clear();
            self.delivered.clear();
            self.contexts.clear();
            self.writes.clear();
            self.earlier.clear();
        }
        for change in changes {
            assert!(change.deltas.len() <= change.size);
            for delta in &change.deltas {
                let records = region.visible_records(NS);
                if is_current(&delta.sibling, records.get(&delta.key)) {
                    self.apply_current(&delta.key, &delta.sibling);
                }
                self.apply(delta, &change.seen);
            }
        }
        for (key, record) in step.records {
            let writes = self.writes.entry(key.clone()).or_default();
            assert!(record.context().covers_all(writes), "an outdated record of {key:?}");
            writes.join(record.context());
            self.contexts.entry(key.clone()).or_default().join(record.context());
            self.delivered.extend(record.siblings().iter().map(|held| held.dot));
            record.siblings().iter().for_each(|held| self.apply_current(&key, held));
            self.siblings.insert(key, record.siblings().iter().map(|held| held.dot).collect());
        }
        if self.feed.cursor().is_live() {
            self.earlier.push(self.feed.cursor().clone());
        }
        step.moved
    }

    fn apply_current(&mut self, key: &Bytes, written: &Sibling) {
        match written.content {
            Content::Root { .. } | Content::Restated { .. } | Content::Removed => {
                panic!("not a document")
            }
            Content::Value { .. } => self.latest.insert(key.clone(), written.dot),
            Content::Tombstone | Content::Expired { .. } => self.latest.remove(key),
            Content::Count { .. }
            | Content::CounterTombstone { .. }
            | Content::CounterDeadline { .. } => {
                unreachable!("only in typed values")
            }
        };
    }

    fn apply(&mut self, delta: &Delta, seen: &VersionVector) {
        let dot = delta.sibling.dot;
        if !self.delivered.insert(dot) {
            return;
        }
        let context = self.contexts.entry(delta.key.clone()).or_default();
        assert!(!context.covers(dot), "{dot} of {:?} follows a write that had seen it", delta.key);
        context.join(seen);
        context.add(dot);
        self.writes.entry(delta.key.clone()).or_default().add(dot);
        let siblings = self.siblings.entry(delta.key.clone()).or_default();
        siblings.retain(|held| !delta.supersedes.contains(held));
        if delta.sibling.content.is_present() {
            siblings.insert(dot);
        }
    }

    /// Encodes the position as a token, and resumes from it.
    fn resume(&mut self) {
        let cursor = self.feed.cursor().clone();
        let token = ResumeToken {
            namespace: NS,
            filter: self.filter.fingerprint(),
            cursors: vec![(crate::ShardId(0), cursor)],
            splits: PendingSplits::default(),
        };
        let key = TokenKey::without_secret("prod");
        let mut token = ResumeToken::decode(&key, &token.encode(&key)).unwrap();
        self.feed = Feed::new(token.cursors.remove(0).1);
    }

    fn drain(&mut self, region: &MemoryState) {
        let mut steps = 0;
        while self.watch(region, 25) {
            steps += 1;
            assert!(steps < 10_000, "the feed does not end");
        }
    }

    fn values(&self) -> BTreeMap<Bytes, BTreeSet<Dot>> {
        if self.rule == Rule::Lww {
            return self.latest.iter().map(|(key, dot)| (key.clone(), [*dot].into())).collect();
        }
        let live = self.siblings.iter().filter(|(_, dots)| !dots.is_empty());
        live.map(|(key, dots)| (key.clone(), dots.clone())).collect()
    }
}

fn run_actions(world: &mut World, watcher: &mut Watcher, actions: &[Action]) {
    for action in actions {
        match action {
            Action::Write(at, writes) => world.write(*at, writes),
            Action::Sync(from, to) => world.sync(*from, *to),
            Action::Trim(at) => world.trim(*at),
            Action::Repair(from, to, omitted) => world.repair(*from, *to, *omitted),
            Action::Watch(at, bytes) => {
                watcher.resume();
                watcher.watch(&world.regions[*at], *bytes);
            }
            Action::Rewind(steps) => {
                let index = watcher.earlier.len().saturating_sub(*steps);
                if let Some(cursor) = watcher.earlier.get(index) {
                    watcher.feed = Feed::new(cursor.clone());
                    watcher.earlier.truncate(index + 1);
                }
            }
        }
    }
}

fn any_rule() -> impl Strategy<Value = Rule> {
    prop_oneof![Just(Rule::Lww), Just(Rule::Siblings)]
}

proptest! {
    #![proptest_config(crate::with_seeds())]

    #[test]
    fn every_change_is_delivered_in_causal_order_by_any_region(
        rule in any_rule(), actions in actions_without_trims(), last in region()
    ) {
        let mut world = World::new(rule);
        let mut watcher = Watcher::new(rule, Cursor::live(VersionVector::new()));
        run_actions(&mut world, &mut watcher, &actions);
        (0..18).for_each(|pair| world.sync(pair / 3 % 3, pair % 3));
        watcher.resume();
        watcher.drain(&world.regions[last]);
        prop_assert_eq!(watcher.resets, 0);
        prop_assert_eq!(&watcher.delivered, &world.written);
        prop_assert_eq!(watcher.values(), world.values(last));
    }

    #[test]
    fn a_watcher_ends_up_with_the_regions_data_despite_trims_and_repairs(
        rule in any_rule(), actions in any_actions(), start in 0usize..40, last in region(),
        changes_of in prop_oneof![Just(ChangesOf::SentKeys), Just(ChangesOf::AllKeys)],
    ) {
        let mut world = World::new(rule);
        let start = start.min(actions.len());
        let mut ignored = Watcher::new(rule, Cursor::live(VersionVector::new()));
        run_actions(&mut world, &mut ignored, &actions[..start]);
        let mut watcher = Watcher::new(rule, Cursor::snapshot());
        watcher.changes_of = changes_of;
        run_actions(&mut world, &mut watcher, &actions[start..]);
        world.converge();
        watcher.resume();
        watcher.drain(&world.regions[last]);
        prop_assert_eq!(watcher.values(), world.values(last));
    }

    #[test]
    fn a_filtered_feed_delivers_exactly_the_matching_writes(
        actions in actions_without_trims(),
        low in 0..KEYS,
        high in 0..KEYS,
        kind in 0..3,
        origin in region(),
    ) {
        let mut world = World::new(Rule::Lww);
        let chosen = BTreeSet::from([actor(origin).region]);
        let origins = match kind {
            0 => Origins::All,
            1 => Origins::Only(chosen),
            _ => Origins::Except(chosen),
        };
        let filter = Filter { start: key(low), end: Some(key(high)), origins };
        let mut all = Watcher::new(Rule::Lww, Cursor::live(VersionVector::new()));
        let mut filtered = Watcher::new(Rule::Lww, Cursor::live(VersionVector::new()));
        filtered.filter = filter.clone();
        run_actions(&mut world, &mut filtered, &actions);
        world.converge();
        all.drain(&world.regions[0]);
        filtered.drain(&world.regions[0]);
        if all.resets + filtered.resets == 0 {
            let keys: BTreeSet<&Bytes> = filtered.contexts.keys().collect();
            prop_assert!(keys.iter().all(|key| filter.includes_key(key)));
            let mut regions = filtered.delivered.iter().map(|dot| dot.actor.region);
            prop_assert!(regions.all(|region| filter.origins.includes(region)));
            let matching = |change: &Change| {
                let dots = (change.first_seq..).map(|seq| Dot { actor: change.actor, seq });
                let matching = dots.zip(&change.deltas).filter(|(dot, delta)| {
                    filter.includes_key(&delta.key) && filter.origins.includes(dot.actor.region)
                });
                matching.map(|(dot, _)| dot).collect::<Vec<_>>()
            };
            let expected: BTreeSet<Dot> =
                world.regions[0].changes.values().flat_map(matching).collect();
            prop_assert_eq!(&filtered.delivered, &expected);
        }
    }
}

#[test]
fn only_watchers_that_lack_trimmed_changes_start_over() {
    let mut world = World::new(Rule::Lww);
    world.write(0, &[(0, Some(1))]);
    let mut ahead = Watcher::new(Rule::Lww, Cursor::live(VersionVector::new()));
    ahead.drain(&world.regions[0]);
    let mut behind = Watcher::new(Rule::Lww, Cursor::live(VersionVector::new()));
    world.trim(0);
    world.write(0, &[(1, Some(2))]);
    ahead.drain(&world.regions[0]);
    behind.drain(&world.regions[0]);
    assert_eq!((ahead.resets, behind.resets), (0, 1));
    assert_eq!(ahead.values(), behind.values());

    // A watcher of another origin does not need the trimmed changes.
    let mut elsewhere = Watcher::new(Rule::Lww, Cursor::live(VersionVector::new()));
    elsewhere.filter.origins = Origins::Only(BTreeSet::from([actor(1).region]));
    elsewhere.drain(&world.regions[0]);
    assert_eq!(elsewhere.resets, 0);
}

#[test]
fn a_region_that_lacks_delivered_writes_waits_unless_they_may_be_lost() {
    let mut world = World::new(Rule::Lww);
    world.write(0, &[(0, Some(1))]);
    world.write(1, &[(1, Some(2))]);
    let mut watcher = Watcher::new(Rule::Lww, Cursor::live(VersionVector::new()));
    watcher.drain(&world.regions[0]);
    let (step, changes) = watcher.step(&world.regions[1], 100);
    assert!(step.waits && step.reset.is_none() && changes.is_empty());
    // A watcher without the missing origin does not have to wait.
    let mut other = Watcher::new(Rule::Lww, watcher.feed.cursor().clone());
    other.filter.origins = Origins::Except(BTreeSet::from([actor(0).region]));
    other.drain(&world.regions[1]);
    assert_eq!(other.delivered.len(), 1);

    let fenced = Member { incarnation: 1, state: MemberState::Fenced };
    world.regions[1].members.record(actor(0).region, fenced);
    let (step, _) = watcher.step(&world.regions[1], 100);
    assert_eq!(step.reset, Some(ResetReason::StartedOver));
}

/// A value and its deletion were written with a clock that was far ahead. After they were
/// collected, the key's next value has an earlier time than both.
#[test]
fn a_watcher_follows_a_key_whose_times_decrease() {
    let mut world = World::new(Rule::Lww);
    let mut watcher = Watcher::new(Rule::Lww, Cursor::live(VersionVector::new()));
    world.write_at(0, 60_000, &[(0, Some(1))]);
    world.write_at(0, 60_001, &[(0, None)]);
    world.sync(0, 1);
    watcher.drain(&world.regions[0]);
    let (stable, members) = (ShardState::frontier(&world.regions[1], NS), Members::new());
    let collect = Collect { namespace: NS, stable, members, keys: vec![key(0)] };
    let collected = execute(&mut world.regions[1], &Command::Collect(collect));
    assert_eq!(collected, Ok(Outcome::Collect(1)));
    world.write_at(1, 1000, &[(0, Some(2))]);
    world.sync(1, 0);
    watcher.drain(&world.regions[0]);
    assert_eq!((watcher.resets, watcher.values().len()), (0, 1));
    assert_eq!(watcher.values(), world.values(0));
}

#[test]
fn a_step_ends_at_the_maximum_size_and_the_next_one_continues_there() {
    let mut world = World::new(Rule::Lww);
    for number in 0..5 {
        world.write(0, &[(number, Some(1))]);
    }
    let mut feed = Feed::new(Cursor::live(VersionVector::new()));
    // Each change has a size of ten bytes.
    for (added, expected) in [(0, 3), (25, 1), (15, 1)] {
        let mut delivered = 0;
        let Ok(_) =
            feed.step(&world.regions[0], &Filter::default(), ChangesOf::SentKeys, 25, |_| {
                delivered += 1;
                Ok(added)
            });
        assert_eq!(delivered, expected, "{added} bytes added to each");
    }
    assert_eq!(feed.cursor().delivered.get(actor(0)), 5);
}

#[test]
fn a_copy_that_is_ahead_of_its_resumed_snapshot_loses_a_key_whose_tombstone_is_gone() {
    for (rule, pages) in [(Rule::Lww, 0), (Rule::Lww, 1), (Rule::Siblings, 0), (Rule::Siblings, 1)]
    {
        let mut world = World::new(rule);
        for number in 0..KEYS {
            world.write(0, &[(number, Some(1))]);
        }
        world.trim(0);
        // The token of a reset.
        let mut watcher = Watcher::new(rule, Cursor::live(VersionVector::new()));
        for _ in 0..=pages {
            watcher.watch(&world.regions[0], 100);
        }
        let stored = watcher.feed.cursor().clone();
        watcher.drain(&world.regions[0]);

        world.write(0, &[(KEYS - 1, Some(2))]);
        world.write(0, &[(KEYS - 1, None)]);
        let stable = ShardState::frontier(&world.regions[0], NS);
        let keys = vec![key(KEYS - 1)];
        let collect = Collect { namespace: NS, stable, members: Members::new(), keys };
        let collected = execute(&mut world.regions[0], &Command::Collect(collect));
        assert_eq!(collected, Ok(Outcome::Collect(1)));

        watcher.changes_of = ChangesOf::AllKeys;
        watcher.feed = Feed::new(match stored.progress {
            Progress::Start => stored.after_unknown_pages(&watcher.filter),
            _ => stored,
        });
        watcher.drain(&world.regions[0]);
        assert_eq!((watcher.resets, watcher.values()), (1, world.values(0)), "{rule:?}, {pages}");
    }
}

#[test]
fn a_snapshot_waits_until_a_repair_is_folded_in() {
    let mut world = World::new(Rule::Lww);
    for number in 0..KEYS {
        world.write(0, &[(number, Some(1))]);
    }
    world.trim(0);
    world.repair(0, 1, 1);
    let mut watcher = Watcher::new(Rule::Lww, Cursor::snapshot());
    let (step, _) = watcher.step(&world.regions[1], 100);
    assert!(step.waits && step.records.is_empty());
    world.repair(0, 1, 0);
    watcher.drain(&world.regions[1]);
    assert_eq!(watcher.values().len(), KEYS);
}

#[test]
fn a_conflict_names_the_winner_and_the_losers() {
    let mut world = World::new(Rule::Lww);
    world.write(0, &[(0, Some(1))]);
    world.write(1, &[(0, Some(2))]);
    world.sync(0, 1);
    world.sync(1, 0);
    let delta_of = |at: usize, origin: usize| {
        let change = &world.regions[at].changes[&(NS, actor(origin), 1)];
        (change.deltas[0].clone(), change.depends_on.clone())
    };
    let conflict = |at: usize, origin: usize| {
        let (delta, seen) = delta_of(at, origin);
        let region = &world.regions[at];
        let record = region.records.get(&(NS, key(0)));
        let ledger = |id| Ok::<_, Infallible>(region.ledger.get(&(NS, id)).cloned());
        let Ok(conflict) = conflict_of(NS, &delta, &seen, record, ledger);
        conflict
    };
    let entry = world.regions[0].ledger.values().next().expect("a conflict").clone();
    let (winner, loser) = (entry.winner, entry.loser.dot);
    let origin = |dot: Dot| usize::from(dot.actor.region.0) - 1;
    for at in 0..2 {
        let lost = conflict(at, origin(loser));
        assert_eq!(lost.lost_to, Some((winner, entry.id(NS))), "region {at}");
        let won = conflict(at, origin(winner));
        assert_eq!(won.beat, [(loser, entry.id(NS))], "region {at}");
        assert!(won.lost_to.is_none());
    }
}

#[test]
fn a_conflict_names_the_remaining_siblings_until_it_is_resolved() {
    let mut world = World::new(Rule::Siblings);
    world.write(0, &[(0, Some(1))]);
    world.write(1, &[(0, Some(2))]);
    world.sync(1, 0);
    let find = |region: &MemoryState, origin: usize, seq: u64| {
        let change = &region.changes[&(NS, actor(origin), seq)];
        let record = region.records.get(&(NS, key(0)));
        let none = |_| Ok::<_, Infallible>(None);
        let Ok(found) = conflict_of(NS, &change.deltas[0], &change.depends_on, record, none);
        found
    };
    let theirs = Dot { actor: actor(1), seq: 1 };
    assert_eq!(find(&world.regions[0], 0, 1).beside, [theirs]);
    world.write(0, &[(0, Some(3))]);
    assert!(find(&world.regions[0], 0, 2).is_none());
    assert!(find(&world.regions[0], 0, 1).is_none(), "the value was replaced");
}

#[test]
fn different_filters_have_different_fingerprints() {
    let filters = [
        Filter::default(),
        Filter { start: "a".into(), ..Filter::default() },
        Filter { end: Some(Bytes::new()), ..Filter::default() },
        Filter { end: Some("a".into()), ..Filter::default() },
        Filter { origins: Origins::Only([RegionId(1)].into()), ..Filter::default() },
        Filter { origins: Origins::Except([RegionId(1)].into()), ..Filter::default() },
        Filter { origins: Origins::Only([RegionId(1), RegionId(2)].into()), ..Filter::default() },
    ];
    let fingerprints: BTreeSet<u64> = filters.iter().map(Filter::fingerprint).collect();
    assert_eq!(fingerprints.len(), filters.len());
    assert_eq!(filters[1].fingerprint(), filters[1].clone().fingerprint());
}
