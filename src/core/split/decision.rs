//! The decision to split, on which regions agree without a common log.
//!
//! Any region may begin, extend or cancel a split. Decisions [join](SplitDecision::join) in any order.
//!
//! Invariants:
//! * `fixed <= count <= peak`, and only `count` can fall.
//! * A region raises `fixed` before it seals a shard. So a seal outlasts a concurrent cancellation.

use super::ShardTree;
use crate::id::ShardId;

/// How many shards all regions should have. It stays when they have split.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SplitDecision {
    pub tree: ShardTree,
    /// The wanted number of shards.
    pub count: u16,
    /// The number to which a cancellation lowers that.
    pub fixed: u16,
    /// The highest number that was ever wanted.
    pub peak: u16,
    /// Rises with a cancellation, and with the next split. The count of the higher round wins.
    pub round: u32,
}

impl SplitDecision {
    /// A decision that cannot be cancelled.
    pub const fn fixed_at(tree: ShardTree, count: u16) -> Self {
        Self { tree, count, fixed: count, peak: count, round: 0 }
    }

    /// That of a cluster which has never split.
    pub const fn initial(tree: ShardTree) -> Self {
        Self::fixed_at(tree, tree.founding())
    }

    /// Whether the last split was cancelled, wholly or in part.
    pub const fn is_cancelled(&self) -> bool {
        Self::cancels(self.round)
    }

    /// Whether a cancellation has begun this round.
    pub const fn cancels(round: u32) -> bool {
        round % 2 == 1
    }

    /// Whether the tree has its numbers, and they are in order.
    pub fn is_valid(&self) -> bool {
        let counts = [self.fixed, self.count, self.peak];
        counts.is_sorted() && counts.iter().all(|count| self.tree.counts().any(|it| it == *count))
    }

    /// The decision that includes both.
    #[must_use]
    pub fn join(self, other: Self) -> Self {
        let (round, count) = (self.round, self.count).max((other.round, other.count));
        let (fixed, peak) = (self.fixed.max(other.fixed), self.peak.max(other.peak));
        Self { tree: self.tree, count: count.max(fixed), fixed, peak, round }
    }

    pub fn includes(self, other: Self) -> bool {
        self.join(other) == self
    }

    /// Wants at least `count` shards.
    #[must_use]
    pub fn raised_to(self, count: u16) -> Self {
        if count <= self.count {
            return self;
        }
        let round = self.round.saturating_add(self.is_cancelled().into());
        self.join(Self { count, peak: count, round, ..self })
    }

    /// Gives up the doublings that are not fixed.
    #[must_use]
    pub fn cancelled(self) -> Self {
        if self.count == self.fixed {
            return self;
        }
        Self { count: self.fixed, round: self.round | 1, ..self }
    }

    /// Fixes the doubling in which a shard is sealed.
    #[must_use]
    pub fn allowing_seal(self, shard: ShardId) -> Self {
        let child = self.tree.children(shard).and_then(|[it, _]| self.tree.position(it));
        child.map_or(self, |it| self.join(Self::fixed_at(self.tree, it.count)))
    }

    pub fn allows_seal(self, shard: ShardId) -> bool {
        self.allowing_seal(shard) == self
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn initial() -> SplitDecision {
        SplitDecision::initial(ShardTree::new(3))
    }

    #[test]
    fn a_cancellation_keeps_the_doublings_with_a_seal_in_any_region() {
        let begun = initial().raised_to(24);
        let (cancelled, sealing) = (begun.cancelled(), begun.allowing_seal(ShardId(0)));
        assert!(!begun.allows_seal(ShardId(0)) && sealing.allows_seal(ShardId(2)));
        assert!(!sealing.allows_seal(ShardId(3)));
        let counts = [begun.join(cancelled), sealing.join(cancelled), sealing.cancelled()];
        assert_eq!(
            counts.map(|it| (it.count, it.is_cancelled())),
            [(3, true), (6, true), (6, true)]
        );
        let next = cancelled.raised_to(12).join(begun).join(cancelled);
        assert_eq!((next.count, next.is_cancelled()), (12, false));
    }

    proptest! {
        #[test]
        fn regions_agree_and_keep_their_seals(steps in prop::collection::vec((0..3usize, 0..4u8, 0..9u16), 0..40)) {
            let (mut regions, mut sealed) = ([initial(); 3], Vec::new());
            for (at, kind, number) in steps {
                let (own, shard) = (regions[at], ShardId(number));
                regions[at] = match kind {
                    0 => own.raised_to(3 << (number % 4)),
                    1 => own.cancelled(),
                    2 => own.join(regions[usize::from(number % 3)]),
                    _ => {
                        sealed.push(shard);
                        own.allowing_seal(shard)
                    }
                };
                prop_assert!(regions[at].is_valid() && regions[at].includes(own));
            }
            let [a, b, c] = regions;
            let agreed = a.join(b).join(c);
            prop_assert_eq!([c.join(b).join(a), b.join(a.join(c))], [agreed; 2]);
            prop_assert!(sealed.iter().all(|&it| agreed.cancelled().allows_seal(it)));
        }
    }
}
