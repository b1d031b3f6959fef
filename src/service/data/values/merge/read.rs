//! Adds the results of merge functions to the responses of reads.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use tombolo_core::{NamespaceId, Record};
use tombolo_edge::{convert::encode_data, gateway::halfway_to};
use tombolo_merge::Output;
use tombolo_proto::v1::{self as pb, MergeErrorReason};
use tombolo_shard::Shard;

use super::{Patience, Purpose, failure};
use crate::values::Values;

/// A request starts no more calls this long after its first one.
const TIME_MAX: Duration = Duration::from_secs(1);
/// The merged values of one response. A reply that must stay below 4 MiB always has room for them.
const BYTES_MAX: usize = 2 << 20;

/// Merges the conflicts of one request, within its limits.
pub(crate) struct ReadMerger<'a> {
    values: &'a Values,
    namespace: NamespaceId,
    deadline: Instant,
    /// Set by the first call.
    patience: Option<Patience>,
    bytes: usize,
}

impl<'a> ReadMerger<'a> {
    pub(crate) fn new(values: &'a Values, namespace: NamespaceId, deadline: Instant) -> Self {
        Self { values, namespace, deadline, patience: None, bytes: 0 }
    }

    /// Sets `merged` or `merge_error`, if the result has several versions and the namespace has a function.
    pub(crate) async fn add_to(
        &mut self,
        result: &mut pb::KeyResult,
        shard: &Shard,
        record: Option<&Record>,
    ) {
        let Some(record) = record.filter(|_| result.versions.len() > 1) else { return };
        // On the heap, so that the futures of other reads stay small.
        let merged = Box::pin(self.merge(shard, &result.key, record)).await;
        match merged {
            None => {}
            Some(Err(error)) => result.merge_error = Some(error),
            Some(Ok(Output::Delete)) => {
                result.merged = Some(pb::Merged { value: None, deleted: true })
            }
            Some(Ok(Output::Value(data))) if BYTES_MAX < self.bytes + data.len() => {
                result.merge_error = Some(over_limit());
            }
            Some(Ok(Output::Value(data))) => {
                self.bytes += data.len();
                result.merged = Some(pb::Merged { value: Some(encode_data(data)), deleted: false });
            }
        }
    }

    /// Counts the merged value in a result of another node, and omits it if it exceeds the limit.
    pub(crate) fn adopt(&mut self, result: pb::KeyResult) -> pb::KeyResult {
        let merged = result.merged.as_ref().and_then(|it| it.value.as_ref()?.kind.as_ref());
        let Some(pb::value::Kind::Data(data)) = merged else { return result };
        if BYTES_MAX < self.bytes + data.len() {
            return pb::KeyResult { merged: None, merge_error: Some(over_limit()), ..result };
        }
        self.bytes += data.len();
        result
    }

    /// The result for a record; `None` without a function or a conflict.
    pub(crate) async fn merge(
        &mut self,
        shard: &Shard,
        key: &Bytes,
        record: &Record,
    ) -> Option<Result<Output, pb::MergeError>> {
        let module = shard.policy(self.namespace)?.version().settings.merge.clone()?;
        let conflict = self.values.conflict(key, record)?;
        let (now, end_by) = (Instant::now(), halfway_to(self.deadline));
        let start_by = end_by.min(now + TIME_MAX);
        let patience = *self.patience.get_or_insert(Patience { start_by, end_by });
        if patience.start_by < now {
            return Some(Err(over_limit()));
        }
        let place = (shard, self.namespace);
        Some(self.values.merge(place, &module, &conflict, (Purpose::Read, patience)).await)
    }
}

fn over_limit() -> pb::MergeError {
    let text = "this request has reached its limit for merging; get the key alone";
    failure(MergeErrorReason::Unavailable, text)
}
