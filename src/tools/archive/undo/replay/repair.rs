//! The writes that turn a key as it is into what the kept writes make of it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde_json::value::RawValue;
use tombolo_core::{
    HybridTime, Record, Rule,
    document::{Nodes, node_key},
    element::{self, Element, Kind, Part},
    record::Sibling,
};
use tombolo_proto::v1::{self, check::Condition, operation, write};

use super::{Replay, counter::sum_of, later};

/// Of one commit.
const OPERATIONS_MAX: usize = 512;
/// Of the texts for the preview.
const SHOWN_BYTES_MAX: usize = 1024;

#[derive(Clone, PartialEq, prost::Message)]
pub struct Repair {
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// The beginning of the value, or of a list of the elements that change; `None` if there is none.
    #[prost(bytes = "bytes", optional, tag = "2")]
    pub present: Option<Bytes>,
    #[prost(bytes = "bytes", optional, tag = "3")]
    pub future: Option<Bytes>,
    /// For the first step.
    #[prost(message, optional, tag = "4")]
    pub(in crate::undo) check: Option<v1::Check>,
    /// The steps need the context of a read that returns these values.
    #[prost(message, optional, tag = "5")]
    pub(in crate::undo) siblings: Option<Dots>,
    /// At least one.
    #[prost(message, repeated, tag = "6")]
    pub(in crate::undo) steps: Vec<v1::Write>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(in crate::undo) struct Dots {
    #[prost(message, repeated, tag = "1")]
    pub(in crate::undo) dots: Vec<v1::Dot>,
}

/// A value with its deadline.
type Timed<T> = (T, Option<HybridTime>);

fn shown<'a>(values: impl IntoIterator<Item = &'a Bytes>) -> Option<Bytes> {
    let values = Vec::from_iter(
        values
            .into_iter()
            .take(SHOWN_BYTES_MAX)
            .map(|value| &value[..value.len().min(SHOWN_BYTES_MAX)]),
    );
    let mut text = values.join(&b", "[..]);
    text.truncate(SHOWN_BYTES_MAX);
    (!values.is_empty()).then(|| text.into())
}

fn encode_dot(held: &Sibling) -> v1::Dot {
    v1::Dot {
        region: held.dot.actor.region.0.into(),
        incarnation: held.dot.actor.incarnation,
        seq: held.dot.seq,
    }
}

impl Replay {
    /// `None` if the key is as it should be, unless it `needs_write`. Fails if the key must be left.
    pub(in crate::undo) fn finish(
        mut self,
        now: HybridTime,
        needs_write: bool,
    ) -> Result<Option<Repair>, &'static str> {
        self.left.map_or(Ok(()), Err)?;
        let unwanted = self.lingering().filter(|(.., is_kept)| !is_kept);
        let unwanted = Vec::from_iter(unwanted.map(|(key, ..)| key.clone()));
        if self.erasure.is_doubtful() {
            return Err(super::erasure::WRONG_CLOCK);
        }
        self.touched.extend(unwanted);
        if self.touched.is_empty() {
            return Ok(None);
        }
        match self.rule {
            Rule::Lww | Rule::Siblings => Ok(self.repair_values(now, needs_write)),
            Rule::Json => {
                self.kept = self.document.records(&self.key)?;
                Ok(self.repair_document(now, needs_write))
            }
            _ => self.repair_elements(now, needs_write),
        }
    }

    fn is_same(&self, present: &Sibling, wanted: &Sibling) -> bool {
        present.content.data() == wanted.content.data()
            && self.is_same_deadline(present.content.expire(), wanted.content.expire())
    }

    fn put(&self, value: Option<Timed<Bytes>>) -> v1::Write {
        let key = self.key.clone();
        let Some((data, deadline)) = value else {
            return v1::Write {
                key,
                action: Some(write::Action::Delete(v1::Remove {})),
                ..Default::default()
            };
        };
        let value = v1::Value { kind: Some(v1::value::Kind::Data(data)), ..Default::default() };
        let expiration =
            deadline.map(|time| write::Expiration::ExpireTime(time.system_time().into()));
        v1::Write { key, action: Some(write::Action::Put(value)), expiration, ..Default::default() }
    }

    fn mutate(&self, operations: Vec<v1::Operation>) -> v1::Write {
        v1::Write {
            key: self.key.clone(),
            action: Some(write::Action::Mutate(v1::Mutation { operations })),
            ..Default::default()
        }
    }

    fn check(&self, condition: Option<Condition>) -> v1::Check {
        v1::Check {
            key: self.key.clone(),
            condition: Some(condition.unwrap_or(Condition::Absent(v1::Absent {}))),
        }
    }

    fn repair_values(&self, now: HybridTime, needs_write: bool) -> Option<Repair> {
        let (actual, kept) =
            (self.actual.get(&self.key).cloned().unwrap_or_default(), self.kept_record(&self.key));
        let (present, wanted) = (actual.merge_inputs(now), kept.merge_inputs(now));
        // An undo cannot tell equal siblings apart, and need not.
        let is_same = present
            .iter()
            .all(|(held, _)| wanted.iter().any(|(other, _)| self.is_same(held, other)))
            && wanted
                .iter()
                .all(|(other, _)| present.iter().any(|(held, _)| self.is_same(held, other)));
        if is_same && !needs_write {
            return None;
        }
        let mut steps = Vec::from_iter(
            wanted
                .iter()
                .map(|(held, data)| self.put(Some((Bytes::clone(data), held.content.expire())))),
        );
        steps.extend(steps.is_empty().then(|| self.put(None)));
        let dots = Vec::from_iter(present.iter().map(|(held, _)| encode_dot(held)));
        Some(Repair {
            key: self.key.clone(),
            present: shown(present.iter().map(|(_, data)| *data)),
            future: shown(wanted.iter().map(|(_, data)| *data)),
            check: (self.rule == Rule::Lww)
                .then(|| self.check(dots.first().map(|&dot| Condition::DotEquals(dot)))),
            siblings: (self.rule == Rule::Siblings).then_some(Dots { dots }),
            steps,
        })
    }

    fn repair_document(&self, now: HybridTime, needs_write: bool) -> Option<Repair> {
        let (mut actual, mut kept, root) = (
            Nodes::default().at_time(now),
            Nodes::default().at_time(now),
            node_key(&self.key, &[]),
        );
        for (key, record) in &self.actual {
            actual.add(key, record);
            match self.touched.contains(key) {
                true => kept.add(key, &self.kept_record(key)),
                false => kept.add(key, record),
            }
        }
        let text = |nodes: &Nodes| Some(nodes.document().to_text()).filter(|text| !text.is_empty());
        let has_root = self.kept.get(&root).is_some_and(|values| !values.is_empty());
        let present = text(&actual);
        let wanted = text(&kept).filter(|_| has_root);
        let has_deadline =
            wanted.is_none() || self.is_same_deadline(actual.deadline(), kept.deadline());
        if present == wanted && has_deadline && !needs_write {
            return None;
        }
        // A patch needs no check, so it also succeeds on a document that changes all the time.
        let patch = present
            .as_ref()
            .zip(wanted.as_ref())
            .filter(|_| has_deadline && !needs_write)
            .and_then(|(old, new)| merge_patch(old, new));
        let (check, step) = match patch {
            Some(patch) => {
                let operation = v1::Operation {
                    action: Some(operation::Action::MergePatch(patch.into())),
                    ..Default::default()
                };
                (Some(Condition::Present(v1::Present {})), self.mutate(vec![operation]))
            }
            None => (
                present.clone().map(Condition::DataEquals),
                self.put(wanted.clone().map(|text| (text, kept.deadline()))),
            ),
        };
        let (key, check) = (self.key.clone(), Some(self.check(check)));
        Some(Repair {
            key,
            present: shown(&present),
            future: shown(&wanted),
            check,
            siblings: None,
            steps: vec![step],
        })
    }

    fn repair_elements(
        &self,
        now: HybridTime,
        needs_write: bool,
    ) -> Result<Option<Repair>, &'static str> {
        let (mut changes, mut counters) = (Changes::default(), BTreeSet::new());
        for (key, element) in
            self.touched.iter().filter_map(|key| Some((key, Element::from_key(key)?)))
        {
            let is_forced = needs_write && changes.is_empty();
            match element.part.kind() {
                Kind::Counter if !counters.insert(element.path.clone()) => {}
                Kind::Counter => {
                    self.repair_counter(&element.path, now, is_forced, &mut changes)?
                }
                // The deletion of an absent counter.
                Kind::Flag if self.rule == Rule::Counter && !is_forced => {}
                Kind::Flag if self.rule == Rule::Counter => {
                    self.repair_counter(&[], now, true, &mut changes)?
                }
                Kind::Max | Kind::Min => {}
                Kind::Register | Kind::Set | Kind::Flag => {
                    self.repair_element(key, &element, now, is_forced, &mut changes)
                }
            }
        }
        let Changes { mut deletions, mut writes, present, future } = changes;
        // First, because a field has one type at a time.
        deletions.append(&mut writes);
        let steps = Vec::from_iter(
            deletions.chunks(OPERATIONS_MAX).map(|operations| self.mutate(operations.to_vec())),
        );
        let (key, present, future) = (self.key.clone(), shown(&present), shown(&future));
        Ok((!steps.is_empty()).then_some(Repair {
            key,
            present,
            future,
            check: None,
            siblings: None,
            steps,
        }))
    }

    fn repair_element(
        &self,
        key: &Bytes,
        Element { path, part, .. }: &Element,
        now: HybridTime,
        is_forced: bool,
        changes: &mut Changes,
    ) {
        // A register shows its latest assignment. Another element stays until its latest deadline.
        let value = |record: &Record| {
            let live = record.live_at(now).map(|(held, _)| held.clone());
            match part.kind() {
                Kind::Register => live.max_by_key(Sibling::order),
                _ => live.max_by_key(|held| held.content.expire().unwrap_or(HybridTime::MAX)),
            }
        };
        let (present, wanted) =
            (self.actual.get(key).and_then(value), value(&self.kept_record(key)));
        let is_same = present
            .as_ref()
            .zip(wanted.as_ref())
            .map_or(present.is_some() == wanted.is_some(), |(old, new)| self.is_same(old, new));
        if is_same && !is_forced {
            return;
        }
        let text = |held: &Sibling| match part {
            Part::Member(member) => member.clone(),
            Part::Whole(Kind::Flag) => Bytes::from_static(b"on"),
            _ => held.content.data().cloned().unwrap_or_default(),
        };
        changes.show(path, present.as_ref().map(text), wanted.as_ref().map(text));
        let set =
            |member: &Bytes| v1::SetValue { elements: vec![member.clone()], ..Default::default() };
        let action = match (part, &wanted) {
            (Part::Member(member), Some(_)) => operation::Action::SetAdd(set(member)),
            (Part::Member(member), None) => operation::Action::SetRemove(set(member)),
            (Part::Whole(Kind::Flag), _) => operation::Action::Enable(wanted.is_some()),
            (_, Some(held)) => operation::Action::Assign(text(held)),
            (_, None) => operation::Action::Delete(v1::Remove {}),
        };
        let list = if wanted.is_some() { &mut changes.writes } else { &mut changes.deletions };
        list.push(operation_at(path, action, wanted.and_then(|held| held.content.expire())));
    }

    fn repair_counter(
        &self,
        path: &[Bytes],
        now: HybridTime,
        is_forced: bool,
        changes: &mut Changes,
    ) -> Result<(), &'static str> {
        let (counter, prefix) = (
            self.counters.get(path),
            Bytes::from(element::kind_prefix(&self.key, path, Kind::Counter)),
        );
        let records =
            self.actual.range(prefix.clone()..).take_while(|(key, _)| key.starts_with(&prefix));
        let shares = Vec::from_iter(
            records.filter_map(|(key, record)| Some((Element::from_key(key)?, record))),
        );
        let wanted_shares = counter.map(|counter| counter.target(now)).unwrap_or_default();
        // One region writes one share, so the sum gets the latest deadline.
        let wanted = wanted_shares
            .iter()
            .copied()
            .reduce(|(sum, left), (amount, right)| (sum + amount, later(left, right)));
        let present = sum_of(shares.clone(), now);
        let deadlines = BTreeSet::from_iter(
            shares.into_iter().filter_map(|share| Some(sum_of([share], now)?.1)),
        );
        let is_wanted = |&deadline: &Option<HybridTime>| {
            wanted_shares.iter().any(|&(_, other)| self.is_same_deadline(deadline, other))
        };
        let has_bad_deadline = !deadlines.iter().all(is_wanted)
            || present.zip(wanted).is_some_and(|(old, new)| !self.is_same_deadline(old.1, new.1));
        let sums = [present, wanted].map(|sum| sum.map(|(sum, _)| sum));
        // An erasure may still delete such a share, and would leave the difference that corrects it.
        let has_erased = self.lingering().any(|(key, ..)| key.starts_with(&prefix));
        if sums[0] == sums[1] && !has_bad_deadline && !has_erased && !is_forced {
            return Ok(());
        }
        changes.show(
            path,
            sums[0].map(|sum| sum.to_string().into()),
            sums[1].map(|sum| sum.to_string().into()),
        );
        // A difference must expire together with what it corrects.
        let starts_over = wanted.is_none() || has_bad_deadline || has_erased || deadlines.len() > 1;
        changes.deletions.extend(
            starts_over.then(|| operation_at(path, operation::Action::Delete(v1::Remove {}), None)),
        );
        if let Some((sum, deadline)) = wanted {
            let amount = sum - sums[0].filter(|_| !starts_over).unwrap_or(0);
            let amount = i64::try_from(amount)
                .map_err(|_| "the difference of its counter exceeds 64 bits")?;
            changes.writes.push(operation_at(
                path,
                operation::Action::CounterAdd(amount),
                deadline,
            ));
        }
        Ok(())
    }
}

/// The operations on a typed value, and its elements before and after them.
#[derive(Default)]
struct Changes {
    deletions: Vec<v1::Operation>,
    writes: Vec<v1::Operation>,
    present: Vec<Bytes>,
    future: Vec<Bytes>,
}

impl Changes {
    fn is_empty(&self) -> bool {
        self.deletions.is_empty() && self.writes.is_empty()
    }

    fn show(&mut self, path: &[Bytes], present: Option<Bytes>, future: Option<Bytes>) {
        let name = path.join(&b"."[..]);
        let text = |value: Bytes| {
            if path.is_empty() { value } else { [&name[..], b"=", &value].concat().into() }
        };
        self.present.extend(present.map(text));
        self.future.extend(future.map(text));
    }
}

fn operation_at(
    path: &[Bytes],
    action: operation::Action,
    deadline: Option<HybridTime>,
) -> v1::Operation {
    v1::Operation {
        field_path: path.iter().map(|name| String::from_utf8_lossy(name).into_owned()).collect(),
        action: Some(action),
        expiration: deadline
            .map(|time| operation::Expiration::ExpireTime(time.system_time().into())),
    }
}

/// The JSON merge patch (RFC 7396) between two objects; `None` if it would have to assign `null`.
fn merge_patch(old: &[u8], new: &[u8]) -> Option<String> {
    fn members(text: &[u8]) -> Option<BTreeMap<String, &RawValue>> {
        serde_json::from_slice(text).ok()
    }
    let (old, new, mut patch) = (members(old)?, members(new)?, Vec::new());
    for name in BTreeSet::from_iter(old.keys().chain(new.keys())) {
        let value = match (old.get(name).map(|it| it.get()), new.get(name).map(|it| it.get())) {
            (before, after) if before == after => continue,
            (_, None) => "null".to_owned(),
            (_, Some("null")) => return None,
            (before, Some(after)) if after.starts_with('{') => merge_patch(
                before.filter(|it| it.starts_with('{')).unwrap_or("{}").as_bytes(),
                after.as_bytes(),
            )?,
            (_, Some(after)) => after.to_owned(),
        };
        patch.push(format!("{}:{value}", serde_json::to_string(name).ok()?));
    }
    Some(format!("{{{}}}", patch.join(",")))
}
