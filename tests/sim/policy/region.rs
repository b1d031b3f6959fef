//! A region: its shards, its catalog, the memory of its leaders, and its clocks.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem::swap,
    sync::Arc,
};

use bytes::Bytes;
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

pub(super) const FIRST_SHARD: ShardId = ShardId(0);

pub(super) fn tree() -> ShardTree {
    ShardTree::new(1)
}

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
    /// Each with the number of applied commands.
    pub(super) shards: BTreeMap<ShardId, (MemoryState, u64)>,
    pub(super) catalog: Catalog,
    pub(super) catalog_shard: Option<MemoryState>,
}

impl Image {
    /// The shard with the keys of a part.
    pub(super) fn state_of(&self, part: ShardId) -> Option<&MemoryState> {
        tree().lineage(part).find_map(|id| Some(&self.shards.get(&id)?.0))
    }
}

/// A shard that is not selected. [`Region`] has the same fields for the selected one.
#[derive(Debug, Default)]
pub(super) struct OtherShard {
    pub(super) state: MemoryState,
    pub(super) index: u64,
    pub(super) stalled: Option<Vec<Proposal>>,
    pub(super) leader: Leader,
    pub(super) session: u64,
    pub(super) collected: BTreeMap<Bytes, VersionVector>,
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
    /// The selected shard.
    pub(super) shard: ShardId,
    other_shards: BTreeMap<ShardId, OtherShard>,
    /// The shards that run no tasks, as bits.
    pub(super) neglected: u8,
    /// The first shard, once it is sealed.
    pub(super) catalog_shard: Option<MemoryState>,
    /// For the checks: the keys and contexts of the tombstones that the shard has dropped.
    pub(super) collected: BTreeMap<Bytes, VersionVector>,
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
            shard: FIRST_SHARD,
            other_shards: BTreeMap::new(),
            neglected: 0,
            catalog_shard: None,
            collected: BTreeMap::new(),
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

    pub(super) fn shards(&self) -> BTreeSet<ShardId> {
        self.other_shards.keys().copied().chain([self.shard]).collect()
    }

    /// Selects the shard with the keys of a part.
    pub(super) fn select(&mut self, part: ShardId) {
        let previous = self.exchange(part);
        self.other_shards.extend(previous);
    }

    /// Drops the selected shard, and selects the one of `shards` that has the keys of a part.
    pub(super) fn replace_selected(
        &mut self,
        shards: impl IntoIterator<Item = (ShardId, OtherShard)>,
        part: ShardId,
    ) {
        self.other_shards.extend(shards);
        self.exchange(part);
    }

    /// Returns the shard that was selected, if another one has the keys of a part.
    fn exchange(&mut self, part: ShardId) -> Option<(ShardId, OtherShard)> {
        let (id, mut other) =
            tree().lineage(part).find_map(|id| self.other_shards.remove_entry(&id))?;
        swap(&mut other.state, &mut self.state);
        swap(&mut other.index, &mut self.index);
        swap(&mut other.stalled, &mut self.stalled);
        swap(&mut other.leader, &mut self.leader);
        swap(&mut other.session, &mut self.session);
        swap(&mut other.collected, &mut self.collected);
        Some((std::mem::replace(&mut self.shard, id), other))
    }

    pub(super) fn to_image(&self) -> Image {
        let others = self.other_shards.iter().map(|(&id, it)| (id, (it.state.clone(), it.index)));
        let shards = others.chain([(self.shard, (self.state.clone(), self.index))]).collect();
        Image { shards, catalog: self.catalog.clone(), catalog_shard: self.catalog_shard.clone() }
    }

    /// Replaces the region's disks, and selects the shard with the keys of a part.
    pub(super) fn load(&mut self, image: Image, part: ShardId) {
        let former = std::mem::take(&mut self.other_shards).into_values();
        let session = former.map(|it| it.session).fold(self.session, u64::max);
        let open = |(id, (state, index))| {
            (id, OtherShard { state, index, session, ..OtherShard::default() })
        };
        self.replace_selected(image.shards.into_iter().map(open), part);
        (self.catalog, self.catalog_shard) = (image.catalog, image.catalog_shard);
    }

    /// Whether the selected shard has a key.
    pub(super) fn owns(&self, key: &str) -> bool {
        self.state.position.is_none_or(|it| it.contains(key.as_bytes()))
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
            tree: tree(),
            shard: self.shard,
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
