//! Sends the changes of documents: one event for each write, with the whole document.
//!
//! The change log has only the fields that a write has changed. So an event has the document as a
//! replica has it when the event is sent, which includes the write, and lists these fields beside it.

use std::collections::VecDeque;

use bytes::Bytes;
use prost::Message as _;
use tombolo_core::{
    HybridTime, Rule,
    document::{Nodes, is_root},
    element::{self, Element},
};
use tombolo_edge::reason::Reason;
use tombolo_proto::v1::{self as pb, watch_event::Body};
use tombolo_shard::{Event, FeedBatch, Previous};

use super::{
    EndReason, Watcher,
    encode::{encode_change, encode_reset},
};
use crate::values::{Scope, documents::is_implied};

/// The events of the next response.
struct Pending {
    shard: usize,
    events: Vec<pb::WatchEvent>,
    bytes: usize,
    bytes_max: usize,
}

/// The documents of a batch, in the order of their events.
struct Documents {
    read: VecDeque<Nodes>,
    unread: VecDeque<Bytes>,
}

impl Watcher {
    /// Sends a batch of the shard with this index, in responses of about `bytes_max`. Reads few
    /// documents at a time, because small writes may belong to large documents.
    pub(super) async fn send_documents(
        &mut self,
        (shard, mut batch): (usize, FeedBatch),
        shards_left: usize,
        bytes_max: usize,
    ) -> Result<(), EndReason> {
        let pending = &mut Pending { shard, events: Vec::new(), bytes: 0, bytes_max };
        if let Some(reason) = batch.reset {
            self.push(pending, Body::Reset(encode_reset(reason))).await?;
        }
        let origins = &self.request.filter.origins;
        batch.records.retain(|(key, record)| {
            is_root(key) && record.siblings().iter().any(|it| origins.includes(it.dot.actor.region))
        });
        let roots = batch.events.iter().map(|it| &it.delta.key).filter(|key| is_root(key));
        let unread = roots
            .chain(batch.records.iter().map(|(key, _)| key))
            .map(|key| element::user_key(Rule::Json, key))
            .collect();
        let documents = &mut Documents { read: VecDeque::new(), unread };
        let mut writes: Vec<Event> = Vec::new();
        for event in batch.events {
            let key = element::user_key(Rule::Json, &event.delta.key);
            // While a snapshot is in the middle of a document, its root is not delivered yet.
            let is_other = |it: &Event| element::user_key(Rule::Json, &it.delta.key) != key;
            if writes.last().is_some_and(is_other) {
                writes.clear();
            }
            let is_last = is_root(&event.delta.key);
            writes.push(event);
            if is_last {
                let nodes = self.next_document(shard, documents).await?;
                let mut change = self.document_change(std::mem::take(&mut writes), &nodes);
                // The watcher could never get past an event that it cannot receive.
                if self.reply_limit.bytes_max() < change.encoded_len() {
                    change.fields.clear();
                }
                self.push(pending, Body::Change(change)).await?;
            }
        }
        for (key, _) in &batch.records {
            let key = element::user_key(Rule::Json, key);
            let nodes = self.next_document(shard, documents).await?;
            if let Some(version) = self.document_version(&nodes) {
                let entry =
                    pb::SnapshotEntry { key, versions: vec![version], ..Default::default() };
                self.push(pending, Body::SnapshotEntry(entry)).await?;
            }
        }
        if batch.is_done {
            let shards_left = u32::try_from(shards_left).unwrap_or(u32::MAX);
            self.push(pending, Body::SnapshotDone(pb::SnapshotDone { shards_left })).await?;
        }
        if !pending.events.is_empty() {
            self.flush(pending, self.resume_token()).await?;
        }
        Ok(())
    }

    async fn next_document(
        &mut self,
        shard: usize,
        documents: &mut Documents,
    ) -> Result<Nodes, EndReason> {
        let Documents { read, unread } = documents;
        if read.is_empty() {
            *read = self.read_documents(shard, unread.make_contiguous()).await?.into();
            unread.drain(..read.len().min(unread.len()));
        }
        let missing = || Reason::Internal.status("a document was not read", &[]);
        // Like any expired value, it is sent with its deadline, and its deletion follows.
        Ok(read.pop_front().ok_or_else(missing)?.at_time(HybridTime::ZERO))
    }

    fn document_version(&self, nodes: &Nodes) -> Option<pb::Version> {
        Scope::new(&self.shared.gateway, self.namespace.id).document_version(nodes, false)
    }

    /// The event for the writes of a document's nodes, of which the last is that of the root.
    fn document_change(&self, writes: Vec<Event>, nodes: &Nodes) -> pb::Change {
        let topology = self.shared.gateway.topology();
        let (mut fields, mut root) = (Vec::new(), pb::Change::default());
        for mut write in writes.into_iter().filter(|it| is_change(it, nodes)) {
            omit_restated(&mut write);
            let value = write.delta.sibling.content.live_at(HybridTime::ZERO).cloned();
            let change = encode_change(topology, Rule::Json, write);
            let previous = std::mem::replace(&mut root, change);
            if !value.is_some_and(|it| is_implied(path_of(&root), &it, path_of(&previous))) {
                fields.push(pb::Change { key: Bytes::new(), group: None, ..root.clone() });
            }
        }
        let version = self.document_version(nodes);
        let kind = if version.is_some() { pb::ChangeKind::Put } else { pb::ChangeKind::Delete };
        let unknown = |it: &pb::Previous| pb::Previous {
            dot: it.dot,
            state: pb::PreviousState::Unknown.into(),
            version: None,
        };
        pb::Change {
            kind: kind.into(),
            version,
            previous: root.previous.iter().map(unknown).collect(),
            conflict: losses(&fields),
            current: true,
            element: None,
            fields,
            ..root
        }
    }

    /// Adds an event. First sends the earlier ones if there is no room for it.
    async fn push(&mut self, pending: &mut Pending, body: Body) -> Result<(), EndReason> {
        let shard = u32::from(self.feeds[pending.shard].id.0);
        let event = pb::WatchEvent { shard, body: Some(body) };
        let bytes = event.encoded_len();
        if !pending.events.is_empty() && pending.bytes_max < pending.bytes + bytes {
            self.flush(pending, Bytes::new()).await?;
        }
        pending.bytes += bytes;
        pending.events.push(event);
        Ok(())
    }

    async fn flush(&mut self, pending: &mut Pending, resume_token: Bytes) -> Result<(), EndReason> {
        let response =
            pb::WatchResponse { resume_token, events: std::mem::take(&mut pending.events) };
        pending.bytes = 0;
        self.send_response(self.reply_limit.apply(response)).await
    }
}

/// A restated field is a change only if it has brought back a deleted value.
fn is_change(write: &Event, nodes: &Nodes) -> bool {
    let is_shown = |it: Element| !nodes.document().at(&it.path).is_absent();
    !write.delta.sibling.content.is_restated()
        || (write.is_current && Element::from_key(&write.delta.key).is_some_and(is_shown))
}

/// Leaves out the previous values that only restate another one.
fn omit_restated(write: &mut Event) {
    let is_restated = |it: &Previous| matches!(it, Previous::Known(it) if it.content.is_restated());
    if !write.previous.iter().all(|(_, it)| is_restated(it)) {
        write.previous.retain(|(_, it)| !is_restated(it));
        write.delta.supersedes = write.previous.iter().map(|(dot, _)| *dot).collect();
    }
}

/// The conflicts of fields in which a value was dropped: all that the write has won, and the first that it
/// has lost.
fn losses(fields: &[pb::Change]) -> Option<pb::ChangeConflict> {
    let conflicts = || fields.iter().filter_map(|field| field.conflict.as_ref());
    let lost = conflicts().find(|it| it.lost_to.is_some()).cloned().unwrap_or_default();
    let beat = conflicts().flat_map(|it| it.beat.clone()).collect();
    let losses = pb::ChangeConflict { beat, beside: Vec::new(), ..lost };
    (losses != pb::ChangeConflict::default()).then_some(losses)
}

fn path_of(change: &pb::Change) -> &[String] {
    change.element.as_ref().map_or(&[], |element| &element.field_path)
}
