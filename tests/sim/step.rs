//! Histories: the events of a simulation, in order, with every choice made.
//!
//! A step that is impossible at its position, such as a delivery without a message, has no effect.
//! So every part of a history is a history.

use std::sync::OnceLock;

use bytes::Bytes;
use rand::{Rng, SeedableRng, rngs::StdRng};
use tombolo_core::{Rule, merkle::leaf_of};

/// Determines a simulation completely.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct History {
    /// The number of regions at the start.
    pub regions: u16,
    pub rule: Rule,
    /// Maximum number of changes in a batch.
    pub batch: usize,
    /// Maximum number of records in a page of a repair.
    pub page: usize,
    /// Whether streams pause during a repair, as in the server. No invariant may depend on it.
    pub pauses_streams: bool,
    /// The key whose shard is simulated after a split.
    pub followed_key: u8,
    /// The code of the release level at which the regions execute their commands.
    pub level: u32,
    pub steps: Vec<Step>,
}

/// An event, and the time since the previous one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Step {
    pub wait_ms: u32,
    pub event: Event,
}

/// The index of a region, which may not exist.
pub type RegionIndex = u8;

/// An event. A stream is identified by the pulling region and its source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// A client writes the first key, and atomically the second one if `pair`. `delete` selects
    /// deletions.
    Write { at: RegionIndex, keys: (u8, u8), pair: bool, delete: (bool, bool), expires: bool },
    /// A client writes with a context that it has read in another region.
    WriteWithContext { at: RegionIndex, key: u8, delete: bool, read_at: RegionIndex },
    /// A client repeats an earlier request, perhaps in another region. `back` 0 is the latest one.
    Repeat { at: RegionIndex, back: u8 },
    /// A region's Raft log commits proposals.
    Commit { at: RegionIndex, count: u8 },
    /// A region opens a stream.
    OpenStream { puller: RegionIndex, source: RegionIndex },
    /// The source receives requests of a stream.
    Requests { puller: RegionIndex, source: RegionIndex, count: u8 },
    /// The puller receives replies of a stream.
    Replies { puller: RegionIndex, source: RegionIndex, count: u8 },
    /// The source sends batches.
    Send { puller: RegionIndex, source: RegionIndex, count: u8 },
    /// The source sends its report.
    Report { puller: RegionIndex, source: RegionIndex },
    /// The puller proposes changes that have arrived.
    Apply { puller: RegionIndex, source: RegionIndex },
    /// All of the above for one stream, and its proposals are committed.
    Sync { puller: RegionIndex, source: RegionIndex },
    /// The leader's periodic work: acknowledges, selects relays, and starts repairs.
    Tick { at: RegionIndex },
    /// An operator requests a repair, or a comparison is due.
    RequestRepair { puller: RegionIndex, source: RegionIndex, compare_only: bool },
    /// Messages of the region's repair arrive at both ends.
    RepairMessages { at: RegionIndex, requests: u8, replies: u8 },
    /// The region's repair makes progress, for a number of rounds of messages.
    Repair { at: RegionIndex, rounds: u8 },
    /// The next message of a stream is duplicated, and arrives again after all others.
    Duplicate { puller: RegionIndex, source: RegionIndex, reply: bool },
    /// The source receives an acknowledgement of an earlier stream.
    LateAcknowledgement { puller: RegionIndex, source: RegionIndex },
    /// A stream is reset and loses its messages in flight.
    ResetStream { puller: RegionIndex, source: RegionIndex },
    /// The connection of the region's repair is reset.
    ResetRepair { at: RegionIndex },
    /// The network no longer delivers messages from one region to another.
    Partition { from: RegionIndex, to: RegionIndex },
    /// The network delivers them again.
    Heal { from: RegionIndex, to: RegionIndex },
    /// Two regions permanently lose their link.
    Sever { left: RegionIndex, right: RegionIndex },
    /// A region commits some proposals, and then loses its leader.
    Crash { at: RegionIndex, commit: u8 },
    /// A region's wall clock jumps to this offset from true time.
    ClockJump { at: RegionIndex, offset_ms: i32 },
    /// The change log exceeds its maximum size: the last `keep` changes of each actor remain.
    Trim { at: RegionIndex, keep: u8 },
    /// The change log is trimmed up to the stable frontier.
    TrimStable { at: RegionIndex },
    /// A region proposes to collect stable tombstones.
    CollectTombstones { at: RegionIndex },
    /// A region proposes to delete its own expired values.
    Expire { at: RegionIndex },
    /// A region runs a merge function on its conflicts, and proposes the results.
    Merge { at: RegionIndex },
    /// A region's data is copied.
    Backup { at: RegionIndex },
    /// A region loses its data and is restored from the latest copy.
    Restore { at: RegionIndex },
    /// A region is restored from the latest copy without `recover`.
    Rewind { at: RegionIndex },
    /// A backup of a region is created, and kept forever.
    Export { at: RegionIndex },
    /// A region loses its data, restores a backup or none, and is recovered. `back` 0 is the latest one.
    Import { at: RegionIndex, back: Option<u8> },
    /// All regions are lost, and one restores a backup.
    RestoreCluster { at: RegionIndex, back: u8 },
    /// A new or fenced region is added.
    Join { at: RegionIndex },
    /// A region is fenced.
    Fence { at: RegionIndex },
    /// A region receives the next decision of an operator, or a later one if some are skipped.
    ApplyMembership { at: RegionIndex, skip: u8 },
    /// A region with fewer than `count` shards proposes a seal, and perhaps commits it at once.
    Split { at: RegionIndex, count: u16, commits: bool },
    /// A client reads with its session token.
    Read { at: RegionIndex, session: u8 },
}

/// The keys of all histories. The last two are in the same leaf of the Merkle tree.
pub fn keys() -> &'static [Bytes] {
    static KEYS: OnceLock<Vec<Bytes>> = OnceLock::new();
    KEYS.get_or_init(|| {
        let mut keys: Vec<Bytes> = ["a", "b", "c", "d"].map(Bytes::from).to_vec();
        let leaf = leaf_of(&keys[3]);
        let mut others = (0u32..).map(|number| Bytes::from(number.to_string()));
        keys.extend(others.find(|key| leaf_of(key) == leaf));
        keys
    })
}

const CLOCK_JUMP_MAX_MS: i32 = 8 * 3_600_000;

impl History {
    /// The history of a seed.
    pub fn generate(seed: u64, regions: u16) -> Self {
        let mut history = Self::without_merges(seed, regions);
        if history.rule == Rule::Siblings {
            history.steps = with_merges(history.steps, seed, regions);
        }
        history
    }

    /// The history of a seed, before the steps for merge functions are added.
    pub fn without_merges(seed: u64, regions: u16) -> Self {
        let mut random = StdRng::seed_from_u64(seed ^ (u64::from(regions) << 56));
        let random = &mut random;
        let rule = if random.random() { Rule::Lww } else { Rule::Siblings };
        let rule = if seed % 8 == 2 { Rule::Json } else { rule };
        let rule = if is_typed(seed, regions) { Rule::Map } else { rule };
        let batch = random.random_range(1..6);
        let page = [1, 1, 2, 4][random.random_range(0..4)];
        let pauses_streams = random.random_ratio(2, 3);
        let length = random.random_range(60..100 + 60 * usize::from(regions));
        // Each part has its own mix of events.
        let parts = random.random_range(1..4);
        let mut steps = Vec::with_capacity(length);
        for _ in 0..parts {
            let mix = Mix::new(random, regions);
            steps.extend((0..length / parts).map(|_| mix.step(random)));
        }
        let steps = with_rewinds(with_repeats(steps, seed, regions), seed, regions);
        let steps = with_few_links(with_backups(steps, seed, regions), seed, regions);
        Self {
            regions,
            rule,
            batch,
            page,
            pauses_streams,
            followed_key: 0,
            level: tombolo_core::level::NEWEST,
            steps,
        }
    }
}

/// A third of the histories use maps. This function and the following ones have their own random
/// generators, so that they do not change the rest of a history.
fn is_typed(seed: u64, regions: u16) -> bool {
    let mut random = StdRng::seed_from_u64(seed.rotate_left(32) ^ (u64::from(regions) << 56));
    random.random_ratio(1, 3)
}

/// In half of the histories with siblings, regions settle conflicts with a merge function.
fn with_merges(steps: Vec<Step>, seed: u64, regions: u16) -> Vec<Step> {
    let mut random = StdRng::seed_from_u64(seed.rotate_left(40) ^ (u64::from(regions) << 56));
    if random.random_ratio(1, 2) {
        return steps;
    }
    let regions = RegionIndex::try_from(regions).unwrap_or(RegionIndex::MAX - 1);
    let with_merge = |step| {
        let event = Event::Merge { at: random.random_range(0..=regions) };
        [Some(step), random.random_ratio(1, 6).then_some(Step { wait_ms: 0, event })]
    };
    let mut steps: Vec<_> = steps.into_iter().flat_map(with_merge).flatten().collect();
    // Conflicts rarely last by chance. Here two regions write one key, and one or both settle it.
    for _ in 0..4 {
        let left = random.random_range(0..regions);
        let right = (left + random.random_range(1..regions.max(2))) % regions;
        let (keys, expires) = ((random.random_range(0..2), 0), random.random_ratio(1, 4));
        let write = |at| Event::Write { at, keys, pair: false, delete: (false, false), expires };
        let commit = |at| Event::Commit { at, count: 9 };
        let pull = |puller, source| [Event::Sync { puller, source }; 2];
        let mut events = vec![write(left), commit(left), write(right), commit(right)];
        events.extend([pull(left, right), pull(right, left)].concat());
        events.extend([left, right].into_iter().flat_map(|at| [Event::Merge { at }, commit(at)]));
        events.truncate(random.random_range(events.len() - 3..=events.len()));
        let index = random.random_range(0..=steps.len());
        steps.splice(index..index, events.into_iter().map(|event| Step { wait_ms: 10, event }));
    }
    steps
}

/// In half of the histories, clients repeat requests.
fn with_repeats(steps: Vec<Step>, seed: u64, regions: u16) -> Vec<Step> {
    let mut random = StdRng::seed_from_u64(!seed ^ (u64::from(regions) << 56));
    if random.random_ratio(1, 2) {
        return steps;
    }
    let regions = RegionIndex::try_from(regions).unwrap_or(RegionIndex::MAX - 1);
    let mut repeated = Vec::with_capacity(steps.len() * 9 / 8);
    for step in steps {
        repeated.push(step);
        if random.random_ratio(1, 8) {
            let (at, back) = (random.random_range(0..=regions), random.random_range(0..4));
            repeated.push(Step { wait_ms: 0, event: Event::Repeat { at, back } });
        }
    }
    repeated
}

/// In an eighth of the histories, a region is restored from an old copy without `recover` after its
/// writes were replicated, and continues to write.
fn with_rewinds(mut steps: Vec<Step>, seed: u64, regions: u16) -> Vec<Step> {
    let mut random = StdRng::seed_from_u64(seed.rotate_left(16) ^ (u64::from(regions) << 56));
    if !random.random_ratio(1, 8) {
        return steps;
    }
    let regions = RegionIndex::try_from(regions).unwrap_or(RegionIndex::MAX - 1);
    for _ in 0..3 {
        let at = random.random_range(0..regions);
        let mut write = || {
            let keys = (random.random_range(0..4), 0);
            let delete = (random.random_ratio(1, 4), false);
            Event::Write { at, keys, pair: false, delete, expires: false }
        };
        let commit = Event::Commit { at, count: 9 };
        let others = (0..regions).filter(|&other| other != at);
        let syncs = others.flat_map(|puller| [Event::Sync { puller, source: at }; 2]);
        let mut events = vec![Event::Backup { at }, write(), write(), commit];
        events.extend(syncs);
        events.push(Event::Rewind { at });
        events.extend([write(), write(), write(), commit]);
        events.truncate(random.random_range(events.len() - 4..=events.len()));
        let index = random.random_range(0..=steps.len());
        steps.splice(index..index, events.into_iter().map(|event| Step { wait_ms: 10, event }));
    }
    steps
}

/// In a sixth of the histories, backups are created and restored in any order: in one region, or after
/// the loss of all.
fn with_backups(mut steps: Vec<Step>, seed: u64, regions: u16) -> Vec<Step> {
    let mut random = StdRng::seed_from_u64(seed.rotate_left(24) ^ (u64::from(regions) << 56));
    if regions < 2 || !random.random_ratio(1, 6) {
        return steps;
    }
    let regions = RegionIndex::try_from(regions).unwrap_or(RegionIndex::MAX - 1);
    let (mut at, mut index) = (0, 0);
    for episode in 0..6 {
        if random.random_ratio(1, 3) {
            at = random.random_range(0..regions);
        }
        let back = random.random_range(0..3);
        let (keys, delete) = ((random.random_range(0..4), 0), (random.random_ratio(1, 3), false));
        let write = Event::Write { at, keys, pair: false, delete, expires: false };
        let events = match if episode == 0 { 0 } else { random.random_range(0..8) } {
            0..3 => vec![write, Event::Commit { at, count: 9 }, Event::Export { at }],
            3 => [vec![Event::Import { at, back: None }], seeding(at, regions)].concat(),
            4..7 => [vec![Event::Import { at, back: Some(back) }], seeding(at, regions)].concat(),
            _ => {
                let other = (at + 1) % regions;
                let restored = vec![Event::RestoreCluster { at, back }, Event::Join { at: other }];
                [restored, seeding(other, regions)].concat()
            }
        };
        index += random.random_range(0..=(steps.len() - index) / 3);
        let count = events.len();
        steps.splice(index..index, events.into_iter().map(|event| Step { wait_ms: 100, event }));
        index += count;
    }
    steps
}

/// The events with which a region that joins or is recovered becomes active, unless there are faults.
pub fn seeding(at: RegionIndex, regions: RegionIndex) -> Vec<Event> {
    let record = |at| {
        let receive = Event::ApplyMembership { at, skip: 0 };
        [receive, receive, Event::Commit { at, count: 9 }]
    };
    let mut events: Vec<Event> = (0..regions).flat_map(record).collect();
    for _ in 0..regions + 2 {
        events.extend([Event::Repair { at, rounds: 20 }, Event::Commit { at, count: 9 }]);
    }
    events
}

/// In an eighth of the histories, some regions reach each other only through others, even at the
/// end. No region joins, returns or is recovered in these histories, because that requires a link
/// to each other region.
fn with_few_links(steps: Vec<Step>, seed: u64, regions: u16) -> Vec<Step> {
    let mut random = StdRng::seed_from_u64(seed.rotate_left(48) ^ (u64::from(regions) << 56));
    if regions < 3 || !random.random_ratio(1, 8) {
        return steps;
    }
    let regions = RegionIndex::try_from(regions).unwrap_or(RegionIndex::MAX);
    let mut limited = Vec::new();
    for right in 1..regions {
        // Each region keeps a link to an earlier one, so all of them are connected.
        let kept = random.random_range(0..right);
        let severed = (0..right).filter(|&left| left != kept && random.random_ratio(3, 4));
        let sever = |left| Step { wait_ms: 0, event: Event::Sever { left, right } };
        limited.extend(severed.map(sever));
    }
    let changes_members = |step: &Step| {
        use Event::{Fence, Import, Join, Restore, RestoreCluster, Rewind};
        matches!(step.event, Fence { .. } | Join { .. } | Restore { .. } | Rewind { .. })
            || matches!(step.event, Import { .. } | RestoreCluster { .. })
    };
    limited.extend(steps.into_iter().filter(|step| !changes_members(step)));
    limited
}

/// The probability of each kind of event in a part of a history.
struct Mix {
    regions: RegionIndex,
    keys: u8,
    weights: Vec<(u32, Kind)>,
    total: u32,
    /// Streams with few events.
    rarely_used: Vec<(RegionIndex, RegionIndex)>,
}

#[derive(Clone, Copy, Debug)]
enum Kind {
    Write,
    WriteWithContext,
    Commit,
    OpenStream,
    Deliver,
    Report,
    Apply,
    Sync,
    Tick,
    RequestRepair,
    RepairMessages,
    Repair,
    Duplicate,
    LateAcknowledgement,
    ResetStream,
    ResetRepair,
    Partition,
    Heal,
    Crash,
    ClockJump,
    Trim,
    TrimStable,
    CollectTombstones,
    Expire,
    Backup,
    Restore,
    Join,
    Fence,
    ApplyMembership,
}

impl Mix {
    fn new(random: &mut StdRng, regions: u16) -> Self {
        let indexes = RegionIndex::try_from(regions).unwrap_or(RegionIndex::MAX - 1);
        // One more region may join.
        let indexes = indexes + u8::from(regions > 1 && random.random_ratio(1, 4));
        if regions > 1 && random.random_ratio(1, 4) {
            let keys = random.random_range(1..=2);
            return Self::from_weights(random, indexes, keys, Self::membership_changes());
        }
        // Many concurrent repairs, and few other events.
        let repair_heavy = if random.random_ratio(1, 2) { 1 } else { 0 };
        // Working links, so that regions exchange reports and collect tombstones.
        let healthy_links = if random.random_ratio(1, 3) { 1 } else { 0 };
        let mut maybe =
            |weight: u32, chance: f64| if random.random_bool(chance) { weight } else { 0 };
        let weights = vec![
            (12 + 10 * repair_heavy, Kind::Write),
            (maybe(3, 0.5), Kind::WriteWithContext),
            (20 + 20 * repair_heavy, Kind::Commit),
            (9, Kind::OpenStream),
            (30, Kind::Deliver),
            (16, Kind::Report),
            (14, Kind::Apply),
            (maybe(20, 0.6) + 60 * healthy_links, Kind::Sync),
            (14 + 14 * repair_heavy, Kind::Tick),
            (maybe(4, 0.5) + 16 * repair_heavy, Kind::RequestRepair),
            (24 + 50 * repair_heavy, Kind::RepairMessages),
            (maybe(8, 0.3), Kind::Repair),
            (maybe(2, 0.4), Kind::Duplicate),
            (maybe(2, 0.4), Kind::LateAcknowledgement),
            (maybe(2, 0.6), Kind::ResetStream),
            (maybe(1, 0.5) + 4 * repair_heavy, Kind::ResetRepair),
            (maybe(3, 0.5), Kind::Partition),
            (4, Kind::Heal),
            (maybe(2, 0.5), Kind::Crash),
            (maybe(3, 0.5), Kind::ClockJump),
            (maybe(9, 0.8) + 6 * repair_heavy, Kind::Trim),
            (maybe(8, 0.7) + 20 * healthy_links, Kind::TrimStable),
            (maybe(16, 0.8) + 16 * healthy_links, Kind::CollectTombstones),
            (maybe(4, 0.5), Kind::Expire),
            (maybe(9, 0.5), Kind::Backup),
            (maybe(8, 0.6), Kind::Restore),
            (maybe(4, 0.5), Kind::Join),
            (maybe(3, 0.3), Kind::Fence),
            (maybe(6, 0.5) + maybe(20, 0.5) + 2, Kind::ApplyMembership),
        ];
        let keys = random.random_range(1..=u8::try_from(keys().len()).unwrap_or(1));
        Self::from_weights(random, indexes, keys, weights)
    }

    /// Regions are frequently added, fenced and restored, with few other faults.
    fn membership_changes() -> Vec<(u32, Kind)> {
        vec![
            (14, Kind::Write),
            (3, Kind::WriteWithContext),
            (12, Kind::Commit),
            (16, Kind::OpenStream),
            (4, Kind::Deliver),
            (4, Kind::Report),
            (70, Kind::Sync),
            (12, Kind::Tick),
            (24, Kind::Repair),
            (4, Kind::RepairMessages),
            (2, Kind::LateAcknowledgement),
            (1, Kind::ResetStream),
            (5, Kind::Partition),
            (5, Kind::Heal),
            (1, Kind::Crash),
            (3, Kind::ClockJump),
            (2, Kind::Trim),
            (10, Kind::TrimStable),
            (30, Kind::CollectTombstones),
            (2, Kind::Expire),
            (4, Kind::Backup),
            (4, Kind::Restore),
            (8, Kind::Join),
            (5, Kind::Fence),
            (16, Kind::ApplyMembership),
        ]
    }

    fn from_weights(
        random: &mut StdRng,
        regions: RegionIndex,
        keys: u8,
        weights: Vec<(u32, Kind)>,
    ) -> Self {
        let total = weights.iter().map(|(weight, _)| weight).sum();
        let mut mix = Self { regions, keys, weights, total, rarely_used: Vec::new() };
        if random.random_ratio(1, 3) {
            mix.rarely_used.push(mix.pair(random));
        }
        mix
    }

    fn region(&self, random: &mut StdRng) -> RegionIndex {
        random.random_range(0..self.regions)
    }

    /// Two different regions.
    fn pair(&self, random: &mut StdRng) -> (RegionIndex, RegionIndex) {
        let first = self.region(random);
        let second = (first + random.random_range(1..self.regions.max(2))) % self.regions.max(2);
        (first, second)
    }

    /// The puller and the source of a stream.
    fn stream(&self, random: &mut StdRng) -> (RegionIndex, RegionIndex) {
        let pair = self.pair(random);
        if self.rarely_used.contains(&pair) && random.random_ratio(4, 5) {
            self.pair(random)
        } else {
            pair
        }
    }

    fn step(&self, random: &mut StdRng) -> Step {
        let wait_ms = match random.random_range(0..20) {
            0 => random.random_range(1_000..6_000),
            1..6 => random.random_range(50..600),
            _ => random.random_range(0..30),
        };
        Step { wait_ms, event: self.event(random) }
    }

    fn event(&self, random: &mut StdRng) -> Event {
        let mut chosen = random.random_range(0..self.total);
        let kind = self.weights.iter().find(|(weight, _)| {
            let found = chosen < *weight;
            chosen = chosen.saturating_sub(*weight);
            found
        });
        let kind = kind.map_or(Kind::Write, |(_, kind)| *kind);
        let at = self.region(random);
        let (puller, source) = self.stream(random);
        match kind {
            Kind::Write => {
                let mut key = || random.random_range(0..self.keys);
                let keys = (key(), key());
                let pair = random.random_ratio(1, 5);
                let delete = (random.random(), random.random());
                Event::Write { at, keys, pair, delete, expires: random.random_ratio(1, 4) }
            }
            Kind::WriteWithContext => Event::WriteWithContext {
                at,
                key: random.random_range(0..self.keys),
                delete: random.random_ratio(1, 3),
                read_at: self.region(random),
            },
            Kind::Commit => Event::Commit { at, count: random.random_range(1..5) },
            Kind::OpenStream => Event::OpenStream { puller, source },
            Kind::Deliver => {
                let count = random.random_range(1..4);
                match random.random_range(0..5) {
                    0 => Event::Requests { puller, source, count },
                    1 | 2 => Event::Send { puller, source, count },
                    _ => Event::Replies { puller, source, count },
                }
            }
            Kind::Report => Event::Report { puller, source },
            Kind::Apply => Event::Apply { puller, source },
            Kind::Sync => Event::Sync { puller, source },
            Kind::Tick => Event::Tick { at },
            Kind::RequestRepair => {
                let compare_only = random.random_ratio(1, 3);
                Event::RequestRepair { puller, source, compare_only }
            }
            Kind::RepairMessages => {
                let (requests, replies) = (random.random_range(0..3), random.random_range(0..4));
                Event::RepairMessages { at, requests, replies }
            }
            Kind::Repair => Event::Repair { at, rounds: random.random_range(1..12) },
            Kind::Duplicate => {
                Event::Duplicate { puller, source, reply: random.random_ratio(3, 4) }
            }
            Kind::LateAcknowledgement => Event::LateAcknowledgement { puller, source },
            Kind::ResetStream => Event::ResetStream { puller, source },
            Kind::ResetRepair => Event::ResetRepair { at },
            Kind::Partition => Event::Partition { from: puller, to: source },
            Kind::Heal => Event::Heal { from: puller, to: source },
            Kind::Crash => Event::Crash { at, commit: random.random_range(0..3) },
            Kind::ClockJump => {
                let offset_ms = match random.random_range(0..4) {
                    0 => 0,
                    1 => random.random_range(-400..400),
                    _ => random.random_range(-CLOCK_JUMP_MAX_MS..CLOCK_JUMP_MAX_MS),
                };
                Event::ClockJump { at, offset_ms }
            }
            Kind::Trim => Event::Trim { at, keep: random.random_range(0..4) },
            Kind::TrimStable => Event::TrimStable { at },
            Kind::CollectTombstones => Event::CollectTombstones { at },
            Kind::Expire => Event::Expire { at },
            Kind::Backup => Event::Backup { at },
            Kind::Restore => Event::Restore { at },
            Kind::Join => Event::Join { at },
            Kind::Fence => Event::Fence { at },
            Kind::ApplyMembership => Event::ApplyMembership { at, skip: random.random_range(0..3) },
        }
    }
}
