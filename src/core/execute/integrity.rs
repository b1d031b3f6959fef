//! Maintains the [`Integrity`] of namespaces.

use super::ShardState;
use crate::{
    command::Write,
    id::NamespaceId,
    integrity::{ChangeIntegrity, Integrity, IntegrityChange},
    vector::VersionVector,
};

pub(super) fn execute<S: ShardState>(state: &mut S, command: &ChangeIntegrity) {
    let ChangeIntegrity { namespace, local, .. } = *command;
    let frontier = state.frontier(namespace);
    if state.member(local.region).incarnation != local.incarnation || frontier.is_empty() {
        return;
    }
    let mut integrity = integrity_of(state, namespace);
    match &command.change {
        IntegrityChange::Confirm(confirmed) => integrity.confirmed.clone_from(confirmed),
        IntegrityChange::Compared(compared, source_frontier) => {
            if let Some(loss) = integrity.loss.as_mut().filter(|it| *it == compared) {
                // The contexts of the lost records may be gone for good.
                integrity.forgotten.join(&loss.frontier);
                (loss.frontier, loss.is_compared) = (source_frontier.clone(), true);
            }
            integrity.loss.take_if(|it| it.is_compared && frontier.covers_all(&it.frontier));
        }
        IntegrityChange::AcceptLoss => integrity.loss = None,
    }
    state.set_integrity(namespace, integrity);
}

pub(super) fn integrity_of<S: ShardState>(state: &S, namespace: NamespaceId) -> Integrity {
    let stored = state.integrity(namespace).as_deref().cloned();
    stored.unwrap_or_else(|| Integrity::initial(state.frontier(namespace)))
}

/// Sets the frontier, and ends a loss that has waited for it.
pub(super) fn advance_frontier<S: ShardState>(
    state: &mut S,
    namespace: NamespaceId,
    frontier: VersionVector,
) {
    let must_change = state.integrity(namespace).map_or(state.features().has_healing, |it| {
        it.loss.as_ref().is_some_and(|it| it.is_compared && frontier.covers_all(&it.frontier))
    });
    if must_change {
        state.set_integrity(namespace, Integrity { loss: None, ..integrity_of(state, namespace) });
    }
    state.set_frontier(namespace, frontier);
}

/// Notes that no record may show these writes any more.
pub(super) fn forget<S: ShardState>(state: &mut S, namespace: NamespaceId, writes: &VersionVector) {
    if let Some(known) = state.integrity(namespace).filter(|it| !it.forgotten.covers_all(writes)) {
        let mut integrity = Integrity::clone(&known);
        integrity.forgotten.join(writes);
        state.set_integrity(namespace, integrity);
    }
}

/// Whether a write may depend on a lost record. The records of a typed value or a range are in any leaves. If the leaves
/// are unknown, plain puts continue: at worst, they conflict with the value that is regained.
pub(super) fn needs_lost_record<S: ShardState>(state: &S, write: &Write) -> bool {
    let integrity = state.integrity(write.namespace).filter(|_| !write.namespace.is_system());
    let Some(loss) = integrity.as_ref().and_then(|it| it.loss.as_ref()) else { return false };
    if write.rule.is_typed() || write.ranges().next().is_some() {
        true
    } else if loss.leaves.is_empty() {
        !write.checks.is_empty() || write.operations.iter().any(|it| !it.content.is_present())
    } else {
        write.keys().any(|key| loss.affects(key))
    }
}
