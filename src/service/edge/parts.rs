//! Counts the parts of a request while it arrives, and refuses it before anything decodes it.
//!
//! Invariants:
//! * The frame that exceeds the limit is not passed on, so no decoder gets the whole message.
//! * A message that is too short to exceed the limit is not looked at. Neither are the bytes of keys and values.
//!
//! Not here: the limit ([`tombolo_json::parts_max`]), and the depth of messages, which their decoder limits to 100.

use std::{collections::BTreeMap, sync::LazyLock};

use futures::StreamExt as _;
use http_body_util::{BodyStream, StreamBody};
use prost::encoding::WireType;
use prost_reflect::{Kind, MessageDescriptor};
use tombolo_json::{PARTS_MAX, descriptors, has_parts, parts_max, too_many_parts};
use tonic::{
    Status,
    body::Body,
    codegen::http::{Request, Uri},
};

use crate::{gzip::PREFIX_BYTES, reason::Reason};

/// A part takes at least two bytes. The frames in which clients send small calls on a shared stream are shorter.
const UNCOUNTED_BYTES_MAX: u64 = 2 * PARTS_MAX as u64;
const VARINT_BYTES_MAX: usize = 10;

/// The same request, whose body fails at a message with too many parts. It must not be compressed.
pub fn limit_parts(request: Request<Body>) -> Request<Body> {
    let mut counter = PartCounter::new(request.uri().clone());
    request.map(|body| check_data(body, move |data| counter.read(data)))
}

/// The same body, which fails instead of passing on data that `check` refuses.
pub(crate) fn check_data(
    body: Body,
    mut check: impl FnMut(&[u8]) -> Result<(), Status> + Send + 'static,
) -> Body {
    let frames = BodyStream::new(body).map(move |frame| {
        let frame = frame?;
        if let Some(data) = frame.data_ref() {
            check(data)?;
        }
        Ok::<_, Status>(frame)
    });
    Body::new(StreamBody::new(frames))
}

/// What the number that is being read means.
enum Expected {
    /// The flag for compression and the length that precede a message.
    Prefix,
    Tag,
    Integer,
    /// Of the field with this number.
    Length(u32),
}

/// Follows the encoding of a call's messages, wherever their frames end.
struct PartCounter {
    uri: Uri,
    /// The bytes that have arrived.
    offset: u64,
    /// The bytes before this offset need no look.
    skip_to: u64,
    expected: Expected,
    number: u64,
    number_bytes: usize,
    /// The request and the nested messages that have begun, each with the offset of its end.
    open: Vec<(MessageDescriptor, u64)>,
    parts: u64,
}

impl PartCounter {
    const fn new(uri: Uri) -> Self {
        Self {
            uri,
            offset: 0,
            skip_to: 0,
            expected: Expected::Prefix,
            number: 0,
            number_bytes: 0,
            open: Vec::new(),
            parts: 0,
        }
    }

    fn read(&mut self, data: &[u8]) -> Result<(), Status> {
        let start = self.offset;
        let end = start + data.len() as u64;
        let byte_at = |offset: u64| data.get(usize::try_from(offset - start).ok()?);
        while let Some(&byte) = byte_at(self.offset.max(self.skip_to)) {
            self.offset = self.offset.max(self.skip_to) + 1;
            self.read_byte(byte)?;
        }
        self.offset = end;
        Ok(())
    }

    fn read_byte(&mut self, byte: u8) -> Result<(), Status> {
        let is_last = if matches!(self.expected, Expected::Prefix) {
            self.number = self.number << 8 | u64::from(byte);
            self.number_bytes + 1 == PREFIX_BYTES
        } else if self.number_bytes < VARINT_BYTES_MAX {
            self.number |= u64::from(byte & 0x7f) << (7 * self.number_bytes);
            byte < 0x80
        } else {
            return Err(malformed());
        };
        if !is_last {
            self.number_bytes += 1;
            return Ok(());
        }
        self.number_bytes = 0;
        let number = std::mem::take(&mut self.number);
        match self.expected {
            Expected::Prefix => {
                self.begin_request(number);
                Ok(())
            }
            Expected::Tag => self.begin_field(number),
            Expected::Integer => self.skip(0),
            Expected::Length(field) => self.begin_content(field, number),
        }
    }

    fn begin_request(&mut self, prefix: u64) {
        let length = prefix & u64::from(u32::MAX);
        // The service refuses a message that is still compressed.
        let is_counted = UNCOUNTED_BYTES_MAX < length && prefix == length;
        match is_counted.then(|| request_of(self.uri.path())).flatten() {
            Some(request) => {
                self.open.push((request.clone(), self.offset + length));
                self.parts = 0;
                self.expected = Expected::Tag;
            }
            None => self.skip_to = self.offset + length,
        }
    }

    fn begin_field(&mut self, tag: u64) -> Result<(), Status> {
        let number = u32::try_from(tag >> 3).map_err(|_| malformed())?;
        let wire_type = WireType::try_from(tag & 7).map_err(|_| malformed())?;
        let field = self.open.last().and_then(|(message, _)| message.get_field(number));
        self.count(field.is_some_and(|field| has_parts(&field)).into())?;
        match wire_type {
            WireType::Varint => self.expected = Expected::Integer,
            WireType::LengthDelimited => self.expected = Expected::Length(number),
            WireType::ThirtyTwoBit => self.skip(4)?,
            WireType::SixtyFourBit => self.skip(8)?,
            // The protocol has no groups. The fields of an unknown group count like those around it.
            WireType::StartGroup | WireType::EndGroup => self.skip(0)?,
        }
        Ok(())
    }

    fn begin_content(&mut self, number: u32, length: u64) -> Result<(), Status> {
        let field = self.open.last().and_then(|(message, _)| message.get_field(number));
        match field.map(|field| (field.kind(), field.is_list())) {
            Some((Kind::Message(nested), _)) => {
                self.open.push((nested, self.end_of(length)?));
                self.skip(0)
            }
            Some((Kind::String | Kind::Bytes, _) | (_, false)) | None => self.skip(length),
            // Each byte of a packed list may be a number.
            Some((_, true)) => self.count(length).and_then(|()| self.skip(length)),
        }
    }

    fn count(&mut self, parts: u64) -> Result<(), Status> {
        self.parts = self.parts.saturating_add(parts);
        let limit = self.open.first().map_or(PARTS_MAX, |(request, _)| parts_max(request));
        if self.parts <= limit as u64 {
            return Ok(());
        }
        Err(Reason::BatchTooLarge.status(too_many_parts(limit), &[]))
    }

    /// The end of the next `length` bytes, which must be within the innermost message.
    fn end_of(&self, length: u64) -> Result<u64, Status> {
        let end = self.offset.saturating_add(length);
        self.open.last().filter(|(_, limit)| end <= *limit).map(|_| end).ok_or_else(malformed)
    }

    /// Continues with the field or the request that follows the next `length` bytes.
    fn skip(&mut self, length: u64) -> Result<(), Status> {
        self.skip_to = self.end_of(length)?;
        while self.open.pop_if(|(_, end)| *end == self.skip_to).is_some() {}
        self.expected = if self.open.is_empty() { Expected::Prefix } else { Expected::Tag };
        Ok(())
    }
}

/// The type of a method's requests. Those of health checks and reflection have no lists.
fn request_of(path: &str) -> Option<&'static MessageDescriptor> {
    static REQUESTS: LazyLock<BTreeMap<String, MessageDescriptor>> = LazyLock::new(|| {
        let mut requests = BTreeMap::new();
        for service in descriptors().services() {
            for method in service.methods() {
                requests
                    .insert(format!("/{}/{}", service.full_name(), method.name()), method.input());
            }
        }
        requests
    });
    REQUESTS.get(path)
}

fn malformed() -> Status {
    Reason::RequestInvalid.status("the request is not a valid Protobuf message", &[])
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use prost::Message;
    use tombolo_proto::v1 as pb;

    use super::*;

    const TOO_MANY: Result<(), Option<Reason>> = Err(Some(Reason::BatchTooLarge));

    fn framed(message: &[u8]) -> Vec<u8> {
        [&[0][..], &u32::try_from(message.len()).unwrap().to_be_bytes(), message].concat()
    }

    /// The verdict on a call, which must not depend on its frames.
    fn verdict(method: &str, messages: &[Vec<u8>]) -> Result<(), Option<Reason>> {
        let data = Vec::from_iter(messages.iter().flat_map(|message| framed(message)));
        let [whole, pieces] = [data.len(), 7].map(|size| {
            let mut counter = PartCounter::new(format!("/tombolo.v1.{method}").parse().unwrap());
            let read = data.chunks(size).try_for_each(|frame| counter.read(frame));
            read.map_err(|status| Reason::of(&status))
        });
        assert_eq!(whole, pieces);
        whole
    }

    /// A commit with this many parts, at every depth, and with fields of every wire type.
    fn commit(parts: usize) -> pb::CommitRequest {
        let operation =
            pb::Operation { field_path: vec!["name".into(); parts - 3], ..Default::default() };
        let action = Some(pb::write::Action::Mutate(pb::Mutation { operations: vec![operation] }));
        pb::CommitRequest {
            // These bytes would be empty writes.
            session_token: b"\x1a\x00".repeat(PARTS_MAX).into(),
            writes: vec![pb::Write { action, ..Default::default() }],
            ack_regions: 300,
            purpose: Some(pb::commit_request::Purpose::UndoPlan(u64::MAX)),
            ..Default::default()
        }
    }

    #[test]
    fn each_message_may_have_exactly_the_limit() {
        let [most, more] = [PARTS_MAX, PARTS_MAX + 1].map(|parts| commit(parts).encode_to_vec());
        assert_eq!(verdict("KvService/Commit", &[most.clone(), vec![], most.clone()]), Ok(()));
        assert_eq!(verdict("KvService/Commit", &[most, vec![], more]), TOO_MANY);
    }

    #[test]
    fn the_calls_of_a_shared_stream_count_together() {
        let request = Some(pb::multiplexed_call::Request::Commit(commit(PARTS_MAX / 2)));
        let call = pb::MultiplexedCall { request, ..Default::default() };
        let frame =
            |count| pb::MultiplexRequest { calls: vec![call.clone(); count] }.encode_to_vec();
        assert_eq!(verdict("KvService/Multiplex", &[frame(1), frame(1)]), Ok(()));
        assert_eq!(verdict("KvService/Multiplex", &[frame(2)]), TOO_MANY);
    }

    #[test]
    fn packed_numbers_count_and_a_backup_may_have_more_parts() {
        let lost =
            pb::RecoverShardsRequest { lost_node_ids: vec![1; 1 << 17], ..Default::default() };
        assert_eq!(verdict("ClusterService/RecoverShards", &[lost.encode_to_vec()]), TOO_MANY);
        let import = |count| {
            let items =
                pb::BackupItems { records: vec![Bytes::new(); count], ..Default::default() };
            let request = pb::ImportShardRequest { items: Some(items), ..Default::default() };
            verdict("BackupService/ImportShard", &[request.encode_to_vec()])
        };
        assert_eq!((import(1 << 17), import(1 << 18)), (Ok(()), TOO_MANY));
    }

    #[test]
    fn neither_damage_nor_unknown_fields_hide_parts() {
        let after = |start: &[u8]| {
            verdict("KvService/Commit", &[[start, &b"\x1a\x00".repeat(PARTS_MAX + 1)].concat()])
        };
        // Field 100 as a group, as four bytes, and with a length.
        assert_eq!(after(b"\xa3\x06\xa4\x06\xa5\x06abcd\xa2\x06\x01a"), TOO_MANY);
        // An endless number, no wire type, and lengths beyond the request and beyond a write.
        for damage in [&[0xff; 11][..], b"\x0f", b"\x0a\xff\xff\xff\x7f", b"\x1a\x02\x0a\x05"] {
            assert_eq!(after(damage), Err(Some(Reason::RequestInvalid)), "{damage:?}");
        }
    }
}
