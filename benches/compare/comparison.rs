//! The measurements behind the goals, in groups that can run separately.
//!
//! The sides of a comparison alternate in rounds, and each waits until the other one is idle again.
//!
//! Not here: what the results mean (`goals`), and the groups that compare with a baseline (`bulk`,
//! `store`).

use clap::ValueEnum;

use crate::run::{Load, Operation, Run, Target};
use crate::servers::Servers;
use crate::session::Session;
use crate::statistics::median;
use crate::{bulk, disk, store, visibility};

// The parts of the results. Only runs of one part are compared.
pub(crate) const PUTS: &str = "puts";
pub(crate) const GETS: &str = "gets";
/// A closed loop that finds this rate, if [`PUTS`] are not measured.
const HIGHEST_RATE: &str = "etcd's highest rate";
pub(crate) const HALF_RATE: &str = "half of etcd's highest rate";
pub(crate) const HIGH_RATE: &str = "80 % of etcd's highest rate";
pub(crate) const LARGE_VALUES: &str = "large values";
pub(crate) const MANY_KEYS: &str = "many keys";
pub(crate) const MANY_SHARDS: &str = "many shards";
pub(crate) const BULK: &str = "bulk writes";
pub(crate) const STORE: &str = "one node with many keys";
/// The limits of the gRPC stack and of the disk.
const MACHINE: &str = "limits of the machine";
/// A region alone and one with two peers, at half of the throughput of the latter.
pub(crate) const PEERS: &str = "peer regions";

/// Clients of a closed loop, unless their number is the subject.
pub(crate) const CLIENTS: u32 = 64;
pub(crate) const MANY_CLIENTS: u32 = 256;
/// Keys of [`MANY_KEYS`].
pub(crate) const KEY_COUNT: u64 = 1_000_000;
/// Shards of the two sides of [`MANY_SHARDS`].
pub(crate) const SHARD_COUNTS: [u16; 2] = [16, 3];
const LARGE_VALUE_BYTES: u32 = 4096;

/// Measurements that run together, in the order in which they run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(crate) enum Group {
    /// Puts of 1, 64 and 256 clients, CPU of the busiest node, and the counters
    Puts,
    /// p99 of puts in an open loop
    Latency,
    /// Linearizable gets
    Gets,
    /// Puts of 4 KiB
    Large,
    /// Puts with a million keys
    Keys,
    /// 16 shards against 3
    Shards,
    /// `tombolo load`, against the baseline
    Load,
    /// CPU and memory of one node with 10 million keys, against the baseline
    Store,
    /// An echo server, and synced appends; only on request
    Machine,
    /// The effect of peer regions; only on request
    Peers,
}

impl Group {
    /// The groups to measure, in order; if none is requested, those of the table of goals.
    pub(crate) fn select(requested: &[Self]) -> Vec<Self> {
        let is_selected = |group: &Self| match requested {
            [] => !matches!(group, Self::Machine | Self::Peers),
            _ => requested.contains(group),
        };
        Self::value_variants().iter().copied().filter(is_selected).collect()
    }

    /// The parts of the results that this group measures.
    pub(crate) const fn parts(self) -> &'static [&'static str] {
        match self {
            Self::Puts => &[PUTS],
            Self::Latency => &[HIGHEST_RATE, HALF_RATE, HIGH_RATE],
            Self::Gets => &[GETS],
            Self::Large => &[LARGE_VALUES],
            Self::Keys => &[MANY_KEYS],
            Self::Shards => &[MANY_SHARDS],
            Self::Load => &[BULK],
            Self::Store => &[STORE],
            Self::Machine => &[MACHINE],
            Self::Peers => &[PEERS],
        }
    }

    /// The group that measures a part.
    pub(crate) fn of(part: &str) -> Option<Self> {
        Self::value_variants().iter().copied().find(|group| group.parts().contains(&part))
    }

    /// The name on the command line.
    pub(crate) fn name(self) -> String {
        self.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }
}

/// Measures the groups, and records the results in `session`. `keys_max` limits the number of keys.
///
/// # Errors
/// If servers do not start, or no operation of a measurement succeeds. The session then has the
/// results of the groups that were completed.
pub(crate) async fn measure(
    session: &mut Session,
    groups: &[Group],
    keys_max: u64,
) -> anyhow::Result<()> {
    let mut shared = None;
    for &group in groups {
        let completed = session.runs.len();
        let measured = Box::pin(measure_group(session, group, &mut shared, keys_max)).await;
        measured.inspect_err(|_| session.runs.truncate(completed))?;
    }
    Rivals::stop(&mut shared).await
}

/// `shared` has the clusters that consecutive groups use.
async fn measure_group(
    session: &mut Session,
    group: Group,
    shared: &mut Option<Rivals>,
    keys_max: u64,
) -> anyhow::Result<()> {
    use Target::{Etcd, Library, Tombolo};
    if !matches!(group, Group::Puts | Group::Latency | Group::Gets | Group::Large) {
        Rivals::stop(shared).await?;
    }
    let load = session.puts(Tombolo, CLIENTS);
    match group {
        Group::Puts => {
            let rivals = Rivals::running(shared, session, load).await?;
            rivals.compare(session, PUTS, Load { clients: 1, ..load }, &[Tombolo, Etcd]).await?;
            rivals.compare(session, PUTS, load, &[Tombolo, Etcd, Library]).await?;
            let load = Load { clients: MANY_CLIENTS, ..load };
            rivals.compare(session, PUTS, load, &[Tombolo, Etcd]).await
        }
        Group::Latency => {
            let rivals = Rivals::running(shared, session, load).await?;
            let rate = match highest_rate_of_etcd(&session.runs) {
                Some(rate) => rate,
                None => {
                    let load = session.puts(Etcd, MANY_CLIENTS);
                    session.measure_alone(&rivals.etcd, HIGHEST_RATE, 1, load).await?.throughput
                }
            };
            for (part, share) in [(HALF_RATE, 0.5), (HIGH_RATE, 0.8)] {
                rivals.compare(session, part, load.at_rate(rate * share), &[Tombolo, Etcd]).await?;
            }
            Ok(())
        }
        Group::Gets => {
            let rivals = Rivals::running(shared, session, load).await?;
            rivals.compare(session, GETS, load.gets(), &[Tombolo, Etcd, Library]).await
        }
        Group::Large => {
            let rivals = Rivals::running(shared, session, load).await?;
            let load = Load { value_bytes: LARGE_VALUE_BYTES, ..load };
            rivals.compare(session, LARGE_VALUES, load, &[Tombolo, Etcd]).await
        }
        Group::Keys => {
            let load = Load { keys: KEY_COUNT.min(keys_max), ..load };
            let rivals = Rivals::running(shared, session, load).await?;
            rivals.compare(session, MANY_KEYS, load, &[Library, Etcd]).await
        }
        Group::Shards => measure_shards(session, load).await,
        Group::Load => bulk::measure(session).await,
        Group::Store => store::measure(session, keys_max).await,
        Group::Machine => measure_machine(session).await,
        Group::Peers => measure_peers(session, load).await,
    }
}

/// A cluster of each database.
struct Rivals {
    tombolo: Servers,
    etcd: Servers,
}

impl Rivals {
    /// The running clusters, or else new ones with all keys of `load`.
    async fn running<'a>(
        shared: &'a mut Option<Self>,
        session: &Session,
        load: Load,
    ) -> anyhow::Result<&'a Self> {
        if let Some(rivals) = shared.take() {
            return Ok(shared.insert(rivals));
        }
        let environment = &session.environment;
        let (tombolo, etcd) = tokio::try_join!(
            environment.start_tombolo(session.options.shards, 1),
            environment.start_etcd()
        )?;
        session.store_keys(&tombolo, load).await?;
        session.store_keys(&etcd, Load { target: Target::Etcd, ..load }).await?;
        Ok(shared.insert(Self { tombolo, etcd }))
    }

    /// Measures `load` with each target in every round.
    async fn compare(
        &self,
        session: &mut Session,
        part: &str,
        load: Load,
        targets: &[Target],
    ) -> anyhow::Result<()> {
        for (round, &target) in session.options.turns(targets) {
            let servers = if target == Target::Etcd { &self.etcd } else { &self.tombolo };
            session.measure_alone(servers, part, round, Load { target, ..load }).await?;
        }
        Ok(())
    }

    async fn stop(shared: &mut Option<Self>) -> anyhow::Result<()> {
        let Some(Self { tombolo, etcd }) = shared.take() else { return Ok(()) };
        etcd.stop().await?;
        tombolo.stop().await
    }
}

/// etcd's median throughput with the number of clients at which that is highest.
fn highest_rate_of_etcd(runs: &[Run]) -> Option<f64> {
    let closed_loops = || {
        let is_put = |run: &&Run| run.op == Operation::Put && run.part == PUTS;
        runs.iter().filter(is_put).filter(|run| run.target == Target::Etcd)
    };
    let with = |clients| closed_loops().filter(move |run| run.clients == clients);
    closed_loops()
        .filter_map(|run| median(with(run.clients).map(|run| run.throughput)))
        .max_by(f64::total_cmp)
}

/// Both clusters are new, so that neither has more to compact.
async fn measure_shards(session: &mut Session, load: Load) -> anyhow::Result<()> {
    let mut clusters = Vec::new();
    for shards in SHARD_COUNTS {
        let servers = session.environment.start_tombolo(Some(shards), 1).await?;
        session.store_keys(&servers, load).await?;
        clusters.push(servers);
    }
    for (round, servers) in session.options.turns(&clusters) {
        session.measure_alone(servers, MANY_SHARDS, round, load).await?;
    }
    Servers::stop_all(clusters).await
}

async fn measure_machine(session: &mut Session) -> anyhow::Result<()> {
    let echo = session.environment.start_echo().await?;
    for (round, &clients) in session.options.turns(&[1, CLIENTS, MANY_CLIENTS]) {
        let load = session.puts(Target::Echo, clients);
        session.measure(&echo, MACHINE, round, load).await?;
    }
    echo.stop().await?;
    for round in 1..=session.options.rounds {
        let load = session.puts(Target::Disk, 1);
        session.show_progress(MACHINE, round, load);
        let data = session.environment.data.clone();
        let run = tokio::task::spawn_blocking(move || disk::measure(&data, MACHINE, round, load));
        session.runs.push(run.await??);
    }
    Ok(())
}

/// Compares a region alone with the first of three.
async fn measure_peers(session: &mut Session, load: Load) -> anyhow::Result<()> {
    let alone = session.environment.start_tombolo(session.options.shards, 1).await?;
    let joined = session.environment.start_tombolo(session.options.shards, 3).await?;
    for round in 1..=session.options.rounds {
        let rate = session.measure_alone(&joined, PEERS, round, load).await?.throughput / 2.0;
        let load = load.at_rate(rate);
        session.show_progress(PEERS, round, load);
        let run =
            visibility::measure(&session.environment.data, &joined, PEERS, round, load).await?;
        session.runs.push(run);
        session.measure_alone(&alone, PEERS, round, load).await?;
    }
    Servers::stop_all([joined, alone]).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requested_groups_run_once_and_in_their_own_order() {
        let requested = [Group::Peers, Group::Large, Group::Puts, Group::Large];
        assert_eq!(Group::select(&requested), [Group::Puts, Group::Large, Group::Peers]);
        assert_eq!(Group::select(&[]).last(), Some(&Group::Store));
    }

    #[test]
    fn the_highest_rate_is_a_median_of_etcd() {
        let run = |(target, clients, throughput)| Run {
            throughput,
            ..Run::new(PUTS, 1, Load::puts(target, clients, 1))
        };
        let etcd = [(64, 50.0), (64, 60.0), (64, 999.0), (256, 70.0), (256, 80.0), (256, 90.0)];
        let mut runs = etcd.map(|(clients, rate)| run((Target::Etcd, clients, rate))).to_vec();
        runs.push(run((Target::Tombolo, 1, 5000.0)));

        assert_eq!(highest_rate_of_etcd(&runs), Some(80.0));
        assert_eq!(highest_rate_of_etcd(&[]), None);
    }
}
