//! Pauses compactions for a moment in which clients wait for the disk.
//!
//! A pause ends by itself, so no failure of its caller can leave compactions stopped.

use std::{
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

/// The end of a store's latest pause. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct CompactionPause(Arc<Mutex<Option<Instant>>>);

impl CompactionPause {
    /// Blocks until the end of the pause.
    pub(crate) fn wait(&self) {
        thread::sleep(self.remaining());
    }

    /// Begins or renews the pause. A compaction that is already waiting continues for one write.
    pub(crate) fn begin(&self, length: Duration) {
        *self.0.lock() = Some(Instant::now() + length);
    }

    pub(crate) fn end(&self) -> Option<Instant> {
        *self.0.lock()
    }

    #[cfg(test)]
    pub(crate) fn end_at(&self, end: Instant) {
        *self.0.lock() = Some(end);
    }

    fn remaining(&self) -> Duration {
        self.end().map_or(Duration::ZERO, |end| end.saturating_duration_since(Instant::now()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{files::tests::Directory, testing::*};

    #[test]
    fn a_compaction_ends_after_the_pause() {
        for is_encrypted in [false, true] {
            let directory = Directory::new(is_encrypted);
            drop(directory.filled());
            let (store, shard) = directory.open();
            store.engine.db.set_options(&[("disable_auto_compactions", "true")]).unwrap();
            for wall in 2..4 {
                run_write(&shard, write(wall, vec![put("key", "value")]));
                store.flush().unwrap();
            }

            store.engine.pause.begin(Duration::from_millis(500));
            store.engine.db.compact_range(None::<&[u8]>, None::<&[u8]>);

            assert_eq!(store.engine.pause.remaining(), Duration::ZERO, "encrypted: {is_encrypted}");
        }
    }

    #[test]
    fn a_flush_does_not_wait() {
        let (_dir, store, shard) = fresh();
        run_write(&shard, write(1, vec![put("key", "value")]));

        store.engine.db.set_options(&[("disable_auto_compactions", "true")]).unwrap();
        store.engine.pause.begin(Duration::from_secs(3600));
        store.flush().unwrap();

        assert_eq!(store.durable_position(SHARD).unwrap(), shard.applied());
    }
}
