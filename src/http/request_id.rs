//! The request ids of writes: from `Idempotency-Key`, or new ones.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::{SystemTime, UNIX_EPOCH},
};

use aws_lc_rs::digest::{Context, SHA256};
use prost_reflect::DynamicMessage;
use tombolo_core::{id::RequestId as CoreRequestId, level};
use tombolo_proto::v1::RequestId;
use tonic::Status;

use crate::error::Refusal;

/// A node of release 0.6 keeps the results of this many requests of one client.
const REQUESTS_PER_CLIENT: u64 = 16_384;
/// From this release level on, a text has the same id as in the client libraries.
const LIBRARY_IDS: u32 = level::SIXTH;
/// Generated client numbers are at least this, which is more than a time in microseconds. So a text with two smaller
/// numbers, such as `1767877200000-42`, is no id.
const RANDOM_CLIENT_MIN: u64 = 1 << 52;

/// Creates ids, so that a write with an unknown outcome can always be repeated.
pub(crate) struct RequestIds {
    first_client: u64,
    count: AtomicU64,
    unused_number: AtomicU64,
}

impl RequestIds {
    pub(crate) fn new() -> Self {
        // Far from an overflow.
        Self {
            first_client: rand::random_range(RANDOM_CLIENT_MIN..1 << 63),
            count: AtomicU64::new(0),
            unused_number: AtomicU64::new(0),
        }
    }

    /// The client changes, so that the writes of other callers do not displace a result.
    pub(crate) fn next(&self) -> RequestId {
        let count = self.count.fetch_add(1, Ordering::Relaxed);
        let client = self.first_client + count / REQUESTS_PER_CLIENT;
        let first_of_second = CoreRequestId::number_after(0, unix_seconds());
        self.unused_number.fetch_max(first_of_second, Ordering::Relaxed);
        RequestId { client, number: self.unused_number.fetch_add(1, Ordering::Relaxed) }
    }
}

fn unix_seconds() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| time.as_secs())
}

/// Fails if the result of an earlier request with this id may be gone.
pub(crate) fn check_repeatable(RequestId { client, number }: RequestId) -> Result<(), Status> {
    if !(CoreRequestId { client, number }).is_too_old(unix_seconds()) {
        return Ok(());
    }
    Err(Refusal::RequestIdTooOld.status(
        "the request id in Idempotency-Key is more than ten minutes old, so a repeat could execute the write \
         again; read the key instead, and give writes that are repeated so late a text of your own, which \
         lasts a day",
    ))
}

/// The id for the `Idempotency-Key` of a request, in a cluster with the release level `written_level`.
pub(crate) fn of_text(text: &[u8], request: &DynamicMessage, written_level: u32) -> RequestId {
    // Until then, a repeat may reach a node that knows only the hash of the text alone.
    let has_library_ids = LIBRARY_IDS <= written_level;
    // Neither number of an id is as small as a counter. One of them can be a small hash, but hardly both.
    let is_random = |id: &RequestId| {
        CoreRequestId::FIRST_OF_KEYS <= id.client.min(id.number)
            && RANDOM_CLIENT_MIN <= id.client.max(id.number)
    };
    let named = parse(text).filter(|id| !has_library_ids || is_random(id));
    named.unwrap_or_else(|| {
        let scoped = if has_library_ids { library_id(text, request) } else { None };
        scoped.unwrap_or_else(|| of_hash(blake3::hash(text).as_bytes()))
    })
}

/// The id that a text names as `CLIENT-NUMBER`.
pub(crate) fn parse(text: &[u8]) -> Option<RequestId> {
    let text = std::str::from_utf8(text).ok()?;
    let (client, number) = text.split_once('-')?;
    let id = RequestId { client: client.parse().ok()?, number: number.parse().ok()? };
    // `7-01` is another text than `7-1`.
    (id.client != 0 && text == format!("{}-{}", id.client, id.number)).then_some(id)
}

/// The id that the client libraries compute (`docs/reference/request-ids.md`). `None` for a request without a key.
fn library_id(text: &[u8], request: &DynamicMessage) -> Option<RequestId> {
    let key_of = |message: &DynamicMessage| message.get_field_by_name("key")?.as_bytes().cloned();
    let first_of =
        |list| key_of(request.get_field_by_name(list)?.as_list()?.first()?.as_message()?);
    let key = key_of(request).or_else(|| first_of("writes")).or_else(|| first_of("checks"))?;
    let namespace = request.get_field_by_name("namespace")?;
    let mut hash = Context::new(&SHA256);
    for part in [namespace.as_str()?.as_bytes(), &key] {
        hash.update(&u32::try_from(part.len()).ok()?.to_be_bytes());
        hash.update(part);
    }
    hash.update(text);
    Some(of_hash(hash.finish().as_ref()))
}

fn of_hash(hash: &[u8]) -> RequestId {
    let (words, _) = hash.as_chunks();
    let client = u64::from_be_bytes(words[0]).max(1);
    RequestId { client, number: u64::from_be_bytes(words[1]) >> 1 }
}

#[cfg(test)]
mod tests {
    use prost_reflect::Value;

    use super::*;

    /// A request for the key `k` of the namespace `default`.
    fn put() -> DynamicMessage {
        let route = crate::routes::all().iter().find(|route| route.rpc.name() == "Put");
        let mut request = DynamicMessage::new(route.expect("a route").rpc.input());
        request.set_field_by_name("namespace", Value::String("default".to_owned()));
        request.set_field_by_name("key", Value::Bytes("k".into()));
        request
    }

    #[test]
    fn a_text_has_the_id_of_the_libraries_unless_it_is_a_generated_id() {
        let id = |text: &str| of_text(text.as_bytes(), &put(), LIBRARY_IDS);
        let documented =
            RequestId { client: 10_473_278_047_964_947_015, number: 8_684_927_204_806_806_186 };
        assert_eq!(id("order 7"), documented);
        assert_eq!(id("10473278047964947015-8684927204806806186"), documented);
        let generated = RequestIds::new().next();
        assert_eq!(id(&format!("{}-{}", generated.client, generated.number)), generated);
        for text in [
            "2027-17",
            "1767877200000-42",
            "1767877200000000000-42",
            "42-1767877200000000000",
            "1767877200000-1767877260000",
        ] {
            assert_eq!(Some(id(text)), library_id(text.as_bytes(), &put()), "{text}");
        }
    }

    #[test]
    fn during_an_upgrade_a_text_has_the_id_that_earlier_nodes_give_it() {
        let id = |text: &str| of_text(text.as_bytes(), &put(), LIBRARY_IDS - 1);
        assert_eq!(id("7-1"), RequestId { client: 7, number: 1 });
        // The beginning of the BLAKE3 hash of no bytes.
        assert_eq!(id("").client, 0xaf13_49b9_f5f9_a1a6);
        for text in ["7-01", "+7-1", "0-1", "7-1-", "order 7"] {
            assert!(id(text).client > 7, "{text}");
        }
    }

    #[test]
    fn no_client_has_more_requests_than_a_shard_keeps() {
        let ids = RequestIds::new();
        let first = ids.next();
        let same = (0..40_000).filter(|_| ids.next().client == first.client).count();
        assert_eq!(same as u64 + 1, REQUESTS_PER_CLIENT);
    }
}
