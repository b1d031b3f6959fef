//! Removes erased writes from the stored change logs, at the end of a run.
//!
//! Invariant: a pair is replaced by single changes, the last of which has its key. The write-back would join a chunk with
//! the next one in the buffer, and leave the old pair in RocksDB.

use std::collections::BTreeMap;

use tombolo_core::{Dot, NamespaceId, command::EraseLogged, erasure::Erased};

use super::Run;
use crate::{
    StorageError,
    changes::{self, Logged},
    shard::Shard,
};

/// The erased writes of one namespace's stored changes, by the first dot of their change.
pub(super) type LogErasures = BTreeMap<Dot, Vec<(Vec<u64>, Erased)>>;

impl Run<'_> {
    pub(super) fn try_erase_logged(&mut self, command: &EraseLogged) -> Result<(), StorageError> {
        let EraseLogged { namespace, erased, .. } = *command;
        for (first, seqs) in &command.changes {
            let appended = self.overlay.appended.get_mut(&(namespace, first.actor));
            let mut appended = appended.into_iter().flat_map(|log| &mut log.changes);
            if let Some(logged) = appended.find(|logged| logged.first_seq == first.seq) {
                erase(self.shard, logged, seqs, erased)?;
            } else {
                let of_namespace = self.overlay.log_erasures.entry(namespace).or_default();
                of_namespace.entry(*first).or_default().push((seqs.clone(), erased));
            }
        }
        Ok(())
    }

    /// Rewrites the pairs with erased writes, and those that begin with trimmed changes.
    pub(super) fn put_erased_logs(&mut self) -> Result<(), StorageError> {
        for (namespace, erasures) in std::mem::take(&mut self.overlay.log_erasures) {
            if !self.has_erased(namespace) {
                // Only then do the pairs have the keys that they keep.
                self.shard.pairs.write_back()?;
                self.put_erased_log(namespace, erasures)?;
            }
        }
        Ok(())
    }

    fn put_erased_log(
        &mut self,
        namespace: NamespaceId,
        mut erasures: LogErasures,
    ) -> Result<(), StorageError> {
        let trimmed = self.trimmed(namespace);
        erasures.retain(|first, _| !trimmed.covers(*first));
        for (actor, seq) in trimmed.iter() {
            erasures.entry(Dot { actor, seq: seq + 1 }).or_default();
        }
        while let Some((&first, _)) = erasures.first_key_value() {
            let actor = first.actor;
            let mut pair = self.shard.pair_from(namespace, first)?;
            let mut has_changed = false;
            pair.retain(|logged| {
                let is_trimmed = logged.first_seq <= trimmed.get(actor);
                has_changed |= is_trimmed;
                !is_trimmed
            });
            for logged in &mut pair {
                let dot = Dot { actor, seq: logged.first_seq };
                for (seqs, erased) in erasures.remove(&dot).unwrap_or_default() {
                    erase(self.shard, logged, &seqs, erased)?;
                    has_changed = true;
                }
            }
            // Also those at which no change begins.
            let end = pair.last().map_or(u64::MAX, |last| last.first_seq);
            erasures.extract_if(..=Dot { actor, seq: end }, |_, _| true).for_each(drop);
            if has_changed {
                changes::encode(&pair, false, |seq, value| {
                    self.batch.put(self.keys.change(namespace, actor, seq), value);
                });
            }
        }
        Ok(())
    }
}

fn erase(
    shard: &Shard,
    logged: &mut Logged,
    seqs: &[u64],
    erased: Erased,
) -> Result<(), StorageError> {
    let mut stored = shard.decode_change(logged.clone())?;
    stored.decoded.erase(seqs, erased);
    logged.encoded = changes::encode_erased(
        &stored.decoded,
        stored.erased.map_or(erased, |earlier| earlier.max(erased)),
    );
    Ok(())
}
