//! An offset of the wall clock, for fault tests.
//!
//! `TOMBOLO_CLOCK_OFFSET_FILE` names a file with the offset in milliseconds. The node polls it, so
//! that a test can move the clock of a running node. If the variable names a directory, the node's
//! file in it is `REGION-NODE` (`us-1`), because many nodes are often started from one environment.
//!
//! Invariants:
//! * Without the variable there is no offset. With it, the node logs a warning at start.
//! * An unreadable file is an error at start; later, the last offset stays in force.

use std::{path::PathBuf, sync::Arc, time::Duration};

use anyhow::{Context, bail};
use tombolo_shard::Clock;
use tombolo_tasks::{Failure, Worker};

use crate::config::Config;

pub(crate) const VARIABLE: &str = "TOMBOLO_CLOCK_OFFSET_FILE";
const INTERVAL: Duration = Duration::from_millis(50);
/// Ten years. A larger offset is a mistake.
const OFFSET_MS_MAX: u64 = 10 * 365 * 24 * 3_600_000;

/// The file of one node.
pub(crate) struct OffsetFile {
    path: PathBuf,
    /// A missing file means no offset.
    is_optional: bool,
}

impl OffsetFile {
    /// The node's file and its offset in milliseconds, if the environment variable is set.
    ///
    /// # Errors
    /// If the file is missing or does not contain an offset.
    pub(crate) fn open(
        config: &Config,
        variable: Option<PathBuf>,
    ) -> anyhow::Result<Option<(Self, i64)>> {
        let Some(mut path) = variable else { return Ok(None) };
        let is_optional = path.is_dir();
        if is_optional {
            path.push(format!("{}-{}", config.region, config.node_id));
        }
        let file = Self { path, is_optional };
        let offset_ms =
            file.read().with_context(|| format!("{VARIABLE}: {}", file.path.display()))?;
        tracing::warn!(
            file = %file.path.display(),
            offset_ms,
            "{VARIABLE} can move the wall clock: for tests only"
        );
        Ok(Some((file, offset_ms)))
    }

    fn read(&self) -> anyhow::Result<i64> {
        match tombolo_text::read_text(&self.path, tombolo_text::SMALL_FILE_BYTES_MAX) {
            Ok(text) => parse(&text),
            Err(error) if self.is_optional && error.is_not_found() => Ok(0),
            Err(error) => Err(error.into()),
        }
    }

    /// Moves `clock` whenever the file changes.
    pub(crate) async fn follow(self, clock: Arc<Clock>, mut current_ms: i64, worker: Worker) {
        let mut worker = worker.every(INTERVAL);
        while let Some(pass) = worker.next_pass().await {
            // Blocks only briefly: the file has a few bytes.
            let read = pass.check("read the clock offset", self.read().map_err(Failure::new));
            if let Some(offset_ms) = read.filter(|&it| it != current_ms) {
                tracing::warn!(offset_ms, "{VARIABLE} moved the wall clock");
                current_ms = offset_ms;
                clock.set_offset_ms(offset_ms);
            }
        }
    }
}

fn parse(text: &str) -> anyhow::Result<i64> {
    let text = text.trim();
    let offset_ms: i64 = text
        .parse()
        .ok()
        .with_context(|| format!("invalid offset `{text:.40}`: expected milliseconds"))?;
    if offset_ms.unsigned_abs() > OFFSET_MS_MAX {
        bail!("invalid offset {offset_ms} ms: more than ten years");
    }
    Ok(offset_ms)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use tokio_util::sync::CancellationToken;
    use tombolo_core::NodeId;

    use super::*;

    #[test]
    fn an_offset_is_a_signed_number_of_milliseconds() {
        for (text, offset_ms) in [("0", 0), ("-28800000\n", -28_800_000), (" +250 ", 250)] {
            assert_eq!(parse(text).unwrap(), offset_ms);
        }
        for bad in ["", "8h", "1.5", "--1", "99999999999999999999", "400000000000"] {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }

    #[tokio::test]
    async fn a_running_clock_follows_the_file_and_keeps_the_last_offset() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("offset");
        fs::write(&path, "3600000").unwrap();
        let file = OffsetFile { path: path.clone(), is_optional: false };
        let clock = Arc::new(Clock::new(NodeId(1), 1, Duration::from_millis(500)));
        let machine_us = clock.wall_us();
        let shutdown = CancellationToken::new();
        let worker = tombolo_tasks::Tasks::default().worker("clock offset").until(shutdown.clone());
        let task = tokio::spawn(file.follow(Arc::clone(&clock), 0, worker));
        let wait_for_offset = async |hours: u64| {
            while clock.wall_us().abs_diff(machine_us) / 3_600_000_000 != hours {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        wait_for_offset(1).await;
        fs::write(&path, "invalid").unwrap();
        fs::write(&path, "-28800000").unwrap();
        while clock.wall_us() > machine_us {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        fs::remove_file(&path).unwrap();
        fs::write(&path, "7200000").unwrap();
        wait_for_offset(2).await;
        shutdown.cancel();
        task.await.unwrap();
    }

    #[test]
    fn a_missing_file_in_a_directory_means_no_offset() {
        let dir = tempfile::tempdir().unwrap();
        let missing = OffsetFile { path: dir.path().join("us-1"), is_optional: true };
        assert_eq!(missing.read().unwrap(), 0);
        assert!(OffsetFile { is_optional: false, ..missing }.read().is_err());
    }
}
