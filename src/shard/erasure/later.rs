//! Makes a write later than each erasure of its keys that this replica has heard of, whatever the clocks say.
//!
//! An erasure's deletions can arrive before its entry in the catalog, and a client can see them. They were made after the
//! erasure's time, so the leader that applies them remembers their keys.

use std::collections::BTreeMap;

use parking_lot::RwLock;
use tombolo_core::{
    Change, HybridTime, NamespaceId,
    catalog::Namespace,
    command::Write,
    element::user_key,
    erasure::{RecentErasures, Selection},
    level,
    stamp::{Purpose, Stamp},
};

use crate::shard::Shard;

/// The deletions that other regions have made for themselves, at times that were ahead of this node's clock.
pub(crate) type DeletionsAhead = RwLock<BTreeMap<NamespaceId, RecentErasures>>;

impl Shard {
    pub(crate) fn note_deletions_ahead(
        &self,
        namespace: &Namespace,
        changes: &[Change],
        now: HybridTime,
    ) {
        let Namespace { id, rule, .. } = *namespace;
        for change in changes {
            let Some(Stamp { made, purpose: Purpose::Upkeep, .. }) = change.stamp else { continue };
            for delta in change.deltas.iter().filter(|_| now <= made) {
                let content = &delta.sibling.content;
                if !content.is_present() && !content.is_expiry() {
                    let mut all = self.inner.state.deletions_ahead.write();
                    let ahead = all.entry(id).or_insert_with(|| RecentErasures::new(id));
                    ahead.add(Selection::key(id, &user_key(rule, &delta.key)), made);
                }
            }
        }
    }

    /// See [`Write::erased_until`]. `now` is the write's timestamp.
    pub(crate) fn erased_until(&self, write: &Write, now: HybridTime) -> Option<HybridTime> {
        let keys = || write.written_keys().map(|key| &key[..]);
        let view = self.topology().policies.current();
        let listed = view.key_erasures.get(&write.namespace);
        let listed = listed.and_then(|listed| listed.recent.as_ref()?.ahead_of(now, keys()));
        // One prefix can have very many records. Its entry follows them, and covers no other key.
        let deletions = self.inner.state.deletions_ahead.read();
        let deleted =
            deletions.get(&write.namespace).and_then(|recent| recent.known_ahead_of(now, keys()));
        let until = listed
            .max(deleted)
            .filter(|_| level::ERASED_LOGS <= self.topology().written_level())?;
        // Restores and undos know an erasure's time only in milliseconds.
        HybridTime::new(until.physical_ms() + 1, 0)
    }
}
