//! Locks: the form of their keys, values and commits.
//!
//! A lock is the key `NAME@REGION`, or `NAME@*` if it holds across regions. Its value expires, and is
//! `HOLDER [ttl=30000ms] (32 hexadecimal digits)`; release 0.3 omits the time to live. Servers recognize
//! this form, so clients of all releases get the same guarantees. A client that asks for a regional lock ends
//! `HOLDER` with `[regional]`.
//!
//! Not here: whether a lock is free (`tombolo-shard`), and its commits (`tombolo-service`).

pub mod fencing;
mod quorum;

use bytes::Bytes;

pub use self::quorum::{Majority, majority};
use crate::{
    command::{Condition, Write},
    record::{Content, Record, Sibling},
};

/// The longest time to live of a lock.
const TTL_MS_MAX: u64 = 24 * 3_600_000;
/// The digits that identify an acquisition.
const ID_DIGITS: usize = 32;

/// Whether a key may be that of a lock.
pub fn is_lock_key(key: &[u8]) -> bool {
    let is_of_region = |byte: &u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'*');
    key.iter().rfind(|byte| !is_of_region(byte)) == Some(&b'@') && !key.ends_with(b"@")
}

/// The part of a lock's value before the id; `None` for other values.
fn holder(value: &[u8]) -> Option<&[u8]> {
    let (rest, id) = value.strip_suffix(b")")?.split_last_chunk::<ID_DIGITS>()?;
    rest.strip_suffix(b" (").filter(|_| id.iter().all(u8::is_ascii_hexdigit))
}

/// How long one write of a lock lasts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Term {
    pub ttl_ms: u64,
    /// Whether the value states it. Otherwise it is the difference of two timestamps, which is too short
    /// after a clock was set back.
    pub is_stated: bool,
}

impl Term {
    /// `None` unless this is the value of a lock.
    pub fn of(sibling: &Sibling) -> Option<Self> {
        let Content::Value { data, expire: Some(expire) } = &sibling.content else { return None };
        let text = std::str::from_utf8(holder(data)?).ok()?;
        let stated = text.strip_suffix("ms]").and_then(|it| it.rsplit_once(" [ttl="));
        let stated = stated.and_then(|(_, digits)| digits.parse::<u64>().ok());
        let measured = expire.physical_ms().saturating_sub(sibling.time.physical_ms());
        Some(Self {
            ttl_ms: stated.unwrap_or(measured).min(TTL_MS_MAX),
            is_stated: stated.is_some(),
        })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockAction {
    Take,
    Renew,
    Release,
}

/// A commit of a lock's client.
#[derive(Clone, Copy, Debug)]
pub struct LockWrite<'a> {
    pub action: LockAction,
    pub key: &'a Bytes,
    /// Identifies the acquisition.
    pub value: &'a Bytes,
}

impl<'a> LockWrite<'a> {
    /// `None` for all other writes.
    pub fn of(write: &'a Write) -> Option<Self> {
        let ([check], [operation]) = (&write.checks[..], &write.operations[..]) else {
            return None;
        };
        let (action, value) = match (&check.condition, &operation.content) {
            (Condition::Absent, Content::Value { data, expire: Some(_) }) => {
                (LockAction::Take, data)
            }
            (Condition::DataEquals(held), Content::Value { data, expire: Some(_) })
                if held == data =>
            {
                (LockAction::Renew, data)
            }
            (Condition::DataEquals(held), Content::Tombstone) => (LockAction::Release, held),
            _ => return None,
        };
        let key = &operation.key;
        let is_plain = check.key == *key && operation.context.is_none();
        (is_plain && holder(value).is_some() && is_lock_key(key)).then_some(Self {
            action,
            key,
            value,
        })
    }

    /// Whether the lock holds across regions.
    pub fn is_global(&self) -> bool {
        self.key.ends_with(b"@*")
    }

    /// Whether the client has said which regions the lock must exclude.
    pub fn names_scope(&self) -> bool {
        self.is_global() || String::from_utf8_lossy(self.value).contains(" [regional] ")
    }

    /// Whether the last write of the key is of this acquisition, expired or not.
    pub fn is_holder(&self, record: &Record) -> bool {
        let last = record.siblings().iter().max_by_key(|it| it.order());
        last.is_some_and(
            |it| matches!(&it.content, Content::Value { data, .. } if data == self.value),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_keys_and_values_are_no_locks() {
        assert!(is_lock_key(b"job@us-1") && is_lock_key(b"a@b@*"));
        assert!(!is_lock_key(b"ada@example.org") && !is_lock_key(b"job@") && !is_lock_key(b"us"));
        assert_eq!(holder(format!("ada ({:032x})", 7).as_bytes()), Some(&b"ada"[..]));
        for value in [format!("ada ({:031x})", 7), format!("{:032x})", 7), String::new()] {
            assert_eq!(holder(value.as_bytes()), None);
        }
    }
}
