//! The feed of one shard for a watcher.
//!
//! [`tombolo_core::feed`] selects the next writes. This module reads them from the replica, and
//! adds details from the change log and the ledger. Any replica can serve a feed, because it reads
//! only committed writes.
//!
//! Invariants:
//! * A region that is not active serves no feed, because its data may be incomplete or out of date.
//! * An error leaves the position of the feed unchanged.

mod codec;

use std::time::Duration;

use bytes::Bytes;
use tombolo_core::{
    Actor, Change, Dot, NamespaceId, Record, Rule, VersionVector,
    erasure::Erased,
    feed::{
        ChangesOf, Conflict, Extent, Feed, Filter, FilteredChange, Page, ResetReason, Source, Step,
        conflict_of, is_current,
    },
    record::{Content, Delta, Sibling},
    split::owns,
    witness::Witnesses,
};
use tombolo_storage::{ShardStore, StorageError};

use crate::{error::ShardError, shard::Shard, witnesses::witness_own};

/// Size of a batch's writes and of the values that they replaced; a single change may be larger.
/// Small, because each slow watcher keeps a batch in memory.
const BATCH_BYTES_MAX: usize = 64 << 10;
/// Size of one page of a snapshot; a single record may be larger.
const PAGE_KEYS_MAX: usize = 512;
const PAGE_BYTES_MAX: usize = 64 << 10;
/// How long a stream waits for a replica that is behind its last one.
const TAKE_OVER_TIMEOUT: Duration = Duration::from_millis(500);

/// The part of a namespace that a watcher follows.
#[derive(Clone, Debug)]
pub struct FeedRequest {
    pub namespace: NamespaceId,
    pub rule: Rule,
    pub filter: Filter,
    /// Not a part of the encoding, which nodes of release 0.6 must read.
    pub changes_of: ChangesOf,
    /// Limit on the replaced values of one atomic batch; `None` if they are not requested.
    pub previous_bytes_max: Option<usize>,
}

impl FeedRequest {
    /// Reads the next part of a feed from a replica. Blocks on the disk.
    ///
    /// # Errors
    /// As [`FeedReader::check`], and if the replica's data cannot be read. The feed is then
    /// unchanged.
    pub fn next_batch(&self, shard: &Shard, feed: &mut Feed) -> Result<FeedBatch, ShardError> {
        let reader = shard.feed(self.namespace);
        let position = feed.cursor().clone();
        let batch = reader.read_batch(feed, self);
        let batch = reader.check().and(batch);
        if batch.is_err() {
            *feed = Feed::new(position);
        }
        batch
    }
}

/// A write, with the details that a watcher receives.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    pub delta: Delta,
    /// The sequence number of the first write of the atomic batch.
    pub group_first_seq: u64,
    /// The number of writes in the atomic batch.
    pub group_size: usize,
    /// The values that the write replaced, if requested.
    pub previous: Vec<(Dot, Previous)>,
    pub conflict: Conflict,
    /// See [`is_current`].
    pub is_current: bool,
}

/// A value that a write replaced.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Previous {
    Known(Sibling),
    /// No longer in the change log.
    Unknown,
    /// Beyond the watcher's limit.
    TooLarge,
}

/// The next part of a feed. The watcher must apply the fields in this order.
#[derive(Clone, Debug, Default)]
pub struct FeedBatch {
    /// The watcher must discard everything delivered before.
    pub reset: Option<ResetReason>,
    pub events: Vec<Event>,
    /// A page of the snapshot.
    pub records: Vec<(Bytes, Record)>,
    /// Whether the snapshot is complete.
    pub is_done: bool,
    /// Whether more may follow at once.
    pub moved: bool,
    /// Whether there is more that cannot be delivered yet.
    pub waits: bool,
    /// The replica after the read.
    pub head: FeedHead,
}

/// How far a namespace's feed reaches in a replica.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FeedHead {
    pub frontier: VersionVector,
    /// Those of a cursor at the frontier.
    pub witnesses: Witnesses,
    /// Whether [`FeedReader::check`] passes.
    pub is_served: bool,
    /// A log index that includes both.
    pub index: u64,
}

/// Reads the feed of one namespace from a replica.
pub struct FeedReader<'a> {
    shard: &'a Shard,
    store: &'a ShardStore,
    namespace: NamespaceId,
}

impl Source for FeedReader<'_> {
    type Error = StorageError;

    fn extent(&self) -> Extent {
        self.store.extent(self.namespace)
    }

    fn witnesses(&self, delivered: &VersionVector) -> Witnesses {
        witness_own(self.shard, self.namespace, delivered)
    }

    fn refutes(&self, witnesses: &Witnesses) -> bool {
        self.store.with_history(self.namespace, |history| history.refutation(witnesses).is_some())
    }

    fn changes(
        &self,
        actor: Actor,
        from_seq: u64,
        bytes_max: usize,
    ) -> Result<Option<Vec<(Change, usize)>>, StorageError> {
        let from = Dot { actor, seq: from_seq };
        match self.store.changes_without(Some(Erased::Values), self.namespace, from, bytes_max) {
            Ok(changes) => {
                let sized = changes.into_iter().map(|stored| (stored.decoded, stored.bytes.len()));
                Ok(Some(sized.collect()))
            }
            Err(StorageError::Trimmed { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn page(&self, start: &Bytes, end: Option<&Bytes>) -> Result<Page, StorageError> {
        let end = end.map(|end| &end[..]);
        let page = self.store.page(self.namespace, start, end, PAGE_KEYS_MAX, PAGE_BYTES_MAX)?;
        // Records are visible a moment before their log index, which the batch's head must include.
        if !self.store.frontier(self.namespace).covers_all(&page.frontier) {
            self.store.wait_for_run();
        }
        Ok(page)
    }
}

impl Shard {
    pub fn feed(&self, namespace: NamespaceId) -> FeedReader<'_> {
        FeedReader { shard: self, store: self.store(), namespace }
    }

    /// The log index that another replica needs to continue a scan or watch after this one.
    pub fn stream_index(&self) -> u64 {
        self.store().applied().map_or(0, |position| position.index)
    }

    /// Waits briefly until this replica has applied the [`Self::stream_index`] of another.
    ///
    /// Cancellation safe: it only waits.
    ///
    /// # Errors
    /// [`ShardError::NotLeader`] if it has not, so that another host is tried.
    pub async fn take_over_stream(&self, index: u64) -> Result<(), ShardError> {
        if index <= self.stream_index() {
            return Ok(());
        }
        self.group().expect_entries();
        let mut applied = self.store().watch_applied();
        let reached = tokio::time::timeout(TAKE_OVER_TIMEOUT, applied.wait_for(|&it| index <= it));
        match reached.await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) | Err(_) => Err(ShardError::NotLeader { shard: self.id(), leader: None }),
        }
    }
}

impl FeedReader<'_> {
    /// Fails if what was read for a watcher may be incomplete. An erased or dropped namespace would look
    /// like one whose history is gone.
    ///
    /// # Errors
    /// If the replica is sealed, closed or being restored, or the region is not active or no holder.
    pub fn check(&self) -> Result<(), ShardError> {
        let Self { shard, namespace, .. } = *self;
        shard.check_unsealed(namespace)?;
        let verdict =
            shard.check_active().and_then(|()| shard.policies().check_still_held(namespace));
        shard.check_open().and_then(|()| shard.check_not_rebuilding()).and(verdict)
    }

    pub fn head(&self) -> FeedHead {
        let (frontier, is_served) = (self.store.frontier(self.namespace), self.check().is_ok());
        let witnesses = self.witnesses(&frontier);
        FeedHead { frontier, witnesses, is_served, index: self.shard.stream_index() }
    }

    fn read_batch(&self, feed: &mut Feed, request: &FeedRequest) -> Result<FeedBatch, ShardError> {
        let mut events = Vec::new();
        let position = self.store.position();
        let step =
            feed.step(self, &request.filter, request.changes_of, BATCH_BYTES_MAX, |mut change| {
                // The log of a child has its parent's changes whole.
                change.deltas.retain(|delta| owns(position, request.rule, &delta.key));
                self.add_events(change, request.previous_bytes_max, &mut events)
            })?;
        let Step { reset, records, is_done, moved, waits } = step;
        Ok(FeedBatch { reset, events, records, is_done, moved, waits, head: self.head() })
    }

    /// Adds the events of a change, and returns the size of the values that they replaced. The
    /// limit applies to each change, because a change is delivered as a whole.
    fn add_events(
        &self,
        FilteredChange { first, size, seen, deltas }: FilteredChange,
        previous_bytes_max: Option<usize>,
        events: &mut Vec<Event>,
    ) -> Result<usize, StorageError> {
        let mut previous_bytes = 0;
        for delta in deltas {
            let record = self.store.record(self.namespace, &delta.key)?;
            let ledger = |id| self.store.ledger_entry(self.namespace, id);
            let conflict = conflict_of(self.namespace, &delta, &seen, record.as_ref(), ledger)?;
            let is_current = is_current(&delta.sibling, record.as_ref());
            let previous = match previous_bytes_max {
                None => Vec::new(),
                Some(bytes_max) => {
                    // The replaced values must fit in a response together with the new one.
                    let used = previous_bytes.max(bytes_of(&delta.sibling.content));
                    self.previous_of(&delta, bytes_max.saturating_sub(used))?
                }
            };
            previous_bytes += previous.iter().map(|(_, it)| it.bytes()).sum::<usize>();
            let (group_first_seq, group_size) = (first.seq, size);
            events.push(Event {
                delta,
                group_first_seq,
                group_size,
                previous,
                conflict,
                is_current,
            });
        }
        Ok(previous_bytes)
    }

    /// The values that a write replaced, up to `bytes_max`.
    fn previous_of(
        &self,
        delta: &Delta,
        mut bytes_max: usize,
    ) -> Result<Vec<(Dot, Previous)>, StorageError> {
        let mut previous = Vec::with_capacity(delta.supersedes.len());
        for &dot in &delta.supersedes {
            let found = match self.store.logged_write(self.namespace, dot)? {
                None => Previous::Unknown,
                Some(replaced) if bytes_max < bytes_of(&replaced.sibling.content) => {
                    Previous::TooLarge
                }
                Some(replaced) => Previous::Known(detach(replaced.sibling)),
            };
            bytes_max -= found.bytes();
            previous.push((dot, found));
        }
        Ok(previous)
    }
}

impl Previous {
    fn bytes(&self) -> usize {
        match self {
            Self::Known(replaced) => bytes_of(&replaced.content),
            Self::Unknown | Self::TooLarge => 0,
        }
    }
}

/// Copies the value of a write, which otherwise keeps its whole change in memory.
fn detach(mut sibling: Sibling) -> Sibling {
    if let Content::Value { data, .. }
    | Content::Root { data, .. }
    | Content::Restated { data, .. } = &mut sibling.content
    {
        *data = Bytes::copy_from_slice(data);
    }
    sibling
}

fn bytes_of(content: &Content) -> usize {
    content.data().map_or(0, Bytes::len)
}
