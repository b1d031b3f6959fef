//! The pauses and reports of `--wait` while shards move or split.

use std::{io::Write, time::Duration};

use tokio::time::Instant;
use tombolo_text::printable;

use crate::{connection::Connection, io::Io};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Default of `--timeout` with `--wait`.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(3600);

pub(super) struct Waiting {
    began_at: Instant,
    timeout: Duration,
    reported: Vec<String>,
}

impl Waiting {
    pub(super) fn new(connection: &Connection) -> Self {
        Self::with_timeout(connection.timeout.unwrap_or(DEFAULT_TIMEOUT))
    }

    pub(super) fn with_timeout(timeout: Duration) -> Self {
        Self { began_at: Instant::now(), timeout, reported: Vec::new() }
    }

    /// Prints the lines that the last report did not have.
    pub(super) fn report(&mut self, lines: Vec<String>, io: &mut Io) -> std::io::Result<()> {
        for line in lines.iter().filter(|line| !self.reported.contains(*line)) {
            writeln!(io.err, "{}", printable(line))?;
        }
        self.reported = lines;
        Ok(())
    }

    /// Pauses before the next poll. If the time is up, names the command that shows the progress, and
    /// returns false.
    pub(super) async fn pause(&self, command: &str, io: &mut Io) -> std::io::Result<bool> {
        if self.began_at.elapsed() >= self.timeout {
            writeln!(
                io.err,
                "the change continues in the background: run `tombolo {command}` to follow it"
            )?;
            return Ok(false);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        Ok(true)
    }
}
