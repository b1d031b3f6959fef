//! A thread for work that must not delay the writer: filling spare segments with zeros, recycling
//! or deleting old segments, and updating the watermark file.
//!
//! Old segments are released strictly oldest first, so that a crash never leaves a gap in the
//! sequence. If one cannot be released, it is retried before later ones. A file that a reader still
//! has open is deleted instead of reused, and remains readable.

use std::{
    collections::VecDeque,
    fs,
    path::PathBuf,
    sync::{Arc, atomic::AtomicU64, atomic::Ordering},
    time::{Duration, Instant},
};

use parking_lot::{Condvar, Mutex};
use tombolo_files::sync_dir;

use crate::{
    LogError,
    log::Shared,
    metrics::add,
    segment::{self, SegmentFile},
};

/// Maximum delay between the durable state and the watermark file.
const MARK_DELAY: Duration = Duration::from_secs(5);
/// Delay before another attempt to release a segment.
const RETRY_DELAY: Duration = Duration::from_secs(if cfg!(test) { 1 } else { 30 });

#[derive(Default)]
struct State {
    retired: VecDeque<Arc<SegmentFile>>,
    /// After a failure, no segment is released before this time.
    retire_at: Option<Instant>,
    spares: Vec<PathBuf>,
    /// A spare segment is needed: the log has nearly filled its first one.
    fill: bool,
    mark_now: bool,
    mark_due: Option<Instant>,
    stop: bool,
}

#[derive(Default)]
pub(crate) struct Helper {
    state: Mutex<State>,
    wake: Condvar,
    next_spare: AtomicU64,
}

enum Task {
    Retire(Arc<SegmentFile>),
    Fill,
    Mark,
    Stop,
}

impl Helper {
    /// Starts with the spare files of an earlier run.
    pub(crate) fn new(spares: Vec<PathBuf>, next_spare: u64) -> Self {
        let state = State { spares, ..State::default() };
        Self {
            state: Mutex::new(state),
            wake: Condvar::new(),
            next_spare: AtomicU64::new(next_spare),
        }
    }

    pub(crate) fn take_spare(&self) -> Option<PathBuf> {
        let spare = self.state.lock().spares.pop();
        self.wake.notify_one();
        spare
    }

    /// Returns the size of the files without live data: spares, and old segments that are not
    /// recycled yet.
    pub(crate) fn idle_bytes(&self, spare_bytes: u64) -> u64 {
        let state = self.state.lock();
        let retired: u64 = state.retired.iter().map(|segment| segment.capacity).sum();
        retired + state.spares.len() as u64 * spare_bytes
    }

    /// Returns an unused file name for a spare.
    pub(crate) fn spare_path(&self, shared: &Shared) -> PathBuf {
        let number = self.next_spare.fetch_add(1, Ordering::Relaxed);
        shared.dir.join(format!("spare-{number:08}"))
    }

    pub(crate) fn request_spare(&self) {
        let mut state = self.state.lock();
        if !state.fill {
            state.fill = true;
            self.wake.notify_one();
        }
    }

    /// Puts a segment back that could not be released.
    fn requeue(&self, file: Arc<SegmentFile>) {
        let mut state = self.state.lock();
        state.retired.push_front(file);
        state.retire_at = Some(Instant::now() + RETRY_DELAY);
    }

    /// Queues a segment without live entries for release. Must be called oldest first.
    pub(crate) fn retire(&self, file: Arc<SegmentFile>) {
        self.state.lock().retired.push_back(file);
        self.wake.notify_one();
    }

    /// Schedules an update of the watermark file; immediately if `now`.
    pub(crate) fn mark(&self, now: bool) {
        let mut state = self.state.lock();
        let wake = now || state.mark_due.is_none();
        state.mark_now |= now;
        state.mark_due.get_or_insert_with(|| Instant::now() + MARK_DELAY);
        if wake {
            self.wake.notify_one();
        }
    }

    /// Finishes pending work, updates the watermark file, and ends the thread.
    pub(crate) fn stop(&self) {
        self.state.lock().stop = true;
        self.wake.notify_one();
    }

    fn next(&self, spare_segments: usize) -> Task {
        let mut state = self.state.lock();
        loop {
            let now = Instant::now();
            if state.retire_at.is_none_or(|at| at <= now)
                && let Some(file) = state.retired.pop_front()
            {
                state.retire_at = None;
                return Task::Retire(file);
            }
            if state.mark_now || state.mark_due.is_some_and(|due| due <= now) {
                state.mark_now = false;
                state.mark_due = None;
                return Task::Mark;
            }
            if state.stop {
                return Task::Stop;
            }
            // At most one spare is created; the others come from recycling.
            if state.fill && state.spares.is_empty() && spare_segments > 0 {
                return Task::Fill;
            }
            match state.mark_due.into_iter().chain(state.retire_at).min() {
                Some(due) => {
                    self.wake.wait_until(&mut state, due);
                }
                None => self.wake.wait(&mut state),
            }
        }
    }
}

/// The main function of the thread.
pub(crate) fn run(shared: &Shared) {
    let helper = &shared.helper;
    loop {
        match helper.next(shared.config.spare_segments) {
            Task::Retire(file) => {
                if let Err(error) = retire(shared, &file) {
                    tracing::warn!(%error, "cannot release an old segment, retrying");
                    helper.requeue(file);
                }
            }
            Task::Fill => {
                let path = helper.spare_path(shared);
                match segment::create_spare(&path, shared.config.segment_bytes) {
                    Ok(()) => helper.state.lock().spares.push(path),
                    Err(error) => {
                        // The writer will create the next segment itself.
                        tracing::warn!(%error, "cannot create a spare segment");
                        helper.state.lock().fill = false;
                    }
                }
            }
            Task::Mark => {
                if let Err(error) = shared.watermark.raise() {
                    shared.queue.fail(format!("cannot write the watermark file: {error}"));
                }
            }
            Task::Stop => {
                // After a failure, the durable state is unknown, so the file must not change.
                if shared.queue.failed().is_none()
                    && let Err(error) = shared.watermark.raise()
                {
                    tracing::error!(%error, "cannot write the watermark file at close");
                }
                return;
            }
        }
    }
}

fn retire(shared: &Shared, file: &Arc<SegmentFile>) -> Result<(), LogError> {
    let path = &file.path;
    #[cfg(test)]
    shared.faults.before_retire().map_err(LogError::io("recycle", path))?;
    let same_size = file.capacity == shared.config.segment_bytes;
    // The segment list no longer contains the file, so no new reader can open it.
    let unused = Arc::strong_count(file) == 1;
    let wanted = shared.helper.state.lock().spares.len() < shared.config.spare_segments;
    // An earlier attempt may have failed only at the sync.
    if !path.exists() {
        sync_dir(&shared.dir).map_err(LogError::io("delete", path))?;
    } else if unused && same_size && wanted {
        let spare = shared.helper.spare_path(shared);
        fs::rename(path, &spare).map_err(LogError::io("recycle", path))?;
        sync_dir(&shared.dir).map_err(LogError::io("recycle", path))?;
        shared.helper.state.lock().spares.push(spare);
    } else {
        fs::remove_file(path).map_err(LogError::io("delete", path))?;
        sync_dir(&shared.dir).map_err(LogError::io("delete", path))?;
    }
    add(&shared.metrics.recycled_segments, 1);
    Ok(())
}
