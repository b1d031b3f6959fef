//! Searches for what erasures of keys cover ([`tombolo_core::erasure`]). An erasure has only the hash of its key, so
//! each search reads all of a namespace's pairs of one kind, unless the shard cannot have the keys.
//!
//! Not here: the removal (`tombolo-upkeep`), and the files (`purge`).

pub(crate) mod purge;

use std::{ops::Range, sync::Arc};

use bytes::Bytes;
use tombolo_core::{
    Content, Dot, HybridTime, NamespaceId, Rule, VersionVector,
    annex::AnnexEntry,
    erasure::{Erased, ErasureSet, Reach, erased_siblings},
    ledger::LedgerPosition,
    repair::SiblingDiff,
};

use crate::{
    ShardStore, StorageError,
    layout::{self, Keys, Kind},
    search::{Search, Verdict},
    shard::Shard,
};

/// The searches for some erasures in one shard.
pub struct ErasureSearches {
    pub store: ShardStore,
    pub rule: Rule,
    pub erasures: Arc<ErasureSet>,
    pub reach: Reach,
    /// The release level at which the shard writes.
    pub level: u32,
    /// Writes that the shard had applied before it heard of the erasures.
    pub unheard: VersionVector,
    /// Whether the additions to counters stay in the change log for now.
    pub spares_additions: bool,
}

/// A record with a value, of a key that an erasure covers.
pub struct CoveredRecord {
    pub key: Bytes,
    /// The time of that erasure.
    pub until: HybridTime,
    pub has_erased_value: bool,
    /// The values that stay.
    pub later: Vec<Dot>,
}

/// A change of the log, with the sequence numbers of its erased writes.
#[derive(Clone)]
pub struct ErasedChange {
    pub first: Dot,
    pub last: Dot,
    pub seqs: Vec<u64>,
}

impl ErasureSearches {
    fn range(&self, kind: Kind) -> Range<Vec<u8>> {
        let needed = if kind == Kind::Change { Reach::Inherited } else { Reach::Owned };
        if self.reach < needed {
            return Range::default();
        }
        self.store.namespace_range(kind, self.erasures.namespace())
    }

    /// `find` gets the key and the value of each pair.
    fn search<T>(
        &self,
        kind: Kind,
        find: impl Fn(&ErasureSet, &Shard, &[u8], &[u8]) -> Result<Option<T>, StorageError>
        + Send
        + 'static,
    ) -> Search<T> {
        let erasures = Arc::clone(&self.erasures);
        Search::new(&self.store, self.range(kind), move |shard, key, value| {
            Ok(find(&erasures, shard, key, value)?.map_or(Verdict::Keep, Verdict::Remove))
        })
    }

    pub fn records(&self) -> Search<CoveredRecord> {
        let Self { rule, level, .. } = *self;
        self.search(Kind::Record, move |erasures, shard, key, value| {
            let key = Bytes::copy_from_slice(shard.user_key(key)?);
            let Some(until) = erasures.of_record(rule, &key) else { return Ok(None) };
            let record = shard.decode_record(value)?;
            let erased = erased_siblings(&record, rule, until, level);
            let values = record.siblings().iter().filter(|held| held.content.is_present());
            let later = values.map(|held| held.dot).filter(|dot| !erased.contains(dot)).collect();
            Ok(Some(CoveredRecord { key, until, has_erased_value: !erased.is_empty(), later }))
        })
    }

    pub fn tombstones(&self) -> Search<Bytes> {
        let rule = self.rule;
        self.search(Kind::Tombstone, move |erasures, shard, key, _| {
            let key = Bytes::copy_from_slice(shard.user_key(key)?);
            Ok(erasures.of_record(rule, &key).map(|_| key))
        })
    }

    /// The erased keys or values that a repair has received, and not merged yet.
    pub fn staged(&self, erased: Erased) -> Search<()> {
        let rule = self.rule;
        self.search(Kind::Staged, move |erasures, shard, key, value| {
            let key = Bytes::copy_from_slice(shard.user_key(key)?);
            if erasures.of_record(rule, &key).is_none() {
                return Ok(None);
            }
            let diff = shard.decode_diff(value)?;
            let wants_keys = erased == Erased::Keys;
            let is_erased = |sibling: &SiblingDiff| match sibling {
                SiblingDiff::Whole(write) => {
                    (wants_keys || write.content.is_present())
                        && erasures.covers_copy(rule, &key, write)
                }
                SiblingDiff::Known(_) => false,
            };
            let is_found = (wants_keys && diff.is_dead) || diff.siblings.iter().any(is_erased);
            Ok(is_found.then_some(()))
        })
    }

    /// The entries of the ledger. One that was recorded before the erasure counts whatever its loser's clock has said.
    pub fn conflicts(&self) -> Search<LedgerPosition> {
        let rule = self.rule;
        self.search(Kind::Ledger, move |erasures, shard, _, value| {
            let entry = shard.decode_ledger(value)?;
            let is_covered = erasures.covers_copy(rule, &entry.key, &entry.loser)
                || Some(entry.recorded_at) <= erasures.of_record(rule, &entry.key);
            Ok(is_covered.then(|| entry.position(erasures.namespace())))
        })
    }

    pub fn late_writes(&self) -> Search<Dot> {
        let rule = self.rule;
        self.search(Kind::Annex, move |erasures, shard, _, value| {
            let AnnexEntry::LateWrite(write) = shard.decode_annex(Bytes::copy_from_slice(value))?
            else {
                return Ok(None);
            };
            let is_covered = erasures.covers_copy(rule, &write.key, &write.sibling)
                || Some(write.kept_at) <= erasures.of_record(rule, &write.key);
            Ok(is_covered.then_some(write.sibling.dot))
        })
    }

    /// The values for review, including those that have come back and are not listed.
    pub fn reviews(&self) -> Search<(Bytes, Dot)> {
        let rule = self.rule;
        self.search(Kind::Review, move |erasures, shard, key, value| {
            let key =
                layout::review_key(key).ok_or_else(|| StorageError::key(shard.id, "review"))?;
            let (key, (_, sibling)) = (Bytes::copy_from_slice(key), shard.decode_review(value)?);
            Ok(erasures.covers_copy(rule, &key, &sibling).then_some((key, sibling.dot)))
        })
    }

    /// The changes up to `frontier` that lose something in this step.
    pub fn changes(&self, step: Erased, frontier: VersionVector) -> Search<ErasedChange> {
        let (erasures, rule) = (Arc::clone(&self.erasures), self.rule);
        let unheard = self.unheard.clone();
        let spares_additions = self.spares_additions;
        Search::new(&self.store, self.range(Kind::Change), move |shard, key, value| {
            let (mut removed, mut kept) = (Vec::new(), 0);
            let mut keys = Keys::new(shard.id);
            for logged in shard.changes_in(key, value)? {
                let change = shard.decode_change(logged)?.decoded;
                let mut seqs = Vec::new();
                for delta in change.deltas.iter().filter(|_| frontier.covers(change.last())) {
                    let is_total = matches!(
                        delta.sibling.content,
                        Content::Count { .. } | Content::CounterTombstone { .. }
                    );
                    if is_total && spares_additions {
                        continue;
                    }
                    let record =
                        || shard.read_record(&mut keys, erasures.namespace(), &delta.key, false);
                    if erasures.erases_logged(step, &unheard, rule, delta, record)? {
                        seqs.push(delta.sibling.dot.seq);
                    }
                }
                if seqs.is_empty() {
                    kept += 1;
                } else {
                    removed.push(ErasedChange { first: change.first(), last: change.last(), seqs });
                }
            }
            Ok(Verdict::Several { removed, kept })
        })
    }
}

impl ShardStore {
    /// Finds the keys of the records with a value from `start` up to `end`.
    pub fn search_records_in(
        &self,
        namespace: NamespaceId,
        start: &[u8],
        end: Option<&[u8]>,
    ) -> Search<Bytes> {
        let range = Keys::new(self.id()).range(Kind::Record, namespace, start, end);
        Search::new(self, range, |shard, key, _| {
            Ok(Verdict::Remove(Bytes::copy_from_slice(shard.user_key(key)?)))
        })
    }
}
