//! The interface between the state machine and the storage of a shard's state.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;

use crate::{
    annex::{AnnexEntry, AnnexKey},
    branch::{Branch, Branches},
    change::Change,
    command::{LinkSetting, RequestResult},
    commit::{Attempt, Marks, Parts, Prepared, Verdict},
    id::{Actor, Dot, NamespaceId, RegionId, RequestId},
    index::Indexes,
    integrity::Integrity,
    ledger::{LedgerEntry, LedgerPosition, MarkChange},
    members::{Member, Members},
    migrate::EntryFeatures,
    policy::Recorded,
    record::{Record, Sibling},
    repair::RecordDiff,
    roster::Roster,
    split::{Position, Sealed},
    staging::Staging,
    vector::VersionVector,
};

/// The state of a shard. Reads see earlier writes, but no staged records.
pub trait ShardState {
    /// A failure to read the state.
    type Error;

    fn record(&self, namespace: NamespaceId, key: &[u8]) -> Result<Option<Record>, Self::Error>;
    /// Like [`record`](Self::record), but need not check that an absent record is not a lost one.
    fn record_to_overwrite(
        &self,
        namespace: NamespaceId,
        key: &[u8],
    ) -> Result<Option<Record>, Self::Error> {
        self.record(namespace, key)
    }
    /// At most `limit` records with a value, in order of their keys, in the range `from..to`.
    fn elements(
        &self,
        namespace: NamespaceId,
        from: &[u8],
        to: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<(Bytes, Record)>, Self::Error>;
    fn put_record(&mut self, namespace: NamespaceId, key: &Bytes, record: Record);
    fn remove_record(&mut self, namespace: NamespaceId, key: &Bytes);

    fn frontier(&self, namespace: NamespaceId) -> VersionVector;
    fn set_frontier(&mut self, namespace: NamespaceId, frontier: VersionVector);
    /// The branch of this region's new writes.
    fn branch(&self) -> u32;
    /// The release level of the command's log entry.
    fn level(&self) -> u32;
    /// What the release that wrote the log entry did already.
    fn features(&self) -> EntryFeatures {
        EntryFeatures::of(self.level())
    }
    /// Whether the command is from a log entry of format 5 ([`super::migrate`]).
    fn is_format_5(&self) -> bool {
        false
    }
    /// The branch of the last event of an actor that was applied.
    fn last_branch(&self, namespace: NamespaceId, actor: Actor) -> Option<Branch>;
    /// The branches of all applied events.
    fn branches(&self, namespace: NamespaceId) -> Branches;
    fn set_branches(&mut self, namespace: NamespaceId, branches: Branches);
    /// Ended incarnations of which no region has more writes than this one. Each includes the
    /// earlier incarnations of its region.
    fn closed(&self, namespace: NamespaceId) -> BTreeSet<Actor>;
    fn set_closed(&mut self, namespace: NamespaceId, closed: BTreeSet<Actor>);

    /// Every write asks for it.
    fn integrity(&self, namespace: NamespaceId) -> Option<Arc<Integrity>>;
    fn set_integrity(&mut self, namespace: NamespaceId, integrity: Integrity);

    /// The store derives their entries from the records ([`crate::index::update`]).
    fn indexes(&self, namespace: NamespaceId) -> Option<Arc<Indexes>>;
    fn set_indexes(&mut self, namespace: NamespaceId, indexes: Option<Indexes>);

    /// The state of the repair that has staged records.
    fn staging(&self, namespace: NamespaceId) -> Option<Staging>;
    /// `None` drops all staged records.
    fn set_staging(&mut self, namespace: NamespaceId, staging: Option<Staging>);
    /// The staged record of a key.
    fn staged(&self, namespace: NamespaceId, key: &[u8])
    -> Result<Option<RecordDiff>, Self::Error>;
    /// At most `limit` staged keys, in order, in the range `from..to`.
    fn staged_keys(
        &self,
        namespace: NamespaceId,
        from: &[u8],
        to: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<Bytes>, Self::Error>;
    /// Stages a diff. Replaces an earlier one of the same key.
    fn stage(&mut self, namespace: NamespaceId, diff: &RecordDiff);
    fn unstage(&mut self, namespace: NamespaceId, key: &Bytes);

    /// The encoded change of an actor that begins with this sequence number, unless it was trimmed or erased.
    fn logged(
        &self,
        namespace: NamespaceId,
        actor: Actor,
        first_seq: u64,
    ) -> Result<Option<Bytes>, Self::Error>;
    fn append_change(&mut self, namespace: NamespaceId, change: &Change);
    /// Drops the changes that `upto` covers. It may cover more than the log contains; the next
    /// change is then appended after a gap.
    fn trim_changes(&mut self, namespace: NamespaceId, upto: &VersionVector);
    fn erase_logged(&mut self, command: &crate::command::EraseLogged);
    /// Removes the trimmed changes that are still stored together with later ones. No read sees a difference.
    fn drop_trimmed(&mut self, _namespace: NamespaceId) {}

    /// Adds an entry to the ledger, unless there is one with the same id.
    fn add_to_ledger(&mut self, namespace: NamespaceId, entry: LedgerEntry);
    /// Drops an entry of the ledger, if it has this position.
    fn remove_from_ledger(&mut self, namespace: NamespaceId, position: LedgerPosition);
    /// Changes the mark of an entry, if the entry has this position.
    fn review_in_ledger(
        &mut self,
        namespace: NamespaceId,
        position: LedgerPosition,
        review: MarkChange,
    );

    /// If the entry cannot be read, the command fails at its end.
    fn annex(&mut self, namespace: NamespaceId, key: AnnexKey) -> Option<AnnexEntry>;
    fn set_annex(&mut self, namespace: NamespaceId, key: AnnexKey, entry: Option<AnnexEntry>);

    fn request_result(&self, request: RequestId) -> Result<Option<RequestResult>, Self::Error>;
    fn put_request_result(&mut self, request: RequestId, result: &RequestResult);
    fn remove_request_result(&mut self, request: RequestId);

    /// Every command asks for them.
    fn parts(&self) -> &Parts;
    fn put_part(&mut self, attempt: Attempt, prepared: Prepared);
    fn remove_part(&mut self, attempt: Attempt) -> Option<Prepared>;
    fn verdict(&self, attempt: Attempt) -> Result<Option<Verdict>, Self::Error>;
    fn set_verdict(&mut self, attempt: Attempt, verdict: Option<Verdict>);
    fn marks(&self) -> Marks;
    fn set_marks(&mut self, marks: Marks);

    fn set_link(&mut self, peer: RegionId, setting: LinkSetting);
    /// The nodes of this region; empty except in the shard of the catalog.
    fn roster(&self) -> Roster;
    fn set_roster(&mut self, roster: Roster);
    fn members(&self) -> Members;
    /// Like [`members`](Self::members), for one region. Every write asks for it.
    fn member(&self, region: RegionId) -> Member {
        self.members().get(region)
    }
    fn set_members(&mut self, members: Members);

    /// Every command asks for it. It stays when the region starts over.
    fn sealed(&self) -> Option<Arc<Sealed>>;
    fn set_sealed(&mut self, sealed: Sealed);
    /// The keys of a child; `None` in a founding shard.
    fn position(&self) -> Option<Position>;
    fn set_position(&mut self, position: Position);
    /// The namespaces of which the shard may have keys, also in the ledger or for review.
    fn namespaces(&self) -> BTreeSet<NamespaceId>;

    /// The policy that this shard's log has recorded, if any. Every write asks for it.
    fn policy(&self, namespace: NamespaceId) -> Option<Arc<Recorded>>;
    fn set_policy(&mut self, namespace: NamespaceId, recorded: Option<Recorded>);
    /// The namespaces with a recorded policy, in order.
    fn namespaces_with_policy(&self) -> Vec<NamespaceId>;
    /// Drops all data and metadata of a namespace, except its policy.
    fn erase(&mut self, namespace: NamespaceId, erasure: Erasure<'_>);

    /// Drops all data of every namespace without a recorded policy, and all results of requests, but
    /// keeps the values that `known` does not cover for review. For a key with a visible staged record ([`crate::staging::each_unfolded`]), keeps
    /// both the values of the present record and those that readers see, because the merged record
    /// may lack some of the former.
    fn start_over(&mut self, known: &BTreeMap<NamespaceId, VersionVector>);
    /// Keeps a value for review that a repair has dropped.
    fn add_reviewed(&mut self, namespace: NamespaceId, key: &Bytes, sibling: &Sibling);
    /// Drops a value that was kept for review.
    fn remove_reviewed(&mut self, namespace: NamespaceId, key: &Bytes, dot: Dot);
}

/// What an erasure does with values for review.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Erasure<'a> {
    /// Leaves them.
    Data,
    /// Adds the values that this frontier does not cover, like [`ShardState::start_over`].
    Review(&'a VersionVector),
    /// Drops them.
    WithReviews,
}

/// Whether a value is kept for review when a region starts over, because the region that has
/// applied `known` lacks it. Includes the writes of other regions, because this may be the last
/// copy.
pub fn needs_review(held: &Sibling, known: Option<&VersionVector>) -> bool {
    known.is_none_or(|known| !known.covers(held.dot))
}
