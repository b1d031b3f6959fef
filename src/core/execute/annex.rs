//! Changes the annex of a namespace ([`crate::annex`]).

use super::{ShardState, policy::stage_of};
use crate::{
    annex::{AnnexChange, AnnexEntry, AnnexKey, ChangeAnnex},
    erasure::ErasureMarks,
    id::NamespaceId,
    late::LateIndex,
    readers::Readers,
};

pub(super) fn execute<S: ShardState>(state: &mut S, command: &ChangeAnnex) {
    let ChangeAnnex { namespace, local, .. } = *command;
    if state.member(local.region).incarnation != local.incarnation
        || !stage_of(state, namespace).takes_repairs()
    {
        return;
    }
    match &command.change {
        AnnexChange::CreateSecret(secret) => {
            insert(state, namespace, AnnexKey::Secret, AnnexEntry::Secret(secret.clone()));
        }
        &AnnexChange::NotePruned(time) => {
            let noted = state.annex(namespace, AnnexKey::LedgerPruned);
            if !matches!(noted, Some(AnnexEntry::LedgerPruned(noted)) if time <= noted) {
                let entry = Some(AnnexEntry::LedgerPruned(time));
                state.set_annex(namespace, AnnexKey::LedgerPruned, entry);
            }
        }
        &AnnexChange::RaiseFencingCounter(minimum) => {
            let stored = state.annex(namespace, AnnexKey::FencingCounter);
            if !matches!(stored, Some(AnnexEntry::FencingCounter(stored)) if minimum <= stored) {
                let entry = Some(AnnexEntry::FencingCounter(minimum));
                state.set_annex(namespace, AnnexKey::FencingCounter, entry);
            }
        }
        &AnnexChange::NoteForgotten(time) => {
            let entry = Some(AnnexEntry::CommitsForgotten(time));
            state.set_annex(namespace, AnnexKey::CommitsForgotten, entry);
        }
        &AnnexChange::NoteRule(rule) => {
            state.set_annex(
                namespace,
                AnnexKey::RestoredRule,
                Some(AnnexEntry::RestoredRule(rule)),
            );
        }
        AnnexChange::NoteIntact(incarnation) => {
            state.set_annex(namespace, AnnexKey::Intact, incarnation.map(AnnexEntry::Intact));
        }
        AnnexChange::NoteTrimmedTimes(times) => {
            state.set_annex(
                namespace,
                AnnexKey::TrimmedTimes,
                Some(AnnexEntry::TrimmedTimes(times.clone())),
            );
        }
        AnnexChange::NoteErasures(new) => {
            let mut marks = match state.annex(namespace, AnnexKey::Erasures) {
                Some(AnnexEntry::Erasures(marks)) => marks,
                _ => ErasureMarks::default(),
            };
            if !marks.includes_purges_of(new) {
                state.drop_trimmed(namespace);
            }
            marks.advance(new);
            state.set_annex(namespace, AnnexKey::Erasures, Some(AnnexEntry::Erasures(marks)));
        }
        AnnexChange::NoteReader(name, registration) => {
            let mut readers = match state.annex(namespace, AnnexKey::Readers) {
                Some(AnnexEntry::Readers(readers)) => readers,
                _ => Readers::default(),
            };
            readers.note(name, registration.as_ref());
            state.set_annex(namespace, AnnexKey::Readers, Some(AnnexEntry::Readers(readers)));
        }
        AnnexChange::NoteTakeover(takeover, lacking) => with_index(state, namespace, |_, index| {
            index.merge(takeover);
            index.lacking.join(lacking);
        }),
        AnnexChange::KeepLate(writes) => with_index(state, namespace, |state, index| {
            for write in writes {
                let key = AnnexKey::LateWrite(write.sibling.dot);
                if insert(state, namespace, key, AnnexEntry::LateWrite(write.clone())) {
                    index.bytes += write.bytes();
                }
            }
        }),
        AnnexChange::DropLate(dots) => with_index(state, namespace, |state, index| {
            for &dot in dots {
                let key = AnnexKey::LateWrite(dot);
                if let Some(AnnexEntry::LateWrite(write)) = state.annex(namespace, key) {
                    state.set_annex(namespace, key, None);
                    index.bytes = index.bytes.saturating_sub(write.bytes());
                    index.lacking.add(dot);
                }
            }
        }),
    }
}

/// Whether the annex has anything that an erasure must remove.
pub(super) fn has_data<S: ShardState>(state: &mut S, namespace: NamespaceId) -> bool {
    [AnnexKey::Secret, AnnexKey::LateIndex].iter().any(|&key| state.annex(namespace, key).is_some())
}

/// Stores an entry if the key has none, and returns whether it did.
fn insert<S: ShardState>(state: &mut S, id: NamespaceId, key: AnnexKey, entry: AnnexEntry) -> bool {
    let is_new = state.annex(id, key).is_none();
    if is_new {
        state.set_annex(id, key, Some(entry));
    }
    is_new
}

fn with_index<S: ShardState>(
    state: &mut S,
    namespace: NamespaceId,
    change: impl FnOnce(&mut S, &mut LateIndex),
) {
    let mut index = match state.annex(namespace, AnnexKey::LateIndex) {
        Some(AnnexEntry::LateIndex(index)) => index,
        _ => LateIndex::default(),
    };
    change(state, &mut index);
    state.set_annex(namespace, AnnexKey::LateIndex, Some(AnnexEntry::LateIndex(index)));
}
