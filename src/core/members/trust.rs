//! What the shards of one region conclude from each other's memberships.
//!
//! A disk image is of a whole region, but only the shards that have lost writes notice its age. The
//! policies, grants and proofs of the others are just as old.

use super::{Member, MemberState};

impl Member {
    /// A shard's own membership, if it has recorded `self`, and another shard of its region `sibling`.
    #[must_use]
    pub fn beside(self, sibling: Self) -> Self {
        let is_covered = sibling.state == MemberState::Regressed
            && self.incarnation <= sibling.incarnation
            && !self.state.is_joining();
        if is_covered { Self { state: sibling.state, ..self } } else { self }
    }

    /// The one among the own memberships of a region's shards that the others must heed: the newest,
    /// except that a fence does not end a regression.
    pub fn foremost(shards: impl Iterator<Item = Self>) -> Option<Self> {
        shards.max_by_key(|it| (it.incarnation, it.state == MemberState::Regressed, it.state))
    }

    /// The membership because of which an active shard must not write: another shard of its region
    /// already knows that this incarnation has regressed or ended.
    pub fn outdated_by(self, sibling: Self) -> Option<Self> {
        let state = match sibling.state {
            MemberState::Active => MemberState::Recovering,
            state => state,
        };
        (self.state == MemberState::Active && self < sibling).then_some(Self { state, ..sibling })
    }

    /// The catalog's new entry for a region that says that it has regressed in `incarnation`. `self` is
    /// the entry from before the region was asked, so that an old answer cannot undo a recovery.
    pub fn regressed_in(self, incarnation: u32) -> Option<Self> {
        let is_news = match self.state {
            MemberState::Active => incarnation <= self.incarnation,
            // The regression of an earlier incarnation ends with the decision that is under way.
            MemberState::Joining | MemberState::Recovering => incarnation == self.incarnation,
            MemberState::Regressed | MemberState::Fenced | MemberState::Removed => false,
        };
        is_news.then_some(Self { state: MemberState::Regressed, ..self })
    }
}

#[cfg(test)]
mod tests {
    use crate::members::{
        Member,
        MemberState::{Active, Fenced, Recovering, Regressed},
        tests::member,
    };

    #[test]
    fn a_regression_covers_the_shards_that_are_not_recovered() {
        let regressed = member(1, Regressed);
        let shards = [member(1, Active), regressed, member(1, Fenced)];
        assert_eq!(Member::foremost(shards.into_iter()), Some(regressed));
        assert_eq!(shards.map(|it| it.beside(regressed)), [regressed; 3]);
        for other in [member(3, Recovering), member(3, Active)] {
            assert_eq!((other.beside(regressed), other.outdated_by(regressed)), (other, None));
        }
    }

    #[test]
    fn a_shard_stops_writing_when_another_has_begun_a_new_incarnation() {
        let (old, new) = (member(1, Active), member(3, Active));
        assert_eq!((old.beside(new), old.outdated_by(new)), (old, Some(member(3, Recovering))));
        assert_eq!([new.outdated_by(old), new.outdated_by(new)], [None, None]);
    }

    #[test]
    fn a_region_is_listed_as_regressed_unless_its_recovery_is_under_way() {
        assert_eq!(member(3, Active).regressed_in(1), Some(member(3, Regressed)));
        assert_eq!(member(1, Active).regressed_in(3), None, "the catalog is behind");
        assert_eq!(member(3, Recovering).regressed_in(1), None);
        assert_eq!(member(3, Recovering).regressed_in(3), Some(member(3, Regressed)));
    }
}
