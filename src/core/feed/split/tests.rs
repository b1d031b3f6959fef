//! A model of a sink that alternates between two regions that split apart, and between releases.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::*;
use crate::{
    id::NamespaceId,
    split::ShardTree,
    testing::sized,
    token::{ResumeToken, TokenKey},
};

const KEYS: u8 = 24;
const HISTORIES: u64 = 1000;

/// Orders that look sufficient.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mutant {
    NoChildReset,
    NoParentDone,
    EarlyParentDone,
    /// A child is reset without its inherited ancestor.
    NoInheritedReset,
}

/// Stores each key with its shard and generation, and removes older generations when a snapshot ends.
#[derive(Default)]
struct Receiver {
    rows: BTreeMap<u8, (ShardId, u64)>,
    generations: BTreeMap<ShardId, u64>,
    in_snapshot: BTreeSet<ShardId>,
    clock: u64,
    /// The generation with which a snapshot of all shards has begun.
    first: u64,
    /// Whether the end of that snapshot removes older generations, as from release 0.4 on.
    sweeps: bool,
}

impl Receiver {
    fn reset(&mut self, shard: ShardId) {
        self.clock += 1;
        self.generations.insert(shard, self.clock);
        self.in_snapshot.insert(shard);
    }

    fn generation(&self, shard: ShardId) -> u64 {
        self.generations.get(&shard).copied().unwrap_or(0)
    }

    fn done(&mut self, shard: ShardId) {
        let generation = self.generation(shard);
        self.rows.retain(|_, row| row.0 != shard || generation <= row.1);
        self.in_snapshot.remove(&shard);
    }
}

struct World {
    mutant: Option<Mutant>,
    regions: [ShardMap; 2],
    data: BTreeSet<u8>,
    /// The keys with a change that was not delivered.
    changed: BTreeSet<u8>,
    token: ResumeToken,
    receiver: Receiver,
    /// The number of changes that a snapshot has replaced.
    skipped: usize,
}

impl World {
    fn new(tree: ShardTree, mutant: Option<Mutant>) -> Self {
        let (cursors, splits, changed, receiver) = Default::default();
        let token = ResumeToken { namespace: NamespaceId::DEFAULT, filter: 0, cursors, splits };
        let (regions, data) = ([tree; 2].map(ShardMap::new), (0..KEYS).collect());
        let mut world = Self { mutant, regions, data, changed, token, receiver, skipped: 0 };
        world.start_over();
        world
    }

    /// The sink loses its position, and the receiver keeps its rows.
    fn start_over(&mut self) {
        let tree = self.regions[0].tree();
        let founding = || tree.ids_at(tree.founding());
        self.token.cursors = founding().map(|id| (id, Cursor::snapshot())).collect();
        (self.token.splits, self.receiver.generations, self.receiver.in_snapshot) =
            Default::default();
        self.receiver.first = self.receiver.clock + 1;
        founding().for_each(|id| self.receiver.reset(id));
    }

    fn split(&mut self, region: usize, choice: usize) {
        let map = &mut self.regions[region];
        if let Some(&parent) = map.to_split(4 * map.tree().founding()).iter().cycle().nth(choice) {
            map.split(parent);
        }
    }

    fn toggle(&mut self, key: u8) {
        if !self.data.remove(&key) {
            self.data.insert(key);
        }
        self.changed.insert(key);
    }

    /// Resumes in a region, and takes one response.
    fn step(
        &mut self,
        key: &TokenKey,
        region: usize,
        choice: usize,
        continues: bool,
    ) -> Result<(), &'static str> {
        self.token = ResumeToken::decode(key, &self.token.encode(key)).unwrap();
        assert!(self.token.fits(self.regions[region].tree()));
        let is_current = |key: &u8| self.data.contains(key) && !self.changed.contains(key);
        let kept: Vec<u8> = self.receiver.rows.keys().copied().filter(is_current).collect();
        match self.token.splits.next(&self.regions[region], &self.token.cursors, continues) {
            Some(event) => self.send(event),
            None => self.read(region, choice % self.token.cursors.len()),
        }
        let is_complete = self.token.splits.shards_left(&self.token.cursors) == 0;
        if is_complete && self.receiver.sweeps {
            self.receiver.rows.retain(|_, row| self.receiver.first <= row.1);
        }
        if !kept.iter().all(|key| self.receiver.rows.contains_key(key)) {
            return Err("an existing key was removed");
        }
        assert!(self.mutant.is_some() || is_complete == self.receiver.in_snapshot.is_empty());
        Ok(())
    }

    /// The log of a shard is trimmed, while the watcher reads it.
    fn trim(&mut self, region: usize, choice: usize) {
        let (map, ResumeToken { cursors, splits, .. }) = (&self.regions[region], &mut self.token);
        let index = choice % cursors.len();
        let shard = cursors[index].0;
        if splits.next(map, cursors, true).is_some() || !map.has_reached(shard) {
            return;
        }
        cursors[index].1 = Cursor::snapshot();
        match splits.inherited_above(map.tree(), shard) {
            Some(ancestor) if self.mutant != Some(Mutant::NoInheritedReset) => {
                self.send(SplitEvent::InheritedReset(ancestor));
            }
            _ => {
                splits.inherited.retain(|&it| !map.tree().is_within(shard, it));
                self.receiver.reset(shard);
            }
        }
    }

    fn send(&mut self, event: SplitEvent) {
        self.token.splits.advance(self.regions[0].tree(), event, &mut self.token.cursors);
        match (event, self.mutant) {
            (SplitEvent::Continued { parent, children }, _) => {
                let generation = self.receiver.generation(parent);
                self.receiver.generations.extend(children.map(|it| (it, generation)));
            }
            (
                SplitEvent::ParentReset { parent, .. } | SplitEvent::InheritedReset(parent),
                mutant,
            ) => {
                self.receiver.reset(parent);
                if mutant == Some(Mutant::EarlyParentDone) {
                    self.receiver.done(parent);
                }
            }
            (SplitEvent::ChildReset(_), Some(Mutant::NoChildReset))
            | (SplitEvent::ParentDone(_), Some(Mutant::NoParentDone | Mutant::EarlyParentDone)) => {
            }
            (SplitEvent::ChildReset(child), _) => self.receiver.reset(child),
            (SplitEvent::ParentDone(parent), _) => self.receiver.done(parent),
        }
    }

    /// Delivers the changes of a shard, and the next half of its snapshot.
    fn read(&mut self, region: usize, index: usize) {
        let (map, (shard, cursor)) = (&self.regions[region], &mut self.token.cursors[index]);
        if !map.has_reached(*shard) {
            return;
        }
        let (page, next) = match cursor.progress {
            Progress::Start => (0..KEYS / 2, Progress::Before(Bytes::from_static(&[KEYS / 2]))),
            Progress::Before(_) => (KEYS / 2..KEYS, Progress::Live),
            Progress::Live => (KEYS..KEYS, Progress::Live),
        };
        for key in (0..page.end).filter(|&key| map.tree().contains(*shard, &[key])) {
            let has_changed = self.changed.remove(&key);
            let is_change = has_changed && key < page.start;
            self.skipped += usize::from(has_changed && !is_change);
            if self.data.contains(&key) && (is_change || page.contains(&key)) {
                self.receiver.rows.insert(key, (*shard, self.receiver.generation(*shard)));
            } else if is_change {
                self.receiver.rows.remove(&key);
            }
        }
        cursor.progress = next;
        if cursor.is_live() && !page.is_empty() {
            self.receiver.done(*shard);
        }
    }
}

fn run(seed: u64, mutant: Option<Mutant>) -> Result<(), &'static str> {
    let mut bytes = [0; 3 * 120];
    blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof().fill(&mut bytes);
    let (tree, key) = (ShardTree::new(1 + u16::from(bytes[0] % 3)), TokenKey::without_secret("a"));
    let (mut world, wanted) = (World::new(tree, mutant), 4 * tree.founding());
    world.receiver.sweeps = !seed.is_multiple_of(5);
    for random in bytes.chunks(3) {
        let (region, choice) = (usize::from(random[1] % 2), usize::from(random[2]));
        match random[0] {
            0..3 => world.start_over(),
            3..24 => world.split(region, choice),
            24..72 => world.toggle(random[2] % KEYS),
            72..80 => world.trim(region, choice),
            // The histories range from a released consumer to one that always continues.
            _ => world.step(&key, region, choice, u64::from(random[1] / 64) < seed % 5)?,
        }
    }
    world.regions[0] = ShardMap::with_shards(tree, tree.ids_at(wanted));
    (0..10 * usize::from(wanted))
        .try_for_each(|choice| world.step(&key, 0, choice, !seed.is_multiple_of(5)))?;
    assert_eq!(world.token.splits.shards_left(&world.token.cursors), 0);
    if world.receiver.rows.keys().eq(&world.data) { Ok(()) } else { Err("the copy differs") }
}

#[test]
fn a_receiver_removes_exactly_the_deleted_keys() {
    for seed in 0..sized(HISTORIES / 10, HISTORIES) {
        assert_eq!(run(seed, None), Ok(()), "seed {seed}");
    }
}

#[test]
fn each_shorter_order_damages_a_copy() {
    // Every fifth history has no sweep, which would change the damage. Only the others inherit shards.
    for (mutant, damage, step) in [
        (Mutant::NoChildReset, "the copy differs", 5),
        (Mutant::NoParentDone, "the copy differs", 5),
        (Mutant::EarlyParentDone, "an existing key was removed", 5),
        (Mutant::NoInheritedReset, "the copy differs", 1),
    ] {
        let found = (0..HISTORIES).step_by(step).find_map(|seed| run(seed, Some(mutant)).err());
        assert_eq!(found, Some(damage), "{mutant:?}");
    }
}

#[test]
fn only_a_watcher_that_continues_gets_every_change() {
    let key = TokenKey::without_secret("a");
    for continues in [false, true] {
        let mut world = World::new(ShardTree::new(1), None);
        for round in 0..40 {
            (0..2).for_each(|choice| world.step(&key, 0, round + choice, continues).unwrap());
            world.toggle(u8::try_from(round).unwrap() % KEYS);
            world.split(0, round);
        }
        assert_eq!((world.token.cursors.len(), world.skipped == 0), (4, continues));
    }
}

#[test]
fn a_token_stays_valid_when_a_snapshot_with_a_long_key_meets_the_largest_split() {
    let (tree, key) = (ShardTree::new(1), TokenKey::without_secret("a"));
    let (mut token, map) =
        (World::new(tree, None).token, ShardMap::with_shards(tree, tree.ids_at(1024)));
    token.cursors[0].1.progress = Progress::Before(vec![1; crate::key::KEY_BYTES_MAX].into());
    while let Some(event) = token.splits.next(&map, &token.cursors, true) {
        token.splits.advance(tree, event, &mut token.cursors);
        if token.cursors.len() == CONTINUED_SNAPSHOTS_MAX {
            assert!(token.encode(&key).len() <= crate::token::RESUME_TOKEN_BYTES_MAX);
        }
    }
    assert!(ResumeToken::decode(&key, &token.encode(&key)).unwrap().fits(tree));
}
