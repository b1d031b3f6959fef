//! Removes purged and truncated entries from the disk.
//!
//! Such entries stay in their segment while it has live ones, and afterwards in a spare, because recycling
//! only renames a file. So an erasure continues the log in a new file, evacuates all segments before it,
//! and deletes them and the spares.
//!
//! Filling a file with zeros is most of that work. So a quiet log continues in a short segment, and one
//! old file is wiped instead of deleted: it is the spare when the short segment is full.
//!
//! An erasure does not survive a restart: the caller begins another.

use std::{
    fs,
    sync::{Arc, OnceLock},
};

use tombolo_files::sync_dir;

use crate::{
    Group, LogError,
    frame::HEADER_BYTES,
    group::GroupCell,
    helper::FILL_STEP_BYTES,
    log::{MIN_SEGMENT_BYTES, Shared},
    queue::Job,
    segment,
};

/// A short segment has this fraction (1/n) of the usual size for new entries.
const SHORT_SEGMENT_PART: u64 = 16;

/// An erasure in progress.
#[derive(Clone)]
pub struct LogErasure {
    shared: Arc<Shared>,
    /// The first segment that stays, once the writer has started it.
    started: Arc<OnceLock<u32>>,
}

impl Group {
    /// Begins to remove from the disk all entries that any group has purged or truncated so far. Blocks
    /// while it creates a segment.
    pub fn erase_purged(&self) -> Result<LogErasure, LogError> {
        LogErasure::begin(&self.inner.shared, next_capacity(&self.inner.shared))
    }
}

impl LogErasure {
    /// Continues the log in a new segment of `capacity` bytes.
    pub(crate) fn begin(shared: &Arc<Shared>, capacity: u64) -> Result<Self, LogError> {
        let shared = Arc::clone(shared);
        let (spare, started) = (shared.helper.spare_path(&shared), Arc::new(OnceLock::new()));
        // In steps, so that the log's own syncs do not wait for the whole file.
        segment::create_spare_in_steps(&spare, capacity, FILL_STEP_BYTES, |_| {}).inspect_err(
            |_| {
                // The disk may be full. The next start removes the file, too.
                let _ = fs::remove_file(spare.with_extension("tmp"));
            },
        )?;
        shared.queue.push(Job::Erase { spare, capacity, started: Arc::clone(&started) })?;
        Ok(Self { shared, started })
    }

    /// Deletes or wipes the old spares, and returns whether all old files are gone. Blocks on disk I/O.
    pub fn finish(&self) -> Result<bool, LogError> {
        let Shared { dir, helper, queue, .. } = &*self.shared;
        queue.check_open()?;
        let Some(&first) = self.started.get() else { return Ok(false) };
        // Segments are released oldest first.
        let last_old = segment::path_of(dir, first.saturating_sub(1));
        let exists = last_old.try_exists().map_err(LogError::io("find", &last_old))?;
        if !helper.clear_discarded(&self.shared)? || exists {
            return Ok(false);
        }
        sync_dir(dir).map_err(LogError::io("delete files in", dir))?;
        Ok(true)
    }
}

/// Returns the size of the segment in which the log continues. The live entries fill less than half of a
/// short one, so they do not make the helper create a spare.
fn next_capacity(shared: &Shared) -> u64 {
    let usual = shared.config.segment_bytes;
    if shared.helper.is_log_busy() {
        return usual;
    }
    let room = |cell: &Arc<GroupCell>| {
        let data = cell.data.lock();
        // Holes count too: release 0.6 rejects a log with more entries than its files have room for.
        let entries = data.index.next() - data.index.first();
        data.index.bytes_from(0).max(entries * HEADER_BYTES as u64)
    };
    let live: u64 = shared.cells().iter().map(room).sum();
    (usual / SHORT_SEGMENT_PART + 2 * live).clamp(MIN_SEGMENT_BYTES, usual)
}
