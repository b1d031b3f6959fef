//! Deletions under `lww` that remove only the value that their context has seen.
//!
//! An ordinary tombstone has the leader's time, and so wins against every earlier value. This one is
//! written only over a value that was seen, and directly follows it: a write of another region that
//! wins against the value also wins against its deletion.
//!
//! From [`level::LOGGED_DELETIONS`] on, it is also written if the key is deleted already. Otherwise an undo of the write
//! that has removed the value would bring back what this deletion has reported as deleted.

use bytes::Bytes;

use super::{ShardState, plan::Plan};
use crate::{
    command::{Condition, Write, WriteResult},
    hlc::HybridTime,
    level,
    policy::Epoch,
    record::{Content, Record},
    vector::VersionVector,
};

/// Whether the write's deletion of this key is of this kind.
pub(super) fn is_limited(write: &Write, key: &Bytes) -> bool {
    write.checks.iter().any(|check| check.condition == Condition::OnlySeen && check.key == *key)
}

/// The result of the deletion if it leaves the record's value or tombstone as it is: that of the write
/// which remains.
pub fn spared(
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
    // In a later epoch it would beat every concurrent put, and after an expired value it could beat a touch.
    let epoch = plan.policy().map_or(Epoch::ZERO, |policy| policy.epoch());
    if level::LOGGED_DELETIONS <= plan.level()
        && epoch <= record.latest_epoch()
        && record.siblings().iter().all(|held| held.content == Content::Tombstone)
    {
        return plan.delete_in_place(record, key.clone());
    }
    match (spared(&record, context, time), plan.earlier_dot()) {
        (Some(result), _) => result,
        // There is nothing to delete, but a result needs a dot.
        (None, Some(dot)) if record.siblings().is_empty() => {
            WriteResult { dot, time, context: record.context().clone(), conflict: false, sum: None }
        }
        (None, _) => plan.delete_in_place(record, key.clone()),
    }
}
