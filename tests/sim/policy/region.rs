//! A region: its shard, its catalog, the memory of its leader, and its clocks.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use tombolo_core::{
    Actor, Command, Dot, HybridTime, Member, MemberState, Members, RegionId, ShardId, ShardState,
    VersionVector,
    members::CopySources,
    outgoing::Outgoing,
    pending::Pending,
    policy::{Epoch, NamespacePolicy, Recorded, Stage, Standing},
    reports::Reports,
    split::ShardTree,
    testing::MemoryState,
};

use super::catalog::Catalog;
use crate::region::NAMESPACE;

pub(super) const SHARD: ShardId = ShardId(0);

/// A command in a region's Raft log that is not committed yet.
#[derive(Debug)]
pub(super) struct Proposal {
    pub(super) command: Command,
    /// If it completes a copy: the members that the source had recorded.
    pub(super) source_members: Option<Members>,
}

/// The state of a leader, which is lost in a crash.
#[derive(Debug, Default)]
pub(super) struct Leader {
    pub(super) reports: Reports,
    /// What each peer has acknowledged or reported.
    pub(super) acknowledged: BTreeMap<Actor, VersionVector>,
    pub(super) pending: Pending,
    /// The streams to the peers that have subscribed, each with the number of its session.
    pub(super) subscribers: BTreeMap<usize, (Actor, u64, Outgoing)>,
    pub(super) copies: CopySources,
    /// For each peer, the epoch in which it has confirmed this region, and when that lease began.
    pub(super) leases: BTreeMap<usize, (Epoch, u64)>,
    /// Since when the region waits for the leases of an earlier epoch to end.
    pub(super) awaits_leases: Option<(Epoch, u64)>,
    /// The writes whose clients wait for a majority: each with its epoch, and the regions that have it.
    pub(super) waiting: Vec<(Dot, Epoch, u8)>,
}

/// A copy of a region's disks, which also serves as its backup.
#[derive(Clone, Debug)]
pub(super) struct Image {
    pub(super) state: MemoryState,
    pub(super) catalog: Catalog,
    pub(super) index: u64,
}

/// What follows from a region's last start in its incarnation.
#[derive(Debug, Default)]
pub(super) struct Started {
    /// During the start check: the peers that have not answered.
    pub(super) unheard: Option<u8>,
    /// The entries in the catalogs of those that have.
    pub(super) awaited: VersionVector,
    pub(super) is_catalog_regressed: bool,
    /// For the checks: it runs on an old image, and has not passed the start check.
    pub(super) is_rewound: bool,
    /// For the checks: the epoch that the catalog's home knew at the start.
    pub(super) epoch: Option<Epoch>,
}

#[derive(Debug)]
pub(super) struct Region {
    pub(super) id: RegionId,
    pub(super) others: BTreeSet<RegionId>,
    pub(super) state: MemoryState,
    /// The number of applied commands.
    pub(super) index: u64,
    /// The uncommitted proposals; `None` while each is committed at once.
    pub(super) stalled: Option<Vec<Proposal>>,
    pub(super) catalog: Catalog,
    /// The regions whose catalogs it has copied in this incarnation.
    pub(super) catalog_copies: CopySources,
    pub(super) leader: Leader,
    pub(super) image: Option<Image>,
    pub(super) started: Started,
    /// Whether its next repair is interrupted.
    pub(super) is_interrupted: bool,
    /// Whether a schedule limits what it sends.
    pub(super) is_paced: bool,
    /// Changes when the region's streams end, so that it ignores the replies to earlier requests.
    pub(super) session: u64,
    /// What applies until the shard has recorded a policy: before and after the catalog has one.
    unrecorded: [Arc<Recorded>; 2],
    clock_error: i64,
}

impl Region {
    /// `initial` is version 0, and `first` the stage while the catalog has no other.
    pub(super) fn new(
        id: RegionId,
        others: BTreeSet<RegionId>,
        (initial, first): (&NamespacePolicy, Stage),
        clock_error: i8,
    ) -> Self {
        let local = Members::new().actor(id);
        let unrecorded = |stage| Arc::new(Recorded::new(initial.clone(), local, stage));
        Self {
            id,
            others,
            state: MemoryState::default(),
            index: 0,
            stalled: None,
            catalog: Catalog::default(),
            catalog_copies: CopySources::default(),
            leader: Leader::default(),
            image: None,
            started: Started::default(),
            is_interrupted: false,
            is_paced: false,
            session: 0,
            unrecorded: [first, Stage::Suspended].map(unrecorded),
            clock_error: clock_error.into(),
        }
    }

    pub(super) fn has_recorded(&self) -> bool {
        !self.state.policies.is_empty()
    }

    /// The policy that the shard obeys.
    pub(super) fn recorded(&self) -> &Arc<Recorded> {
        let unrecorded = &self.unrecorded[usize::from(self.catalog.policy.is_some())];
        self.state.policies.get(&NAMESPACE).unwrap_or(unrecorded)
    }

    /// The stage for the state machine, which does not know the catalog.
    pub(super) fn stage(&self) -> Stage {
        self.state.policies.get(&NAMESPACE).unwrap_or(&self.unrecorded[0]).stage
    }

    pub(super) fn frontier(&self) -> VersionVector {
        self.state.frontier(NAMESPACE)
    }

    pub(super) fn member(&self) -> Member {
        self.state.members.get(self.id)
    }

    pub(super) fn actor(&self) -> Actor {
        self.state.members.actor(self.id)
    }

    pub(super) fn is_active(&self) -> bool {
        self.member().state == MemberState::Active
    }

    /// Whether it is active, and its start check has ended.
    pub(super) fn is_trusted(&self) -> bool {
        self.is_active() && self.started.unheard.is_none()
    }

    /// Whether it acts on the policy of the namespace.
    pub(super) fn is_serving(&self) -> bool {
        self.is_trusted() && !self.catalog.is_deleted
    }

    /// Calls `read` with the standing that the shard would have after recording `recorded`.
    pub(super) fn standing<T>(
        &self,
        recorded: &Recorded,
        read: impl FnOnce(&Standing<'_>) -> T,
    ) -> T {
        read(&Standing {
            tree: ShardTree::new(1),
            shard: SHARD,
            recorded,
            frontier: &self.frontier(),
            members: &self.state.members,
            closed: &self.state.closed(NAMESPACE),
            others: &self.others,
            progress: &self.catalog.progress,
        })
    }

    /// Ends the streams that the region has opened.
    pub(super) fn end_session(&mut self) {
        self.session += 1;
        self.leader.pending = Pending::default();
    }

    /// The monotonic clock at a true time, in milliseconds.
    pub(super) fn monotonic(&self, now: u64) -> u64 {
        now * (100 + self.clock_error).unsigned_abs() / 100
    }

    pub(super) fn wall_time(&self, now: u64) -> HybridTime {
        let wall_ms = (now + 3_600_000).saturating_add_signed(self.clock_error * 1_000);
        HybridTime::new(wall_ms, 0).unwrap_or(HybridTime::MAX)
    }
}

pub(super) fn id_of(at: usize) -> RegionId {
    RegionId(u16::try_from(at).unwrap_or(u16::MAX))
}

pub(super) fn index_of(region: RegionId) -> usize {
    usize::from(region.0)
}

/// Whether a set of bits has this one.
pub(super) const fn has(set: u8, at: usize) -> bool {
    set >> at & 1 == 1
}
