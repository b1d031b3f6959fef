//! The events of snapshots.
//!
//! The watch omits the changes of keys and elements that its snapshot has not reached. The receiver can
//! have these nevertheless, and would miss their deletion:
//!
//! * Keys that were delivered before a failure, but that the stored token does not cover. They are stored
//!   before their delivery, and deleted at the end of the snapshot if they no longer exist.
//! * The rest of a typed value that was sent as a whole at the end of a page. It is sent again after the
//!   next page has arrived.

use std::collections::HashMap;

use bytes::Bytes;
use tombolo_client::{Deletion, Entry, GetResult, ResetReason, WatchEvent, proto::Element};
use tombolo_json::{base64, unbase64};

use super::{CHUNK_ITEMS, Feed};
use crate::{Result, event::Write, now_ms};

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
        self.announce(shard, &entry.key);
        let place = self.place(shard);
        self.part.push(self.encoder.entry(place, write, entry, typed));
    }

    /// Has the key stored before its event is delivered, and until a token covers the event.
    pub(super) fn announce(&mut self, shard: u32, key: &[u8]) {
        let key = base64(key);
        self.position.shard(shard).ahead.remove(&key);
        self.uncovered.insert((shard, key.clone()));
        self.part.key_bytes += key.len();
        self.part.snapshot_keys.push((shard, key));
    }

    /// Takes note that the event `last` has a token.
    pub(super) fn end_response(&mut self, last: &WatchEvent) {
        let (uncovered, repeated) = (std::mem::take(&mut self.uncovered), self.repeated.take());
        self.whole = None;
        if matches!(last, WatchEvent::Checkpoint { .. }) {
            // After a broken connection, this is the token from before the uncovered events.
            for (shard, key) in uncovered {
                let shard = self.position.shard(shard);
                shard.ahead.extend(shard.in_snapshot.then_some(key));
            }
        } else if let WatchEvent::Entry { shard, entry, element: Some(_), .. } = last {
            self.position.shard(*shard).split = Some(base64(&entry.key));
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
        if let Some(state) = states.get(&key).filter(|it| !it.partial && next != Some(&key)) {
            self.announce(shard, &key);
            let place = self.place(shard);
            self.part.push(self.encoder.repetition(place, &key, state));
        }
    }

    pub(super) async fn snapshot_done(&mut self, shard: u32) -> Result<()> {
        let place = self.place(shard);
        let position = self.position.shard(shard);
        position.in_snapshot = false;
        let ahead = std::mem::take(&mut position.ahead);
        let ahead: Vec<Bytes> = ahead.iter().filter_map(|it| unbase64(it).ok()).collect();
        for keys in ahead.chunks(CHUNK_ITEMS) {
            let states = self.keys.batch_get(keys.to_vec()).keys_only().await?;
            for state in states.iter().filter(|it| it.versions.is_empty() && !it.partial) {
                self.part.push(self.encoder.vanished(place, &state.key));
            }
        }
        self.part.push(self.encoder.snapshot_completed(place));
        self.part.completes_snapshot = true;
        Ok(())
    }

    pub(super) fn reset(&mut self, shard: u32, reason: ResetReason) {
        let (reason, cause) = match reason {
            ResetReason::HistoryGone => {
                ("history_gone", "the change log no longer has its position")
            }
            ResetReason::StartedOver => {
                ("started_over", "delivered writes were lost with a region")
            }
            ResetReason::Other => ("other", "the region cannot continue from its position"),
        };
        self.monitor.log(format!(
            "warning: shard {shard} gets a new snapshot, because {cause}; the receiver may have \
             missed deletions"
        ));
        self.monitor.update(|it| it.resets += 1);
        self.position.shard(shard).reset(now_ms());
        let place = self.place(shard);
        self.part.push(self.encoder.snapshot_started(place, reason));
    }
}
