//! Decides which faults each round has, where, and for how long. It depends only on the plan.

use crate::plan::{Nemesis, Plan, Workload};
use clap::ValueEnum;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{Rng, SeedableRng};
use std::time::Duration;

/// Duration of a fault within a region: long enough for several elections.
const FAULT_DURATION: Duration = Duration::from_secs(5);
/// Duration of a region's isolation.
const ISOLATION_DURATION: Duration = Duration::from_secs(7);
/// Duration of a bridge. It exceeds the sum of `replication.watchdog` (10 s), after which a link
/// closes a silent connection, and `replication.relay_after` (3 s).
const BRIDGE_DURATION: Duration = Duration::from_secs(18);
/// Duration of thin links: half of the time that their backlog needs.
const THIN_LINKS_DURATION: Duration = Duration::from_secs(10);
/// Fraction of a run during which a region is isolated. In the rest, it must recover under load.
const LONG_ISOLATION_FRACTION: f64 = 0.6;
/// Minimum duration of a long isolation: every workload exceeds the change log in it.
pub(super) const LONG_ISOLATION_DURATION: Duration = Duration::from_secs(12);
/// The faults of [`Nemesis::Mixed`].
const MIXED: [Nemesis; 4] =
    [Nemesis::Partition, Nemesis::RegionKill, Nemesis::Pause, Nemesis::LeaderKill];
/// The faults of [`Nemesis::Zones`].
const ZONES: [Nemesis; 2] = [Nemesis::Move, Nemesis::ZoneKill];
/// The doublings of [`Nemesis::Split`].
const SPLITS: usize = 2;
/// Duration of the fault during a split: long enough for an election.
const SPLIT_FAULT_DURATION: Duration = Duration::from_secs(3);

/// One fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Fault {
    pub(super) nemesis: Nemesis,
    /// The position of its region.
    pub(super) region: usize,
    /// The position of its node in the region; `None` for the node that leads the most shards.
    pub(super) node: Option<usize>,
    /// Selects among the forms of the fault, such as the direction of a clock's jump.
    pub(super) variant: usize,
    pub(super) duration: Duration,
}

/// The rounds of a run. The faults of a round happen at the same time.
#[derive(Debug)]
pub(super) struct Schedule {
    plan: Plan,
    rng: StdRng,
    round: usize,
    /// The nemeses that [`Nemesis::All`] has not drawn yet.
    deck: Vec<Nemesis>,
}

impl Schedule {
    pub(super) fn new(plan: &Plan) -> Self {
        let rng = StdRng::seed_from_u64(plan.seed);
        Self { plan: plan.clone(), rng, round: 0, deck: Vec::new() }
    }

    /// The faults of the next round, if the run has this much time left.
    pub(super) fn next(&mut self, remaining: Duration) -> Option<Vec<Fault>> {
        let round = self.round;
        self.round += 1;
        let nemesis = match self.plan.nemesis {
            Nemesis::None => return None,
            // These may end late, or long faults would be rare.
            Nemesis::All => return (round == 0 || !remaining.is_zero()).then(|| self.draw_round()),
            // Every run has both, however long they take.
            Nemesis::Zones if round >= ZONES.len() && remaining.is_zero() => return None,
            Nemesis::Zones => {
                let region = self.rng.random_range(0..self.plan.regions);
                return Some(vec![self.draw(ZONES[round % ZONES.len()], region)]);
            }
            Nemesis::Split => {
                let region = self.rng.random_range(0..self.plan.regions);
                return (round < SPLITS).then(|| vec![self.draw(Nemesis::Split, region)]);
            }
            Nemesis::Mixed => MIXED[round % MIXED.len()],
            nemesis => nemesis,
        };
        let turn = round + usize::try_from(self.plan.seed).unwrap_or(0);
        let node = (turn / self.plan.regions) % usize::from(self.plan.nodes);
        let long_isolation =
            remaining.mul_f64(LONG_ISOLATION_FRACTION).max(LONG_ISOLATION_DURATION);
        let duration = duration(nemesis, long_isolation);
        let fault = Fault {
            nemesis,
            region: turn % self.plan.regions,
            node: self.plan.past.then_some(node),
            variant: round,
            duration,
        };
        (round == 0 || (!remaining.is_zero() && duration <= remaining)).then(|| vec![fault])
    }

    /// Draws a fault, and a second one if any can happen beside it.
    fn draw_round(&mut self) -> Vec<Fault> {
        if self.deck.is_empty() {
            let is_possible = |nemesis: &Nemesis| match nemesis {
                Nemesis::None | Nemesis::Mixed | Nemesis::Zones | Nemesis::All => false,
                // It would change the runs of all seeds.
                Nemesis::ThinLinks => false,
                Nemesis::Move | Nemesis::ZoneKill => self.plan.has_zones(),
                Nemesis::Bridge => self.plan.regions >= 3,
                // Sessions wait for their writes in an isolated region, and write too little.
                Nemesis::LongIsolation | Nemesis::RepairKill => {
                    self.plan.workload != Workload::Sessions
                        && self.plan.workload.writes_everywhere()
                }
                _ => true,
            };
            self.deck = Nemesis::value_variants().iter().copied().filter(is_possible).collect();
            self.deck.shuffle(&mut self.rng);
        }
        let first = self.deck.remove(0);
        let region = self.rng.random_range(0..self.plan.regions);
        let mut faults = vec![self.draw(first, region)];
        if let Some(position) = self.deck.iter().position(|second| can_overlap(first, *second)) {
            let second = self.deck.remove(position);
            // Two faults of nodes in one region could take its majority.
            let may_share = [first, second].iter().any(|it| reach(*it) == Reach::Packets);
            let distance = self.rng.random_range(usize::from(!may_share)..self.plan.regions);
            faults.push(self.draw(second, (region + distance) % self.plan.regions));
        }
        faults
    }

    fn draw(&mut self, nemesis: Nemesis, region: usize) -> Fault {
        Fault {
            nemesis,
            region,
            node: Some(self.rng.random_range(0..usize::from(self.plan.nodes))),
            variant: self.rng.random_range(0..4),
            duration: duration(nemesis, LONG_ISOLATION_DURATION),
        }
    }
}

/// What a fault, or the evidence of its effect, depends on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reach {
    /// It delays or loses packets, and stops no node.
    Packets,
    /// The nodes of one region.
    Region,
    /// All nodes.
    Cluster,
}

fn reach(nemesis: Nemesis) -> Reach {
    use Nemesis::*;
    match nemesis {
        SlowLinks | LossyLinks => Reach::Packets,
        Partition | LeaderKill | RegionKill | Pause | Isolation | PowerLoss | RegionPowerLoss
        | DiskError | DiskFull | DiskSlow | DiskHang | BitFlip | MissingFile | OldImage
        | ClockJump | ClockDrift | LostDisk | Resize | Move | ZoneKill | NewMasterKey | Renewal => {
            Reach::Region
        }
        None | Mixed | Zones | All | Bridge | LongIsolation | RepairKill | Storm | NewRoot
        | Split | ThinLinks => Reach::Cluster,
    }
}

fn can_overlap(first: Nemesis, second: Nemesis) -> bool {
    match (reach(first), reach(second)) {
        // A link has one impairment at a time.
        (Reach::Cluster, _) | (_, Reach::Cluster) | (Reach::Packets, Reach::Packets) => false,
        (Reach::Packets | Reach::Region, _) => true,
    }
}

fn duration(nemesis: Nemesis, long_isolation: Duration) -> Duration {
    use Nemesis::*;
    match nemesis {
        None | All | Mixed | Partition | LeaderKill | Pause | PowerLoss | DiskFull | DiskSlow
        | DiskHang | OldImage | ClockJump | ClockDrift | SlowLinks | LossyLinks => FAULT_DURATION,
        // These last until the server has restarted or was replaced, all certificates or keys are new,
        // or the replicas have moved.
        RegionKill | RegionPowerLoss | DiskError | BitFlip | MissingFile | LostDisk | Resize
        | NewRoot | NewMasterKey | Renewal | Move | ZoneKill | Zones => Duration::ZERO,
        Isolation | Storm => ISOLATION_DURATION,
        Split => SPLIT_FAULT_DURATION,
        ThinLinks => THIN_LINKS_DURATION,
        Bridge => BRIDGE_DURATION,
        LongIsolation | RepairKill => long_isolation,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    fn rounds(plan: &Plan, count: usize) -> Vec<Vec<Fault>> {
        let mut schedule = Schedule::new(plan);
        (0..count).map_while(|_| schedule.next(Duration::from_secs(60))).collect()
    }

    #[test]
    fn all_nemeses_are_drawn_on_all_nodes_and_two_never_hit_the_nodes_of_one_region() {
        let plan =
            Plan { nemesis: Nemesis::All, past: true, regions: 3, nodes: 6, ..Plan::example() };
        let rounds = rounds(&plan, 100);
        let faults = rounds.iter().flatten();
        let nemeses: BTreeSet<_> = faults.clone().map(|it| format!("{:?}", it.nemesis)).collect();
        assert_eq!(nemeses.len(), Nemesis::value_variants().len() - 5);
        assert_eq!(faults.map(|it| (it.region, it.node)).collect::<BTreeSet<_>>().len(), 18);
        assert!(rounds.iter().any(|round| round.len() == 2));
        for round in &rounds {
            let on_nodes = round.iter().filter(|it| reach(it.nemesis) != Reach::Packets);
            let regions: Vec<usize> = on_nodes.map(|it| it.region).collect();
            assert!(regions.len() < 2 || regions[0] != regions[1], "{round:?}");
        }
    }

    #[test]
    fn no_long_isolation_begins_when_the_clients_are_about_to_stop() {
        let mut schedule =
            Schedule::new(&Plan { nemesis: Nemesis::LongIsolation, ..Plan::example() });
        let mut next = |secs| schedule.next(Duration::from_secs(secs)).map(|it| it[0].duration);
        assert_eq!(next(100), Some(Duration::from_secs(60)));
        assert_eq!(next(2), None);
    }

    #[test]
    fn after_a_past_one_nemesis_visits_every_node_in_turn() {
        let plan = Plan { nemesis: Nemesis::BitFlip, past: true, ..Plan::example() };
        let hit = rounds(&plan, 6).into_iter().flatten().map(|it| (it.region, it.node));
        assert_eq!(hit.collect::<BTreeSet<_>>().len(), 6);
    }
}
