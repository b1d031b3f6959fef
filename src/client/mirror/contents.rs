//! The keys of a mirror, what events do to them, and their saved form.
//!
//! A reset removes nothing. It marks the keys of its shard, and the end of that shard's snapshot removes
//! those that are still marked. So a key that exists never vanishes, also when its shard splits
//! (`docs/reference/feed-splits.md`). The marks are saved, too.

use crate::error::{Error, Result};
use crate::types::{Version, system_time};
use crate::watch::WatchEvent;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use prost::Message;
use prost_types::Timestamp;
use std::collections::BTreeMap;
use std::time::SystemTime;

#[derive(Default)]
pub(super) struct Contents {
    keys: BTreeMap<Bytes, MirroredKey>,
    /// Covers exactly the events that were applied.
    pub(super) token: Bytes,
}

#[derive(Clone, PartialEq, Message)]
struct MirroredKey {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    value: Bytes,
    #[prost(message, optional, tag = "3")]
    expire_time: Option<Timestamp>,
    /// That of the key's last event.
    #[prost(uint32, tag = "4")]
    shard: u32,
    #[prost(bool, tag = "5")]
    is_marked: bool,
}

#[derive(Clone, PartialEq, Message)]
struct SavedMirror {
    #[prost(message, repeated, tag = "1")]
    keys: Vec<MirroredKey>,
    /// Comes last, so that a text that was cut off lacks it.
    #[prost(bytes = "bytes", tag = "15")]
    token: Bytes,
}

impl MirroredKey {
    /// The deletion of an expired value arrives later.
    fn is_live(&self, now: SystemTime) -> bool {
        self.expire_time.and_then(system_time).is_none_or(|time| now < time)
    }
}

impl Contents {
    pub(super) fn from_saved(text: &str) -> Result<Self> {
        let bytes = URL_SAFE_NO_PAD.decode(text.trim()).unwrap_or_default();
        match SavedMirror::decode(bytes.as_slice()) {
            Ok(SavedMirror { keys, token }) if !token.is_empty() => {
                Ok(Self { keys: keys.into_iter().map(|it| (it.key.clone(), it)).collect(), token })
            }
            _ => {
                Err(Error::invalid("the saved mirror is incomplete, or is not from `Mirror::save`"))
            }
        }
    }

    pub(super) fn save(&self) -> String {
        let keys = self.keys.values().cloned().collect();
        URL_SAFE_NO_PAD.encode(SavedMirror { keys, token: self.token.clone() }.encode_to_vec())
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<Bytes> {
        self.keys.get(key).filter(|it| it.is_live(SystemTime::now())).map(|it| it.value.clone())
    }

    pub(super) fn entries(&self) -> BTreeMap<Bytes, Bytes> {
        let now = SystemTime::now();
        let live = self.keys.values().filter(|it| it.is_live(now));
        live.map(|it| (it.key.clone(), it.value.clone())).collect()
    }

    /// Applies the events up to a token. Returns whether a value has changed.
    pub(super) fn apply(&mut self, events: Vec<WatchEvent>, token: Bytes) -> bool {
        self.token = token;
        let mut has_changed = false;
        for event in events {
            match event {
                WatchEvent::Change(it) if it.current => {
                    has_changed |= self.set(&it.key, it.shard, it.version.as_ref());
                }
                WatchEvent::Entry { shard, entry, .. } => {
                    has_changed |= self.set(&entry.key, shard, entry.versions.first());
                }
                WatchEvent::Reset { shard, .. } => {
                    self.keys.values_mut().for_each(|it| it.is_marked |= it.shard == shard);
                }
                WatchEvent::SnapshotDone { shard, .. } => {
                    let count = self.keys.len();
                    self.keys.retain(|_, it| !(it.is_marked && it.shard == shard));
                    has_changed |= self.keys.len() < count;
                }
                WatchEvent::Change(_) | WatchEvent::Checkpoint { .. } => {}
            }
        }
        has_changed
    }

    /// Stores or removes a key. Returns whether that has changed it.
    fn set(&mut self, key: &[u8], shard: u32, version: Option<&Version>) -> bool {
        let Some(version) = version else { return self.keys.remove(key).is_some() };
        // Copies, because the originals would keep their whole response in memory.
        let (key, value) = (Bytes::copy_from_slice(key), Bytes::copy_from_slice(&version.value));
        let expire_time = version.expire_time.map(Timestamp::from);
        let new = MirroredKey { key: key.clone(), value, expire_time, shard, is_marked: false };
        let old = self.keys.insert(key, new);
        old.is_none_or(|old| old.value != version.value || old.expire_time != expire_time)
    }
}
