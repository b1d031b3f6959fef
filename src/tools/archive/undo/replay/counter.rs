//! Counters. Their sum is that of the kept additions which no kept deletion has seen.
//!
//! A write has the total of its region's share, so an addition is the difference to the record before it.
//!
//! A deadline belongs to a whole *count*: the additions to a share from its beginning until it expires or is deleted.
//! Other writes may have begun, ended or touched a count. So the replay makes the counts of the kept additions again.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use tombolo_core::{
    Actor, Content, Dot, HybridTime, Record, VersionVector,
    element::Element,
    record::{Delta, Sibling},
    stamp::Purpose,
    typed::{Assembly, Value},
};

use super::{Class, Event, deadline_in, timeline::Timeline};

#[derive(Default)]
struct KeptCount {
    /// The last addition to an earlier count.
    follows: u64,
    /// By the additions that have written them. A touch takes precedence.
    deadlines: BTreeMap<u64, HybridTime>,
    /// A deletion ends the touches that it has seen.
    touches: Timeline<Option<HybridTime>>,
}

/// Its numbers are those of its owner's writes.
#[derive(Default)]
struct KeptShare {
    additions: BTreeMap<u64, i128>,
    /// The additions of which the backup has only the sum, except for the last.
    summed: Range<u64>,
    /// By their first additions.
    counts: BTreeMap<u64, KeptCount>,
    /// Up to which addition kept deletions have deleted it.
    deleted: Timeline<u64>,
    /// The same for other deletions. Later deletions find no share to name.
    hidden: Timeline<u64>,
}

#[derive(Default)]
pub(super) struct Counter {
    shares: BTreeMap<Actor, KeptShare>,
    removed: BTreeSet<Dot>,
    /// All its writes so far, and their deadlines in milliseconds.
    writes: VersionVector,
    deadlines: BTreeSet<u64>,
}

/// What a write adds to the share that has this record.
pub(super) fn amount(record: &Record, write: &Delta) -> i128 {
    let Content::Count { count, .. } = write.sibling.content else { return 0 };
    let totals = record.siblings().iter().filter_map(|held| match held.content {
        Content::Count { count: before, .. } if before.since == count.since => {
            Some((u64::MAX, before.total))
        }
        Content::CounterTombstone { count: before, upto, .. } if before.since == count.since => {
            Some((upto, before.total))
        }
        _ => None,
    });
    i128::from(count.total) - totals.max().map_or(0, |(_, total)| i128::from(total))
}

/// The sum and the deadline of some shares; `None` if readers see none.
pub(super) fn sum_of<'a>(
    shares: impl IntoIterator<Item = (Element, &'a Record)>,
    now: HybridTime,
) -> Option<(i128, Option<HybridTime>)> {
    let (mut assembly, mut part) = (None, None);
    for (element, record) in shares {
        assembly
            .get_or_insert_with(|| Assembly::at_depth(element.path.len()).at_time(now))
            .add(&element, record);
        part = Some(element.part);
    }
    let (mut assembly, part) = assembly.zip(part)?;
    let deadline = assembly.take_deadlines().of_part(&part);
    if let Value::Counter(sum) = assembly.finish().pop()? { Some((sum, deadline)) } else { None }
}

fn upto(deletions: &Timeline<u64>, seen: &VersionVector) -> u64 {
    deletions.seen_by(seen).into_iter().max().unwrap_or(0)
}

/// What the origin of a write had, including the earlier writes of its change.
fn seen_before(event: &Event, write: Dot) -> VersionVector {
    let mut seen = event.seen.clone();
    seen.advance(write.actor, write.seq - 1);
    seen
}

impl KeptShare {
    /// The first addition and the deadline of the count that a region has at a time, if it has `seen` these writes.
    fn count(
        &self,
        owner: Actor,
        seen: &VersionVector,
        time: HybridTime,
    ) -> Option<(u64, Option<HybridTime>)> {
        let known = seen.get(owner);
        let (&since, count) = self.counts.range(..=known).next_back()?;
        let last = self.additions.range(since..=known).next_back().map_or(since, |(&seq, _)| seq);
        let given = count.deadlines.range(..=known).next_back().map(|(_, &deadline)| deadline);
        let deadline = count.touches.seen_by(seen).into_iter().flatten().max().or(given);
        (upto(&self.deleted, seen) < last && deadline.is_none_or(|deadline| time < deadline))
            .then_some((since, deadline))
    }

    fn add(&mut self, seq: u64, amount: i128, is_first: bool, deadline: Option<HybridTime>) {
        if is_first || self.counts.is_empty() {
            let follows = self.additions.last_key_value().map_or(0, |(&seq, _)| seq);
            self.counts.insert(seq, KeptCount { follows, ..KeptCount::default() });
        }
        if let Some(count) = self.counts.values_mut().next_back() {
            let last = count.deadlines.values().next_back().copied();
            count.deadlines.extend(deadline.filter(|_| deadline != last).map(|new| (seq, new)));
        }
        *self.additions.entry(seq).or_default() += amount;
    }

    fn delete(&mut self, dot: Dot, seen: &VersionVector, last: u64) {
        if upto(&self.deleted, seen) < last {
            self.deleted.add(dot, seen, last);
            if let Some((_, count)) = self.counts.range_mut(..=last).next_back() {
                count.touches.add(dot, seen, None);
            }
        }
    }
}

impl Counter {
    pub(super) fn begin_with(&mut self, element: &Element, record: &Record) {
        let last = record.siblings().iter().rfind(|held| held.content.is_present());
        if let Some((held, (amount, deadline))) =
            last.zip(sum_of([(element.clone(), record)], HybridTime::ZERO))
            && let Content::Count { count, .. } = held.content
        {
            let share = self.shares.entry(held.dot.actor).or_default();
            share.add(count.since, 0, true, deadline);
            share.add(held.dot.seq, amount, false, deadline);
            share.summed = count.since..held.dot.seq;
            self.writes.add(held.dot);
            self.deadlines.extend(deadline.map(HybridTime::physical_ms));
        }
    }

    /// Adds a write of the share that belongs to `owner`. `has_seen_other`: a write that is not kept. Fails if the
    /// result is unknown.
    pub(super) fn add(
        &mut self,
        event: &Event,
        (owner, write): (Actor, &Sibling),
        mut amount: i128,
        class: Class,
        has_seen_other: bool,
    ) -> Result<(), &'static str> {
        let seen = seen_before(event, write.dot);
        self.writes.add(write.dot);
        let share = self.shares.entry(owner).or_default();
        match (&write.content, class) {
            (Content::Count { count, reversals, expire }, Class::Kept) => {
                let is_upkeep = event.purpose == Purpose::Upkeep;
                // The reversal of a duplicate shares the fate of that addition.
                for reversal in reversals.iter().filter(|own| is_upkeep && own.seq == write.dot.seq)
                {
                    let reversed = i128::from(reversal.amount);
                    amount += reversed;
                    if !self.removed.contains(&Dot { actor: owner, seq: reversal.added_seq }) {
                        *share.additions.entry(reversal.added_seq).or_default() -= reversed;
                    }
                }
                if amount != 0 || !is_upkeep {
                    let (is_first, deadline) = match has_seen_other {
                        true => self.place_addition(owner, &seen, event.made, *expire)?,
                        false => (count.since == write.dot.seq, *expire),
                    };
                    let share = self.shares.entry(owner).or_default();
                    share.add(write.dot.seq, amount, is_first, deadline);
                }
            }
            (Content::Count { .. }, Class::Removed) => _ = self.removed.insert(write.dot),
            (&Content::CounterTombstone { upto, .. }, Class::Kept) => {
                if share.summed.contains(&upto) {
                    return Err(
                        "a deletion that was on its way during the backup has deleted a part of it",
                    );
                }
                self.delete_hidden(event, write.dot);
                self.shares.entry(owner).or_default().delete(write.dot, &seen, upto);
            }
            (&Content::CounterTombstone { upto, .. }, _) => {
                share.hidden.add(write.dot, &seen, upto);
                if class == Class::Expiry && share.count(owner, &seen, event.made).is_none() {
                    share.delete(write.dot, &seen, upto);
                }
            }
            (&Content::CounterDeadline { expire, .. }, Class::Kept) => {
                for (&actor, share) in &mut self.shares {
                    if let Some((since, _)) = share.count(actor, &seen, event.made) {
                        let count = share.counts.entry(since).or_default();
                        count.touches.add(write.dot, &seen, Some(expire));
                    }
                }
            }
            _ => {}
        }
        self.deadlines.extend(deadline_in(&write.content).map(HybridTime::physical_ms));
        Ok(())
    }

    /// Whether a kept addition would have begun a count, and the deadline of its count. The addition has `written` one.
    fn place_addition(
        &self,
        owner: Actor,
        seen: &VersionVector,
        made: HybridTime,
        written: Option<HybridTime>,
    ) -> Result<(bool, Option<HybridTime>), &'static str> {
        let found = BTreeMap::from_iter(
            self.shares
                .iter()
                .filter_map(|(&actor, share)| Some((actor, share.count(actor, seen, made)?.1))),
        );
        if let Some(&Some(deadline)) = found.get(&owner) {
            return Ok((false, Some(deadline)));
        }
        // An addition that finds a deadline does not show its own time to live. If the counter would have existed, the
        // addition counts as having none.
        let own = written.filter(|deadline| !self.deadlines.contains(&deadline.physical_ms()));
        if own != written && found.is_empty() {
            return Err(
                "a later addition would have begun the count, and its own time to live is unknown",
            );
        }
        Ok((!found.contains_key(&owner), found.values().flatten().copied().chain(own).min()))
    }

    /// For the write with this dot in a kept deletion of the whole counter.
    pub(super) fn delete_hidden(&mut self, event: &Event, dot: Dot) {
        let seen = seen_before(event, dot);
        self.writes.add(dot);
        for share in self.shares.values_mut() {
            share.delete(dot, &seen, upto(&share.hidden, &seen));
        }
    }

    /// Whether the kept writes make a counter for a region that has `seen` these writes at a time.
    pub(super) fn has_any(&self, seen: &VersionVector, time: HybridTime) -> bool {
        self.shares.iter().any(|(&owner, share)| share.count(owner, seen, time).is_some())
    }

    /// The sum and the deadline of each share that the kept writes make.
    pub(super) fn target(&self, now: HybridTime) -> Vec<(i128, Option<HybridTime>)> {
        let shares = self.shares.iter().filter_map(|(&owner, share)| {
            let (since, deadline) = share.count(owner, &self.writes, now)?;
            let ended = share.counts[&since].follows.max(upto(&share.deleted, &self.writes));
            let amounts = share.additions.range(ended + 1..).map(|(_, amount)| amount);
            Some((amounts.sum(), deadline))
        });
        shares.collect()
    }
}
