//! Judges a transaction's check by a record alone, so that its commit may need no log entry.

use bytes::Bytes;

use super::document;
use crate::{
    command::{Check, Condition},
    document::node_key,
    hlc::HybridTime,
    record::{Record, Rule},
};

/// What a record says about a check whose context the shard has applied. That of several checks is the greatest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Recheck {
    /// It has held at every moment since the read.
    Unchanged,
    /// It holds, but the key is absent or can expire. So it may have failed in between, or by another clock.
    HoldsNow,
    /// Only the log can tell.
    Unknown,
    /// It fails, but might hold again.
    FailsNow,
    /// It will never hold again.
    Changed,
}

impl Recheck {
    /// The key of the record that [`of`](Self::of) needs.
    pub fn record_key(rule: Rule, check: &Check) -> Bytes {
        if rule == Rule::Json { node_key(&check.key, &[]) } else { check.key.clone() }
    }

    pub fn of(rule: Rule, check: &Check, record: Option<&Record>, now: HybridTime) -> Self {
        let (Condition::ContextCurrent(context) | Condition::Unchanged(context, _)) =
            &check.condition
        else {
            return Self::Unknown;
        };
        let holds_at = |time| match rule {
            Rule::Json => document::is_current(record.unwrap_or(&Record::default()), context, time),
            _ => check.condition.holds(record, time),
        };
        let can_expire =
            record.is_some_and(|record| record.last_expiry(HybridTime::MAX) != HybridTime::ZERO);
        // A key that was absent is so again once its tombstone is collected.
        let has_history = !context.is_empty();
        match holds_at(now) {
            true if has_history && !can_expire && holds_at(HybridTime::MAX) => Self::Unchanged,
            true => Self::HoldsNow,
            false if has_history && !holds_at(HybridTime::ZERO) => Self::Changed,
            false => Self::FailsNow,
        }
    }
}
