//! The workload of a history: clients that read, commit and repeat in any region, and backups.

use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

use bytes::Bytes;
use rand::{Rng as _, seq::SliceRandom as _};
use tombolo_core::{
    Content, ShardId, ShardState as _, VersionVector,
    command::{Answer, Check, Condition, Extent, Operation, Write},
    commit::{Attempt, Part, Reply, Vote, coordinate},
    key_hash::hash_of_key,
};

use super::{
    Mutant,
    checks::{Node, Request, Values},
    network::Sender,
    world::{Message, NAMESPACE, Sim, World, actor, id_of, time_at},
};
use crate::invariant::Invariant;

/// No history needs longer to become quiet.
const END: u64 = 300_000;

/// Each history has its own, so that rare meetings are common in some.
struct Workload {
    keys: Vec<Bytes>,
    rounds: u64,
    sizes: &'static [usize],
    /// The probabilities that a key is checked, and that it is read in the other region.
    checked: f64,
    foreign: f64,
    /// How often a coordinator looks for the writes that its contexts have seen. Safety must not depend on it.
    patience: u32,
}

impl Sim {
    pub(super) fn play(self: &Rc<Self>) {
        self.with(|world| {
            let mut keys = world.keys.clone();
            keys.shuffle(&mut world.rng);
            keys.truncate(world.pick(&[2, 3, 4, 7, 7]));
            let load = Rc::new(Workload {
                keys,
                rounds: world.pick(&[1, 1, 2, 3]),
                sizes: world.pick(&[&[1, 2, 2, 3][..], &[2], &[3, 4, 5]]),
                checked: world.pick(&[0.2, 0.6, 1.0]),
                foreign: world.pick(&[0.0, 0.25, 0.7]),
                patience: if world.is_calm { 2000 } else { world.pick(&[0, 10]) },
            });
            for home in [0, 0, 0, 1, world.pick(&[0, 1])] {
                world.working += 1;
                self.clock.spawn_after(0, Rc::clone(self).client(home, Rc::clone(&load)));
            }
            for &region in world.pick(&[&[][..], &[0, 0, 1]]) {
                self.clock.spawn_after(0, Rc::clone(self).reader(region, Rc::clone(&load)));
            }
            let length = 3000 * load.rounds + 2000;
            for _ in 0..3 {
                self.clock
                    .spawn_after(world.rng.random_range(0..length), Rc::clone(self).back_up());
            }
            self.start_leaders(world, length);
        });
        self.clock.run(|| self.clock.now() < END && self.with(|it| it.violation.is_none()));
    }

    /// A linearizable read. Returns the key's context, and its values.
    async fn read(&self, region: usize, key: &Bytes) -> Option<(VersionVector, Values)> {
        let (began, hash) = (self.clock.now(), hash_of_key(key));
        self.clock.sleep(self.with(World::delay)).await;
        let writer = self
            .with(|it| it.regions[region].shard_with(hash).state.parts.writer_of(NAMESPACE, key));
        for _ in 0..self.with(|it| if it.is_calm { 2000 } else { 40 }) {
            let read = self.with(|world| {
                let shard = world.regions[region].shard_with(hash);
                let waits = writer.is_some_and(|it| shard.part(it).is_some())
                    && !world.is(Mutant::ReadIgnoresParts);
                if waits || world.is_lost(region) {
                    return None;
                }
                let context =
                    shard.state.visible_records(NAMESPACE).get(key).map(|it| it.context().clone());
                let (node, now) = (Node::Read(world.next_number()), world.now);
                let observed = &mut world.regions[region].observed;
                observed.reads.push((node, key.clone(), observed.of(key).len()));
                observed.spans.insert(node, (began, now));
                Some((
                    context.unwrap_or_default(),
                    observed.of(key).last().map(|it| it.values.clone()).unwrap_or_default(),
                ))
            });
            if read.is_some() {
                return read;
            }
            self.clock.sleep(100).await;
        }
        None
    }

    async fn reader(self: Rc<Self>, region: usize, load: Rc<Workload>) {
        for _ in 0..30 {
            let index = self.with(|it| it.rng.random_range(0..load.keys.len()));
            self.read(region, &load.keys[index]).await;
        }
    }

    async fn client(self: Rc<Self>, home: usize, load: Rc<Workload>) {
        for _ in 0..load.rounds {
            self.sleep_within(0..900).await;
            let mut region = self.with(|it| if it.is_lost(home) { 1 } else { home });
            let number = self.new_request(region, &load).await;
            self.with(|world| {
                *world.in_flight.entry(number).or_default() += 1;
                if !world.is_calm && world.rng.random_bool(0.4) {
                    // An impatient repeat, in any region.
                    *world.in_flight.entry(number).or_default() += 1;
                    let (sim, load, region) =
                        (Rc::clone(&self), Rc::clone(&load), world.pick(&[0, 1]));
                    self.clock.spawn_after(world.rng.random_range(0..3000), async move {
                        sim.submit(region, number, &load).await;
                        sim.with(|it| *it.in_flight.entry(number).or_default() -= 1);
                    });
                }
            });
            for _ in 0..3 {
                if self.submit(region, number, &load).await
                    || self.with(|it| it.rng.random_bool(0.2))
                {
                    break;
                }
                region = self.with(|it| if it.has_loss { 1 } else { it.pick(&[0, 1]) });
                self.sleep_within(0..1500).await;
            }
            self.with(|it| *it.in_flight.entry(number).or_default() -= 1);
        }
        self.with(|it| it.working -= 1);
    }

    async fn new_request(&self, region: usize, load: &Workload) -> u64 {
        let (mut keys, mut seen, mut checks) = (load.keys.clone(), BTreeMap::new(), Vec::new());
        let source = self.with(|world| {
            keys.shuffle(&mut world.rng);
            keys.truncate(world.pick(load.sizes));
            if !world.has_loss && world.rng.random_bool(load.foreign) { 1 - region } else { region }
        });
        for key in &keys {
            if self.with(|it| it.rng.random_bool(load.checked))
                && let Some((context, values)) = self.read(source, key).await
            {
                checks.push(Check {
                    key: key.clone(),
                    condition: Condition::ContextCurrent(context),
                });
                seen.insert(key.clone(), values);
            }
        }
        self.with(|world| {
            let number = world.next_number();
            keys.retain(|key| !seen.contains_key(key) || world.rng.random());
            let put =
                |key| Operation { key, content: Content::value(number.to_string()), context: None };
            let write = Write {
                namespace: NAMESPACE,
                rule: world.rule,
                actor: actor(region),
                time: time_at(world.now),
                request: Some(id_of(number)),
                checks,
                operations: keys.into_iter().map(put).collect(),
                mutations: Vec::new(),
                extent: Extent::Normal,
                stamp: None,
                erased_until: None,
            };
            world.requests.insert(number, Request { write, seen });
            number
        })
    }

    /// Sends a request to a region, and checks the reply. Returns false if the outcome is unknown.
    async fn submit(self: &Rc<Self>, region: usize, number: u64, load: &Workload) -> bool {
        let write = self.with(|it| Write {
            actor: actor(region),
            time: time_at(it.now),
            ..it.requests[&number].write.clone()
        });
        let present = |world: &mut World| {
            write
                .written_keys()
                .filter(|key| world.regions[region].observed.has(key, number))
                .count()
        };
        let had_part = self.with(|world| {
            world.regions[region].observed.began.entry(number).or_insert(world.now);
            present(world) > 0
        });
        let sender = Sender::new(self, region, true);
        let reply = sender.commit(&write, load.patience).await;
        self.with(|world| {
            let (present, all) = (present(world), write.operations.len());
            world.note(region, || format!("request {number}: {reply:?}"));
            let (holds, invariant, event) = match reply {
                _ if sender.has_crashed.get() || world.is_lost(region) => return false,
                Reply::Committed(_) => {
                    world.regions[region].observed.ended.entry(number).or_insert(world.now);
                    let event =
                        if sender.met_result.get() { "successful repeats" } else { "commits" };
                    (present == all, Invariant::CommitWhole, event)
                }
                Reply::Failed(_) => {
                    world.regions[region].observed.failed.insert(number);
                    (!had_part, Invariant::CommitWhole, "failed checks")
                }
                Reply::Refused => (!sender.met_commit.get(), Invariant::CommitWhole, "refusals"),
                Reply::Unknown => {
                    (!world.is_calm || present > 0, Invariant::CommitsEnd, "unknown outcomes")
                }
            };
            world.count(event);
            world.require(holds, invariant, || {
                format!("request {number} has {present} of {all} writes, and the reply {reply:?}")
            });
            matches!(reply, Reply::Committed(_) | Reply::Failed(_))
        })
    }

    /// Takes a snapshot of each shard of region 0, and checks the copy if it is valid.
    async fn back_up(self: Rc<Self>) {
        let (mut pins, mut copy) = (Vec::new(), BTreeSet::new());
        let mut ids: Vec<ShardId> = self.with(|it| it.regions[0].map.leaves());
        self.with(|it| ids.shuffle(&mut it.rng));
        let steps = |world: &World, id| {
            world.regions[0].shards.get(&id).map(|it| it.state.commit_marks.steps)
        };
        for id in ids {
            self.sleep_within(0..500).await;
            let is_pinned = self.with(|world| {
                let region = &world.regions[0];
                for key in world.keys.iter().filter(|key| region.map.shard_of(key) == id) {
                    copy.extend(region.observed.of(key).iter().map(|it| (key.clone(), it.node)));
                }
                pins.push((id, steps(world, id)));
                region.shards.get(&id).is_some_and(|it| it.state.parts.is_empty())
            });
            if !is_pinned {
                return;
            }
        }
        for (id, pinned) in pins {
            self.sleep_within(0..200).await;
            if self.with(|it| steps(it, id) != pinned && !it.is(Mutant::BackupNotValidated)) {
                return;
            }
        }
        self.with(|it| it.check_backup(&copy));
    }
}

impl Sender {
    /// What the node does that receives a commit.
    async fn commit(&self, write: &Write, patience: u32) -> Reply {
        let (sim, region, id) = (&self.sim, self.region, write.request.unwrap_or(id_of(0)));
        let (skew, is_calm) = sim.with(|it| (it.rng.random_range(0..2000), it.is_calm));
        let attempts = Cell::new(0);
        let begin = || async {
            let is_last = attempts.replace(attempts.get() + 1) >= if is_calm { 200 } else { 4 };
            sim.sleep_within(0..200).await;
            for _ in 0..patience {
                if is_last || sim.with(|it| it.has_contexts(region, write)) {
                    break;
                }
                sim.clock.sleep(200).await;
            }
            let attempt =
                sim.with(|it| Attempt { time: time_at(it.now + skew), number: it.next_number() });
            (!is_last && !self.has_crashed.get())
                .then(|| (attempt, sim.with(|it| it.regions[region].map.clone())))
        };
        while let [part] =
            &Part::divide(write, id, write.time, &sim.with(|it| it.regions[region].map.clone()))[..]
        {
            if begin().await.is_none() {
                return Reply::Unknown;
            }
            let outcome = self
                .exchange(vec![(part.hash, Message::Write(write.clone()), true)])
                .await
                .pop()
                .flatten();
            match outcome.and_then(|it| it.vote) {
                Some(Vote::Done(_)) => return Reply::Committed(BTreeMap::new()),
                Some(Vote::Failed(answer)) => return Reply::Failed(answer),
                _ => {}
            }
        }
        match (coordinate(self, write, id, begin).await, sim.with(|it| it.mutant)) {
            (_, Some(Mutant::OneResultIsEnough)) if self.met_result.get() => {
                Reply::Committed(BTreeMap::new())
            }
            (Reply::Unknown, Some(Mutant::FalseAfterPart)) if self.met_failure.get() => {
                Reply::Failed(Answer::ChecksFailed(Vec::new()))
            }
            (reply, _) => reply,
        }
    }
}

impl World {
    fn has_contexts(&self, region: usize, write: &Write) -> bool {
        write.checks.iter().all(|check| {
            let frontier =
                self.regions[region].shard_with(hash_of_key(&check.key)).state.frontier(NAMESPACE);
            check.condition.context().is_none_or(|it| frontier.covers_all(it))
        })
    }
}
