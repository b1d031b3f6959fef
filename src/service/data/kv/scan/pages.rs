//! Chooses the size of a scan's pages, so that it reads few records that it does not return.

use tombolo_core::Rule;
use tombolo_proto::v1 as pb;

use super::{PAGE_BYTES_MIN, local::PageLimits, query::Query};

/// The records of one page of each shard.
const KEYS_MAX: usize = 4096;
/// For scans whose limit says little about their records.
const KEYS_MIN: usize = 16;

pub(super) struct PageSizes {
    shards: usize,
    /// A bound for the records of the next pages, which doubles with each read.
    keys: usize,
    /// Whether each record is one of the keys that the scan's limit counts, unless it has expired.
    pub(super) has_plain_keys: bool,
    expired: usize,
    pub(super) omits_values: bool,
}

impl PageSizes {
    pub(super) fn new(
        request: &pb::ScanRequest,
        rule: Rule,
        query: Option<&Query>,
        shards: usize,
    ) -> Self {
        // The limits of a query's pages count entries, also for documents.
        let has_plain_keys = query.is_some() || (!rule.is_typed() && request.delimiter.is_empty());
        let limit = usize::try_from(request.limit).unwrap_or(usize::MAX);
        let keys = match limit {
            _ if !request.delimiter.is_empty() => KEYS_MIN,
            // Keys are spread evenly, so this is mostly enough. If one shard has them all, the others waste at most the
            // limit, and two records each.
            1.. if has_plain_keys => (limit / shards.saturating_sub(1).max(1)).saturating_add(2),
            _ => usize::MAX,
        };
        let omits_values = request.keys_only
            && !rule.is_typed()
            && query.is_none_or(|query| query.may_omit_values);
        Self { shards: shards.max(1), keys, has_plain_keys, expired: 0, omits_values }
    }

    /// The limits of the next pages, if the scan may return `wanted` more keys.
    pub(super) fn next(&mut self, wanted: u64, buffer_bytes: usize) -> PageLimits {
        let mut keys = self.keys.min((KEYS_MAX / self.shards).max(KEYS_MIN));
        let mut bytes = buffer_bytes / self.shards;
        if self.has_plain_keys {
            let wanted = usize::try_from(wanted).unwrap_or(usize::MAX);
            keys = keys.min(wanted.saturating_add(self.expired));
        } else {
            bytes = bytes.min(self.keys.saturating_mul(PAGE_BYTES_MIN / KEYS_MIN));
        }
        self.keys = self.keys.saturating_mul(2);
        let (bytes_max, omits_values) = (bytes.max(PAGE_BYTES_MIN), self.omits_values);
        PageLimits { keys_max: keys.max(1), bytes_max, omits_values }
    }

    pub(super) fn count_expired(&mut self) {
        self.expired += 1;
    }

    /// After a delimiter has cut off so many records of a page. Long pages are wasted on large subtrees.
    pub(super) fn count_skipped(&mut self, records: usize) {
        if KEYS_MIN / 2 <= records {
            self.keys = KEYS_MIN;
        }
    }
}
