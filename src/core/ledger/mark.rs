//! Marks: what people have decided about entries of the ledger, and how those of regions merge.

use xxhash_rust::xxh3::xxh3_64;

use super::LedgerId;
use crate::{
    codec::{Codec, Writer, fields, variants},
    hlc::HybridTime,
};

/// What was decided about a dropped value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReviewOutcome {
    /// The key stayed as it was.
    Kept,
    /// The dropped value was written again.
    Restored,
    /// Something else was written in view of it.
    Merged,
}

variants!(ReviewOutcome { 0 = Kept, 1 = Restored, 2 = Merged });

/// A decision about an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Review {
    pub outcome: ReviewOutcome,
    /// By the leader's clock.
    pub time: HybridTime,
}

fields!(Review { outcome, time });

/// The state of an entry's review. The default is that of a new entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Mark {
    /// How often a review was withdrawn.
    pub reopenings: u32,
    pub review: Option<Review>,
}

fields!(Mark { reopenings, review });

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MarkChange {
    /// Withdraws the review without a trace, below release level 3.
    Clear,
    /// A repeated review changes nothing, and keeping a value does not hide that it was restored or merged.
    Review(Review),
    /// Withdraws the review.
    Reopen,
    /// Takes the mark of another region if it ranks higher.
    Merge(Mark),
}

variants!(MarkChange { 0 = Clear, 1 = Review(review), 2 = Reopen, 3 = Merge(mark) });

impl Mark {
    #[must_use]
    pub fn after(self, change: MarkChange) -> Self {
        match change {
            MarkChange::Clear => Self { review: None, ..self },
            MarkChange::Review(new) => {
                let stays =
                    |old: &Review| [old.outcome, ReviewOutcome::Kept].contains(&new.outcome);
                Self { review: self.review.filter(stays).or(Some(new)), ..self }
            }
            MarkChange::Reopen if self.review.is_none() => self,
            MarkChange::Reopen => {
                Self { reopenings: self.reopenings.saturating_add(1), review: None }
            }
            MarkChange::Merge(other) => std::cmp::max_by_key(self, other, |it| it.rank()),
        }
    }

    /// A total order, so that all regions end with the same mark.
    fn rank(self) -> (u32, Option<(bool, HybridTime, ReviewOutcome)>) {
        let rank = |it: Review| (it.outcome != ReviewOutcome::Kept, it.time, it.outcome);
        (self.reopenings, self.review.map(rank))
    }

    /// The hash of an entry's mark; 0 for the default.
    pub fn digest(self, id: LedgerId) -> u64 {
        if self == Self::default() {
            return 0;
        }
        xxh3_64(&Writer::exact(|writer| (id, self).encode(writer)))
    }
}
