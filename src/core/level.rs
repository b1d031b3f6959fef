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
//! | 1 to 8 | the levels 1 to 4 and their rehearsals, only in stored data ([`crate::migrate`]) |
//! | 9 | level 5 ([`FIFTH`]) |
//! | 10 | level 5, and a rehearsal of level 6 (`rehearse_upgrade`) |
//! | 11 | level 6 ([`SIXTH`]) |
//! | 12 | level 6, and a rehearsal of level 7 |
//!
//! Invariants:
//! * Every log entry states the level at which it was written ([`Batch::level`]), so that all
//!   replicas execute it alike. An entry may have a lower level than the one before it, because a new
//!   leader may not know the region's level yet.
//! * No new entry, roster or link has a level below [`OLDEST`].
//! * A node does not run in a region whose level it does not support.
//! * No region is raised to the code of a rehearsal. Earlier versions did that, so stored data may have the code 2.
//!   It always means level 1.
//!
//! To change a stored format or the outcome of a command: increase [`NEWEST`], name the feature below, and
//! do it only for entries with at least its code. `docs/reference/upgrades.md` says what the level changes.
//!
//! [`Roster::finish_upgrade`]: crate::roster::Roster::finish_upgrade
//! [`Batch::level`]: crate::command::Batch::level

/// The code of level 1. Like the next three, it occurs only in stored data ([`crate::migrate`]).
pub const FIRST: u32 = code(1);
/// The code of level 2.
pub const PACKED: u32 = code(2);
/// The code of level 3.
pub const THIRD: u32 = code(3);
/// The code of level 4.
pub const FOURTH: u32 = code(4);

/// The code of level 5.
pub const FIFTH: u32 = code(5);

/// The code of level 6. It changes what regions send to each other, so a region writes at it only when all regions
/// have it.
pub const SIXTH: u32 = code(6);

/// The code of the oldest level at which this version runs.
pub const OLDEST: u32 = FIFTH;

// The features, each with the code that it needs. These need it in the region's own roster:

/// A shard keeps its change logs for registered readers ([`crate::readers`]).
pub const READERS: u32 = SIXTH;
/// A region publishes its progress with version 0 of a policy. Nodes of level 5 would not keep such an entry up to date.
pub const PROGRESS_WITHOUT_POLICY: u32 = SIXTH;
/// A large record is also stored without its values. Nodes of level 5 would not keep that copy up to date.
pub const OUTLINES: u32 = SIXTH;

// These need it in all regions:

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
    fn a_rehearsing_node_shows_the_next_level_and_supports_the_newest() {
        let code = supported(true, "real");
        assert_eq!((of_node(code), released(code)), (of_node(NEWEST) + 1, NEWEST));
    }
}
