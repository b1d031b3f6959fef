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
use tombolo_encryption::Keyring;
use tombolo_files::{if_found, sync_dir};

use crate::{
    LogError,
    log::Shared,
    metrics::add,
    renewal::has_only_key,
    segment::{self, SegmentFile},
};

/// Maximum delay between the durable state and the watermark file.
const MARK_DELAY: Duration = Duration::from_secs(5);
/// Delay before another attempt to release a segment.
const RETRY_DELAY: Duration = Duration::from_secs(if cfg!(test) { 1 } else { 30 });
/// How long the log counts as busy. It would then fill a short segment before a spare is ready.
const BUSY_TIME: Duration = Duration::from_secs(10);

/// A spare is filled in steps of this size, with pauses this many times as long as the step. All at
/// once, it would delay the syncs of the log by tens of milliseconds.
pub(crate) const FILL_STEP_BYTES: u64 = 512 << 10;
const FILL_PAUSE_FACTOR: u32 = 8;

#[derive(Default)]
struct State {
    retired: VecDeque<Arc<SegmentFile>>,
    /// Whether the thread has taken a segment from `retired`, and is not done with it.
    is_retiring: bool,
    /// After a failure, no segment is released before this time.
    retire_at: Option<Instant>,
    spares: Vec<PathBuf>,
    /// Former spares and segments, which may have erased entries, until they are deleted or wiped.
    discarded: Vec<PathBuf>,
    /// Segments before this one are not recycled as they are.
    recycle_from: u32,
    /// A spare segment is needed: the log has filled a part of its first one.
    fill: bool,
    /// The current segment is so full that the spare must be filled without pauses.
    is_urgent: bool,
    busy_until: Option<Instant>,
    mark_now: bool,
    mark_due: Option<Instant>,
    stop: bool,
}

impl State {
    fn take_due_mark(&mut self, now: Instant) -> bool {
        let is_due = self.mark_now || self.mark_due.is_some_and(|due| due <= now);
        if is_due {
            (self.mark_now, self.mark_due) = (false, None);
        }
        is_due
    }
}

#[derive(Default)]
pub(crate) struct Helper {
    state: Mutex<State>,
    wake: Condvar,
    next_spare: AtomicU64,
    /// Locked while discarded files are cleared. Erasures can run at the same time.
    clearing: Mutex<()>,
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
            clearing: Mutex::default(),
        }
    }

    pub(crate) fn take_spare(&self) -> Option<PathBuf> {
        let spare = self.state.lock().spares.pop();
        self.wake.notify_one();
        spare
    }

    /// Discards the spares, and ends the recycling of segments before `recycle_from`. No spare is created
    /// until the next request.
    pub(crate) fn discard_spares(&self, recycle_from: u32) {
        let mut state = self.state.lock();
        let old = std::mem::take(&mut state.spares);
        state.discarded.extend(old);
        state.recycle_from = recycle_from;
        state.fill = false;
    }

    /// Deletes the discarded files, but wipes one if the log has no spare. Returns false if a segment may be
    /// about to be discarded.
    pub(crate) fn clear_discarded(&self, shared: &Shared) -> Result<bool, LogError> {
        let _clearing = self.clearing.lock();
        let (discarded, is_retiring) = {
            let state = self.state.lock();
            (state.discarded.clone(), state.is_retiring)
        };
        let active_key = shared.keyring.as_ref().map(Keyring::active_key);
        for path in discarded {
            let needs_spare = self.state.lock().spares.is_empty();
            let bytes = shared.config.segment_bytes;
            // A file that cannot be wiped may be damaged.
            let is_wiped = needs_spare
                && active_key.is_none_or(|key| has_only_key(&path, key))
                && segment::wipe_spare(&shared.dir, &path, bytes, FILL_STEP_BYTES).is_ok();
            if !is_wiped {
                for name in [path.clone(), path.with_extension("tmp")] {
                    if_found(fs::remove_file(&name)).map_err(LogError::io("delete", &name))?;
                }
            }
            let mut state = self.state.lock();
            state.discarded.retain(|other| *other != path);
            state.spares.extend(is_wiped.then_some(path));
        }
        Ok(!is_retiring)
    }

    /// Notes that the log has received several MiB since the last call.
    pub(crate) fn note_log_busy(&self) {
        self.state.lock().busy_until = Some(Instant::now() + BUSY_TIME);
    }

    pub(crate) fn is_log_busy(&self) -> bool {
        self.state.lock().busy_until.is_some_and(|until| Instant::now() < until)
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

    pub(crate) fn request_spare(&self, is_urgent: bool) {
        let mut state = self.state.lock();
        if !state.fill || state.is_urgent != is_urgent {
            (state.fill, state.is_urgent) = (true, is_urgent);
            self.wake.notify_one();
        }
    }

    /// Pauses after a step of filling a spare, unless it is needed soon or other work waits.
    /// Returns whether the caller must update the watermark file.
    fn pause_filling(&self, step: Duration) -> bool {
        let mut state = self.state.lock();
        let may_wait = |state: &mut State| !(state.is_urgent || state.stop || state.mark_now);
        self.wake.wait_while_for(&mut state, may_wait, step * FILL_PAUSE_FACTOR);
        state.take_due_mark(Instant::now())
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
        state.is_retiring = false;
        loop {
            let now = Instant::now();
            if state.retire_at.is_none_or(|at| at <= now)
                && let Some(file) = state.retired.pop_front()
            {
                (state.retire_at, state.is_retiring) = (None, true);
                return Task::Retire(file);
            }
            if state.take_due_mark(now) {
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
                let bytes = shared.config.segment_bytes;
                let pause = |step| {
                    if helper.pause_filling(step) {
                        mark(shared);
                    }
                };
                match segment::create_spare_in_steps(&path, bytes, FILL_STEP_BYTES, pause) {
                    Ok(()) => helper.state.lock().spares.push(path),
                    Err(error) => {
                        // The writer will create the next segment itself.
                        tracing::warn!(%error, "cannot create a spare segment");
                        helper.state.lock().fill = false;
                    }
                }
            }
            Task::Mark => mark(shared),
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

fn mark(shared: &Shared) {
    if let Err(error) = shared.watermark.raise() {
        shared.queue.fail(format!("cannot write the watermark file: {error}"));
    }
}

fn retire(shared: &Shared, file: &Arc<SegmentFile>) -> Result<(), LogError> {
    let path = &file.path;
    #[cfg(test)]
    shared.faults.before_retire().map_err(LogError::io("recycle", path))?;
    let same_size = file.capacity == shared.config.segment_bytes;
    let active_key = shared.keyring.as_ref().map(Keyring::active_key);
    let same_key = file.data_key() == active_key;
    // The segment list no longer contains the file, so no new reader can open it.
    let unused = Arc::strong_count(file) == 1;
    let wanted = {
        let state = shared.helper.state.lock();
        // An erasure wipes an older segment, if it has no other file for that.
        let is_only_file = state.spares.is_empty() && state.discarded.is_empty();
        state.spares.len() < shared.config.spare_segments
            && (state.recycle_from <= file.seq || is_only_file)
    };
    // An earlier attempt may have failed only at the sync.
    if !path.exists() {
        sync_dir(&shared.dir).map_err(LogError::io("delete", path))?;
    } else if unused && same_size && same_key && wanted {
        let spare = shared.helper.spare_path(shared);
        fs::rename(path, &spare).map_err(LogError::io("recycle", path))?;
        let synced = sync_dir(&shared.dir).map_err(LogError::io("recycle", path));
        let mut state = shared.helper.state.lock();
        // An erasure may also have begun in the meantime.
        if synced.is_ok() && state.recycle_from <= file.seq {
            state.spares.push(spare);
        } else {
            state.discarded.push(spare);
        }
        synced?;
    } else {
        fs::remove_file(path).map_err(LogError::io("delete", path))?;
        sync_dir(&shared.dir).map_err(LogError::io("delete", path))?;
    }
    add(&shared.metrics.recycled_segments, 1);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_spare_is_filled_in_steps_and_appears_only_when_it_is_complete() {
        let dir = tempfile::tempdir().unwrap();
        let (path, mut pauses) = (dir.path().join("spare"), 0);
        let pause = |_| {
            assert!(!path.exists());
            pauses += 1;
        };
        segment::create_spare_in_steps(&path, 10_000, 4096, pause).unwrap();
        assert_eq!((fs::read(&path).unwrap(), pauses), (vec![0; 10_000], 2));
    }

    #[test]
    fn a_pause_ends_when_the_spare_is_needed_soon_or_other_work_waits() {
        let interruptions: [fn(&Helper); 3] =
            [|it| it.request_spare(true), Helper::stop, |it| it.mark(true)];
        for interrupt in interruptions {
            let helper = Helper::default();
            std::thread::scope(|scope| {
                scope.spawn(|| helper.pause_filling(Duration::from_hours(1)));
                interrupt(&helper);
            });
        }
    }
}
