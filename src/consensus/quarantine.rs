//! Excludes a restarted replica from elections for a short time.
//!
//! A leader that serves lease reads relies on its followers' promise not to vote for another
//! candidate until the lease expires. openraft keeps that promise only in memory: a restarted
//! follower would vote immediately, while the old leader still serves reads from its lease. This
//! was reproduced, with stale reads until the lease had expired. So a replica that has a vote or a
//! log, and may therefore have made a promise, rejects `Vote` and `PreVote` and starts no election
//! for 1.25 leases after its start.
//!
//! The quarantine applies only if lease reads are enabled. Without them it would only delay the
//! recovery of a restarted cluster. Hence the one rule for operators: **disable lease reads on all
//! nodes before starting one without them**, or wait one lease between stopping and starting a node
//! while others still have them enabled.
//!
//! Leadership transfers are allowed: the old leader has requested them, and has ended its lease.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The quarantine of one replica.
#[derive(Debug)]
pub(crate) struct Quarantine {
    /// What the replica promises to its leader.
    lease: Duration,
    until: Mutex<Option<Instant>>,
}

impl Quarantine {
    pub(crate) fn new(lease: Duration) -> Self {
        Self { lease, until: Mutex::default() }
    }

    /// Starts a quarantine of 1.25 leases.
    pub(crate) fn start(&self) {
        *self.until.lock() = Some(Instant::now() + self.lease * 5 / 4);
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
        if until.is_some_and(|until| until <= now) {
            *until = None;
        }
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
        let quarantine = Quarantine::new(Duration::from_secs(1000));
        quarantine.start();
        let after = Instant::now();

        assert!(quarantine.rejects(false));
        assert!(quarantine.ends_after(before + Duration::from_secs(1249)).is_some());
        assert!(quarantine.ends_after(after + Duration::from_secs(1250)).is_none());
        assert!(!quarantine.rejects(false));
    }

    #[test]
    fn a_leadership_transfer_is_allowed() {
        let quarantine = Quarantine::new(Duration::from_secs(1000));
        assert!(!quarantine.rejects(false));
        quarantine.start();
        assert!(!quarantine.rejects(true));
    }
}
