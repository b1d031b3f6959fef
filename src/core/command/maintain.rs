//! Maintenance commands: expiry, garbage collection, and operators' decisions on a region's own
//! data.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::{
    codec::fields,
    erasure::Erased,
    hlc::HybridTime,
    id::{Actor, Dot, NamespaceId},
    ledger::{LedgerPosition, MarkChange},
    members::Members,
    record::Rule,
    roster::Roster,
    vector::VersionVector,
};

/// Trims the change log up to `upto`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Trim {
    pub namespace: NamespaceId,
    pub upto: VersionVector,
}

/// Drops those tombstones of `keys` that `stable` covers. The outcome is their number.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Collect {
    pub namespace: NamespaceId,
    /// The events that every region has applied. All writes that can still arrive have seen them.
    pub stable: VersionVector,
    /// The members for which `stable` was computed. Nothing is dropped if they have changed.
    pub members: Members,
    pub keys: Vec<Bytes>,
}

/// Deletes expired values of this region's own writes; the deletions replicate like any other. The
/// outcome is their number.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Expire {
    pub namespace: NamespaceId,
    pub rule: Rule,
    /// The region whose values expire.
    pub actor: Actor,
    /// Assigned by the leader. Values that expire later are kept.
    pub time: HybridTime,
    pub values: Vec<(Bytes, Dot)>,
}

/// Deletes the values of records for an erasure of keys ([`crate::erasure`]).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EraseRecords {
    pub namespace: NamespaceId,
    pub rule: Rule,
    /// The region that executes the command.
    pub actor: Actor,
    /// Assigned by the leader. The deletions do not get it.
    pub time: HybridTime,
    /// The key of each record, and the time after which its values are kept.
    pub records: Vec<(Bytes, HybridTime)>,
}

/// Removes the values or the keys of writes from the change log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EraseLogged {
    pub namespace: NamespaceId,
    pub erased: Erased,
    /// The first dot of each change, and the sequence numbers of its erased writes.
    pub changes: Vec<(Dot, Vec<u64>)>,
}

/// Resolves conflicts whose deadline has passed: the latest value is kept, and the ledger records
/// the others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settle {
    pub namespace: NamespaceId,
    pub rule: Rule,
    /// The region that resolves conflicts on behalf of all regions.
    pub actor: Actor,
    /// Assigned by the leader.
    pub time: HybridTime,
    /// Each key with the time of its latest value. If that has changed, so has the deadline.
    pub keys: Vec<(Bytes, HybridTime)>,
}

/// Replaces the siblings of a key by the result of a merge function; the ledger records them. The
/// outcome is whether it was written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SettleMerged {
    pub namespace: NamespaceId,
    pub actor: Actor,
    /// Assigned by the leader.
    pub time: HybridTime,
    /// The version of the policy whose function ran. Nothing is written under another.
    pub version: u64,
    pub key: Bytes,
    /// Nothing is written unless these are the key's [inputs](crate::Record::merge_inputs).
    pub inputs: Vec<Dot>,
    /// `None` deletes the key.
    pub value: Option<Bytes>,
}

/// Records ended incarnations of which no region has more writes than this one, so that watchers do
/// not wait for more.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Close {
    pub namespace: NamespaceId,
    /// The members whose reports were considered. Nothing is recorded if they have changed.
    pub members: Members,
    /// Each includes the earlier incarnations of its region.
    pub ended: Vec<Actor>,
}

/// Changes the nodes of this region, if the new roster follows the present one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangeRoster(pub Roster);

/// Drops all data and begins a new incarnation. Values that other regions may lack are kept for
/// review.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StartOver {
    /// This region in its new incarnation. The command has no effect if that has already begun.
    pub local: Actor,
    /// The events that another region has applied, by namespace. Other values are kept for review.
    pub known: BTreeMap<NamespaceId, VersionVector>,
    /// The memberships that another region has recorded. They replace this region's, which may
    /// include decisions that the others never accepted.
    pub members: Members,
}

/// Drops values that were kept for review.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemoveReviewed {
    pub namespace: NamespaceId,
    pub writes: Vec<(Bytes, Dot)>,
}

/// Drops entries of the ledger. Entries with the same id but another time are kept.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemoveConflicts {
    pub namespace: NamespaceId,
    pub entries: Vec<LedgerPosition>,
}

/// Changes the mark of an entry of the ledger.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReviewConflict {
    pub namespace: NamespaceId,
    pub entry: LedgerPosition,
    pub review: MarkChange,
}

/// Makes every replica note digests of its data, which they then compare. It changes nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Compare {
    /// Whether the replicas also scrub their data as of this command.
    pub scrubs: bool,
}

/// The settings with which a region pulls from another one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinkSetting {
    pub paused: bool,
    /// The limit for each pulling node; 0 for no limit.
    pub bytes_per_second: u64,
}

fields!(Trim { namespace, upto });
fields!(Collect { namespace, stable, members, keys });
fields!(Expire { namespace, rule, actor, time, values });
fields!(EraseLogged { namespace, erased, changes });
fields!(EraseRecords { namespace, rule, actor, time, records });
fields!(Settle { namespace, rule, actor, time, keys });
fields!(SettleMerged { namespace, actor, time, version, key, inputs, value });
fields!(Close { namespace, members, ended });
fields!(ChangeRoster { 0 });
fields!(StartOver { local, known, members });
fields!(RemoveReviewed { namespace, writes });
fields!(RemoveConflicts { namespace, entries });
fields!(ReviewConflict { namespace, entry, review });
fields!(Compare { scrubs });
fields!(LinkSetting { paused, bytes_per_second });
