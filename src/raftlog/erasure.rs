//! Removes purged and truncated entries from the disk.
//!
//! Such entries stay in their segment while it has live ones, and afterwards in a spare, because recycling
//! only renames a file. So an erasure continues the log in a new file, evacuates all segments before it,
//! and deletes them and the spares.
//!
//! An erasure does not survive a restart: the caller begins another.

use std::{
    fs,
    sync::{Arc, OnceLock},
};

use tombolo_files::sync_dir;

use crate::{Group, LogError, helper::FILL_STEP_BYTES, log::Shared, queue::Job, segment};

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
        LogErasure::begin(&self.inner.shared)
    }
}

impl LogErasure {
    pub(crate) fn begin(shared: &Arc<Shared>) -> Result<Self, LogError> {
        let shared = Arc::clone(shared);
        let (spare, started) = (shared.helper.spare_path(&shared), Arc::new(OnceLock::new()));
        // In steps, so that the log's own syncs do not wait for the whole file.
        let bytes = shared.config.segment_bytes;
        segment::create_spare_in_steps(&spare, bytes, FILL_STEP_BYTES, |_| {}).inspect_err(
            |_| {
                // The disk may be full. The next start removes the file, too.
                let _ = fs::remove_file(spare.with_extension("tmp"));
            },
        )?;
        shared.queue.push(Job::Erase { spare, started: Arc::clone(&started) })?;
        Ok(Self { shared, started })
    }

    /// Deletes the old spares, and returns whether all old files are gone. Blocks on disk I/O.
    pub fn finish(&self) -> Result<bool, LogError> {
        let Shared { dir, helper, queue, .. } = &*self.shared;
        if let Some(refusal) = queue.refusal() {
            return Err(refusal);
        }
        let Some(&first) = self.started.get() else { return Ok(false) };
        // Segments are released oldest first.
        let last_old = segment::path_of(dir, first.saturating_sub(1));
        let exists = last_old.try_exists().map_err(LogError::io("find", &last_old))?;
        if !helper.delete_discarded()? || exists {
            return Ok(false);
        }
        sync_dir(dir).map_err(LogError::io("delete files in", dir))?;
        Ok(true)
    }
}
