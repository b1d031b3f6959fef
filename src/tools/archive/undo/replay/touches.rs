//! Kept writes that take their data or their time from the value that they replace: touches, and other writes in place.
//!
//! If that value is not a kept one, the write would have taken them from the kept value instead.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{BuildHasher as _, RandomState},
};

use tombolo_core::{
    Content, Dot, HybridTime, VersionVector,
    record::{Delta, Sibling},
};

use super::{EMPTY_CONTEXT, Event};

#[derive(Default)]
pub(super) struct Touches {
    /// The time, and the hash of the data, of each write that is not kept as it was made.
    altered: BTreeMap<Dot, (HybridTime, Option<u64>)>,
    in_place: BTreeSet<Dot>,
    hasher: RandomState,
}

impl Touches {
    /// Notes a write that is not kept as it was made.
    pub(super) fn note(&mut self, write: &Sibling) {
        self.altered.insert(write.dot, (write.time, self.hash(write)));
    }

    fn hash(&self, write: &Sibling) -> Option<u64> {
        write.content.data().map(|data| self.hasher.hash_one(data))
    }

    fn replaced_by(&self, write: &Delta) -> impl Iterator<Item = (HybridTime, Option<u64>)> {
        write.supersedes.iter().filter_map(|dot| self.altered.get(dot).copied())
    }

    /// Whether a write gives a deadline to data that it has found in a write which is not kept.
    fn repeats(&self, write: &Delta) -> bool {
        write.sibling.content.expire().is_some()
            && self.replaced_by(write).any(|(_, hash)| hash == self.hash(&write.sibling))
    }

    /// What a kept write would have been under `lww`, among the `kept` values; `None` if it would have found nothing to
    /// touch, or only a value that its `context` does not cover. Fails if that is unknown.
    pub(super) fn adapt(
        &mut self,
        event: &Event,
        write: &Delta,
        context: Option<&VersionVector>,
        kept: &[Sibling],
    ) -> Result<Option<Sibling>, &'static str> {
        let mut sibling = write.sibling.clone();
        // That is how a deletion is logged which finds an expired value.
        let is_expiry = sibling.content.is_expiry();
        if is_expiry {
            sibling.content = Content::Tombstone;
        }
        // The first time follows a deletion whose record was collected.
        let follows_altered = is_expiry
            || sibling.time == HybridTime::ZERO.next()
            || self.replaced_by(write).any(|(time, _)| time.next() == sibling.time);
        let is_touch = follows_altered && self.repeats(write);
        let is_in_place = is_touch || sibling.time < event.made;
        self.in_place.extend(is_in_place.then_some(sibling.dot));
        if !(is_in_place && follows_altered) {
            return Ok(Some(sibling));
        }
        self.note(&sibling);
        // It has replaced the value that this write would have found. An ordinary write wins in any case.
        let is_rival = |held: &Sibling| {
            !event.seen.covers(held.dot)
                && self.in_place.contains(&held.dot)
                && (held.content.is_present() || sibling.content.is_present())
        };
        if kept.iter().any(is_rival) {
            return Err("two regions have touched or deleted it at once, after a selected write");
        }
        let seen = kept.iter().filter(|held| event.seen.covers(held.dot));
        let found = seen.max_by_key(|held| held.order());
        if let Some((value, context)) = found.filter(|held| held.content.is_present()).zip(context)
            && !sibling.content.is_present()
            && !context.covers(value.dot)
        {
            // The client may have read the key after the value's tombstone was collected.
            let is_in_doubt = context.is_empty() && !value.content.has_expired(event.made);
            return if is_in_doubt { Err(EMPTY_CONTEXT) } else { Ok(None) };
        }
        sibling.epoch = found.map_or(sibling.epoch, |held| held.epoch.max(sibling.epoch));
        sibling.time = found.map_or(HybridTime::ZERO, |held| held.time).next();
        if is_touch {
            let Some(data) = found.and_then(|held| held.content.live_at(event.made)) else {
                return Ok(None);
            };
            let expire = sibling.content.expire();
            sibling.content = Content::Value { data: data.clone(), expire };
        }
        Ok(Some(sibling))
    }
}
