//! The comparison with etcd, in groups that can run separately.
//!
//! Invariant: except in `latency` and `peers`, only one cluster is alive at a time, and its runs follow each other
//! without a pause. So the work that it defers, such as trimming and compactions, slows only itself.
//!
//! Not here: tables (`report`), and the groups `latency` and `store`.

use clap::ValueEnum;

use crate::run::{Load, Operation, Run, Target};
use crate::servers::Servers;
use crate::session::Session;
use crate::{disk, latency, progress, store, visibility};

// The parts of the results. Only runs of one part are compared.
pub(crate) const PUTS: &str = "puts";
pub(crate) const GETS: &str = "gets";
const YCSB: &str = "YCSB";
/// The closed loops that find this rate.
pub(crate) const HIGHEST_RATE: &str = "etcd's highest rate";
/// On two cores, higher rates measure the queues for the processors.
pub(crate) const LOW_RATE: &str = "a fifth of etcd's highest rate";
pub(crate) const HALF_RATE: &str = "half of etcd's highest rate";
pub(crate) const HIGH_RATE: &str = "80 % of etcd's highest rate";
const LARGE_VALUES: &str = "large values";
pub(crate) const STORE: &str = "one node with many keys";
const DISK: &str = "limits of the disk";
/// A region alone and one with two peers, at half of the throughput of the latter.
const PEERS: &str = "peer regions";

/// Clients of a closed loop, unless their number is the subject.
pub(crate) const CLIENTS: u32 = 64;
pub(crate) const MANY_CLIENTS: u32 = 256;
const LARGE_VALUE_BYTES: u32 = 4096;
const YCSB_VALUE_BYTES: u32 = 1000;
/// Those that write less come first. The inserts of D come last, because E would have to scan them.
const MIXES: [Operation; 6] = [
    Operation::YcsbC,
    Operation::YcsbB,
    Operation::YcsbF,
    Operation::YcsbA,
    Operation::YcsbE,
    Operation::YcsbD,
];

/// Measurements that run together, in the order in which they run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(crate) enum Group {
    /// Puts of 1, 64 and 256 clients, CPU of the busiest node, and the counters
    Puts,
    /// Linearizable gets
    Gets,
    /// Puts of 4 KiB
    Large,
    /// p99 of puts in an open loop, in alternating windows
    Latency,
    /// The six mixes of YCSB, through the library
    Ycsb,
    /// CPU and memory of one node with 10 million keys, against the baseline
    Store,
    /// Synced appends to a file; only on request
    Disk,
    /// The effect of peer regions; only on request
    Peers,
}

impl Group {
    /// The groups to measure, in order; if none is requested, all but the last two.
    pub(crate) fn select(requested: &[Self]) -> Vec<Self> {
        let is_selected = |group: &Self| match requested {
            [] => !matches!(group, Self::Disk | Self::Peers),
            _ => requested.contains(group),
        };
        Self::value_variants().iter().copied().filter(is_selected).collect()
    }

    /// Whether the group runs on the same clusters as the others of which this is true.
    pub(crate) const fn is_shared(self) -> bool {
        matches!(self, Self::Puts | Self::Gets | Self::Large)
    }

    /// The parts of the results that this group measures.
    pub(crate) const fn parts(self) -> &'static [&'static str] {
        match self {
            Self::Puts => &[PUTS],
            Self::Latency => &[HIGHEST_RATE, LOW_RATE, HALF_RATE, HIGH_RATE],
            Self::Gets => &[GETS],
            Self::Large => &[LARGE_VALUES],
            Self::Ycsb => &[YCSB],
            Self::Store => &[STORE],
            Self::Disk => &[DISK],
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

/// Measures one group, or several shared ones, and records results and failures in `session`. A group
/// that fails leaves no results. `keys_max` limits the number of keys.
pub(crate) async fn measure(session: &mut Session, groups: &[Group], keys_max: u64) {
    let mut groups = groups.to_vec();
    if let Err(error) = Box::pin(try_measure(session, &mut groups, keys_max)).await {
        for group in groups {
            discard(session, group, &error);
        }
    }
}

fn discard(session: &mut Session, group: Group, error: &anyhow::Error) {
    session.runs.retain(|run| !group.parts().contains(&&*run.part));
    session.fail(&format!("group `{}`", group.name()), error);
}

/// Removes a shared group from `groups` if it fails alone.
async fn try_measure(
    session: &mut Session,
    groups: &mut Vec<Group>,
    keys_max: u64,
) -> anyhow::Result<()> {
    let Some(&group) = groups.first() else { return Ok(()) };
    let load = session.puts(Target::Tombolo, CLIENTS);
    match group {
        Group::Puts | Group::Gets | Group::Large => {
            measure_shared(session, groups, load.value_bytes, shared_loads).await
        }
        Group::Latency => latency::measure(session).await,
        Group::Ycsb => measure_shared(session, groups, YCSB_VALUE_BYTES, mixes).await,
        Group::Store => measure_store(session, keys_max).await,
        Group::Disk => measure_disk(session).await,
        Group::Peers => measure_peers(session, load).await,
    }
}

/// Runs `work` on a new cluster for the target of `load`, which has all its keys.
pub(crate) async fn on_new_cluster<T>(
    session: &mut Session,
    shards: Option<u16>,
    load: Load,
    work: impl AsyncFnOnce(&mut Session, &Servers) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let servers = session.start(shards, load).await?;
    let prepared_work = async |servers: &Servers| {
        session.store_keys(servers, load).await?;
        work(session, servers).await
    };
    servers.stop_after(prepared_work).await
}

/// In each round, each side runs those of its `loads` that belong to `groups` on a new cluster.
async fn measure_shared(
    session: &mut Session,
    groups: &mut Vec<Group>,
    value_bytes: u32,
    loads: fn(Load) -> Vec<(&'static str, Load)>,
) -> anyhow::Result<()> {
    for (round, &side) in session.options.turns(&session.sides()) {
        if groups.is_empty() {
            break;
        }
        let load = Load { value_bytes, ..side };
        on_new_cluster(session, session.options.shards, load, async |session, servers| {
            for (part, load) in loads(load) {
                let Some(group) = Group::of(part).filter(|it| groups.contains(it)) else {
                    continue;
                };
                if let Err(error) = session.measure_with_counters(servers, part, round, load).await
                {
                    discard(session, group, &error);
                    groups.retain(|&other| other != group);
                }
            }
            Ok(())
        })
        .await?;
    }
    Ok(())
}

/// The parts and loads of the shared groups for the target of `load`. Light loads come first, so that
/// they do not pay for what heavy ones defer.
fn shared_loads(load: Load) -> Vec<(&'static str, Load)> {
    let library = Load { target: Target::Library, ..load };
    let mut loads = vec![
        (GETS, load.gets()),
        (GETS, library.gets()),
        (PUTS, Load { clients: 1, ..load }),
        (PUTS, load),
        (PUTS, Load { clients: MANY_CLIENTS, ..load }),
        (PUTS, library),
        (LARGE_VALUES, Load { value_bytes: LARGE_VALUE_BYTES, ..load }),
    ];
    loads.retain(|(_, it)| load.target != Target::Etcd || it.target == Target::Etcd);
    loads
}

fn mixes(load: Load) -> Vec<(&'static str, Load)> {
    let target = if load.target == Target::Etcd { Target::Etcd } else { Target::Library };
    MIXES.map(|op| (YCSB, Load { target, op, ..load })).into()
}

/// Uses its own cluster, so that what these puts defer does not slow the open loops.
pub(crate) async fn highest_rate_of_etcd(session: &mut Session) -> anyhow::Result<f64> {
    let load = session.puts(Target::Etcd, CLIENTS);
    on_new_cluster(session, None, load, async |session, servers| {
        let mut highest: f64 = 0.0;
        for clients in [CLIENTS, MANY_CLIENTS] {
            let run = session.measure(servers, HIGHEST_RATE, 1, Load { clients, ..load }).await?;
            highest = highest.max(run.throughput);
        }
        Ok(highest)
    })
    .await
}

/// If the baseline fails, the server's results stay.
async fn measure_store(session: &mut Session, keys_max: u64) -> anyhow::Result<()> {
    for (environment, is_baseline) in session.environment.with_baseline() {
        let side = if is_baseline { "group `store`, baseline" } else { "group `store`" };
        progress::show(side);
        match store::measure(session, &environment, keys_max).await {
            Ok(run) => session.runs.push(Run { is_baseline, ..run }),
            Err(error) if is_baseline => session.fail(side, &error),
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

async fn measure_disk(session: &mut Session) -> anyhow::Result<()> {
    for round in 1..=session.options.rounds {
        let load = session.puts(Target::Disk, 1);
        session.show_progress(DISK, round, load);
        let data = session.environment.data.clone();
        let run = tokio::task::spawn_blocking(move || disk::measure(&data, DISK, round, load));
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
    fn both_sides_run_the_same_loads_in_the_same_order_except_for_the_library() {
        let loads = |target| {
            let all = shared_loads(Load::puts(target, CLIENTS, 1)).into_iter();
            let own = all.filter(|(_, load)| target == Target::Etcd || load.target == target);
            own.map(|(part, load)| (part, load.clients, load.rate)).collect::<Vec<_>>()
        };

        let etcd = loads(Target::Etcd);

        assert_eq!(etcd, loads(Target::Tombolo));
        let parts: Vec<_> = etcd.iter().map(|&(part, ..)| part).collect();
        assert_eq!(parts, [GETS, PUTS, PUTS, PUTS, LARGE_VALUES]);
    }
}
