//! What leaders do in the background: links, repairs, splits, and the cleanup after commits.

use std::{collections::BTreeSet, rc::Rc};

use rand::Rng as _;
use tombolo_core::{
    Change, Command, Outcome, ShardId, ShardState as _,
    command::{ChangeResults, Fold, Ingest, ResultsChange, StopReason},
    commit::{self, Attempt, Call, Shards as _, Step},
    execute,
    key_hash::hash_of_key,
    split::Seal,
    testing::MemoryRepair,
};

use super::{
    Mutant,
    checks::Node,
    network::Sender,
    world::{Message, NAMESPACE, Shard, Sim, World, actor, time_at},
};

const FOLD: Command = Command::Fold(Fold { namespace: NAMESPACE, keys: u32::MAX, bytes: u32::MAX });
/// Faults end by then, so that the history can become quiet.
const FAULTS_END: u64 = 40_000;

impl Sim {
    /// Plans the stalls, splits and loss of a history whose clients need about this long.
    pub(super) fn start_leaders(self: &Rc<Self>, world: &mut World, length: u64) {
        let (stalls, splits) = (world.pick(&[0.0, 0.3, 0.6]), world.pick(&[0.0, 0.4, 1.0]));
        for id in world.regions[0].map.leaves() {
            let split_at = world.rng.random_bool(splits).then(|| world.rng.random_range(0..length));
            for region in 0..2 {
                if world.rng.random_bool(stalls) {
                    world.regions[region].shard(id).link_paused_until =
                        world.rng.random_range(0..2 * length);
                }
                if let Some(time) = split_at {
                    self.clock.spawn_after(
                        time + world.rng.random_range(0..1500),
                        Rc::clone(self).split(region, id, (stalls, length)),
                    );
                }
            }
        }
        if !world.is_calm && world.rng.random_bool(0.45) {
            let sim = Rc::clone(self);
            self.clock.spawn_after(world.rng.random_range(2000..length * 3 / 2), async move {
                sim.with(|it| it.has_loss = true)
            });
        }
        self.clock.spawn_after(0, Rc::clone(self).visit_shards(world.pick(&[2000, 6000, 20_000])));
    }

    /// Verdicts are kept for up to `memory`.
    async fn visit_shards(self: Rc<Self>, memory: u64) {
        let mut known = BTreeSet::new();
        while !self.with(|it| it.is_quiet() && self.clock.is_idle()) {
            self.clock.sleep(100).await;
            self.with(|world| {
                let region = world.pick(&[0, 1]);
                let id = world.pick(&world.regions[region].map.leaves());
                world.visit(region, id);
                for region in (0..2).filter(|&it| !world.is_calm && !world.is_lost(it)) {
                    for (&id, Shard { state, .. }) in &world.regions[region].shards {
                        let parts =
                            state.parts.iter().map(|(attempt, it)| (attempt, Some(it.number)));
                        for (attempt, number) in
                            parts.chain(state.verdicts.keys().map(|&it| (it, None)))
                        {
                            if known.insert((region, id, attempt, number)) {
                                self.clock.spawn_after(
                                    0,
                                    Rc::clone(&self).clean_up(
                                        region,
                                        id,
                                        attempt,
                                        number.map_or(memory, |_| 3000),
                                    ),
                                );
                            }
                        }
                    }
                }
            });
        }
    }

    /// Finishes the part, or forgets the verdict, that a shard has of an attempt.
    async fn clean_up(
        self: Rc<Self>,
        region: usize,
        id: ShardId,
        attempt: Attempt,
        pause_max: u64,
    ) {
        let sender = Sender::new(&self, region, false);
        loop {
            self.sleep_within(pause_max / 12..pause_max).await;
            let found = self.with(|world| {
                let shard =
                    world.regions[region].shards.get(&id).filter(|_| !world.is_lost(region))?;
                let is_open = |hash| world.regions[region].shard_with(hash).part(attempt).is_some();
                let is_needed = shard.state.verdicts.get(&attempt).map(|verdict| {
                    verdict.awaited().any(is_open) && !world.is(Mutant::ForgetEarly)
                });
                Some((shard.part(attempt).cloned(), is_needed, world.hash_in(region, id)))
            });
            match found {
                Some((Some(prepared), ..)) => {
                    commit::resolve(&sender, prepared.part.hash, attempt, &prepared).await
                }
                Some((None, Some(true), _)) => {}
                Some((None, Some(false), hash)) => {
                    let step = Step::Forget(vec![attempt]);
                    sender.send(vec![Call { hash, step, waits: false }]).await;
                }
                Some((None, None, _)) | None => return,
            }
        }
    }

    async fn split(self: Rc<Self>, region: usize, id: ShardId, (stalls, length): (f64, u64)) {
        while !self.with(|it| it.is_lost(region) || it.seal(region, id)) {
            self.clock.sleep(200).await;
        }
        self.with(|world| {
            for child in world.regions[region].map.leaves_of(id) {
                if world.rng.random_bool(stalls) {
                    world.regions[region].shard(child).link_paused_until =
                        world.rng.random_range(0..2 * length);
                }
            }
        });
    }
}

impl World {
    fn hash_in(&self, region: usize, id: ShardId) -> u64 {
        self.keys
            .iter()
            .find(|key| self.regions[region].map.shard_of(key) == id)
            .map_or(0, |key| hash_of_key(key))
    }

    /// Whether all clients have finished, no part is left, and the links have nothing to send.
    pub(super) fn is_quiet(&self) -> bool {
        let is_drained = |region: usize| {
            self.regions[region].shards.iter().all(|(&id, it)| {
                it.state.parts.is_empty()
                    && it.unlocked.is_empty()
                    && (self.has_loss || self.missing(region, id).is_empty())
            })
        };
        let agree = self.has_loss || (is_drained(0) && self.regions[0].map == self.regions[1].map);
        self.working == 0 && is_drained(1) && agree
    }

    fn visit(&mut self, region: usize, id: ShardId) {
        self.execute(region, id, &FOLD, None);
        self.regions[region].shard(id).gates.remove("link");
        if !self.has_loss
            && self.regions[region].shard(id).link_paused_until <= self.now
            && !self.pull(region, id)
        {
            self.count("links that met a lock");
            self.regions[region].shard(id).gates.insert("link");
        }
        if self.rng.random() {
            self.collect_results(region, id);
        }
        if self.has_fault(0.5) {
            self.count("new leaders");
            let (forgets_locks, shard) =
                (self.is(Mutant::LocksInMemory), self.regions[region].shard(id));
            (shard.term, shard.gates) = (shard.term + 1, BTreeSet::new());
            for attempt in
                Vec::from_iter(shard.state.parts.iter().map(|it| it.0).filter(|_| forgets_locks))
            {
                shard.unlocked.extend(shard.state.remove_part(attempt).map(|it| (attempt, it)));
            }
        }
        if self.has_fault(0.2) {
            self.regions[region].shard(id).link_paused_until =
                self.now + self.rng.random_range(1000..12_000);
        }
        if self.working == 0 || FAULTS_END < self.now {
            self.faults = 0.0;
        }
    }

    /// Returns false if the command must wait for parts. With the mutant, it ignores them.
    fn execute(
        &mut self,
        region: usize,
        id: ShardId,
        command: &Command,
        mutant: Option<Mutant>,
    ) -> bool {
        let ignores_parts = mutant.is_some() && mutant == self.mutant;
        let state = &mut self.regions[region].shard(id).state;
        let ignored = ignores_parts.then(|| std::mem::take(&mut state.parts));
        let Ok(outcome) = execute(state, command);
        ignored.into_iter().for_each(|parts| state.parts = parts);
        match outcome {
            Outcome::Ingest(it) => it.stopped != Some(StopReason::Locked),
            other => other != Outcome::Locked,
        }
    }

    /// Only shards with equal ids replicate.
    fn missing(&self, region: usize, id: ShardId) -> Vec<Change> {
        let (source, applied) =
            (actor(1 - region), self.regions[region].shards[&id].applied(actor(1 - region)));
        self.regions[1 - region]
            .shards
            .get(&id)
            .map(|it| it.changes_after(source, applied))
            .unwrap_or_default()
    }

    /// Returns false if a part holds up the link.
    fn pull(&mut self, region: usize, id: ShardId) -> bool {
        let missing = self.missing(region, id);
        let Some(first) = missing.first() else { return true };
        let (local, source, rule, time) =
            (actor(region), actor(1 - region), self.rule, time_at(self.now));
        let ingest = |count| {
            let changes = missing.iter().take(count).cloned().collect();
            Command::Ingest(Ingest { namespace: NAMESPACE, rule, local, source, time, changes })
        };
        let is_executed = if self.is(Mutant::LinkHoldsParts) {
            let is_queued = |&hash: &u64| {
                let other = self.regions[region].map.shard_of_hash(hash);
                self.missing(region, other).iter().skip(1).any(|it| it.request == first.request)
            };
            first.commit.iter().any(is_queued) || self.execute(region, id, &ingest(1), None)
        } else if self.rng.random_bool(0.15) {
            self.repair(region, id)
        } else {
            self.execute(region, id, &ingest(2), Some(Mutant::IngestIgnoresLocks))
        };
        let applied = self.regions[region].shard(id).applied(source);
        for change in missing.iter().filter(|it| it.first_seq <= applied) {
            let (node, now) = (Node::Ingest(id, change.first_seq), self.now);
            self.note(region, || format!("shard {id} has received {change:?}"));
            self.regions[region].observed.spans.insert(node, (now, now));
            self.observe(region, id, change, node);
        }
        is_executed
    }

    /// Leaves the staged records to the next visit, so that parts meet them.
    fn repair(&mut self, region: usize, id: ShardId) -> bool {
        self.execute(1 - region, id, &FOLD, None);
        let (own, peer) =
            (&self.regions[region].shards[&id].state, &self.regions[1 - region].shards[&id].state);
        let (local, rule, time) = (actor(region), self.rule, time_at(self.now));
        let (known, frontier) = (own.frontier(NAMESPACE), peer.frontier(NAMESPACE));
        let results =
            peer.requests.iter().filter(|(_, it)| it.is_lacking(NAMESPACE, &known, &frontier));
        let change = ResultsChange::Keep(results.map(|(id, it)| (*id, it.clone())).collect());
        let keep = Command::ChangeResults(Box::new(ChangeResults {
            namespace: NAMESPACE,
            rule,
            local,
            time,
            change,
        }));
        let mut commands =
            MemoryRepair { namespace: NAMESPACE, rule, local, source: actor(1 - region) }
                .commands(own, peer, 8);
        commands.pop();
        self.count("repairs");
        [keep]
            .iter()
            .chain(&commands)
            .all(|it| self.execute(region, id, it, Some(Mutant::RepairIgnoresParts)))
    }

    /// Confirms the results whose parts have all arrived. Drops a result once no client repeats its request, and the other region has its write.
    fn collect_results(&mut self, region: usize, id: ShardId) {
        for (request, result) in self.regions[region].shards[&id].state.requests.clone() {
            let peer = self.regions[1 - region]
                .shards
                .get(&id)
                .map(|it| it.state.frontier(NAMESPACE))
                .unwrap_or_default();
            let hashes = result.spread().into_iter().flat_map(|it| &it.hashes);
            let written_shards =
                BTreeSet::from_iter(hashes.map(|&it| self.regions[region].map.shard_of_hash(it)));
            let is_unconfirmed = |id: &ShardId| {
                let spread = self.regions[region].shards[id]
                    .state
                    .requests
                    .get(&request)
                    .and_then(|it| it.spread());
                spread.is_some_and(|it| !it.is_confirmed)
            };
            if is_unconfirmed(&id) {
                // Only the shards with a written key are waited for.
                if !written_shards.contains(&id) || !self.lacks_parts(region, request, &result) {
                    self.deliver(
                        region,
                        self.hash_in(region, id),
                        &Message::Step(Step::Confirm(request)),
                    );
                }
            } else if self.in_flight.get(&request.number) == Some(&0)
                && result.executions().all(|dot| peer.covers(dot))
                && !written_shards.iter().any(is_unconfirmed)
            {
                self.execute(region, id, &Command::RemoveRequestResults(vec![request]), None);
            }
        }
    }

    /// Returns false if the shard has parts.
    fn seal(&mut self, region: usize, id: ShardId) -> bool {
        let tree = self.regions[region].map.tree();
        let seal = Seal { tree, shard: id, rules: [(NAMESPACE, self.rule)].into() };
        self.execute(region, id, &FOLD, None);
        if !self.execute(region, id, &seal.into(), Some(Mutant::SealOverPart)) {
            self.regions[region].shard(id).gates.insert("seal");
            return false;
        }
        self.count("splits");
        self.note(region, || format!("shard {id} splits"));
        let (forgets_verdicts, region) =
            (self.is(Mutant::ChildrenLackVerdicts), &mut self.regions[region]);
        let Shard { state: parent, term, .. } = region.shards.remove(&id).unwrap_or_default();
        for child in tree.children(id).into_iter().flatten() {
            let mut state = parent.child(child);
            state.parts = Default::default();
            state.verdicts.retain(|_, _| !forgets_verdicts);
            region.shards.insert(child, Shard { state, term, ..Shard::default() });
        }
        region.map.split(id)
    }
}
