//! The commits of one acquisition of a lock.

use super::lost;
use crate::commit::CommitOutcome;
use crate::error::{Error, Result};
use crate::keyspace::Keyspace;
use crate::types::Dot;
use bytes::Bytes;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

/// The pause after a failed renewal or release.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(100);
pub(super) const REPLACED: &str = "its key has expired, or was deleted or replaced";
/// The end of the key of a lock across regions.
pub(super) const GLOBAL: &str = "@*";
/// The low bits of a fencing number are the sequence number; the incarnation is above them.
const SEQ_BITS: u32 = 48;

/// The key of a lock, and its value during one acquisition.
#[derive(Clone, Debug)]
pub(super) struct Lease {
    pub(super) keys: Keyspace,
    pub(super) key: Bytes,
    pub(super) value: Bytes,
    pub(super) ttl: Duration,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Grant {
    pub(super) fencing_number: u64,
    /// When the last confirmed write was sent.
    pub(super) sent: Instant,
}

#[derive(Clone, Debug)]
pub(super) enum State {
    HeldUntil(Instant),
    Lost(Error),
}

impl Lease {
    /// Takes the lock if it is free. Safe to repeat.
    pub(super) async fn take(self) -> Result<Grant> {
        let mut sent = Instant::now();
        let commit = self.keys.commit().check_absent(&self.key);
        let outcome = commit.put_for(&self.key, &self.value, self.ttl).await?;
        let Some(written) = outcome.results.first() else {
            let value = holder(&outcome);
            let holder = String::from_utf8_lossy(&value[..value.len().min(200)]);
            let text = format!("the lock is held by {}", tombolo_text::printable(&holder));
            return Err(Error::refused("LOCK_HELD", text));
        };
        // The acquisition was slow, as during an election.
        if sent.elapsed() > self.ttl / 3 {
            sent = Instant::now();
            if !self.renew().await?.committed || self.held_until(sent) <= Instant::now() {
                return Err(lost("it expired before the region confirmed it"));
            }
        }
        Ok(Grant { fencing_number: fencing_number(written.dot)?, sent })
    }

    pub(super) fn held_until(&self, sent: Instant) -> Instant {
        sent + self.ttl * 2 / 3
    }

    async fn renew(&self) -> Result<CommitOutcome> {
        let commit = self.keys.commit().check_value(&self.key, &self.value);
        commit.put_for(&self.key, &self.value, self.ttl).await
    }

    /// Returns whether the key still had this lease's value.
    pub(super) async fn release(&self) -> Result<bool> {
        let commit = self.keys.commit().check_value(&self.key, &self.value);
        Ok(commit.delete(&self.key).await?.committed)
    }

    pub(super) async fn renew_until_lost(
        &self,
        mut sent: Instant,
        state: &watch::Sender<State>,
    ) -> Error {
        loop {
            let (until, mut cause) = (self.held_until(sent), "no answer".to_owned());
            sleep_until(sent + self.ttl / 6).await;
            let attempts = async {
                loop {
                    let sent = Instant::now();
                    match self.renew().await {
                        Ok(outcome) => return outcome.committed.then_some(sent),
                        Err(error) => cause = error.to_string(),
                    }
                    sleep(RETRY_PAUSE).await;
                }
            };
            sent = match timeout_at(until, attempts).await {
                // After `until`, the holder may have been told that the lock is lost.
                Ok(Some(sent)) if Instant::now() < until => sent,
                Ok(None) => return lost(REPLACED),
                Ok(Some(_)) | Err(_) => {
                    return lost(&format!("it was not renewed in time: {cause}"));
                }
            };
            state.send_replace(State::HeldUntil(self.held_until(sent)));
        }
    }
}

/// The value that has failed the check; empty if there is none.
fn holder(outcome: &CommitOutcome) -> Bytes {
    let mut versions = outcome.failed.iter().flat_map(|check| &check.versions);
    versions.next().map(|it| it.value.clone()).unwrap_or_default()
}

/// The number that the server has encoded in the dot of an acquisition.
fn fencing_number(dot: Dot) -> Result<u64> {
    let earlier_incarnations = u64::from(dot.incarnation.saturating_sub(1));
    if dot.seq >> SEQ_BITS != 0 || earlier_incarnations >> (63 - SEQ_BITS) != 0 {
        return Err(Error::protocol(format!("the dot {dot} does not fit into a fencing number")));
    }
    Ok(earlier_incarnations << SEQ_BITS | dot.seq)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_later_incarnation_has_higher_fencing_numbers_and_none_overflows() {
        let number = |incarnation, seq| fencing_number(Dot { region: 1, incarnation, seq }).ok();
        assert_eq!(number(1, 7), Some(7));
        assert!(number(1, (1 << 48) - 1).unwrap() < number(2, 1).unwrap());
        assert_eq!(number(1 << 15, (1 << 48) - 1), Some(u64::MAX >> 1));
        assert_eq!((number(1, 1 << 48), number((1 << 15) + 1, 1)), (None, None));
    }
}
