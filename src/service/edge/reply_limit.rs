//! Keeps replies below the 4 MiB that gRPC libraries accept by default.
//!
//! Most replies are small or have pages. The others can be larger, and programs that accept larger
//! messages rely on getting them whole. So they are reduced only for requests with the metadata
//! `LIMIT_REPLIES`, on the node that the client has called.
//!
//! Invariants:
//! * A reduced reply says what it lacks.
//! * A value that cannot be read in another way is never omitted, however large it is.

use std::cmp::Reverse;

use bytes::Bytes;
use prost::Message;
use tombolo_proto::v1::{
    self as pb, export_shard_response::Body, multiplexed_reply::Response as Reply, watch_event,
};
use tonic::Request;

use crate::forward::is_set;

/// Metadata of a request whose replies must stay below 4 MiB.
const LIMIT_REPLIES: &str = "x-tombolo-limit-replies";
/// Size to which a reply is reduced. The rest of 4 MiB is for tokens that are added later, and for
/// the other replies in a message of `Multiplex`.
pub const REPLY_BYTES_MAX: usize = (4 << 20) - (512 << 10);

/// Whether a caller has asked for replies below 4 MiB.
#[derive(Clone, Copy, Debug)]
pub struct ReplyLimit {
    is_on: bool,
}

/// A reply that can be reduced to [`REPLY_BYTES_MAX`].
pub trait Reduce: Message {
    /// Removes at least `excess` bytes, or as many as possible.
    fn reduce(&mut self, excess: usize);
}

impl ReplyLimit {
    pub fn of<T>(request: &Request<T>) -> Self {
        Self { is_on: is_set(request.metadata(), LIMIT_REPLIES) }
    }

    /// Leaves the limit to the node whose stream this one passes on unchanged.
    pub fn pass_on<T>(self, request: &mut Request<T>) {
        request.metadata_mut().insert(LIMIT_REPLIES, u16::from(self.is_on).into());
    }

    /// The size that the caller accepts.
    pub const fn bytes_max(self) -> usize {
        if self.is_on { REPLY_BYTES_MAX } else { usize::MAX }
    }

    pub fn apply<R: Reduce>(self, mut reply: R) -> R {
        if self.is_on
            && let excess @ 1.. = reply.encoded_len().saturating_sub(REPLY_BYTES_MAX)
        {
            reply.reduce(excess);
        }
        reply
    }

    /// The responses for a part of an export: several for an item that is too large for one.
    pub fn split_export(self, body: Body) -> Vec<pb::ExportShardResponse> {
        let response = |body, continued| pb::ExportShardResponse {
            body: Some(body),
            continued,
            ..Default::default()
        };
        let (item, is_record) = match &body {
            // An export sends a large item alone.
            Body::Items(items) => match (&items.records[..], &items.ledger[..]) {
                ([record], []) if self.bytes_max() < record.len() => (record, true),
                ([], [entry]) if self.bytes_max() < entry.len() => (entry, false),
                _ => return vec![response(body, false)],
            },
            Body::Cut(_) => return vec![response(body, false)],
        };
        let part = |start: usize| {
            let end = item.len().min(start + REPLY_BYTES_MAX);
            let part: Vec<Bytes> = vec![item.slice(start..end)];
            let (records, ledger) = if is_record { (part, Vec::new()) } else { (Vec::new(), part) };
            response(
                Body::Items(pb::BackupItems { records, ledger, marks: Vec::new() }),
                end < item.len(),
            )
        };
        (0..item.len()).step_by(REPLY_BYTES_MAX).map(part).collect()
    }
}

pub fn omit_value(version: &mut pb::Version) {
    version.value_omitted |= version.value.take().is_some();
}

/// Omits values until `excess` bytes are saved. Begins with the largest, so that the client has to
/// read few.
fn omit_values<'a>(versions: impl IntoIterator<Item = &'a mut pb::Version>, mut excess: usize) {
    let mut versions: Vec<_> = versions.into_iter().collect();
    versions.sort_by_cached_key(|it| Reverse(it.value.as_ref().map_or(0, Message::encoded_len)));
    for version in versions {
        if excess == 0 {
            return;
        }
        let before = version.encoded_len();
        omit_value(version);
        excess = excess.saturating_sub(before.saturating_sub(version.encoded_len()));
    }
}

/// Removes rows from the end until `excess` bytes are saved, but keeps `rows_min`. Returns whether it
/// has removed any.
fn drop_rows(rows: &mut Vec<impl Message>, rows_min: usize, excess: &mut usize) -> bool {
    let count = rows.len();
    while *excess > 0
        && rows_min < rows.len()
        && let Some(row) = rows.pop()
    {
        *excess = excess.saturating_sub(row.encoded_len());
    }
    rows.len() < count
}

impl Reduce for pb::GetResponse {
    fn reduce(&mut self, excess: usize) {
        // `value_of` cannot make the reply smaller if all values have one dot, as typed ones do.
        let mut dots = self.versions.iter().filter(|it| it.value.is_some()).map(|it| it.dot);
        let first = dots.next();
        if dots.any(|dot| Some(dot) != first) {
            omit_values(&mut self.versions, excess);
        }
    }
}

impl Reduce for pb::BatchGetResponse {
    fn reduce(&mut self, excess: usize) {
        omit_values(self.results.iter_mut().flat_map(|it| &mut it.versions), excess);
    }
}

impl Reduce for pb::ScanResponse {
    fn reduce(&mut self, excess: usize) {
        omit_values(self.results.iter_mut().flat_map(|it| &mut it.versions), excess);
    }
}

impl Reduce for pb::CommitResponse {
    fn reduce(&mut self, excess: usize) {
        omit_values(self.failed_checks.iter_mut().flat_map(|it| &mut it.versions), excess);
    }
}

impl Reduce for pb::MultiplexedReply {
    fn reduce(&mut self, excess: usize) {
        match &mut self.response {
            Some(Reply::Get(get)) => get.reduce(excess),
            Some(Reply::Commit(commit)) => commit.reduce(excess),
            Some(Reply::Scan(scan)) => scan.reduce(excess),
            Some(Reply::Failed(_) | Reply::Put(_) | Reply::Delete(_) | Reply::Mutate(_)) | None => {
            }
        }
    }
}

impl Reduce for pb::GetConflictResponse {
    /// Keeps the value of the loser, which only this reply has.
    fn reduce(&mut self, excess: usize) {
        let winner = self.conflict.as_mut().and_then(|conflict| conflict.winner.as_mut());
        omit_values(self.current.iter_mut().chain(winner), excess);
    }
}

impl Reduce for pb::WatchResponse {
    /// Keeps the values of changes, which the key may no longer have.
    fn reduce(&mut self, excess: usize) {
        let entries = self.events.iter_mut().filter_map(|event| match &mut event.body {
            Some(watch_event::Body::SnapshotEntry(entry)) => Some(entry),
            _ => None,
        });
        omit_values(entries.flat_map(|entry| &mut entry.versions), excess);
    }
}

impl Reduce for pb::ListDifferencesResponse {
    fn reduce(&mut self, mut excess: usize) {
        for shard in self.shards.iter_mut().rev() {
            shard.more |= drop_rows(&mut shard.keys, 0, &mut excess);
        }
    }
}

impl Reduce for pb::ListAtRiskResponse {
    /// The counts still include all writes.
    fn reduce(&mut self, mut excess: usize) {
        for shard in self.shards.iter_mut().rev() {
            drop_rows(&mut shard.writes, 0, &mut excess);
        }
    }
}

impl Reduce for pb::ListReviewsResponse {
    /// Keeps one, so that the client can dismiss it and get the next.
    fn reduce(&mut self, mut excess: usize) {
        self.more |= drop_rows(&mut self.reviews, 1, &mut excess);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;
    const ON: ReplyLimit = ReplyLimit { is_on: true };

    fn version(seq: u64, bytes: usize) -> pb::Version {
        let kind = Some(pb::value::Kind::Data(vec![0; bytes].into()));
        let (dot, value) =
            (pb::Dot { seq, ..Default::default() }, pb::Value { kind, saturated: false });
        pb::Version { dot: Some(dot), value: Some(value), ..Default::default() }
    }

    #[test]
    fn the_largest_values_are_omitted_and_no_more_than_necessary() {
        let versions = vec![version(1, 10), version(2, 2 * MIB), version(3, MIB), version(4, MIB)];
        let reply = ON.apply(pb::GetResponse { versions, ..Default::default() });
        let omitted: Vec<_> = reply.versions.iter().map(|it| it.value_omitted).collect();
        assert_eq!(omitted, [false, true, false, false]);
        assert!(reply.versions.iter().all(|it| it.value.is_some() != it.value_omitted));
    }

    #[test]
    fn a_value_that_cannot_be_read_otherwise_is_kept() {
        // A single value, and the values of a map's field, which share a dot.
        for versions in [vec![version(1, 5 * MIB)], vec![version(1, 5 * MIB), version(1, 1)]] {
            let reply = pb::GetResponse { versions, ..Default::default() };
            assert!(ON.apply(reply.clone()) == reply);
        }
        let conflict = pb::Conflict { loser: Some(version(1, 5 * MIB)), ..Default::default() };
        let reply = pb::GetConflictResponse { conflict: Some(conflict), ..Default::default() };
        assert!(ON.apply(reply.clone()) == reply);
    }

    #[test]
    fn lists_for_operators_say_that_they_were_shortened() {
        let key = Bytes::from(vec![0; 4096]);
        let keys = vec![pb::KeyDifference { key: key.clone(), ..Default::default() }; 600];
        let shards = vec![pb::ShardDifferences { keys, ..Default::default() }; 3];
        let reply = ON.apply(pb::ListDifferencesResponse { shards, ..Default::default() });
        assert!(reply.encoded_len() < 4 * MIB);
        assert!(reply.shards.iter().all(|shard| shard.more == (shard.keys.len() < 600)));

        let writes = vec![pb::AtRiskWrite { key, ..Default::default() }; 600];
        let shards = vec![pb::AtRisk { writes, count: 600, ..Default::default() }; 3];
        let reply = ON.apply(pb::ListAtRiskResponse { shards, ..Default::default() });
        assert!(reply.encoded_len() < 4 * MIB);
        assert_eq!(reply.shards.iter().map(|shard| shard.count).sum::<u64>(), 1800);

        for (bytes, expected) in [(MIB, 3), (5 * MIB, 1)] {
            let reviews = vec![pb::Review { data: vec![0; bytes].into(), ..Default::default() }; 5];
            let reply = ON.apply(pb::ListReviewsResponse { reviews, ..Default::default() });
            assert_eq!((reply.reviews.len(), reply.more), (expected, true));
        }
    }
}
