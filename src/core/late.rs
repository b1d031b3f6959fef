//! Late writes: those of a former home that the new one lacked when it took over.
//!
//! Most regions apply such a write before they can know that it is late. So a shard's leader later copies
//! it from the change log to the [annex](crate::annex), and garbage collection waits for that. An actor's
//! late writes have consecutive numbers, which tells how many of them a list lacks.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::{
    codec::fields,
    hlc::HybridTime,
    id::{Actor, Dot},
    policy::{Epoch, Homes},
    record::Sibling,
    vector::VersionVector,
};

/// An index forgets older takeovers, but not the writes that it has kept of them.
const TAKEOVERS_MAX: usize = 256;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LateWrite {
    pub key: Bytes,
    pub sibling: Sibling,
    /// When its retention began.
    pub kept_at: HybridTime,
}

impl LateWrite {
    /// Approximate length of the encoding.
    pub fn bytes(&self) -> u64 {
        (self.key.len() + self.sibling.content.bytes()) as u64
    }
}

/// One failover in one shard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Takeover {
    pub epoch: Epoch,
    /// What the new home had when it opened.
    pub cut: VersionVector,
    /// The homes of the epoch, if they are known.
    pub homes: Option<Homes>,
    /// For actors that have recorded the epoch: a number beyond which they have no late writes.
    pub ends: BTreeMap<Actor, u64>,
    /// Up to here, this shard has kept the late writes that it could find.
    pub examined: VersionVector,
}

impl Takeover {
    /// `user_key`: the key without the path of an element.
    pub fn is_late(&self, user_key: &[u8], sibling: &Sibling) -> bool {
        // The homes of other prefixes go on writing, every holder expires values, and a restated field of a
        // document is no change.
        sibling.epoch < self.epoch
            && !self.cut.covers(sibling.dot)
            && !sibling.content.is_expiry()
            && !sibling.content.is_restated()
            && self.homes.as_ref().is_none_or(|it| it.of(user_key) == Some(self.epoch.region()))
    }

    /// The last of an actor's first `count` writes that may be late.
    pub fn end(&self, actor: Actor, count: u64) -> u64 {
        self.ends.get(&actor).map_or(count, |&end| end.min(count))
    }

    /// If some of an actor's first `count` writes are not examined: the number after which they begin.
    pub fn unexamined(&self, actor: Actor, count: u64) -> Option<u64> {
        let done = self.cut.get(actor).max(self.examined.get(actor));
        (done < self.end(actor, count)).then_some(done)
    }
}

/// What a shard knows about the late writes of a namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LateIndex {
    pub takeovers: BTreeMap<Epoch, Takeover>,
    /// The annex may lack late writes up to here: they were not in the log, or were dropped again.
    pub lacking: VersionVector,
    /// The size of the kept writes.
    pub bytes: u64,
}

impl LateIndex {
    /// Adds a takeover, or what is new about it. The first end of an actor stays: later ones come from
    /// later cuts.
    pub fn merge(&mut self, new: &Takeover) {
        let known = self.takeovers.entry(new.epoch).or_insert_with(|| new.clone());
        known.homes = known.homes.take().or_else(|| new.homes.clone());
        for (&actor, &end) in &new.ends {
            known.ends.entry(actor).or_insert(end);
        }
        known.examined.join(&new.examined);
        if TAKEOVERS_MAX < self.takeovers.len() {
            self.takeovers.pop_first();
        }
    }

    pub fn is_late(&self, user_key: &[u8], sibling: &Sibling) -> bool {
        self.takeovers.values().any(|it| it.is_late(user_key, sibling))
    }

    /// The part of `writes` that has no late write which is still to be kept.
    pub fn examined(&self, writes: &VersionVector) -> VersionVector {
        let examined = |(actor, count)| {
            let starts = self.takeovers.values().filter_map(|it| it.unexamined(actor, count));
            (actor, starts.min().unwrap_or(count))
        };
        writes.iter().map(examined).collect()
    }

    /// The applied writes that may be late although neither the annex nor the change log has them.
    pub fn gaps(&self, frontier: &VersionVector, trimmed: &VersionVector) -> Gaps {
        let mut gaps = Vec::new();
        for (actor, applied) in frontier.iter() {
            let range = |it: &Takeover| {
                let trimmed = trimmed.get(actor);
                let lost = it.unexamined(actor, trimmed).map_or(0, |_| trimmed);
                (it.cut.get(actor), it.end(actor, lost.max(self.lacking.get(actor)).min(applied)))
            };
            let mut ranges: Vec<_> = self.takeovers.values().map(range).collect();
            ranges.sort_unstable();
            let mut covered = 0;
            for (after, last) in ranges {
                if after.max(covered) < last {
                    gaps.push((actor, after.max(covered), last));
                    covered = last;
                }
            }
        }
        Gaps(gaps)
    }
}

/// Disjoint ranges of writes: their actor, the number before the first, and the last.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gaps(Vec<(Actor, u64, u64)>);

impl Gaps {
    pub fn ranges(&self) -> &[(Actor, u64, u64)] {
        &self.0
    }

    pub fn writes(&self) -> u64 {
        self.0.iter().fold(0, |sum, (_, after, last)| sum.saturating_add(last - after))
    }

    pub fn contains(&self, Dot { actor, seq }: Dot) -> bool {
        self.0.iter().any(|&(of, after, last)| of == actor && after < seq && seq <= last)
    }
}

fields!(LateWrite { key, kept_at, sibling });
fields!(Takeover { epoch, cut, homes, ends, examined });
fields!(LateIndex { takeovers, lacking, bytes });

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::RegionId;

    const US: Actor = Actor { region: RegionId(1), incarnation: 1 };

    fn upto(seq: u64) -> VersionVector {
        [(US, seq)].into_iter().collect()
    }

    fn takeover(epoch: u64, cut: u64, end: u64) -> Takeover {
        let (epoch, ends) = (Epoch::from_bits(epoch), [(US, end)].into());
        Takeover { epoch, cut: upto(cut), ends, ..Takeover::default() }
    }

    #[test]
    fn garbage_collection_waits_only_for_unexamined_late_writes() {
        let mut index = LateIndex::default();
        index.merge(&takeover(1, 3, 8));
        assert_eq!([2, 20].map(|it| index.examined(&upto(it))), [upto(2), upto(3)]);
        index.merge(&Takeover { examined: upto(8), ..takeover(1, 3, 15) });
        assert_eq!(index.examined(&upto(20)), upto(20));
        assert_eq!(index.gaps(&upto(20), &upto(20)).writes(), 0);
    }

    #[test]
    fn a_write_that_two_failovers_have_missed_counts_once() {
        let mut index = LateIndex::default();
        for it in [takeover(1, 3, 8), takeover(2, 5, 9), takeover(3, 12, 18)] {
            index.merge(&it);
        }
        let gaps = index.gaps(&upto(20), &upto(13));
        let found: Vec<_> = (1..=20).filter(|&seq| gaps.contains(Dot { actor: US, seq })).collect();
        assert_eq!((gaps.writes(), found), (7, vec![4, 5, 6, 7, 8, 9, 13]));
    }
}
