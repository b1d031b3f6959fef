//! Retention: the deadlines that a namespace's policy gives to writes, and what a write adds to a quota.
//!
//! The leader of the writing region applies both before it proposes a write. So the log has the final
//! deadlines, and neither applying nor replicating a write depends on these settings.

mod growth;

pub use self::growth::{Growth, Stored, change_only_removes, only_removes};
use crate::{
    command::Write,
    element::Kind,
    hlc::HybridTime,
    policy::Retention,
    record::{Content, Record},
    typed::{Action, Mutation, can_expire},
};

/// The size of one region's share of a counter.
const SHARE_BYTES: u64 = 8;

/// The reason a write does not comply with a namespace's time to live.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TtlViolation {
    /// A deadline is later than `max_ttl` allows.
    TooLong,
    /// Every written value must expire, but one of this kind cannot.
    CannotExpire(Kind),
}

impl Retention {
    /// The time to live of a write that names none, in milliseconds.
    pub fn implied_ttl_ms(&self) -> Option<u64> {
        [self.default_ttl_ms, self.max_ttl_ms].into_iter().find(|&ms| ms > 0)
    }

    pub const fn has_quota(&self) -> bool {
        self.quota_bytes > 0 || self.quota_keys > 0
    }

    /// Gives a deadline to each written value that lacks one, and shortens those that are too late.
    /// Returns the first violation, for which a client's write is refused.
    pub fn set_deadlines(&self, write: &mut Write, now: HybridTime) -> Option<TtlViolation> {
        let after = |ms: u64| {
            HybridTime::new(now.physical_ms().saturating_add(ms), 0).unwrap_or(HybridTime::MAX)
        };
        let implied = after(self.implied_ttl_ms()?);
        let latest = if self.max_ttl_ms > 0 { after(self.max_ttl_ms) } else { HybridTime::MAX };
        let set = |expire: &mut Option<HybridTime>| {
            let wanted = expire.unwrap_or(implied);
            *expire = Some(wanted.min(latest));
            (latest < wanted).then_some(TtlViolation::TooLong)
        };
        let mut violation = None;
        for operation in &mut write.operations {
            if let Content::Value { expire, .. } = &mut operation.content {
                violation = violation.or(set(expire));
            }
        }
        for Mutation { action, expire, .. } in &mut write.mutations {
            if let Action::Document(edit) = action {
                edit.has_default_deadline = expire.is_none();
            }
            if can_expire(write.rule, action) {
                violation = violation.or(set(expire));
            } else if action.may_add() {
                violation = violation.or(action.kind().map(TtlViolation::CannotExpire));
            }
        }
        violation
    }
}

/// What a record with a value adds to the bytes of its namespace.
pub fn data_bytes(key: &[u8], record: &Record) -> u64 {
    let contents = record.concurrent().map(|held| content_bytes(&held.content));
    // A restated value counts only in place of an assigned one.
    let restated = || Some(content_bytes(&crate::document::shown(record)?.0.content));
    key.len() as u64 + contents.reduce(u64::saturating_add).or_else(restated).unwrap_or(0)
}

fn content_bytes(content: &Content) -> u64 {
    match content {
        Content::Value { data, .. }
        | Content::Root { data, .. }
        | Content::Restated { data, .. } => data.len() as u64,
        Content::Count { .. } => SHARE_BYTES,
        Content::Tombstone
        | Content::Expired { .. }
        | Content::CounterDeadline { .. }
        | Content::CounterTombstone { .. }
        | Content::Removed => 0,
    }
}

#[cfg(test)]
mod tests;
