//! The events of snapshots.
//!
//! Until it resumes, the watch omits the changes of keys and elements that its snapshot has not reached. The receiver can
//! have these nevertheless, and would miss their deletion:
//!
//! * Keys that were delivered before a failure, but that the stored token does not cover. They are stored
//!   before their delivery, and deleted at the end of the snapshot if they no longer exist.
//! * The rest of a typed value that was sent as a whole at the end of a page. It is sent again after the
//!   next page has arrived.
//! * Elements of a value of either kind that is too large to be replaced by one event. At the end of the
//!   snapshot, it is deleted and sent again.
//! * Keys from before a new snapshot, which the operator must accept. Those that this run remembers are deleted at its
//!   end.

use std::collections::HashMap;

use bytes::Bytes;
use futures::TryStreamExt;
use tombolo_client::{
    Deletion, Entry, GetResult, WatchEvent,
    proto::{Element, ResetReason, Rule},
};
use tombolo_core::key::KEY_BYTES_MAX;
use tombolo_json::{base64, unbase64};

use super::{CHUNK_ITEMS, Feed, GIVE_UP_AFTER, read_key, split::has_key};
use crate::{
    Error, Result,
    event::{Place, Write},
    now_ms,
};

impl Feed {
    pub(super) fn entry(
        &mut self,
        shard: u32,
        entry: &Entry,
        deletion: Option<&Deletion>,
        typed: Option<(&Element, &GetResult)>,
    ) {
        let position = self.position.shard(shard);
        let dots = entry.versions.iter().map(|it| it.dot).chain(deletion.map(|it| it.dot));
        dots.for_each(|dot| position.see(dot));
        let latest = entry.versions.first().map(Write::from);
        let Some(write) = latest.or(deletion.map(Write::from)) else { return };
        if self.whole.as_ref() == Some(&entry.key) {
            return;
        }
        self.whole = typed.filter(|(_, state)| !state.partial).map(|_| entry.key.clone());
        self.announce(shard, &entry.key, typed.is_none() || self.whole.is_some());
        let place = self.place(shard);
        self.part.push(self.encoder.entry(place, write, entry, typed));
    }

    /// Has the key stored before its event is delivered, and until a token covers the event.
    /// `replaces`: the event replaces all that an earlier run may have delivered of the key.
    fn announce(&mut self, shard: u32, key: &[u8], replaces: bool) {
        let key = base64(key);
        if replaces {
            self.position.shard(shard).ahead.remove(&key);
        }
        self.uncovered.insert((shard, key.clone()));
        self.part.key_bytes += key.len();
        self.part.snapshot_keys.push((shard, key));
    }

    /// Announces a change during a snapshot. `typed`: what was read, if it is one of an element.
    pub(super) fn announce_change(&mut self, shard: u32, key: &Bytes, typed: Option<&GetResult>) {
        self.announce(shard, key, typed.is_none());
        let may_be_split = self.split_key(shard).is_some_and(|split| split <= key);
        if may_be_split && typed.is_some_and(|it| !it.partial) {
            self.position.shard(shard).ahead.insert(base64(key));
        }
    }

    /// Takes note that the event `last` has a token.
    pub(super) fn end_response(&mut self, last: &WatchEvent) {
        let (uncovered, repeated) = (std::mem::take(&mut self.uncovered), self.repeated.take());
        let whole = self.whole.take();
        if matches!(last, WatchEvent::Checkpoint { .. } | WatchEvent::Reset { .. }) {
            // A broken connection or a split has interrupted the batch of the uncovered events.
            for (shard, key) in uncovered {
                let shard = self.position.shard(shard);
                shard.ahead.extend(shard.in_snapshot.then_some(key));
            }
        } else if let WatchEvent::Entry { shard, entry, element: Some(_), .. } = last {
            let shard = self.position.shard(*shard);
            shard.split = Some(base64(&entry.key));
            shard.ahead.extend(whole.map(|key| base64(&key)));
        } else if let Some(shard) = repeated {
            self.position.shard(shard).split = None;
        }
    }

    /// The typed value with which the shard's last page has ended, until the next one has begun.
    pub(super) fn split_key(&self, shard: u32) -> Option<Bytes> {
        let split = self.position.shards.get(&shard)?.split.as_ref()?;
        unbase64(split).ok().filter(|_| self.repeated != Some(shard))
    }

    /// Repeats the value with which the last page has ended, unless the snapshot continues with it.
    pub(super) fn repeat_split(
        &mut self,
        shard: u32,
        next: Option<&Bytes>,
        states: &HashMap<Bytes, GetResult>,
    ) {
        let Some(key) = self.split_key(shard) else { return };
        self.repeated = Some(shard);
        if !has_key(self.tree, shard, &key) {
            return;
        }
        if let Some(state) = states.get(&key).filter(|it| !it.partial && next != Some(&key)) {
            self.announce(shard, &key, true);
            let place = self.place(shard);
            self.part.push(self.encoder.repetition(place, &key, state));
        }
    }

    pub(super) async fn snapshot_done(&mut self, shard: u32, is_last: bool) -> Result<()> {
        let children = self.take_back_children(shard);
        let place = self.place(shard);
        let ahead = self.position.shard(shard).ahead.iter();
        let ahead: Vec<Bytes> = ahead.filter_map(|it| unbase64(it).ok()).collect();
        for keys in ahead.chunks(CHUNK_ITEMS) {
            for state in self.keys.batch_get(keys.to_vec()).keys_only().await? {
                if state.versions.is_empty() && !state.partial {
                    self.part.push(self.encoder.vanished(place, &state.key));
                } else if matches!(self.rule, Rule::Set | Rule::Map) {
                    Box::pin(self.replace_value(shard, state.key)).await?;
                }
            }
        }
        for key in self.encoder.outdated_keys(place) {
            self.part.push(self.encoder.vanished(place, &key));
            if self.part.is_full() {
                self.flush().await;
            }
        }
        // Only now, so that an interrupted replacement is repeated.
        let position = self.position.shard(shard);
        position.in_snapshot = false;
        position.ahead.clear();
        // In a snapshot of all shards, `min_generation` covers them.
        for child in children.into_iter().filter(|_| self.position.first_generation.is_none()) {
            self.part.push(self.encoder.snapshot_completed(Place { shard: child, ..place }, None));
        }
        // The receiver may have keys under ids that no position names, as after a restore from before a split.
        let min_generation = self.position.first_generation.filter(|_| is_last);
        if is_last {
            for former in self.position.end_snapshots() {
                let place = self.place(former);
                self.part.push(self.encoder.snapshot_completed(place, None));
            }
        }
        self.part.push(self.encoder.snapshot_completed(place, min_generation));
        self.part.completes_snapshot = true;
        Ok(())
    }

    /// Replaces the receiver's copy of a typed value by one that is not older than the watch, which
    /// reports all its later changes.
    async fn replace_value(&mut self, shard: u32, key: Bytes) -> Result<()> {
        let (place, (key, state)) =
            (self.place(shard), read_key(self.keys.clone(), key, true).await?);
        self.announce(shard, &key, false);
        if !state.partial {
            self.part.push(self.encoder.repetition(place, &key, &state));
            return Ok(());
        }
        self.part.push(self.encoder.vanished(place, &key));
        let mut watch = self.keys.watch().prefix(&key).give_up_after(GIVE_UP_AFTER);
        // No key extends the longest one, and its successor is too long for a bound.
        if key.len() < KEY_BYTES_MAX {
            watch = watch.range(..=key.clone());
        }
        let mut items = watch.snapshot().linearizable().stream();
        while let Some(item) = items.try_next().await? {
            match &item.event {
                WatchEvent::Entry { entry, element: Some(element), .. } => {
                    let Some(write) = entry.versions.first().map(Write::from) else { continue };
                    self.part.push(self.encoder.entry(
                        place,
                        write,
                        entry,
                        Some((element, &state)),
                    ));
                }
                WatchEvent::SnapshotDone { shard: done, shards_left }
                    if *done == shard || *shards_left == 0 =>
                {
                    return Ok(());
                }
                _ => {}
            }
            if self.part.is_full() {
                self.flush().await;
            }
        }
        Err(Error::Other("the watch has ended".to_owned()))
    }

    pub(super) fn reset(&mut self, shard: u32, reason: ResetReason) -> Result<()> {
        let (name, cause) = match reason {
            ResetReason::HistoryGone => {
                ("history_gone", "the change log no longer has the changes after its position")
            }
            ResetReason::StartedOver => {
                ("started_over", "delivered writes were lost with a region")
            }
            ResetReason::Split => ("split", "it has split"),
            ResetReason::Unspecified => ("other", "the region cannot continue from its position"),
        };
        // A new child, or a parent in the first snapshot, has no position to lose. Other children lose it with their parent.
        let follows_parent =
            self.parent(shard).is_some_and(|it| self.position.shard(it).in_snapshot);
        let has_delivered = self.has_delivered_from(shard);
        // `ahead` has all that the receiver may have of such a snapshot.
        let is_unbegun = self.position.shard(shard).in_snapshot && !has_delivered;
        if !is_unbegun && (reason != ResetReason::Split || (has_delivered && !follows_parent)) {
            self.pass_gap(format!("shard {shard} needs a new snapshot: {cause}"))?;
            self.part.misses_deletions = true;
        }
        self.inherit(shard);
        self.position.shard(shard).reset(now_ms());
        let place = self.place(shard);
        self.part.push(self.encoder.snapshot_started(place, name));
        Ok(())
    }
}
