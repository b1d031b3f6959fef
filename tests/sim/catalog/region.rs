//! A region's copy of the catalog, and the checks of each entry that it applies.

use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

use tombolo_core::{
    Actor, Dot, Member, MemberState, Members, RegionId, VersionVector,
    catalog::{self, Candidate, NumberRange, Numbering, Succession, Tenure},
    members::{CopySources, joins_beside},
    policy::Version,
    reports::Reports,
};

use crate::{invariant::Invariant, oracle::Finding};

/// The number of each region. Its name is its index.
pub(super) const NUMBERS: [u16; 6] = [1, 2, 3, 4, 4, 5];
pub(super) const FOUNDERS: usize = 3;

pub(super) const fn id_of(at: usize) -> RegionId {
    RegionId(NUMBERS[at])
}

/// One commit.
#[derive(Clone, Debug)]
pub(super) enum Entry {
    Member(usize, Member),
    Tenure(Tenure, Option<NumberRange>),
    /// Its name, and the range that ends with its number.
    Namespace(u8, NumberRange),
    Version(Box<Version>),
    NewRegion(usize, Member),
}

#[derive(Debug)]
pub(super) struct Written {
    pub(super) dot: Dot,
    pub(super) seen: VersionVector,
    pub(super) entry: Entry,
}

/// What a region has on its disks.
#[derive(Clone, Debug, Default)]
pub(super) struct Disk {
    pub(super) log: Vec<Rc<Written>>,
    pub(super) frontier: VersionVector,
    /// As the shard has recorded them.
    pub(super) members: Members,
    pub(super) closed: BTreeSet<Actor>,
    /// The regions that have joined.
    pub(super) added: BTreeSet<usize>,
    pub(super) tenures: BTreeMap<(u32, RegionId), (Tenure, Dot)>,
    pub(super) names: BTreeSet<u8>,
    pub(super) numbering: Numbering,
    pub(super) version: Option<Version>,
    assigner: Option<Actor>,
    /// The last change of a home.
    changed: Option<Dot>,
    /// While a region joins, it may copy two histories. It must then start over before it serves anybody.
    pub(super) finding: Option<Finding>,
}

/// What a restart loses.
#[derive(Debug, Default)]
pub(super) struct Memory {
    pub(super) reports: Reports,
    pub(super) copied: CopySources,
    pub(super) is_range_confirmed: bool,
    /// A planned change, with the ranks that must be absent.
    pub(super) planned: Option<(Entry, Vec<(u32, RegionId)>)>,
}

#[derive(Debug)]
pub(super) struct Region {
    pub(super) id: RegionId,
    pub(super) configured: RegionId,
    pub(super) disk: Disk,
    pub(super) memory: Memory,
    pub(super) image: Option<Disk>,
    /// Whether it has lost writes that all others have, so that every handshake fails.
    pub(super) is_rewound: bool,
}

impl Region {
    pub(super) fn new(at: usize) -> Self {
        let (id, mut disk, memory) = (id_of(at), Disk::default(), Memory::default());
        if FOUNDERS <= at {
            disk.members.record(id, Member { incarnation: 1, state: MemberState::Joining });
        }
        Self { id, configured: id_of(0), disk, memory, image: None, is_rewound: false }
    }

    pub(super) fn member(&self) -> Member {
        self.disk.members.get(self.id)
    }

    pub(super) fn actor(&self) -> Actor {
        self.disk.members.actor(self.id)
    }

    pub(super) fn is_active(&self) -> bool {
        self.member().state == MemberState::Active
    }

    /// Whether it joins, and lacks only copies from other joining regions.
    pub(super) fn awaits_only_joining(&self) -> bool {
        let (own, members, copied) = (self.member(), &self.disk.members, &self.memory.copied);
        let established =
            self.others().into_iter().filter(|&it| !joins_beside(members, members.actor(it)));
        own.state.is_joining() && !copied.is_empty() && copied.is_enough(own, members, established)
    }

    pub(super) fn known(&self) -> impl Iterator<Item = usize> {
        (0..FOUNDERS).chain(self.disk.added.iter().copied())
    }

    pub(super) fn others(&self) -> BTreeSet<RegionId> {
        self.known().map(id_of).filter(|&it| it != self.id).collect()
    }

    pub(super) fn regions(&self) -> Vec<catalog::Region> {
        let entry = |at: usize| catalog::Region {
            decided: self.disk.members.recorded(id_of(at)),
            ..catalog::Region::new(id_of(at), at.to_string(), Vec::new())
        };
        self.known().map(entry).collect()
    }

    pub(super) fn succession(&self) -> Succession {
        let founder = self.disk.assigner.unwrap_or(Actor { region: id_of(0), incarnation: 1 });
        Succession::new(self.disk.tenures.values().map(|it| it.0), founder)
    }

    pub(super) fn home(&self) -> RegionId {
        self.succession().chosen(&self.regions()).unwrap_or(self.configured)
    }

    pub(super) fn candidate(&self) -> Candidate {
        let (succession, members) = (self.succession(), self.disk.members.clone());
        Candidate { succession, local: self.actor(), others: self.others(), members }
    }

    pub(super) fn write(&mut self, entry: Entry) -> Result<(), Finding> {
        let (actor, seen) = (self.actor(), self.disk.frontier.clone());
        self.apply(Rc::new(Written { dot: Dot { actor, seq: seen.get(actor) + 1 }, seen, entry }))
    }

    pub(super) fn apply(&mut self, written: Rc<Written>) -> Result<(), Finding> {
        self.disk.finding = self.disk.finding.take().or(self.check(&written).err());
        if let Some(finding) = self.disk.finding.clone().filter(|_| self.is_active()) {
            return Err(finding);
        }
        let (disk, dot) = (&mut self.disk, written.dot);
        match written.entry {
            Entry::Member(at, member) | Entry::NewRegion(at, member) => {
                disk.added.extend(Some(at).filter(|&at| FOUNDERS <= at));
                let decided = [(id_of(at), member)].into_iter().collect();
                for (id, member) in disk.members.updates_from(&decided, self.id, false).iter() {
                    disk.members.record(id, member);
                }
            }
            Entry::Tenure(tenure, range) => {
                disk.tenures.insert(tenure.rank(), (tenure, dot));
                disk.numbering.0.extend(range);
            }
            Entry::Namespace(name, range) => {
                disk.names.insert(name);
                disk.numbering.0.retain(|it| it.first != range.first);
                disk.numbering.0.push(range);
                if range.catalog_key() == catalog::NEXT_ID_KEY {
                    disk.assigner = Some(dot.actor);
                }
            }
            Entry::Version(ref version) => disk.version = Some(Version::clone(version)),
        }
        disk.frontier.add(dot);
        disk.log.push(written);
        Ok(())
    }

    fn check(&mut self, Written { dot, seen, entry }: &Written) -> Result<(), Finding> {
        let (id, disk) = (self.id, &self.disk);
        let is_taken = match entry {
            Entry::Member(..) | Entry::Tenure(..) => return Ok(()),
            Entry::Namespace(name, _) => disk.names.contains(name),
            Entry::Version(new) => disk.version.as_ref().is_some_and(|it| new.number <= it.number),
            Entry::NewRegion(at, _) => self.known().any(|it| id_of(it) == id_of(*at)),
        };
        if let Some(last) = self.disk.changed.replace(*dot).filter(|&it| !seen.covers(it)) {
            let text = format!("region {id} has the concurrent changes {last} and {dot}");
            return Err((Invariant::OneCatalogHome, text));
        }
        if is_taken {
            return Err((Invariant::UniqueNumbers, format!("region {id} gets a second {entry:?}")));
        }
        Ok(())
    }
}
