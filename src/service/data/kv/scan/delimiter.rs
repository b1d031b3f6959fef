//! Scans with a delimiter, which list one level of a key tree.
//!
//! The scan finds the first live key with a common prefix as it finds any key, and then moves all shards past that
//! prefix. Their hosts see only ranges.

use bytes::Bytes;
use tombolo_core::element;
use tombolo_proto::v1 as pb;
use tonic::Status;

use super::Scan;

impl Scan {
    /// The result that stands for a live key: its own, or its common prefix.
    pub(super) async fn cut(&mut self, result: pb::KeyResult) -> Result<pb::KeyResult, Status> {
        let Some(key) = common_prefix(&self.request, &result.key) else { return Ok(result) };
        let is_typed = self.namespace.rule.is_typed();
        let prefix = if is_typed { element::lower_bound(&key) } else { key.to_vec() };
        self.current.take_if(|next| next.key.starts_with(&key));
        for shard in &mut self.shards {
            self.page_sizes.count_skipped(shard.skip(&prefix));
        }
        // Shows whether the range goes on.
        self.fill().await?;
        Ok(pb::KeyResult { key, is_prefix: true, ..Default::default() })
    }
}

/// A key of the request's range, up to and including the first delimiter after the request's prefix.
fn common_prefix(request: &pb::ScanRequest, key: &Bytes) -> Option<Bytes> {
    let pb::ScanRequest { prefix, delimiter, .. } = request;
    if delimiter.is_empty() {
        return None;
    }
    let mut windows = key.get(prefix.len()..)?.windows(delimiter.len());
    let position = windows.position(|window| window == &delimiter[..])?;
    Some(key.slice(..prefix.len() + position + delimiter.len()))
}
