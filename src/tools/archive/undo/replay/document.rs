//! Documents. A change has the fields that an edit has written, but does not say whether the edit was a put or a patch.
//!
//! An edit that has left a field unwritten was a patch. Any other edit may have been either, so its key is left if a put
//! and a patch would have made different documents of the kept one.

use std::collections::BTreeSet;

use bytes::Bytes;
use tombolo_core::{
    Content, HybridTime, Record, VersionVector,
    document::{is_root, shown},
    record::{Delta, Sibling},
};

use super::{Class, Event, Replay, has_seen, later, timeline::Timeline};

const MAY_BE_PUT: &str = "a later put or touch may have repeated what a selected write had changed";

/// The deadline of a document; `None` if there is no document.
type Lifetime = Option<Option<HybridTime>>;

/// The writes of a document's root.
#[derive(Default)]
pub(super) struct Roots {
    in_backup: Lifetime,
    writes: Timeline<Lifetime>,
}

impl Roots {
    pub(super) fn begin_with(&mut self, root: &Record) {
        self.in_backup = root.siblings().iter().map(|held| held.content.expire()).reduce(later);
    }

    pub(super) fn forget(&mut self, seen: &VersionVector) {
        self.in_backup = None;
        self.writes.forget(seen);
    }

    /// Those of the concurrent documents that an event has seen.
    fn deadlines(&self, event: &Event) -> impl Iterator<Item = Option<HybridTime>> {
        let mut roots = self.writes.seen_by(&event.seen);
        if roots.is_empty() {
            roots.push(self.in_backup);
        }
        roots.into_iter().flatten()
    }

    /// The document that an event has found.
    fn found_by(&self, event: &Event) -> Lifetime {
        let deadline = self.deadlines(event).reduce(later);
        deadline.filter(|deadline| deadline.is_none_or(|deadline| event.made < deadline))
    }
}

/// How a kept edit would have differed without the other writes.
struct Edit {
    deadline: Option<HybridTime>,
    /// Whether it was a put that would have created the document, and so have assigned the fields that it restates.
    assigns_copies: bool,
}

fn is_seen(event: &Event, held: &Sibling) -> bool {
    held.content.is_present() && event.seen.covers(held.dot)
}

impl Replay {
    /// Adds an event whose writes the actual records have already.
    pub(super) fn add_edit(&mut self, event: &Event, class: Class) {
        let last = event.writes.last().map(|write| &write.0).filter(|write| is_root(&write.key));
        let content = last.map(|write| &write.sibling.content);
        let given = content.filter(|content| content.is_present()).map(Content::expire);
        let mut kept = given;
        // Otherwise the fields of an expired document would return with the next document of this key.
        let is_kept = class == Class::Kept
            || (class == Class::Expiry && self.kept_roots.found_by(event).is_none());
        if is_kept {
            let edit = match given.filter(|_| self.has_seen_other(event)) {
                Some(deadline) => self.judge_edit(event, deadline),
                None => Ok(Edit { deadline: given.flatten(), assigns_copies: false }),
            };
            match edit {
                Ok(edit) => {
                    kept = given.map(|_| edit.deadline);
                    self.keep_edit(event, &edit);
                }
                Err(reason) => self.leave(reason),
            }
        }
        if let Some(root) = last {
            self.actual_roots.writes.add(root.sibling.dot, &event.seen, given);
            if is_kept {
                self.kept_roots.writes.add(root.sibling.dot, &event.seen, kept);
            }
        }
    }

    /// For a kept put or patch that has written the deadline `given`, and has seen a write that is not kept.
    fn judge_edit(
        &mut self,
        event: &Event,
        given: Option<HybridTime>,
    ) -> Result<Edit, &'static str> {
        let found = self.actual_roots.found_by(event);
        let wanted = self.kept_roots.found_by(event);
        if found.is_none() && wanted.is_some() {
            return Err(
                "a later write has created the document anew; if it was a patch, the earlier fields are missing",
            );
        }
        self.settle_removals(event);
        let writes = || event.writes.iter().map(|write| &write.0);
        let copies = || writes().filter(|write| write.sibling.content.is_restated());
        let written = BTreeSet::from_iter(writes().map(|write| &write.key));
        let is_there = |key: &Bytes| {
            let mut values = self.actual.get(key).into_iter().flat_map(Record::siblings);
            values.any(|held| is_seen(event, held))
        };
        let may_be_put = self.live.iter().all(|key| written.contains(key) || !is_there(key));
        // A patch keeps the deadline that it finds, or else gets the default of the policy.
        let inherits = found == Some(given) && !self.is_same_deadline(given, wanted.flatten());
        let deadline = if inherits { wanted.flatten() } else { given };
        if wanted.is_none() {
            let has_copies = may_be_put && copies().next().is_some();
            // A patch restates all fields only if it changes a deadline, and it removes none.
            let is_put = has_copies
                && ((given.is_none() && found.flatten().is_some())
                    || self.actual_roots.deadlines(event).all(|deadline| deadline == given));
            let may_be_touch = has_copies || (event.writes.len() == 1 && given.is_some());
            if !is_put && may_be_put && (may_be_touch || deadline != given) {
                return Err(MAY_BE_PUT);
            }
            self.drop_expired_fields(event);
            return Ok(Edit {
                deadline: if is_put { given } else { deadline },
                assigns_copies: is_put,
            });
        }
        let lacks_field = self.kept.iter().any(|(key, values)| {
            !written.contains(key)
                && values.iter().any(|held| is_seen(event, held))
                && !is_there(key)
        });
        let has_other_copy = copies().any(|copy| !self.restates_kept_value(event, copy));
        if may_be_put && (lacks_field || has_other_copy || deadline != given) {
            return Err(MAY_BE_PUT);
        }
        // It would have restated all fields, so that they outlive a concurrent deletion.
        if copies().next().is_none()
            && self.kept_roots.deadlines(event).any(|old| Some(old) != wanted)
        {
            return Err("a later patch would have merged documents with different deadlines");
        }
        // Any edit removes the copies that such a mark hides.
        let removes_again = writes().any(|write| {
            !write.sibling.content.is_present()
                && write.supersedes.iter().any(|dot| self.other_removals.contains(dot))
                && self.kept.get(&write.key).into_iter().flatten().any(|held| is_seen(event, held))
        });
        if removes_again || (lacks_field && event.writes.len() == 1) {
            return Err(
                "a later patch may have meant to remove a field that a selected write had removed",
            );
        }
        Ok(Edit { deadline, assigns_copies: false })
    }

    /// Of a copy and a concurrent removal, an edit keeps what readers see. Another write may have done that in its place.
    fn settle_removals(&mut self, event: &Event) {
        let is_merged = self.kept_roots.deadlines(event).count() > 1;
        let is_mark =
            |held: &Sibling| held.content == Content::Removed && event.seen.covers(held.dot);
        let is_copy = |held: &Sibling| held.content.is_restated() && event.seen.covers(held.dot);
        for values in self.kept.values_mut() {
            if values.iter().any(is_mark) && values.iter().any(is_copy) {
                values.retain(|held| if is_merged { !is_copy(held) } else { !is_mark(held) });
            }
        }
    }

    /// For an edit that would have created the document.
    fn drop_expired_fields(&mut self, event: &Event) {
        for (key, values) in &mut self.kept {
            if values.iter().any(|held| is_seen(event, held)) {
                values.retain(|held| !is_seen(event, held));
                self.touched.insert(key.clone());
            }
        }
    }

    fn restates_kept_value(&self, event: &Event, copy: &Delta) -> bool {
        if !self.touched.contains(&copy.key) || !self.has_seen_other(event) {
            return true;
        }
        let values = self.kept.get(&copy.key).into_iter().flatten();
        let seen = values.filter(|held| has_seen(event, copy, held.dot));
        let record = self.record_of(&copy.key, seen.cloned().collect());
        shown(&record).map(|(_, data)| data) == copy.sibling.content.data()
    }

    fn keep_edit(&mut self, event: &Event, edit: &Edit) {
        for write in event.writes.iter().map(|write| &write.0) {
            let mut sibling = write.sibling.clone();
            match sibling.content.data().cloned() {
                Some(data) if is_root(&write.key) => {
                    sibling.content = match edit.deadline {
                        Some(expire) => Content::Root { data, expire, is_shortened: false },
                        None => Content::value(data),
                    };
                }
                Some(data) if edit.assigns_copies => sibling.content = Content::value(data),
                Some(data) if sibling.content.is_restated() => {
                    if self.restates_kept_value(event, write) {
                        let values = self.kept.entry(write.key.clone()).or_default();
                        values.retain(|held| {
                            !has_seen(event, write, held.dot)
                                || held.content.live_at(HybridTime::ZERO) == Some(&data)
                        });
                        values.push(sibling);
                    }
                    continue;
                }
                Some(_) | None => {}
            }
            self.keep(event, write, sibling);
        }
    }
}
