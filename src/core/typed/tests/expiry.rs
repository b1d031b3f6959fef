//! Elements with deadlines.

use super::*;
use crate::command::{Check, Condition, Expire};

fn at(ms: u64) -> HybridTime {
    HybridTime::new(ms, 0).unwrap()
}

fn until(ms: u64, path: &[&str], action: Action) -> Mutation {
    Mutation { expire: Some(at(ms)), ..on("k", path, action) }
}

impl Region {
    fn assemble_at(&self, ms: u64) -> Assembly {
        let mut assembly = Assembly::default().at_time(at(ms));
        for (key, record) in self.state.records_in(NS) {
            assembly.add(&Element::from_key(key).unwrap(), record);
        }
        assembly
    }

    fn read_at(&self, ms: u64) -> Vec<Value> {
        self.assemble_at(ms).finish()
    }

    /// Asks to expire all writes of `writer`; the command decides which have expired.
    fn expire(&mut self, writer: u16, ms: u64) {
        let mut values = Vec::new();
        for (key, record) in self.state.records_in(NS) {
            let dots = record.siblings().iter().map(|held| held.dot);
            values
                .extend(dots.filter(|dot| dot.actor == actor(writer)).map(|it| (key.clone(), it)));
        }
        let (rule, actor, time) = (self.rule, actor(self.number), at(ms));
        let expire = Expire { namespace: NS, rule, actor, time, values };
        let Ok(_) = execute(&mut self.state, &Command::Expire(expire));
    }
}

#[test]
fn each_entry_of_a_set_has_its_own_deadline_and_the_latest_concurrent_one_counts() {
    let (mut us, mut eu) = pair(Rule::Set);
    us.mutate(until(100, &[], Action::Insert(bytes("a"))));
    us.mutate(until(100, &[], Action::Insert(bytes("b"))));
    us.mutate(on("k", &[], Action::Insert(bytes("c"))));
    eu.mutate(until(200, &[], Action::Insert(bytes("b"))));
    sync(&mut us, &mut eu);
    let deadlines = us.assemble_at(99).take_deadlines();
    let expected = BTreeMap::from([(bytes("a"), at(100)), (bytes("b"), at(200))]);
    assert_eq!(deadlines.of_members(&[]), Some(&expected));
    assert_eq!(us.read_at(99), set(&["a", "b", "c"]));
    assert_eq!(us.read_at(100), set(&["b", "c"]));
    assert_eq!(us.read_at(200), set(&["c"]));
    us.expire(1, 100);
    sync(&mut us, &mut eu);
    assert_eq!(eu.read_at(0), set(&["b", "c"]), "the entry is gone, whatever the clock says");
}

#[test]
fn shares_of_a_counter_end_together_and_a_new_count_begins() {
    let (mut us, mut eu) = pair(Rule::Counter);
    us.mutate(until(100, &[], Action::Add(1)));
    us.mutate(until(150, &[], Action::Add(2)));
    sync(&mut us, &mut eu);
    assert_eq!(eu.mutate(until(170, &[], Action::Add(4))).sum, Some(7));
    sync(&mut us, &mut eu);
    assert_eq!(us.read_at(99), [Value::Counter(7)]);
    assert_eq!(us.read_at(100), []);
    us.wall = 100;
    assert_eq!(us.mutate(until(200, &[], Action::Add(10))).sum, Some(10));
    // As for a region that is fenced: this must not affect the new count.
    eu.expire(1, 100);
    sync(&mut us, &mut eu);
    assert_eq!(eu.read_at(199), [Value::Counter(10)]);
    assert_eq!(eu.read_at(200), []);
}

#[test]
fn an_expired_field_neither_blocks_another_kind_nor_counts_as_present() {
    let mut us = Region::new(1, Rule::Map);
    let insert = |number: u32| until(100, &["f"], Action::Insert(number.to_string().into()));
    for batch in [0..3000, 3000..6000] {
        us.run(batch.map(insert).collect());
    }
    let enable = on("k", &["f"], Action::Enable);
    assert_eq!(us.expect_rejection(enable.clone()), MutationError::OtherKind(Some(Kind::Set)));
    let create = |us: &mut Region| {
        let write = Write {
            namespace: NS,
            rule: Rule::Map,
            actor: actor(1),
            time: at(100),
            request: None,
            checks: vec![Check { key: bytes("k"), condition: Condition::Absent }],
            operations: Vec::new(),
            mutations: vec![enable.clone()],
            extent: Default::default(),
            stamp: None,
            erased_until: None,
        };
        let outcome = execute(&mut us.state, &Command::Write(write));
        matches!(outcome, Ok(Outcome::Write(Ok(WriteOutcome::Written(_)))))
    };
    assert!(create(&mut us));
    assert!(!create(&mut us), "the flag follows the expired entries");
}

#[test]
fn expired_elements_do_not_count_against_the_limit_of_a_deletion() {
    let mut us = Region::new(1, Rule::Set);
    let insert = |number: u32| until(100, &[], Action::Insert(number.to_string().into()));
    for batch in [0..3000, 3000..6000] {
        us.run(batch.map(insert).collect());
    }
    us.mutate(on("k", &[], Action::Insert(bytes("last"))));
    let clear = on("k", &[], Action::Clear);
    assert_eq!(us.expect_rejection(clear.clone()), MutationError::TooManyElements);
    us.wall = 100;
    us.mutate(clear);
    assert_eq!(us.read_at(100), []);
}

#[test]
fn extremes_and_removals_cannot_have_a_deadline() {
    let mut us = Region::new(1, Rule::Map);
    for action in [Action::Maximum(bytes("1")), Action::Minimum(bytes("1")), Action::Clear] {
        let error = us.expect_rejection(until(100, &["f"], action));
        assert_eq!(error, MutationError::NotAllowedByRule);
    }
}

#[test]
fn a_repeated_request_may_have_another_deadline() {
    let mut us = Region::new(1, Rule::Counter);
    let id = Some(RequestId { client: 1, number: 1 });
    let first = us.request(id, vec![on("k", &[], Action::Add(1))]);
    assert_eq!(us.request(id, vec![until(100, &[], Action::Add(1))]), first);
    assert_eq!(us.read_at(100), [Value::Counter(1)]);
}

#[test]
fn concurrent_touches_additions_and_deletions_keep_the_sum_of_a_counter() {
    let (mut us, mut eu) = pair(Rule::Counter);
    assert_eq!(us.expect_rejection(until(300, &[], Action::Touch)), MutationError::Absent);
    us.mutate(until(100, &[], Action::Add(1)));
    eu.mutate(until(100, &[], Action::Add(2)));
    sync(&mut us, &mut eu);
    us.mutate(until(300, &[], Action::Touch));
    eu.mutate(until(200, &[], Action::Touch));
    us.mutate(on("k", &[], Action::Add(0)));
    eu.mutate(on("k", &[], Action::Add(4)));
    sync(&mut us, &mut eu);
    assert_eq!((us.read_at(299), us.read_at(300)), (vec![Value::Counter(7)], vec![]));
    us.mutate(until(400, &[], Action::Touch));
    sync(&mut us, &mut eu);
    eu.expire(2, 399);
    assert_eq!((eu.read_at(399), eu.read_at(400)), (vec![Value::Counter(7)], vec![]));
    us.mutate(until(500, &[], Action::Touch));
    eu.mutate(on("k", &[], Action::Clear));
    sync(&mut us, &mut eu);
    assert_eq!(us.read_at(0), []);
}

/// A step of a random program. The first number is the region that executes it.
#[derive(Clone, Debug)]
enum Event {
    /// The action, its path, its data, and its time to live.
    Write(usize, (usize, usize, usize), Option<u64>),
    /// An addition with a request id, which several regions may execute.
    Request(usize, u64),
    /// With a time to live.
    Touch(usize, u64),
    Pull(usize, usize),
    Repair(usize, usize),
    /// Expires the writes of a region, which may be another one.
    Expire(usize, u16),
    Collect,
}

fn any_event() -> impl Strategy<Value = Event> {
    let region = || 0usize..3;
    let operation = (prop::sample::select(vec![0, 0, 0, 1, 2, 3, 4, 5, 8]), 0usize..3, 0usize..2);
    prop_oneof![
        8 => (region(), operation, prop::option::weighted(0.8, 1u64..12))
            .prop_map(|(at, operation, ttl)| Event::Write(at, operation, ttl)),
        2 => (region(), 0u64..2).prop_map(|(at, number)| Event::Request(at, number)),
        4 => (region(), region()).prop_map(|(at, from)| Event::Pull(at, from)),
        1 => (region(), region()).prop_map(|(at, from)| Event::Repair(at, from)),
        4 => (region(), 1u16..4).prop_map(|(at, writer)| Event::Expire(at, writer)),
        2 => (region(), 1u64..12).prop_map(|(at, ttl)| Event::Touch(at, ttl)),
        1 => Just(Event::Collect),
    ]
}

/// Three regions with one clock.
struct Trio([Region; 3]);

impl Trio {
    fn new(rule: Rule) -> Self {
        Self([1, 2, 3].map(|number| Region::new(number, rule)))
    }

    fn run(&mut self, event: &Event, now: u64) {
        self.0.iter_mut().for_each(|region| region.wall = now - 1);
        let rule = self.0[0].rule;
        let mutation = |(kind, path, data): (usize, usize, usize), ttl: Option<u64>| {
            let path: &[&str] = if rule == Rule::Map { PATHS[path] } else { &[] };
            let action = action(kind, data);
            let expire = ttl.filter(|_| can_expire(rule, &action)).map(|ttl| at(now + ttl));
            Mutation { expire, ..on("k", path, action) }
        };
        match *event {
            Event::Write(at, operation, ttl) => {
                drop(self.0[at].run(vec![mutation(operation, ttl)]))
            }
            Event::Touch(at, ttl) => {
                self.0[at].run(vec![Mutation {
                    action: Action::Touch,
                    ..mutation((0, 0, 2), Some(ttl))
                }]);
            }
            Event::Request(at, number) => {
                let id = Some(RequestId { client: 1, number });
                self.0[at].request(id, vec![mutation((0, 0, 2), Some(9))]);
            }
            Event::Pull(at, from) => self.pull(at, from),
            Event::Repair(at, from) => {
                if let Ok([region, source]) = self.0.get_disjoint_mut([at, from]) {
                    region.repair(source);
                }
            }
            Event::Expire(at, writer) => self.0[at].expire(writer, now),
            Event::Collect => {
                self.sync();
                let stable = self.0[0].frontier();
                self.0[0].collect(stable);
            }
        }
    }

    /// Repairs if the source lacks changes, because it has repaired itself.
    fn pull(&mut self, at: usize, from: usize) {
        let Ok([region, source]) = self.0.get_disjoint_mut([at, from]) else { return };
        let changes = source.state.changes_above(NS, &region.frontier());
        let events: usize = changes.iter().map(|change| change.deltas.len()).sum();
        if events as u64 == source.frontier().events_beyond(&region.frontier()) {
            region.ingest(changes);
        } else {
            region.repair(source);
        }
    }

    /// Several rounds, because a region may reverse an addition when it receives its duplicate.
    fn sync(&mut self) {
        for round in 0..27 {
            self.pull(round / 3 % 3, round % 3);
        }
    }
}

fn any_history() -> impl Strategy<Value = (Rule, Vec<Event>)> {
    let rule = prop::sample::select(vec![Rule::Counter, Rule::Set, Rule::Flag, Rule::Map]);
    (rule, prop::collection::vec(any_event(), 1..50))
}

proptest! {
    /// One cluster deletes expired elements, and its twin only hides them.
    #[test]
    fn deleting_expired_elements_never_changes_what_readers_see((rule, events) in any_history()) {
        // Whether a duplicate is reversed depends on how it arrives, which differs between the twins.
        let has_repairs = events.iter().any(|event| matches!(event, Event::Repair(..)));
        let is_compared = |event: &&Event| match event {
            Event::Request(..) => !has_repairs,
            // One that arrives late extends only a share that is not deleted yet.
            Event::Touch(..) => false,
            _ => true,
        };
        let (mut deleting, mut hiding) = (Trio::new(rule), Trio::new(rule));
        for (now, event) in (1..).zip(events.iter().filter(is_compared)) {
            deleting.run(event, now);
            if !matches!(event, Event::Expire(..)) {
                hiding.run(event, now);
            }
            for (left, right) in deleting.0.iter().zip(&hiding.0) {
                prop_assert_eq!(left.read_at(now), right.read_at(now), "after {:?}", event);
            }
        }
    }

    /// The clocks go back and forth, so regions disagree on what has expired.
    #[test]
    fn regions_converge_with_any_clocks_and_keep_nothing_that_has_expired(
        (rule, events) in any_history(), clocks in prop::collection::vec(1u64..30, 50),
    ) {
        let mut trio = Trio::new(rule);
        events.iter().zip(clocks).for_each(|(event, now)| trio.run(event, now));
        trio.sync();
        let visible = trio.0[0].read_at(100);
        for region in &trio.0 {
            prop_assert_eq!(region.live(), trio.0[0].live());
        }
        trio.0.iter_mut().for_each(|region| region.expire(region.number, 100));
        trio.sync();
        for region in &trio.0 {
            prop_assert_eq!(region.live(), trio.0[0].live());
            prop_assert_eq!(&region.read_at(0), &visible);
            let mut siblings = region.live().into_values().flatten();
            prop_assert!(siblings.all(|held| held.content.expire().is_none()));
        }
    }
}
