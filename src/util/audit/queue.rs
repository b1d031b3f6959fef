//! Events on their way to the thread that writes them.

use std::time::{Duration, Instant, SystemTime};

use parking_lot::{Condvar, Mutex};
use tokio::sync::oneshot;

use crate::{line::Event, log::AuditError};

/// Events that may wait. More are lost.
pub(crate) const EVENTS_MAX: usize = 16_384;
/// This many events are written at once, even if none is urgent.
const BATCH_EVENTS: usize = 4096;

/// An event, and what its sender expects.
pub(crate) enum Entry {
    /// Nothing.
    Plain(Event),
    /// Nothing, and equal events may share a line.
    Denial(Event),
    /// A confirmation with the number of its line.
    Urgent(Event, oneshot::Sender<Result<u64, AuditError>>),
}

#[derive(Default)]
pub(crate) struct Queue {
    state: Mutex<Batch>,
    ready: Condvar,
}

/// What waits in the queue. The thread takes all of it at once.
#[derive(Default)]
pub(crate) struct Batch {
    pub(crate) entries: Vec<(SystemTime, Entry)>,
    has_urgent: bool,
    /// Events that were lost since the previous batch.
    pub(crate) lost: u64,
    /// Whether this is the last batch.
    pub(crate) is_closed: bool,
}

impl Queue {
    /// Adds an event. Returns `false` if it is lost.
    pub(crate) fn push(&self, entry: Entry) -> bool {
        let mut state = self.state.lock();
        let is_urgent = matches!(entry, Entry::Urgent(..));
        if state.is_closed || EVENTS_MAX <= state.entries.len() {
            // The reply to an urgent event tells its sender that it is lost.
            state.lost += u64::from(!is_urgent);
            return false;
        }
        state.entries.push((SystemTime::now(), entry));
        state.has_urgent |= is_urgent;
        if is_urgent || state.entries.len() == BATCH_EVENTS {
            self.ready.notify_one();
        }
        true
    }

    /// Counts an event that was not pushed.
    pub(crate) fn lose(&self) {
        self.state.lock().lost += 1;
    }

    /// Waits until an event is urgent, many wait, or the interval has passed.
    pub(crate) fn take(&self, interval: Duration) -> Batch {
        let deadline = Instant::now() + interval;
        let mut state = self.state.lock();
        while !state.has_urgent && !state.is_closed && state.entries.len() < BATCH_EVENTS {
            if self.ready.wait_until(&mut state, deadline).timed_out() {
                break;
            }
        }
        let next = Batch { is_closed: state.is_closed, ..Batch::default() };
        std::mem::replace(&mut *state, next)
    }

    /// Makes the next batch the last one.
    pub(crate) fn close(&self) {
        self.state.lock().is_closed = true;
        self.ready.notify_one();
    }
}
