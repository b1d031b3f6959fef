//! Generated histories. Each runs in two worlds, of which the second gets only the good writes. After the undo, each key
//! of the first must be as in the second, or be listed. `UNDO_SEEDS` sets the number of histories of each kind.

use tombolo_core::{
    Command, Outcome,
    command::{Check, Condition, Expire, WriteOutcome},
};

use super::*;
use crate::testing::actor;

const TTLS_MS: [u64; 3] = [3300, 12_000, 60_700];

/// What clients do beside plain writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mix {
    Plain,
    /// Times to live, touches, contexts under all rules, and good puts and removals in documents.
    Full,
    /// The same, with changes that do not say what their requests have asked for.
    WithoutIntents,
}

/// A client's request. A touch is [`Action::Touch`] under every rule.
#[derive(Clone, Debug)]
pub(super) struct Request {
    pub(super) user: &'static str,
    pub(super) key: &'static str,
    pub(super) path: &'static [&'static str],
    pub(super) action: Action,
    pub(super) ttl_ms: Option<u64>,
}

fn shard_of(key: &str) -> usize {
    usize::from(map().shard_of(key.as_bytes()).0)
}

/// Executes a request as the server does. Returns false if its client learns that it had no effect.
pub(super) fn send(
    world: &mut World,
    region: usize,
    request: &Request,
    context: Option<VersionVector>,
) -> bool {
    let Request { user, key, path, ttl_ms, .. } = *request;
    let now = world.time();
    let is_touch = request.action == Action::Touch;
    let action = match world.rule {
        Rule::Lww | Rule::Siblings if is_touch => {
            let records = records(world, region, key.as_bytes());
            let values = Vec::from_iter(records.iter().flat_map(|(_, record)| record.live_at(now)));
            let [(_, data)] = values[..] else { return false };
            Action::Assign(data.clone())
        }
        Rule::Json if is_touch && text_of(world, region, key).is_empty() => return false,
        Rule::Json if is_touch => edit(Edit::patch(document(b"{}"))),
        _ => request.action.clone(),
    };
    let mut write = change(world, user, key, (path, action), ttl_ms);
    write.actor = actor(region);
    write.time = now;
    if world.rule == Rule::Lww && is_touch {
        write.time = HybridTime::ZERO;
        write.stamp.get_or_insert_default().made = now;
    }
    if world.rule == Rule::Lww && request.action == Action::Clear && context.is_some() {
        write.checks.push(Check { key: key.into(), condition: Condition::OnlySeen });
    }
    let condition = match world.rule {
        Rule::Json if is_touch => Some(Condition::Present),
        Rule::Siblings if is_touch => {
            let records = records(world, region, key.as_bytes());
            records[0].1.live_at(now).next().map(|(held, _)| Condition::DotEquals(held.dot))
        }
        _ => None,
    };
    write.checks.extend(condition.map(|condition| Check { key: key.into(), condition }));
    write.operations.iter_mut().for_each(|operation| operation.context.clone_from(&context));
    write.mutations.iter_mut().for_each(|mutation| mutation.context.clone_from(&context));
    match world.execute(region, shard_of(key), &Command::Write(write)) {
        (Outcome::Write(Ok(WriteOutcome::Written(results))), count) => {
            count > 0 || !results[0].conflict
        }
        _ => false,
    }
}

fn text_of(world: &World, region: usize, key: &str) -> Bytes {
    let mut nodes = Nodes::default().at_time(world.time());
    records(world, region, key.as_bytes()).iter().for_each(|(key, record)| nodes.add(key, record));
    nodes.document().to_text()
}

/// Lets each region delete its expired values, while no write is on its way.
fn expire(world: &mut World) {
    let time = world.time();
    for region in 0..3 {
        world.settle();
        for key in KEYS {
            let mut values = Vec::new();
            for (stored, record) in records(world, region, key.as_bytes()) {
                let expired = record.siblings().iter().filter(|held| {
                    held.dot.actor == actor(region)
                        && record.expiry_of(held).is_some_and(|deadline| deadline <= time)
                });
                values.extend(expired.map(|held| (stored.clone(), held.dot)));
            }
            let expire =
                Expire { namespace: NS, rule: world.rule, actor: actor(region), time, values };
            world.execute(region, shard_of(key), &Command::Expire(expire));
        }
    }
    world.settle();
}

/// Drops the tombstones of all regions, while no write is on its way.
fn collect(world: &mut World) {
    for state in world.states.iter_mut().flatten() {
        let dead = state.records_in(NS).filter(|(_, record)| record.is_dead());
        for key in Vec::from_iter(dead.map(|(key, _)| key.clone())) {
            state.remove_record(NS, &key);
        }
    }
}

/// What a reader sees, with the deadlines.
fn read_with_deadlines(world: &World, region: usize, key: &str) -> String {
    let records = records(world, region, key.as_bytes());
    let deadlines = match world.rule {
        Rule::Json => String::new(),
        Rule::Lww | Rule::Siblings => {
            let values = records.iter().flat_map(|(_, record)| record.live_at(world.time()));
            let deadlines = values.map(|(held, data)| (data, held.content.expire()));
            format!("{:?}", std::collections::BTreeSet::from_iter(deadlines))
        }
        _ => {
            let mut assembly = Assembly::default().at_time(world.time());
            for (key, record) in &records {
                assembly.add(&Element::from_key(key).unwrap(), record);
            }
            format!("{:?}", assembly.take_deadlines())
        }
    };
    format!("{} {deadlines}", read(world, region, key))
}

struct Twins {
    worlds: [World; 2],
    mix: Mix,
    /// By region and key, the contexts of the last read in both worlds.
    reads: BTreeMap<(usize, &'static str), [Option<VersionVector>; 2]>,
    random: StdRng,
    /// For the report of a failure.
    steps: Vec<String>,
}

impl Twins {
    fn new(rule: Rule, mix: Mix, seed: u64) -> Self {
        Self {
            worlds: [World::new(rule), World::new(rule)],
            mix,
            reads: BTreeMap::new(),
            random: StdRng::seed_from_u64(seed),
            steps: Vec::new(),
        }
    }

    fn note(&mut self, step: &str) {
        self.steps.push(format!("{} ms: {step}", self.worlds[0].now - START_MS));
    }

    /// `present` is the document that the client would read.
    fn action(&mut self, is_bad: bool, present: &[u8]) -> (&'static [&'static str], Action) {
        let rule = self.worlds[0].rule;
        let is_full = self.mix != Mix::Plain;
        let random = &mut self.random;
        let number = random.random_range(1..1_000_000_000);
        let member = Bytes::from(*["x", "y", "z"].choose(random).unwrap());
        let patch = |text: String| edit(Edit::patch(document(text.as_bytes())));
        let field = ["f", "g"].choose(random).unwrap();
        if is_full && !matches!(rule, Rule::Set | Rule::Flag) && random.random_bool(0.15) {
            return (if rule == Rule::Map { &["n"] } else { &[] }, Action::Touch);
        }
        match (rule, random.random_range(0..10)) {
            (Rule::Flag, 0..=4) => (&[], Action::Disable),
            (Rule::Flag, _) => (&[], Action::Enable),
            (_, 0) => (&[], Action::Clear),
            (Rule::Lww | Rule::Siblings | Rule::Counter, 1) if is_full => (&[], Action::Clear),
            (Rule::Lww | Rule::Siblings, _) => (&[], Action::Assign(number.to_string().into())),
            (Rule::Counter, _) => (&[], Action::Add(number)),
            (Rule::Set, 1 | 2 | 9) => (&[], Action::Remove(member)),
            (Rule::Set, _) => (&[], Action::Insert(member)),
            (Rule::Map, 1) => {
                (*[&["n"][..], &["r"], &["s"]].choose(random).unwrap(), Action::Clear)
            }
            (Rule::Map, 2) => (&["s"], Action::Remove(member)),
            (Rule::Map, 3..6) => (&["s"], Action::Insert(member)),
            (Rule::Map, 6 | 7) => (&["n"], Action::Add(number)),
            (Rule::Map, _) => (&["r"], Action::Assign(number.to_string().into())),
            (_, 1) if is_full && !present.is_empty() => {
                let change = Edit::patch(document(format!(r#"{{"{field}":{number}}}"#).as_bytes()));
                (&[], edit(Edit::put(change.apply(&document(present)))))
            }
            (_, 1..=2) if is_bad || is_full => {
                (&[], edit(Edit::put(document(format!(r#"{{"{field}":{number}}}"#).as_bytes()))))
            }
            (_, 8 | 9) if (is_bad || is_full) && number % 2 == 0 => {
                (&[], patch(format!(r#"{{"{field}":null,"o":null}}"#)))
            }
            (_, 8) if is_full => (&[], patch(format!(r#"{{"o":{{"{field}":null}}}}"#))),
            (_, 9) if is_full => (&[], patch(format!(r#"{{"{field}":null,"h":{number}}}"#))),
            (_, 3..=6) => (&[], patch(format!(r#"{{"o":{{"{field}":{number}}}}}"#))),
            (_, _) => (&[], patch(format!(r#"{{"{field}":{number}}}"#))),
        }
    }

    fn request(&mut self, user: &'static str, region: usize, key: &'static str) -> Request {
        let is_bad = user != "app";
        let present = match self.worlds[0].rule {
            Rule::Json => text_of(&self.worlds[0], region, key),
            _ => Bytes::new(),
        };
        let (path, action) = self.action(is_bad, &present);
        let has_ttl = match action {
            Action::Touch => true,
            Action::Clear | Action::Remove(_) | Action::Disable => false,
            _ => self.mix != Mix::Plain && self.random.random_bool(0.3),
        };
        let ttl_ms = TTLS_MS.choose(&mut self.random).copied().filter(|_| has_ttl);
        Request { user, key, path, action, ttl_ms }
    }

    /// The contexts of a good write in both worlds.
    fn contexts(&mut self, region: usize, request: &Request) -> [Option<VersionVector>; 2] {
        let is_blind = self.random.random_bool(0.4) || request.action == Action::Touch;
        let read = self.reads.get(&(region, request.key)).filter(|_| !is_blind);
        let [real, twin] = read.cloned().unwrap_or_default();
        match self.worlds[0].rule {
            Rule::Siblings => [real, twin],
            _ if self.mix == Mix::Plain => [None, None],
            // The context of a document is a condition, and an undo keeps a write whose condition has held.
            Rule::Json => [real, None],
            _ => [real, twin],
        }
    }

    fn remember_read(&mut self, region: usize, key: &'static str) {
        let contexts = self.worlds.each_ref().map(|world| match world.rule.is_typed() {
            true => Some(world.state(region, key.as_bytes()).frontier(NS)),
            false => context(world, region, key.as_bytes()),
        });
        self.reads.insert((region, key), contexts);
        self.note(&format!("region {region} reads {key}"));
    }

    fn step(&mut self, bad_user: Option<&'static str>) {
        self.worlds.iter_mut().for_each(|world| world.now += 1000);
        let region = self.random.random_range(0..3);
        let key = *KEYS.choose(&mut self.random).unwrap();
        match (self.random.random_range(0..100), bad_user) {
            (0..25, _) => {
                let target = (region + self.random.random_range(1..3)) % 3;
                let shard = shard_of(key);
                self.worlds.iter_mut().for_each(|world| world.deliver(region, target, shard));
                self.note(&format!("{key} goes from {region} to {target}"));
            }
            (25..29, _) => {
                self.worlds.iter_mut().for_each(World::settle);
                self.note("all settle");
            }
            (29..32, _) => {
                self.worlds.iter_mut().for_each(expire);
                self.note("all settle, and delete what has expired");
                if self.random.random_bool(0.5) {
                    self.worlds.iter_mut().for_each(collect);
                    self.note("all drop their tombstones");
                }
            }
            (32..42, _) => self.remember_read(region, key),
            (42..70, Some(user)) => {
                if self.mix != Mix::Plain && self.random.random_bool(0.5) {
                    self.remember_read(region, key);
                }
                let request = self.request(user, region, key);
                let is_done = send(&mut self.worlds[0], region, &request, None);
                self.note(&format!("region {region}: {request:?}: {is_done}"));
            }
            _ => {
                let request = self.request("app", region, key);
                let [real, twin] = self.contexts(region, &request);
                let has_context = real.is_some();
                // An undo cannot carry out a request that has failed.
                if send(&mut self.worlds[0], region, &request, real) {
                    send(&mut self.worlds[1], region, &request, twin);
                    self.note(&format!("region {region}: {request:?}, context: {has_context}"));
                }
            }
        }
    }

    fn steps(&mut self, most: u32, bad_user: Option<&'static str>) {
        (0..self.random.random_range(0..most)).for_each(|_| self.step(bad_user));
    }

    fn differs(&self, region: usize, key: &str) -> bool {
        read_with_deadlines(&self.worlds[0], region, key)
            != read_with_deadlines(&self.worlds[1], 0, key)
    }
}

/// Returns how many keys had to be repaired, and how many were left; or else the history of a wrong key.
fn compare_with_the_good_writes(rule: Rule, mix: Mix, seed: u64) -> Result<(usize, usize), String> {
    let mut twins = Twins::new(rule, mix, seed);
    if mix == Mix::WithoutIntents {
        twins.worlds[0].has_intents = false;
    }
    let users = [("bad", true), ("worse", true)];
    let mut damaged = 0;
    let mut left_count = 0;
    for own in 1..=1 + seed % 2 {
        let known = &users[..usize::try_from(own).unwrap()];
        twins.steps(15, None);
        twins.steps(20, Some(known.last().unwrap().0));
        twins.steps(6, None);
        twins.worlds.iter_mut().for_each(World::settle);
        twins.note("all settle");
        damaged += KEYS.iter().filter(|key| twins.differs(0, key)).count();
        // Passes that are interrupted, while good writes go on.
        for _ in 0..twins.random.random_range(0..3) {
            let mut real = twins.worlds[0].clone();
            twins.note("a pass reads");
            pass(&mut real, &plans(known), own, |real| {
                twins.worlds[0] = real.clone();
                twins.steps(3, None);
                twins.worlds.iter_mut().for_each(|world| world.now += 1);
                *real = twins.worlds[0].clone();
                let writes = twins.random.random_bool(0.8);
                twins.note(&format!("the pass writes its next key: {writes}"));
                writes
            });
            twins.worlds[0] = real;
        }
        twins.worlds[1].settle();
        let mut left = finish(&mut twins.worlds[0], &plans(known), own);
        left_count += left.len();
        // A plan lists only the keys of which it selects a write.
        for earlier in 1..own {
            left.extend(finish(&mut twins.worlds[0], &plans(known), earlier));
        }
        twins.note("the undo ends");
        for key in KEYS.into_iter().filter(|key| !left.contains(&Bytes::from(*key))) {
            if let Some(region) = (0..3).find(|&region| twins.differs(region, key)) {
                return Err(format!(
                    "{rule:?}, {mix:?}, seed {seed}: {key} is {} instead of {} after\n{}",
                    read_with_deadlines(&twins.worlds[0], region, key),
                    read_with_deadlines(&twins.worlds[1], 0, key),
                    twins.steps.join("\n")
                ));
            }
        }
    }
    Ok((damaged, left_count))
}

fn seeds() -> std::ops::Range<u64> {
    0..std::env::var("UNDO_SEEDS").map_or(sized(10, 400), |text| text.parse().unwrap())
}

/// `percents`: for the mixes with intents, how many keys may be left for a hundred damaged ones.
fn holds_for(rule: Rule, percents: [usize; 2]) {
    let mut failures = Vec::new();
    for (position, mix) in [Mix::Plain, Mix::Full, Mix::WithoutIntents].into_iter().enumerate() {
        let mut damaged = 0;
        let mut left = 0;
        for seed in seeds() {
            match compare_with_the_good_writes(rule, mix, seed) {
                Ok(counts) => {
                    damaged += counts.0;
                    left += counts.1;
                }
                Err(history) => failures.push(history),
            }
        }
        let counts = format!("{rule:?}, {mix:?}: {damaged} keys were damaged, and {left} left");
        println!("{counts}");
        let is_too_many =
            percents.get(position).is_some_and(|percent| (damaged * percent).div_ceil(100) < left);
        failures.extend((damaged == 0 || is_too_many).then_some(counts));
    }
    failures.sort_by_key(String::len);
    let shortest = failures[..failures.len().min(5)].join("\n\n");
    assert!(failures.is_empty(), "{} failures; the shortest:\n{shortest}", failures.len());
}

#[test]
fn registers_become_what_the_good_writes_make_them() {
    holds_for(Rule::Lww, [0, 5]);
}

#[test]
fn flags_become_what_the_good_writes_make_them() {
    holds_for(Rule::Flag, [0, 0]);
}

#[test]
fn counters_become_what_the_good_writes_make_them() {
    holds_for(Rule::Counter, [0, 0]);
}

#[test]
fn siblings_become_what_the_good_writes_make_them() {
    holds_for(Rule::Siblings, [10, 30]);
}

#[test]
fn sets_become_what_the_good_writes_make_them() {
    holds_for(Rule::Set, [0, 0]);
}

#[test]
fn maps_become_what_the_good_writes_make_them() {
    holds_for(Rule::Map, [0, 0]);
}

#[test]
fn documents_become_what_the_good_writes_make_them() {
    holds_for(Rule::Json, [0, 20]);
}

#[test]
fn cancelling_brings_back_every_value() {
    let rules = [Rule::Lww, Rule::Siblings, Rule::Counter, Rule::Set, Rule::Map, Rule::Json];
    for (rule, seed) in rules.into_iter().cycle().zip(0..3 * seeds().end) {
        let mut twins = Twins::new(rule, if seed % 12 < 6 { Mix::Full } else { Mix::Plain }, seed);
        twins.steps(40, Some("bad"));
        let history = twins.steps.join("\n");
        let world = &mut twins.worlds[0];
        world.settle();
        let before = KEYS.map(|key| read_with_deadlines(world, 0, key));
        finish(world, &plans(&[("bad", true)]), 1);
        finish(world, &plans(&[("bad", true), ("bad", false)]), 1);
        let after = KEYS.map(|key| read_with_deadlines(world, 2, key));
        assert_eq!(after, before, "{rule:?}, seed {seed}\n{history}");
    }
}
