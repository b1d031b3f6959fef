//! Requests: recognizes a write that a client repeats, in any region.
//!
//! A client that receives no answer repeats its request, perhaps in another region. The request's
//! id is replicated with its change, so every region that has applied the change returns the stored
//! result for a repetition, and writes nothing ([`crate::command::RequestResult`]).
//!
//! If two regions execute the same request before they receive each other's change, they create two
//! changes with different dots. Their siblings are *duplicates*: they have the same content, and
//! differ only in their dots. Records keep both, because dropping one would not converge: a third
//! region may have replaced either of them without having seen the other. Readers see one of them,
//! and conditions and version counts treat them as one ([`crate::Record::live_at`]).
//!
//! Invariants:
//! * A tag depends on the request, the key and, if the request writes a key several times, the
//!   position. So duplicates have the same tag in all regions, even if the request had fewer
//!   effects in one of them.
//! * Requests with different content have different tags, even if a client uses the same id for
//!   both. So neither hides the other.
//!
//! Not here: how long results are stored (`tombolo-upkeep`).

use bytes::Bytes;
use xxhash_rust::xxh3::Xxh3Default;

use crate::{
    codec::{Codec, DecodeError, Reader, Writer, scalar},
    id::RequestId,
    record::Content,
    small_map::SmallMap,
};

/// Identifies a client's request and its content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestKey {
    pub id: RequestId,
    /// A hash of the content ([`crate::command::Write::fingerprint`]).
    pub fingerprint: u64,
}

/// Identifies one write of one request. Siblings with the same tag are duplicates.
///
/// A hash instead of the request itself, because records store it with each sibling.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestTag(pub u64);

impl RequestKey {
    /// The tag of the request's write of `key`; `index` counts the request's writes of that key
    /// from 0.
    pub(crate) fn tag(&self, key: &[u8], index: u64) -> RequestTag {
        let numbers = [self.id.client, self.id.number, self.fingerprint, index];
        let mut hash = Xxh3Default::new();
        hash.update(numbers.map(u64::to_le_bytes).as_flattened());
        hash.update(key);
        RequestTag(hash.digest())
    }
}

impl Codec for RequestKey {
    const BYTES_MIN: usize = 17;

    fn encode(&self, writer: &mut Writer) {
        self.id.encode(writer);
        writer.fixed64(self.fingerprint);
    }

    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self { id: RequestId::decode(reader)?, fingerprint: reader.fixed64()? })
    }
}

scalar!(RequestTag, 8, |writer, it| writer.fixed64(it.0), |reader| Ok(Self(reader.fixed64()?)));

/// The first index of deletions.
const FIRST_DELETION: u64 = 1 << 63;

/// Assigns tags to the writes of a change, in order.
#[derive(Debug, Default)]
pub(crate) struct Tags {
    request: Option<RequestKey>,
    /// By key, and whether they are values or deletions: the number of writes.
    written: SmallMap<(Bytes, bool), u64>,
    /// Changes of format 5 count deletions as values.
    is_format_5: bool,
}

impl Tags {
    /// Tags for the writes of a request. Without a request there are no tags.
    pub(crate) fn new(request: Option<RequestKey>, is_format_5: bool) -> Self {
        Self { request, written: SmallMap::default(), is_format_5 }
    }

    pub(crate) fn request(&self) -> Option<RequestKey> {
        self.request
    }

    /// The tag of the next write. Deletions are counted separately, because a region that has
    /// nothing to delete writes fewer of them.
    pub(crate) fn next(&mut self, key: &Bytes, content: &Content) -> Option<RequestTag> {
        let request = self.request?;
        let is_value = content.is_present() || self.is_format_5;
        let written = self.written.get_or_default((key.clone(), is_value));
        let index = *written;
        *written += 1;
        Some(request.tag(key, if is_value { index } else { FIRST_DELETION + index }))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    pub(crate) fn any_request_key() -> impl Strategy<Value = RequestKey> {
        (any::<u64>(), any::<u64>(), any::<u64>()).prop_map(|(client, number, fingerprint)| {
            RequestKey { id: RequestId { client, number }, fingerprint }
        })
    }

    /// Tags are stored and compared between regions, so every version must compute the same ones.
    #[test]
    fn tags_never_change() {
        let request = RequestKey { id: RequestId { client: 7, number: 1 }, fingerprint: 2 };
        let tags = [request.tag(b"a", 0), request.tag(b"a", 1), request.tag(b"b", 0)];
        let found: Vec<String> = tags.iter().map(|tag| format!("{:#018x}", tag.0)).collect();
        assert_eq!(found, ["0x627b23cde2b8a04a", "0xb1b17c1320d16eab", "0x2ad81cb426b16458"]);
    }

    proptest! {
        #[test]
        fn a_tag_is_the_hash_of_its_parts_for_keys_of_any_length(
            request in any_request_key(), key in prop::collection::vec(any::<u8>(), 0..1500),
        ) {
            let numbers = [request.id.client, request.id.number, request.fingerprint, 3];
            let bytes = [numbers.map(u64::to_le_bytes).as_flattened(), &key].concat();
            prop_assert_eq!(request.tag(&key, 3).0, xxhash_rust::xxh3::xxh3_64(&bytes));
        }

        #[test]
        fn a_tag_depends_on_every_part_of_the_request(
            request in any_request_key(), index in 0u64..9,
        ) {
            let RequestKey { id: RequestId { client, number }, fingerprint } = request;
            let others = [
                RequestKey { id: RequestId { client: !client, number }, fingerprint },
                RequestKey { id: RequestId { client, number: !number }, fingerprint },
                RequestKey { id: RequestId { client, number }, fingerprint: !fingerprint },
            ];
            let mut tags: BTreeSet<RequestTag> =
                others.iter().map(|it| it.tag(b"k", index)).collect();
            tags.extend([request.tag(b"k", index), request.tag(b"k", index + 1)]);
            tags.insert(request.tag(b"j", index));
            prop_assert_eq!(tags.len(), 6);
        }
    }
}
