//! Request ids from text. All client libraries compute the same ones (`docs/reference/request-ids.md`).

use crate::error::{Error, Result};
use aws_lc_rs::digest::{Context, SHA256};
use tombolo_proto::v1::RequestId;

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
