//! Deletes the keys with a prefix.
//!
//! A scan finds the keys, and commits delete exactly the versions that it returned. Under `lww`, a
//! deletion would win against a value that it has not seen, so it checks the dot, and takes the place
//! of the value. Under the other rules, it has the scan's context.

use crate::error::{Error, Result};
use crate::keyspace::Keyspace;
use crate::regroup::{is_cross_shard, regroup};
use crate::types::{Consistency, Entry, IntoBytes};
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use std::collections::{BTreeMap, BTreeSet};
use tombolo_core::key::BATCH_OPERATIONS_MAX;
use tombolo_core::key_hash::hash_tag;
use tombolo_proto::v1::{self, write::Action};

/// The number of keys that are read, and then deleted together.
const PAGE_KEYS: usize = 1024;
/// Each key of a commit may need a check and a write.
const COMMIT_KEYS_MAX: usize = BATCH_OPERATIONS_MAX / 2;
/// Keeps a request below the smallest limit that a node can have.
const REQUEST_BYTES_MAX: usize = 16 << 10;
const IN_FLIGHT_MAX: usize = 16;

/// A deletion of many keys that runs when awaited or streamed: see [`Keyspace::delete_prefix`].
#[derive(Clone, Debug)]
#[must_use = "does nothing unless awaited or streamed"]
pub struct DeletePrefix {
    keys: Keyspace,
    /// `None` for all keys.
    prefix: Option<Bytes>,
    /// Empty to start with the first key.
    after: Bytes,
    is_dry_run: bool,
}

/// The outcome of a [`DeletePrefix`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeletePrefixOutcome {
    /// The number of keys that were found, and are gone.
    pub deleted: u64,
    /// The number of keys that were found, and still have a value because of a concurrent write.
    pub kept: u64,
}

/// Consecutive keys that a [`DeletePrefix`] has finished.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeletedPage {
    /// The keys that are gone or, in a dry run, would be deleted.
    pub deleted: Vec<Bytes>,
    /// The keys that still have a value because of a concurrent write.
    pub kept: Vec<Bytes>,
    /// The last key of both lists, for [`DeletePrefix::after`].
    pub last_key: Bytes,
}

impl Keyspace {
    /// Deletes the keys with a prefix, which must not be empty. Needs grants to read and write them.
    ///
    /// It removes only what its scan has seen, so concurrent writes of all regions survive. It is not
    /// atomic. After an error, run it again, or continue [`after`](DeletePrefix::after) the last
    /// page. To wait for other regions, run it in a session, then call
    /// [`await_replication`](Self::await_replication).
    ///
    /// ```no_run
    /// # async fn example(keys: tombolo_client::Keyspace) -> tombolo_client::Result<()> {
    /// let outcome = keys.delete_prefix("cache:").await?;
    /// println!("{} deleted, {} written again meanwhile", outcome.deleted, outcome.kept);
    /// # Ok(()) }
    /// ```
    pub fn delete_prefix(&self, prefix: impl IntoBytes) -> DeletePrefix {
        DeletePrefix { prefix: Some(prefix.into_bytes()), ..self.delete_all() }
    }

    /// Like [`delete_prefix`](Self::delete_prefix), for all keys of the namespace.
    pub fn delete_all(&self) -> DeletePrefix {
        DeletePrefix { keys: self.clone(), prefix: None, after: Bytes::new(), is_dry_run: false }
    }
}

impl DeletePrefix {
    /// Only keys after this one, in byte order.
    pub fn after(mut self, key: impl IntoBytes) -> Self {
        self.after = key.into_bytes();
        self
    }

    /// Only finds the keys, and deletes nothing.
    pub fn dry_run(mut self) -> Self {
        self.is_dry_run = true;
        self
    }

    /// Deletes the keys page by page, in byte order, while the stream is polled. It ends after an
    /// error; then some keys after the last page may be deleted, too.
    pub fn stream(self) -> impl Stream<Item = Result<DeletedPage>> + Send + Unpin + 'static {
        let cursor = Cursor { deletion: self, rule: None, scan: None };
        let pages = stream::try_unfold(cursor, |mut cursor| async move {
            Ok(cursor.next().await?.map(|page| (page, cursor)))
        });
        pages.boxed()
    }
}

impl IntoFuture for DeletePrefix {
    type Output = Result<DeletePrefixOutcome>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.stream().try_fold(DeletePrefixOutcome::default(), |mut outcome, page| {
            outcome.add(&page);
            std::future::ready(Ok(outcome))
        }))
    }
}

impl DeletePrefixOutcome {
    /// Adds the keys of a page.
    pub fn add(&mut self, page: &DeletedPage) {
        self.deleted += page.deleted.len() as u64;
        self.kept += page.kept.len() as u64;
    }
}

/// The progress of a deletion.
struct Cursor {
    /// Starts after the last finished page.
    deletion: DeletePrefix,
    rule: Option<v1::Rule>,
    scan: Option<BoxStream<'static, Result<Entry>>>,
}

impl Cursor {
    async fn next(&mut self) -> Result<Option<DeletedPage>> {
        if self.deletion.prefix.as_ref().is_some_and(Bytes::is_empty) {
            return Err(Error::invalid("the prefix is empty; `delete_all` deletes all keys"));
        }
        let keys = self.deletion.keys.clone();
        // Only a deletion within a tag must outlast the catalog's shard, and so accepts a node's cached rule.
        let is_tagged = self.deletion.prefix.as_deref().is_some_and(|it| hash_tag(it) != it);
        let rule = match self.rule {
            Some(rule) => rule,
            None => *self.rule.insert(keys.read_rule(is_tagged).await?),
        };
        if rule == v1::Rule::Bounded {
            let name = keys.name();
            let text = format!(
                "the bounded counters of namespace `{name}` cannot be deleted by prefix; delete \
                 the empty ones by their keys, or delete the namespace"
            );
            return Err(Error::refused("TYPE_MISMATCH", text));
        }
        let was_open = self.scan.is_some();
        let entries = match self.read_page().await {
            // The server ends a scan that is not read for a minute.
            Err(Error::Deadline { .. }) if was_open => {
                self.scan = None;
                self.read_page().await?
            }
            entries => entries?,
        };
        let Some(last_key) = entries.last().map(|entry| entry.key.clone()) else { return Ok(None) };
        let found: Vec<Bytes> = entries.iter().map(|entry| entry.key.clone()).collect();
        let mut remaining = BTreeSet::new();
        if !self.deletion.is_dry_run {
            let commits = stream::iter(batches(&keys, entries));
            let mut commits = commits
                .map(|batch| delete_batch(keys.clone(), rule, batch))
                .buffer_unordered(IN_FLIGHT_MAX);
            while let Some(kept) = commits.try_next().await? {
                remaining.extend(kept);
            }
        }
        self.deletion.after = last_key.clone();
        let (kept, deleted) = found.into_iter().partition(|key| remaining.contains(key));
        Ok(Some(DeletedPage { deleted, kept, last_key }))
    }

    async fn read_page(&mut self) -> Result<Vec<Entry>> {
        let DeletePrefix { keys, prefix, after, .. } = &self.deletion;
        let scan = self.scan.get_or_insert_with(|| {
            // Includes `after`, because the successor of the longest key is too long for a bound.
            let scan =
                keys.scan().prefix(prefix.clone().unwrap_or_default()).range(after.clone()..);
            scan.keys_only().consistency(Consistency::Linearizable).stream().fuse().boxed()
        });
        let mut entries = Vec::new();
        while entries.len() < PAGE_KEYS
            && let Some(entry) = scan.try_next().await?
        {
            if entry.key != *after {
                entries.push(entry);
            }
        }
        Ok(entries)
    }
}

/// Groups entries into commits, each for one shard.
fn batches(keys: &Keyspace, entries: Vec<Entry>) -> Vec<Vec<Entry>> {
    let (mut open, mut batches) = (BTreeMap::<_, (Vec<Entry>, usize)>::new(), Vec::new());
    for entry in entries {
        let (batch, bytes) = open.entry(keys.client.shard_of(&entry.key)).or_default();
        *bytes += entry.key.len() + entry.context.len();
        batch.push(entry);
        if batch.len() >= COMMIT_KEYS_MAX || *bytes >= REQUEST_BYTES_MAX {
            batches.push(std::mem::take(batch));
            *bytes = 0;
        }
    }
    batches.extend(open.into_values().map(|(batch, _)| batch).filter(|batch| !batch.is_empty()));
    batches
}

/// Deletes entries of one shard, and returns the keys that still have a value.
async fn delete_batch(keys: Keyspace, rule: v1::Rule, entries: Vec<Entry>) -> Result<Vec<Bytes>> {
    let (mut parts, mut kept) = (vec![entries], Vec::new());
    while let Some(part) = parts.pop() {
        let result = match rule {
            v1::Rule::Lww => delete_unchanged(&keys, &part).await,
            _ => delete_seen(&keys, &part).await,
        };
        match result {
            // The keys are in order, so those with one home are mostly adjacent.
            Err(error) if part.len() > 1 && error.reason() == Some("CROSS_HOME_BATCH") => {
                parts.extend(part.chunks(part.len().div_ceil(2)).map(<[Entry]>::to_vec));
            }
            Err(error) if is_cross_shard(&error) => {
                parts.extend(
                    regroup(&part, keys.client.shard_count(), |it| &it.key[..]).ok_or(error)?,
                );
            }
            result => kept.extend(result?),
        }
    }
    Ok(kept)
}

/// Like [`delete_batch`], for keys with one home, under other rules than `lww`.
async fn delete_seen(keys: &Keyspace, entries: &[Entry]) -> Result<Vec<Bytes>> {
    let has_moved = |error: &Error| error.reason() == Some("CONFLICT_MOVED");
    // A commit that deletes only one value may have any size.
    let is_too_large = |error: &Error| error.reason() == Some("TOO_MANY_ELEMENTS");
    let mut parts = vec![entries];
    while let Some(part) = parts.pop() {
        let mut commit = keys.commit().batch();
        for entry in part {
            commit = commit.delete(&entry.key).context(&entry.context);
        }
        match (commit.await, part) {
            // A document that has changed since the scan is kept whole.
            (Err(error), [_]) if has_moved(&error) => {}
            (Err(error), [_, _, ..]) if is_too_large(&error) || has_moved(&error) => {
                parts.extend(part.chunks(part.len().div_ceil(2)));
            }
            (outcome, _) => drop(outcome?),
        }
    }
    let names: Vec<Bytes> = entries.iter().map(|entry| entry.key.clone()).collect();
    let now = keys.batch_get(names).keys_only().consistency(Consistency::Linearizable).await?;
    Ok(now.into_iter().filter(|got| !got.versions.is_empty()).map(|got| got.key).collect())
}

/// Like [`delete_batch`], for keys with one home, under `lww`.
async fn delete_unchanged(keys: &Keyspace, entries: &[Entry]) -> Result<Vec<Bytes>> {
    let deletion = |Entry { key, versions, .. }: &Entry| {
        let key = key.clone();
        let action = Some(Action::Delete(v1::Remove {}));
        Some((versions.first()?.dot, v1::Write { key, action, ..Default::default() }))
    };
    let mut writes: Vec<_> = entries.iter().filter_map(deletion).collect();
    let mut kept = Vec::new();
    // Every round but the last removes a write.
    while !writes.is_empty() {
        let reply = keys.replace_values(&writes, true, 0).await?;
        if reply.committed {
            break;
        }
        let has_value = |failed: v1::FailedCheck| (failed.check, !failed.versions.is_empty());
        let failed: BTreeMap<u32, bool> = reply.failed_checks.into_iter().map(has_value).collect();
        let count = writes.len();
        for (check, (dot, write)) in (0..).zip(std::mem::take(&mut writes)) {
            match failed.get(&check) {
                None => writes.push((dot, write)),
                Some(true) => kept.push(write.key),
                Some(false) => {}
            }
        }
        if writes.len() == count {
            return Err(Error::protocol("a commit failed without a failed check"));
        }
    }
    Ok(kept)
}
