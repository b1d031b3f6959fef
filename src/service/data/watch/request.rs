//! Validates and decodes requests of watchers.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use tombolo_core::{
    ShardId,
    access::Verb,
    catalog::Namespace,
    element,
    feed::{ChangesOf, Cursor, Filter, Origins, PendingSplits},
    split::RangeShards,
    token::ResumeToken,
};
use tombolo_edge::{
    access::Allowed,
    convert::{decode_duration, decode_region, key_range},
    gateway::Gateway,
    reason::Reason,
    status::token_error_status,
};
use tombolo_proto::v1 as pb;
use tombolo_shard::FeedRequest;
use tonic::Status;

const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(10);
const CHECKPOINT_INTERVAL_MIN: Duration = Duration::from_millis(100);
const CHECKPOINT_INTERVAL_MAX: Duration = Duration::from_secs(3600);
/// Space in a response that is reserved for everything except values.
const OVERHEAD_BYTES: usize = 64 << 10;

/// A cursor for each shard, and the pending events of splits.
type Start = (Vec<(ShardId, Cursor)>, PendingSplits);

/// The first key, and the exclusive end.
type KeyRange = (Bytes, Option<Bytes>);

/// A validated request.
pub(super) struct WatchRequest {
    pub(super) feed: FeedRequest,
    /// `None` for the heads of the shards.
    pub(super) start: Option<Start>,
    pub(super) checkpoint_interval: Duration,
    pub(super) continues: bool,
}

/// The shards that a watcher reads.
pub(super) fn shards_of((start, end): &KeyRange) -> RangeShards {
    RangeShards::of(start, end.as_deref())
}

/// Validates and decodes the rest of a request.
pub(super) fn decode(
    gateway: &Gateway,
    namespace: &Allowed,
    (mut start, mut end): KeyRange,
    message: pb::WatchRequest,
) -> Result<WatchRequest, Status> {
    namespace.check_range(Verb::Read, &start, end.as_deref())?;
    if namespace.rule.is_typed() {
        // Typed values are stored under encoded element keys; the encoding preserves key order.
        start = element::lower_bound(&start).into();
        end = end.map(|end| element::lower_bound(&end).into());
    }
    let filter = Filter { start, end, origins: decode_origins(gateway, &message)? };
    let checkpoint_interval = decode_interval(&message)?;
    let changes_of = match message.start {
        Some(pb::watch_request::Start::ResumeToken(_)) => ChangesOf::AllKeys,
        Some(pb::watch_request::Start::Snapshot(_)) | None => ChangesOf::SentKeys,
    };
    let start = decode_start(gateway, namespace, message.start, &filter)?;
    let message_bytes_max = gateway.limits().max_message_bytes;
    let previous_bytes_max =
        message.previous.then(|| message_bytes_max.saturating_sub(OVERHEAD_BYTES));
    let feed = FeedRequest {
        namespace: namespace.id,
        rule: namespace.rule,
        filter,
        changes_of,
        previous_bytes_max,
    };
    Ok(WatchRequest { feed, start, checkpoint_interval, continues: message.continue_at_splits })
}

pub(super) fn decode_range(message: &pb::WatchRequest) -> Result<KeyRange, Status> {
    let (start, end) = key_range(&message.prefix, &message.start_key, &message.end_key)?;
    if end.as_ref().is_some_and(|end| *end <= start) {
        return Err(invalid("the key range is empty: `end_key` must be greater than `start_key`"));
    }
    Ok((start, end))
}

fn decode_origins(gateway: &Gateway, message: &pb::WatchRequest) -> Result<Origins, Status> {
    let topology = gateway.topology();
    let local = || BTreeSet::from([topology.region]);
    let filter = match message.origin_filter() {
        pb::OriginFilter::Unspecified if message.origin_filter != 0 => {
            return Err(invalid("unknown `origin_filter`"));
        }
        pb::OriginFilter::Unspecified => Origins::All,
        pb::OriginFilter::Local => Origins::Only(local()),
        pb::OriginFilter::Remote => Origins::Except(local()),
    };
    if message.origin_regions.is_empty() {
        return Ok(filter);
    }
    if filter != Origins::All {
        return Err(invalid("set either `origin_filter` or `origin_regions`, not both"));
    }
    let regions = message.origin_regions.iter().map(|name| decode_region(topology, name));
    Ok(Origins::Only(regions.collect::<Result<_, _>>()?))
}

fn decode_interval(message: &pb::WatchRequest) -> Result<Duration, Status> {
    let Some(interval) = message.checkpoint_interval else { return Ok(CHECKPOINT_INTERVAL) };
    let bounds = CHECKPOINT_INTERVAL_MIN..=CHECKPOINT_INTERVAL_MAX;
    let interval = decode_duration(interval).filter(|interval| bounds.contains(interval));
    interval.ok_or_else(|| invalid("`checkpoint_interval` must be between 100 ms and 1 h"))
}

fn decode_start(
    gateway: &Gateway,
    namespace: &Namespace,
    start: Option<pb::watch_request::Start>,
    filter: &Filter,
) -> Result<Option<Start>, Status> {
    let tree = gateway.topology().tree();
    let token = match start {
        None => return Ok(None),
        Some(pb::watch_request::Start::Snapshot(pb::Snapshot {})) => {
            // Consumers may expect the end of a snapshot for each id from 0.
            let cursors = tree.ids_at(tree.founding()).map(|id| (id, Cursor::snapshot()));
            return Ok(Some((cursors.collect(), PendingSplits::default())));
        }
        Some(pb::watch_request::Start::ResumeToken(token)) => token,
    };
    let token = ResumeToken::decode(gateway.token_key(), &token)
        .map_err(|error| token_error_status(Reason::ResumeTokenInvalid, &error))?;
    if token.namespace != namespace.id {
        let text = "the token belongs to another namespace, or to a deleted one of the same name";
        return Err(Reason::ResumeTokenMismatch.status(text, &[]));
    }
    if token.filter != filter.fingerprint() {
        let text = "the token belongs to a watch with other keys or origin regions";
        return Err(Reason::ResumeTokenMismatch.status(text, &[]));
    }
    if !token.fits(tree) {
        let (count, expected) = (token.cursors.len(), tree.founding());
        let text =
            format!("the token has {count} shards, but the cluster was created with {expected}");
        return Err(Reason::ResumeTokenInvalid.status(text, &[]));
    }
    Ok(Some((token.cursors, token.splits)))
}

fn invalid(text: &str) -> Status {
    Reason::RequestInvalid.status(text, &[])
}

#[cfg(test)]
mod tests {
    use tombolo_core::key::KEY_BYTES_MAX;

    use super::*;

    fn message(prefix: &str, start: &str, end: &str) -> pb::WatchRequest {
        let bytes = |text: &str| Bytes::copy_from_slice(text.as_bytes());
        pb::WatchRequest {
            prefix: bytes(prefix),
            start_key: bytes(start),
            end_key: bytes(end),
            ..Default::default()
        }
    }

    #[test]
    fn prefix_and_range_are_intersected_and_empty_ranges_are_refused() {
        let ranges = [
            (("", "", ""), ("", None)),
            (("ab", "", ""), ("ab", Some("ac"))),
            (("ab", "abc", "x"), ("abc", Some("ac"))),
            (("a", "", "ab"), ("a", Some("ab"))),
        ];
        for ((prefix, start, end), (first, last)) in ranges {
            let range = decode_range(&message(prefix, start, end)).unwrap();
            let expected = (Bytes::copy_from_slice(first.as_bytes()), last.map(Bytes::from));
            assert_eq!(range, expected);
        }
        for (prefix, start, end) in [("", "b", "a"), ("", "a", "a"), ("a", "b", "")] {
            let status = decode_range(&message(prefix, start, end)).unwrap_err();
            assert_eq!(Reason::of(&status), Some(Reason::RequestInvalid));
        }
        let long = decode_range(&message(&"x".repeat(KEY_BYTES_MAX + 1), "", "")).unwrap_err();
        assert_eq!(Reason::of(&long), Some(Reason::KeyTooLong));
    }

    #[test]
    fn the_checkpoint_interval_is_bounded() {
        let with = |seconds, nanos| pb::WatchRequest {
            checkpoint_interval: Some(prost_types::Duration { seconds, nanos }),
            ..Default::default()
        };
        assert_eq!(decode_interval(&Default::default()).unwrap(), CHECKPOINT_INTERVAL);
        let interval = decode_interval(&with(0, 500_000_000)).unwrap();
        assert_eq!(interval, Duration::from_millis(500));
        for invalid in [with(0, 0), with(-1, 0), with(3601, 0), with(0, 1)] {
            let status = decode_interval(&invalid).unwrap_err();
            assert_eq!(Reason::of(&status), Some(Reason::RequestInvalid));
        }
    }
}
