//! The servers' CPU time for a record of `tombolo load`, with the compactions that follow.
//!
//! The server and the baseline each use their own command, and load the same files: one of new keys
//! for each round, back to back. Trimming and compactions belong to no single round, so every round
//! gets the mean CPU time of all.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use rand::distr::Alphanumeric;
use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};
use tokio::process::Command;

use crate::comparison::BULK;
use crate::idle;
use crate::run::{Load, Run, Target};
use crate::servers::{Environment, Servers};
use crate::session::Session;

/// In each round. Enough for several flushes and a compaction.
const RECORDS: u64 = 200_000;
const QUICK_RECORDS: u64 = 20_000;

/// Measures all rounds on a new cluster of `environment`.
///
/// # Errors
/// If servers do not start, or a load fails.
pub(crate) async fn measure(
    session: &Session,
    environment: &Environment,
) -> anyhow::Result<Vec<Run>> {
    let keys = if session.options.is_quick { QUICK_RECORDS } else { RECORDS };
    let load = Load { keys, ..session.puts(Target::Bulk, 1) };
    let rounds = session.options.rounds;
    let directory = tempfile::tempdir_in(&environment.data)?;
    let file = |round: u32| directory.path().join(format!("{round}.tsv"));
    for round in 1..=rounds {
        write_file(&file(round), round, load).with_context(|| file(round).display().to_string())?;
    }
    let load_all = async |servers: &Servers| {
        let mut runs = Vec::new();
        for round in 1..=rounds {
            session.show_progress(BULK, round, load);
            let elapsed = load_file(&environment.tombolo, servers, &file(round)).await?;
            runs.push(Run {
                shards: servers.shards,
                operations: keys,
                throughput: keys as f64 / elapsed.as_secs_f64(),
                ..Run::new(BULK, round, load)
            });
        }
        anyhow::Ok(runs)
    };
    let servers = environment.start_tombolo(session.options.shards, 1).await?;
    let (runs, cpu_us) = servers
        .stop_after(async |servers| {
            idle::cpu_until_idle(servers, idle::SETTLED, load_all(servers)).await
        })
        .await?;
    let cpu = Some(cpu_us as f64 / (keys * u64::from(rounds)) as f64);
    Ok(runs.into_iter().map(|run| Run { cpu, ..run }).collect())
}

/// Syncs the file, so that the disk does not write it during the measurement.
fn write_file(path: &Path, round: u32, load: Load) -> std::io::Result<()> {
    let mut out = BufWriter::new(File::create(path)?);
    write_records(&mut out, round, load)?;
    out.flush()?;
    out.get_ref().sync_all()
}

/// Writes `load.keys` lines of TSV, whose keys follow those of the previous round.
fn write_records(out: &mut impl Write, round: u32, load: Load) -> std::io::Result<()> {
    let mut random = SmallRng::seed_from_u64(round.into());
    let mut value = vec![0; load.value_bytes as usize];
    for number in 0..load.keys {
        value.fill_with(|| random.sample(Alphanumeric));
        write!(out, "bench-{:010}\t", u64::from(round) * load.keys + number)?;
        out.write_all(&value)?;
        writeln!(out)?;
    }
    Ok(())
}

/// Returns how long the command took.
async fn load_file(program: &Path, servers: &Servers, file: &Path) -> anyhow::Result<Duration> {
    let mut command = Command::new(program);
    command.arg("load").arg(file).args(["--format", "tsv"]);
    command.args(["--endpoint", &servers.endpoints.join(",")]);
    let started_at = Instant::now();
    let output = command.stdin(Stdio::null()).kill_on_drop(true).output().await;
    let output = output.with_context(|| format!("cannot run {}", program.display()))?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "`tombolo load` failed: {}", errors.trim_end());
    Ok(started_at.elapsed())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn every_round_has_new_keys_with_values_of_the_requested_size() {
        let load = Load { keys: 10, ..Load::puts(Target::Bulk, 1, 1) };
        let mut text = Vec::new();

        for round in [1, 2] {
            write_records(&mut text, round, load).unwrap();
        }

        let text = String::from_utf8(text).unwrap();
        let records: BTreeMap<_, _> = text.lines().map(|it| it.split_once('\t').unwrap()).collect();
        assert_eq!(records.len(), 20);
        assert!(records.iter().all(|(key, value)| (key.len(), value.len()) == (16, 256)));
    }
}
