//! Counts the passes of a loop that has no `Worker` of its own.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::record::Record;

/// Counts the passes of one loop, until it is dropped.
#[derive(Debug)]
pub struct PassCounter {
    record: Arc<Mutex<Record>>,
    index: usize,
}

impl PassCounter {
    pub(crate) fn new(record: Arc<Mutex<Record>>) -> Self {
        let index = record.lock().add_loop();
        Self { record, index }
    }

    /// Begins a pass, which ends when the result is dropped.
    pub fn begin(&self) -> CountedPass<'_> {
        self.record.lock().begin_pass(self.index);
        CountedPass(self)
    }
}

impl Drop for PassCounter {
    fn drop(&mut self) {
        self.record.lock().remove_loop(self.index);
    }
}

/// A pass in progress.
#[derive(Debug)]
#[must_use = "the pass ends when this is dropped"]
pub struct CountedPass<'a>(&'a PassCounter);

impl Drop for CountedPass<'_> {
    fn drop(&mut self) {
        self.0.record.lock().end_pass(self.0.index, true);
    }
}
