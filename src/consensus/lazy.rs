//! Lets followers learn of commits, and apply them, a little later while a group is busy.
//!
//! No acknowledgement waits for a follower to apply. So under load:
//! * The leader holds an append that only announces a commit, because the next entries will carry
//!   that index anyway ([`Announcements`]).
//! * A follower passes the commit index to openraft less often, and so applies longer runs
//!   ([`Commits::defers`]).
//!
//! Invariants:
//! * Neither happens to the first write after a pause, or for a follower whose readers or watchers
//!   have recently waited for entries.
//! * A read on a follower waits for neither timer: the follower expects entries and asks for a read
//!   index, and the leader then releases what it holds. If the follower has just ignored the index,
//!   the read waits for the commit of the entries that came with it.
//! * A held append counts as announced, and for a lease, only when it is sent.

use std::time::Duration;

use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::types::TypeConfig;

/// How long a leader holds an announcement.
const HOLD_MAX: Duration = Duration::from_millis(5);
/// A group is busy if its last two appends with entries were at most this far apart.
const BUSY_GAP_MAX: Duration = Duration::from_millis(20);
/// How often a follower of a busy group applies.
const APPLY_INTERVAL: Duration = Duration::from_millis(20);
/// How long a follower applies at once after a reader has waited.
const EXPECTED_FOR: Duration = Duration::from_secs(2);

type Request = AppendEntriesRequest<TypeConfig>;

fn commit_index(request: &Request) -> u64 {
    request.leader_commit.map_or(0, |commit| commit.index)
}

/// Who waits for the commits of a group on this node.
#[derive(Debug, Default)]
pub(crate) struct Commits {
    /// On a leader: the highest index that a follower has been told to wait for.
    requested: watch::Sender<u64>,
    follower: Mutex<Follower>,
}

#[derive(Debug, Default)]
struct Follower {
    expected_until: Option<Instant>,
    deferred_until: Option<Instant>,
    deferred: u64,
}

impl Commits {
    /// Releases the announcements of this leader until they cover `index`.
    pub(crate) fn request(&self, index: u64) {
        self.requested.send_if_modified(|requested| {
            let is_higher = *requested < index;
            *requested = index.max(*requested);
            is_higher
        });
    }

    /// Records that a reader or watcher of this follower waits for entries. Returns whether they
    /// were expected already.
    pub(crate) fn expect(&self) -> bool {
        let now = Instant::now();
        Some(now) < self.follower.lock().expected_until.replace(now + EXPECTED_FOR)
    }

    pub(crate) fn are_expected(&self) -> bool {
        self.follower.lock().expected_until.is_some_and(|until| Instant::now() < until)
    }

    /// Whether this follower ignores the commit index of an append. It does so only if the append
    /// has entries that are not committed yet, so that another one will follow.
    pub(crate) fn defers(&self, request: &Request) -> bool {
        if request.entries.last().is_none_or(|last| last.log_id.index <= commit_index(request)) {
            return false;
        }
        let (mut follower, now) = (self.follower.lock(), Instant::now());
        let defers = Some(now) < follower.deferred_until && follower.expected_until <= Some(now);
        if !defers {
            follower.deferred_until = Some(now + APPLY_INTERVAL);
        }
        follower.deferred += u64::from(defers);
        defers
    }

    /// The number of appends whose commit index this follower has ignored.
    pub(crate) fn deferred(&self) -> u64 {
        self.follower.lock().deferred
    }
}

/// The appends without entries to one follower.
pub(crate) struct Announcements {
    requested: watch::Receiver<u64>,
    /// The index in the last one that was sent. The follower may ignore that in other appends.
    sent: u64,
    /// With the time at which it is sent.
    held: Option<(Request, Instant)>,
    entries_sent_at: Option<Instant>,
    is_busy: bool,
}

impl Announcements {
    pub(crate) fn new(commits: &Commits) -> Self {
        let requested = commits.requested.subscribe();
        Self { requested, sent: 0, held: None, entries_sent_at: None, is_busy: false }
    }

    /// Takes the next append, which replaces a held one. Returns it if it is to be sent now.
    pub(crate) fn offer(&mut self, request: Request, may_hold: bool) -> Option<Request> {
        let (held, now) = (self.held.take(), Instant::now());
        if !request.entries.is_empty() {
            let last = self.entries_sent_at.replace(now);
            self.is_busy = last.is_some_and(|last| now - last <= BUSY_GAP_MAX);
            return Some(request);
        }
        self.held = Some((request, held.map_or(now + HOLD_MAX, |(_, until)| until)));
        if may_hold && self.is_busy { None } else { self.take() }
    }

    /// Returns the held append when it must be sent. Cancel safe.
    pub(crate) async fn released(&mut self) -> Request {
        if let Some((_, until)) = self.held {
            let sent = self.sent;
            let is_requested = self.requested.wait_for(|requested| sent < *requested);
            let _ = tokio::time::timeout_at(until, is_requested).await;
        }
        match self.take() {
            Some(request) => request,
            None => std::future::pending().await,
        }
    }

    /// Returns the held append, to send it now.
    pub(crate) fn take(&mut self) -> Option<Request> {
        let (request, _) = self.held.take()?;
        self.sent = commit_index(&request);
        Some(request)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use openraft::EntryPayload;

    use super::*;
    use crate::types::{Entry, Vote, log_id};

    fn append(entry: Option<u64>, commit: u64) -> Request {
        let entry =
            entry.map(|it| Entry { log_id: log_id(1, 1, it), payload: EntryPayload::Blank });
        let (entries, leader_commit) = (entry.into_iter().collect(), Some(log_id(1, 1, commit)));
        Request { vote: Vote::new_committed(1, 1), prev_log_id: None, entries, leader_commit }
    }

    /// The announcements of a leader that has just sent entries 1 and 2.
    fn busy(commits: &Commits) -> Announcements {
        let mut leader = Announcements::new(commits);
        assert!(leader.offer(append(Some(1), 0), true).is_some());
        assert!(leader.offer(append(None, 1), true).is_some(), "the first write after a pause");
        assert!(leader.offer(append(Some(2), 1), true).is_some());
        leader
    }

    #[tokio::test(start_paused = true)]
    async fn a_busy_leader_holds_announcements_until_the_next_entries_or_for_a_short_time() {
        let commits = Commits::default();
        let mut leader = busy(&commits);
        assert!(leader.offer(append(None, 2), true).is_none());
        assert!(leader.offer(append(Some(3), 2), true).is_some());
        assert!(leader.take().is_none(), "the entries have replaced it");

        let begun = Instant::now();
        assert!(leader.offer(append(None, 2), true).is_none());
        tokio::time::sleep(HOLD_MAX / 2).await;
        assert!(leader.offer(append(None, 3), true).is_none());
        assert_eq!(commit_index(&leader.released().await), 3);
        assert_eq!(begun.elapsed(), HOLD_MAX);

        assert!(leader.offer(append(None, 3), false).is_some(), "the follower has readers");
    }

    #[tokio::test(start_paused = true)]
    async fn a_busy_follower_applies_at_intervals_and_whenever_no_other_append_must_follow() {
        let follower = Commits::default();
        assert!(!follower.defers(&append(Some(1), 0)));
        assert!(follower.defers(&append(Some(2), 1)));
        assert!(!follower.defers(&append(None, 2)) && !follower.defers(&append(Some(3), 3)));
        tokio::time::sleep(APPLY_INTERVAL).await;
        assert!(!follower.defers(&append(Some(4), 3)));
        assert!(follower.defers(&append(Some(5), 4)));
        assert_eq!(follower.deferred(), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn a_read_on_a_follower_waits_for_neither_timer() {
        for is_requested_first in [false, true] {
            let (commits, follower) = (Commits::default(), Commits::default());
            let mut leader = busy(&commits);
            assert!(!follower.defers(&append(Some(1), 0)));
            assert!(follower.defers(&append(Some(2), 1)));

            assert!(!follower.expect() && follower.expect());
            if is_requested_first {
                commits.request(2);
            }
            assert!(leader.offer(append(None, 2), true).is_none());
            if !is_requested_first {
                assert!(leader.released().now_or_never().is_none());
                commits.request(2);
            }
            assert_eq!(leader.released().now_or_never().map(|it| commit_index(&it)), Some(2));
            assert!(follower.are_expected() && !follower.defers(&append(Some(3), 2)));

            assert!(leader.offer(append(None, 3), true).is_none());
            assert!(leader.released().now_or_never().is_none(), "nobody waits for this one");
            tokio::time::sleep(EXPECTED_FOR).await;
            assert!(!follower.are_expected());
        }
    }
}
