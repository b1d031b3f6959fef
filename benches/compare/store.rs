//! What a put costs a node that has many keys: CPU time, with the compactions that follow, and memory.
//!
//! The region has one node, so there is no replication, and many clients use the library, so that the
//! store dominates. The server and the baseline run one after the other, because the compactions of
//! one would slow the other. Each has one long run: a median of rounds would omit large compactions.

use crate::comparison::{MANY_CLIENTS, STORE};
use crate::growth::MANY_KEYS;
use crate::idle;
use crate::run::{self, Load, Run, Target};
use crate::servers::{Cluster, Environment};
use crate::session::Session;
use crate::usage;

/// A shorter run ends before most compactions start.
const SECONDS_MIN: u32 = 30;

/// Measures the server of `environment`. `keys_max` limits the number of keys.
///
/// # Errors
/// If the server does not start, or no put succeeds.
pub(crate) async fn measure(
    session: &Session,
    environment: &Environment,
    keys_max: u64,
) -> anyhow::Result<Run> {
    let options = session.options;
    let seconds_min = if options.is_quick { 1 } else { SECONDS_MIN };
    let load = Load {
        keys: MANY_KEYS.min(keys_max),
        warmup: 0,
        seconds: (options.rounds * options.seconds).max(seconds_min),
        ..session.puts(Target::Library, MANY_CLIENTS)
    };
    let node =
        environment.start(Cluster { shards: options.shards, ..Cluster::SINGLE_NODE }).await?;
    node.stop_after(async |node| {
        session.store_keys(node, load).await?;
        // What storing the keys has left to do is not a cost of the puts.
        idle::wait(node, idle::SETTLED).await?;
        session.show_progress(STORE, 1, load);
        let overwrites = run::measure(&environment.data, node, STORE, 1, load);
        let (run, cpu_us) = idle::cpu_until_idle(node, idle::SETTLED, overwrites).await?;
        Ok(Run {
            cpu: Some(cpu_us as f64 / run.operations as f64),
            busiest_cpu: None,
            memory_bytes: node.pids().into_iter().find_map(usage::peak_memory),
            ..run
        })
    })
    .await
}
