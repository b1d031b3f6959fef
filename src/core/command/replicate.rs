//! Commands with data of other regions: changes, and the records that a repair copies.

use bytes::Bytes;

use crate::{
    branch::Branches,
    change::Change,
    codec::{Added, fields},
    hlc::HybridTime,
    id::{Actor, Dot, NamespaceId, RequestId},
    ledger::LedgerEntry,
    record::Rule,
    repair::RecordDiff,
    split::{Position, owns},
    vector::VersionVector,
};

/// Applies changes of other regions, in causal order, until one cannot be applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ingest {
    pub namespace: NamespaceId,
    pub rule: Rule,
    /// The region that executes the command. Its own changes never come from other regions.
    pub local: Actor,
    /// The region that sent the changes, which may be those of a third region.
    pub source: Actor,
    /// Assigned by the leader. Conflicts are recorded with this time; the changes have their own
    /// times.
    pub time: HybridTime,
    pub changes: Vec<Change>,
}

/// The outcome of an [`Ingest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IngestOutcome {
    /// The number of changes that were applied.
    pub applied: u64,
    /// The number of changes that had been applied before.
    pub repeated: u64,
    pub frontier: VersionVector,
    /// The reason not all changes were applied.
    pub stopped: Option<StopReason>,
    /// The first request whose id this region has stored for a different write, because a client
    /// used an id twice. All changes are applied nevertheless.
    pub reused: Option<RequestId>,
}

/// The reason a change was not applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopReason {
    /// An earlier change of the same actor is missing.
    Gap,
    /// A change on which it depends is missing.
    Dependency,
    /// It is a change of this region that this region lacks. Its sequence numbers have regressed,
    /// and further writes would reuse dots.
    OwnChangeUnknown,
    /// This region has applied a different write with the same dot.
    DotReused(Dot),
    /// The frontier would have more actors than [`ACTORS_MAX`](crate::vector::ACTORS_MAX).
    TooManyActors,
    /// See [`SourceRejected`].
    SourceRejected,
    /// This region does not hold the namespace, or is still copying it.
    NotHeld,
    /// A prepared part has locked one of its keys ([`crate::commit`]).
    Locked,
}

/// The command had no effect, because the source is fenced or removed, or one of the two regions
/// has begun another incarnation, or this region does not hold the namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SourceRejected;

/// Merges records that differ although both regions have equal frontiers, which indicates damage.
/// The siblings of both regions are kept. Nothing is merged if the frontier has advanced since the
/// comparison. From release level 4 on, repairs use [`Regain`] instead.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Merge {
    pub namespace: NamespaceId,
    pub rule: Rule,
    /// The region that executes the command, in the incarnation in which it compared its records.
    pub local: Actor,
    pub source: Actor,
    /// Assigned by the leader. Conflicts are recorded with this time.
    pub time: HybridTime,
    /// The frontier of the source's snapshot.
    pub source_frontier: VersionVector,
    pub diffs: Vec<RecordDiff>,
}

/// Takes the values that this region has lost from another one, at any frontiers ([`crate::repair::regain`]). Has no
/// effect unless the source has applied all writes that this region has forgotten.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Regain(pub Merge);

/// Stages records from a snapshot of another region ([`crate::staging`]). Has no effect while an
/// earlier repair is being folded in.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stage {
    pub namespace: NamespaceId,
    /// The region that executes the command, in the incarnation in which it compared its records.
    pub local: Actor,
    pub source: Actor,
    /// Assigned by the leader. Conflicts of the source are not recorded with a later time.
    pub time: HybridTime,
    /// Staged keys to discard.
    pub outdated_keys: Vec<Bytes>,
    pub diffs: Vec<RecordDiff>,
    /// The source's ledger entries.
    pub ledger: Vec<LedgerEntry>,
}

impl Stage {
    /// Drops the keys of other shards, which the backup of an ancestor has.
    pub fn retain_owned(&mut self, position: Option<Position>, rule: Rule) {
        self.diffs.retain(|it| owns(position, rule, &it.key));
        self.ledger.retain(|it| owns(position, rule, &it.key));
    }
}

/// The outcome of a [`Merge`] or a [`Stage`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MergeOutcome {
    /// The number of records that were changed or staged.
    pub changed: u64,
    /// The first dot that identifies different writes in the two regions. Records with such a dot
    /// are not changed.
    pub reused: Option<Dot>,
}

/// Completes a repair by advancing the frontier to that of the source's snapshot, after all missing
/// records were staged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Advance {
    pub namespace: NamespaceId,
    pub rule: Rule,
    pub local: Actor,
    pub source: Actor,
    /// Assigned by the leader. Conflicts are recorded with this time.
    pub time: HybridTime,
    /// The frontier of this region when the trees were compared.
    pub since: VersionVector,
    pub source_frontier: VersionVector,
    /// The branches of the source.
    pub branches: Branches,
    /// What the source has [forgotten](crate::integrity::Integrity::forgotten). Without it, every value that a side
    /// has applied and lacks counts as superseded.
    pub forgotten: Added<VersionVector>,
}

/// The outcome of an [`Advance`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AdvanceOutcome {
    /// The new frontier, which covers the source's.
    Done(VersionVector),
    /// Changes of other regions were applied since the comparison, so it must be repeated.
    Moved,
    /// The source has changes of this region that this region lacks.
    OwnChangeUnknown,
    /// The frontier would have more actors than [`ACTORS_MAX`](crate::vector::ACTORS_MAX).
    TooManyActors,
}

/// Merges the next staged records into the present ones: at least one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fold {
    pub namespace: NamespaceId,
    /// Maximum number of keys.
    pub keys: u32,
    /// Stops after the key with which this total size is reached.
    pub bytes: u32,
}

/// The outcome of a [`Fold`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FoldOutcome {
    pub keys: u64,
    /// Whether nothing is left to fold.
    pub is_done: bool,
}

fields!(Ingest { namespace, rule, local, source, time, changes });
fields!(Merge { namespace, rule, local, source, time, source_frontier, diffs });
fields!(Stage { namespace, local, source, time, outdated_keys, diffs, ledger });
fields!(Advance {
    namespace,
    rule,
    local,
    source,
    time,
    since,
    source_frontier,
    branches,
    forgotten
});
fields!(Regain { 0 });
fields!(Fold { namespace, keys, bytes });
