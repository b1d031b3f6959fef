//! The request ids of writes: from `Idempotency-Key`, or new ones.

use std::sync::atomic::{AtomicU64, Ordering};

use tombolo_proto::v1::RequestId;

/// A shard keeps the results of this many requests of one client.
const REQUESTS_PER_CLIENT: u64 = 16_384;

/// Creates ids, so that a write with an unknown outcome can always be repeated.
pub(crate) struct RequestIds {
    first_client: u64,
    count: AtomicU64,
}

impl RequestIds {
    pub(crate) fn new() -> Self {
        // Not zero, and far from an overflow.
        Self { first_client: rand::random_range(1..1 << 63), count: AtomicU64::new(0) }
    }

    /// The client changes, so that the writes of other callers do not displace a result.
    pub(crate) fn next(&self) -> RequestId {
        let count = self.count.fetch_add(1, Ordering::Relaxed);
        let client = self.first_client + count / REQUESTS_PER_CLIENT;
        RequestId { client, number: count % REQUESTS_PER_CLIENT + 1 }
    }
}

/// The id that a key names as `CLIENT-NUMBER`, or else its hash. It is the same in all versions.
pub(crate) fn of_key(key: &[u8]) -> RequestId {
    let named = std::str::from_utf8(key).ok().and_then(|text| {
        let (client, number) = text.split_once('-')?;
        let id = RequestId { client: client.parse().ok()?, number: number.parse().ok()? };
        // `7-01` is another key than `7-1`.
        (id.client != 0 && text == format!("{}-{}", id.client, id.number)).then_some(id)
    });
    named.unwrap_or_else(|| {
        let hash = blake3::hash(key);
        let (words, _) = hash.as_bytes().as_chunks();
        let (client, number) = (u64::from_be_bytes(words[0]), u64::from_be_bytes(words[1]));
        RequestId { client: client.max(1), number: number >> 1 }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn different_keys_are_different_ids() {
        assert_eq!(of_key(b"7-1"), RequestId { client: 7, number: 1 });
        // The beginning of the BLAKE3 hash of no bytes.
        assert_eq!(of_key(b"").client, 0xaf13_49b9_f5f9_a1a6);
        for key in ["7-01", "+7-1", "0-1", "7-1-", "order 7"] {
            assert!(of_key(key.as_bytes()).client > 7, "{key}");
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
