//! A model of a sink that knows nothing of splits, and alternates between two regions that split apart.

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
}

/// Stores each key with its shard and generation, and removes older generations when a snapshot ends.
#[derive(Default)]
struct Receiver {
    rows: BTreeMap<u8, (ShardId, u64)>,
    generations: BTreeMap<ShardId, u64>,
    in_snapshot: BTreeSet<ShardId>,
    clock: u64,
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
}

impl World {
    fn new(tree: ShardTree, mutant: Option<Mutant>) -> Self {
        let (cursors, splits, changed, receiver) = Default::default();
        let token = ResumeToken { namespace: NamespaceId::DEFAULT, filter: 0, cursors, splits };
        let (regions, data) = ([tree; 2].map(ShardMap::new), (0..KEYS).collect());
        let mut world = Self { mutant, regions, data, changed, token, receiver };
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
        founding().for_each(|id| self.receiver.reset(id));
    }

    fn toggle(&mut self, key: u8) {
        if !self.data.remove(&key) {
            self.data.insert(key);
        }
        self.changed.insert(key);
    }

    /// Resumes in a region, and takes one response.
    fn step(&mut self, key: &TokenKey, region: usize, choice: usize) -> Result<(), &'static str> {
        self.token = ResumeToken::decode(key, &self.token.encode(key)).unwrap();
        assert!(self.token.fits(self.regions[region].tree()));
        let is_current = |key: &u8| self.data.contains(key) && !self.changed.contains(key);
        let kept: Vec<u8> = self.receiver.rows.keys().copied().filter(is_current).collect();
        match self.token.splits.next(&self.regions[region], &self.token.cursors) {
            Some(event) => self.send(event),
            None => self.read(region, choice % self.token.cursors.len()),
        }
        if !kept.iter().all(|key| self.receiver.rows.contains_key(key)) {
            return Err("an existing key was removed");
        }
        let is_complete = self.token.splits.shards_left(&self.token.cursors) == 0;
        assert!(self.mutant.is_some() || is_complete == self.receiver.in_snapshot.is_empty());
        Ok(())
    }

    fn send(&mut self, event: SplitEvent) {
        self.token.splits.advance(event, &mut self.token.cursors);
        match (event, self.mutant) {
            (SplitEvent::ParentReset { parent, .. }, mutant) => {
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
            let is_change = self.changed.remove(&key) && key < page.start;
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
    for random in bytes.chunks(3) {
        let (region, choice) = (usize::from(random[1] % 2), usize::from(random[2]));
        match random[0] {
            0..3 => world.start_over(),
            3..24 => {
                let map = &mut world.regions[region];
                if let Some(&parent) = map.to_split(wanted).iter().cycle().nth(choice) {
                    map.split(parent);
                }
            }
            24..72 => world.toggle(random[2] % KEYS),
            _ => world.step(&key, region, choice)?,
        }
    }
    world.regions[0] = ShardMap::with_shards(tree, tree.ids_at(wanted));
    (0..10 * usize::from(wanted)).try_for_each(|choice| world.step(&key, 0, choice))?;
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
    for (mutant, damage) in [
        (Mutant::NoChildReset, "the copy differs"),
        (Mutant::NoParentDone, "the copy differs"),
        (Mutant::EarlyParentDone, "an existing key was removed"),
    ] {
        let found = (0..HISTORIES).find_map(|seed| run(seed, Some(mutant)).err());
        assert_eq!(found, Some(damage), "{mutant:?}");
    }
}
