//! Release levels: what all nodes of a region understand.
//!
//! A new version may write formats that older ones cannot read, or execute a command differently. It
//! does so only at a new *level*. The roster has the level of the region, and an operator raises it
//! once all nodes support it ([`Roster::finish_upgrade`]). Until then, every node can return to the
//! version before.
//!
//! Nodes store, send and compare a level as its *code*. Only operators see the level itself.
//!
//! | code | meaning |
//! |---|---|
//! | 1 | level 1 |
//! | 2 | level 1, and a rehearsal of level 2 (`rehearse_upgrade`) |
//! | 3 | level 2 ([`PACKED`]) |
//! | 4 | level 2, and a rehearsal of level 3 |
//! | 5 | level 3 ([`THIRD`]) |
//! | 6 | level 3, and a rehearsal of level 4 |
//! | 7 | level 4 ([`FOURTH`]) |
//! | 8 | level 4, and a rehearsal of level 5 |
//! | 9 | level 5 ([`FIFTH`]) |
//! | 10 | level 5, and a rehearsal of level 6 |
//! | 11 | level 6 ([`SIXTH`]) |
//! | 12 | level 6, and a rehearsal of level 7 |
//!
//! Invariants:
//! * Every log entry states the level at which it was written ([`Batch::level`]), so that all
//!   replicas execute it alike. An entry may have a lower level than the one before it, because a new
//!   leader may not know the region's level yet.
//! * A node does not run in a region whose level it does not support.
//! * No region is raised to the code of a rehearsal. Earlier versions did that, so stored data may have
//!   the code 2. It always means level 1.
//!
//! To change a stored format or the outcome of a command: increase [`NEWEST`], name the feature below, and
//! do it only for entries with at least its code. `docs/reference/upgrades.md` says what the level changes.
//!
//! [`Roster::finish_upgrade`]: crate::roster::Roster::finish_upgrade
//! [`Batch::level`]: crate::command::Batch::level

/// The code of the first level. Entries of this level do not state it.
pub const FIRST: u32 = code(1);

/// The code of level 2. A shard that applies an entry of this level stores changes in chunks, request
/// results in blocks and large values in blob files, and its store gets format version 9. Outcomes of
/// commands, links and backups are those of level 1, unless the cluster uses [`POLICIES`].
pub const PACKED: u32 = code(2);

/// The code of level 3. It changes what regions send to each other, so a region writes at it only when all
/// regions have it.
pub const THIRD: u32 = code(3);

/// The code of level 4. It needs all regions, too.
pub const FOURTH: u32 = code(4);

/// The code of level 5. It needs all regions, too.
pub const FIFTH: u32 = code(5);

/// The code of level 6. It needs all regions, too.
pub const SIXTH: u32 = code(6);

// The features, each with the code that it needs. These need it in the region's own roster:

/// Conflicts are marked as reviewed ([`crate::ledger::Review`]).
pub const REVIEWS: u32 = PACKED;
/// Zones, and shards on only some of the nodes. The roster has a longer form.
pub const PLACEMENT: u32 = THIRD;
/// The annexes of namespaces ([`crate::annex`]).
pub const ANNEXES: u32 = THIRD;
/// Regions prove that they have erased a deleted namespace.
pub const DELETION_PROOFS: u32 = THIRD;
/// Fencing numbers come from a counter. Global locks, and some after a restore, need it in all regions.
pub const LOCK_COUNTERS: u32 = THIRD;
/// The roster records encrypted nodes. `require_encryption` needs it in all regions.
pub const ENCRYPTION: u32 = THIRD;
/// Review marks can be reopened and restored. They travel once all regions have it.
pub const SHARED_MARKS: u32 = THIRD;
/// The state machine keeps a value that a deletion has not seen.
pub const SEEN_DELETIONS: u32 = THIRD;
/// The first roster can have hosts, which create the shards' groups.
pub const FIRST_HOSTS: u32 = FOURTH;
/// A restore stores the rule of each namespace ([`crate::annex::AnnexEntry::RestoredRule`]).
pub const RESTORED_RULES: u32 = FIFTH;
/// A shard stores whether it had lost nothing before a recovery ([`crate::annex::AnnexEntry::Intact`]).
pub const INTACT_SHARDS: u32 = FIFTH;
/// The age of a write outlasts its change ([`crate::annex::AnnexEntry::TrimmedTimes`]).
pub const TRIMMED_TIMES: u32 = FIFTH;
/// Only the decider judges a commit over several shards by the quotas.
pub const WHOLE_QUOTAS: u32 = FIFTH;
/// Forwarded writes and read indexes share streams, and a short scan calls each host once.
pub const SHARED_CALLS: u32 = FIFTH;
/// A commit can check a range, and have [`crate::key::CHECKS_MAX`] checks.
pub const RANGE_CHECKS: u32 = FIFTH;
/// A shard keeps its change logs for registered readers ([`crate::readers`]).
pub const READERS: u32 = SIXTH;

// These need it in all regions:

/// Links rarely repeat the reports of idle namespaces, and say when they stop serving one.
pub const QUIET_LINKS: u32 = FOURTH;
/// Namespaces get policies ([`crate::policy`]). From then on, links and backups need it, too.
pub const POLICIES: u32 = PACKED;
/// Shards split.
pub const SPLITS: u32 = THIRD;
/// A command moves the catalog, and a former home ends its tenure.
pub const CATALOG_MOVES: u32 = THIRD;
/// The catalog lists a region as regressed.
pub const REGRESSIONS: u32 = THIRD;
/// Regions find the duplicates of requests, also in repairs.
pub const REQUEST_TRAILS: u32 = THIRD;
/// A restock of a bounded counter is sold only after its confirmation.
pub const RESTOCKS: u32 = THIRD;
/// Repairs pass on late writes.
pub const LATE_WRITES: u32 = THIRD;
/// Expiry differs from a deletion, and a context says which values had expired.
pub const MARKED_EXPIRY: u32 = THIRD;
/// Documents, counters, and typed values without a policy can expire.
pub const TYPED_TTL: u32 = THIRD;
/// Values that exceed a log entry are loaded, repaired and deleted in parts.
pub const LARGE_VALUES: u32 = THIRD;
/// A put restates its fields, and an outdated write brings back no removed field.
pub const WHOLE_DOCUMENTS: u32 = THIRD;
/// A map's field is restored from the ledger.
pub const FIELD_RESTORES: u32 = THIRD;
/// Schemas that release 0.3 cannot enforce.
pub const WIDE_SCHEMAS: u32 = THIRD;
/// Replicas are compared, and regions tell lost records from deleted ones ([`crate::integrity`]).
pub const HEALING: u32 = FOURTH;
/// A split can be cancelled. The roster has a longer form.
pub const SPLIT_CANCELLATIONS: u32 = FOURTH;
/// Watchers continue across splits, and skip the shards without their hash tag. Their tokens need it.
pub const CONTINUED_FEEDS: u32 = FOURTH;
/// A commit may have keys of several shards ([`crate::commit`]).
pub const COMMITS: u32 = FOURTH;
/// Prepared parts outlast what precedes a recovery: a split, a first policy, and a start without the other data.
pub const LEFTOVER_PARTS: u32 = FIFTH;
/// A policy can have `max_lag`.
pub const MAX_LAG: u32 = FIFTH;
/// A change says who made it, and when ([`crate::stamp`]).
pub const STAMPS: u32 = FIFTH;
/// Keys are erased ([`crate::erasure`]).
pub const KEY_ERASURES: u32 = FIFTH;
/// A policy can have secondary indexes ([`crate::index`]).
pub const INDEXES: u32 = FIFTH;
/// An empty bounded counter can be deleted.
pub const BOUNDED_DELETIONS: u32 = FIFTH;
/// Sessions, contexts and positions name the branch of their last writes ([`crate::witness`]).
pub const WITNESSES: u32 = SIXTH;
/// A role or token can have the grant [`crate::access::Verb::Backup`].
pub const BACKUP_GRANTS: u32 = SIXTH;
/// A put without a context records the siblings that it replaces ([`crate::ledger::Cause::Blind`]).
pub const BLIND_PUTS: u32 = SIXTH;
/// The write of a maximum or minimum compares whole numbers by their value.
pub const NUMERIC_EXTREMES: u32 = SIXTH;
/// Indexes hold values beyond their limits, and note the keys that they leave out ([`crate::index::EntryFormat`]).
pub const WHOLE_INDEXES: u32 = SIXTH;
/// A region reverses a duplicated addition in place of an ended one ([`crate::command::Trail::stands_in`]).
pub const STAND_INS: u32 = SIXTH;
/// Under `lww`, a deletion with a context is logged even if the key has no value ([`crate::execute::seen`]).
pub const LOGGED_DELETIONS: u32 = SIXTH;
/// A change says what its request has asked for ([`crate::intent`]), and can name another client than the request's id.
pub const INTENTS: u32 = SIXTH;
/// An erasure rewrites the change log instead of trimming it, knows its shard, and keeps the writes that have seen it.
pub const ERASED_LOGS: u32 = SIXTH;

/// The code of the newest level that this version supports.
pub const NEWEST: u32 = SIXTH;

/// The code of the newest level at which a region sends to others, and to backups, what it sends at
/// the first. Up to here, regions are upgraded independently of each other.
pub const LOCAL: u32 = PACKED;

/// The id of clusters that are deleted after a test. There, a rehearsal has the code of the next level,
/// so that an upgrade can be finished.
pub const TEST_CLUSTER_ID: &str = "tombolo-upgrade-test";

/// The code of a level.
pub const fn code(level: u32) -> u32 {
    2 * level - 1
}

/// The code that a node of this version reports to the others.
pub fn supported(rehearses: bool, cluster_id: &str) -> u32 {
    match rehearses {
        false => NEWEST,
        true if cluster_id == TEST_CLUSTER_ID => code(of_region(NEWEST) + 1),
        true => NEWEST + 1,
    }
}

/// The same code without a rehearsal.
pub const fn released(code: u32) -> u32 {
    if code.is_multiple_of(2) { code.saturating_sub(1) } else { code }
}

/// The code that other regions must understand if one writes with this code.
pub const fn exported(code: u32) -> u32 {
    if released(code) <= LOCAL { FIRST } else { code }
}

/// The highest code that a node or region with this one understands.
pub const fn understood(code: u32) -> u32 {
    code.saturating_add(code % 2)
}

/// The level of a region with this code.
pub const fn of_region(code: u32) -> u32 {
    code.div_ceil(2)
}

/// The level that a node with this code supports, or rehearses.
pub const fn of_node(code: u32) -> u32 {
    code / 2 + 1
}

/// Why a node that supports the code `supported` cannot run in a region with the code `needed`.
pub fn outdated(needed: u32, supported: u32) -> String {
    let (level, supported) = (of_node(needed), of_region(supported));
    format!(
        "the region has finished an upgrade to release level {level}, and this version supports \
         level {supported}: install the version that the other nodes run"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_rehearsal_is_level_1_and_below_level_2() {
        assert_eq!((of_region(2), released(2), understood(FIRST)), (1, FIRST, 2));
        assert!(understood(2) < code(2));
        assert_eq!((of_region(code(2)), released(code(2))), (2, code(2)));
    }

    #[test]
    fn other_regions_need_not_understand_level_2() {
        assert_eq!([FIRST, 2, PACKED, code(3)].map(exported), [FIRST, FIRST, FIRST, code(3)]);
    }

    #[test]
    fn a_rehearsing_node_shows_the_next_level_and_supports_the_newest() {
        let code = supported(true, "real");
        assert_eq!((of_node(code), released(code)), (of_node(NEWEST) + 1, NEWEST));
    }
}
