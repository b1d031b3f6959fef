//! The numbers that tables show of a run, and the comparison of two sides by one of them.

use crate::run::Run;
use crate::statistics::Spread;

/// Stands for a number that was not reported.
pub(crate) const ABSENT: &str = "–";
/// The load generator's timeout.
const TIMEOUT_MS: f64 = 5000.0;

/// A number of a run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Quantity {
    pub(crate) name: &'static str,
    /// Empty for counts.
    pub(crate) unit: &'static str,
    digits: usize,
    pub(crate) of: fn(&Run) -> Option<f64>,
}

pub(crate) const THROUGHPUT: Quantity =
    Quantity::new("throughput", "per second", 0, |run| Some(run.throughput));
pub(crate) const P50: Quantity = Quantity::new("p50", "ms", 2, |run| millis(run.p50));
pub(crate) const P99: Quantity = Quantity::new("p99", "ms", 2, p99);
pub(crate) const CPU: Quantity = Quantity::new("CPU of all servers", "µs", 1, |run| run.cpu);
pub(crate) const BUSIEST_CPU: Quantity =
    Quantity::new("CPU of the busiest node", "µs", 1, |run| run.busiest_cpu);
pub(crate) const GENERATOR_CPU: Quantity =
    Quantity::new("CPU of the load generator", "µs", 1, |run| run.generator_cpu);
/// Hardly changes when the speed of the machine drifts.
pub(crate) const RELATIVE_CPU: Quantity =
    Quantity::new("CPU of the servers / generator", "", 2, |run| {
        Some(run.cpu? / run.generator_cpu?)
    });
pub(crate) const MEMORY: Quantity = Quantity::new("memory of the largest node", "MiB", 0, |run| {
    Some((run.memory_bytes? >> 20) as f64)
});

pub(crate) const PUTS_IN_ENTRY: Quantity = Quantity::new("puts in an entry", "", 1, |run| {
    run.counters?.entries.filter(|&entries| entries > 0.0).map(f64::recip)
});
pub(crate) const SYNCS: Quantity =
    Quantity::new("syncs of all nodes", "", 3, |run| run.counters?.syncs);
pub(crate) const APPENDS: Quantity =
    Quantity::new("appends with entries", "", 3, |run| run.counters?.appends);
pub(crate) const EMPTY_APPENDS: Quantity =
    Quantity::new("appends without entries", "", 3, |run| run.counters?.empty_appends);
pub(crate) const CONTEXT_SWITCHES: Quantity =
    Quantity::new("context switches", "", 2, |run| run.counters?.context_switches);
pub(crate) const READS_AND_WRITES: Quantity =
    Quantity::new("read and write syscalls", "", 2, |run| run.counters?.reads_and_writes);
pub(crate) const WRITTEN_KEYS: Quantity =
    Quantity::new("RocksDB keys on one node", "", 2, |run| run.counters?.written_keys);
pub(crate) const CACHE_MISSES: Quantity =
    Quantity::new("misses of the block cache", "", 2, |run| run.counters?.cache_misses);

pub(crate) const VISIBLE_P99: Quantity = Quantity::new(
    "p99 until another region shows a put, beyond the network's delay",
    "ms",
    2,
    |run| Some(run.visible_p99? as f64 / 1000.0),
);
pub(crate) const LINK_BYTES: Quantity =
    Quantity::new("bytes on a link for each byte of a value", "", 2, |run| {
        Some(run.link_bytes? / f64::from(run.value_bytes))
    });

impl Quantity {
    const fn new(
        name: &'static str,
        unit: &'static str,
        digits: usize,
        of: fn(&Run) -> Option<f64>,
    ) -> Self {
        Self { name, unit, digits, of }
    }

    /// The name with the unit.
    pub(crate) fn title(self) -> String {
        let Self { name, unit, .. } = self;
        if unit.is_empty() { name.to_owned() } else { format!("{name}, {unit}") }
    }

    pub(crate) fn spread(self, runs: &[&Run]) -> Option<Spread> {
        Spread::of(runs.iter().filter_map(|run| (self.of)(run)))
    }

    /// The median, without the unit.
    pub(crate) fn show(self, runs: &[&Run]) -> String {
        let digits = self.digits;
        self.spread(runs).map_or_else(|| ABSENT.to_owned(), |it| format!("{:.digits$}", it.median))
    }

    /// Divides each of `ours` by the one of `theirs` in the same round.
    pub(crate) fn ratios(self, ours: &[&Run], theirs: &[&Run]) -> Vec<f64> {
        let ratios = ours.iter().filter_map(|run| {
            let other = theirs.iter().find(|other| other.round == run.round)?;
            Some((self.of)(run)? / (self.of)(other)?)
        });
        ratios.filter(|ratio| ratio.is_finite()).collect()
    }

    /// The spread of [`Self::ratios`].
    pub(crate) fn ratio(self, ours: &[&Run], theirs: &[&Run]) -> Option<Spread> {
        Spread::of(self.ratios(ours, theirs))
    }
}

/// `None` for a run without latencies.
fn millis(micros: u64) -> Option<f64> {
    (micros > 0).then_some(micros as f64 / 1000.0)
}

/// Percentiles omit failed calls, so a server that rejects calls would look fast. If more than 1 %
/// failed, the 99th percentile is at least the timeout.
fn p99(run: &Run) -> Option<f64> {
    let p99 = millis(run.p99)?;
    let has_failed = run.operations > 0 && run.errors * 99 > run.operations;
    Some(if has_failed { p99.max(TIMEOUT_MS) } else { p99 })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run::{Load, Target};

    fn run() -> Run {
        Run::new("part", 1, Load::puts(Target::Tombolo, 1, 1))
    }

    #[test]
    fn failed_calls_do_not_improve_the_99th_percentile() {
        let with = |errors| Run { p99: 2000, operations: 990, errors, ..run() };

        assert_eq!(P99.show(&[&with(10)]), "2.00");
        assert_eq!(P99.show(&[&with(11)]), "5000.00");
    }

    #[test]
    fn there_is_no_ratio_to_zero_or_to_an_absent_number() {
        let ours = Run { throughput: 5.0, cpu: Some(1.0), ..run() };

        assert_eq!(THROUGHPUT.ratio(&[&ours], &[&run()]), None);
        assert_eq!(CPU.ratio(&[&ours], &[&run()]), None);
        assert_eq!(CPU.show(&[&run()]), ABSENT);
    }
}
