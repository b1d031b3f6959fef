//! What a put costs a node that has many keys: CPU time, with the compactions that follow, and memory.
//!
//! The region has one node, so there is no replication, and many clients use the library, so that the
//! store dominates. The server and the baseline run one after the other, because the compactions of
//! one would slow the other. Each has one long run: a median of rounds would omit large compactions.

use std::time::Duration;

use tombolo_bench::usage;

use crate::comparison::{MANY_CLIENTS, STORE};
use crate::growth::MANY_KEYS;
use crate::idle;
use crate::run::{self, Load, Run, Target};
use crate::session::Session;

/// A shorter run ends before most compactions start.
const SECONDS_MIN: u32 = 30;
/// Longer than `storage.cleanup_interval`, so that the removal of old changes counts.
const QUIET: Duration = Duration::from_secs(6);

/// Measures the server and the baseline, and records the results in `session`. `keys_max` limits the
/// number of keys.
///
/// # Errors
/// If a server does not start, or no put succeeds.
pub(crate) async fn measure(session: &mut Session, keys_max: u64) -> anyhow::Result<()> {
    let options = session.options;
    let seconds_min = if options.is_quick { 1 } else { SECONDS_MIN };
    let load = Load {
        keys: MANY_KEYS.min(keys_max),
        warmup: 0,
        seconds: (options.rounds * options.seconds).max(seconds_min),
        ..session.puts(Target::Library, MANY_CLIENTS)
    };
    for (environment, is_baseline) in session.environment.with_baseline() {
        let node = environment.start_single_node(options.shards).await?;
        session.store_keys(&node, load).await?;
        idle::wait(&node, QUIET).await?;
        session.show_progress(STORE, 1, load);
        let overwrites = run::measure(&environment.data, &node, STORE, 1, load);
        let (run, cpu_us) = idle::cpu_until_idle(&node, QUIET, overwrites).await?;
        session.runs.push(Run {
            is_baseline,
            cpu: Some(cpu_us as f64 / run.operations as f64),
            busiest_cpu: None,
            memory_bytes: node.pids().into_iter().find_map(usage::peak_memory),
            ..run
        });
        node.stop().await?;
    }
    Ok(())
}
