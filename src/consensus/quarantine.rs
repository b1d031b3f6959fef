//! Excludes a restarted replica from elections for a short time.
//!
//! A leader that serves lease reads relies on its followers' promise not to vote for another
//! candidate until the lease expires. If a restarted follower voted immediately, the old leader
//! would serve stale reads from its lease. So a replica that has a vote or a log, and may therefore
//! have made a promise, rejects `Vote` and `PreVote` and starts no election for 1.25 leases after
//! its start.
//!
//! A node makes promises only if its lease reads are enabled, because the quarantine delays the
//! recovery of a restarted cluster. The settings may have changed with the restart, so a file has
//! the longest promise that may still be in effect. openraft's own wait after a start does neither,
//! so [`crate::log_store`] disables it.
//!
//! Leadership transfers are allowed: the old leader has requested them, and has ended its lease.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use parking_lot::Mutex;
use tokio::time::Instant;
use tombolo_files::Access;

use crate::config::millis;
use crate::types::bad_data;

/// The file with the promise, in milliseconds.
const FILE: &str = "promise";

/// Makes `promise` durable in `dir` before it is given. Returns the longest one that this node may
/// have given.
pub(crate) fn record_promise(dir: &Path, promise: Duration) -> io::Result<Duration> {
    let file = dir.join(FILE);
    let earlier = match fs::read_to_string(&file) {
        Ok(text) => text.trim().parse::<u32>().map(|ms| Duration::from_millis(ms.into())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Duration::ZERO),
        Err(error) => return Err(error),
    };
    let damaged = |_| bad_data(format_args!("{}: damaged; delete it", file.display()));
    let earlier = earlier.map_err(damaged)?;
    if earlier < promise {
        write_promise(dir, promise)?;
    }
    Ok(earlier.max(promise))
}

/// Records the shorter `promise` when the `earlier` ones have expired.
pub(crate) async fn shorten_promise(dir: PathBuf, earlier: Duration, promise: Duration) {
    if promise < earlier {
        tokio::time::sleep(length(earlier)).await;
        if let Err(error) = tombolo_tasks::blocking(move || write_promise(&dir, promise)).await {
            tracing::warn!(%error, "cannot record the shorter lease; the next start waits longer");
        }
    }
}

fn write_promise(dir: &Path, promise: Duration) -> io::Result<()> {
    let text = format!("{}\n", millis(promise));
    tombolo_files::replace_own(&dir.join(FILE), text.as_bytes(), Access::Default)
}

/// The length of the quarantine after a promise.
fn length(promise: Duration) -> Duration {
    promise * 5 / 4
}

/// The quarantine of one replica.
#[derive(Debug, Default)]
pub(crate) struct Quarantine {
    until: Mutex<Option<Instant>>,
}

impl Quarantine {
    /// Starts or extends the quarantine, because a promise of this length was forgotten.
    pub(crate) fn start(&self, promise: Duration) {
        let mut until = self.until.lock();
        *until = (*until).max(Some(Instant::now() + length(promise)));
    }

    /// Waits until the quarantine is not in effect.
    pub(crate) async fn wait(&self) {
        while let Some(ends) = self.ends() {
            tokio::time::sleep_until(ends).await;
        }
    }

    /// Returns the end of the quarantine; `None` if it is not in effect.
    pub(crate) fn ends(&self) -> Option<Instant> {
        self.ends_after(Instant::now())
    }

    fn ends_after(&self, now: Instant) -> Option<Instant> {
        let mut until = self.until.lock();
        until.take_if(|until| *until <= now);
        *until
    }

    /// Whether a vote request must be rejected.
    pub(crate) fn rejects(&self, leadership_transfer: bool) -> bool {
        !leadership_transfer && self.ends().is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn votes_are_rejected_for_five_quarters_of_a_lease() {
        let before = Instant::now();
        let quarantine = Quarantine::default();
        quarantine.start(Duration::from_secs(1000));
        let after = Instant::now();

        assert!(quarantine.rejects(false));
        assert!(quarantine.ends_after(before + Duration::from_secs(1249)).is_some());
        assert!(quarantine.ends_after(after + Duration::from_secs(1250)).is_none());
        assert!(!quarantine.rejects(false));
    }

    #[tokio::test]
    async fn a_promise_is_remembered_until_it_has_expired() {
        let dir = tempfile::tempdir().unwrap();
        let (dir, long, short) = (dir.path(), Duration::from_millis(20), Duration::from_millis(5));
        assert_eq!(record_promise(dir, Duration::ZERO).unwrap(), Duration::ZERO);
        assert_eq!(record_promise(dir, long).unwrap(), long);
        for _ in 0..2 {
            assert_eq!(record_promise(dir, short).unwrap(), long);
        }
        shorten_promise(dir.to_owned(), long, short).await;
        assert_eq!(record_promise(dir, Duration::ZERO).unwrap(), short);
    }

    #[test]
    fn a_leadership_transfer_is_allowed() {
        let quarantine = Quarantine::default();
        assert!(!quarantine.rejects(false));
        quarantine.start(Duration::from_secs(1000));
        assert!(!quarantine.rejects(true));
    }
}
