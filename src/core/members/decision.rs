//! The membership decisions that an operator may take.
//!
//! Decisions can be taken in any active region, because the region to be fenced may be the
//! catalog's home. Only the home assigns numbers to new regions.
//!
//! Not here: writing the decision to the catalog, which replicates it to every region
//! (`tombolo-control`).

use super::{Member, MemberState, RESTORED_INCARNATION_MIN};
use crate::{address::is_address, catalog::Region, id::RegionId};

/// Maximum length of a region's name.
const NAME_BYTES_MAX: usize = 32;
/// In certificates, the names of users are below it.
const RESERVED_NAME: &str = "user";

/// An operator's decision on a region.
#[derive(Clone, Debug)]
pub enum Decision {
    /// Adds a new region, or readmits a fenced one.
    Add {
        /// The region's number; 0 to keep its present one.
        number: u32,
        /// The region's nodes; empty to keep the present ones.
        link_addresses: Vec<String>,
    },
    /// Excludes the region until it is added again.
    Fence,
    /// Excludes the region permanently.
    Remove,
    /// Starts a new incarnation of a region whose data may be outdated.
    Recover,
}

/// The reason a decision cannot be taken.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecisionError {
    #[error("there is no region `{0}`")]
    NoRegion(String),
    #[error("run this in region `{0}`, the catalog's home")]
    NotCatalogHome(String),
    #[error("region `{0}` is still copying data, and only one region can do so at a time")]
    Busy(String),
    #[error("{0}")]
    Invalid(String),
}

fn invalid<T>(text: String) -> Result<T, DecisionError> {
    Err(DecisionError::Invalid(text))
}

/// The regions, as recorded in the region where the operator decides.
#[derive(Clone, Copy, Debug)]
pub struct Cluster<'a> {
    pub regions: &'a [Region],
    /// The region where the operator decides.
    pub local: RegionId,
    /// The region that assigns numbers to new regions.
    pub catalog_home: RegionId,
}

impl Cluster<'_> {
    /// The region after the decision, and its new membership; `None` if the decision changes
    /// nothing.
    pub fn decide(
        &self,
        name: &str,
        decision: &Decision,
    ) -> Result<Option<(Region, Member)>, DecisionError> {
        let known = self.regions.iter().find(|region| region.name == name);
        let region = || known.ok_or_else(|| DecisionError::NoRegion(name.to_owned()));
        let member = match decision {
            Decision::Add { number, link_addresses } => {
                return self.add(name, known, *number, link_addresses);
            }
            Decision::Fence => self.end(region()?, MemberState::Fenced)?,
            Decision::Remove => self.end(region()?, MemberState::Removed)?,
            Decision::Recover => self.recover(region()?)?,
        };
        Ok(known.cloned().zip(member))
    }

    fn add(
        &self,
        name: &str,
        known: Option<&Region>,
        number: u32,
        link_addresses: &[String],
    ) -> Result<Option<(Region, Member)>, DecisionError> {
        let present = known.map(Region::member);
        let member = match present {
            None if self.local != self.catalog_home => {
                let home = self.regions.iter().find(|region| region.id == self.catalog_home);
                let home = home.map_or(self.catalog_home.to_string(), |home| home.name.clone());
                return Err(DecisionError::NotCatalogHome(home));
            }
            None => Member { incarnation: 1, state: MemberState::Joining },
            Some(Member { incarnation, state: MemberState::Fenced }) => Member {
                incarnation: self.readmitted(name, incarnation),
                state: MemberState::Joining,
            },
            Some(member @ Member { state: MemberState::Joining, .. }) => member,
            Some(Member { state: MemberState::Removed, .. }) => {
                return invalid(format!(
                    "region `{name}` was removed; names and numbers are never reused"
                ));
            }
            Some(Member { state: MemberState::Regressed, .. }) => {
                return invalid(format!(
                    "region `{name}` is already a member, and has lost data; run `tombolo ctl region \
                     recover {name}`"
                ));
            }
            Some(_) => return invalid(format!("region `{name}` is already a member")),
        };
        self.check_no_other_joins(name)?;
        let id = match known {
            Some(region) if number == 0 || number == u32::from(region.id.0) => region.id,
            Some(region) => return invalid(format!("region `{name}` has number {}", region.id)),
            None => self.new_number(name, number)?,
        };
        let link_addresses = match known {
            Some(region) if link_addresses.is_empty() => region.link_addresses.clone(),
            Some(_) | None => checked_addresses(link_addresses)?,
        };
        if present == Some(member) && known.is_some_and(|it| it.link_addresses == link_addresses) {
            return Ok(None);
        }
        Ok(Some((Region::new(id, name.to_owned(), link_addresses), member)))
    }

    /// The incarnation in which a fenced region returns. Each deciding region chooses another one. If two
    /// admitted the same, it would copy from both, and bring the writes of one to the other even after
    /// that has fenced it.
    fn readmitted(&self, name: &str, incarnation: u32) -> u32 {
        let deciders = self.regions.iter().filter(|it| it.name != name);
        let mut skipped = deciders.clone().filter(|it| it.id < self.local).count();
        // A fenced region may have recovered it, which always begins the following incarnation.
        if deciders.clone().any(|it| it.member().state.is_excluded()) {
            skipped += deciders.count();
        }
        let next = following(incarnation);
        // It must not come to pass for a region that has restored a backup.
        if (RESTORED_INCARNATION_MIN / 2..RESTORED_INCARNATION_MIN).contains(&next) {
            return next;
        }
        (0..skipped).fold(next, |next, _| following(next))
    }

    fn new_number(&self, name: &str, number: u32) -> Result<RegionId, DecisionError> {
        let legal = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
        if name.is_empty() || name.len() > NAME_BYTES_MAX || !name.bytes().all(legal) {
            return invalid(format!(
                "invalid region name `{name}`: expected 1 to {NAME_BYTES_MAX} of a-z, 0-9 and `-`"
            ));
        }
        if name == RESERVED_NAME {
            return invalid(format!(
                "a region cannot be named `{name}`, because certificates use that name"
            ));
        }
        let Some(id) = u16::try_from(number).ok().filter(|&number| number > 0).map(RegionId) else {
            return invalid(format!("invalid region number {number}: expected 1 to 65535"));
        };
        match self.regions.iter().find(|region| region.id == id) {
            Some(other) => invalid(format!("number {id} belongs to region `{}`", other.name)),
            None => Ok(id),
        }
    }

    /// Under earlier releases, two regions that join at once wait for each other.
    fn check_no_other_joins(&self, name: &str) -> Result<(), DecisionError> {
        let joins = |region: &&Region| region.name != name && region.member().state.is_joining();
        match self.regions.iter().find(joins) {
            Some(other) => Err(DecisionError::Busy(other.name.clone())),
            None => Ok(()),
        }
    }

    /// Fences or removes a region.
    fn end(&self, region: &Region, state: MemberState) -> Result<Option<Member>, DecisionError> {
        let name = &region.name;
        if region.id == self.local {
            return invalid(format!("run this in a region other than `{name}`"));
        }
        if state == MemberState::Removed && region.id == self.catalog_home {
            return invalid(format!(
                "region `{name}` is the catalog's home; first run `tombolo ctl region move-catalog` \
                 in another region"
            ));
        }
        let present = region.member();
        Ok(Some(Member { state, ..present }).filter(|member| present < *member))
    }

    fn recover(&self, region: &Region) -> Result<Option<Member>, DecisionError> {
        let name = &region.name;
        let is_peer = |it: &Region| it.id != self.local && !it.member().state.is_excluded();
        if region.id == self.local && self.regions.iter().any(is_peer) {
            return invalid(format!("run this in a region other than `{name}`"));
        }
        let Member { incarnation, state } = region.member();
        match state {
            MemberState::Active => self.check_no_other_joins(name)?,
            // A joining region may be waiting for it, and the two then copy from each other.
            MemberState::Regressed => {}
            MemberState::Joining | MemberState::Recovering => return Ok(None),
            MemberState::Fenced => {
                return invalid(format!(
                    "region `{name}` is fenced; readmit it with `tombolo ctl region add`"
                ));
            }
            MemberState::Removed => {
                return invalid(format!("region `{name}` was removed permanently"));
            }
        }
        Ok(Some(Member { incarnation: following(incarnation), state: MemberState::Recovering }))
    }
}

/// The incarnation in which a region returns. The one before it may be that of a backup, which the
/// region has restored while it was waiting for the decision.
pub const fn following(incarnation: u32) -> u32 {
    incarnation + 2
}

/// The incarnation that has ended when a region returns in this one.
pub(super) const fn preceding(incarnation: u32) -> u32 {
    incarnation.saturating_sub(2)
}

fn checked_addresses(addresses: &[String]) -> Result<Vec<String>, DecisionError> {
    match addresses.iter().find(|address| !is_address(address, 1)) {
        Some(wrong) => invalid(format!("invalid link address `{wrong}`: expected HOST:PORT")),
        None if addresses.is_empty() => {
            invalid("a new region needs at least one link address".to_owned())
        }
        None => Ok(addresses.to_vec()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::members::tests::member;

    const HOME: RegionId = RegionId(1);
    const OTHER: RegionId = RegionId(2);

    fn region(id: RegionId, name: &str, decided: Option<Member>) -> Region {
        Region { decided, ..Region::new(id, name.to_owned(), vec![format!("{name}:7103")]) }
    }

    /// Decides in `us`, the catalog's home. The membership of `eu` is `other`.
    fn decide(
        name: &str,
        other: Member,
        decision: &Decision,
    ) -> Result<Option<Member>, DecisionError> {
        let regions = [region(HOME, "us", None), region(OTHER, "eu", Some(other))];
        let cluster = Cluster { regions: &regions, local: HOME, catalog_home: HOME };
        Ok(cluster.decide(name, decision)?.map(|(_, member)| member))
    }

    fn add(number: u32, addresses: &[&str]) -> Decision {
        let link_addresses = addresses.iter().map(ToString::to_string).collect();
        Decision::Add { number, link_addresses }
    }

    #[test]
    fn a_fenced_region_returns_in_a_new_incarnation_and_a_removed_one_never_returns() {
        use MemberState::{Active, Fenced, Joining, Recovering, Removed};
        let eu = |state, decision| decide("eu", member(2, state), &decision);
        assert_eq!(eu(Active, Decision::Fence), Ok(Some(member(2, Fenced))));
        assert_eq!(eu(Fenced, Decision::Fence), Ok(None));
        assert_eq!(eu(Fenced, add(0, &[])), Ok(Some(member(4, Joining))));
        assert_eq!(eu(Joining, add(0, &[])), Ok(None));
        assert_eq!(eu(Joining, add(0, &["eu:1"])), Ok(Some(member(2, Joining))), "new address");
        assert_eq!(eu(Active, Decision::Recover), Ok(Some(member(4, Recovering))));
        assert_eq!(eu(Fenced, Decision::Remove), Ok(Some(member(2, Removed))));
        for (state, decision) in [
            (Active, add(0, &[])),
            (Removed, add(0, &[])),
            (Removed, Decision::Recover),
            (Fenced, Decision::Recover),
        ] {
            assert!(matches!(eu(state, decision), Err(DecisionError::Invalid(_))), "{state:?}");
        }
    }

    #[test]
    fn two_regions_do_not_readmit_a_third_in_the_same_incarnation() {
        let (ap, fenced) = (RegionId(3), Some(member(1, MemberState::Fenced)));
        let regions =
            [region(HOME, "us", None), region(OTHER, "eu", fenced), region(ap, "ap", None)];
        let incarnation = |local| {
            let cluster = Cluster { regions: &regions, local, catalog_home: HOME };
            cluster.decide("eu", &add(0, &[])).unwrap().unwrap().1.incarnation
        };
        assert_eq!([HOME, ap].map(incarnation), [3, 5]);
        let regions = [regions[0].clone(), regions[1].clone(), region(ap, "ap", fenced)];
        let alone = Cluster { regions: &regions, local: HOME, catalog_home: HOME };
        assert_eq!(alone.decide("eu", &add(0, &[])).unwrap().unwrap().1.incarnation, 7);
    }

    #[test]
    fn regions_join_one_at_a_time_with_unique_numbers() {
        let ap = |eu, number, addresses: &[&str]| decide("ap", eu, &add(number, addresses));
        let first = member(1, MemberState::Joining);
        assert_eq!(ap(Member::default(), 3, &["ap:7103"]), Ok(Some(first)));
        let busy = Err(DecisionError::Busy("eu".to_owned()));
        assert_eq!(ap(first, 3, &["ap:7103"]), busy);
        for (number, addresses) in [(0, &["ap:1"][..]), (2, &["ap:1"]), (3, &[]), (3, &["ap"])] {
            let rejected = ap(Member::default(), number, addresses);
            assert!(matches!(rejected, Err(DecisionError::Invalid(_))), "{number} {addresses:?}");
        }
    }

    #[test]
    fn a_region_cannot_fence_itself_and_only_the_catalogs_home_adds_new_regions() {
        let regions = [region(HOME, "us", None), region(OTHER, "eu", None)];
        let eu = Cluster { regions: &regions, local: OTHER, catalog_home: HOME };
        for decision in [Decision::Fence, Decision::Remove, Decision::Recover] {
            let rejected = eu.decide("eu", &decision);
            assert!(matches!(rejected, Err(DecisionError::Invalid(_))), "{decision:?}");
        }
        let rejected = eu.decide("ap", &add(3, &["ap:7103"]));
        assert_eq!(rejected, Err(DecisionError::NotCatalogHome("us".to_owned())));
        assert!(matches!(eu.decide("us", &Decision::Remove), Err(DecisionError::Invalid(_))));
        assert!(matches!(eu.decide("us", &Decision::Fence), Ok(Some(_))));
        let alone = Cluster { regions: &regions[1..], ..eu };
        assert!(matches!(alone.decide("eu", &Decision::Recover), Ok(Some(_))));
    }
}
