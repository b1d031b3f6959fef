//! The performance goals and the limits of the counters, and whether stored results meet them.
//!
//! A ratio divides two runs of the same round, so that other load on the machine affects both. A goal
//! is met if the median of all rounds meets it.
//!
//! Not here: measuring (`comparison`), tables (`report`).

use crate::comparison::{
    BULK, CLIENTS, GETS, HALF_RATE, HIGH_RATE, KEY_COUNT, LARGE_VALUES, MANY_CLIENTS, MANY_KEYS,
    MANY_SHARDS, PEERS, PUTS, SHARD_COUNTS, STORE,
};
use crate::growth;
use crate::quantity::{self, BUSIEST_CPU, CPU, MEMORY, P99, Quantity, THROUGHPUT};
use crate::run::{Operation, Run, Target};
use crate::servers::ONE_WAY_DELAY;
use crate::statistics::Spread;

use Bound::{AtLeast, AtMost};

/// A goal, with what was measured.
#[derive(Clone, Debug)]
pub(crate) struct Goal {
    pub(crate) subject: String,
    /// `None` if the measurement had fewer keys than the goal is for.
    pub(crate) bound: Option<Bound>,
    /// `×`, or what the numbers count.
    pub(crate) unit: &'static str,
    /// `None` if the results do not contain it.
    pub(crate) measured: Option<Spread>,
    /// The medians of both sides; empty if there are none.
    pub(crate) figures: String,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Bound {
    AtLeast(f64),
    AtMost(f64),
}

/// The limits for each put with gRPC calls, by the number of clients.
pub(crate) const COUNTER_LIMITS: [(Quantity, u32, Option<Bound>); 9] = [
    (quantity::PUTS_IN_ENTRY, CLIENTS, Some(AtLeast(12.0))),
    (quantity::SYNCS, CLIENTS, Some(AtMost(0.2))),
    (quantity::APPENDS, CLIENTS, Some(AtMost(0.16))),
    (quantity::EMPTY_APPENDS, CLIENTS, Some(AtMost(0.02))),
    (quantity::CONTEXT_SWITCHES, CLIENTS, Some(AtMost(1.4))),
    (quantity::CONTEXT_SWITCHES, 1, Some(AtMost(24.0))),
    (quantity::READS_AND_WRITES, CLIENTS, None),
    (quantity::READS_AND_WRITES, 1, None),
    (quantity::WRITTEN_KEYS, CLIENTS, Some(AtMost(1.3))),
];

impl Bound {
    /// By which share of the bound a value misses it; `None` if it is met.
    pub(crate) fn missed_by(self, value: f64) -> Option<f64> {
        match self {
            AtLeast(least) => (value < least).then_some(1.0 - value / least),
            AtMost(most) => (value > most).then_some(value / most - 1.0),
        }
    }
}

impl Goal {
    /// A goal for the ratio of two sides.
    fn ratio(subject: String, bound: Bound, quantity: Quantity, sides: &Sides<'_>) -> Self {
        let Sides { ours, theirs } = sides;
        let (figure, unit) = (quantity.show(ours), quantity.unit);
        let figures = match (ours.is_empty(), theirs.is_empty()) {
            (true, _) => String::new(),
            // The other side is optional only if it is the baseline.
            (false, true) => format!("{figure} {unit}; no baseline was measured"),
            (false, false) => format!("{figure} against {} {unit}", quantity.show(theirs)),
        };
        let measured = quantity.ratio(ours, theirs);
        Self { subject, bound: Some(bound), unit: "×", measured, figures }
    }

    /// Adds the number of keys to the subject. With fewer than `keys`, the bound does not apply.
    fn with_keys(self, keys: u64, sides: &Sides<'_>) -> Self {
        let measured = sides.ours.first().map_or(keys, |run| run.keys);
        Self {
            subject: format!("{}, {} keys", self.subject, key_count(measured)),
            bound: self.bound.filter(|_| measured >= keys),
            ..self
        }
    }
}

/// The runs that a goal compares.
struct Sides<'a> {
    ours: Vec<&'a Run>,
    theirs: Vec<&'a Run>,
}

impl<'a> Sides<'a> {
    fn split(runs: &'a [Run], part: &str, is_ours: impl Fn(&Run) -> bool) -> Self {
        let (ours, theirs) =
            runs.iter().filter(|run| run.part == part).partition(|run| is_ours(run));
        Self { ours, theirs }
    }

    /// With any number of clients if that is `None`.
    fn against_etcd(runs: &'a [Run], part: &str, target: Target, clients: Option<u32>) -> Self {
        let of = |target| {
            let has_clients = |run: &&Run| clients.is_none_or(|clients| run.clients == clients);
            let is_of_target = |run: &&Run| run.part == part && run.target == target;
            runs.iter().filter(is_of_target).filter(has_clients).collect()
        };
        Self { ours: of(target), theirs: of(Target::Etcd) }
    }

    fn against_baseline(runs: &'a [Run], part: &str) -> Self {
        Self::split(runs, part, |run| !run.is_baseline)
    }
}

/// Evaluates all goals; those for peer regions only if they were measured.
pub(crate) fn evaluate(runs: &[Run]) -> Vec<Goal> {
    let mut goals = against_etcd(runs);
    goals.extend(against_itself(runs));
    if runs.iter().any(|run| run.part == PEERS) {
        goals.extend(peers(runs));
    }
    goals
}

fn against_etcd(runs: &[Run]) -> Vec<Goal> {
    use Target::{Library, Tombolo};
    let sides = |part, target, clients| Sides::against_etcd(runs, part, target, clients);
    let rate = |what: &str, part, target, clients, least| {
        let ending = if clients == 1 { "" } else { "s" };
        let subject = format!("{what} against etcd, {}, {clients} client{ending}", path(target));
        Goal::ratio(subject, AtLeast(least), THROUGHPUT, &sides(part, target, Some(clients)))
    };
    let latency = |part| {
        let subject = format!("p99 of puts at {part}, against etcd's");
        Goal::ratio(subject, AtMost(0.5), P99, &sides(part, Tombolo, None))
    };
    vec![
        rate("puts", PUTS, Tombolo, 1, 1.3),
        rate("puts", PUTS, Tombolo, CLIENTS, 2.0),
        rate("puts", PUTS, Tombolo, MANY_CLIENTS, 1.7),
        rate("puts", PUTS, Library, CLIENTS, 3.5),
        rate("puts", MANY_KEYS, Library, CLIENTS, 2.5)
            .with_keys(KEY_COUNT, &sides(MANY_KEYS, Library, None)),
        rate("puts of 4 KiB", LARGE_VALUES, Tombolo, CLIENTS, 1.5),
        Goal::ratio(
            "CPU of the busiest node for a put, against etcd's".to_owned(),
            AtMost(0.3),
            BUSIEST_CPU,
            &sides(PUTS, Tombolo, Some(CLIENTS)),
        ),
        latency(HALF_RATE),
        latency(HIGH_RATE),
        rate("linearizable gets", GETS, Tombolo, CLIENTS, 2.0),
        rate("linearizable gets", GETS, Library, CLIENTS, 6.0),
    ]
}

/// The goals that compare with other settings or with the baseline, and the one for memory.
fn against_itself(runs: &[Run]) -> [Goal; 4] {
    let [many, few] = SHARD_COUNTS;
    let shards = Sides::split(runs, MANY_SHARDS, |run| run.shards == u32::from(many));
    let (bulk, store) = (Sides::against_baseline(runs, BULK), Sides::against_baseline(runs, STORE));
    let cpu = |subject: &str, most, sides: &Sides<'_>| {
        Goal::ratio(subject.to_owned(), AtMost(most), CPU, sides)
    };
    let mebibytes = store.ours.iter().filter_map(|run| (MEMORY.of)(run));
    let memory = Goal {
        unit: "GiB",
        measured: Spread::of(mebibytes.map(|it| it / 1024.0)),
        ..Goal::ratio("peak memory of a node".to_owned(), AtMost(1.0), MEMORY, &store)
    };
    [
        cpu(&format!("CPU of a put with {many} shards, against {few}"), 1.5, &shards),
        cpu("`tombolo load`, CPU of all servers for a record, against the baseline", 0.75, &bulk),
        cpu("CPU of a single node for a put, against the baseline", 0.55, &store)
            .with_keys(growth::MANY_KEYS, &store),
        memory.with_keys(growth::MANY_KEYS, &store),
    ]
}

fn peers(runs: &[Run]) -> [Goal; 3] {
    let mut sides = Sides::split(runs, PEERS, |run| run.regions > 1);
    sides.ours.retain(|run| run.rate.is_some());
    let absolute = |subject, most, unit, of: fn(&Run) -> Option<f64>| Goal {
        subject,
        bound: Some(AtMost(most)),
        unit,
        measured: Spread::of(sides.ours.iter().filter_map(|run| of(run))),
        figures: String::new(),
    };
    let delay = ONE_WAY_DELAY.as_millis();
    let visible = format!("p99 until another region shows a put, beyond the network's {delay} ms");
    let link = "bytes on a link per byte of a value, 256 B, incompressible".to_owned();
    let latency = "p99 of puts with two peer regions, against none".to_owned();
    [
        Goal::ratio(latency, AtMost(1.3), P99, &sides),
        absolute(visible, 20.0, "ms", |run| Some(run.visible_p99? as f64 / 1000.0)),
        absolute(link, 1.25, "B", |run| Some(run.link_bytes? / f64::from(run.value_bytes))),
    ]
}

/// The two large numbers of keys as powers of ten.
pub(crate) fn key_count(keys: u64) -> String {
    match keys {
        1_000_000 => "10⁶".to_owned(),
        10_000_000 => "10⁷".to_owned(),
        _ => keys.to_string(),
    }
}

pub(crate) fn plural(op: Operation) -> &'static str {
    match op {
        Operation::Put => "puts",
        Operation::Get => "gets",
    }
}

/// How the calls reach Tombolo.
pub(crate) fn path(target: Target) -> &'static str {
    match target {
        Target::Tombolo => "gRPC calls",
        Target::Library => "client library",
        Target::Http => "HTTP",
        Target::Bulk => "`tombolo load`",
        Target::Etcd => "etcd",
        Target::Echo => "echo",
        Target::Disk => "synced appends",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run::Load;

    fn run(part: &str, target: Target, round: u32) -> Run {
        Run::new(part, round, Load::puts(target, CLIENTS, 1))
    }

    fn find(runs: &[Run], subject: &str) -> Goal {
        evaluate(runs).into_iter().find(|goal| goal.subject.starts_with(subject)).unwrap()
    }

    #[test]
    fn ratios_compare_runs_of_the_same_round_and_load() {
        let put = |target, round, throughput| Run {
            throughput,
            busiest_cpu: Some(1000.0 / throughput),
            ..run(PUTS, target, round)
        };
        let mut runs = vec![Run { clients: 1, ..put(Target::Etcd, 1, 1.0) }];
        for (round, ours, theirs) in [(1, 300.0, 100.0), (2, 40.0, 20.0), (3, 900.0, 900.0)] {
            runs.extend([put(Target::Tombolo, round, ours), put(Target::Etcd, round, theirs)]);
        }

        let puts = find(&runs, "puts against etcd, gRPC calls, 64 clients");

        assert_eq!(puts.measured, Some(Spread { min: 1.0, median: 2.0, max: 3.0 }));
        assert_eq!(puts.figures, "300 against 100 per second");
        assert_eq!(find(&runs, "CPU of the busiest node").measured.unwrap().median, 0.5);
    }

    #[test]
    fn a_bound_itself_is_met() {
        assert_eq!([2.0, 1.5].map(|it| AtLeast(2.0).missed_by(it)), [None, Some(0.25)]);
        assert_eq!([2.0, 3.0].map(|it| AtMost(2.0).missed_by(it)), [None, Some(0.5)]);
    }

    #[test]
    fn every_goal_is_listed_without_measurements() {
        let goals = evaluate(&[]);

        assert_eq!(goals.len(), 15);
        assert!(goals.iter().all(|it| it.measured.is_none() && it.figures.is_empty()));
        assert!(goals.iter().all(|it| it.bound.is_some()));
    }

    #[test]
    fn without_a_baseline_there_is_only_the_absolute_figure() {
        let ours = Run { cpu: Some(45.0), ..run(BULK, Target::Bulk, 1) };
        let baseline = Run { cpu: Some(60.0), is_baseline: true, ..ours.clone() };
        let runs = [ours, baseline];

        let alone = find(&runs[..1], "`tombolo load`");

        assert_eq!((alone.measured, &*alone.figures), (None, "45.0 µs; no baseline was measured"));
        assert_eq!(find(&runs, "`tombolo load`").measured.unwrap().median, 0.75);
    }

    #[test]
    fn a_goal_for_many_keys_does_not_apply_to_fewer() {
        let with = |keys| {
            let run = Run { keys, memory_bytes: Some(512 << 20), ..run(STORE, Target::Library, 1) };
            find(&[run], "peak memory")
        };

        let (full, small) = (with(10_000_000), with(5000));

        assert_eq!((full.bound, full.measured.unwrap().median), (Some(AtMost(1.0)), 0.5));
        assert_eq!((small.bound, &*small.subject), (None, "peak memory of a node, 5000 keys"));
    }
}
