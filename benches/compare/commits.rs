//! Commits of two keys in one shard, in two shards and in etcd, and transfers that contend for few accounts.

use crate::comparison::{CLIENTS, on_new_cluster};
use crate::run::{Load, Operation, Run, Target};
use crate::session::Session;
use crate::{quantity, report, versus};

const ETCD: &str = "etcd's transactions";
const ONE_SHARD: &str = "one shard";
const TWO_SHARDS: &str = "two shards";
const TRANSFERS: &str = "transfers";
const TRANSFER_CLIENTS: u32 = 16;
const ACCOUNTS: u64 = 4;

/// Runs all rounds, each on new clusters, and returns the tables.
///
/// # Errors
/// If servers do not start, or no operation of a measurement succeeds.
pub(crate) async fn measure(session: &mut Session) -> anyhow::Result<String> {
    for (round, &target) in session.options.turns(&[Target::Etcd, Target::Tombolo]) {
        let puts = session.puts(target, CLIENTS);
        on_new_cluster(session, session.options.shards, puts, async |session, servers| {
            for (part, load) in loads(puts) {
                session.measure_alone(servers, part, round, load).await?;
            }
            Ok(())
        })
        .await?;
    }
    let runs = |part: &str, target| {
        let runs = session.runs.iter().filter(|it| it.part == part && it.target == target);
        Vec::from_iter(runs.cloned())
    };
    let tables = [
        versus::table(&runs(ONE_SHARD, Target::Tombolo), &runs(TWO_SHARDS, Target::Tombolo)),
        versus::table(&runs(ONE_SHARD, Target::Library), &runs(TWO_SHARDS, Target::Library)),
        versus::table(&runs(ETCD, Target::Etcd), &runs(TWO_SHARDS, Target::Tombolo)),
        transfers(&runs(TRANSFERS, Target::Library)),
        report::failures(&session.runs),
    ];
    Ok(tables.join("\n"))
}

/// The parts and loads for the target of `puts`.
fn loads(puts: Load) -> Vec<(&'static str, Load)> {
    let load = |target, op| Load { target, op, ..puts };
    if puts.target == Target::Etcd {
        return vec![(ETCD, load(Target::Etcd, Operation::Commit))];
    }
    let transfer = load(Target::Library, Operation::Transfer);
    vec![
        (ONE_SHARD, load(Target::Tombolo, Operation::Commit)),
        (TWO_SHARDS, load(Target::Tombolo, Operation::CommitAcross)),
        (ONE_SHARD, load(Target::Library, Operation::Commit)),
        (TWO_SHARDS, load(Target::Library, Operation::CommitAcross)),
        (TRANSFERS, Load { clients: TRANSFER_CLIENTS, keys: ACCOUNTS, ..transfer }),
    ]
}

/// Has every round, because a median would hide a client that starves in one.
fn transfers(runs: &[Run]) -> String {
    let header = ["round", "per second", "p99, ms", "least of a client", "most", "failed"];
    let rows = runs.iter().map(|run| {
        [
            run.round.to_string(),
            quantity::THROUGHPUT.show(&[run]),
            quantity::P99.show(&[run]),
            run.per_client.least.to_string(),
            run.per_client.most.to_string(),
            run.errors.to_string(),
        ]
    });
    let table = report::table(header, rows);
    format!("{TRANSFER_CLIENTS} clients transfer among {ACCOUNTS} accounts\n\n{table}")
}
