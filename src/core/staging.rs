//! Staging: keeps the records that a repair copies invisible until all of them have arrived.
//!
//! A repair can take long, and its source may be lost meanwhile. An incomplete copy is not causally
//! consistent, because it has values without the writes that their writers had seen. Copied records
//! are therefore *staged*: stored beside the present ones, and invisible. When all of them have
//! arrived, one command advances the frontier and makes them visible. There may be millions, too
//! many to merge in one command, so later commands *fold* them into the present records, key by
//! key. Until a key is folded in, readers see its record merged with the staged one
//! ([`Basis::fold`]), and writers fold it in first.
//!
//! Invariants:
//! * Readers always see exactly the writes that the frontier covers.
//! * All staged records come from one incarnation of one source. The next repair from it reuses
//!   them; a repair from another source discards them.
//! * Nothing is staged while staged records are folded in.
//!
//! Not here: the comparison and the merge of two records ([`crate::repair`]), the commands
//! ([`mod@crate::execute`]), and when to fold (`tombolo-replication`).

use bytes::Bytes;

use crate::{
    codec::{Added, fields},
    execute::ShardState,
    hlc::HybridTime,
    id::{Actor, NamespaceId},
    record::{DroppedSibling, Record, Rule, Sibling},
    repair::{self, DotReused, MissingCause, Recall, RecordDiff, Sides},
    vector::VersionVector,
};

/// The state of a repair that has staged records of a namespace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Staging {
    pub source: Actor,
    /// Set when the frontier has advanced, and the staged records are visible.
    pub folding: Option<Folding>,
}

/// The progress of folding in.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Folding {
    pub basis: Basis,
    /// The time with which conflicts are recorded.
    pub recorded_at: HybridTime,
    /// The next key to fold in.
    pub next: Bytes,
}

/// The parameters of the merge of records with staged ones.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Basis {
    pub recall: Added<Recall>,
    pub rule: Rule,
    /// The frontier of this region before it advanced to that of the source.
    pub applied: VersionVector,
    pub source_frontier: VersionVector,
}

impl Basis {
    /// Merges a record with the staged diff for its key. Also returns the siblings that the rule
    /// dropped.
    pub fn fold(&self, mine: &Record, diff: &RecordDiff) -> (Record, Vec<DroppedSibling>) {
        let (receiver, source) = (&self.applied, &self.source_frontier);
        let cause = self.recall.0.map_or(MissingCause::Superseded, MissingCause::Recalled);
        let sides = Sides { receiver, source, cause };
        let merged = repair::merge(mine, diff, sides, self.rule);
        // A diff that reuses a dot is never staged.
        merged.unwrap_or_else(|DotReused(_)| (mine.clone(), Vec::new()))
    }

    /// The values that [`fold`](Self::fold) drops only because the source's frontier covers them. The source may
    /// have lost them, so an active region keeps them for review.
    pub fn unexplained<'a>(
        &'a self,
        mine: &'a Record,
        diff: &'a RecordDiff,
    ) -> impl Iterator<Item = &'a Sibling> {
        let is_unsure = self.recall.0.is_some_and(|it| it.is_active && !it.by_source);
        mine.siblings().iter().filter(move |it| {
            is_unsure
                && it.content.is_present()
                && self.source_frontier.covers(it.dot)
                && !diff.context.covers(it.dot)
        })
    }

    /// The folded record, if this comparison can reuse a diff that an earlier one staged. The
    /// source then compares the digest of that record. If the diff or the record has no value,
    /// there is no digest, and a later deletion by the source would go unnoticed. The source sends
    /// such diffs again.
    pub fn reusable(&self, mine: &Record, diff: &RecordDiff) -> Option<Record> {
        let folded = || self.fold(mine, diff).0;
        (!diff.is_dead).then(folded).filter(|record| !record.is_dead())
    }
}

fields!(Staging { source, folding });
fields!(Folding { basis, recorded_at, next });
fields!(Basis { recall, rule, applied, source_frontier });

/// Calls `visit` for each key that is not folded in yet, with its record as readers see it.
///
/// # Errors
/// Only if the state cannot be read.
pub fn each_unfolded<S: ShardState>(
    state: &S,
    namespace: NamespaceId,
    mut visit: impl FnMut(&Bytes, &Record),
) -> Result<(), S::Error> {
    const PAGE: usize = 1024;
    let Some(Staging { folding: Some(folding), .. }) = state.staging(namespace) else {
        return Ok(());
    };
    let mut from = folding.next.to_vec();
    loop {
        let keys = state.staged_keys(namespace, &from, None, PAGE)?;
        for key in &keys {
            if let Some(diff) = state.staged(namespace, key)? {
                let mine = state.record(namespace, key)?.unwrap_or_default();
                visit(key, &folding.basis.fold(&mine, &diff).0);
            }
        }
        match keys.last() {
            Some(last) if keys.len() == PAGE => from = [last, &[0][..]].concat(),
            Some(_) | None => return Ok(()),
        }
    }
}
