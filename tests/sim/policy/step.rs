//! Histories: the steps, and how a seed chooses them.
//!
//! Regions are named by their index, and sets of regions or tasks by bits. Region 0 is the catalog's
//! home. A step that is impossible when its turn comes has no effect.

use rand::{Rng, SeedableRng, rngs::StdRng};
use tombolo_core::Rule;

use super::{
    Incident, Mutant,
    incident::{weave, weave_splits},
};

/// Copies the entries of the peers' catalogs.
pub const CATALOG: u8 = 1;
/// Records the catalog's members and policy, and takes the steps that are due.
pub const RECONCILE: u8 = 2;
/// Acknowledges to the peers, and receives their changes and reports. Without data, asks for a copy.
pub const PULL: u8 = 4;
/// Sends changes and reports to the peers that have subscribed.
pub const PUSH: u8 = 8;
/// Asks the peers for a lease.
pub const CONFIRM: u8 = 16;
/// Closes incarnations, and drops tombstones.
pub const COLLECT: u8 = 32;
/// Writes the region's progress to its catalog.
pub const PUBLISH: u8 = 64;
/// With [`PULL`], also asks for the changes of third regions.
pub const RELAY: u8 = 128;
/// All tasks, or all regions.
pub const ALL: u8 = u8::MAX;

/// The keys. The last two have the prefix that may have its own home.
pub const KEYS: [&str; 3] = ["a", "p/a", "p/b"];

/// The homes that an operator asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Home {
    Any,
    One(usize),
    /// The home of all other keys, and that of the prefix.
    ByPrefix(usize, usize),
}

/// What happens to a region that is cut off.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    Continue,
    ReadOnly,
    /// `ReadOnly`, with automatic failover.
    Auto,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// A region runs these tasks with these peers.
    Work {
        at: usize,
        tasks: u8,
        peers: u8,
    },
    /// These regions run all tasks with each other, once.
    Round(u8),
    /// A client writes a key, and waits for a majority of the holders.
    Put {
        at: usize,
        key: usize,
    },
    Delete {
        at: usize,
        key: usize,
    },
    /// A client adds to the counter. Additions with the same request are duplicates.
    Add {
        at: usize,
        amount: i64,
        request: Option<u64>,
    },
    /// A client tries to delete the counter.
    Clear(usize),
    /// A region asks another for rights.
    AskRights {
        at: usize,
        from: usize,
        missing: u64,
    },
    /// A region trims its whole change log, so that others must repair from it.
    Trim(usize),
    /// Milliseconds pass.
    Tick(u64),
    /// The links between these regions and all others fail, until the next such step.
    Partition(u8),
    /// The messages from one region to another are held back, or released.
    Delay {
        from: usize,
        to: usize,
    },
    /// A region's log commits nothing until [`Step::Resume`].
    Stall(usize),
    Resume(usize),
    /// A region loses its leader's state and its uncommitted proposals.
    Crash(usize),
    Incident(Incident),
    AddHolder(usize),
    RemoveHolder(usize),
    /// An operator asks for these holders, and takes the first step towards them. [`ALL`] is "all".
    SetHolders(u8),
    Move(Home),
    SetMode(Mode),
    /// An operator forces a failover to a region.
    Force(usize),
    /// A region begins an automatic failover. The rules must be safe whatever made it do so.
    Elect(usize),
    Fence(usize),
    /// An operator adds a fenced region again.
    Readmit(usize),
    /// An operator begins a new incarnation of a region that keeps its data.
    Recover(usize),
    /// An operator gives the rights of a region's lost incarnations to an heir.
    Reclaim(usize),
    /// An operator makes a region the catalog's home.
    MoveCatalog(usize),
}

/// The cluster and the namespace at the beginning.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Start {
    pub regions: usize,
    pub rule: Rule,
    /// The holders, homes and mode of version 1; `None` if the namespace begins without a policy.
    pub policy: Option<(u8, Home, Mode)>,
    /// For each region, the offset of its wall clock in seconds, and the error of its rate in percent.
    pub clocks: [i8; 5],
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct History {
    pub start: Start,
    pub steps: Vec<Step>,
}

/// The changes that are frequent in a history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Theme {
    Holders,
    /// Holders, with fences and returns.
    Fences,
    Homes,
    Auto,
    Rights,
    /// All but rights.
    Mixed,
}

const THEMES: [Theme; 6] =
    [Theme::Holders, Theme::Fences, Theme::Homes, Theme::Auto, Theme::Rights, Theme::Mixed];
const STEPS: usize = 220;

impl History {
    /// The history of a seed. The themes take turns, unless a mutant has its own.
    pub fn generate(seed: u64, mutant: Option<Mutant>) -> Self {
        let in_turn = THEMES[usize::try_from(seed % 6).unwrap_or(0)];
        let theme = mutant.map_or(in_turn, Mutant::theme);
        let mut random = StdRng::seed_from_u64(seed);
        let regions = random.random_range(3..=5);
        let mut generator = Generator { random, theme, regions, idle: [0; 5], requests: 0 };
        let start = generator.start();
        let mut steps = vec![Step::Round(ALL); generator.below(3)];
        while steps.len() < STEPS {
            generator.extend(&mut steps);
        }
        if mutant.map_or(seed / 6 % 2 == 1, Mutant::needs_incidents) {
            weave(&mut steps, regions, seed);
        }
        if mutant.map_or(seed / 12 % 2 == 1, Mutant::needs_splits) {
            weave_splits(&mut steps, regions, seed);
        }
        Self { start, steps }
    }
}

struct Generator {
    random: StdRng,
    theme: Theme,
    regions: usize,
    /// The tasks that each region neglects for a while.
    idle: [u8; 5],
    requests: u64,
}

impl Generator {
    fn below(&mut self, limit: usize) -> usize {
        self.random.random_range(0..limit)
    }

    fn region(&mut self) -> usize {
        self.below(self.regions)
    }

    /// Bits of which three quarters are set.
    fn most(&mut self) -> u8 {
        self.random.random::<u8>() | self.random.random::<u8>()
    }

    fn home(&mut self) -> Home {
        match self.below(if self.theme == Theme::Auto { 4 } else { 7 }) {
            0..4 => Home::One(self.region()),
            4 => Home::Any,
            _ => Home::ByPrefix(self.region(), self.region()),
        }
    }

    fn start(&mut self) -> Start {
        let theme = self.theme;
        let rule = match theme {
            Theme::Rights => Rule::Bounded,
            _ if self.below(3) == 0 => Rule::Siblings,
            _ => Rule::Lww,
        };
        let home = self.region();
        let holders = self.most() | 1 << home;
        let policy = match theme {
            Theme::Auto => Some((0x1f, Home::One(home), Mode::Auto)),
            _ if theme != Theme::Rights && self.below(5) == 0 => None,
            Theme::Homes | Theme::Mixed => Some((holders, Home::One(home), Mode::Continue)),
            _ => Some((holders, Home::Any, Mode::Continue)),
        };
        let clocks = [0; 5].map(|_| self.random.random_range(-8..=8));
        Start { regions: self.regions, rule, policy, clocks }
    }

    fn extend(&mut self, steps: &mut Vec<Step>) {
        let (at, other) = (self.region(), self.region());
        let step = match self.below(100) {
            0..48 => Step::Work { at, tasks: self.most() & !self.idle[at], peers: self.most() },
            48..52 => Step::Round(self.most()),
            52..74 => self.client(at, other),
            74..78 => Step::Tick([300, 1_000, 3_000, 7_000][self.below(4)]),
            78..80 => Step::Partition([0, 0, 1 << at, 1 << at | 1 << other][self.below(4)]),
            80..83 => Step::Delay { from: other, to: at },
            83 => Step::Stall(at),
            84 if self.theme == Theme::Mixed => Step::MoveCatalog(at),
            84..87 => Step::Resume(at),
            87 => [Step::Crash(at), Step::Trim(at)][self.below(2)],
            88..90 => {
                self.idle[at] = [0, 0, CATALOG, RECONCILE, PULL, PUBLISH, RELAY][self.below(7)];
                return;
            }
            _ => self.operator(at),
        };
        steps.push(step);
    }

    fn client(&mut self, at: usize, from: usize) -> Step {
        let key = self.below(KEYS.len());
        if self.theme != Theme::Rights {
            return if self.below(5) < 2 {
                Step::Delete { at, key }
            } else {
                Step::Put { at, key }
            };
        }
        let amount = self.random.random_range(1..=6);
        match self.below(20) {
            0 => Step::Add { at, amount, request: None },
            1..4 => {
                self.requests += u64::from(self.below(3) == 0);
                Step::Add { at, amount: 5, request: Some(self.requests) }
            }
            4..8 => Step::AskRights { at, from, missing: amount.unsigned_abs() },
            8 => Step::Clear(at),
            _ => Step::Add { at, amount: -amount, request: None },
        }
    }

    fn operator(&mut self, at: usize) -> Step {
        let mode = [Mode::Continue, Mode::ReadOnly, Mode::Auto, Mode::Auto][self.below(4)];
        // The weights in each theme, in the order of `THEMES`.
        let choices = [
            (Step::AddHolder(at), [10, 8, 3, 1, 5, 4]),
            (Step::RemoveHolder(at), [8, 7, 3, 1, 4, 3]),
            (Step::SetHolders([ALL, self.most()][self.below(2)]), [2, 1, 1, 0, 1, 1]),
            (Step::Move(self.home()), [0, 0, 12, 5, 0, 6]),
            (Step::SetMode(mode), [0, 0, 0, 2, 0, 3]),
            (Step::Force(at), [0, 0, 2, 2, 0, 1]),
            (Step::Elect(at), [0, 0, 0, 6, 0, 2]),
            (Step::Fence(at), [0, 4, 0, 0, 2, 2]),
            (Step::Readmit(at), [0, 6, 0, 0, 3, 4]),
            (Step::Recover(at), [0, 1, 0, 0, 1, 1]),
            (Step::Reclaim(at), [0, 0, 0, 0, 8, 0]),
        ];
        let theme = THEMES.iter().position(|it| *it == self.theme).unwrap_or(0);
        let all = choices.iter().flat_map(|(step, weights)| vec![*step; weights[theme]]);
        let all: Vec<Step> = all.collect();
        all[self.below(all.len())]
    }
}
