//! The rule `siblings`, under which a write replaces only what its client has read.

use tombolo_core::{intent::IntentKind, ledger::Cause, record::Delta, stamp::Purpose};

use super::{EMPTY_CONTEXT, Event, LACKS_INTENT, Replay, has_seen, names};

impl Replay {
    /// Applies a kept write. Fails if the result is unknown.
    pub(super) fn keep_sibling(
        &mut self,
        event: &Event,
        write: &Delta,
    ) -> Result<(), &'static str> {
        let has_seen_other = self.has_seen_other(event);
        if has_seen_other {
            self.check_sibling(event, write)?;
        }
        let context = self.context_of(event, write);
        self.keep(event, write, context.as_ref(), write.sibling.clone());
        if !has_seen_other
            || event.purpose == Purpose::Upkeep
            || !self.misses_value(event, &write.key)
        {
            return Ok(());
        }
        match event.intent_of(write) {
            None => Err(LACKS_INTENT),
            // The client may have read the key after the tombstone of the missing value was collected.
            Some(_) if context.is_some_and(|context| context.is_empty()) => Err(EMPTY_CONTEXT),
            Some(_) => Ok(()),
        }
    }

    /// Fails if a write, which has seen one that is not kept, depends on all the values that it has found.
    fn check_sibling(&self, event: &Event, write: &Delta) -> Result<(), &'static str> {
        let content = &write.sibling.content;
        let values = self.kept.get(&write.key).into_iter().flatten();
        let found = Vec::from_iter(values.filter(|held| has_seen(event, write, held.dot)).cloned());
        if event.purpose == Purpose::Upkeep {
            let is_same = found.len() == write.supersedes.len() + write.evicted.dots.len()
                && found.iter().all(|held| names(write, held));
            return match is_same || !content.is_present() {
                true => Ok(()),
                false => Err("the region has settled a conflict that a selected write had changed"),
            };
        }
        if write.evicted.cause == Cause::Bound
            && found.iter().any(|held| write.evicted.dots.contains(&held.dot))
        {
            return Err("a later write has dropped a value, because the key had too many");
        }
        let Some(intent) = event.intent_of(write) else {
            return if content.expire().is_some() { Err(LACKS_INTENT) } else { Ok(()) };
        };
        let record = self.record_of(&write.key, found);
        // A concurrent write may have replaced a value that the touch would have found.
        let finds_same = event.seen.covers_all(&self.kept_writes)
            && record.live_at(event.made).map(|(_, data)| data).eq(content.data());
        match intent.kind == IntentKind::Touch && !finds_same {
            true => Err("a later touch may have found other values without the selected writes"),
            false => Ok(()),
        }
    }
}
