//! Conversions between protobuf messages and the types of `core`.

use std::{collections::BTreeSet, time::SystemTime};

use bytes::Bytes;
use prost_types::Timestamp;
use tombolo_core::{
    Actor, Content, Dot, HybridTime, RegionId, RequestId, Rule,
    key::KEY_BYTES_MAX,
    record::Sibling,
    token::{TokenKey, decode_page, encode_page},
};
use tombolo_proto::v1 as pb;
use tombolo_shard::{Revision, catalog::Topology, end_of_prefix};
use tonic::Status;

use crate::{
    reason::Reason,
    status::{region_not_found, token_error_status},
};

/// Decodes a duration; `None` if it is negative or its parts are out of range.
pub fn decode_duration(duration: prost_types::Duration) -> Option<std::time::Duration> {
    let nanos = u32::try_from(duration.nanos).ok().filter(|nanos| *nanos < 1_000_000_000)?;
    Some(std::time::Duration::new(u64::try_from(duration.seconds).ok()?, nanos))
}

/// The number of rows of a page: 100 by default, and at most 1000.
pub fn decode_page_size(page_size: i32) -> Result<usize, Status> {
    match usize::try_from(page_size) {
        Ok(0) => Ok(100),
        Ok(size) => Ok(size.min(1000)),
        Err(_) => Err(Reason::RequestInvalid.status("page_size is negative", &[])),
    }
}

/// Encodes a page token as text.
pub fn encode_text_token(key: &TokenKey, request_hash: u32, position: &[u8]) -> String {
    hex::encode(encode_page(key, request_hash, position))
}

/// Like [`decode_page_token`], for tokens of [`encode_text_token`]; `None` for the first page.
pub fn decode_text_token<P>(
    key: &TokenKey,
    request_hash: u32,
    token: &str,
    decode: impl Fn(&Bytes) -> Option<P>,
) -> Result<Option<P>, Status> {
    if token.is_empty() {
        return Ok(None);
    }
    let invalid = || Reason::PageTokenInvalid.status("invalid page token", &[]);
    let token = hex::decode(token).map_err(|_| invalid())?;
    let position = decode_page_token(key, request_hash, &token.into())?;
    decode(&position).map(Some).ok_or_else(invalid)
}

/// The position that a page token continues from, if it belongs to the request with this hash.
pub fn decode_page_token(
    key: &TokenKey,
    request_hash: u32,
    token: &Bytes,
) -> Result<Bytes, Status> {
    match decode_page(key, token) {
        Ok((hash, position)) if hash == request_hash => Ok(position),
        Ok(_) => {
            let text = "the page token belongs to a request with different parameters";
            Err(Reason::PageTokenMismatch.status(text, &[]))
        }
        Err(error) => Err(token_error_status(Reason::PageTokenInvalid, &error)),
    }
}

/// Encodes a version without its value.
pub fn encode_without_value(topology: &Topology, dot: Dot, time: HybridTime) -> pb::Version {
    let origin_region = match dot.actor.region {
        region if region == topology.region => topology.local_name(),
        region => topology.region_name(region),
    };
    pb::Version {
        dot: Some(encode_dot(dot)),
        origin_region,
        write_time: Some(timestamp(time)),
        hybrid_time: time.to_bits(),
        ..Default::default()
    }
}

pub fn encode_data(data: Bytes) -> pb::Value {
    pb::Value { kind: Some(pb::value::Kind::Data(data)), ..Default::default() }
}

/// Encodes a sibling, even if it has expired; `None` for deletions.
pub fn encode_version(topology: &Topology, sibling: &Sibling) -> Option<pb::Version> {
    let (kind, expire) = match &sibling.content {
        Content::Value { data, expire } => (pb::value::Kind::Data(data.clone()), *expire),
        Content::Count { count, expire, .. } => (pb::value::Kind::Counter(count.total), *expire),
        Content::Root { data, expire, .. } => (pb::value::Kind::Data(data.clone()), Some(*expire)),
        Content::Restated { data, .. } => (pb::value::Kind::Data(data.clone()), None),
        Content::Tombstone
        | Content::Removed
        | Content::Expired { .. }
        | Content::CounterDeadline { .. }
        | Content::CounterTombstone { .. } => {
            return None;
        }
    };
    Some(pb::Version {
        value: Some(pb::Value { kind: Some(kind), ..Default::default() }),
        expire_time: expire.map(timestamp),
        ..encode_without_value(topology, sibling.dot, sibling.time)
    })
}

/// The keys from `start` up to but excluding `end` that have a prefix. An empty `end` is unbounded.
pub fn key_range(
    prefix: &Bytes,
    start: &Bytes,
    end: &Bytes,
) -> Result<(Bytes, Option<Bytes>), Status> {
    if let Some(bound) = [prefix, start, end].into_iter().find(|it| it.len() > KEY_BYTES_MAX) {
        return Err(Reason::KeyTooLong.status(
            format!("a key bound has {} bytes; the limit is {KEY_BYTES_MAX}", bound.len()),
            &[("max_bytes", KEY_BYTES_MAX.to_string())],
        ));
    }
    let ends = [end_of_prefix(prefix), Some(end.clone()).filter(|end| !end.is_empty())];
    Ok((start.max(prefix).clone(), ends.into_iter().flatten().min()))
}

/// Hashes parameters of a request, to bind page tokens to it.
pub fn hash_parts<'a>(parts: impl IntoIterator<Item = &'a [u8]>) -> crc32fast::Hasher {
    let mut hasher = crc32fast::Hasher::new();
    for part in parts {
        hasher.update(&(part.len() as u64).to_le_bytes());
        hasher.update(part);
    }
    hasher
}

pub fn encode_dot(dot: Dot) -> pb::Dot {
    pb::Dot {
        region: u32::from(dot.actor.region.0),
        incarnation: dot.actor.incarnation,
        seq: dot.seq,
    }
}

pub fn decode_dot(dot: pb::Dot) -> Result<Dot, Status> {
    let region = u16::try_from(dot.region)
        .map_err(|_| Reason::RequestInvalid.status("the region of a dot exceeds 65535", &[]))?;
    if dot.seq == 0 {
        let text = "the seq of a dot is missing or 0; sequence numbers start at 1";
        return Err(Reason::RequestInvalid.status(text, &[]));
    }
    let actor = Actor { region: RegionId(region), incarnation: dot.incarnation };
    Ok(Dot { actor, seq: dot.seq })
}

/// The dot that identifies a write in errors: the last one of the executing `region` if there is one.
pub fn write_dot(dots: impl Iterator<Item = Dot>, region: RegionId) -> Option<Dot> {
    dots.max_by_key(|&dot| (dot.actor.region == region, dot))
}

/// The id of the region with this name.
pub fn decode_region(topology: &Topology, name: &str) -> Result<RegionId, Status> {
    topology.region_named(name).map(|region| region.id).ok_or_else(|| region_not_found(name))
}

pub fn encode_revision(revision: Revision) -> pb::Revision {
    pb::Revision { shard: u32::from(revision.shard.0), term: revision.term, index: revision.index }
}

pub fn decode_request_id(id: Option<pb::RequestId>) -> Result<Option<RequestId>, Status> {
    match id {
        None => Ok(None),
        Some(pb::RequestId { client: 0, .. }) => Err(Reason::RequestIdInvalid
            .status("the client of the request id is 0; each client needs a random number", &[])),
        Some(pb::RequestId { client, number }) => Ok(Some(RequestId { client, number })),
    }
}

/// Decodes the time when a value expires.
pub fn decode_expiration(
    expiration: Option<pb::put_request::Expiration>,
    now: HybridTime,
) -> Result<Option<HybridTime>, Status> {
    let invalid = |text: &str| Reason::TtlInvalid.status(text, &[]);
    let ms = match expiration {
        None => return Ok(None),
        Some(pb::put_request::Expiration::Ttl(ttl)) => {
            let ttl = decode_duration(ttl)
                .ok_or_else(|| invalid("the time to live is negative or invalid"))?;
            let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
            if ttl_ms == 0 {
                return Err(invalid("the time to live is less than a millisecond"));
            }
            now.physical_ms().saturating_add(ttl_ms)
        }
        Some(pb::put_request::Expiration::ExpireTime(time)) => {
            timestamp_ms(time).ok_or_else(|| invalid("expire_time is invalid or before 1970"))?
        }
    };
    match HybridTime::new(ms, 0) {
        Some(expire) if now < expire => Ok(Some(expire)),
        Some(_) => Err(invalid("the expiration time is in the past")),
        None => Err(invalid("the expiration time is after the year 10889")),
    }
}

/// Milliseconds since 1970; `None` if the time is earlier or its parts are out of range.
pub fn timestamp_ms(time: Timestamp) -> Option<u64> {
    let seconds = u64::try_from(time.seconds).ok()?;
    let nanos = u64::try_from(time.nanos).ok().filter(|nanos| *nanos < 1_000_000_000)?;
    Some(seconds.saturating_mul(1000).saturating_add(nanos / 1_000_000))
}

/// Milliseconds since the Unix epoch.
pub fn to_millis(time: SystemTime) -> u64 {
    let since_epoch = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    since_epoch.as_millis().try_into().unwrap_or(u64::MAX)
}

pub fn timestamp(time: HybridTime) -> Timestamp {
    let ms = time.physical_ms();
    let seconds = i64::try_from(ms / 1000).unwrap_or(i64::MAX);
    let nanos = i32::try_from(ms % 1000 * 1_000_000).unwrap_or(0);
    Timestamp { seconds, nanos }
}

/// The smallest key that is greater than this one.
pub fn key_after(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

/// The number of a [`pb::Rule`]; the stored number is the same.
pub fn encode_rule(rule: Rule) -> i32 {
    rule.to_byte().into()
}

pub fn to_u32(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}

pub fn region_names(topology: &Topology, regions: &BTreeSet<RegionId>) -> Vec<String> {
    regions.iter().map(|&region| topology.region_name(region)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_with_parts_out_of_range_are_refused() {
        let decode = |seconds, nanos| decode_duration(prost_types::Duration { seconds, nanos });
        assert_eq!(decode(1, 5), Some(std::time::Duration::new(1, 5)));
        for (seconds, nanos) in [(-1, 0), (0, -1), (1, 1_000_000_000)] {
            assert_eq!(decode(seconds, nanos), None);
        }
    }
}
