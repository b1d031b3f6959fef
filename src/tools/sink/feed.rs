//! Turns a watch into events that a receiver can apply without knowing the namespace's rule.
//!
//! The watch orders a key's writes by causality only, so a write may follow a concurrent one that has
//! won against it. And a write of a sibling or an element is only a part of its key. In these cases, the
//! feed reads the key:
//!
//! * If the watch has passed all its versions, the event has them in `after`.
//! * If not, the event has its own write, and the event of the missing version follows.
//! * If the key is absent, a deletion follows the event. A read does not tell which write has deleted it.
//! * An event of a typed value always has the value that was read.

mod snapshot;
mod split;

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures::{StreamExt, future::try_join_all};
use tokio::sync::mpsc;
use tombolo_client::{
    Change, GetResult, Keyspace, WatchEvent, WatchItem, WatchStream,
    proto::{GetClusterResponse, ResetReason, Rule},
};
use tombolo_core::split::ShardTree;
use tombolo_json::{base64, unbase64};
use tombolo_text::Warning;

use crate::{
    Error, Options, Result,
    delivery::{AHEAD_BYTES, BATCH_BYTES},
    event::{Encoder, Event, Place},
    monitor::Monitor,
    now_ms,
    position::Position,
    run::tree_of,
};

/// Items that are processed together; the limit of a batch read.
const CHUNK_ITEMS: usize = 128;
/// Items whose keys are read at the same time.
const READ_ITEMS: usize = 32;
/// A typed value with more elements is not included in its events.
const ELEMENTS_MAX: u32 = 256;
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(1);
/// How long the watch retries in one region.
const GIVE_UP_AFTER: Duration = Duration::from_secs(10);
const INEXACT: &str = "`before` may differ from the row that the receiver has, so totals are \
    right only if it applies changes by key; Flink needs a PRIMARY KEY and \
    table.exec.source.cdc-events-duplicate";

/// Consecutive events.
#[derive(Debug, Default)]
pub(crate) struct Part {
    pub(crate) events: Vec<Event>,
    /// Valid after these events are delivered.
    pub(crate) position: Position,
    /// Their keys in shards with an unfinished snapshot, by shard and in base64.
    pub(crate) snapshot_keys: Vec<(u32, String)>,
    /// Whether the last event completes the snapshot of a shard. Later events do not have their keys
    /// stored, so they wait until this position is.
    pub(crate) completes_snapshot: bool,
    /// Whether a shard gets a new snapshot, which does not tell what was deleted before it.
    pub(crate) misses_deletions: bool,
    /// The time of the oldest change.
    pub(crate) oldest_ms: Option<u64>,
    /// Whether the region has had nothing to send.
    pub(crate) is_idle: bool,
    bytes: usize,
    key_bytes: usize,
}

impl Part {
    pub(crate) const fn is_full(&self) -> bool {
        self.completes_snapshot || BATCH_BYTES <= self.bytes || AHEAD_BYTES <= self.key_bytes
    }

    pub(crate) fn append(&mut self, next: Self) {
        self.events.extend(next.events);
        self.snapshot_keys.extend(next.snapshot_keys);
        self.oldest_ms = self.oldest_ms.into_iter().chain(next.oldest_ms).min();
        (self.position, self.is_idle) = (next.position, next.is_idle);
        self.completes_snapshot = next.completes_snapshot;
        self.misses_deletions |= next.misses_deletions;
        self.bytes += next.bytes;
        self.key_bytes += next.key_bytes;
    }

    fn push(&mut self, event: Event) {
        self.bytes += event.bytes();
        self.events.push(event);
    }
}

pub(crate) struct Feed {
    keys: Keyspace,
    rule: Rule,
    tree: ShardTree,
    /// The number of shards after the split that was running when this feed began.
    shard_count: u16,
    options: Arc<Options>,
    encoder: Encoder,
    monitor: Monitor,
    parts: mpsc::Sender<Part>,
    part: Part,
    /// Its `ahead` has the keys of earlier runs that the snapshot has not repeated yet.
    position: Position,
    /// The keys in unfinished snapshots since the last token.
    uncovered: BTreeSet<(u32, String)>,
    /// The typed value that the snapshot has just sent as a whole, whose other elements it skips.
    whole: Option<Bytes>,
    /// The shard whose next page has begun since the last token, so that its `split` is dealt with.
    repeated: Option<u32>,
    /// The time of the latest change or checkpoint.
    latest_ms: u64,
}

impl Feed {
    pub(crate) fn new(
        keys: Keyspace,
        rule: Rule,
        cluster: &GetClusterResponse,
        options: Arc<Options>,
        position: Position,
        monitor: Monitor,
        parts: mpsc::Sender<Part>,
    ) -> Self {
        let is_first_run = position.token.is_empty() && !position.has_keys();
        let encoder = Encoder::new(options.clone(), rule == Rule::Json, is_first_run);
        let (part, uncovered, whole, repeated, latest_ms) = Default::default();
        Self {
            keys,
            rule,
            tree: tree_of(cluster),
            shard_count: cluster.shard_count.try_into().unwrap_or(u16::MAX),
            options,
            encoder,
            monitor,
            parts,
            part,
            position,
            uncovered,
            whole,
            repeated,
            latest_ms,
        }
    }

    /// Returns after an error, or when the delivery has ended.
    pub(crate) async fn run(mut self) -> Result<()> {
        if let Some(cause) = self.position.gap.take() {
            self.pass_gap(cause)?;
        }
        let mut chunks = self.open()?.ready_chunks(CHUNK_ITEMS);
        if self.position.token.is_empty() {
            self.part.push(self.encoder.first_snapshot(self.position.shard(0).generation));
        }
        while !self.parts.is_closed() {
            let Some(chunk) = chunks.next().await else {
                return Err(Error::Other("the watch has ended".to_owned()));
            };
            let items: Result<Vec<_>, _> = chunk.into_iter().collect();
            let items = items.map_err(|error| self.explain(error))?;
            let was_exact = self.encoder.is_exact();
            let reasons = reset_reasons(&items, chunks.get_ref());
            let mut rest = &items[..];
            while !rest.is_empty() {
                let begun;
                (begun, rest) = rest.split_at(self.begin_children(rest));
                Box::pin(self.process(begun, &reasons)).await?;
            }
            if was_exact && !self.encoder.is_exact() {
                self.monitor.log(Warning::Advice.of(INEXACT));
            }
        }
        Ok(())
    }

    fn open(&self) -> Result<WatchStream> {
        let token = unbase64(&self.position.token)
            .map_err(|_| self.unusable_position("its token is not base64"))?;
        let watch = self.keys.watch().prefix(&self.options.prefix);
        let watch = watch.checkpoint_interval(CHECKPOINT_INTERVAL).give_up_after(GIVE_UP_AFTER);
        let watch = if self.options.with_before { watch.previous() } else { watch };
        Ok(if token.is_empty() { watch.snapshot() } else { watch.resume(token) }.stream())
    }

    fn explain(&self, error: tombolo_client::Error) -> Error {
        match error.reason() {
            Some("RESUME_TOKEN_INVALID" | "RESUME_TOKEN_MISMATCH") => {
                self.unusable_position(&error.to_string())
            }
            _ => error.into(),
        }
    }

    /// The position stays unless the operator accepts the gap, because a corrected cluster key makes it usable again.
    fn unusable_position(&self, cause: &str) -> Error {
        let cause = format!("the stored position is not usable: {cause}");
        if self.options.accepts_gaps { Error::StartOver(cause) } else { Error::Gap(cause) }
    }

    /// Fails unless the operator accepts that a new snapshot takes the place of changes.
    fn pass_gap(&self, cause: String) -> Result<()> {
        let gap = Error::Gap(cause);
        if !self.options.accepts_gaps {
            return Err(gap);
        }
        self.monitor.log(Warning::Accepted.of(format!("{gap}; a new snapshot follows")));
        self.monitor.update(|progress| progress.resets += 1);
        Ok(())
    }

    async fn process(
        &mut self,
        items: &[WatchItem],
        reasons: &HashMap<u32, ResetReason>,
    ) -> Result<()> {
        let mut last_change = HashMap::new();
        for item in items {
            if let WatchEvent::Change(change) = &item.event {
                last_change.insert(&change.key, change.dot);
            }
        }
        let (absent, wanted) = self.survey(items).await?;
        for items in items.chunks(READ_ITEMS) {
            let states = self.read(items, &wanted).await?;
            for item in items {
                match &item.event {
                    WatchEvent::Change(change) => {
                        let state = states.get(&change.key);
                        let is_absent = absent.contains(&change.key)
                            || state.is_some_and(|it| it.versions.is_empty());
                        let is_last = last_change.get(&change.key) == Some(&change.dot);
                        self.change(change, state, is_absent && is_last);
                    }
                    WatchEvent::Entry { shard, entry, deletion, element } => {
                        let state = element.as_ref().zip(states.get(&entry.key));
                        self.repeat_split(*shard, Some(&entry.key), &states);
                        self.entry(*shard, entry, deletion.as_ref(), state);
                    }
                    WatchEvent::SnapshotDone { shard, shards_left } => {
                        self.repeat_split(*shard, None, &states);
                        Box::pin(self.snapshot_done(*shard, *shards_left == 0)).await?;
                    }
                    WatchEvent::Reset { shard, .. } => {
                        self.reset(*shard, reasons.get(shard).copied().unwrap_or_default())?;
                    }
                    WatchEvent::Checkpoint { shards_waiting } => self.checkpoint(*shards_waiting),
                }
                if let Some(token) = &item.token {
                    self.position.token = base64(token);
                    self.end_response(&item.event);
                }
                if self.part.is_full() {
                    self.flush().await;
                }
            }
        }
        self.flush().await;
        Ok(())
    }

    /// Finds the keys that may differ from their changes. Returns those that are absent, and those
    /// whose versions the watch has passed by the end of `items`.
    async fn survey(&self, items: &[WatchItem]) -> Result<(HashSet<Bytes>, HashSet<Bytes>)> {
        let (mut absent, mut wanted) = (HashSet::new(), HashSet::new());
        let (mut position, mut doubtful) = (self.position.clone(), HashMap::new());
        for item in items {
            match &item.event {
                WatchEvent::Change(change) if change.element.is_none() => {
                    let shard = position.shard(change.shard);
                    shard.see(change.dot);
                    let may_differ = match self.rule {
                        Rule::Json => false,
                        // The writes of one region never conflict.
                        Rule::Lww => !change.current && shard.has_seen_others(change.dot),
                        _ => !change.current || !change.concurrent.beside.is_empty(),
                    };
                    if may_differ {
                        doubtful.insert(change.key.clone(), change.shard);
                    }
                }
                WatchEvent::Entry { shard, entry, deletion, .. } => {
                    let dots = entry.versions.iter().map(|it| it.dot);
                    let dots = dots.chain(deletion.as_ref().map(|it| it.dot));
                    dots.for_each(|dot| position.shard(*shard).see(dot));
                }
                _ => {}
            }
        }
        if doubtful.is_empty() {
            return Ok((absent, wanted));
        }
        let keys: Vec<Bytes> = doubtful.keys().cloned().collect();
        for got in self.keys.batch_get(keys).keys_only().await? {
            let Some(&shard) = doubtful.get(&got.key) else { continue };
            if got.versions.is_empty() {
                absent.insert(got.key);
            } else if got.versions.iter().all(|it| position.shard(shard).has_seen(it.dot)) {
                wanted.insert(got.key);
            }
        }
        Ok((absent, wanted))
    }

    /// Reads the typed values among `items`, and the keys in `wanted`.
    async fn read(
        &self,
        items: &[WatchItem],
        wanted: &HashSet<Bytes>,
    ) -> Result<HashMap<Bytes, GetResult>> {
        let mut reads = HashMap::new();
        for item in items {
            if let WatchEvent::Entry { shard, .. } | WatchEvent::SnapshotDone { shard, .. } =
                &item.event
            {
                reads.extend(self.split_key(*shard).map(|key| (key, true)));
            }
            let (key, is_typed) = match &item.event {
                WatchEvent::Change(it) if it.element.is_some() || wanted.contains(&it.key) => {
                    (&it.key, it.element.is_some())
                }
                WatchEvent::Entry { entry, element: Some(_), .. } => (&entry.key, true),
                _ => continue,
            };
            reads.insert(key.clone(), is_typed);
        }
        let mut calls = Vec::new();
        for (key, is_typed) in reads {
            calls.push(read_key(self.keys.clone(), key, is_typed));
        }
        Ok(try_join_all(calls).await?.into_iter().collect())
    }

    fn place(&mut self, shard: u32) -> Place {
        Place { shard, generation: self.position.shard(shard).generation }
    }

    /// `ends_absent`: the key was found absent, and no later change of it is at hand.
    fn change(&mut self, change: &Change, state: Option<&GetResult>, ends_absent: bool) {
        let (place, written) = (self.place(change.shard), change.time.physical_ms());
        self.latest_ms = self.latest_ms.max(written);
        // The deletion of an expired value has the time of that value, which says nothing about the lag.
        let time = if change.version.is_some() { written } else { self.latest_ms };
        self.part.oldest_ms = Some(self.part.oldest_ms.map_or(time, |it| it.min(time)));
        let is_typed = change.element.is_some();
        if self.position.shard(change.shard).in_snapshot {
            self.announce_change(change.shard, &change.key, state.filter(|_| is_typed));
        }
        let shard = self.position.shard(change.shard);
        shard.see(change.dot);
        let state = state.filter(|state| {
            let is_passed = state.versions.iter().all(|it| shard.has_seen(it.dot));
            is_typed || (is_passed && !state.versions.is_empty())
        });
        let is_exact = change.current && change.concurrent.beside.is_empty();
        let state = state.filter(|_| is_typed || !is_exact);
        self.part.push(self.encoder.change(place, change, state));
        if ends_absent && !is_typed && !change.current && change.version.is_some() {
            self.part.push(self.encoder.correction(place, change));
        }
        if change.concurrent != Default::default() {
            self.part.push(self.encoder.conflict(place, change));
        }
    }

    fn checkpoint(&mut self, shards_waiting: u32) {
        let (waiting, mut before) = (u64::from(shards_waiting), 0);
        self.monitor
            .update(|it| before = std::mem::replace(&mut it.report.shards_waiting, waiting));
        if before < waiting {
            self.monitor.log(Warning::Retry.of(format!(
                "{waiting} shards wait for writes that were delivered from another \
                 region, for a repair, or for a split; if that region is lost, fence it"
            )));
        }
        (self.part.is_idle, self.latest_ms) = (waiting == 0, now_ms());
    }

    async fn flush(&mut self) {
        let mut part = Part { position: self.position.clone(), ..std::mem::take(&mut self.part) };
        for (shard, key) in &self.uncovered {
            part.position.shard(*shard).ahead.insert(key.clone());
        }
        // If the delivery has ended, so does `run`.
        self.parts.send(part).await.ok();
    }
}

/// The reason of each shard's last reset among `items`.
fn reset_reasons(items: &[WatchItem], stream: &WatchStream) -> HashMap<u32, ResetReason> {
    let reason = |item: &WatchItem| match item.event {
        WatchEvent::Reset { shard, .. } => Some((shard, stream.reset_reason(shard)?)),
        _ => None,
    };
    items.iter().filter_map(reason).collect()
}

async fn read_key(keys: Keyspace, key: Bytes, is_typed: bool) -> Result<(Bytes, GetResult)> {
    let get = keys.get(&key);
    let result = if is_typed { get.elements_max(ELEMENTS_MAX) } else { get }.await;
    let state = match result {
        // A batch returns the nearest sum instead.
        Err(error) if error.reason() == Some("COUNTER_OVERFLOW") => {
            keys.batch_get([key.clone()]).await?.pop().ok_or(error)?
        }
        result => result?,
    };
    Ok((key, state))
}
