//! Executes the transitions between the stages of a namespace ([`crate::policy::Recorded`]).

use super::{Erasure, ShardState};
use crate::{
    command::{EraseDeleted, RecordPolicy, TakeStep},
    id::{Actor, NamespaceId},
    members::MemberState,
    policy::{EpochKind, NamespacePolicy, Recorded, Stage, Step},
    vector::VersionVector,
};

pub(super) fn record<S: ShardState>(state: &mut S, command: &RecordPolicy) {
    let RecordPolicy { local, policy, is_complete } = command;
    let (namespace, member) = (policy.version.namespace, state.member(local.region));
    if member.incarnation != local.incarnation {
        return;
    }
    if state.sealed().is_some() {
        return record_without_data(state, command);
    }
    let recorded = match state.policy(namespace).as_deref() {
        None => {
            let mut first = Recorded::new(policy.clone(), *local, Stage::Suspended);
            first.is_recovered = member.state == MemberState::Recovering;
            match member.state {
                MemberState::Recovering => resume(state, first, policy),
                // All that it has is from a copy that is not finished.
                MemberState::Joining => {
                    let has_data = has_data(state, namespace);
                    first.stage = if has_data { Stage::Seeding } else { Stage::Absent };
                    // A leaver that has started over has dropped the data, but left it in its files.
                    let is_leaver = policy.version.leavers.contains_key(&local.region);
                    first.erasures = u32::from(is_leaver && !has_data);
                    follow(state, first, Some(0))
                }
                // Until now it was a holder of version 0.
                _ => {
                    first.stage = Stage::Holding;
                    begin_epoch(&mut first, state.frontier(namespace));
                    follow(state, first, Some(0))
                }
            }
        }
        Some(present) if present.stage == Stage::Suspended => {
            if !is_complete {
                return;
            }
            resume(state, present.clone(), policy)
        }
        Some(present) if present.is_deleted || present.stamp().covers(policy.stamp()) => return,
        Some(present) => {
            let mut next = Recorded { policy: present.policy.join(policy), ..present.clone() };
            if present.epoch() != next.epoch() {
                begin_epoch(&mut next, state.frontier(namespace));
            }
            follow(state, next, present.version().held_since(local.region))
        }
    };
    state.set_policy(namespace, Some(recorded));
}

/// Records a policy in the sealed shard of the catalog. It erases nothing, because a replica may still have
/// to build the children from its data.
fn record_without_data<S: ShardState>(state: &mut S, command: &RecordPolicy) {
    let RecordPolicy { local, policy, is_complete } = command;
    let namespace = policy.version.namespace;
    let policy = match state.policy(namespace) {
        None => policy.clone(),
        Some(present) if present.stage == Stage::Suspended && *is_complete => policy.clone(),
        Some(present) if present.stage == Stage::Suspended || present.is_deleted => return,
        Some(present) => present.policy.join(policy),
    };
    state.set_policy(namespace, Some(Recorded::without_data(policy, *local)));
}

fn begin_epoch(recorded: &mut Recorded, frontier: VersionVector) {
    recorded.is_open = false;
    if recorded.stage.is_source() {
        recorded.cut = frontier.clone();
    }
    if recorded.policy.writers.open_at_once() {
        open(recorded, frontier);
    }
}

fn open(recorded: &mut Recorded, frontier: VersionVector) {
    let epoch = recorded.epoch();
    let has_taken_over =
        epoch.kind() != EpochKind::Planned && epoch.region() == recorded.local.region;
    if has_taken_over && recorded.stage == Stage::Holding {
        recorded.takeover = Some((epoch, frontier));
    }
    recorded.is_open = true;
}

/// Adapts the stage to a new version. In the previous one, the region had been a holder since `held`.
fn follow<S: ShardState>(state: &mut S, mut recorded: Recorded, held: Option<u64>) -> Recorded {
    let (version, region) = (recorded.version(), recorded.local.region);
    let (namespace, holds) = (version.namespace, version.held_since(region));
    let is_leaver = version.leavers.contains_key(&region);
    let frontier = state.frontier(namespace);
    match recorded.stage {
        Stage::Absent if holds.is_some() => recorded.stage = Stage::Seeding,
        Stage::Absent | Stage::Suspended | Stage::Returning => {}
        Stage::Seeding | Stage::Holding if holds == held => {}
        Stage::Holding if is_leaver => (recorded.stage, recorded.cut) = (Stage::Leaving, frontier),
        Stage::Leaving if is_leaver => {}
        // It has made no write, and was nobody's source.
        Stage::Seeding if !recorded.is_recovered => {
            if holds.is_none() {
                erase(state, &mut recorded, Erasure::Data);
            }
        }
        // No region expects a handover, so the holders may lack some of the data.
        Stage::Seeding | Stage::Holding | Stage::Leaving => set_aside(state, &mut recorded),
    }
    recorded
}

/// Freezes data until it was compared with a holder's. Without data, there is nothing to compare.
fn set_aside<S: ShardState>(state: &mut S, recorded: &mut Recorded) {
    recorded.cut = VersionVector::new();
    if state.frontier(recorded.version().namespace).is_empty() {
        erase(state, recorded, Erasure::Data);
    } else {
        recorded.stage = Stage::Returning;
    }
}

/// Replaces the policy of an earlier incarnation by the catalog's.
fn resume<S: ShardState>(state: &mut S, present: Recorded, policy: &NamespacePolicy) -> Recorded {
    let mut next = Recorded {
        is_recovered: present.is_recovered,
        erasures: present.erasures,
        ..Recorded::new(policy.clone(), present.local, Stage::Suspended)
    };
    if present.version().created != policy.version.created {
        // The data is that of another namespace with the same number.
        erase(state, &mut next, Erasure::Review(&VersionVector::new()));
    } else if present.was_complete && next.is_holder() {
        next.stage = Stage::Returning;
    } else {
        set_aside(state, &mut next);
    }
    next
}

/// Erases all data. A holder then copies it again.
fn erase<S: ShardState>(state: &mut S, recorded: &mut Recorded, erasure: Erasure<'_>) {
    let namespace = recorded.version().namespace;
    let own = state.frontier(namespace).get(recorded.local);
    let handed_over = match erasure {
        Erasure::Review(known) => own.min(known.get(recorded.local)),
        Erasure::Data | Erasure::WithReviews => own,
    };
    recorded.handed_over = recorded.handed_over.max(handed_over);
    // The Raft log may have keys even so: of a copy that has just begun, or of failed checks.
    let had_data = matches!(recorded.stage, Stage::Seeding | Stage::Leaving)
        || has_data(state, namespace)
        || super::annex::has_data(state, namespace);
    if had_data || !state.closed(namespace).is_empty() {
        state.erase(namespace, erasure);
    }
    recorded.stage = if recorded.is_holder() { Stage::Seeding } else { Stage::Absent };
    recorded.erasures += u32::from(recorded.stage == Stage::Absent && had_data);
    (recorded.cut, recorded.takeover, recorded.is_recovered) = (VersionVector::new(), None, false);
    recorded.is_open = recorded.policy.writers.open_at_once();
    recorded.inherited.clear();
}

fn has_data<S: ShardState>(state: &S, namespace: NamespaceId) -> bool {
    !state.frontier(namespace).is_empty() || state.staging(namespace).is_some()
}

/// Returns whether the step was taken.
pub(super) fn take_step<S: ShardState>(state: &mut S, command: &TakeStep) -> bool {
    let TakeStep { namespace, local, stamp, step } = command;
    let Some(present) = state.policy(*namespace) else { return false };
    if present.local != *local || present.stamp() != *stamp {
        return false;
    }
    let mut next = Recorded::clone(&present);
    match (step, present.stage) {
        (Step::Hold, Stage::Seeding | Stage::Returning) if present.is_holder() => {
            let frontier = state.frontier(*namespace);
            if present.lacks_own_writes(&frontier) {
                return false;
            }
            // It now counts for a majority, with all that it has copied.
            if present.policy.writers.needs_majority {
                next.cut = frontier;
            }
            (next.stage, next.is_recovered) = (Stage::Holding, false);
        }
        (Step::Erase, Stage::Leaving) => erase(state, &mut next, Erasure::Data),
        (Step::Reset(known), Stage::Returning) => erase(state, &mut next, Erasure::Review(known)),
        (Step::Keep, Stage::Returning) if present.is_holder() && present.is_recovered => {
            next.stage = Stage::Seeding;
        }
        (Step::Open, Stage::Holding) if !present.is_open => {
            open(&mut next, state.frontier(*namespace));
        }
        (Step::Inherit(account), Stage::Holding) => {
            next.inherited.insert(*account);
        }
        (Step::Disown, Stage::Suspended) => {
            state.erase(*namespace, Erasure::Review(&VersionVector::new()));
            state.set_policy(*namespace, None);
            return true;
        }
        _ => return false,
    }
    state.set_policy(*namespace, Some(next));
    true
}

pub(super) fn erase_deleted<S: ShardState>(state: &mut S, command: EraseDeleted) {
    let EraseDeleted { namespace, local } = command;
    let present = state.policy(namespace);
    let is_erased = present.as_ref().is_some_and(|it| it.is_deleted && it.stage == Stage::Absent);
    if is_erased || state.member(local.region).incarnation != local.incarnation {
        return;
    }
    if state.sealed().is_none() {
        state.erase(namespace, Erasure::WithReviews);
    }
    let erasures = present.map_or(0, |it| it.erasures) + 1;
    let absent = Recorded::new(NamespacePolicy::nowhere(namespace), local, Stage::Absent);
    state.set_policy(namespace, Some(Recorded { erasures, is_deleted: true, ..absent }));
}

/// Freezes the namespaces with a policy if this region has begun a new incarnation.
pub(super) fn suspend<S: ShardState>(state: &mut S) {
    for namespace in state.namespaces_with_policy() {
        let Some(present) = state.policy(namespace) else { continue };
        let (region, member) = (present.local.region, state.member(present.local.region));
        if present.local.incarnation != member.incarnation {
            let suspended = Recorded {
                local: Actor { region, incarnation: member.incarnation },
                stage: Stage::Suspended,
                is_recovered: member.state == MemberState::Recovering,
                was_complete: present.was_complete
                    || present.stage.is_source()
                    || present.stage == Stage::Returning,
                cut: VersionVector::new(),
                ..Recorded::clone(&present)
            };
            state.set_policy(namespace, Some(suspended));
        }
    }
}

/// The stage of a namespace. Without a policy, every region holds it.
pub(super) fn stage_of<S: ShardState>(state: &S, namespace: NamespaceId) -> Stage {
    state.policy(namespace).map_or(Stage::Holding, |recorded| recorded.stage)
}
