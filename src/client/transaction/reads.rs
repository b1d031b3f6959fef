//! The keys and ranges that an attempt has read, and the checks that they have not changed.

use super::{State, Transaction};
use crate::commit::Commit;
use crate::error::{Error, Result};
use crate::merge::MergedResult;
use crate::types::{Consistency, Entry, IntoBytes, key_bounds};
use bytes::Bytes;
use futures::future::{BoxFuture, try_join, try_join_all};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, RangeBounds};
use std::time::Duration;
use tokio::time::Instant;
use tombolo_proto::v1::{KeysAtMost, check::Condition};

/// Each key of a scan is a check of the commit.
const SCAN_KEYS_MAX: u32 = 1000;

#[derive(Debug, Default)]
pub(super) struct Reads {
    keys: BTreeMap<Bytes, MergedResult>,
    scans: BTreeMap<Query, Vec<Entry>>,
}

/// An empty bound, or a limit of 0, is none.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Query {
    prefix: Bytes,
    start: Bytes,
    end: Bytes,
    limit: u32,
    is_reverse: bool,
}

impl Query {
    fn range(&self) -> (Bound<Bytes>, Bound<Bytes>) {
        let end = Some(self.end.clone()).filter(|end| !end.is_empty());
        (Bound::Included(self.start.clone()), end.map_or(Bound::Unbounded, Bound::Excluded))
    }

    /// The check that no key has been added. Those behind the limit do not matter.
    fn check(&self, found: &[Entry]) -> KeysAtMost {
        let count = u32::try_from(found.len()).unwrap_or(u32::MAX);
        let mut check =
            KeysAtMost { count, start_key: self.start.clone(), end_key: self.end.clone() };
        match found.last().filter(|_| count == self.limit) {
            Some(last) if self.is_reverse => check.start_key = last.key.clone(),
            Some(last) => check.end_key = [&last.key[..], &[0]].concat().into(),
            None => {}
        }
        check
    }
}

impl Reads {
    pub(super) fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.scans.is_empty()
    }

    /// Whether they need no check: they are from the snapshot, or they are one read in the key's home.
    pub(super) fn are_current(&self, snapshot: &Self) -> bool {
        let is_enough = |read: &MergedResult| {
            self.keys.len() == 1 && self.scans.is_empty() && !read.is_outside_home
        };
        self.scans.keys().all(|query| snapshot.scans.contains_key(query))
            && self
                .keys
                .iter()
                .all(|(key, read)| snapshot.keys.contains_key(key) || is_enough(read))
    }

    pub(super) fn add_checks(&self, commit: Commit) -> Commit {
        let scanned = self.scans.values().flatten().map(|entry| (&entry.key, &entry.context));
        let read = self.keys.iter().map(|(key, found)| (key, &found.read.context));
        let commit = BTreeSet::from_iter(read.chain(scanned))
            .into_iter()
            .fold(commit, |commit, (key, context)| commit.check_context(key, context));
        self.scans.iter().fold(commit, |commit, (query, found)| {
            commit.check(&query.prefix, Condition::KeysAtMost(query.check(found)))
        })
    }
}

/// A scan that runs when awaited: see [`Transaction::scan`].
#[derive(Debug)]
#[must_use = "does nothing unless awaited"]
pub struct TransactionScan<'a> {
    attempt: &'a Transaction,
    query: Query,
}

impl TransactionScan<'_> {
    /// As [`Scan::range`](crate::Scan::range).
    pub fn range<K: IntoBytes + Clone>(mut self, range: impl RangeBounds<K>) -> Self {
        (self.query.start, self.query.end) = key_bounds(range);
        self
    }

    /// Returns at most this many keys; 0 for no limit. Changes behind the last of them are no conflict.
    pub fn limit(mut self, keys: u32) -> Self {
        self.query.limit = keys;
        self
    }

    /// Returns the keys in descending order.
    pub fn reverse(mut self) -> Self {
        self.query.is_reverse = true;
        self
    }
}

impl<'a> IntoFuture for TransactionScan<'a> {
    type Output = Result<Vec<Entry>>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.attempt.read_range(self.query, false))
    }
}

impl Transaction {
    /// Up to 1,000 keys with a prefix that has a whole hash tag, such as `{room7}/`. The transaction conflicts with any
    /// change of them, and with a new key among them. It fails if this attempt has already written in the range.
    pub fn scan(&self, prefix: impl IntoBytes) -> TransactionScan<'_> {
        let query = Query { prefix: prefix.into_bytes(), ..Query::default() };
        TransactionScan { attempt: self, query }
    }

    /// Takes a snapshot. A region that lags would never get one of keys that change often, unless it asks their home.
    pub(super) async fn read_again(&self, stale: Reads) -> Result<()> {
        let keys = stale.keys.into_iter().map(|(key, old)| self.read_key(key, old.is_outside_home));
        let scans = stale.scans.into_keys().map(async |query| {
            let first = self.keys.get(&query.prefix).consistency(Consistency::Local);
            let is_global = first.deadline(self.time_left()).merged().await?.is_outside_home;
            self.read_range(query, is_global).await
        });
        try_join(try_join_all(keys), try_join_all(scans)).await.map(drop)
    }

    pub(super) async fn read_key(&self, key: Bytes, is_global: bool) -> Result<MergedResult> {
        let known = {
            let State { snapshot, reads, .. } = &*self.state.lock();
            reads.keys.get(&key).or_else(|| snapshot.keys.get(&key)).cloned()
        };
        let get = self.keys.get(&key).deadline(self.time_left());
        let read = match known {
            Some(read) => read,
            None if is_global => get.global().merged().await?,
            None => get.consistency(Consistency::Linearizable).merged().await?,
        };
        if read.read.typed().is_some() {
            let text = "a transaction can mutate a typed value, but not read it";
            return Err(Error::refused("TYPE_MISMATCH", text));
        }
        Ok(self.state.lock().reads.keys.entry(key).or_insert(read).clone())
    }

    async fn read_range(&self, query: Query, is_global: bool) -> Result<Vec<Entry>> {
        let known = {
            let State { snapshot, reads, writes } = &*self.state.lock();
            let is_within =
                |key: &&Bytes| key.starts_with(&query.prefix) && query.range().contains(*key);
            if let Some(key) = writes.keys().find(is_within).map(|key| key.escape_ascii()) {
                let text = format!("key `{key}` was written in this transaction; scan before");
                return Err(Error::invalid(text));
            }
            reads.scans.get(&query).or_else(|| snapshot.scans.get(&query)).cloned()
        };
        let found = match known {
            Some(found) => found,
            None => {
                let is_small = (1..=SCAN_KEYS_MAX).contains(&query.limit);
                let limit = if is_small { query.limit } else { SCAN_KEYS_MAX + 1 };
                let scan = self.keys.scan().prefix(&query.prefix).range(query.range());
                let scan = scan.limit(limit.into()).consistency(Consistency::Linearizable);
                let scan = if is_global { scan.global() } else { scan };
                let scan = if query.is_reverse { scan.reverse() } else { scan };
                Box::pin(scan.deadline(self.time_left()).collect()).await?
            }
        };
        if found.len() > SCAN_KEYS_MAX as usize {
            let text = format!("a transaction can scan at most {SCAN_KEYS_MAX} keys; give a limit");
            return Err(Error::refused("BATCH_TOO_LARGE", text));
        }
        Ok(self.state.lock().reads.scans.entry(query).or_insert(found).clone())
    }

    fn time_left(&self) -> Duration {
        self.until.saturating_duration_since(Instant::now())
    }
}
