//! Intents: what a request has asked for, as far as its writes do not show it.
//!
//! The writes of a request depend on the values that it has found. An undo removes some of these values, and needs the
//! request itself to tell what it would have written then. An intent has no key and no data, so an erasure leaves it.

use crate::{
    codec::{fields, variants},
    hlc::HybridTime,
    vector::VersionVector,
};

/// Describes consecutive writes of a change. The default describes the writes that have no intent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Intent {
    /// The sequence number of the first write.
    pub first_seq: u64,
    pub count: u64,
    /// The context that has limited what the writes replace.
    pub context: Option<VersionVector>,
    /// The deadline that an addition or a patch has named. It may have kept the deadline that it has found instead.
    pub deadline: Option<HybridTime>,
    pub kind: IntentKind,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum IntentKind {
    /// A write of one value or element, or the put or deletion of a document.
    #[default]
    Plain,
    /// It renews the value that it finds, under `siblings` or `json`.
    Touch,
    /// It deletes all elements under a path with so many names.
    Clear(usize),
    Patch(PatchIntent),
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PatchIntent {
    /// The sequence numbers of the writes that remove a field which the patch names.
    pub removals: Vec<u64>,
    /// Whether the patch also removes a field that was absent.
    pub removes_absent: bool,
    /// Whether its deadline is that of a policy, which does not replace the document's.
    pub has_default_deadline: bool,
}

fields!(Intent { first_seq, count, context, deadline, kind });
fields!(PatchIntent { removals, removes_absent, has_default_deadline });
variants!(IntentKind { 0 = Plain, 1 = Touch, 2 = Clear(depth), 3 = Patch(patch) });

impl Intent {
    /// The intent of the write with this sequence number, among those of its change.
    pub fn find(intents: &[Self], seq: u64) -> Option<&Self> {
        let begun = intents.partition_point(|intent| intent.first_seq <= seq);
        intents[..begun].last().filter(|intent| seq - intent.first_seq < intent.count)
    }

    /// Appends this to the intents of earlier writes, unless it says nothing new.
    pub(crate) fn append_to(self, intents: &mut Vec<Self>) {
        let is_plain = self.kind == IntentKind::Plain;
        if self.count == 0 || (is_plain && self.context.is_none() && self.deadline.is_none()) {
            return;
        }
        if let Some(last) = intents.last_mut()
            && is_plain
            && last.first_seq + last.count == self.first_seq
            && (&last.kind, &last.context, last.deadline)
                == (&self.kind, &self.context, self.deadline)
        {
            last.count += self.count;
        } else {
            intents.push(self);
        }
    }
}
