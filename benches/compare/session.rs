//! A series of measurements with common options, which collects their results.

use crate::comparison::CLIENTS;
use crate::counters::Totals;
use crate::processors::undisturbed;
use crate::run::{self, Load, Run, Target};
use crate::servers::{Environment, Servers};
use crate::{idle, progress};

/// Options of all measurements.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Options {
    pub(crate) rounds: u32,
    /// Duration of each measurement, after a warm-up of a second.
    pub(crate) seconds: u32,
    /// Shards of Tombolo; the server's default if `None`.
    pub(crate) shards: Option<u16>,
    /// Measures fewer variants.
    pub(crate) is_quick: bool,
    /// As in [`Load`].
    pub(crate) generator_threads: Option<u16>,
}

impl Options {
    /// Selects all values of a parameter, or only the first two for a quick try.
    pub(crate) fn choose<T: Copy>(&self, all: &[T]) -> Vec<T> {
        all[..if self.is_quick { 2 } else { all.len() }].to_vec()
    }

    /// Every side once in each round. Every second round has the reverse order, so that a drift of
    /// the machine's speed favours no side.
    pub(crate) fn turns<'a, T>(&self, sides: &'a [T]) -> Vec<(u32, &'a T)> {
        let mut order: Vec<&T> = sides.iter().collect();
        let mut turns = Vec::new();
        for round in 1..=self.rounds {
            turns.extend(order.iter().map(|&side| (round, side)));
            order.reverse();
        }
        turns
    }
}

#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) environment: Environment,
    pub(crate) options: Options,
    pub(crate) runs: Vec<Run>,
    /// What has failed without ending the session.
    pub(crate) failures: Vec<String>,
}

impl Session {
    pub(crate) fn new(environment: Environment, options: Options) -> Self {
        Self { environment, options, runs: Vec::new(), failures: Vec::new() }
    }

    /// Reports and records a failure after which measuring continues.
    pub(crate) fn fail(&mut self, what: &str, error: &anyhow::Error) {
        let failure = format!("{what}: {error:#}");
        progress::note(&format!("error: {failure}"));
        self.failures.push(failure);
    }

    /// Puts of 256 bytes by `clients` clients, for the usual time.
    pub(crate) fn puts(&self, target: Target, clients: u32) -> Load {
        let Options { seconds, generator_threads, .. } = self.options;
        Load { generator_threads, ..Load::puts(target, clients, seconds) }
    }

    /// The usual puts for each side of the comparison: etcd, the server, and the baseline if there is one.
    pub(crate) fn sides(&self) -> Vec<Load> {
        let ours = self.puts(Target::Tombolo, CLIENTS);
        let baseline =
            self.environment.baseline.as_ref().map(|_| Load { is_baseline: true, ..ours });
        [Load { target: Target::Etcd, ..ours }, ours].into_iter().chain(baseline).collect()
    }

    /// Starts the cluster that a load is for.
    ///
    /// # Errors
    /// If a node does not start.
    pub(crate) async fn start(&self, shards: Option<u16>, load: Load) -> anyhow::Result<Servers> {
        let mut environment = self.environment.clone();
        if let Some(baseline) = environment.baseline.take().filter(|_| load.is_baseline) {
            environment.tombolo = baseline;
        }
        match load.target {
            Target::Etcd => environment.start_etcd().await,
            _ => environment.start_tombolo(shards, 1).await,
        }
    }

    /// Measures and records one run, and returns it.
    ///
    /// # Errors
    /// If no operation succeeds.
    pub(crate) async fn measure(
        &mut self,
        servers: &Servers,
        part: &str,
        round: u32,
        load: Load,
    ) -> anyhow::Result<Run> {
        self.show_progress(part, round, load);
        let measure = || run::measure(&self.environment.data, servers, part, round, load);
        let run = undisturbed(measure, |run| run.stolen.unwrap_or_default()).await?;
        self.runs.push(run.clone());
        Ok(run)
    }

    /// As [`Self::measure`], with the counters.
    ///
    /// # Errors
    /// If no operation succeeds.
    pub(crate) async fn measure_with_counters(
        &mut self,
        servers: &Servers,
        part: &str,
        round: u32,
        load: Load,
    ) -> anyhow::Result<Run> {
        let measure = || self.measure_unrecorded(servers, part, round, load);
        let run = undisturbed(measure, |run| run.stolen.unwrap_or_default()).await?;
        self.runs.push(run.clone());
        Ok(run)
    }

    /// As [`Self::measure_with_counters`], for runs at the same time. The caller records them.
    ///
    /// # Errors
    /// If no operation succeeds.
    pub(crate) async fn measure_unrecorded(
        &self,
        servers: &Servers,
        part: &str,
        round: u32,
        load: Load,
    ) -> anyhow::Result<Run> {
        self.show_progress(part, round, load);
        let before = Totals::read(servers).await;
        let mut run = run::measure(&self.environment.data, servers, part, round, load).await?;
        let totals = Totals::read(servers).await.zip(before);
        let operations = run.warmup_operations + run.operations;
        run.counters = totals.map(|(after, before)| after.since(&before, operations));
        Ok(run)
    }

    /// As [`Self::measure_with_counters`], and waits until the servers are idle again.
    ///
    /// # Errors
    /// If no operation succeeds.
    pub(crate) async fn measure_alone(
        &mut self,
        servers: &Servers,
        part: &str,
        round: u32,
        load: Load,
    ) -> anyhow::Result<Run> {
        let run = self.measure_with_counters(servers, part, round, load).await?;
        idle::wait(servers, idle::MOMENT).await?;
        Ok(run)
    }

    /// Stores all keys of a load, so that the measurements that follow do not include this.
    ///
    /// # Errors
    /// If a key cannot be stored.
    pub(crate) async fn store_keys(&self, servers: &Servers, load: Load) -> anyhow::Result<()> {
        progress::show(&format!("storing {} keys: {:?}", load.keys, load.target));
        // The load generator stores the keys before it measures gets.
        let load = Load { rate: None, warmup: 0, seconds: 1, ..load.gets() };
        run::measure(&self.environment.data, servers, "storing keys", 1, load).await?;
        idle::wait(servers, idle::MOMENT).await
    }

    pub(crate) fn show_progress(&self, part: &str, round: u32, load: Load) {
        let Load { target, op, clients, .. } = load;
        let rounds = self.options.rounds;
        progress::show(&format!(
            "{part}, round {round} of {rounds}: {target:?} {op:?}, {clients} clients"
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_order_of_the_sides_alternates() {
        let options = Options {
            rounds: 3,
            seconds: 1,
            shards: None,
            is_quick: false,
            generator_threads: None,
        };

        let turns = options.turns(&['a', 'b']);

        assert_eq!(turns, [(1, &'a'), (1, &'b'), (2, &'b'), (2, &'a'), (3, &'a'), (3, &'b')]);
    }
}
