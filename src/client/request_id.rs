//! Generated request ids, and those from text. All client libraries compute the same ones (`docs/reference/request-ids.md`).

use crate::error::{Error, Result};
use aws_lc_rs::digest::{Context, SHA256};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};
use tombolo_core::id::RequestId as CoreRequestId;
use tombolo_proto::v1::RequestId;

pub(crate) const TOO_OLD: &str = "REQUEST_ID_TOO_OLD";

fn unix_seconds() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| time.as_secs())
}

/// Takes the lowest unused number of this second, or of a later one if the clock has gone back.
pub(crate) fn next_number(unused: &AtomicU64) -> u64 {
    unused.fetch_max(CoreRequestId::number_after(0, unix_seconds()), Ordering::Relaxed);
    unused.fetch_add(1, Ordering::Relaxed)
}

/// Fails if the result of an earlier attempt with this id may be gone.
pub(crate) fn check_repeatable(RequestId { client, number }: RequestId) -> Result<()> {
    if !(CoreRequestId { client, number }).is_too_old(unix_seconds()) {
        return Ok(());
    }
    let text = "the request id is more than ten minutes old, so a repeat could execute the write \
                again; read the key instead, and give writes that are repeated so late an \
                idempotency key, which lasts a day";
    Err(Error::refused(TOO_OLD, text).with_metadata("retry", "never").with_unknown_outcome())
}

/// The id of a request whose first key is `key`.
pub(crate) fn from_text(namespace: &str, key: &[u8], text: &str) -> Result<RequestId> {
    if text.is_empty() {
        return Err(Error::invalid("the idempotency key is empty"));
    }
    let mut hash = Context::new(&SHA256);
    for part in [namespace.as_bytes(), key] {
        hash.update(&u32::try_from(part.len()).unwrap_or(u32::MAX).to_be_bytes());
        hash.update(part);
    }
    hash.update(text.as_bytes());
    let hash = hash.finish();
    let (words, _) = hash.as_ref().as_chunks::<8>();
    let (client, number) = (u64::from_be_bytes(words[0]), u64::from_be_bytes(words[1]));
    Ok(RequestId { client: client.max(1), number: number >> 1 })
}
