//! Steps of a feed that another node executes.
//!
//! That node keeps nothing between two steps. A page that waits for earlier changes returns to the
//! watcher's node with the feed, and only its frontier travels again. So a busy snapshot advances in steps
//! of the usual size, also if each has another host.

use bytes::Bytes;

use super::{Conflict, Cursor, Feed, Filter, Origins, Page, Progress, ResetReason};
use crate::{
    codec::{fields, variants},
    record::Record,
};

fields!(Conflict { lost_to, beat, beside });
fields!(Cursor { delivered, witnesses, progress });
fields!(Feed { cursor, page });
fields!(Filter { start, end, origins });
fields!(Page { frontier, is_exact, records, next });
variants!(Origins { 0 = All, 1 = Only(regions), 2 = Except(regions) });
variants!(Progress { 0 = Start, 1 = Before(key), 2 = Live });
variants!(ResetReason { 0 = Trimmed, 1 = StartedOver });

impl Feed {
    /// What another node needs for the next step: all but the records of a waiting page.
    pub fn without_records(&self) -> Self {
        let outline = |Page { frontier, is_exact, next, .. }: &Page| {
            let (frontier, next) = (frontier.clone(), next.clone());
            Box::new(Page { frontier, is_exact: *is_exact, records: Vec::new(), next })
        };
        Self { cursor: self.cursor.clone(), page: self.page.as_deref().map(outline) }
    }

    /// Continues after a step of [`Self::without_records`]. Returns the records that the step lacks.
    pub fn continue_as(&mut self, stepped: Self) -> Vec<(Bytes, Record)> {
        let Some(waiting) = std::mem::replace(self, stepped).page else { return Vec::new() };
        let was_reset = self.cursor.progress == Progress::Start;
        match &mut self.page {
            Some(page) => *page = waiting,
            None if was_reset => {}
            None => return waiting.records,
        }
        Vec::new()
    }
}
