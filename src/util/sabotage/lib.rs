//! Deliberate bugs, to prove that the tests find them.
//!
//! `scripts/sabotage` builds the server with the feature `sabotage`, enables one bug at a time with
//! the environment variable `TOMBOLO_SABOTAGE`, and runs the test that must find it. Each bug is a
//! condition in the code where the mistake could be made:
//!
//! ```
//! # use tombolo_sabotage::Bug;
//! # fn sync() {}
//! if !Bug::UnsyncedLog.is_on() {
//!     sync();
//! }
//! ```
//!
//! Without the feature, [`Bug::is_on`] is always false, and the compiler removes the branch.
//!
//! Not here: bugs in the decisions of `core`. The simulation has those (`tests/sim/mutant.rs`).

macro_rules! bugs {
    ($($(#[doc = $effect:literal])+ $bug:ident: $finder:expr,)+) => {
        /// A deliberate bug.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Bug {
            $($(#[doc = $effect])+ $bug,)+
        }

        /// Each bug, its effect, and the test that must find it: arguments of `jepsen run`,
        /// `generate ARGUMENTS`, or `test NAME`.
        pub const BUGS: &[(Bug, &str, &str)] =
            &[$((Bug::$bug, concat!($($effect),+), $finder),)+];
    };
}

const REGISTER: &str = "--workload register --secs 8";
// One shard, so that all clients write to the isolated leader.
const ISOLATED_LEADER: &str = "--workload register --nemesis partition --shards 1 --secs 16";
const RESTART: &str = "--workload typed --nemesis region-kill --short-log --secs 16";
const MOVE: &str = "--workload register --nemesis move --nodes 6 --secs 15";

bugs! {
    /// The log reports entries as durable without a sync.
    UnsyncedLog: "--workload g-set --nemesis region-power-loss --secs 10",
    /// A vote is granted before it is synced.
    UnsyncedVote: "test a_vote_is_granted_only_after_it_is_durable",
    /// A vote is not stored at all.
    ForgottenVote: "--workload register --nemesis region-kill --secs 16",
    /// Entries that a new leader has overwritten stay in the log's cache.
    StaleCache: ISOLATED_LEADER,
    /// The truncation of overwritten entries is not recorded in the log.
    UnwrittenTruncation: "--workload register --nemesis mixed --shards 1 --secs 20",
    /// A leader serves reads without confirming its leadership with a majority.
    UnconfirmedLeaderRead: ISOLATED_LEADER,
    /// A follower serves reads without a read index from the leader.
    UnconfirmedFollowerRead: REGISTER,
    /// A leader takes the vote in a follower's question for a majority, however many voters there are.
    MinorityRead: "test a_follower_confirms_its_own_reads_only_if_it_makes_a_majority_with_the_leader",
    /// A follower serves reads before it has applied the leader's read index.
    UnawaitedIndex: "--workload register --nemesis leader-kill --secs 18",
    /// After a restart, a replica votes before the lease that it granted has expired.
    ForgottenLease: "test lease_reads_are_never_stale_after_a_follower_restarts",
    /// A causal read does not wait for the writes that its session token covers.
    IgnoredToken: "--workload sessions --regions 2 --secs 8",
    /// A compare-and-set does not compare.
    UncheckedWrite: REGISTER,
    /// Request ids are not stored, so that retries are applied twice.
    ForgottenRequest: "--workload typed --secs 8",
    /// After a restart, the highest request number of each client is missing.
    LostRequestWatermarks: RESTART,
    /// A batch is stored with the applied index of the previous one.
    RepeatedBatch: RESTART,
    /// The data store reports unflushed data as durable, so that its log entries are purged.
    UnflushedPurge: "--workload g-set --nemesis region-kill --short-log --secs 16",
    /// A get does not look into the write-back buffer.
    UnbufferedGet: REGISTER,
    /// The snapshot that a scan reads lacks the write-back buffer.
    UnbufferedSnapshot: "--workload g-set --secs 8",
    /// A new version writes entries that older ones cannot execute, before the upgrade is finished.
    IgnoredLevel: "test the_level_of_the_region_decides_how_entries_are_written",
    /// A snapshot lacks the first key of every block but the first.
    SnapshotGap: "--workload g-set --nemesis leader-kill --short-log --secs 20",
    /// A replica that restores damaged data takes its members from the configuration.
    ConfiguredMembers: "test disks::a_node_that_lost_its_data_has_no_members_until_it_is_restored",
    /// A restore imports writes of a history that the cluster has given up.
    AbandonedBackup: "--workload g-set --past --regions 2 --secs 5",
    /// A node that drops a replica forgets its vote.
    DroppedVote: MOVE,
    /// A learner becomes a voter when it has the log, even without the data.
    VoterWithoutData: MOVE,
    /// A recovered region executes its prepared parts, although it may have done so in the past that it has lost.
    FinishOldParts: "generate --recoveries --with old-images --max-nodes 2 --light",
}

impl Bug {
    /// Whether the bug is enabled in this process.
    #[cfg(not(feature = "on"))]
    #[must_use]
    pub const fn is_on(self) -> bool {
        false
    }

    /// Whether the bug is enabled in this process. Reports its first use on stderr.
    ///
    /// # Panics
    /// If `TOMBOLO_SABOTAGE` is not a bug. Otherwise, a typo would look like a bug that no test
    /// finds.
    #[cfg(feature = "on")]
    #[must_use]
    pub fn is_on(self) -> bool {
        use std::sync::{Once, OnceLock};
        static SELECTED: OnceLock<Option<Bug>> = OnceLock::new();
        static REACHED: Once = Once::new();
        let is_on = *SELECTED.get_or_init(selected) == Some(self);
        if is_on {
            REACHED.call_once(|| eprintln!("sabotage: {self:?}"));
        }
        is_on
    }
}

#[cfg(feature = "on")]
fn selected() -> Option<Bug> {
    let name = std::env::var("TOMBOLO_SABOTAGE").ok()?;
    let found = BUGS.iter().find(|(bug, ..)| format!("{bug:?}") == name);
    Some(found.unwrap_or_else(|| panic!("invalid TOMBOLO_SABOTAGE: unknown bug `{name}`")).0)
}
