//! Tells a background loop which namespaces to look at, so that idle ones cost nothing.
//!
//! A namespace is due from the moment that its entries in the catalog or its state in a replica change, until
//! the loop settles it. All are due when a replica's circumstances change. A few others are rechecked in each
//! pass, so a loop that has settled a namespace too early is only late.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use tombolo_consensus::Leadership;
use tombolo_core::{Member, Members, NamespaceId, ShardId, recent::Cursor};

use crate::{
    catalog::{Node, PolicyView, Region},
    shard::Shard,
};

/// The namespaces that one loop has yet to look at.
#[derive(Debug, Default)]
pub struct DirtyNamespaces {
    follows_data: bool,
    catalog: Cursor,
    /// The catalog at the last call, which has the namespaces that were deleted since.
    listed: Arc<PolicyView>,
    replicas: BTreeMap<ShardId, Seen>,
    unsettled: BTreeSet<NamespaceId>,
    /// The number at which the next rechecks begin.
    next_recheck: u32,
    is_restarted: bool,
}

#[derive(Debug, Default)]
struct Seen {
    circumstances: Option<Circumstances>,
    policies: Cursor,
    data: Cursor,
}

/// What concerns every namespace of a replica.
#[derive(Debug, PartialEq, Eq)]
struct Circumstances {
    leadership: Leadership,
    own: Member,
    members: Members,
    is_trusted: bool,
    is_sealed: bool,
    has_data: bool,
    levels: (u32, u32),
    regions: Arc<[Region]>,
    nodes: Arc<[Node]>,
}

impl Circumstances {
    fn of(shard: &Shard) -> Self {
        let (topology, leadership) = (shard.topology(), *shard.group().leadership().borrow());
        Self {
            leadership,
            own: shard.own_member(),
            members: shard.store().members(),
            is_trusted: shard.trust().is_trusted(),
            is_sealed: shard.is_sealed(),
            has_data: shard.has_data(),
            levels: (topology.levels.of(topology.region), topology.written_level()),
            regions: topology.regions(),
            nodes: topology.nodes(),
        }
    }
}

impl DirtyNamespaces {
    /// The settled namespaces that a pass looks at.
    pub const RECHECKS: usize = 32;
    /// Those that the catalog does not list. They are rechecked in every pass.
    pub const UNLISTED: [NamespaceId; 3] =
        [NamespaceId::CATALOG, NamespaceId::DEFAULT, NamespaceId::ACCESS];

    /// For a loop that also looks at a namespace when it is written.
    pub fn with_data() -> Self {
        Self { follows_data: true, ..Self::default() }
    }

    /// The namespaces that have changed in the catalog or in these replicas since the last call.
    pub fn changed(&mut self, replicas: &[Shard]) -> BTreeSet<NamespaceId> {
        let Some(policies) = replicas.first().map(|it| &it.topology().policies) else {
            return BTreeSet::new();
        };
        let mut lists = vec![policies.changed(&mut self.catalog)];
        for shard in replicas {
            let (seen, store) = (self.replicas.entry(shard.id()).or_default(), shard.store());
            let earlier = seen.circumstances.replace(Circumstances::of(shard));
            let recorded = store.changed_policies(&mut seen.policies);
            lists.push(recorded.filter(|_| earlier == seen.circumstances));
            if self.follows_data {
                lists.push(store.changed_data(&mut seen.data));
            }
        }
        if replicas.len() < self.replicas.len() {
            self.replicas.retain(|&id, _| replicas.iter().any(|it| it.id() == id));
            lists.push(None);
        }
        let earlier = std::mem::replace(&mut self.listed, policies.current());
        let changed: BTreeSet<_> = if lists.contains(&None) {
            self.is_restarted = true;
            let views = [&earlier, &self.listed].into_iter();
            let listed = views.flat_map(|it| it.created.keys().chain(it.deleted.keys())).copied();
            let stored = replicas.iter().flat_map(|it| it.store().active_namespaces());
            listed.chain(stored).chain(Self::UNLISTED).collect()
        } else {
            lists.into_iter().flatten().flatten().collect()
        };
        self.unsettled.extend(&changed);
        changed
    }

    /// The namespaces of a pass: those that are not settled, and the next few to recheck.
    pub fn due(&mut self, replicas: &[Shard]) -> BTreeSet<NamespaceId> {
        self.changed(replicas);
        self.unsettled_and_rechecks()
    }

    /// Like [`due`](Self::due), for a loop that has just called [`changed`](Self::changed).
    pub fn unsettled_and_rechecks(&mut self) -> BTreeSet<NamespaceId> {
        let (PolicyView { created, deleted, .. }, first) =
            (&*self.listed, NamespaceId(self.next_recheck));
        let later = created.keys_in(first..).take(Self::RECHECKS + 1);
        let mut rechecks: Vec<_> =
            later.chain(deleted.keys_in(first..).take(Self::RECHECKS + 1)).copied().collect();
        rechecks.sort_unstable();
        self.is_restarted |= self.next_recheck == 0;
        self.next_recheck = rechecks.get(Self::RECHECKS).map_or(0, |next| next.0);
        rechecks.truncate(Self::RECHECKS);
        self.unsettled.extend(rechecks.into_iter().chain(Self::UNLISTED));
        self.unsettled.clone()
    }

    /// Whether all namespaces have become due, or a round of rechecks has begun, since the last call.
    pub const fn take_restart(&mut self) -> bool {
        std::mem::replace(&mut self.is_restarted, false)
    }

    /// Makes namespaces due, for a reason that only the loop knows.
    pub fn add(&mut self, namespaces: impl IntoIterator<Item = NamespaceId>) {
        self.unsettled.extend(namespaces);
    }

    /// The same for all.
    pub fn add_all(&mut self) {
        self.catalog = Cursor::default();
    }

    /// States that the loop has nothing to do for a namespace until it changes.
    pub fn settle(&mut self, namespace: NamespaceId) {
        self.unsettled.remove(&namespace);
    }

    /// Settles all due namespaces but these.
    pub fn settle_except(&mut self, mut is_unsettled: impl FnMut(NamespaceId) -> bool) {
        self.unsettled.retain(|&id| is_unsettled(id));
    }
}
