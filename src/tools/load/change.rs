//! Decides how a record is written to a namespace.
//!
//! Invariant: writing a record twice has the same result as writing it once, so that a load can be
//! resumed or repeated. Therefore a counter is set, not added to. A bounded one with a sum cannot be deleted, so
//! it is read, and gets the difference.

use crate::lines::{Expiry, Record};
use bytes::Bytes;
use serde::de::IgnoredAny;
use std::time::SystemTime;
use tombolo_client::{BulkWriter, FailedWrite, Operations};
use tombolo_core::{Rule, element::Kind};

pub enum Change {
    Put(Bytes, Option<Expiry>),
    PutSiblings(Vec<(Bytes, Option<SystemTime>)>),
    Mutate(Operations),
    /// The sum of a bounded counter.
    AdjustCounter(i64),
}

impl Change {
    /// `kind` is the result of [`kind_of`].
    pub(super) fn of(
        record: Record,
        kind: Option<Kind>,
        rule: Option<Rule>,
    ) -> Result<Self, String> {
        let expires_at = record.expires_at();
        let Record { value, expiry, field, mut siblings, .. } = record;
        let Some(kind) = kind else {
            if siblings.is_empty() {
                return Ok(Self::Put(value, expiry));
            }
            if expiry.is_some() && expires_at.is_none() {
                return Err("a record with `siblings` takes `expires`, not `ttl`".to_owned());
            }
            siblings.push((value, expires_at));
            return Ok(Self::PutSiblings(siblings));
        };
        if !siblings.is_empty() {
            return Err(format!("a {} has no siblings", kind.name()));
        }
        if expiry.is_some() && rule == Some(Rule::Bounded) {
            return Err("a bounded counter does not expire".to_owned());
        }
        let text = || String::from_utf8_lossy(value.trim_ascii()).to_ascii_lowercase();
        if rule == Some(Rule::Bounded) {
            return match text().parse() {
                Ok(sum @ 0..) => Ok(Self::AdjustCounter(sum)),
                _ => Err("a bounded counter takes a whole number from 0 to 2^63 - 1".to_owned()),
            };
        }
        let at_field = Operations::new().field(field);
        let operations = match kind {
            Kind::Register => at_field.assign(value),
            Kind::Set => at_field.insert(value),
            Kind::Max => at_field.delete().maximum(value),
            Kind::Min => at_field.delete().minimum(value),
            Kind::Counter => match text().parse() {
                Ok(sum) => at_field.delete().add(sum),
                Err(_) => return Err("a counter takes a whole number of at most 64 bits".into()),
            },
            Kind::Flag => match text().as_str() {
                "true" | "yes" | "1" => at_field.enable(),
                "false" | "no" | "0" => at_field.disable(),
                _ => return Err("a flag takes true or false".to_owned()),
            },
        };
        Ok(Self::Mutate(match expiry {
            Some(Expiry::At(time)) => operations.expire_at(time),
            Some(Expiry::After(ttl)) => operations.ttl(ttl),
            None => operations,
        }))
    }

    /// Cancel safe, as the calls of the writer are.
    pub async fn write(self, key: Bytes, writer: &mut BulkWriter) -> Result<(), FailedWrite> {
        match self {
            Self::Put(value, None) => writer.put(key, value).await,
            Self::Put(value, Some(Expiry::At(time))) => writer.put_until(key, value, time).await,
            Self::Put(value, Some(Expiry::After(ttl))) => writer.put_for(key, value, ttl).await,
            Self::PutSiblings(values) => writer.put_siblings(key, values).await,
            Self::Mutate(operations) => writer.mutate(key, operations).await,
            Self::AdjustCounter(sum) => writer.adjust_counter(key, sum).await,
        }
    }
}

/// The type of a record's value; `None` for plain bytes. Without the `rule`, the server is the first to
/// notice a record that does not fit it.
pub(super) fn kind_of(record: &Record, rule: Option<Rule>) -> Result<Option<Kind>, String> {
    if rule == Some(Rule::Json) && !record.siblings.is_empty() {
        return Err("a document has no siblings; dump it with --newest".to_owned());
    }
    let needed = match record.kind {
        _ if !record.field.is_empty() => Some(Rule::Map),
        Some(Kind::Register) => return Err("a register needs a `field`".to_owned()),
        Some(Kind::Counter) if rule == Some(Rule::Bounded) => rule,
        Some(kind) => Rule::ALL.into_iter().find(|rule| Kind::of_rule(*rule) == Some(kind)),
        None => None,
    };
    match (needed, rule) {
        (Some(needed), Some(rule)) if needed != rule => Err(format!(
            "the namespace has the rule {}; load this record into one that was created with --rule {}",
            rule.name(),
            needed.name()
        )),
        (Some(_), _) => Ok(record.kind.or(Some(Kind::Register))),
        (None, Some(Rule::Map)) => {
            Err("the namespace holds maps, so each record needs a `field`".to_owned())
        }
        (None, Some(Rule::Set))
            if serde_json::from_slice::<Vec<IgnoredAny>>(&record.value).is_ok() =>
        {
            Err("the value is a list, but each member of a set needs a record of its own; with \
                 `type` set, the text of the list is one member"
                .to_owned())
        }
        (None, rule) => Ok(rule.and_then(Kind::of_rule)),
    }
}
