//! How the catalog passes from one home to the next.
//!
//! A region writes a claim, which stops every region that receives it. It opens its tenure when its
//! predecessors have received the claim, and it has all that they had by then. If a predecessor is fenced
//! or has lost its data, any region may have its last changes, so all of them must answer.
//!
//! Invariant: in an active region's catalog, each change of a home has seen all earlier ones.
//!
//! Not here: the commits, and the setting `catalog.home` of other nodes (`tombolo-control`).

use std::collections::BTreeSet;

use super::{Region, Tenure};
use crate::{
    id::{Actor, Dot, RegionId},
    members::{MemberState, Members},
    reports::Report,
    vector::VersionVector,
};

/// The incarnations that a region can pass through beside a fenced home without meeting later ones.
const INCARNATIONS_PER_TAKEOVER: u32 = 8;
/// Keeps first incarnations far below those of restored regions.
const TAKEOVERS_MAX: u32 = 32;

/// The tenures in one version of the catalog.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Succession {
    /// The last tenure that has opened.
    opened: Tenure,
    /// The later ones, in order of their ranks.
    claims: Vec<Tenure>,
    is_stored: bool,
    takeovers: u32,
}

impl Succession {
    /// Until a stored tenure has opened, the home is `founder`: the actor that has last assigned the
    /// number of a namespace, or else the region with the lowest number.
    pub fn new(stored: impl IntoIterator<Item = Tenure>, founder: Actor) -> Self {
        let mut claims = Vec::from_iter(stored);
        claims.sort_by_key(Tenure::rank);
        let takeovers = claims.iter().map(|it| u32::from(it.is_forced)).sum();
        let stored = claims.iter().rfind(|it| it.is_open).copied();
        let opened = stored.unwrap_or(Tenure { is_open: true, ..new_tenure(0, founder) });
        claims.retain(|it| opened.rank() < it.rank());
        Self { opened, claims, is_stored: stored.is_some(), takeovers }
    }

    pub fn latest(&self) -> Tenure {
        self.claims.last().copied().unwrap_or(self.opened)
    }

    /// The home that an operator's command has chosen, unless it is no longer in the cluster.
    pub fn chosen(&self, regions: &[Region]) -> Option<RegionId> {
        let Tenure { home, is_chosen, .. } = self.latest();
        let region = regions.iter().find(|it| is_chosen && it.id == home.region)?;
        (region.member().state != MemberState::Removed).then_some(region.id)
    }

    /// Whether a region may change namespaces, policies and labels, and add regions.
    pub fn is_held_by(&self, local: Actor) -> bool {
        self.claims.is_empty() && self.opened.home == local
    }

    /// The ranks of which one exists as soon as any later claim has arrived. A commit checks them.
    pub fn next_ranks(&self, regions: &[Region]) -> Vec<(u32, RegionId)> {
        let latest @ (term, _) = self.latest().rank();
        let ranks = regions.iter().flat_map(|it| [(term, it.id), (term.saturating_add(1), it.id)]);
        ranks.filter(|&rank| rank.0 > 0 && latest < rank).collect()
    }

    /// The incarnation in which a new region begins. A fenced home may have added one with the same
    /// number, which must then start over.
    pub fn first_incarnation(&self) -> u32 {
        1 + INCARNATIONS_PER_TAKEOVER * self.takeovers.min(TAKEOVERS_MAX)
    }

    /// The tenures that may be open, as far as this catalog can tell.
    fn contenders(&self) -> impl Iterator<Item = &Tenure> {
        std::iter::once(&self.opened).chain(&self.claims)
    }
}

const fn new_tenure(term: u32, home: Actor) -> Tenure {
    Tenure { term, home, is_chosen: false, is_open: false, is_forced: false, is_ended: false }
}

/// An active region's view of the succession.
#[derive(Clone, Debug)]
pub struct Candidate {
    pub succession: Succession,
    pub local: Actor,
    /// The other regions, fenced and removed ones included.
    pub others: BTreeSet<RegionId>,
    /// As the catalog's shard has recorded them.
    pub members: Members,
}

/// What a region must do next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Duty {
    /// Write this entry.
    Write(Tenure),
    /// Write a [claim](Candidate::claim).
    Claim,
    /// Write the [opening](Candidate::opening) when no region is [awaited](Candidate::awaited).
    Open,
}

impl Candidate {
    /// `home` is the chosen region, or else the configured one.
    pub fn duty(&self, home: RegionId) -> Option<Duty> {
        let (succession, own) = (&self.succession, self.local.region);
        let latest = succession.latest();
        if latest.home.region != own
            && let Some(own) =
                succession.contenders().find(|it| it.home.region == own && !it.is_ended)
        {
            Some(Duty::Write(Tenure { is_ended: true, ..*own }))
        } else if home != own {
            None
        } else if latest.home != self.local {
            Some(Duty::Claim)
        } else if !latest.is_open {
            Some(Duty::Open)
        } else {
            // A region with a lower number may be added, and must not pass for the founder.
            (!succession.is_stored && own != RegionId(1)).then_some(Duty::Write(latest))
        }
    }

    /// This region's next tenure. A region that was chosen stays so in its next incarnation.
    pub fn claim(&self, is_chosen: bool) -> Tenure {
        let latest = self.succession.latest();
        let is_chosen = is_chosen || (latest.is_chosen && latest.home.region == self.local.region);
        Tenure { is_chosen, ..new_tenure(latest.term.saturating_add(1), self.local) }
    }

    /// The other region that must hand over the catalog first, or be fenced.
    pub fn predecessor(&self) -> Option<RegionId> {
        let mut regions = self.rivals().filter(|it| !it.is_ended).map(|it| it.home.region);
        regions.find(|region| self.others.contains(region))
    }

    /// The regions that must answer this region's claim. None must for an earlier incarnation of its own:
    /// it has since copied the catalog from all of them.
    pub fn witnesses(&self) -> BTreeSet<RegionId> {
        if self.rivals().all(|it| self.is_present(it.home)) {
            return self.rivals().map(|it| it.home.region).collect();
        }
        self.others.iter().copied().filter(|&it| !self.is_excluded(it)).collect()
    }

    /// The witnesses that may still have, or accept, a change that this region lacks. `claim` is the write
    /// of the claim, and `frontier` that of the catalog from before the succession was read.
    pub fn awaited(
        &self,
        claim: Dot,
        frontier: &VersionVector,
        reports: &[Report],
    ) -> BTreeSet<RegionId> {
        let excluded = self.members.excluded();
        let mut awaited = self.witnesses();
        for report in reports {
            let region = report.region.region;
            // The end of a tenure lets the others notice a former home that returns to an earlier disk image.
            let has_ended = self.rivals().all(|it| it.home.region != region || it.is_ended);
            if self.members.admits(report.region)
                && report.members.covers(&excluded)
                && report.frontier.covers(claim)
                && frontier.covers_all(&report.frontier)
                && has_ended
            {
                awaited.remove(&region);
            }
        }
        awaited
    }

    /// The entry that opens this region's claim.
    pub fn opening(&self) -> Tenure {
        let is_forced = self.rivals().any(|it| !it.is_ended && self.is_excluded(it.home.region));
        Tenure { is_open: true, is_forced, ..self.succession.latest() }
    }

    /// Whether a predecessor may have assigned numbers that never reach this region. The opening must
    /// then begin a [new range](super::Numbering::new_range).
    pub fn may_lack_numbers(&self) -> bool {
        self.succession.contenders().any(|it| !self.is_present(it.home))
    }

    fn rivals(&self) -> impl Iterator<Item = &Tenure> {
        self.succession.contenders().filter(|it| it.home.region != self.local.region)
    }

    fn is_present(&self, actor: Actor) -> bool {
        actor == self.local || (self.others.contains(&actor.region) && self.members.admits(actor))
    }

    fn is_excluded(&self, region: RegionId) -> bool {
        self.members.get(region).state.is_excluded()
    }
}
