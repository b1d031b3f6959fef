//! The values of one namespace, for restoring it under another name.

use std::time::SystemTime;

use bytes::Bytes;
use tombolo_core::{
    Content, HybridTime, Record, Rule, VersionVector,
    bounded::Surplus,
    document::Nodes,
    element::{Element, Kind, user_key},
    repair::RecordDiff,
    typed::{Assembly, Value},
};
use tombolo_proto::v1::{
    ExportShardResponse, Operation, SetValue,
    export_shard_response::Body,
    operation::{Action, Expiration},
};

use crate::{
    fields::{Fields, Mixed},
    is_missing,
    verify::{restore, rule_of},
};

/// A write that restores a value or a part of one, or a remark on it.
#[derive(Clone, Debug, PartialEq)]
pub enum Restored {
    Value {
        key: Bytes,
        value: Bytes,
        expires_at: Option<SystemTime>,
    },
    /// Concurrent values with their expiry times, the newest last.
    Siblings {
        key: Bytes,
        values: Vec<(Bytes, Option<SystemTime>)>,
    },
    /// One element of a typed value, or all shares of a counter.
    Element {
        key: Bytes,
        operation: Operation,
    },
    /// How the restored value differs from that in the backup.
    Difference {
        key: Bytes,
        text: String,
    },
}

/// Extracts the values of a namespace from the messages of a shard.
///
/// For a namespace of maps or bounded counters, all messages go to [`survey`](Self::survey) first.
#[derive(Debug, Default)]
pub struct Values {
    namespace: u32,
    /// The rule and frontier of the namespace, while its records follow.
    cut: Option<(Rule, VersionVector)>,
    fields: Fields,
    surplus: Surplus,
    /// The last share of a counter, and the sum and the latest deadline so far. More shares may follow.
    counter: Option<(Element, i128, Option<HybridTime>)>,
    /// The key of the last document, and its records so far. More may follow.
    document: Option<(Bytes, Nodes)>,
    /// The rule of the namespace; `None` until its data begins.
    rule: Option<Rule>,
}

impl Values {
    pub fn new(namespace: u32) -> Self {
        Self { namespace, ..Self::default() }
    }

    /// Looks for fields with several types, and for duplicated restocks. Returns only differences.
    ///
    /// # Errors
    /// If the message is damaged.
    pub fn survey(&mut self, message: ExportShardResponse) -> Result<Vec<Restored>, String> {
        let mut mixed = Vec::new();
        let records = self.records(message)?;
        if self.rule == Some(Rule::Bounded) {
            records.iter().for_each(|(key, record)| self.surplus.add(key, record));
        }
        for (key, record) in records.into_iter().filter(|_| self.rule == Some(Rule::Map)) {
            let (element, assembly) = assemble(&key, &record)?;
            if let Some(latest) = assembly.latest() {
                mixed.extend(self.fields.add(&element, latest));
            }
        }
        Ok(mixed.into_iter().map(describe).collect())
    }

    /// The writes that restore the values of a message.
    ///
    /// # Errors
    /// If the message is damaged.
    pub fn read(&mut self, message: ExportShardResponse) -> Result<Vec<Restored>, String> {
        let (now, mut found) = (now(), Vec::new());
        for (key, record) in self.records(message)? {
            if self.rule == Some(Rule::Json) {
                let owner = user_key(Rule::Json, &key);
                found.extend(self.document.take_if(|(last, _)| *last != owner).and_then(document));
                self.document.get_or_insert_with(|| (owner, Nodes::default())).1.add(&key, &record);
            } else if self.rule.is_some_and(Rule::is_typed) {
                self.add_element(&key, &record, &mut found)?;
            } else {
                found.extend(plain_values(key, &record, now));
            }
        }
        Ok(found)
    }

    /// Returns what is left after the last message, both of the survey and of reading.
    ///
    /// # Errors
    /// If a message was damaged.
    pub fn finish(&mut self) -> Result<Vec<Restored>, String> {
        let mut found: Vec<_> = self.fields.close(0).into_iter().map(describe).collect();
        self.finish_counter(&mut found)?;
        found.extend(self.document.take().and_then(document));
        Ok(found)
    }

    /// The records of the namespace in a message.
    fn records(&mut self, message: ExportShardResponse) -> Result<Vec<(Bytes, Record)>, String> {
        match message.body {
            Some(Body::Cut(cut)) if cut.namespace_id == self.namespace && !is_missing(&cut) => {
                let rule = rule_of(&cut)?;
                let frontier = VersionVector::from_bytes(cut.frontier);
                self.cut = Some((rule, frontier.map_err(|error| error.to_string())?));
                self.rule = Some(rule);
            }
            Some(Body::Cut(_)) | None => self.cut = None,
            Some(Body::Items(items)) => {
                let Some((rule, frontier)) = &self.cut else { return Ok(Vec::new()) };
                let decode = |encoded| {
                    let diff = RecordDiff::from_bytes(encoded).map_err(|it| it.to_string())?;
                    restore(&diff, frontier, *rule).map(|record| (diff.key, record))
                };
                return items.records.into_iter().map(decode).collect();
            }
        }
        Ok(Vec::new())
    }

    /// Adds the operation that restores an element, if readers see it.
    fn add_element(
        &mut self,
        key: &[u8],
        record: &Record,
        found: &mut Vec<Restored>,
    ) -> Result<(), String> {
        let (element, mut assembly) = assemble(key, record)?;
        let expire = assembly.take_deadlines().of_part(&element.part);
        let value = assembly.finish().pop().filter(|_| self.fields.is_restored(&element));
        let Some(value) = value else { return Ok(()) };
        if let (Some((last, sum, latest)), Value::Counter(amount)) = (&mut self.counter, &value)
            && (&last.key, &last.path) == (&element.key, &element.path)
        {
            *sum += amount;
            *latest = latest.zip(expire).map(|(latest, expire)| latest.max(expire));
            return Ok(());
        }
        self.finish_counter(found)?;
        let action = match value {
            Value::Counter(amount) => {
                self.counter = Some((element, amount, expire));
                return Ok(());
            }
            Value::Set(elements) => Action::SetAdd(SetValue { elements, ..Default::default() }),
            Value::Flag(enabled) => Action::Enable(enabled),
            Value::Max(data) => Action::Maximum(data),
            Value::Min(data) => Action::Minimum(data),
            Value::Data(data) => Action::Assign(data),
            Value::Map(_) => return Err("an element has fields".to_owned()),
        };
        found.push(operation(element, action, expire)?);
        Ok(())
    }

    /// Adds the sum of a counter's shares. One region cannot add more than 64 bits, so a larger sum
    /// becomes what scans show for it.
    fn finish_counter(&mut self, found: &mut Vec<Restored>) -> Result<(), String> {
        let Some((element, sum, expire)) = self.counter.take() else { return Ok(()) };
        let sum = sum - self.surplus.take(&element.key);
        let nearest = i64::try_from(sum).unwrap_or(if sum < 0 { i64::MIN } else { i64::MAX });
        if i128::from(nearest) != sum {
            let path = show_path(&element.path);
            let place = if path.is_empty() { path } else { format!(" in field {path}") };
            let text =
                format!("the counter's sum {sum}{place} exceeds 64 bits; restored {nearest}");
            found.push(Restored::Difference { key: element.key.clone(), text });
        }
        found.push(operation(element, Action::CounterAdd(nearest), expire)?);
        Ok(())
    }
}

/// Milliseconds since the Unix epoch, limited to the range of a [`HybridTime`].
pub fn millis(time: SystemTime) -> u64 {
    let since_epoch = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX).min(HybridTime::MAX.physical_ms())
}

pub(crate) fn now() -> HybridTime {
    HybridTime::new(millis(SystemTime::now()), 0).unwrap_or(HybridTime::MAX)
}

fn document((key, nodes): (Bytes, Nodes)) -> Option<Restored> {
    let nodes = nodes.at_time(now());
    let value = nodes.document().to_text();
    let expires_at = nodes.deadline().map(HybridTime::system_time);
    (!value.is_empty()).then_some(Restored::Value { key, value, expires_at })
}

fn plain_values(key: Bytes, record: &Record, now: HybridTime) -> Option<Restored> {
    let mut live = Vec::from_iter(record.live_at(now));
    live.sort_by_key(|(sibling, _)| sibling.order());
    let mut values =
        Vec::from_iter(live.into_iter().map(|(sibling, value)| match sibling.content {
            Content::Value { expire, .. } => (value.clone(), expire.map(HybridTime::system_time)),
            _ => (value.clone(), None),
        }));
    if values.len() > 1 {
        return Some(Restored::Siblings { key, values });
    }
    values.pop().map(|(value, expires_at)| Restored::Value { key, value, expires_at })
}

/// An element, and what readers see of it.
fn assemble(key: &[u8], record: &Record) -> Result<(Element, Assembly), String> {
    let element = Element::from_key(key).ok_or("a record is not that of a typed value")?;
    let mut assembly = Assembly::at_depth(element.path.len()).at_time(now());
    assembly.add(&element, record);
    Ok((element, assembly))
}

fn operation(
    element: Element,
    action: Action,
    expire: Option<HybridTime>,
) -> Result<Restored, String> {
    let name = |name: &Bytes| String::from_utf8(name.to_vec()).map_err(|error| error.to_string());
    let field_path = element.path.iter().map(name).collect::<Result<_, _>>()?;
    let expiration = expire.map(|at| Expiration::ExpireTime(at.system_time().into()));
    let operation = Operation { field_path, action: Some(action), expiration };
    Ok(Restored::Element { key: element.key, operation })
}

fn describe(Mixed { key, path, newest }: Mixed) -> Restored {
    let (path, newest) = (show_path(&path), newest.map_or("map", Kind::name));
    let text = format!("field {path} has several types; restored the newest, a {newest}");
    Restored::Difference { key, text }
}

fn show_path(path: &[Bytes]) -> String {
    path.iter().map(|name| name.escape_ascii().to_string()).collect::<Vec<_>>().join("/")
}
