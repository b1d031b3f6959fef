//! Counts the passes of periodic tasks.
//!
//! A task may consist of several loops, such as one for each shard. Its count rises when each of them
//! has made a whole pass since the count last rose. So once the count has risen by two, every loop has
//! begun and ended a pass after the count was read.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;

/// The passes of all loops with one name.
#[derive(Debug, Default)]
pub(crate) struct Passes {
    pub(crate) completed: u64,
    /// For each loop, whether it has made a whole pass since `completed` last rose.
    has_passed: BTreeMap<usize, bool>,
}

/// Counts the passes of one loop, until it is dropped.
#[derive(Debug)]
pub struct PassCounter {
    passes: Arc<Mutex<Passes>>,
    index: usize,
}

impl PassCounter {
    pub(crate) fn add_to(passes: &Arc<Mutex<Passes>>) -> Self {
        let has_passed = &mut passes.lock().has_passed;
        let index = has_passed.last_key_value().map_or(0, |(last, _)| last + 1);
        has_passed.insert(index, false);
        Self { passes: Arc::clone(passes), index }
    }

    /// Begins a pass, which ends when the result is dropped.
    pub fn begin(&self) -> Pass<'_> {
        Pass { counter: self, completed_before: self.passes.lock().completed }
    }
}

impl Drop for PassCounter {
    fn drop(&mut self) {
        self.passes.lock().has_passed.remove(&self.index);
    }
}

/// A pass in progress.
#[derive(Debug)]
#[must_use = "the pass ends when this is dropped"]
pub struct Pass<'a> {
    counter: &'a PassCounter,
    completed_before: u64,
}

impl Drop for Pass<'_> {
    fn drop(&mut self) {
        let mut passes = self.counter.passes.lock();
        if passes.completed == self.completed_before {
            passes.has_passed.insert(self.counter.index, true);
        }
        if passes.has_passed.values().all(|it| *it) {
            passes.has_passed.values_mut().for_each(|it| *it = false);
            passes.completed += 1;
        }
    }
}
