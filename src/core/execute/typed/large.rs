//! Deletes sets and maps with more elements than a normal write may change.
//!
//! A deletion that does not fit into one change removes one part each time that it is executed. Only the
//! last part belongs to its request, so the request has a result when the whole value is gone.

use bytes::Bytes;

use super::{ELEMENT_BYTES_MAX, delete_elements};
use crate::{
    command::{Condition, Extent, Write},
    element,
    execute::{ShardState, plan::Plan},
    record::{Content, Record, Rule},
    typed::{Action, ELEMENTS_MAX, Mutation, is_visible, share_in},
};

/// Maximum number of elements in a part. Other writes of the shard wait for it.
const PART_ELEMENTS_MAX: usize = 16_384;
const ELEMENTS_PER_READ: usize = 1024;

/// The first elements that a deletion removes.
pub(super) struct Part {
    pub(super) elements: Vec<(Bytes, Record)>,
    pub(super) is_last: bool,
}

pub(super) fn first_part<S: ShardState>(
    plan: &Plan<'_, S>,
    Mutation { key, path, context, .. }: &Mutation,
) -> Result<Part, S::Error> {
    let is_seen = |record: &Record| match share_in(record) {
        Some(share) => context.as_ref().is_none_or(|seen| seen.covers(share.dot)),
        None => !record.superseded_by(context.as_ref()).is_empty(),
    };
    let mut from = element::prefix(key, path);
    let (end, mut elements, mut bytes) = (element::prefix_end(&from), Vec::new(), 0);
    loop {
        let held = plan.elements(&from, end.clone(), ELEMENTS_PER_READ)?;
        let next = held.get(ELEMENTS_PER_READ - 1).map(|(key, _)| [&key[..], &[0]].concat());
        for (key, record) in held.into_iter().take(ELEMENTS_PER_READ) {
            // The regions that wrote the expired ones delete them.
            let is_left = ELEMENTS_MAX <= elements.len() && !is_visible(&record, plan.time());
            if is_left || !is_seen(&record) {
                continue;
            }
            bytes += key.len() + Content::Tombstone.bytes();
            if elements.len() == PART_ELEMENTS_MAX || ELEMENT_BYTES_MAX < bytes {
                return Ok(Part { elements, is_last: false });
            }
            elements.push((key, record));
        }
        match next {
            Some(next) => from = next,
            None => return Ok(Part { elements, is_last: true }),
        }
    }
}

/// Executes the first part of a write that has too many elements; it may have read that `part`. Returns false if it must be atomic.
pub(in crate::execute) fn delete_part<S: ShardState>(
    state: &mut S,
    write: &Write,
    part: Option<Vec<(Bytes, Record)>>,
) -> Result<bool, S::Error> {
    let [mutation @ Mutation { action: Action::Clear, .. }] = &write.mutations[..] else {
        return Ok(false);
    };
    // Any other check could fail between two parts.
    let is_divisible =
        write.checks.iter().all(|it| it.key == mutation.key && it.condition == Condition::Present);
    if write.extent == Extent::Normal || write.rule == Rule::Json || !is_divisible {
        return Ok(false);
    }
    let mut plan = Plan::of_write(&*state, write, None);
    let part = match part {
        Some(part) => part,
        None => first_part(&plan, mutation)?.elements,
    };
    let has_deleted = delete_elements(&mut plan, part, mutation.context.as_ref()).is_some();
    plan.finish().execute(state);
    Ok(has_deleted)
}
