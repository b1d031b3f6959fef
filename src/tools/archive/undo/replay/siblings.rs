//! The rule `siblings`, under which a write replaces only what its client has read.

use tombolo_core::{
    intent::IntentKind,
    ledger::Cause,
    record::{Delta, Sibling},
    stamp::Purpose,
};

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
        let mut context = self.context_of(event, write);
        let is_empty = context.as_ref().is_some_and(|context| context.is_empty());
        if let Some(context) = context.as_mut().filter(|_| is_empty) {
            // Without an intent, the replaced values show what the client has read.
            write.supersedes.iter().for_each(|&dot| context.add(dot));
            *context = self.causes.with_causes(context.clone());
        }
        self.keep(event, write, context.as_ref(), write.sibling.clone());
        // The client may have read the key after the tombstone of such a value was collected.
        let is_hidden = |held: &Sibling| {
            !held.content.has_expired(event.made)
                && self.actual[&write.key].siblings().iter().all(|other| other.dot != held.dot)
        };
        let is_in_doubt = is_empty
            && has_seen_other
            && event.purpose != Purpose::Upkeep
            && self.seen_values(event, write).iter().any(is_hidden);
        if is_in_doubt { Err(EMPTY_CONTEXT) } else { Ok(()) }
    }

    fn seen_values(&self, event: &Event, write: &Delta) -> Vec<Sibling> {
        let values = self.kept.get(&write.key).into_iter().flatten();
        values.filter(|held| has_seen(event, write, held.dot)).cloned().collect()
    }

    /// Fails if a write, which has seen one that is not kept, depends on all the values that it has found.
    fn check_sibling(&self, event: &Event, write: &Delta) -> Result<(), &'static str> {
        let content = &write.sibling.content;
        let found = self.seen_values(event, write);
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
