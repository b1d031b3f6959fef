//! Compares servers, or settings of one, under the same load: in turns, or at the same time.
//!
//! Not here: the comparisons that have a name (`presets`).

use anyhow::{Context, ensure};
use clap::Args;
use futures::future::try_join_all;
use tombolo_bench::TargetKind;

use crate::quantity::{self, Quantity};
use crate::run::{Load, Operation, Run, Target};
use crate::servers::{Cluster, Servers};
use crate::session::Session;
use crate::variant::Variant;
use crate::{idle, report};

const QUANTITIES: [Quantity; 16] = [
    quantity::THROUGHPUT,
    quantity::P50,
    quantity::P99,
    quantity::CPU,
    quantity::BUSIEST_CPU,
    quantity::GENERATOR_CPU,
    quantity::RELATIVE_CPU,
    quantity::MEMORY,
    quantity::PUTS_IN_ENTRY,
    quantity::SYNCS,
    quantity::APPENDS,
    quantity::EMPTY_APPENDS,
    quantity::CONTEXT_SWITCHES,
    quantity::READS_AND_WRITES,
    quantity::WRITTEN_KEYS,
    quantity::CACHE_MISSES,
];

/// The two sides, and the load.
#[derive(Clone, Debug, Args)]
pub(crate) struct VersusArgs {
    /// How side A differs from the default server: the path of a program, `baseline`, a
    /// configuration key as in raft.balance=false, or a variable as in TOKIO_WORKER_THREADS=1;
    /// can be repeated
    #[arg(short, value_name = "CHANGE")]
    a: Vec<String>,
    /// The same for side B
    #[arg(short, value_name = "CHANGE")]
    b: Vec<String>,
    /// `tombolo` for gRPC calls, or `library`
    #[arg(long, value_enum, hide_possible_values = true, default_value_t = TargetKind::Tombolo)]
    target: TargetKind,
    /// Operation to measure
    #[arg(long, value_enum, default_value_t = Operation::Put)]
    op: Operation,
    /// Number of clients [default: 64; with --rate, 1024]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=65_536))]
    clients: Option<u32>,
    /// Calls per second, in an open loop
    #[arg(long, value_name = "CALLS", value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    rate: Option<u32>,
    /// Size of each value
    #[arg(long, value_name = "BYTES", default_value_t = 256, value_parser = clap::value_parser!(u32).range(1..=1 << 20))]
    value_bytes: u32,
    /// Number of keys, which are stored first
    #[arg(long, value_name = "N", default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..=1_000_000_000))]
    keys: u64,
}

impl VersusArgs {
    /// Runs all rounds, and returns the table.
    ///
    /// # Errors
    /// As [`measure`].
    pub(crate) async fn measure(&self, session: &mut Session) -> anyhow::Result<String> {
        let load = self.load(session)?;
        measure(session, &[Side::changed(&self.a), Side::changed(&self.b)], &[load]).await
    }

    fn load(&self, session: &Session) -> anyhow::Result<Load> {
        ensure!(self.target != TargetKind::Etcd, "--target is `tombolo` or `library`");
        let is_library = self.target == TargetKind::Library;
        let target = if is_library { Target::Library } else { Target::Tombolo };
        let load = session.puts(target, crate::comparison::CLIENTS);
        let load = self.rate.map_or(load, |rate| load.at_rate(rate.into()));
        let Self { op, value_bytes, keys, .. } = *self;
        Ok(Load { op, value_bytes, keys, clients: self.clients.unwrap_or(load.clients), ..load })
    }
}

/// One of the clusters to compare.
#[derive(Clone, Debug)]
pub(crate) struct Side {
    pub(crate) name: String,
    /// As for [`Variant::parse`].
    pub(crate) changes: Vec<String>,
    pub(crate) cluster: Cluster,
    /// Whether the CPU time of puts includes the flushes and compactions after them.
    pub(crate) counts_flushes: bool,
    /// Whether it runs at the same time as its neighbours that also do. Changes of the machine's speed then
    /// affect them alike, but only their CPU times are meaningful.
    pub(crate) is_concurrent: bool,
    /// Makes its load from the common one.
    pub(crate) load: fn(Load) -> Load,
}

impl Side {
    /// Three nodes of the default server.
    pub(crate) fn named(name: &str) -> Self {
        let (name, cluster) = (name.to_owned(), Cluster::REGION);
        Self {
            name,
            changes: Vec::new(),
            cluster,
            counts_flushes: false,
            is_concurrent: false,
            load: |load| load,
        }
    }

    /// The same with changes, which are also its name.
    pub(crate) fn changed(changes: &[String]) -> Self {
        let name = if changes.is_empty() { "default".to_owned() } else { changes.join(" ") };
        Self { changes: changes.to_vec(), ..Self::named(&name) }
    }

    async fn start(&self, variant: &Variant, session: &Session) -> anyhow::Result<Servers> {
        let cluster = Cluster { shards: session.options.shards, ..self.cluster };
        variant.start(&session.environment, cluster).await
    }

    async fn measure(
        &self,
        session: &Session,
        servers: &Servers,
        round: u32,
        load: Load,
    ) -> anyhow::Result<Run> {
        let load = (self.load)(load);
        let run = Box::pin(session.measure_unrecorded(servers, &self.name, round, load));
        if !self.counts_flushes || load.op == Operation::Get {
            let run = run.await?;
            return idle::wait(servers, idle::MOMENT).await.map(|()| run);
        }
        let (run, cpu_us) = Box::pin(idle::cpu_until_idle(servers, idle::FLUSHED, run)).await?;
        let cpu = cpu_us as f64 / (run.warmup_operations + run.operations) as f64;
        Ok(Run { cpu: Some(cpu), busiest_cpu: None, ..run })
    }
}

/// Runs all rounds of each load. Returns a table for each load and each side but the first, which
/// compares the side with the one before it.
///
/// # Errors
/// If a side is invalid, its servers do not start, or no operation of a measurement succeeds.
pub(crate) async fn measure(
    session: &mut Session,
    sides: &[Side],
    loads: &[Load],
) -> anyhow::Result<String> {
    let variants = sides.iter().map(|side| Variant::parse(&side.changes, &session.environment));
    let variants: Vec<Variant> = variants.collect::<Result<_, _>>()?;
    let mut clusters = Vec::new();
    for (index, (side, variant)) in sides.iter().zip(&variants).enumerate() {
        let started = Box::pin(side.start(variant, session)).await;
        let servers = started.with_context(|| format!("side `{}`", side.name))?;
        if let Some(&load) = loads.first() {
            session.store_keys(&servers, load).await?;
        }
        clusters.push((index, side, servers));
    }
    let groups = Vec::from_iter(
        clusters.chunk_by(|(_, a, _), (_, b, _)| a.is_concurrent && b.is_concurrent),
    );
    let mut tables = String::new();
    for &load in loads {
        let mut runs = vec![Vec::new(); sides.len()];
        for (round, group) in session.options.turns(&groups) {
            let each =
                group.iter().map(|(_, side, servers)| side.measure(session, servers, round, load));
            let measured = try_join_all(each).await?;
            for ((index, ..), run) in group.iter().zip(measured) {
                session.runs.push(run.clone());
                runs[*index].push(run);
            }
        }
        tables.extend(runs.windows(2).map(|pair| table(&pair[0], &pair[1]) + "\n"));
    }
    Servers::stop_all(clusters.into_iter().map(|(.., servers)| servers)).await?;
    Ok(tables + &report::failures(&session.runs))
}

/// The medians of two sides, and the ratios of their rounds.
pub(crate) fn table(a: &[Run], b: &[Run]) -> String {
    let [a, b] = [a, b].map(|runs| runs.iter().collect::<Vec<_>>());
    let rows = QUANTITIES.into_iter().map(|quantity| {
        let ratio = quantity.ratio(&b, &a);
        let median = ratio.map(|it| format!("{:.2} ×", it.median)).unwrap_or_default();
        let range = ratio.map(report::range).unwrap_or_default();
        [quantity.title(), quantity.show(&a), quantity.show(&b), median, range]
    });
    let table = report::table(["", "A", "B", "B / A", "range"], rows);
    let [a, b] = [&a, &b].map(|runs| {
        format!("{} ({}, {})", runs[0].part, report::load_of(runs), runs[0].target.path())
    });
    format!("A: {a}\nB: {b}\n\n{table}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_names_both_sides_and_divides_runs_of_the_same_round() {
        let runs = |name, target, cpu: [f64; 3]| {
            let run = |(round, cpu)| Run {
                cpu: Some(cpu),
                ..Run::new(name, round, Load::puts(target, 64, 1))
            };
            (1..).zip(cpu).map(run).collect::<Vec<_>>()
        };

        let text = table(
            &runs("old", Target::Tombolo, [10.0, 20.0, 40.0]),
            &runs("new", Target::Http, [20.0, 60.0, 40.0]),
        );

        let names = "A: old (put, 64 clients, gRPC calls)\nB: new (put, 64 clients, HTTP)\n";
        assert!(text.starts_with(names), "{text}");
        assert_eq!(report::cells(&text, "CPU of all"), ["20.0", "40.0", "2.00 ×", "1.00 to 3.00"]);
    }
}
