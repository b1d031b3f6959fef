//! Encodes changes and snapshots for watchers.

use bytes::Bytes;
use prost::Message as _;
use tombolo_core::{
    Content, Dot, HybridTime, Record, Rule,
    element::{self, Element, Kind, Part},
    feed::{Conflict, Filter, ResetReason},
    ledger::LedgerId,
    record::Sibling,
};
use tombolo_edge::convert::{encode_dot, encode_version, timestamp};
use tombolo_proto::v1::{self as pb, watch_event::Body};
use tombolo_shard::{Event, FeedBatch, Previous, catalog::Topology};

use crate::values::Scope;

/// Encodes a batch of one shard.
pub(super) struct Encoder<'a> {
    pub(super) scope: Scope<'a>,
    pub(super) rule: Rule,
    pub(super) filter: &'a Filter,
    pub(super) shard: u32,
    /// Approximate size limit of a response. A single event may be larger.
    pub(super) bytes_max: usize,
}

impl Encoder<'_> {
    /// The responses, in order, without tokens. The caller adds the token to the last one, which
    /// contains all records of a snapshot.
    pub(super) fn responses(&self, batch: FeedBatch, shards_left: usize) -> Vec<pb::WatchResponse> {
        let mut responses = Vec::new();
        let mut events = Vec::new();
        let mut bytes = 0;
        if let Some(reason) = batch.reset {
            events.push(self.event(Body::Reset(encode_reset(reason))));
        }
        for event in batch.events {
            let size = bytes_of(&event);
            if !events.is_empty() && self.bytes_max < bytes + size {
                let events = std::mem::take(&mut events);
                responses.push(pb::WatchResponse { resume_token: Bytes::new(), events });
                bytes = 0;
            }
            bytes += size;
            let change = encode_change(self.scope.topology, self.rule, event);
            events.push(self.event(Body::Change(change)));
        }
        let entries = batch.records.iter().filter_map(|(key, it)| self.encode_entry(key, it));
        let entries: Vec<_> = entries.map(|it| self.event(Body::SnapshotEntry(it))).collect();
        let size: usize = entries.iter().map(pb::WatchEvent::encoded_len).sum();
        if bytes > 0 && size > 0 && self.bytes_max < bytes + size {
            let events = std::mem::take(&mut events);
            responses.push(pb::WatchResponse { resume_token: Bytes::new(), events });
        }
        events.extend(entries);
        if batch.is_done {
            let shards_left = u32::try_from(shards_left).unwrap_or(u32::MAX);
            events.push(self.event(Body::SnapshotDone(pb::SnapshotDone { shards_left })));
        }
        if !events.is_empty() {
            responses.push(pb::WatchResponse { resume_token: Bytes::new(), events });
        }
        responses
    }

    fn event(&self, body: Body) -> pb::WatchEvent {
        pb::WatchEvent { shard: self.shard, body: Some(body) }
    }

    /// Encodes a key of a snapshot; `None` if the filter excludes all of its siblings.
    fn encode_entry(&self, key: &Bytes, record: &Record) -> Option<pb::SnapshotEntry> {
        let is_included = |it: &&Sibling| self.filter.origins.includes(it.dot.actor.region);
        let siblings: Vec<&Sibling> = record.siblings().iter().filter(is_included).collect();
        if self.rule.is_typed() {
            return self.encode_element_entry(key, &siblings);
        }
        let deletion = siblings.iter().find(|sibling| sibling.content.is_deletion());
        // Time zero, so that expired values are included.
        let scope = Scope { now: HybridTime::ZERO, ..self.scope };
        let (mut versions, _) = scope.encode_versions(key, Some(record), false);
        let dots: Vec<pb::Dot> = siblings.iter().map(|it| encode_dot(it.dot)).collect();
        versions.retain(|it| it.dot.is_some_and(|dot| dots.contains(&dot)));
        let deletion = deletion.map(|deletion| pb::Deletion {
            dot: Some(encode_dot(deletion.dot)),
            origin_region: self.scope.topology.region_name(deletion.dot.actor.region),
            write_time: Some(timestamp(deletion.time)),
            hybrid_time: deletion.time.to_bits(),
        });
        let is_empty = versions.is_empty() && deletion.is_none();
        let (key, element) = (key.clone(), None);
        (!is_empty).then_some(pb::SnapshotEntry { key, versions, deletion, element })
    }

    /// Encodes an element of a typed value in a snapshot; `None` if it was deleted.
    fn encode_element_entry(
        &self,
        key: &Bytes,
        siblings: &[&Sibling],
    ) -> Option<pb::SnapshotEntry> {
        let present = || siblings.iter().filter(|sibling| sibling.content.is_present());
        let latest = present().max_by_key(|sibling| sibling.order())?;
        let topology = self.scope.topology;
        Some(pb::SnapshotEntry {
            key: element::user_key(self.rule, key),
            versions: present().filter_map(|it| encode_version(topology, it)).collect(),
            deletion: None,
            element: encode_element(topology, self.rule, key, &latest.content),
        })
    }
}

/// Encodes the element that a record contains; `None` in untyped namespaces.
pub(crate) fn encode_element(
    topology: &Topology,
    rule: Rule,
    key: &[u8],
    content: &Content,
) -> Option<pb::Element> {
    let Element { path, part, .. } = Element::from_key(key).filter(|_| rule.is_typed())?;
    let kind = match part.kind() {
        Kind::Register => pb::ElementKind::Register,
        Kind::Counter => pb::ElementKind::Counter,
        Kind::Set => pb::ElementKind::Set,
        Kind::Flag => pb::ElementKind::Flag,
        Kind::Max => pb::ElementKind::Max,
        Kind::Min => pb::ElementKind::Min,
    };
    let (member, share_region) = match part {
        Part::Member(member) => (member, String::new()),
        Part::Share(actor) => (Bytes::new(), topology.region_name(actor.region)),
        Part::Whole(_) => (Bytes::new(), String::new()),
    };
    let share_total = match content {
        Content::Count { count, .. } | Content::CounterTombstone { count, .. } => count.total,
        Content::Value { .. }
        | Content::Tombstone
        | Content::Expired { .. }
        | Content::Root { .. }
        | Content::Restated { .. }
        | Content::CounterDeadline { .. }
        | Content::Removed => 0,
    };
    let field_path = path.iter().map(|name| String::from_utf8_lossy(name).into_owned()).collect();
    Some(pb::Element { field_path, kind: kind.into(), member, share_region, share_total })
}

pub(super) fn encode_change(topology: &Topology, rule: Rule, event: Event) -> pb::Change {
    let Event { delta, group_first_seq, group_size, previous, conflict, is_current } = event;
    let sibling = delta.sibling;
    let kind = match sibling.content {
        Content::Value { .. }
        | Content::Count { .. }
        | Content::CounterDeadline { .. }
        | Content::Root { .. }
        | Content::Restated { .. } => pb::ChangeKind::Put,
        Content::Removed
        | Content::Tombstone
        | Content::Expired { .. }
        | Content::CounterTombstone { .. } => pb::ChangeKind::Delete,
    };
    pb::Change {
        element: encode_element(topology, rule, &delta.key, &sibling.content),
        key: element::user_key(rule, &delta.key),
        kind: kind.into(),
        dot: Some(encode_dot(sibling.dot)),
        version: encode_version(topology, &sibling),
        origin_region: topology.region_name(sibling.dot.actor.region),
        write_time: Some(timestamp(sibling.time)),
        hybrid_time: sibling.time.to_bits(),
        supersedes: delta.supersedes.iter().copied().map(encode_dot).collect(),
        previous: previous
            .into_iter()
            .map(|(dot, it)| encode_previous(topology, dot, it))
            .collect(),
        conflict: (!conflict.is_none()).then(|| encode_conflict(conflict)),
        group: Some(pb::ChangeGroup {
            first_seq: group_first_seq,
            size: u32::try_from(group_size).unwrap_or(u32::MAX),
        }),
        current: is_current,
        fields: Vec::new(),
    }
}

fn encode_previous(topology: &Topology, dot: Dot, previous: Previous) -> pb::Previous {
    let (state, version) = match &previous {
        Previous::Known(replaced) => match encode_version(topology, replaced) {
            Some(version) => (pb::PreviousState::Value, Some(version)),
            None => (pb::PreviousState::Deleted, None),
        },
        Previous::Unknown => (pb::PreviousState::Unknown, None),
        Previous::TooLarge => (pb::PreviousState::TooLarge, None),
    };
    pb::Previous { dot: Some(encode_dot(dot)), state: state.into(), version }
}

fn encode_conflict(conflict: Conflict) -> pb::ChangeConflict {
    let (lost_to, ledger_id) = match conflict.lost_to {
        Some((winner, id)) => (Some(encode_dot(winner)), id.to_string()),
        None => (None, String::new()),
    };
    let beaten = |(dot, id): (Dot, LedgerId)| pb::BeatenWrite {
        dot: Some(encode_dot(dot)),
        ledger_id: id.to_string(),
    };
    pb::ChangeConflict {
        lost_to,
        ledger_id,
        beat: conflict.beat.into_iter().map(beaten).collect(),
        beside: conflict.beside.into_iter().map(encode_dot).collect(),
    }
}

pub(super) fn encode_reset(reason: ResetReason) -> pb::Reset {
    let reason = match reason {
        ResetReason::Trimmed => pb::ResetReason::HistoryGone,
        ResetReason::StartedOver => pb::ResetReason::StartedOver,
    };
    pb::Reset { reason: reason.into() }
}

/// Approximate size of an event in a response.
fn bytes_of(event: &Event) -> usize {
    let content = |content: &Content| content.data().map_or(0, Bytes::len);
    let previous = event.previous.iter().map(|(_, previous)| match previous {
        Previous::Known(replaced) => content(&replaced.content) + 96,
        Previous::Unknown | Previous::TooLarge => 32,
    });
    let written = content(&event.delta.sibling.content) + event.delta.key.len();
    written + 192 + event.delta.supersedes.len() * 16 + previous.sum::<usize>()
}
