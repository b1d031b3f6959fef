//! Deletions under `lww` that remove only the value that their context has seen.
//!
//! An ordinary tombstone has the leader's time, and so wins against every earlier value. This one is
//! written only over a value that was seen, and directly follows it: a write of another region that
//! wins against the value also wins against its deletion.
//!
//! From [`level::LOGGED_DELETIONS`] on, it is also written if the key has no value. Otherwise an undo of the write
//! that has removed the value would bring back what this deletion has reported as deleted.

use bytes::Bytes;

use super::{
    ShardState,
    plan::{Plan, Replacement},
};
use crate::{
    command::{Condition, Write, WriteResult},
    hlc::HybridTime,
    id::Dot,
    level,
    policy::Epoch,
    record::{Content, Record},
    typed::expiry_of,
    vector::VersionVector,
};

/// Whether the write's deletion of this key is of this kind.
pub(super) fn is_limited(write: &Write, key: &Bytes) -> bool {
    write.checks.iter().any(|check| check.condition == Condition::OnlySeen && check.key == *key)
}

/// The result of the deletion if it leaves the record's value or tombstone as it is: that of the write
/// which remains.
fn spared(
    record: &Record,
    context: Option<&VersionVector>,
    now: HybridTime,
) -> Option<WriteResult> {
    let held = record.siblings().first()?;
    (record.is_dead() || record.superseded_by(context).is_empty()).then(|| WriteResult {
        dot: held.dot,
        time: held.time,
        context: record.context().clone(),
        conflict: record.live_at(now).next().is_some(),
        sum: None,
    })
}

pub(super) fn delete<S: ShardState>(
    plan: &mut Plan<'_, S>,
    record: Record,
    key: &Bytes,
    context: Option<&VersionVector>,
) -> WriteResult {
    let time = plan.time();
    let remaining = spared(&record, context, time);
    let is_absent = remaining.as_ref().map_or(record.is_dead(), |result| !result.conflict);
    if is_absent && level::LOGGED_DELETIONS <= plan.level() {
        return delete_absent(plan, record, key.clone());
    }
    match (remaining, plan.earlier_dot()) {
        (Some(result), _) => result,
        // There is nothing to delete, but a result needs a dot.
        (None, Some(dot)) if record.siblings().is_empty() => {
            WriteResult { dot, time, context: record.context().clone(), conflict: false, sum: None }
        }
        (None, _) => plan.delete_in_place(record, key.clone()),
    }
}

/// Logs a deletion that finds no value to remove.
fn delete_absent<S: ShardState>(plan: &mut Plan<'_, S>, record: Record, key: Bytes) -> WriteResult {
    let epoch = plan.policy().map_or(Epoch::ZERO, |policy| policy.epoch());
    if epoch <= record.latest_epoch()
        && record.siblings().iter().all(|held| held.content == Content::Tombstone)
    {
        return plan.delete_in_place(record, key);
    }
    // In a later epoch a tombstone would beat every concurrent put, and after an expired value it could beat a touch. An
    // expiry beats only what the record has beaten.
    let content = match record.siblings().first() {
        None => Content::Expired { value: plan.next_dot(), request: None },
        Some(held) => match held.content {
            // It must follow the earlier expiry, whatever their own dots are. No write lies between these two values.
            Content::Expired { value, request } => {
                Content::Expired { value: Dot { seq: value.seq + 1, ..value }, request }
            }
            _ => expiry_of(held, true),
        },
    };
    let all = Replacement { supersedes: record.superseded_by(None), ..Replacement::default() };
    plan.write(record, key, content, all)
}
